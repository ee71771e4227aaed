//! Renders pgraft's status as the JSON of Patroni's read-only REST API, so that tools for Patroni
//! keep working. These paths need no login, so the answers contain no secret.
//!
//! A server is *open* while it serves clients, and a *voter* counts for commits. An *abandoned*
//! server has left its cluster, and runs as an ordinary primary.

use pgraft_failover::Appointment;
use pgraft_run_types::config::{AUTH_FILES, AcceptedSettings};
use pgraft_run_types::control::time_text;
use pgraft_run_types::status::{Overview, Role, ServerStatus};
use serde_json::{Map, Value, json};

/// Programs choose the fields that they expect by this version.
const API_VERSION: &str = "4.0.0";

fn is_primary(server: &ServerStatus) -> bool {
    matches!(server.role, Role::Primary | Role::Abandoned)
}

fn state(server: &ServerStatus) -> &'static str {
    if server.open {
        return "running";
    }
    match server.role {
        Role::Copying | Role::Rewinding => "creating replica",
        Role::Stopping => "stopping",
        _ if server.running => "starting",
        _ => "stopped",
    }
}

fn is_streaming(server: &ServerStatus) -> bool {
    server.role == Role::Standby && server.open
}

/// Patroni leaves out what is false or unknown, and programs test for the presence.
fn without_empty_fields(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !matches!(value, Value::Null | Value::Bool(false)));
    }
    object
}

/// The body of `/patroni`, which describes this server.
pub(super) fn server(overview: &Overview, own: &ServerStatus) -> Value {
    let postgres = &own.postgres;
    // In Patroni's words, the primary is the leader, and its cluster is then locked.
    let is_leader = is_primary(own);
    let xlog = match is_leader {
        true => json!({ "location": own.wal.flush_lsn }),
        false => json!({
            "received_location": own.wal.flush_lsn,
            "replayed_location": own.wal.replay_lsn,
        }),
    };
    // The version is 0 after each start or reload, until PostgreSQL has been queried again.
    let known = if postgres.version > 0 { Some(postgres) } else { None };
    let has_no_primary = own.wal.lag_bytes.is_none();
    without_empty_fields(json!({
        "state": state(own),
        "role": if is_leader { "primary" } else { "replica" },
        "postmaster_start_time": known.map(|it| time_text(it.started_ms).replace('T', " ")),
        "server_version": known.map(|it| it.version),
        "xlog": xlog,
        "timeline": own.wal.timeline,
        "replication_state": is_streaming(own).then_some("streaming"),
        "quorum_standby": own.membership.voter && !is_leader,
        "cluster_unlocked": has_no_primary,
        "pause": overview.paused,
        "pending_restart": !postgres.pending_restart.is_empty(),
        "database_system_identifier": overview.system,
        "patroni": { "version": API_VERSION, "scope": postgres.scope(), "name": own.name },
    }))
}

/// The body of a health check: Patroni's fields and pgraft's status. If both have a field, pgraft's
/// value is used.
pub(super) fn health(overview: &Overview, own: &ServerStatus) -> Value {
    let both = [server(overview, own), json!(own)];
    Value::Object(both.iter().filter_map(Value::as_object).flat_map(Map::clone).collect())
}

/// The body of `/cluster`, which lists all servers.
pub(super) fn cluster(overview: &Overview) -> Value {
    let member = |server: &ServerStatus| {
        // An IPv6 address needs brackets in a URL.
        let host = if server.process.host.contains(':') {
            format!("[{}]", server.process.host)
        } else {
            server.process.host.clone()
        };
        let is_leader =
            is_primary(server) && (server.open || overview.primary.as_ref() == Some(&server.name));
        // The primary knows the lag of a dead server, but check_patroni then needs its timeline.
        let lag = match server.wal.lag_bytes {
            Some(bytes) if server.wal.timeline.is_some() => json!(bytes),
            _ => json!("unknown"),
        };
        let standby_role = if server.membership.voter { "quorum_standby" } else { "replica" };
        let mut fields = without_empty_fields(json!({
            "name": server.name,
            "role": if is_leader { "leader" } else { standby_role },
            "state": if is_streaming(server) { "streaming" } else { state(server) },
            "api_url": server.process.http_port.map(|port| format!("http://{host}:{port}/patroni")),
            "host": server.process.host,
            "port": Some(server.postgres.port).filter(|port| *port > 0),
            "lag": (!is_leader).then_some(lag),
            "lsn": server.wal.flush_lsn.map(|lsn| lsn.to_string()),
            "pending_restart": !server.postgres.pending_restart.is_empty(),
        }));
        // check_patroni reads it also for a server that is down.
        fields["timeline"] = json!(server.wal.timeline);
        fields
    };
    // The scope is Patroni's name of the cluster. Any running server can supply it.
    let named = overview.servers.iter().find(|server| server.running);
    without_empty_fields(json!({
        "members": Vec::from_iter(overview.servers.iter().map(member)),
        "scope": named.map(|server| server.postgres.scope()),
        "pause": overview.paused,
    }))
}

/// The body of `/config`. Commands and the settings of extensions can contain passwords, and are
/// hidden. The version is included, so that the text also changes when a hidden value does.
pub(super) fn config(AcceptedSettings { version, settings }: &AcceptedSettings) -> Value {
    // The texts of `pg_hba.conf` and `pg_ident.conf` are stored as settings, and are left out.
    let values = settings.iter().filter(|(name, _)| !AUTH_FILES.contains(&name.as_str()));
    let values = values.map(|(name, value)| {
        let is_secret = name.contains('.') || name.ends_with("command");
        (name.clone(), json!(if is_secret { "(hidden)" } else { value }))
    });
    let parameters = json!({ "parameters": Map::from_iter(values) });
    json!({ "version": version, "synchronous_mode": "quorum", "postgresql": parameters })
}

/// For `/history`: the timeline that has ended, where, why, when, and the new primary.
pub(super) fn history(all: &[Appointment]) -> Value {
    let row = |it: &Appointment| {
        json!([it.position.timeline, it.position.lsn, it.reason, time_text(it.time_ms), it.primary])
    };
    all.iter().map(row).collect()
}

#[test]
fn a_member_has_a_lag_only_with_a_timeline() {
    use pgraft_run_types::status::WalStatus;

    let server = |timeline| ServerStatus {
        wal: WalStatus { timeline, lag_bytes: Some(8), ..WalStatus::default() },
        ..ServerStatus::default()
    };
    let overview = Overview {
        servers: vec![server(Some(pgraft_failover::Timeline(2))), server(None)],
        ..Overview::default()
    };
    let lags = [0, 1].map(|at| cluster(&overview)["members"][at]["lag"].to_string());
    assert_eq!(lags, ["8", "\"unknown\""]);
}

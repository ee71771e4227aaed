//! The metrics of `pgraft run`.

use pgraft_run_types::Lsn;
use pgraft_run_types::status::{DefectKind, Overview, Role, ServerStatus, StandbyLag};

use super::{Metric, Number, gauge, number};

/// `own` lists only this server.
pub(super) fn of_failover(own: &Overview) -> Vec<Metric> {
    let Some(server) = own.servers.first() else { return Vec::new() };
    let ServerStatus { membership, health, .. } = server;
    // These two are always exported, so that an alert can compare their sum with 0.
    let mut roles = vec![Role::Primary, Role::Standby];
    roles.extend(Some(server.role).filter(|role| !matches!(role, Role::Primary | Role::Standby)));
    let role = |role: Role| (vec![("role", role.name().to_owned())], number(role == server.role));
    let mut all = vec![
        Metric {
            name: "pgraft_failover_role",
            help: "1 for the present role of this PostgreSQL server",
            samples: roles.into_iter().map(role).collect(),
        },
        gauge("pgraft_failover_open", "1 if this server serves clients", server.open),
        gauge("pgraft_failover_voter", "1 if this server counts for commits", membership.voter),
        gauge("pgraft_failover_blank", "1 if this server may have lost commits", health.blank),
        gauge("pgraft_failover_fit", "1 if this server can become the primary", health.fit),
        gauge("pgraft_failover_paused", "1 while automatic failover is paused", own.paused),
        gauge(
            "pgraft_failover_pending_restart",
            "1 if a restart would change a setting",
            !server.postgres.pending_restart.is_empty(),
        ),
        gauge(
            "pgraft_failover_settings_failed",
            "1 if the settings of the cluster have failed on this server",
            server.settings.failed,
        ),
        gauge(
            "pgraft_failover_removed_wal",
            "1 if a rewind has removed confirmed WAL, which this server still keeps",
            server.wal.has_removed_wal,
        ),
        gauge("pgraft_failover_epoch", "Number of appointments of a primary", own.epoch.0),
        gauge(
            "pgraft_failover_standbys_needed",
            "Voters besides the primary that must have a commit",
            own.standbys_needed as u64,
        ),
    ];
    let help = "Time for which the oldest file of WAL has waited for the archiver";
    all.push(gauge("pgraft_failover_archive_delay_seconds", help, server.archiver.delay_seconds));
    let help = "1 if a recovery from the archive would not reach the timeline of the primary";
    let is_astray = server.archiver.leads_elsewhere;
    all.push(gauge("pgraft_failover_archive_leads_elsewhere", help, is_astray));
    let defects = |kind: &DefectKind| {
        let count = health.defects.iter().filter(|it| it.kind == *kind).count();
        (vec![("kind", kind.to_string())], number(count as u64))
    };
    let help = "Things that this server lacks to serve all databases as the primary";
    all.push(Metric {
        name: "pgraft_failover_defects",
        help,
        samples: DefectKind::KNOWN.iter().map(defects).collect(),
    });
    let help = "WAL of the primary that this server has not replayed";
    all.extend(server.wal.lag_bytes.map(|lag| gauge("pgraft_failover_lag_bytes", help, lag)));
    let help = "The delay of this delayed standby";
    let delay = server.delay.map(|it| it.ms / 1000);
    all.extend(delay.map(|it| gauge("pgraft_failover_delay_seconds", help, it)));
    let help = "1 while the replay of this delayed standby is held";
    all.extend(server.delay.map(|it| gauge("pgraft_failover_replay_held", help, it.held)));
    let help = "1 while this standby with fresh_reads shows every acknowledged commit";
    all.extend(server.wal.fresh.map(|fresh| gauge("pgraft_failover_fresh", help, fresh)));
    let help = "Time for which recent commits have waited for the replay on fresh standbys";
    let delay = server.wal.fresh_delay_us.map(|us| Number(us as f64 / 1e6));
    all.extend(delay.map(|it| gauge("pgraft_failover_fresh_delay_seconds", help, it)));
    all.extend(of_lag(server));
    all
}

fn of_lag(server: &ServerStatus) -> Vec<Metric> {
    let of_standbys = |name, help, value: fn(&StandbyLag) -> u64| {
        let labels =
            |it: &StandbyLag| vec![("standby", it.name.clone()), ("site", it.site.clone())];
        let samples =
            server.wal.standbys.iter().map(|it| (labels(it), number(value(it)))).collect();
        (!server.wal.standbys.is_empty()).then_some(Metric { name, help, samples })
    };
    let help = "Age of the oldest WAL that this server has not replayed";
    let all = [
        server.wal.lag_seconds.map(|lag| gauge("pgraft_failover_lag_seconds", help, lag)),
        of_standbys(
            "pgraft_failover_standby_lag_bytes",
            "WAL of this primary that the standby has not replayed, also if it is cut off",
            |it| it.bytes,
        ),
        of_standbys("pgraft_failover_standby_lag_seconds", "Age of the oldest such WAL", |it| {
            it.seconds
        }),
    ];
    all.into_iter().flatten().collect()
}

/// The same facts under Patroni's names, for existing dashboards and alerts.
pub(super) fn of_patroni(own: &Overview) -> Vec<Metric> {
    let Some(server) = own.servers.first() else { return Vec::new() };
    let (postgres, leads) =
        (&server.postgres, matches!(server.role, Role::Primary | Role::Abandoned));
    let (serves, follows) = (leads && server.open, !leads && server.running);
    let position = |counts: bool| server.wal.flush_lsn.filter(|_| counts).unwrap_or(Lsn::INVALID);
    let streams = server.role == Role::Standby && server.open;
    let (timeline, is_pending) = (
        u64::from(server.wal.timeline.unwrap_or_default().0),
        !postgres.pending_restart.is_empty(),
    );
    let mut all = vec![
        gauge("patroni_version", "The version whose metrics these are", 40_000),
        gauge("patroni_postgres_running", "1 while PostgreSQL runs", server.running),
        gauge(
            "patroni_postmaster_start_time",
            "Its start, in Unix time",
            postgres.started_ms / 1000,
        ),
        gauge("patroni_postgres_server_version", "Its version", u64::from(postgres.version)),
        gauge("patroni_primary", "1 on a primary that takes commits", serves),
        gauge("patroni_master", "1 on a primary that takes commits", serves),
        gauge("patroni_replica", "1 on a standby", follows),
        gauge(
            "patroni_quorum_standby",
            "1 on a standby that is a voter",
            follows && server.membership.voter,
        ),
        gauge("patroni_sync_standby", "Always 0", false),
        gauge("patroni_standby_leader", "Always 0", false),
        gauge("patroni_postgres_streaming", "1 while it follows a primary", streams),
        gauge("patroni_postgres_timeline", "The timeline of its WAL", timeline),
        gauge("patroni_xlog_location", "The end of the primary's WAL", position(leads).0),
        gauge("patroni_xlog_received_location", "The end of a standby's WAL", position(follows).0),
        gauge(
            "patroni_xlog_replayed_location",
            "How far it is replayed",
            server.wal.replay_lsn.unwrap_or(Lsn::INVALID).0,
        ),
        gauge("patroni_cluster_unlocked", "1 without a primary", server.wal.lag_bytes.is_none()),
        gauge("patroni_pending_restart", "1 if a restart would change a setting", is_pending),
        gauge("patroni_is_paused", "1 while automatic failover is paused", own.paused),
    ];
    let scope = postgres.scope().replace(['"', '\\'], "_");
    for (labels, _) in all.iter_mut().flat_map(|metric| &mut metric.samples) {
        *labels = vec![("scope", scope.clone()), ("name", server.name.clone())];
    }
    all
}

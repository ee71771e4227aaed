//! Runs SQL on the local PostgreSQL server, and maintains the standbys' replication slots.
//!
//! `pgraft run` logs in as a superuser through a Unix socket. It tries the likely roles and
//! databases, and remembers the pair that has worked as the *usual* one. Most sessions are
//! replication connections, so they work even when clients have used up `max_connections`.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Lsn, ServerId};
use pgraft_supervisor::keeper::PostgresEvent;
use pgraft_supervisor::slots;
pub(crate) use pgraft_supervisor::slots::{ARCHIVE as ARCHIVE_SLOT, name_for as slot};
use serde::de::DeserializeOwned;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep_until, timeout};

use crate::error::{Error, Result, retryable};
use crate::files;
use crate::hub::Hub;
use crate::instance::{CachedSession, Instance, Login};
use crate::postgres::programs::Programs;
use crate::postgres::settings::ConfiguredSettings;
use crate::postgres::slot_files;
use crate::postgres::wire::{self, Parameters, PgResult, PgSession};
use crate::scope::{self, with_timeout};

/// The value of the connection parameter `replication` for a session without a database.
pub(crate) const PHYSICAL_REPLICATION: &str = "true";
/// The value for a session in a database, which can also run SQL.
pub(crate) const LOGICAL_REPLICATION: &str = "database";
const SLOTS_WORK: &str = "the creation of the standbys' slots";
/// Makes the primary flush its WAL, with a commit that changes nothing and waits for no standby.
pub(crate) const FLUSH: &str = "\
    SET pgraft.async_commits = allow; SET synchronous_commit = local; \
    SELECT pg_logical_emit_message(true, 'pgraft', '')";
const NEW_PRIMARY_PERIOD: Duration = Duration::from_secs(2);
const RENEWAL_LIMIT: Duration = Duration::from_millis(500);
/// How long the checks of one round can share a session in the usual database.
const SESSION_REUSE: Duration = Duration::from_millis(100);
const LOGIN_LIMIT: Duration = Duration::from_secs(10);

/// The name, the value and the first major version of each setting that our sessions fix, so that
/// no setting of the server, the database or the role disturbs them.
const SESSION_SETTINGS: [(&str, &str, u32); 13] = [
    ("role", "none", 0),
    ("search_path", "pg_catalog", 0),
    ("default_transaction_isolation", "read committed", 0),
    ("default_transaction_read_only", "off", 0),
    ("statement_timeout", "0", 0),
    ("lock_timeout", "0", 0),
    ("idle_session_timeout", "0", 0),
    ("idle_in_transaction_session_timeout", "0", 0),
    ("temp_file_limit", "-1", 0),
    ("session_preload_libraries", "", 0),
    ("local_preload_libraries", "", 0),
    ("transaction_timeout", "0", 17),
    ("event_triggers", "off", 17),
];

/// These keep the repeated checks, which only read, out of the log. Errors and logins are still
/// logged. PostgreSQL accepts a name with a dot also without its library.
pub(crate) const UNLOGGED: [(&str, &str); 9] = [
    ("log_replication_commands", "off"),
    ("log_statement", "none"),
    ("log_duration", "off"),
    ("log_min_duration_statement", "-1"),
    ("log_min_duration_sample", "-1"),
    ("log_transaction_sample_rate", "0"),
    ("auto_explain.log_min_duration", "-1"),
    ("pgaudit.log", "none"),
    ("pgaudit.role", ""),
];

/// The roles that are tried unless `PGUSER` names one: the system user's name, and `postgres`.
fn usual_users() -> Vec<String> {
    let users = files::text("/etc/passwd".as_ref()).unwrap_or_default();
    let own = rustix::process::geteuid().as_raw().to_string();
    // A line begins with `name:password:uid`.
    let own = users.lines().find(|line| line.split(':').nth(2) == Some(&own));
    let own = own.and_then(|line| line.split(':').next()).map(str::to_owned);
    let mut users = Vec::from_iter(own.or_else(|| std::env::var("USER").ok()));
    users.push("postgres".to_owned());
    users.dedup();
    users
}

pub(crate) fn database() -> String {
    std::env::var("PGDATABASE").unwrap_or_else(|_| "postgres".to_owned())
}

/// The roles and databases with which a login is tried.
pub(crate) fn login_candidates() -> Vec<Login> {
    let users = std::env::var("PGUSER").map_or_else(|_| usual_users(), |user| vec![user]);
    let databases = [database(), "template1".to_owned()].into_iter();
    databases
        .flat_map(|it| {
            users.iter().map(move |user| Login { user: user.clone(), database: it.clone() })
        })
        .collect()
}

/// The [`SESSION_SETTINGS`] that this version of PostgreSQL knows.
pub(crate) fn session_settings(programs: &Programs) -> Parameters {
    let known = SESSION_SETTINGS.iter().filter(|(.., first)| programs.major() >= *first);
    known.map(|(name, it, _)| ((*name).to_owned(), (*it).to_owned())).collect()
}

/// Logs in as the superuser. If all logins are refused, the server is reported as unfit for a
/// promotion.
pub(crate) async fn log_in(hub: &Hub, mut parameters: Parameters) -> Result<PgSession> {
    let instance = hub.running_instance()?;
    parameters.extend(session_settings(hub.programs));
    let mut logins = login_candidates();
    // The usual login is tried first. A tool such as `pg_rewind` prefers only the usual role: it
    // can stay for long, and a session in template1 prevents CREATE DATABASE.
    let usual = instance.login.borrow().clone();
    let is_tool = !parameters.contains_key("replication");
    logins.sort_by_key(|Login { user, database }| {
        let usual = usual.as_ref()?;
        let is_other_role = usual.user != *user;
        let is_other_database = !is_tool && usual.database != *database;
        Some((is_other_role, is_other_database))
    });
    let mut failures = BTreeMap::new();
    for Login { user, database } in logins {
        parameters.extend(wire::parameters(&[("user", &user), ("database", &database)]));
        let login = timeout(LOGIN_LIMIT, wire::log_in(&instance.socket, &parameters)).await;
        match login.unwrap_or_else(|_| retryable("PostgreSQL does not answer")) {
            Ok(session) => {
                instance.login.replace(Some(Login { user, database }));
                return Ok(session);
            }
            // `Fatal` is a refusal of this login, so the next one may work. Other errors are
            // temporary, and end the search.
            Err(Error::Fatal(why)) => _ = failures.entry(user).or_insert(why),
            busy => return busy,
        }
    }
    let failures = Vec::from_iter(failures.iter().map(|(user, why)| format!("as {user}: {why}")));
    let why = format!(
        "pgraft run cannot log in to its server ({}); it needs a superuser that pg_hba.conf admits \
         without a password in `local` lines, also for replication; PGUSER and PGDATABASE choose \
         role and database",
        failures.join("; ")
    );
    hub.on_postgres_event(&instance, PostgresEvent::PromotionObstacle(Some(why.clone())));
    retryable(why)
}

/// Runs statements on a replication connection, which `max_connections` does not limit.
pub(crate) async fn run(hub: &Hub, statements: &str) -> Result<()> {
    row(hub, statements).await.map(drop)
}

/// Like [`run`]. Returns the last row.
pub(crate) async fn row(hub: &Hub, statements: &str) -> Result<Vec<String>> {
    run_as(hub, LOGICAL_REPLICATION, statements).await
}

/// Like [`row`], with this value of the connection parameter `replication`.
pub(crate) async fn run_as(hub: &Hub, replication: &str, statements: &str) -> Result<Vec<String>> {
    run_with(hub, &[("replication", replication)], statements).await
}

/// Like [`run_as`], for statements that change nothing. They are neither logged nor audited.
pub(crate) async fn read_as(hub: &Hub, replication: &str, statements: &str) -> Result<Vec<String>> {
    run_with(hub, &[&UNLOGGED[..], &[("replication", replication)]].concat(), statements).await
}

async fn run_with(hub: &Hub, pairs: &[(&str, &str)], statements: &str) -> Result<Vec<String>> {
    let pairs = [pairs, &[("application_name", "pgraft")]].concat();
    let mut stream = log_in(hub, wire::parameters(&pairs)).await?.stream;
    let row = wire::query(&mut stream, statements).await?;
    wire::close(stream).await;
    Ok(row)
}

/// Runs a query that returns JSON, in this database or in the usual one. The session is too short
/// to make `DROP DATABASE` fail. The login has no time limit: a process that waits there for a lock
/// does not notice that its client has left, so repeated attempts would use up the WAL senders.
///
/// The query must change nothing, because it is neither logged nor audited. The inner error is one
/// that PostgreSQL has sent.
pub(crate) async fn query_json<T: DeserializeOwned>(
    hub: &Hub,
    database: Option<&str>,
    query: &str,
) -> Result<PgResult<T>> {
    let instance = hub.running_instance()?;
    if instance.login.borrow().is_none() {
        // This finds the usual login.
        run(hub, "SELECT").await?;
    }
    let Login { user, database: usual } = instance.login.borrow().clone().unwrap_or_default();
    let is_usual = database.is_none_or(|it| it == usual);
    // Queries in the usual database share a cached session. One that hangs must not hold up the
    // others, so after a timeout this query does without the cache.
    let lock = timeout(SESSION_REUSE * 10, instance.cached_session.lock());
    let mut cache = if is_usual { lock.await.ok() } else { None };
    let mut parameters = session_settings(hub.programs);
    parameters.extend(wire::parameters(&[
        ("user", &user),
        ("database", database.unwrap_or(&usual)),
        ("replication", "database"),
        ("application_name", "pgraft"),
        ("statement_timeout", "2s"),
        ("lock_timeout", "100ms"),
        ("jit", "off"),
    ]));
    parameters.extend(wire::parameters(&UNLOGGED));
    let mut session = match cache.as_mut().and_then(|it| it.take()) {
        Some(session) => session,
        None => {
            let login = wire::try_log_in(&instance.socket, &parameters).await;
            if database.is_none() && matches!(login, Err(Error::Fatal(_))) {
                // The usual login is refused now. Forget it, so that the next call searches again.
                instance.login.take();
            }
            let stream = match login? {
                Ok(session) => session.stream,
                Err(rejection) => return Ok(Err(rejection)),
            };
            instance.connected_at.set(Some(Instant::now()));
            let until = Instant::now() + SESSION_REUSE;
            spawn_local(close_at(Rc::clone(&instance), until));
            CachedSession { stream, until }
        }
    };
    let result = wire::try_query(&mut session.stream, query).await?;
    // Keep the session for the next query, unless it has failed or expired.
    match cache {
        Some(mut cache) if result.is_ok() && Instant::now() < session.until => {
            *cache = Some(session);
        }
        _ => wire::close(session.stream).await,
    }
    match result.map(|row| serde_json::from_str(&row.concat())) {
        Ok(parsed) => parsed.map(Ok).or_else(|error| retryable(format!("unknown result: {error}"))),
        Err(rejection) => Ok(Err(rejection)),
    }
}

/// Closes the cached session when it expires.
async fn close_at(instance: Rc<Instance>, time: Instant) {
    sleep_until(time).await;
    // The cache may have a newer session by now, which stays.
    let session = instance.cached_session.lock().await.take_if(|it| it.until <= time);
    if let Some(session) = session {
        wire::close(session.stream).await;
    }
}

/// The values that settings have in the server itself; empty for a name that it does not know. A
/// session for physical replication gets no settings of a role or a database.
pub(crate) async fn values_of_server(hub: &Hub, names: &[String]) -> Result<Vec<String>> {
    const UNKNOWN_NAME: &str = "42704";
    let instance = hub.running_instance()?;
    let user = instance.login.borrow().clone().unwrap_or_default().user;
    let parameters = wire::parameters(&[("user", &user), ("replication", "true")]);
    let mut stream = wire::log_in(&instance.socket, &parameters).await?.stream;
    let mut values = Vec::new();
    for name in names {
        // Each part of a name such as `auto_explain.log_format` is quoted separately.
        let show = format!("SHOW \"{}\"", name.replace('.', "\".\""));
        values.push(match wire::try_query(&mut stream, &show).await? {
            Ok(row) => row.concat(),
            Err(it) if it.is_in(&[UNKNOWN_NAME]) => String::new(),
            Err(it) => return retryable(it.text),
        });
    }
    wire::close(stream).await;
    Ok(values)
}

/// Fails if an ordinary login is rejected with this setting, but admitted without it.
pub(crate) async fn try_login_with(hub: &Hub, name: &str, value: &str) -> Result<()> {
    let instance = hub.running_instance()?;
    let Login { user, database } = instance.login.borrow().clone().unwrap_or_default();
    let mut without = session_settings(hub.programs);
    without.extend(wire::parameters(&[("user", &user), ("database", &database)]));
    let mut with = without.clone();
    with.extend(wire::parameters(&[(name, value)]));
    // The first login that works decides. If both fail, the setting is not to blame.
    let mut verdict = Ok(());
    for parameters in [with, without] {
        let why = match wire::log_in(&instance.socket, &parameters).await {
            Ok(session) => {
                wire::close(session.stream).await;
                return verdict;
            }
            Err(why) => why,
        };
        verdict = retryable(format!("with this value of {name}, logins fail: {why}"));
    }
    Ok(())
}

/// The number of the other servers.
pub(crate) fn standby_count(hub: &Hub) -> usize {
    hub.keeper().cluster().map_or(0, |it| it.members.len().saturating_sub(1))
}

/// The number of slots that pgraft needs on a primary: one per standby, one for the archive, and
/// one if logical slots follow the primary.
pub(crate) fn reserved_slots(hub: &Hub, configured: &ConfiguredSettings) -> usize {
    standby_count(hub)
        + usize::from(configured.archives())
        + usize::from(configured.has_failover_slots())
}

/// The lowest `max_replication_slots` for a start. A primary without enough slots could send no
/// WAL, and it may be the only server with all commits.
pub(crate) fn min_slots(hub: &Hub, configured: &ConfiguredSettings) -> Result<u64> {
    let pgdata = &hub.options.pgdata;
    let needed = other_slots(pgdata)?.len() + reserved_slots(hub, configured);
    Ok(needed.max(slot_files::all_slot_names(pgdata)?.len()) as u64)
}

/// The names of the slots that are not pgraft's own.
pub(crate) fn other_slots(pgdata: &Path) -> Result<Vec<String>> {
    Ok(slot_files::all_slot_names(pgdata)?
        .into_iter()
        .filter(|it| !slots::is_pgraft_slot(it))
        .collect())
}

/// Makes sure that exactly the other registered servers have slots. A failure is only reported,
/// so it stops no standby that has its slot. This needs no database, and waits for no lock.
pub(crate) async fn sync_standby_slots(hub: &Hub) {
    let own = hub.keeper().id().unwrap_or_default();
    let wanted = hub.keeper().cluster().map(|it| slots::for_standbys(it, own));
    let Some(wanted) = wanted else { return };
    let existing = slot_files::all_slot_names(&hub.options.pgdata).unwrap_or_default();
    let unwanted = slots::obsolete(&existing, &wanted);
    let drops = unwanted.iter().map(|it| (it, SlotGoal::Absent));
    let creations = wanted.iter().map(|it| (it, SlotGoal::Present));
    // Each slot is tried, and the first error is reported.
    let mut result = Ok(());
    for (name, goal) in drops.chain(creations) {
        result = result.and(set_slot(hub, name, goal).await);
    }
    hub.report_result(SLOTS_WORK, result);
}

enum SlotGoal {
    Present,
    Absent,
}

/// Creates or drops a slot if necessary. The lock is taken for each slot separately, so that
/// commits do not wait for the slots of many asynchronous standbys.
async fn set_slot(hub: &Hub, name: &String, goal: SlotGoal) -> Result<()> {
    let Some(instance) = hub.instance() else { return Ok(()) };
    let _guard = instance.slots_lock.lock().await;
    let exists = slot_files::all_slot_names(&hub.options.pgdata)?.contains(name);
    let command = match (exists, goal) {
        (false, SlotGoal::Present) => {
            format!("CREATE_REPLICATION_SLOT {name} PHYSICAL RESERVE_WAL")
        }
        (true, SlotGoal::Absent) => format!("DROP_REPLICATION_SLOT {name}"),
        _ => return Ok(()),
    };
    with_timeout(LOGIN_LIMIT, scope::named(SLOTS_WORK, run_as(hub, PHYSICAL_REPLICATION, &command)))
        .await
        .map(drop)
}

/// Prepares the slot of a standby that connects. An invalidated or emptied slot is created again
/// only now, so that an absent server does not hold WAL again.
pub(crate) async fn prepare_slot(hub: &Hub, id: ServerId) {
    let statement = format!(
        "SET lock_timeout = 200;
         SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
          WHERE slot_name = '{}' AND NOT active AND (wal_status = 'lost' OR restart_lsn IS NULL)",
        slot(id)
    );
    // Just after a promotion, the renewal is skipped: the slots are new, and commits are waiting.
    if Duration::from_millis(hub.keeper().tenure_ms()) > NEW_PRIMARY_PERIOD {
        const WORK: &str = "the renewal of a standby's slot";
        let renewal = scope::named(WORK, run(hub, &statement));
        hub.report_result(WORK, timeout(RENEWAL_LIMIT, renewal).await.unwrap_or(Ok(())));
        return sync_standby_slots(hub).await;
    }
    if let failed @ Err(_) = set_slot(hub, &slot(id), SlotGoal::Present).await {
        hub.report_result(SLOTS_WORK, failed);
    }
}

/// The statements that make a physical slot keep the WAL from `lsn` on, or none if that is invalid.
/// A slot that has passed `max_slot_wal_keep_size` is created again. So is one with an `xmin` from
/// this server's time as the primary, which would keep old rows for ever.
pub(crate) fn advance_slot_statements(name: &str, lsn: Lsn) -> String {
    let from_slot = format!("FROM pg_replication_slots WHERE slot_name = '{name}'");
    // `(restart_lsn IS NULL) = keeps` drops a slot that reserves WAL but should not, or the
    // reverse. The second statement then creates it as wanted, like any missing slot.
    let keeps = lsn > Lsn::INVALID;
    let idle = "AND NOT active AND slot_type = 'physical'";
    format!(
        "SELECT pg_drop_replication_slot(slot_name) {from_slot} {idle}
            AND (wal_status = 'lost' OR age(xmin) IS NOT NULL OR (restart_lsn IS NULL) = {keeps});
         SELECT pg_create_physical_replication_slot('{name}', {keeps})
          WHERE NOT EXISTS (SELECT {from_slot});
         SELECT pg_replication_slot_advance(slot_name, '{lsn}') {from_slot} {idle}
            AND restart_lsn < '{lsn}'"
    )
}

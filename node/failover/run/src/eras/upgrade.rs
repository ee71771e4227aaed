//! The steps of a major upgrade on the primary. While it still serves, [`prepare`] runs `initdb` of
//! the new version in an era folder (a database kept beside the data directory). After its stop,
//! [`run`] runs `pg_upgrade`. When the new version serves, [`complete`] recreates the physical
//! slots and the planner's statistics.
//!
//! An era is one database of the cluster; a restore or a major upgrade begins the next. Its
//! [`EraInfo`] names the new version and the folder of its programs. `hub.programs` are those of
//! the version that this server runs: the old one at first, and the new one in `complete`.
//! `Staging` is the shared state of the work on era folders.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_failover::EraInfo;
use pgraft_supervisor::slots::LOWEST_LSN;
use tokio::process::Command;
use tokio::time::sleep;

use super::{PORT, Staging};
use crate::directory::WAL;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::layout::{self, Layout};
use crate::postgres::children::{WRITER_VARIABLE, run_reading, run_tool};
use crate::postgres::programs::{Programs, SHELL};
use crate::postgres::settings::{ConfiguredSettings, PRELOAD, without_pgraft};
use crate::scope::run_blocking;
use crate::{era_folders, files, sql};

/// The first version whose `initdb` enables checksums by default, whose `pg_upgrade` keeps the
/// planner's statistics, and that has `ANALYZE ONLY`.
const MODERN_MAJOR: u32 = 18;
/// `pg_upgrade` is ended if neither its logs nor the new files grow for this time.
const IDLE_LIMIT: Duration = Duration::from_secs(600);
/// How long the recreated slots may take to appear in the status.
const LISTING_LIMIT: Duration = Duration::from_secs(10);
const AUTO_CONF: &str = "postgresql.auto.conf";
/// The file in the era's metadata folder that names the superuser which `initdb` has created.
const OWNER_FILE: &str = "owner";

/// Builds the command for one of PostgreSQL's programs. Its sessions get pgraft's own settings,
/// which override those of servers, databases and roles, such as timeouts.
///
/// `as_writer` tags the program with the environment variable `WRITER_VARIABLE`. By this tag,
/// pgraft finds and kills leftover processes that could still write into an era folder.
pub(super) fn client(hub: &Hub, staging: &Staging, programs: &Programs, name: &str) -> Command {
    // Some programs print their errors to the standard output, so a shell redirects it.
    let mut command = programs.tool(SHELL);
    command.args(["-c", "exec \"$0\" \"$@\" >&2"]).arg(programs.bindir().join(name));
    let neutral =
        sql::session_settings(hub.programs).into_iter().filter(|(name, _)| name != "search_path");
    let options = neutral.map(|(name, value)| format!("--{name}={}", value.replace(' ', "\\ ")));
    staging.as_writer(&mut command).env("PGOPTIONS", Vec::from_iter(options).join(" "));
    command
}

/// Lets a client connect to the running server.
pub(super) fn connect<'a>(hub: &Hub, command: &'a mut Command) -> Result<&'a mut Command> {
    let instance = hub.running_instance()?;
    let user = instance.login.borrow().clone().unwrap_or_default().user;
    command.env("PGHOST", hub.sockets).env("PGPORT", instance.port().to_string());
    Ok(command.env("PGUSER", user).arg("--no-password"))
}

/// The databases that accept connections. A limit of -2 marks one that is half dropped.
pub(super) async fn databases(hub: &Hub) -> Result<Vec<String>> {
    const ALL: &str =
        "SELECT json_agg(datname) FROM pg_database WHERE datallowconn AND datconnlimit <> -2";
    sql::query_json(hub, None, ALL).await?.or_else(|it| retryable(it.text))
}

/// Runs a statement in an ordinary session.
pub(super) async fn psql(
    hub: &Hub,
    staging: &Staging,
    user: Option<&str>,
    database: &str,
    statement: &str,
) -> Result<()> {
    let mut command = client(hub, staging, hub.programs, "psql");
    connect(hub, &mut command)?.env("PGDATABASE", database).envs(user.map(|it| ("PGUSER", it)));
    // The tag that `client` has set is removed. Otherwise the end of this `psql` would kill all
    // other tagged programs.
    command.env_remove(WRITER_VARIABLE).args([
        "-Xq",
        "-o",
        "/dev/null",
        "-c",
        "SET search_path = pg_catalog",
    ]);
    run_tool("psql", command.args(["-c", statement])).await
}

/// Runs the new version's `initdb` with the options of the running database. Returns the name of
/// the bootstrap superuser.
pub(super) async fn init_new_version(
    hub: &Hub,
    staging: &Staging,
    era: &EraInfo,
) -> Result<String> {
    // The first five columns are the values for `names` below. Role 10 is the bootstrap superuser.
    const INITDB_OPTIONS: &str =
        "SELECT pg_get_userbyid(10), pg_encoding_to_char(encoding), datcollate,
        datctype, pg_size_bytes(current_setting('wal_segment_size')) >> 20,
        current_setting('data_checksums'), current_setting('data_directory_mode')
        FROM pg_database WHERE datname = 'template0'";
    let new = Programs::at(era.bindir.as_ref()).await?;
    let facts = sql::row(hub, INITDB_OPTIONS).await?;
    let [owner, .., checksums, mode] = &facts[..] else { return retryable("template0 is missing") };
    let era_folder = staging.new_era_folder(era.number).await?;
    let pgdata = &hub.options.pgdata;
    let mut initdb = client(hub, staging, &new, "initdb");
    let names = ["username", "encoding", "lc-collate", "lc-ctype", "wal-segsize"];
    initdb.args(names.iter().zip(&facts).map(|(name, value)| format!("--{name}={value}")));
    initdb.args((checksums == "on").then_some("--data-checksums"));
    initdb.args((checksums != "on" && era.major >= MODERN_MAJOR).then_some("--no-data-checksums"));
    initdb.args((mode != "0700").then_some("--allow-group-access"));
    if let Some(wal) =
        Layout::without_major(pgdata)?.links.get(WAL).filter(|it| !it.starts_with(pgdata))
    {
        initdb.arg("--waldir").arg(layout::era_folder(wal, era.number));
    }
    run_tool(
        "initdb",
        initdb.args(["--auth=reject", "--no-instructions", "--no-sync"]).arg(&era_folder),
    )
    .await?;
    let live_auto_conf = pgdata.join(AUTO_CONF);
    let owner_file = era_folders::metadata_folder(hub.options, era.number).join(OWNER_FILE);
    let owner_name = owner.clone();
    run_blocking(move || {
        // The new version gets its own subfolder in each tablespace. A cleanup after a power cut
        // needs `PG_VERSION` to tell which subfolders to remove.
        files::sync(&era_folder.join("PG_VERSION"))?;
        files::write(
            &era_folder.join(AUTO_CONF),
            files::read(&live_auto_conf)?.unwrap_or_default(),
        )?;
        files::write(&owner_file, owner_name)
    })
    .await?;
    Ok(owner.clone())
}

/// The options with which `postgres` runs on the old or the new data directory during an upgrade.
/// Both read this server's configuration files, but listen only on a private socket.
pub(super) async fn server_options(
    hub: &Hub,
    staging: &Staging,
    configured: &ConfiguredSettings,
    pgdata: &Path,
) -> Result<Vec<String>> {
    let own = hub.options.postgres_options.iter().map(|it| it.to_string_lossy().into_owned());
    let control = hub.programs.control_data(&hub.options.pgdata).await?;
    // pgraft runs PostgreSQL with some settings above the configured values, and they are raised
    // here too. In particular, PostgreSQL does not start with more slots than
    // `max_replication_slots` (the last entry of `limits`), or with slots and `wal_level =
    // minimal`.
    let mut settings = configured.raised(Some(&control));
    let [.., (slots_setting, configured_slots)] = configured.limits(None);
    settings
        .push((slots_setting, sql::min_slots(hub, configured)?.max(configured_slots).to_string()));
    settings.extend(
        (configured.get("wal_level") == "minimal").then(|| ("wal_level", "replica".into())),
    );
    // Archiving can be off, because a slot keeps the unarchived WAL. pgraft's extension is left
    // out, because it starts only in a server that shares memory with `pgraft run`.
    settings.extend([
        ("config_file", configured.get("config_file").to_owned()),
        ("archive_mode", "off".to_owned()),
        (PRELOAD, without_pgraft(configured.get(PRELOAD))),
    ]);
    let settings = settings.iter().map(|(name, value)| format!("--{name}={value}"));
    Ok(own.chain(staging.isolating_options(pgdata)).chain(settings).collect())
}

/// Quotes options for two shells. The single quotes are for the shell that `pg_ctl` calls. The
/// backslashes are for the one before it, for which `pg_upgrade` puts all into double quotes.
fn quoted(options: &[String]) -> String {
    let words = Vec::from_iter(options.iter().map(|it| format!("'{}'", it.replace('\'', r"'\''"))));
    ['\\', '"', '$', '`']
        .iter()
        .fold(words.join(" "), |text, it| text.replace(*it, &format!("\\{it}")))
}

/// Creates the new data directory and builds the `pg_upgrade` command, before the primary stops.
pub(super) async fn prepare(
    hub: &Hub,
    staging: &Staging,
    era: &EraInfo,
    uses_hard_links: bool,
) -> Result<()> {
    init_new_version(hub, staging, era).await?;
    staging
        .upgrade_command
        .set(Some((era.number, command(hub, staging, era, uses_hard_links, None).await?)));
    Ok(())
}

/// The command for the stopped primary. It is made again if `pgraft run` has restarted meanwhile.
pub(crate) async fn take_prepared_command(
    hub: &Hub,
    staging: &Staging,
    era: &EraInfo,
    uses_hard_links: bool,
) -> Result<Command> {
    match staging.upgrade_command.take() {
        Some((number, command)) if number == era.number => Ok(command),
        _ => command(hub, staging, era, uses_hard_links, None).await,
    }
}

/// Builds the `pg_upgrade` command. With `live_port`, the port of the running old server, it only
/// checks.
pub(super) async fn command(
    hub: &Hub,
    staging: &Staging,
    era: &EraInfo,
    uses_hard_links: bool,
    live_port: Option<u16>,
) -> Result<Command> {
    let options = hub.options;
    let era_folder = layout::era_folder(&options.pgdata, era.number);
    let owner = era_folders::metadata_folder(options, era.number).join(OWNER_FILE);
    let new = Programs::at(era.bindir.as_ref()).await?;
    let configured = ConfiguredSettings::read(hub.programs, options).await?;
    let mut command = client(hub, staging, &new, "pg_upgrade");
    command.arg("-b").arg(hub.programs.bindir()).arg("-B").arg(&era.bindir);
    command
        .arg("-d")
        .arg(&options.pgdata)
        .arg("-D")
        .arg(&era_folder)
        .arg("-s")
        .arg(staging.socket_folder());
    command
        .args(["-U", &String::from_utf8_lossy(&files::required(&owner)?)])
        .current_dir(staging.socket_folder());
    // `pg_upgrade --check` refuses the running server's port for the new one, although their
    // sockets are in different folders.
    let old_port = live_port.unwrap_or(PORT);
    let new_port = if live_port == Some(PORT) { PORT + 1 } else { PORT };
    let servers = [("-o", "-p", &options.pgdata, old_port), ("-O", "-P", &era_folder, new_port)];
    for (options_flag, port_flag, pgdata, port) in servers {
        let all = quoted(&server_options(hub, staging, &configured, pgdata).await?);
        command.args([options_flag, &format!("{all} -p {port}"), port_flag, &port.to_string()]);
    }
    command.args(uses_hard_links.then_some("--link")).arg(if live_port.is_some() {
        "--check"
    } else {
        "--no-sync"
    });
    command.arg(format!(
        "--jobs={}",
        std::thread::available_parallelism().map_or(1, |it| it.get().min(8))
    ));
    Ok(command)
}

/// Runs `pg_upgrade`. `show` gets the line of each finished step. A failure quotes the files that
/// `pg_upgrade` names, because they are removed with the era folder.
pub(crate) async fn run(
    command: &mut Command,
    era_folder: PathBuf,
    show: impl Fn(&str),
) -> Result<()> {
    let mut lines_of_last_step = Vec::new();
    let on_line = |line: &str| {
        let line = Vec::from_iter(line.split_whitespace()).join(" ");
        if line.ends_with(" ok") {
            show(&line);
            lines_of_last_step.clear();
        } else if !line.starts_with("command: ") && line.contains(char::is_alphabetic) {
            lines_of_last_step.push(line);
        }
    };
    let ended = tokio::select! {
        ended = run_reading("pg_upgrade", command, on_line) => ended,
        () = until_idle(era_folder) => {
            return retryable(format!("pg_upgrade has done nothing for {IDLE_LIMIT:?}"));
        }
    };
    let named_files = lines_of_last_step
        .iter()
        .flat_map(|line| line.split('"'))
        .filter(|it| it.contains("pg_upgrade_output.d"));
    let details = Vec::from_iter(named_files.flat_map(|file| {
        let text = files::text(file.as_ref()).unwrap_or_default();
        // A `.txt` file lists the offending objects. The others are logs.
        let matters = |line: &&str| {
            file.ends_with(".txt")
                || ["ERROR", "FATAL", "error:"].iter().any(|it| line.contains(it))
        };
        Vec::from_iter(text.lines().filter(matters).take(10).map(|it| it.trim().to_owned()))
    }));
    ended.or_else(|why| match lines_of_last_step.is_empty() {
        true => Err(why),
        false => retryable(format!(
            "pg_upgrade has failed: {} [{}]",
            lines_of_last_step.join(" "),
            details.join("; ")
        )),
    })
}

/// Returns when the size of the new database has not changed for [`IDLE_LIMIT`].
async fn until_idle(era_folder: PathBuf) {
    let mut before = None;
    loop {
        let era_folder = era_folder.clone();
        let measure = move || {
            let links = Layout::without_major(&era_folder)?.links;
            Result::Ok(links.values().chain([&era_folder]).map(|it| files::size(it)).sum::<u64>())
        };
        let now = Some(run_blocking(measure).await.ok());
        if before == now {
            return;
        }
        before = now;
        sleep(IDLE_LIMIT).await;
    }
}

/// On the new primary: recreates the physical `slots` and the planner's statistics, as far as
/// `pg_upgrade` has left them out.
pub(super) async fn complete(hub: &Hub, staging: &Staging, slots: &[String]) -> Result<()> {
    // Any statement makes pgraft find and remember a role that can log in, which `connect` uses.
    sql::run(hub, "SELECT").await?;
    for name in slots {
        sql::run(hub, &sql::advance_slot_statements(name, LOWEST_LSN)).await?;
    }
    // The operator's command waits until the standbys have the slots that this server's status
    // lists, so they must be listed first.
    hub.wait_at_most(LISTING_LIMIT, |_| {
        slots.iter().all(|it| staging.slots.physical_slot_names().contains(it))
    })
    .await;
    staging.progress.replace("collecting the statistics for the planner".to_owned());
    let mut vacuumdb = client(hub, staging, hub.programs, "vacuumdb");
    vacuumdb.args((hub.programs.major() >= MODERN_MAJOR).then_some("--missing-stats-only"));
    run_tool(
        "vacuumdb --all --analyze-in-stages",
        connect(hub, vacuumdb.args(["--all", "--analyze-in-stages"]))?,
    )
    .await?;
    // Neither `vacuumdb` nor autovacuum analyzes a partitioned table.
    // Before `ANALYZE ONLY`, the command includes all partitions, so only the roots are named.
    let (only, which) = if hub.programs.major() >= MODERN_MAJOR {
        ("ONLY", "true")
    } else {
        ("", "NOT relispartition")
    };
    let analysis = format!(
        "DO $$ DECLARE it regclass; BEGIN
            FOR it IN SELECT oid FROM pg_class WHERE relkind = 'p' AND {which} LOOP
                EXECUTE format('ANALYZE {only} %s', it);
                COMMIT;
            END LOOP;
        END $$"
    );
    for database in databases(hub).await? {
        psql(hub, staging, None, &database, &analysis).await?;
    }
    Ok(())
}

//! Finds out what would stop a restore, an upgrade or their undoing on this server. The database
//! is only read.

use pgraft_client::report::Report;
use pgraft_client::rpc::Op;
use pgraft_failover::{Era, EraInfo, Lsn};

use pgraft_supervisor::operator::{Findings, Inquiry, TakeOverReport};

use super::{PORT, Staging, catch_up, tails, times, upgrade};
use crate::check_results::CheckResults;
use crate::directory::{WAL, contents};
use crate::error::{Result, retryable};
use crate::files::{self, megabytes};
use crate::hub::Hub;
use crate::layout::{self, Layout};
use crate::link::status;
use crate::node::reaches_leader;
use crate::options::Options;
use crate::postgres::children::{WRITER, run_reading, run_tool};
use crate::postgres::programs::Programs;
use crate::postgres::settings::{ConfiguredSettings, PRELOAD, with_pgraft};
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::{logical, scan};
use crate::scope::{self, run_blocking, with_timeout};
use crate::{config, era_folders, generation, sql};

/// The shelf of a rehearsal. No era has this number.
const SCRATCH: Era = Era(1);
/// Room for the catalogs of the new version, and for WAL.
const SPARE_BYTES: u64 = 128 << 20;
const SLOTS: &str = "SELECT json_build_object(
    'slots', array(SELECT json_build_array(slot_name, slot_type = 'logical', active)
                     FROM pg_replication_slots
                    WHERE NOT temporary AND slot_name !~ '^pgraft_' ORDER BY slot_name),
    'subscriptions', array(SELECT subname FROM pg_subscription ORDER BY 1),
    'origins', array(SELECT concat(roname, ' at ' || remote_lsn) FROM pg_replication_origin
        LEFT JOIN pg_replication_origin_status ON local_id = roident WHERE roname !~ '^pg_'),
    'remarks', array(
        SELECT 'lost, so repeat it afterwards: ALTER ROLE ALL SET ' || unnest(setconfig)
        FROM pg_db_role_setting WHERE (setrole, setdatabase) = (0, 0)
        UNION ALL SELECT 'the times of earlier commits (track_commit_timestamp) are lost'
        WHERE current_setting('track_commit_timestamp')::bool),
    'archiver', CASE WHEN current_setting('archive_mode') <> 'off'
                     THEN current_setting('archive_command') ~ 'pgbackrest' END)";

pub(crate) async fn answer(
    hub: &Hub,
    observations: &CheckResults,
    staging: &Staging,
    inquiry: Inquiry,
) -> Findings {
    let mut found = Findings::default();
    let result = scope::named(
        "the check for another database",
        inquire(hub, observations, staging, inquiry, &mut found),
    );
    let problem = Box::pin(result).await.err();
    found.problems.extend(problem.map(|why| why.to_string()));
    found
}

async fn inquire(
    hub: &Hub,
    observations: &CheckResults,
    staging: &Staging,
    inquiry: Inquiry,
    found: &mut Findings,
) -> Result<()> {
    let (options, leads, own) =
        (hub.options, hub.keeper().gate_leads(), hub.keeper().persistent_state());
    if matches!(inquiry, Inquiry::Slots | Inquiry::Upgrade { .. })
        || (leads && inquiry == Inquiry::WalTails)
    {
        *found = sql::query_json(hub, None, SLOTS).await?.or_else(|it| retryable(it.text))?;
    }
    match inquiry {
        Inquiry::Slots => Ok(()),
        Inquiry::Target(to) => {
            times::target(staging.config, &to).await.map(|it| found.target = Some(it))
        }
        Inquiry::Programs(bindir) => {
            Programs::at(bindir.as_ref()).await.map(|it| found.major = it.major())
        }
        Inquiry::TakeOverReport => {
            found.take_over = take_over_report(hub, observations).await;
            Ok(())
        }
        // The commit shows that the archive has all earlier ones.
        Inquiry::SwitchWal => {
            let switch = format!("BEGIN; {}; COMMIT; SELECT pg_switch_wal()", sql::FLUSH);
            sql::row(hub, &switch).await.map(|row| found.end = Lsn::parse(&row.concat()))
        }
        Inquiry::WalTails => {
            found.archives_always = staging.config.setting("archive_mode").await? == "always";
            tails::all(hub, staging).await.map(|all| found.wal_tails = all)
        }
        Inquiry::ArchiveRest { era, from, with_last } => {
            let result = tails::archive(hub, staging, era, from, with_last).await;
            tails::all(hub, staging).await.map(|all| found.wal_tails = all).and(result)
        }
        Inquiry::ArchiveEnd => catch_up::survey(hub, staging, found).await,
        Inquiry::CatchUp(end) => catch_up::fetch(hub, staging, end, found).await,
        Inquiry::Restore => check_shelf(hub),
        Inquiry::Undo(era) => {
            let known = era_folders::installations(options)?.remove(&era.number);
            let old = era_folders::programs(
                options,
                Some(&known.unwrap_or((era.major, era.bindir.into()))),
            )
            .await?;
            let shelf = layout::era_folder(&options.pgdata, era.number);
            found.slots.extend(logical::names(&shelf)?.into_iter().map(|name| (name, true, false)));
            if own.era == era.number {
                found.note_former(own, true);
            } else if let Some(notes) = era_folders::stored_state(options, era.number)? {
                found.note_former(notes, era_folders::has_files(options, era.number)?);
            }
            found.is_unchanged = leads
                && era.major < hub.programs.major()
                && is_unchanged(hub.options, hub.programs).await?;
            if old.major() != hub.programs.major() {
                check_own_settings(hub.options, &old).await?;
            }
            let accepted = hub.keeper().settings_state().accepted;
            config::writing::check(
                &old,
                options,
                &config::settings(hub, staging.config, accepted).await?,
            )
            .await
        }
        Inquiry::Upgrade { era, links, rehearses } => {
            let (era, _turn) = (EraInfo { number: SCRATCH, ..era }, staging.turn.lock().await);
            let room = check_room(hub.options, !(leads && links)).await;
            found.problems.extend(
                [check_shelf(hub), room].into_iter().filter_map(|it| Some(it.err()?.to_string())),
            );
            let result = rehearse(hub, staging, &era, (links, rehearses), found).await;
            staging.discard(SCRATCH).await.and(result)
        }
    }
}

/// What this server could contribute to a take-over.
pub(crate) async fn take_over_report(hub: &Hub, observations: &CheckResults) -> TakeOverReport {
    const LAST_COMMIT: &str = "SELECT coalesce(pg_last_xact_replay_timestamp()::text, '')";
    let commit = with_timeout(status::COMMAND_LIMIT, sql::row(hub, LAST_COMMIT)).await;
    let mut report = Report::default();
    if hub.take_over_state().is_none() {
        report = hub.node.report(Op::Status).await.unwrap_or_default();
    } else if let Ok(Some(keys)) = generation::keys(hub.options) {
        report.applied_index = keys.applied;
    }
    let keeper = hub.keeper();
    TakeOverReport {
        last_commit: commit.unwrap_or_default().concat(),
        last_pulse: keeper.last_pulse().zip(keeper.silence_ms()),
        applied: report.applied_index,
        has_leader: reaches_leader(&report),
        keys_age_ms: observations.led_at().map(|at| at.elapsed().as_secs() * 1_000),
    }
}

/// The server keeps its configuration files when it returns to another version.
async fn check_own_settings(options: &Options, other: &Programs) -> Result<()> {
    let Err(why) = ConfiguredSettings::read(other, options).await else { return Ok(()) };
    let major = other.major();
    retryable(format!(
        "PostgreSQL {major} rejects the settings of this server; correct them: {why}"
    ))
}

/// Whether no client has changed the database since its upgrade.
pub(crate) async fn is_unchanged(options: &Options, programs: &Programs) -> Result<bool> {
    let control = programs.control_data(&options.pgdata).await?;
    let timelines = TimelineFiles::of(&options.pgdata);
    let end =
        pgraft_failover::Position { timeline: timelines.newest()?, lsn: control.checkpoint_lsn() };
    let (reader, start) =
        (timelines.reader(end.timeline, control.sizes())?, timelines.wal(end)?.0[0].lsn);
    run_blocking(move || scan::is_unchanged(reader, start, end.lsn)).await
}

/// Fails if the data directory would be mixed with other files on its shelf.
pub(crate) fn check_shelf(hub: &Hub) -> Result<()> {
    let (own, era) =
        (Layout::recall(hub.options, hub.programs.major())?, hub.keeper().persistent_state().era);
    for folder in
        own.links.values().chain([&hub.options.pgdata]).map(|it| layout::era_folder(it, era))
    {
        if !files::names(&folder)?.is_empty() {
            return retryable(format!(
                "{} is needed for the present database; move it away",
                folder.display()
            ));
        }
    }
    Ok(())
}

async fn check_room(options: &'static Options, copies: bool) -> Result<()> {
    let pgdata = &options.pgdata;
    run_blocking(move || {
        let (mut links, mut disks) =
            (Layout::of(pgdata, 0)?.links, std::collections::BTreeMap::new());
        links.remove(WAL);
        if let Some(inner) = links.values().find(|it| it.starts_with(pgdata)) {
            return retryable(format!(
                "the tablespace {} lies in the data directory; move it out",
                inner.display()
            ));
        }
        for folder in links.values().chain([pgdata]) {
            let names = contents(folder)?.into_iter().filter(|name| copies && name != WAL);
            let disk = folder.metadata().ok().map(|it| std::os::unix::fs::MetadataExt::dev(&it));
            let (needed, free) =
                (disks.entry(disk).or_insert(SPARE_BYTES), files::space(folder)?.0);
            *needed += names.map(|name| files::size(&folder.join(name))).sum::<u64>();
            if *needed > free {
                let (needed, free) = (megabytes(*needed), megabytes(free));
                return retryable(format!(
                    "the new version needs {needed}, but {} has {free}; make room",
                    folder.display()
                ));
            }
        }
        Ok(())
    })
    .await
}

/// `pg_upgrade` logs in as the first superuser. Only its check obeys the server's `pg_hba.conf`.
async fn can_check(
    hub: &Hub,
    staging: &Staging,
    owner: &str,
    found: &mut Findings,
) -> Result<bool> {
    if sql::row(hub, "SELECT rolcanlogin FROM pg_roles WHERE oid = 10").await? != ["t"] {
        return retryable(format!(
            "pg_upgrade must log in as {owner}; run ALTER ROLE {owner} LOGIN"
        ));
    }
    for database in upgrade::databases(hub).await? {
        if let Err(why) = upgrade::psql(hub, staging, Some(owner), &database, "SELECT").await {
            found.remarks.push(format!(
                "`pg_upgrade --check` runs only after the stop of the primary; to run it now, let \
    the role {owner} log in on the Unix socket without a password ({why})"
            ));
            return Ok(false);
        }
    }
    Ok(true)
}

/// `pg_upgrade --check` misses objects that the new version rejects, and asks no standby. So each
/// server starts the new version with its own settings, and loads the schema into it.
async fn rehearse(
    hub: &Hub,
    staging: &Staging,
    era: &EraInfo,
    (links, loads): (bool, bool),
    found: &mut Findings,
) -> Result<()> {
    let (new, options) = (Programs::at(era.bindir.as_ref()).await?, hub.options);
    if new.major() != era.major {
        return retryable(format!(
            "{} has PostgreSQL {}, not {}",
            era.bindir,
            new.major(),
            era.major
        ));
    }
    let (configured, owner) =
        (ConfiguredSettings::read(&new, options).await?, upgrade::create(hub, staging, era).await?);
    let (shelf, schema) =
        (layout::era_folder(&options.pgdata, SCRATCH), staging.side().join("schema.sql"));
    if hub.keeper().gate_leads() && can_check(hub, staging, &owner, found).await? {
        let mut check =
            upgrade::command(hub, staging, era, links, Some(hub.running_instance()?.port()))
                .await?;
        found.problems.extend(
            upgrade::run(&mut check, shelf.clone(), |_| {}).await.err().map(|why| why.to_string()),
        );
    }
    let mut psql = upgrade::client(hub, staging, &new, "psql");
    // The end of a writer would kill the second server, too.
    psql.env_remove(WRITER);
    psql.args("-Xq -o /dev/null -v VERBOSITY=terse -d postgres -h".split(' ')).arg(staging.side());
    psql.args(["-p", &PORT.to_string(), "-U", &owner, "-c", "SELECT"]);
    if loads {
        let mut dump = upgrade::client(hub, staging, &new, "pg_dumpall");
        // As in `pg_upgrade`, each extension keeps its version and its objects.
        dump.args([
            "--schema-only",
            "--binary-upgrade",
            "--no-tablespaces",
            "--no-subscriptions",
            "--no-role-passwords",
        ]);
        dump.args(["--quote-all-identifiers", "--no-sync", "--lock-wait-timeout=30s", "-f"])
            .arg(&schema);
        run_tool("pg_dumpall", upgrade::connect(hub, &mut dump)?).await?;
        psql.arg("-f").arg(schema);
    }
    let (mut postgres, mut errors) = (new.tool("postgres"), Vec::new());
    postgres
        .args(upgrade::server_options(hub, staging, &configured, &shelf).await?)
        .args(["--fsync=off", "-b"]);
    // CREATE EXTENSION needs the library, which must neither start a node nor reach ours.
    postgres.arg(format!("--{PRELOAD}={}", with_pgraft(configured.get(PRELOAD))));
    postgres.arg(format!("--pgraft.node_socket={}/none", staging.side().display()));
    let expected = format!("role \"{owner}\" already exists");
    let note = |line: &str| {
        errors.extend(
            line.split_once("ERROR:  ").map(|it| it.1.to_owned()).filter(|it| *it != expected),
        )
    };
    let loaded =
        staging.with_server((postgres, &shelf), run_reading("psql", &mut psql, note)).await;
    let text = |why| {
        format!(
            "PostgreSQL {} rejects a part of the database: {why}; the log has the statement",
            era.major
        )
    };
    found.problems.extend(errors.iter().take(5).map(text));
    loaded
}

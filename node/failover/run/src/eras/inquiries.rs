//! Answers an [`Inquiry`]: a request that an operator's command sends to a server during a restore,
//! a major upgrade, their undo, or a take-over (the survivors continue without a lost majority). A
//! switchover asks for the slots in this way, too.
//!
//! Most inquiries only read. Four write: `SwitchWal` commits and ends the WAL segment,
//! `ArchiveRest` archives the last WAL of a former database, `CatchUp` fetches archived WAL into
//! `pg_wal`, and `Upgrade` tries the new version in a scratch folder.
//!
//! An era is one database of the cluster; a restore or a major upgrade begins the next. Former
//! databases are kept in *era folders* beside the data directory, and a *tail* is the end of the
//! WAL of one.

use pgraft_client::report::Report;
use pgraft_client::rpc::Op;
use pgraft_failover::{EraInfo, Lsn};
use pgraft_supervisor::keeper::PersistentState;
use pgraft_supervisor::operator::{Findings, FoundSlot, Inquiry, LastPulse, TakeOverReport};

use super::upgrade_check::{self, UpgradeTrial};
use super::{Staging, catch_up, checks, tails, times};
use crate::check_results::CheckResults;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::link::status;
use crate::node::reaches_leader;
use crate::postgres::programs::Programs;
use crate::postgres::slot_files;
use crate::scope::{self, with_timeout};
use crate::{config, era_folders, generation, layout, sql};

/// Lists what a change of the database affects: slots, subscriptions, replication origins, and what
/// `pg_upgrade` loses. The result is the JSON form of [`Findings`]. Its `archiver` is null without
/// archiving, and otherwise tells whether pgBackRest does it.
const REPLICATION_QUERY: &str = "SELECT json_build_object(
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

/// Carries out an inquiry. An error becomes one of the problems in the findings.
pub(crate) async fn answer(
    hub: &Hub,
    check_results: &CheckResults,
    staging: &Staging,
    inquiry: Inquiry,
) -> Findings {
    let mut findings = Findings::default();
    let result = scope::named(
        "the check for another database",
        fill_findings(hub, check_results, staging, inquiry, &mut findings),
    );
    let problem = Box::pin(result).await.err();
    findings.problems.extend(problem.map(|why| why.to_string()));
    findings
}

async fn fill_findings(
    hub: &Hub,
    check_results: &CheckResults,
    staging: &Staging,
    inquiry: Inquiry,
    findings: &mut Findings,
) -> Result<()> {
    let is_primary = hub.keeper().gate_leads();
    let state = hub.keeper().persistent_state();
    let lists_replication = matches!(inquiry, Inquiry::Slots | Inquiry::Upgrade { .. })
        || (is_primary && inquiry == Inquiry::WalTails);
    if lists_replication {
        *findings = sql::query_json(hub, None, REPLICATION_QUERY)
            .await?
            .or_else(|it| retryable(it.text))?;
    }
    match inquiry {
        Inquiry::Slots => Ok(()),
        Inquiry::Target(to) => {
            times::parse_target(staging.config, &to).await.map(|it| findings.target = Some(it))
        }
        Inquiry::Programs(bindir) => {
            Programs::at(bindir.as_ref()).await.map(|it| findings.major = it.major())
        }
        Inquiry::TakeOverReport => {
            findings.take_over = take_over_report(hub, check_results).await;
            Ok(())
        }
        // A restore that finds this commit in the archive knows that it has all earlier ones.
        Inquiry::SwitchWal => {
            let switch = format!("BEGIN; {}; COMMIT; SELECT pg_switch_wal()", sql::FLUSH);
            sql::row(hub, &switch).await.map(|row| findings.end = Lsn::parse(&row.concat()))
        }
        Inquiry::WalTails => {
            findings.archives_always = staging.config.setting("archive_mode").await? == "always";
            tails::all(hub, staging).await.map(|all| findings.wal_tails = all)
        }
        Inquiry::ArchiveRest { era, from, with_last } => {
            let result = tails::archive(hub, staging, era, from, with_last).await;
            // Even after a failure, the tails show how far the archiving has come.
            findings.wal_tails = tails::all(hub, staging).await?;
            result
        }
        Inquiry::ArchiveEnd => catch_up::find_archive_end(hub, staging, findings).await,
        Inquiry::CatchUp(end) => catch_up::fetch(hub, staging, end, findings).await,
        Inquiry::Restore => checks::check_era_folder_is_free(hub),
        Inquiry::Undo(era) => check_undo(hub, staging, era, state, is_primary, findings).await,
        Inquiry::Upgrade { era, links, rehearses } => {
            let trial =
                UpgradeTrial { is_primary, uses_hard_links: links, loads_schema: rehearses };
            upgrade_check::run(hub, staging, era, trial, findings).await
        }
    }
}

/// Finds out whether this server could return to the former `era`: whether it has the programs and
/// the database, and whether that version accepts the present settings.
async fn check_undo(
    hub: &Hub,
    staging: &Staging,
    era: EraInfo,
    state: PersistentState,
    is_primary: bool,
    findings: &mut Findings,
) -> Result<()> {
    let options = hub.options;
    let recorded = era_folders::installations(options)?.remove(&era.number);
    let installation = recorded.unwrap_or((era.major, era.bindir.into()));
    let old_programs = era_folders::find_programs(options, Some(&installation)).await?;
    let era_folder = layout::era_folder(&options.pgdata, era.number);
    findings.slots.extend(
        slot_files::logical_slot_names(&era_folder)?.into_iter().map(|name| FoundSlot {
            name,
            is_logical: true,
            is_active: false,
        }),
    );
    if state.era == era.number {
        // This server has not switched yet, so the former database is still its data directory.
        let has_files = true;
        findings.set_former_database(state, has_files);
    } else if let Some(stored) = era_folders::stored_state(options, era.number)? {
        findings.set_former_database(stored, era_folders::has_files(options, era.number)?);
    }
    // The undo of an upgrade loses nothing if no client has written since.
    findings.is_unchanged = is_primary
        && era.major < hub.programs.major()
        && checks::is_unchanged(options, hub.programs).await?;
    if old_programs.major() != hub.programs.major() {
        checks::check_own_settings(options, &old_programs).await?;
    }
    let accepted = hub.keeper().settings_state().accepted;
    let cluster_settings = config::settings(hub, staging.config, accepted).await?;
    config::writing::check(&old_programs, options, &cluster_settings).await
}

/// Reports how current this server's database and Raft state (the *keys*) are, and when it last got
/// a pulse (heartbeat) of the primary. A take-over compares the survivors by this.
pub(crate) async fn take_over_report(hub: &Hub, check_results: &CheckResults) -> TakeOverReport {
    const LAST_COMMIT: &str = "SELECT coalesce(pg_last_xact_replay_timestamp()::text, '')";
    let commit = with_timeout(status::COMMAND_LIMIT, sql::row(hub, LAST_COMMIT)).await;
    let mut report = Report::default();
    // A node that is outside of the last take-over's cluster is judged by its saved snapshot.
    let is_in_cluster = hub.take_over_text().is_none();
    if is_in_cluster {
        report = hub.node.report(Op::Status).await.unwrap_or_default();
    } else if let Ok(Some(keys)) = generation::snapshot_info(hub.options) {
        report.applied_index = keys.applied;
    }
    let keeper = hub.keeper();
    TakeOverReport {
        last_commit: commit.unwrap_or_default().concat(),
        last_pulse: keeper
            .wal_end_in_last_pulse()
            .zip(keeper.primary_silence_ms())
            .map(LastPulse::from),
        applied: report.applied_index,
        has_leader: reaches_leader(&report),
        keys_age_ms: check_results.leader_seen_at().map(|at| at.elapsed().as_secs() * 1_000),
    }
}

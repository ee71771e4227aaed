//! Examines the data directory, and starts PostgreSQL as a standby with a closed gate. A data
//! directory that this server does not know is left alone until the cluster has been asked.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use pgraft_client::report::Member;
use pgraft_client::rpc::Op;
use pgraft_failover::{Position, ServerId};
use pgraft_supervisor::Contents;
use pgraft_supervisor::directory::{Remembered, Worth};
use tokio::time::sleep;

use super::{read_wal, stop};
use crate::directory::{self, check_contents, wait_until_unused};
use crate::layout::Layout;
use crate::node::REQUEST_LIMIT;
use crate::notes::{Condition, found_in};
use crate::postgres::process::{Process, Stop};
use crate::postgres::programs::{ControlData, major_of};
use crate::postgres::settings::{Configured, PRELOAD};
use crate::postgres::timelines::Timelines;
use crate::postgres::{logical, own_files, preload, two_phase};
use crate::server::Server;
use crate::trouble::{Result, Trouble, passing};
use crate::{config, files, gate, machine, sql};

const RETRY: Duration = Duration::from_millis(100);
pub(super) fn is_founder(server: &Server) -> bool {
    server.options.first_members.first() == Some(&server.options.name)
}

pub(super) fn foreign(server: &Server, system: u64) -> Trouble {
    let wanted = server.state().cluster.as_ref().map_or(0, |cluster| cluster.system);
    Trouble::Final(format!(
        "{} belongs to another cluster: its system identifier is {system}, not {wanted}; name the \
         right data directory, or an empty folder to have it copied",
        server.options.pgdata.display()
    ))
}

/// Prepares a run: the notes and the view of the machine are then up to date. Returns
/// `None` if there is no usable data directory, and PostgreSQL was not started.
pub(super) async fn as_standby(server: &Server, id: ServerId) -> Result<Option<ControlData>> {
    let (pgdata, notes) = (&server.options.pgdata, server.notes());
    if notes.condition != Condition::Usable {
        server.note_unusable(notes.condition)?;
        let system = server.programs.control_data(pgdata).await.map(|control| control.system());
        return admit(server, system.ok()).await.map(|()| None);
    }
    check_contents(pgdata)?;
    let control = match major_of(pgdata) {
        Some(_) => Some(server.programs.control_data(pgdata).await?),
        None => None,
    };
    let system = control.as_ref().map(ControlData::system);
    match notes.remembered().examine(system.map(|system| found_in(pgdata, system))) {
        Worth::Same => {}
        Worth::Missing => return without_data(server, system).await,
        worth => {
            admit(server, system).await?;
            make_blank(
                server,
                if let Worth::Blank(why) = worth { why } else { "it has no marker" },
            )?;
            if worth == Worth::Outside && server.state().cluster.is_some() {
                server.tell("the data directory has run outside of the cluster, and needs a copy");
                return Ok(None);
            }
            // PostgreSQL does not sync a data directory that was shut down cleanly and then copied.
            server.programs.sync(pgdata).await?;
        }
    }
    if server.change(|state| state.attempts.begin_start()) {
        replay_archive(server, id).await?;
    }
    postgres(server, id, false).await?;
    server.change(|state| state.note = "PostgreSQL replays its WAL".to_owned());
    let end = read_wal(server, id).await?.end();
    match remembered(server).examine_replay(end) {
        Worth::Missing => {
            stop(server, Stop::Immediate).await;
            if try_archive(server).await? {
                return passing("the data directory lacks the WAL of its checkpoint");
            }
            tracing::warn!(
                "the data directory lacks the WAL of its checkpoint, and cannot be used"
            );
            return without_data(server, system).await;
        }
        Worth::Blank(why) => make_blank(server, why)?,
        Worth::Same | Worth::Outside => {}
    }
    admit(server, system).await.map(|()| control)
}

async fn without_data(server: &Server, system: Option<u64>) -> Result<Option<ControlData>> {
    server.change(|state| state.present.is_missing = true);
    tokio::select! {
        () = until_disk_appears(server) => passing("the files in the data directory have changed"),
        admitted = admit(server, system) => admitted.map(|()| None),
    }
}

/// Returns when a disk has been mounted. A restore by hand writes to the same disk, and must not be
/// started before it is complete.
pub(super) async fn until_disk_appears(server: &Server) {
    let wal = server.options.pgdata.join(directory::WAL);
    let disk = || wal.ancestors().find_map(|it| Some(fs::metadata(it).ok()?.dev()));
    let before = disk();
    while disk() == before {
        sleep(RETRY).await;
    }
}

fn remembered(server: &Server) -> Remembered {
    // This brings the copy of the notes up to date.
    let _nothing_fails = server.with_notebook(|_| Ok(()));
    server.notes().remembered()
}

pub(super) fn make_blank(server: &Server, why: &str) -> Result<()> {
    if server.notes().contents != Contents::Blank {
        tracing::warn!("the data directory may lack commits, because {why}; this server is blank");
    }
    server.change_notes(|it| (it.contents, it.reached) = (Contents::Blank, Position::default()))
}

/// Waits until a majority has shown that this server belongs to the cluster, or may found it.
async fn admit(server: &Server, system: Option<u64>) -> Result<()> {
    let pgdata = &server.options.pgdata;
    // A request that went to a leader which has just failed uses up its whole time.
    let mut limit = RETRY * 2;
    loop {
        limit = (limit + RETRY).min(REQUEST_LIMIT);
        let read = machine::read_linearizably(server, limit).await;
        let founded = server.state().cluster.as_ref().map(|cluster| cluster.system);
        let waits_for = match (read, founded) {
            (Err(_), _) => "a majority of the nodes".to_owned(),
            (Ok(()), Some(founded)) => {
                directory::check_not_abandoned(pgdata)?;
                server.tell("");
                let other = system.filter(|system| *system != founded);
                return other.map_or(Ok(()), |other| Err(foreign(server, other)));
            }
            (Ok(()), None) if is_founder(server) => match prepare_founding(server).await {
                Ok(()) => return directory::forget_abandoning(pgdata),
                Err(trouble) => trouble.to_string(),
            },
            (Ok(()), None) => "the first server of initial_cluster to found the cluster".to_owned(),
        };
        if !server.state().is_excluded {
            server.tell(format!("waiting for {waits_for}"));
        }
        sleep(RETRY).await;
    }
}

/// A founder that has lost its disk could form a majority with a node that has never run. So all
/// first members must take part; one that knows the real cluster never does.
async fn prepare_founding(server: &Server) -> Result<()> {
    let report = server.node.report(Op::LeaderStatus).await.or(passing("a leader"))?;
    let takes_part = |it: &Member| it.leader || it.role == "gone" || it.match_index > Some(0);
    let is_first = |member: &&Member| server.options.first_members.contains(&member.name);
    let absent = report.members.iter().filter(is_first).filter(|member| !takes_part(member));
    let absent: Vec<&str> = absent.map(|member| member.name.as_str()).collect();
    if !absent.is_empty() {
        return passing(format!("{}: founding needs all first members", absent.join(" and ")));
    }
    let installed = server.node.install(&server.options.installation).await;
    installed.or_else(|trouble| passing(format!("the installation of the machine: {trouble}")))?;
    server.tell("");
    Ok(())
}

/// Makes the next start use `restore_command`, if there is one and it has not been tried. Returns
/// whether it will.
pub(super) async fn try_archive(server: &Server) -> Result<bool> {
    let configured = Configured::read(&server.programs, &server.options).await?;
    let has_archive = !configured.get("restore_command").is_empty();
    Ok(has_archive && server.change(|state| state.attempts.try_archive()))
}

/// Lets PostgreSQL replay all WAL that the archive has, and stops it.
async fn replay_archive(server: &Server, id: ServerId) -> Result<()> {
    server.tell("PostgreSQL replays WAL from the archive");
    postgres(server, id, true).await?;
    read_wal(server, id).await?;
    stop(server, Stop::Fast).await;
    Ok(())
}

/// Starts the process as a standby. If it `restores`, it gets WAL without the gate.
pub(super) async fn postgres(server: &Server, id: ServerId, restores: bool) -> Result<()> {
    let (options, pgdata) = (&server.options, &server.options.pgdata);
    wait_until_unused(pgdata).await?;
    let layout = Layout::of(pgdata, server.programs.major);
    layout.check_complete()?;
    let _repeated_by_a_duty = layout.store(options);
    // The data directory is whole, so its own files are the newest.
    files::discard(&own_files::saved(options))?;
    config::before_start(server, id).await?;
    let has_own_list = server.state().config.value(PRELOAD).is_none();
    if has_own_list && let Err(trouble) = preload::refresh(&server.programs, pgdata).await {
        tracing::warn!("a change of shared_preload_libraries may have no effect: {trouble}");
    }
    let configured = Configured::read(&server.programs, options).await?;
    let control = server.programs.control_data(pgdata).await?;
    control.check_wal_level()?;
    let (segment_bytes, page_bytes) = control.sizes();
    if configured.moves_slots() {
        logical::mark_as_copies(pgdata)?;
    } else if configured.get("wal_level") == "logical" && server.state().configured.is_none() {
        tracing::warn!(
            "before PostgreSQL {}, logical replication slots do not follow the primary; create \
             each subscription anew after a failover",
            logical::FIRST_MAJOR
        );
    }
    preload::add(&server.programs, pgdata).await?;
    server.with_notebook(|notebook| notebook.mark(pgdata, control.system()))?;
    Timelines::of(pgdata).clean(&control)?;
    let is_checked = two_phase::remove_early_files(pgdata, &control).await?;
    if restores && !is_checked && server.programs.major >= two_phase::FIRST_FAULTY_MAJOR {
        return passing(
            "a replay of the archive could lose a prepared transaction of this backup; the data \
             directory will be copied from the primary",
        );
    }
    // The slots of a former primary would hold its WAL for ever.
    let keeps = |name: &String| name == sql::ARCHIVE_SLOT && configured.archives();
    for name in sql::slots(server)?.into_iter().filter(|name| !keeps(name)) {
        files::remove(&pgdata.join("pg_replslot").join(name))?;
    }
    files::write(&pgdata.join("standby.signal"), "")?;
    files::remove(&pgdata.join("recovery.signal"))?;
    let (mut settings, raised) =
        (configured.for_cluster(options, segment_bytes)?, configured.raised(&control));
    let directories = configured.get("unix_socket_directories");
    let directories = [directories.trim(), &server.sockets.to_string_lossy()].join(",");
    settings.extend(raised.iter().cloned().chain([
        ("unix_socket_directories", directories.trim_start_matches(',').to_owned()),
        ("synchronous_standby_names", server.counter_name.clone()),
        ("primary_conninfo", gate::connection_string(server, gate::RECEIVER_PORT)),
        ("primary_slot_name", sql::slot(id)),
    ]));
    if !restores {
        settings.push(("restore_command", String::new()));
    }
    spawn(server, &configured, &settings, Some(raised))?;
    server.change(|state| {
        state.readiness.doubt();
        state.configured = Some(configured);
        (state.segment_bytes, state.page_bytes) = (segment_bytes, page_bytes);
    });
    Ok(())
}

/// `raised` is `None` for a server outside of the cluster, which has no fence.
pub(super) fn spawn(
    server: &Server,
    configured: &Configured,
    settings: &[(&str, String)],
    raised: Option<Vec<(&'static str, String)>>,
) -> Result<()> {
    let pgdata = &server.options.pgdata;
    let mut command = server.programs.command("postgres");
    command.arg("-D").arg(pgdata).args(&server.options.postgres_options);
    command.args(settings.iter().map(|(name, value)| format!("--{name}={value}")));
    let name = format!(".s.PGSQL.{}", configured.get("port"));
    let socket = server.sockets.join(&name);
    // The process ids in these files can belong to other processes by now.
    files::remove(&files::with_suffix(&socket, ".lock"))?;
    for folder in configured.get("unix_socket_directories").split(',') {
        let lock = Path::new(folder.trim().trim_matches('"')).join(format!("{name}.lock"));
        // Its second line is the data directory of its server. A power cut can leave it empty.
        let Ok(text) = fs::read_to_string(&lock) else { continue };
        if text.lines().nth(1).is_none_or(|owner| Path::new(owner) == pgdata) {
            files::remove(&lock)?;
        }
    }
    files::remove(&pgdata.join("postmaster.pid"))?;
    // If new settings fail, the operator who has made them gets the reason.
    if server.state().config.rollout.written != server.state().config.rollout.stored.started {
        command.stderr(std::process::Stdio::piped());
    }
    server.fence.knows_fresh_reads.store(false, std::sync::atomic::Ordering::Release);
    let memory = raised.as_ref().map(|_| &server.memory);
    let process = Process::start(command, memory, socket, raised.unwrap_or_default())?;
    server.change(|state| state.process = Some(Rc::new(process)));
    Ok(())
}

/// Whether the replay has paused because a setting of the primary is higher than ours.
pub(crate) async fn needs_higher_settings(server: &Server, process: &Process) -> Result<bool> {
    let control = server.programs.control_data(&server.options.pgdata).await?;
    Ok(server.state().configured.iter().any(|it| it.raised(&control) != process.raised))
}

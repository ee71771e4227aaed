//! Both ends of the transfer of unarchived WAL files to a new primary, which must archive what its
//! predecessor has not, but may lack these files.
//!
//! The primary's heartbeats ask another server to connect. The primary then names as many files as
//! it has room for. For each, the other server sends the length (or `null`), the content, and
//! whether that content is valid. Finally the primary names a sample of the files that it still
//! lacks. A server that has one of them *owes* WAL, and keeps it meanwhile.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use pgraft_failover::{Lsn, Position, ServerId, Timeline};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

use super::{Archive, ArchivingPrimary};
use crate::error::{AtPath, Result, retryable};
use crate::hub::Hub;
use crate::link::protocol::{Link, Purpose, Reply, dial};
use crate::periods::SECOND;
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::WalFile;
use crate::scope::{run_blocking, with_timeout};
use crate::{archive, files};

const PIECE_BYTES: u64 = 1 << 20;
const NAMES_MAX: usize = 1000;
const LIMIT: Duration = Duration::from_secs(30);
/// The name in `pg_wal` of the file that arrives.
const INCOMING: &str = "pgraft.incoming";

/// Runs periodically on a standby, and sends files if the primary has asked for them.
pub(crate) async fn offer_if_asked(hub: &Hub, archive: &Archive) -> Result<()> {
    // `has_active_run`: PostgreSQL has been started as a member of the cluster.
    // `live_primary_wal_end` exists only while the primary's heartbeats arrive.
    let can_answer = hub.keeper().has_active_run()
        && hub.keeper().live_primary_wal_end().is_some()
        && archive.wal_requested_since.get().is_some();
    let primary = hub.keeper().cluster().map(|cluster| cluster.primary);
    match primary {
        Some(primary) if can_answer && Some(primary) != hub.keeper().id() => {
            offer_flushed(hub, archive, primary).await
        }
        _ => Ok(()),
    }
}

/// Whether this server must keep its old WAL, of which it may have the last copy.
pub(crate) fn must_keep_wal(hub: &Hub, archive: &Archive) -> bool {
    let waited_ms = archive.wal_requested_since.get().map(|it| it.elapsed().as_millis());
    // `owes_wal` is `None` until this server has answered the request.
    let may_owe = archive.owes_wal.get() != Some(false);
    // Keeping the WAL delays a rewind or fills the disk. So the keeper (this server's decision
    // logic) gives it up if the primary may be unable to commit without this standby.
    may_owe
        && waited_ms.is_some_and(|ms| hub.keeper().keeps_unarchived_wal(ms.try_into().unwrap_or(0)))
}

/// The remark in the status of a server that owes WAL.
pub(crate) fn status_note(hub: &Hub, archive: &Archive) -> Option<String> {
    (archive.owes_wal.get() == Some(true) && must_keep_wal(hub, archive)).then(|| {
        format!(
            "it keeps unarchived WAL for which the primary has no room (repair the archive, make \
             room there, or give this WAL up with `pgraft failover reinit {}`)",
            hub.options.name
        )
    })
}

/// Sends the files before a rewind or base backup removes them from `pg_wal`. Waits for the primary
/// to have room, as long as this server must keep them.
pub(crate) async fn offer_before_resync(
    hub: &Hub,
    archive: &Archive,
    primary: ServerId,
) -> Result<()> {
    loop {
        offer_flushed(hub, archive, primary).await?;
        if archive.owes_wal.get() != Some(true) {
            return Ok(());
        } else if !must_keep_wal(hub, archive) {
            tracing::warn!("giving up unarchived WAL for which the primary has no room");
            return Ok(());
        }
        sleep(SECOND).await;
    }
}

async fn offer_flushed(hub: &Hub, archive: &Archive, primary: ServerId) -> Result<()> {
    let end = hub.keeper().flushed();
    offer_until(hub, archive, primary, end).await
}

/// Runs repeatedly on the former primary of `timeline`, whose shutdown waits for its archiver, and
/// sends the new primary what it lacks. Returns true when the caller may end that archiver: files
/// wait for it here, but the new primary has all of them and will archive them.
pub(crate) async fn send_to_successor(
    hub: &Hub,
    archive: &Archive,
    timeline: Timeline,
) -> Result<bool> {
    // The successor is known from its last heartbeat, and only if its archiver works.
    let Some(ArchivingPrimary { epoch, lacks_wal }) = archive.successor.get() else {
        return Ok(false);
    };
    let Some(pg_wal) = archive::pg_wal_if_archiving(hub) else { return Ok(false) };
    let Some((primary, wal)) = hub.keeper().other_serving_primary(epoch) else { return Ok(false) };
    if lacks_wal {
        // This server has written the whole timeline, so no LSN limits what it can send. A later
        // heartbeat shows whether the new primary still lacks files.
        offer_until(hub, archive, primary, Position { timeline, lsn: Lsn::MAX }).await?;
        return Ok(false);
    }
    // As a standby, this server would delete unarchived files beyond `max_slot_wal_keep_size`. If
    // so many wait, its own archiver goes on.
    let kept_mb = hub.running_instance()?.configured.get("max_slot_wal_keep_size").parse::<u64>();
    // The value -1, which means no limit, fails to parse.
    let kept_segments = kept_mb.map_or(u64::MAX, |it| (it << 20) / pg_wal.segment_bytes);
    run_blocking(move || {
        let waiting = pg_wal.ready()?;
        Ok(!waiting.is_empty()
            && (waiting.len() as u64) < kept_segments
            && waiting.iter().all(|it| it.is_whole_in(&wal, pg_wal.segment_bytes)))
    })
    .await
}

/// Sends the requested files that are whole in this server's WAL up to `end`, with one connection
/// for each batch. When the primary requests no more, it sets `owes_wal`.
async fn offer_until(hub: &Hub, archive: &Archive, primary: ServerId, end: Position) -> Result<()> {
    let Some(pg_wal) = archive::pg_wal_if_archiving(hub) else {
        return Ok(());
    };
    let wal = TimelineFiles::of(&hub.options.pgdata).wal_history(end)?;
    let is_whole = |name: &WalFile| name.is_whole_in(&wal, pg_wal.segment_bytes);
    loop {
        let (mut link, reply) =
            with_timeout(LIMIT, dial(hub, archive.links, primary, Purpose::Archive)).await?;
        let Reply::Lacking(names) = reply else {
            return retryable(format!("the primary has answered {reply:?}"));
        };
        for name in &names {
            let path = pg_wal.path(*name);
            let opened = files::open(&path).ok().flatten();
            let file = if opened.is_some() && is_whole(name) { opened } else { None };
            let length =
                file.as_ref().map(File::metadata).transpose().at(&path)?.map(|it| it.len());
            link.send(&length).await?;
            if let Some(file) = file {
                send_file(&mut link, file).await?;
            }
            // A checkpoint may have recycled the file meanwhile, which makes the content invalid.
            link.send(&(length.is_some() && files::exists(&path)?)).await?;
        }
        // A primary of release 1.2 takes all files, and names no rest.
        let rest = match with_timeout(LIMIT, link.receive()).await? {
            Reply::Lacking(rest) => rest,
            _ => Vec::new(),
        };
        // The primary needs nothing more from this server, or has no room for the `rest`.
        if names.is_empty() {
            let can_send =
                |it: &WalFile| is_whole(it) && files::exists(&pg_wal.path(*it)) != Ok(false);
            archive.owes_wal.set(Some(rest.iter().any(can_send)));
            return Ok(());
        }
    }
}

async fn send_file(link: &mut Link, mut file: File) -> Result<()> {
    loop {
        // The file moves to the reading thread and back.
        let (read, piece);
        (read, file, piece) = run_blocking(move || {
            let mut piece = Vec::new();
            ((&file).take(PIECE_BYTES).read_to_end(&mut piece), file, piece)
        })
        .await;
        if read? == 0 {
            return Ok(());
        }
        link.stream.write_all(&piece).await?;
    }
}

/// On the primary: receives one batch from the server `from`, which has opened `link`.
pub(crate) async fn fetch(
    hub: &Hub,
    archive: &Archive,
    mut link: Link,
    from: ServerId,
) -> Result<()> {
    const WORK: &str = "the fetching of WAL for the archive";
    let is_primary = hub.keeper().gate_leads();
    let instance = match hub.instance() {
        Some(instance) if is_primary => instance,
        _ => return link.send(&Reply::Refused("it is not the primary now".to_owned())).await,
    };
    hub.report_result(
        WORK,
        instance.while_running(WORK, fetch_batch(hub, archive, link, from)).await.unwrap_or(Ok(())),
    );
    Ok(())
}

/// Receives one batch of files, and installs the valid ones in `pg_wal`.
async fn fetch_batch(hub: &Hub, archive: &Archive, mut link: Link, from: ServerId) -> Result<()> {
    let _guard = archive.transfer_lock.lock().await;
    let segment_bytes = hub.running_instance()?.segment_bytes;
    let room = archive::change_backlog(hub.options, archive, segment_bytes, |it, pg_wal| {
        it.fetchable_segments(pg_wal)
    })
    .await?;
    let lacking = |count| Vec::from_iter(archive.backlog.borrow().lacking(from).take(count));
    let names = lacking(room.min(NAMES_MAX));
    link.send(&Reply::Lacking(names.clone())).await?;
    let incoming = hub.options.pgdata.join("pg_wal").join(INCOMING);
    for name in names {
        if let Some(length) = with_timeout(LIMIT, link.receive()).await? {
            receive_file(&mut link, &incoming, length).await?;
        }
        let is_whole: bool = with_timeout(LIMIT, link.receive()).await?;
        if !hub.keeper().gate_leads() {
            return Ok(());
        }
        let incoming = incoming.clone();
        archive::change_backlog(hub.options, archive, segment_bytes, move |backlog, pg_wal| {
            // A lookup may have found it in the archive meanwhile.
            if is_whole && backlog.lacking(from).any(|it| it == name) {
                files::install(&incoming, &pg_wal.path(name))?;
            }
            backlog.on_fetch_result(pg_wal, name, from)
        })
        .await?;
    }
    archive::wake_archiver(hub, archive).await?;
    let rest = lacking(usize::MAX);
    // At most `NAMES_MAX` names, evenly spread, beginning with the last.
    let sample = rest.iter().rev().step_by(rest.len() / NAMES_MAX + 1);
    link.send(&Reply::Lacking(sample.copied().collect())).await
}

async fn receive_file(link: &mut Link, path: &Path, mut length: u64) -> Result<()> {
    let file = path.to_owned();
    run_blocking(move || files::write(&file, "")).await?;
    while length > 0 {
        let mut piece = vec![0; usize::try_from(length.min(PIECE_BYTES)).unwrap_or_default()];
        length -= with_timeout(LIMIT, async { Ok(link.stream.read_exact(&mut piece).await?) })
            .await? as u64;
        let file = path.to_owned();
        run_blocking(move || files::append(&file, &piece)).await?;
    }
    Ok(())
}

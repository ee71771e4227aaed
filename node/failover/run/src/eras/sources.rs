//! Fetches a WAL segment from the servers of the cluster, when a point-in-time restore finds that
//! the archive lacks it or has it damaged. This file has both sides: the server that restores asks,
//! and each server searches its folders. A segment's name contains its timeline, so only WAL of the
//! wanted history is found.

use std::path::PathBuf;
use std::time::Duration;

use pgraft_failover::{Lsn, Position, ServerId};
use pgraft_formats::page;
use pgraft_run_types::control::FOLDER;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::directory::WAL;
use crate::error::Result;
use crate::hub::Hub;
use crate::link::Links;
use crate::link::protocol::{Link, PIECE_BYTES, Purpose, Reply, SegmentRequest, dial};
use crate::link::status::COMMAND_LIMIT;
use crate::options::Options;
use crate::postgres::scan::{TargetSearch, TargetSearchOutcome};
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::{run_blocking, with_timeout};
use crate::{era_folders, files, layout};

const PIECE_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the size and the first page header are those of the wanted segment. The name proves
/// nothing, because PostgreSQL recycles old segments under new names.
pub(super) fn is_wanted_segment(wanted: SegmentRequest, content: &[u8]) -> bool {
    content.len() as u64 == wanted.bytes
        && page::address(content) == Some(wanted.start.lsn)
        && page::system_identifier(content) == Some(wanted.system)
}

/// The folders of this server that can have WAL: that of the data directory, those of the databases
/// that are kept from before a restore or upgrade (the eras), and those that were saved before a
/// base backup or a rewind replaced the data.
fn wal_folders(options: &Options) -> Result<Vec<PathBuf>> {
    let pgdata = &options.pgdata;
    let run_folder = options.data_dir.join(FOLDER);
    let mut all = vec![pgdata.join(WAL), layout::old_folder(pgdata).join(WAL)];
    all.extend(layout::Layout::stored(options)?.links.remove(WAL));
    for era in era_folders::recorded_eras(options)? {
        let is_complete = era_folders::stored_state(options, era)?.is_some();
        if is_complete {
            all.push(layout::era_folder(pgdata, era).join(WAL));
        }
    }
    // These are the folders `lost-wal-*` and `removed-wal-*`.
    let saved = files::names(&run_folder)?.into_iter().filter(|name| name.contains("-wal-"));
    all.extend(saved.map(|name| run_folder.join(name)));
    Ok(all)
}

/// The contents of this server's copies of a segment. An unreadable file is skipped, because a
/// failed disk may be the reason for the restore.
async fn local_copies(options: &'static Options, wanted: SegmentRequest) -> Result<Vec<Vec<u8>>> {
    // The size comes from another server, and the name is computed by dividing by it.
    let name = WalFolder::new(&options.pgdata, wanted.bytes.max(1))
        .file_name(WalFile::Segment(wanted.start));
    run_blocking(move || {
        let paths = wal_folders(options)?
            .into_iter()
            .flat_map(|it| [it.join(&name), it.join(format!("{name}.partial"))]);
        let mut all = Vec::from_iter(
            paths
                .filter_map(|it| files::read(&it).ok()?)
                .filter(|it| is_wanted_segment(wanted, it)),
        );
        all.dedup();
        Ok(all)
    })
    .await
}

/// The contents of each copy of a segment that the server `id` has. A copy can end early, or be
/// damaged.
pub(super) async fn copies(
    hub: &Hub,
    links: &Links,
    id: ServerId,
    wanted: SegmentRequest,
) -> Result<Vec<Vec<u8>>> {
    if hub.keeper().id() == Some(id) {
        return local_copies(hub.options, wanted).await;
    }
    let (mut link, _) =
        with_timeout(COMMAND_LIMIT * 2, dial(hub, links, id, Purpose::Segment(wanted))).await?;
    let mut all = Vec::new();
    while with_timeout(PIECE_TIMEOUT, link.receive()).await? {
        let mut content = vec![0; usize::try_from(wanted.bytes).unwrap_or_default()];
        for piece in content.chunks_mut(PIECE_BYTES) {
            with_timeout(PIECE_TIMEOUT, async { Ok(link.stream.read_exact(piece).await?) }).await?;
        }
        all.push(content);
    }
    Ok(all)
}

/// Answers [`copies`] of another server. `true` announces a copy, and `false` ends the list.
pub(crate) async fn send(
    options: &'static Options,
    mut link: Link,
    wanted: SegmentRequest,
) -> Result<()> {
    link.send(&Reply::Accepted).await?;
    for content in local_copies(options, wanted).await? {
        link.send(&true).await?;
        link.stream.write_all(&content).await?;
    }
    link.send(&false).await
}

/// Writes the part of `content` from the LSN `from` on into the segment that begins at `start`. The
/// WAL before that LSN is known to be good, and stays.
pub(super) async fn write_segment_from(
    file: PathBuf,
    start: Position,
    from: Lsn,
    content: Vec<u8>,
) -> Result<()> {
    let offset = from.bytes_since(start.lsn);
    run_blocking(move || {
        let rest = usize::try_from(offset).ok().and_then(|it| content.get(it..));
        files::write_at(&file, content.len() as u64, offset, rest.unwrap_or_default())
    })
    .await
}

/// Continues the search on a blocking thread. Gives no finding if the segment in `file`, which has
/// the size `bytes` and ends at `end`, is missing, incomplete or damaged.
async fn search_segment(
    mut search: TargetSearch,
    file: PathBuf,
    bytes: u64,
    end: Lsn,
) -> Result<(TargetSearch, Option<TargetSearchOutcome>)> {
    run_blocking(move || {
        let is_full = files::metadata(&file)?.is_some_and(|it| it.len() == bytes);
        if !is_full {
            return Ok((search, None));
        }
        let outcome = search.advance()?;
        let is_damaged =
            outcome == TargetSearchOutcome::NeedsMoreWal && search.is_stuck_before(end);
        Ok((search, if is_damaged { None } else { Some(outcome) }))
    })
    .await
}

/// Continues the search for the restore's target through the `wanted` segment. Gives no finding if
/// the caller must try another copy of that segment.
///
/// If the search is stuck at a record that begins in one of the `earlier` segments, the damage can
/// lie there. So the servers' copies of those are tried, and the original is put back if none
/// helps.
pub(super) async fn advance(
    hub: &Hub,
    links: &Links,
    search: TargetSearch,
    pg_wal: &WalFolder,
    (earlier, wanted): (&[SegmentRequest], SegmentRequest),
) -> Result<(TargetSearch, Option<TargetSearchOutcome>)> {
    let file = |it: SegmentRequest| pg_wal.path(WalFile::Segment(it.start));
    let resume = |search| {
        search_segment(search, file(wanted), wanted.bytes, wanted.start.lsn + wanted.bytes)
    };
    let (mut search, mut finding) = resume(search).await?;
    let stuck_at = search.next_lsn;
    if finding.is_some() || stuck_at >= wanted.start.lsn || !files::exists(&file(wanted))? {
        return Ok((search, finding));
    }
    for &segment in earlier {
        let path = file(segment);
        let original = run_blocking(move || files::required(&path)).await?;
        let members = hub.known_members().unwrap_or_default().members;
        for id in members.into_keys() {
            for content in copies(hub, links, id, segment).await.unwrap_or_default() {
                write_segment_from(file(segment), segment.start, stuck_at, content).await?;
                (search, finding) = resume(search).await?;
                if search.next_lsn > stuck_at
                    || finding.as_ref().is_some_and(|it| *it != TargetSearchOutcome::NeedsMoreWal)
                {
                    return Ok((search, finding));
                }
            }
        }
        write_segment_from(file(segment), segment.start, stuck_at, original).await?;
    }
    Ok((search, None))
}

//! Finds a segment that the archive lacks in the folders of the servers. Its name has the timeline,
//! so only WAL of the wanted history is found.

use std::path::PathBuf;
use std::time::Duration;

use pgraft_failover::{Lsn, Position, ServerId};
use pgraft_run_types::control::FOLDER;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::directory::WAL;
use crate::error::Result;
use crate::hub::Hub;
use crate::link::Links;
use crate::link::protocol::{Link, PIECE_BYTES, Purpose, Reply, Segment, dial};
use crate::link::status::COMMAND_LIMIT;
use crate::options::Options;
use crate::postgres::scan::{Finding, Search};
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::{run_blocking, with_timeout};
use crate::{era_folders, files, layout};

const PIECE_LIMIT: Duration = Duration::from_secs(30);

/// Whether this is the wanted file by its size and its header. PostgreSQL renames old files.
pub(super) fn fits(wanted: Segment, content: &[u8]) -> bool {
    content.len() as u64 == wanted.bytes
        && content.get(8..16) == Some(&wanted.start.lsn.0.to_ne_bytes())
        && content.get(24..32) == Some(&wanted.system.to_ne_bytes())
}

/// The WAL of the data directory, of the kept databases, and from before a copy or a rewind.
fn folders(options: &Options) -> Result<Vec<PathBuf>> {
    let (pgdata, own) = (&options.pgdata, options.data_dir.join(FOLDER));
    let mut all = vec![pgdata.join(WAL), layout::old_folder(pgdata).join(WAL)];
    all.extend(layout::Layout::stored(options)?.links.remove(WAL));
    for era in era_folders::all(options)? {
        all.extend(
            era_folders::stored_state(options, era)?
                .map(|_| layout::era_folder(pgdata, era).join(WAL)),
        );
    }
    all.extend(files::names(&own)?.iter().filter(|it| it.contains("-wal-")).map(|it| own.join(it)));
    Ok(all)
}

/// A folder that cannot be read may be the reason for the restore.
async fn own(options: &'static Options, wanted: Segment) -> Result<Vec<Vec<u8>>> {
    let name = WalFolder::new(&options.pgdata, wanted.bytes.max(1))
        .file_name(WalFile::Segment(wanted.start));
    run_blocking(move || {
        let paths = folders(options)?
            .into_iter()
            .flat_map(|it| [it.join(&name), it.join(format!("{name}.partial"))]);
        let mut all = Vec::from_iter(
            paths.filter_map(|it| files::read(&it).ok()?).filter(|it| fits(wanted, it)),
        );
        all.dedup();
        Ok(all)
    })
    .await
}

/// Each copy that a server has. A copy can end early, or be damaged.
pub(super) async fn copies(
    hub: &Hub,
    links: &Links,
    id: ServerId,
    wanted: Segment,
) -> Result<Vec<Vec<u8>>> {
    if hub.keeper().id() == Some(id) {
        return own(hub.options, wanted).await;
    }
    let (mut link, _) =
        with_timeout(COMMAND_LIMIT * 2, dial(hub, links, id, Purpose::Segment(wanted))).await?;
    let mut all = Vec::new();
    while with_timeout(PIECE_LIMIT, link.receive()).await? {
        let mut content = vec![0; usize::try_from(wanted.bytes).unwrap_or_default()];
        for piece in content.chunks_mut(PIECE_BYTES) {
            with_timeout(PIECE_LIMIT, async { Ok(link.0.read_exact(piece).await?) }).await?;
        }
        all.push(content);
    }
    Ok(all)
}

/// Answers [`copies`] of another server.
pub(crate) async fn send(options: &'static Options, mut link: Link, wanted: Segment) -> Result<()> {
    link.send(&Reply::Accepted).await?;
    for content in own(options, wanted).await? {
        link.send(&true).await?;
        link.0.write_all(&content).await?;
    }
    link.send(&false).await
}

/// Writes the part of a segment after a position. The WAL before it is known to be good, and stays.
pub(super) async fn extend(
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

/// Gives no finding if the segment that ends at `end` is missing, incomplete or damaged.
async fn step(
    mut search: Search,
    file: PathBuf,
    bytes: u64,
    end: Lsn,
) -> Result<(Search, Option<Finding>)> {
    run_blocking(move || {
        let is_full = files::metadata(&file)?.is_some_and(|it| it.len() == bytes);
        let finding = is_full.then(|| search.advance()).transpose()?;
        let finding =
            finding.filter(|it| *it != Finding::NeedsMore || !search.is_stuck_before(end));
        Ok((search, finding))
    })
    .await
}

/// Searches the wanted segment. If its first record is bad, the damage can lie in an earlier
/// segment of that record, so the servers' copies of those are tried.
pub(super) async fn advance(
    hub: &Hub,
    links: &Links,
    search: Search,
    marks: &WalFolder,
    (earlier, wanted): (&[Segment], Segment),
) -> Result<(Search, Option<Finding>)> {
    let file = |it: Segment| marks.path(WalFile::Segment(it.start));
    let again = |search| step(search, file(wanted), wanted.bytes, wanted.start.lsn + wanted.bytes);
    let (mut search, mut finding) = again(search).await?;
    let at = search.at;
    if finding.is_some() || at >= wanted.start.lsn || !files::exists(&file(wanted))? {
        return Ok((search, finding));
    }
    for &segment in earlier {
        let path = file(segment);
        let before = run_blocking(move || files::required(&path)).await?;
        for id in hub.known_members().unwrap_or_default().1.into_keys() {
            for content in copies(hub, links, id, segment).await.unwrap_or_default() {
                extend(file(segment), segment.start, at, content).await?;
                (search, finding) = again(search).await?;
                if search.at > at || finding.as_ref().is_some_and(|it| *it != Finding::NeedsMore) {
                    return Ok((search, finding));
                }
            }
        }
        extend(file(segment), segment.start, at, before).await?;
    }
    Ok((search, None))
}

//! Brings the primary the files of WAL that it must archive, and does not have.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use pgraft_failover::{Position, ServerId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::archive;
use crate::duties::Duties;
use crate::files;
use crate::link::protocol::{Link, Purpose, Reply, dial};
use crate::postgres::marks::Name;
use crate::postgres::timelines::Timelines;
use crate::scope::{aside, in_time};
use crate::trouble::{At, Result, passing};

const PIECE_BYTES: u64 = 1 << 20;
const NAMES_MAX: usize = 1000;
const LIMIT: Duration = Duration::from_secs(30);
/// The name in `pg_wal` of the file that arrives.
const INCOMING: &str = "pgraft.incoming";

pub(super) async fn offer_if_asked(server: &Duties) -> Result<()> {
    // Before a run has begun, this server does not know its WAL.
    let can_answer = server.keeper().has_run() && server.is_asked_for_wal.take();
    let primary = server.keeper().cluster().map(|cluster| cluster.primary);
    match primary.filter(|primary| can_answer && Some(*primary) != server.keeper().id()) {
        Some(primary) => offer(server, primary).await,
        None => Ok(()),
    }
}

/// On a standby: answers each name with the length of the file and its content, or with nothing.
pub(crate) async fn offer(server: &Duties, primary: ServerId) -> Result<()> {
    let end = server.keeper().flushed();
    offer_until(server, primary, end).await
}

/// On the stopping primary of this timeline: sends the new primary what it lacks. Returns whether
/// files wait for the archiver here, and the new primary has all of them and will archive them.
pub(crate) async fn bequeath(server: &Duties, timeline: u32) -> Result<bool> {
    let Some(((epoch, lacks_wal), marks)) = server.heir.get().zip(archive::marks(server)) else {
        return Ok(false);
    };
    let Some((primary, wal)) = server.keeper().successor(epoch) else { return Ok(false) };
    if lacks_wal {
        // This server has written all that any history has of its timeline.
        offer_until(server, primary, Position { timeline, lsn: u64::MAX }).await?;
        return Ok(false);
    }
    // As a standby, this server would delete the files beyond this limit.
    let kept_mb = server.running()?.configured.get("max_slot_wal_keep_size").parse::<u64>();
    let kept = kept_mb.map_or(u64::MAX, |it| (it << 20) / marks.segment_bytes);
    aside(move || {
        let waiting = marks.ready()?;
        Ok((1..kept).contains(&(waiting.len() as u64))
            && waiting.iter().all(|it| it.is_whole_in(&wal, &marks)))
    })
    .await
}

async fn offer_until(server: &Duties, primary: ServerId, end: Position) -> Result<()> {
    let Some(marks) = archive::marks(server) else {
        return Ok(());
    };
    let wal = Timelines::of(&server.options.pgdata).wal(end)?;
    loop {
        let (mut link, reply) = in_time(LIMIT, dial(server, primary, Purpose::Archive)).await?;
        let Reply::Lacking(names) = reply else {
            return passing(format!("the primary has answered {reply:?}"));
        };
        for name in &names {
            let path = marks.file(*name);
            let file = files::open(&path).ok().flatten().filter(|_| name.is_whole_in(&wal, &marks));
            let length =
                file.as_ref().map(File::metadata).transpose().at(&path)?.map(|it| it.len());
            link.send(&length).await?;
            if let Some(file) = file {
                send(&mut link, file).await?;
            }
            // A checkpoint may have used the file again meanwhile.
            link.send(&(length.is_some() && files::exists(&path)?)).await?;
        }
        in_time(LIMIT, link.receive::<Reply>()).await?;
        if names.len() < NAMES_MAX {
            return Ok(());
        }
    }
}

async fn send(link: &mut Link, mut file: File) -> Result<()> {
    loop {
        let (read, piece);
        (read, file, piece) = aside(move || {
            let mut piece = Vec::new();
            ((&file).take(PIECE_BYTES).read_to_end(&mut piece), file, piece)
        })
        .await;
        if read? == 0 {
            return Ok(());
        }
        link.0.write_all(&piece).await?;
    }
}

/// On the primary: asks a standby for the lacking files.
pub(crate) async fn fetch(server: &Duties, mut link: Link, from: ServerId) -> Result<()> {
    const WORK: &str = "the fetching of WAL for the archive";
    let Some(instance) = server.instance().filter(|_| server.keeper().leads()) else {
        return link.send(&Reply::Refused("it is not the primary now".to_owned())).await;
    };
    server
        .tried(WORK, instance.beside(WORK, fetch_all(server, link, from)).await.unwrap_or(Ok(())));
    Ok(())
}

async fn fetch_all(server: &Duties, mut link: Link, from: ServerId) -> Result<()> {
    let _turn = server.incoming.lock().await;
    let names: Vec<Name> = server.backlog.borrow().lacking(from).take(NAMES_MAX).collect();
    link.send(&Reply::Lacking(names.clone())).await?;
    let incoming = server.options.pgdata.join("pg_wal").join(INCOMING);
    for name in names {
        if let Some(length) = in_time(LIMIT, link.receive()).await? {
            receive(&mut link, &incoming, length).await?;
        }
        let is_whole: bool = in_time(LIMIT, link.receive()).await?;
        let Some(marks) = archive::marks(server).filter(|_| server.keeper().leads()) else {
            return Ok(());
        };
        let incoming = incoming.clone();
        archive::change_backlog(server, move |backlog| {
            if is_whole {
                files::install(&incoming, &marks.file(name))?;
            }
            backlog.note_answer(&marks, name, from)
        })
        .await?;
    }
    link.send(&Reply::Accepted).await
}

async fn receive(link: &mut Link, path: &Path, mut length: u64) -> Result<()> {
    let file = path.to_owned();
    aside(move || files::write(&file, "")).await?;
    while length > 0 {
        let mut piece = vec![0; usize::try_from(length.min(PIECE_BYTES)).unwrap_or_default()];
        length -= in_time(LIMIT, async { Ok(link.0.read_exact(&mut piece).await?) }).await? as u64;
        let file = path.to_owned();
        aside(move || files::append(&file, &piece)).await?;
    }
    Ok(())
}

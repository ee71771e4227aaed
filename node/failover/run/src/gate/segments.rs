//! Brings the primary the files of WAL that it must archive, and does not have.

use std::fs::File;
use std::io::{Read, Write};
use std::time::Duration;

use pgraft_failover::ServerId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::protocol::{Link, Purpose, Reply, dial, in_time};
use crate::archive::{self, Name};
use crate::files;
use crate::postgres::timelines::Timelines;
use crate::server::Server;
use crate::trouble::{At, Result, passing};

const PIECE_BYTES: u64 = 1 << 20;
const NAMES_MAX: usize = 1000;
const LIMIT: Duration = Duration::from_secs(30);
/// The name in `pg_wal` of the file that arrives.
const INCOMING: &str = "pgraft.incoming";

/// On a standby: answers each name with the length of the file and its content, or with nothing.
pub(crate) async fn offer(server: &Server, primary: ServerId) -> Result<()> {
    let Some(marks) = archive::marks(server) else {
        return Ok(());
    };
    let wal = Timelines::of(&server.options.pgdata).wal(server.state().present.flushed);
    loop {
        let (mut link, reply) = in_time(LIMIT, dial(server, primary, Purpose::Archive)).await?;
        let Reply::Lacking(names) = reply else {
            return passing(format!("the primary has answered {reply:?}"));
        };
        for name in &names {
            let path = marks.file(*name);
            let file = File::open(&path).ok().filter(|_| name.is_whole_in(&wal, &marks));
            let length =
                file.as_ref().map(File::metadata).transpose().at(&path)?.map(|it| it.len());
            link.send(&length).await?;
            if let Some(file) = file {
                send(&mut link, file).await?;
            }
            // A checkpoint may have used the file again meanwhile.
            link.send(&(length.is_some() && path.exists())).await?;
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
        (read, file, piece) = files::aside(move || {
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
pub(super) async fn fetch(server: &Server, mut link: Link, from: ServerId) -> Result<()> {
    let _turn = server.incoming.lock().await;
    let names: Vec<Name> = server.state().present.backlog.lacking(from).take(NAMES_MAX).collect();
    link.send(&Reply::Lacking(names.clone())).await?;
    let incoming = server.options.pgdata.join("pg_wal").join(INCOMING);
    for name in names {
        if let Some(length) = in_time(LIMIT, link.receive()).await? {
            receive(&mut link, File::create(&incoming).at(&incoming)?, length).await?;
        }
        let is_whole: bool = in_time(LIMIT, link.receive()).await?;
        let Some(marks) = archive::marks(server).filter(|_| server.state().leads()) else {
            return Ok(());
        };
        if is_whole {
            files::install(&incoming, &marks.file(name))?;
        }
        server.change_quietly(|state| state.present.backlog.note_answer(&marks, name, from))?;
    }
    link.send(&Reply::Accepted).await
}

async fn receive(link: &mut Link, mut file: File, mut length: u64) -> Result<()> {
    while length > 0 {
        let mut piece = vec![0; usize::try_from(length.min(PIECE_BYTES)).unwrap_or_default()];
        length -= in_time(LIMIT, async { Ok(link.0.read_exact(&mut piece).await?) }).await? as u64;
        file = files::aside(move || file.write_all(&piece).map(|()| file)).await?;
    }
    Ok(files::aside(move || file.sync_all()).await?)
}

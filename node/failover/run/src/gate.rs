//! The gate: all replication passes through it, so closing it is exact.
//!
//! ```text
//! standby                                                         primary
//!  WAL receiver ─ Unix socket ─ follow ══ TLS ══ lead ─ Unix socket ─ WAL sender
//!                                                 └─ counter ─ Unix socket ─ WAL sender
//! ```
//!
//! * `protocol`: the connections between two gates
//! * `peers`: who may have such a connection
//! * `follow`: the side of a standby, which opens the connections
//! * `lead`: the side of the primary
//! * `counter`: tells PostgreSQL which commits it may acknowledge
//! * `reads`: the read leases of standbys
//! * `segments`: brings the primary the WAL that it must archive

mod counter;
mod follow;
mod lead;
pub(crate) mod peers;
pub(crate) mod protocol;
mod reads;
pub(crate) mod segments;

use std::future::ready;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::task::JoinSet;

use crate::server::Server;
use crate::sql;
use crate::trouble::Result;

/// The folder of the Unix sockets at which PostgreSQL's programs reach the primary.
pub(crate) const FOLDER: &str = "gate";
/// The number in the name of the socket for the WAL receiver.
pub(crate) const RECEIVER_PORT: u16 = 1;
/// The number in the name of the socket for `pg_basebackup` and `pg_rewind`.
pub(crate) const TOOL_PORT: u16 = 2;

const PIECE_BYTES: usize = 256 << 10;
/// After a shorter read, nothing more has arrived.
const LONG_READ_BYTES: usize = 8 << 10;
/// The pause after a connection has failed.
const RETRY: Duration = Duration::from_millis(50);

pub(crate) struct Entrances {
    pub(crate) network: TcpListener,
    pub(crate) receiver: UnixListener,
    pub(crate) tools: UnixListener,
}

pub(crate) fn start(tasks: &mut JoinSet<()>, server: &Rc<Server>, entrances: Entrances) {
    tasks.spawn_local(lead::serve(Rc::clone(server), entrances.network));
    tasks.spawn_local(counter::count(Rc::clone(server)));
    tasks.spawn_local(reads::borrow(Rc::clone(server)));
    tasks.spawn_local(follow::hear_pulses(Rc::clone(server)));
    tasks.spawn_local(follow::serve_receiver(Rc::clone(server), entrances.receiver));
    tasks.spawn_local(follow::serve_tools(Rc::clone(server), entrances.tools));
}

pub(crate) fn socket(server: &Server, port: u16) -> PathBuf {
    server.sockets.join(FOLDER).join(format!(".s.PGSQL.{port}"))
}

/// The connection string with which a program of this server reaches the primary.
pub(crate) fn connection_string(server: &Server, port: u16) -> String {
    let folder = server.sockets.join(FOLDER);
    // The primary's gate chooses the role. The options replace those of the environment.
    let fixed = [
        ("user=pgraft sslmode=disable gssencmode=disable target_session_attrs=any", 0),
        ("hostaddr='' options='' requirepeer='' sslrootcert='' channel_binding=disable", 0),
        ("require_auth='' sslcertmode=disable", 16),
        ("sslnegotiation=postgres", 17),
        ("min_protocol_version=3.0 max_protocol_version=3.0", 18),
    ];
    let fixed = fixed.iter().filter(|(_, first)| server.programs.major >= *first);
    let fixed = Vec::from_iter(fixed.map(|(options, _)| *options)).join(" ");
    let database = sql::database().replace('\\', "\\\\").replace('\'', "\\'");
    format!("host={} port={port} dbname='{database}' {fixed}", folder.display())
}

/// What happens to a piece of a stream.
enum Passage {
    Pass,
    Replace(Vec<u8>),
    /// It consists of whole messages that the other side does not need.
    Skip,
    End,
}

/// Copies both directions until one ends. The functions decide about each piece.
async fn carry(
    mut local: UnixStream,
    link: protocol::Link,
    outward: impl AsyncFnMut(&[u8]) -> Passage,
    inward: impl AsyncFnMut(&[u8]) -> Passage,
) -> Result<()> {
    // A WAL receiver syncs its file whenever it finds the socket empty.
    SockRef::from(&local).set_send_buffer_size(16 * PIECE_BYTES)?;
    let ((from_local, to_local), (from_link, to_link)) = (local.split(), tokio::io::split(link.0));
    tokio::select! {
        biased;
        ended = copy(from_link, to_local, inward) => ended,
        ended = copy(from_local, to_link, outward) => ended,
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut decide: impl AsyncFnMut(&[u8]) -> Passage,
) -> Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        let length = read_available(&mut from, &mut buffer).await?;
        match if length == 0 { Passage::End } else { decide(&buffer[..length]).await } {
            Passage::Pass => to.write_all(&buffer[..length]).await?,
            Passage::Replace(other) => to.write_all(&other).await?,
            Passage::Skip => continue,
            Passage::End => return Ok(()),
        }
        to.flush().await?;
    }
}

/// TLS returns one record at a time, and each write wakes the next process.
async fn read_available(from: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> Result<usize> {
    let mut length = from.read(buffer).await?;
    while (LONG_READ_BYTES..buffer.len()).contains(&length) {
        // The next read reports the end again.
        tokio::select! {
            biased;
            Ok(more @ 1..) = from.read(&mut buffer[length..]) => length += more,
            () = ready(()) => break,
        }
    }
    Ok(length)
}

//! The worker's thread that keeps this server attached to the node at `pgraft.node_socket`.
//!
//! It copies the node's status into shared memory, and asks to be the node's main server
//! (`attached`). The node may start later, restart, or be replaced by another version.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use pgraft_client::report::Report;
use pgraft_client::rpc::{FailureKind, Op};
use pgraft_client::status::{State, Status};
use pgraft_client::{Client, ClientError};
use pgraft_core::status::StatusSink as _;

use super::wakeup::{WakeAtEnd, Wakeup};
use crate::attached::MAIN_SERVER;
use crate::failover;
use crate::settings::ANSWER_TIMEOUT;
use crate::shared_status::SharedStatus;

/// Time between two copies of the status.
const PAUSE: Duration = Duration::from_millis(200);

/// Starts the thread. The main thread must end the process if this thread ends.
///
/// # Errors
/// If the system cannot start one.
pub(super) fn start(
    socket: &'static Path,
    shared: &'static SharedStatus,
    wakeup: &Arc<Wakeup>,
) -> io::Result<JoinHandle<()>> {
    // 48 bits, because readers of JSON may round larger numbers. 0 is reserved.
    let number = (RandomState::new().hash_one(std::process::id()) >> 16).max(1);
    MAIN_SERVER.get().number.store(number, Ordering::Release);
    MAIN_SERVER.get().has_locked_folder.store(false, Ordering::Release);
    let wakeup = WakeAtEnd(Arc::clone(wakeup));
    std::thread::Builder::new().name("pgraft-attach".to_owned()).spawn(move || {
        let _wakeup = wakeup;
        run(socket, shared, number);
    })
}

fn run(socket: &Path, shared: &SharedStatus, number: u64) {
    let (mut connection, mut logged) = (None, None);
    loop {
        let situation = match attach(&mut connection, socket, number) {
            Ok((report, is_main)) => {
                shared.publish(&report.status());
                Situation::Attached { is_main, is_old: report.lease_us.is_none() }
            }
            Err(error) => {
                if let Some(state) = state_after(&error) {
                    shared.publish(&Status { state, leader_id: 0, ..shared.last() });
                }
                if !matches!(error, ClientError::Failed(_)) {
                    connection = None;
                }
                Situation::Detached(error.to_string())
            }
        };
        if logged.as_ref() != Some(&situation) {
            situation.log(socket);
            logged = Some(situation);
        }
        std::thread::sleep(PAUSE);
    }
}

/// The state of a node that has sent no report; `None` if it may hang.
fn state_after(error: &ClientError) -> Option<State> {
    match error {
        ClientError::Failed(failure) if failure.kind == FailureKind::NotReady => {
            Some(State::Starting)
        }
        ClientError::Failed(failure) if failure.kind == FailureKind::Stopping => {
            Some(State::Stopped)
        }
        ClientError::Connect { source, .. } if source.kind() != io::ErrorKind::WouldBlock => {
            Some(State::Stopped)
        }
        _ => None,
    }
}

/// While it is open, this server remains the main server.
struct Connection {
    client: Client,
    folder_lock: Option<FolderLock>,
}

/// Returns the node's report, and whether this server is its main server.
fn attach(
    connection: &mut Option<Connection>,
    socket: &Path,
    number: u64,
) -> Result<(Report, bool), ClientError> {
    let Connection { client, folder_lock } = match connection {
        Some(connection) => connection,
        None => {
            let client = Client::connect(socket, ANSWER_TIMEOUT)?;
            connection.insert(Connection { client, folder_lock: None })
        }
    };
    match client.call(Op::Attach { server: number }) {
        Err(ClientError::Unsupported { .. }) => {
            if folder_lock.is_none() {
                *folder_lock = FolderLock::take(socket);
            }
            Ok((client.status()?, folder_lock.is_some()))
        }
        answer => {
            let report = answer?.into_report()?;
            let is_main = report.main_server == Some(number);
            Ok((report, is_main))
        }
    }
}

/// Makes this server the main server of a node with version 1 of the protocol. Such a node has its
/// socket in its data directory, and only its own user can connect.
struct FolderLock {
    _folder: File,
}

impl FolderLock {
    fn take(socket: &Path) -> Option<FolderLock> {
        let socket = socket.canonicalize().ok()?;
        // The server that runs an embedded node is its main server.
        if pgraft_client::socket::server_around(&socket).is_some() {
            return None;
        }
        let folder = File::open(socket.parent()?).ok()?;
        folder.try_lock().ok()?;
        MAIN_SERVER.get().has_locked_folder.store(true, Ordering::Release);
        Some(FolderLock { _folder: folder })
    }
}

impl Drop for FolderLock {
    fn drop(&mut self) {
        MAIN_SERVER.get().has_locked_folder.store(false, Ordering::Release);
    }
}

/// The log gets a line when this changes.
#[derive(PartialEq, Eq)]
enum Situation {
    Attached { is_main: bool, is_old: bool },
    Detached(String),
}

impl Situation {
    fn log(&self, socket: &Path) {
        let socket = socket.display();
        match self {
            // `pgraft run` starts the server together with the node, and logs the node's failures.
            Situation::Detached(why) if failover::is_active() => {
                tracing::info!(%socket, why, "waiting for the node");
            }
            Situation::Detached(why) => {
                tracing::warn!(%socket, why, "the attached node does not answer; trying again");
            }
            Situation::Attached { is_main, is_old } => {
                tracing::info!(%socket, "attached to the node");
                if !is_main {
                    tracing::info!(
                        "another server uses the same node, so pgraft_is_leader() is false here"
                    );
                }
                if *is_old {
                    tracing::warn!(
                        "the attached node has an older version; if its read_consistency is \
                         stale, all reads of SQL are stale"
                    );
                }
            }
        }
    }
}

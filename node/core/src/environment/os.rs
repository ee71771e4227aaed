//! Implements [`Environment`] with the sockets, clocks, threads and random numbers of the operating
//! system.

pub(crate) mod descriptors;
mod shared_socket;

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pgraft_client::socket;
use pgraft_host::CodeCache;
use pgraft_transport::{AnyNet, EncryptionSetting, Net, Tcp};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;

use crate::environment::{Compiling, Environment, Observer, Work, clock};
use crate::machines::compiler::{self, CompileError, Priority};
use crate::node::certificates::CertificatesInUse;
use shared_socket::SharedSocket;

/// Stack size of the node's thread and of each worker, in bytes. A module may use half of it; the
/// rest is for the host's functions.
pub(crate) const STACK_BYTES: usize = 2 * pgraft_host::STACK_BYTES_MAX;

pub(crate) struct OperatingSystem {
    tcp: Tcp,
    socket: UnixSocket,
    compiler: Option<PathBuf>,
    observer: Option<Arc<dyn Observer>>,
    certificates: CertificatesInUse,
}

impl OperatingSystem {
    /// `socket` is the path of the Unix socket for clients. `compiler` is the program that compiles
    /// modules; `None` means `pgraft-compile` beside this program. A connection to a peer is closed
    /// if sent data stays unacknowledged for `user_timeout`.
    pub(crate) fn new(
        socket: PathBuf,
        compiler: Option<PathBuf>,
        user_timeout: Duration,
        observer: Option<Arc<dyn Observer>>,
        certificates: CertificatesInUse,
    ) -> OperatingSystem {
        let (tcp, socket) = (Tcp::new(user_timeout), skipped_by_postgresql(socket));
        let socket = UnixSocket { path: socket, shared: None };
        OperatingSystem { tcp, socket, compiler, observer, certificates }
    }

    /// Also serves clients at this path, if there is one.
    pub(crate) fn with_shared_socket(mut self, path: Option<PathBuf>) -> OperatingSystem {
        self.socket.shared = path;
        self
    }
}

/// Renames a socket that is inside the data directory of PostgreSQL, so that its tools skip it.
/// Clients find it under its usual name.
fn skipped_by_postgresql(path: PathBuf) -> PathBuf {
    let is_usual = path.ends_with(socket::NAME) && !path.ends_with(socket::IN_SERVER);
    let place = path.parent().filter(|_| is_usual).map(socket::place_in);
    let Some(place) = place.filter(|place| *place != path) else { return path };
    tracing::warn!(
        "data_dir is inside the data directory of PostgreSQL, whose tools copy and overwrite it; \
         stop the node, and move the folder out"
    );
    // An earlier version can have left its socket.
    let _absent = std::fs::remove_file(path);
    place
}

/// Lets this process open as many files and connections as the system permits. Most systems start
/// programs with a soft limit of 1024.
pub(crate) fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, "could not raise the limit of open files");
    }
}

impl Environment for OperatingSystem {
    fn peers(&self) -> AnyNet {
        AnyNet::new(self.tcp.clone())
    }

    fn clients(&self) -> (AnyNet, String) {
        (AnyNet::new(self.socket.clone()), self.socket.path.display().to_string())
    }

    fn wall_ms(&self) -> u64 {
        clock::wall_ms()
    }

    fn boottime_ns(&self) -> u64 {
        clock::boottime_ns()
    }

    fn random(&self) -> Result<u64, String> {
        getrandom::u64().map_err(|error| format!("the system gives no random numbers: {error}"))
    }

    fn start(&self, name: &str, work: Work) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let thread = std::thread::Builder::new().name(format!("pgraft-{name}"));
        thread.stack_size(STACK_BYTES).spawn(move || runtime.block_on(work))?;
        Ok(())
    }

    fn compile(&self, component: Arc<[u8]>, priority: Priority) -> Compiling {
        let program = self.compiler.clone().unwrap_or_else(compiler::helper_program);
        let (reply, compiled) = oneshot::channel();
        // This blocks until the child process ends, so it has its own thread.
        let work = move || {
            let _gone = reply.send(compiler::compile(&program, &component, priority));
        };
        let started = std::thread::Builder::new().name("pgraft-compile".to_owned()).spawn(work);
        Box::pin(async move {
            started.map_err(|error| CompileError::Failed(format!("start a thread: {error}")))?;
            compiled.await.unwrap_or_else(|_| {
                let why = "the thread that waits for the compiler panicked";
                Err(CompileError::Failed(why.to_owned()))
            })
        })
    }

    fn code_cache(&self, dir: &Path) -> Option<CodeCache> {
        Some(CodeCache::new(&dir.join("code")))
    }

    fn encryption(&self) -> EncryptionSetting {
        self.certificates.nodes.clone()
    }

    fn client_encryption(&self) -> EncryptionSetting {
        self.certificates.clients.clone()
    }

    fn observer(&self) -> Option<Arc<dyn Observer>> {
        self.observer.clone()
    }
}

/// The Unix socket for clients on this computer. Its mode is 0600, so only the user who runs the
/// node can connect. The methods ignore their address parameter.
#[derive(Clone, Debug)]
struct UnixSocket {
    path: PathBuf,
    /// The path of a second socket, which the members of the group can use, too.
    shared: Option<PathBuf>,
}

/// The listening socket. Its file is deleted when it is dropped.
struct Listener {
    listener: UnixListener,
    path: PathBuf,
    shared: Option<SharedSocket>,
}

impl Net for UnixSocket {
    type Stream = UnixStream;
    type Listener = Listener;

    async fn connect(&self, _address: &str) -> io::Result<UnixStream> {
        socket::connect_async(&self.path).await
    }

    /// Replaces the socket file that a crashed process left behind.
    async fn bind(&self, _address: &str) -> io::Result<Listener> {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = socket::with_short_path(&self.path, |short| UnixListener::bind(short))?;
        std::fs::set_permissions(&self.path, std::fs::Permissions::from_mode(0o600))?;
        let mut listener = Listener { listener, path: self.path.clone(), shared: None };
        listener.shared = self.shared.as_deref().map(SharedSocket::bind).transpose()?;
        Ok(listener)
    }

    async fn accept(&self, listener: &mut Listener) -> io::Result<(UnixStream, String)> {
        let stream = descriptors::Clients::Socket.accept(|| listener.accept()).await;
        Ok((stream, "a local client".to_owned()))
    }

    fn local_addr(&self, listener: &Listener) -> io::Result<String> {
        Ok(listener.path.display().to_string())
    }
}

impl Listener {
    async fn accept(&self) -> io::Result<(UnixStream, tokio::net::unix::SocketAddr)> {
        let Some(shared) = &self.shared else { return self.listener.accept().await };
        tokio::select! {
            accepted = self.listener.accept() => accepted,
            accepted = shared.listener.accept() => accepted,
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let _already_gone = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_of_open_files_becomes_the_hard_limit() {
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(1000), ..limit }).unwrap();
        raise_open_files();
        assert_eq!(getrlimit(Resource::Nofile).current, limit.maximum);
    }
}

//! Starts a server as `pgraft run` would, so that a test can open and close its fence.

use std::fs::File;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use pgraft_run_types::fence::{
    DATAGRAM_BYTES_MAX, Fence, InheritedFds, VARIABLE, VERSION, WalQuestion, WalReport,
};
use pgraft_servers::Process;

use crate::{Installation, Server, until};

/// A running server with its fence, which is closed at first. The server is killed when this value
/// is dropped.
pub struct Fenced {
    /// The postmaster.
    pub process: Process,
    /// The fence.
    pub fence: &'static Fence,
    socket: UnixDatagram,
    questions: u64,
}

impl Fenced {
    /// Starts the server without waiting until it is ready. Unless it `inherits`, it does not learn
    /// of the fence.
    ///
    /// # Panics
    /// If the server does not start.
    #[expect(unsafe_code, reason = "no wrapper in std")]
    pub fn start(installation: &Installation, server: &Server, inherits: bool) -> Fenced {
        let path = server.socket_folder().join("fence-memory");
        std::fs::write(&path, [0; size_of::<Fence>()]).expect("the disk is not full");
        let memory = File::options().read(true).write(true).open(path).expect("written above");
        let (socket, theirs) = UnixDatagram::pair().expect("there are free descriptors");
        theirs.set_nonblocking(true).expect("it is a socket");
        socket.set_read_timeout(Some(Duration::from_millis(200))).expect("it is a socket");
        let mut command = server.command(installation);
        if inherits {
            let (memory, socket) = (memory.as_raw_fd(), theirs.as_raw_fd());
            for descriptor in [memory, socket] {
                // SAFETY: takes no pointers. Both are closed here when the server has started.
                unsafe { libc::fcntl(descriptor, libc::F_SETFD, 0) };
            }
            let inherited = InheritedFds { version: VERSION, memory, socket };
            command.env(VARIABLE, serde_json::to_string(&inherited).expect("only numbers"));
        }
        let process = Process::start(&mut command, &server.log_path());
        let fence = Fence::map(memory.as_fd()).expect("it has the right size");
        Fenced { process: process.expect("postgres starts"), fence, socket, questions: 0 }
    }

    /// Opens the server without a time limit.
    pub fn open(&self) {
        self.fence.open_until(u64::MAX);
    }

    /// Closes the server.
    pub fn close(&self) {
        self.fence.open_until(0);
    }

    /// Asks the worker until it answers.
    ///
    /// # Panics
    /// If it never does.
    pub fn ask(&mut self, resume: bool) -> WalReport {
        self.questions += 1;
        let question = WalQuestion { number: self.questions, resume };
        let datagram = serde_json::to_vec(&question).expect("only numbers");
        self.socket.send(&datagram).expect("the server runs");
        until("the worker reports", || {
            let mut datagram = [0; DATAGRAM_BYTES_MAX];
            let length = self.socket.recv(&mut datagram).ok()?;
            let report: WalReport = serde_json::from_slice(&datagram[..length]).expect("a report");
            (report.number == question.number).then_some(report)
        })
    }

    /// Stops the server with a fast shutdown.
    ///
    /// # Panics
    /// If it does not end.
    pub fn stop(self) {
        self.process.interrupt();
        self.process.wait();
    }
}

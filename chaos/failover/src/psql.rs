//! Sessions of psql. They connect through libpq, as most applications do.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use pgraft_servers::network::host;

/// The time for a statement that must succeed, even on a busy computer.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);
/// The line that psql prints after each statement that has succeeded.
const END: &str = "end of the result";

/// The program, and the superuser of the servers.
#[derive(Clone)]
pub(crate) struct Psql {
    program: PathBuf,
    pub(crate) user: String,
}

impl Psql {
    pub(crate) fn new(programs: &Path) -> Psql {
        Psql { program: programs.join("psql"), user: "postgres".to_owned() }
    }

    /// A session with the first of these servers that takes writes.
    pub(crate) fn primary_of(&self, servers: &[u64]) -> Result<Session, String> {
        let hosts: Vec<String> = servers.iter().copied().map(host).collect();
        let rules = "target_session_attrs=read-write connect_timeout=1";
        self.connect(&format!("host={} {rules}", hosts.join(",")))
    }

    /// A session with this server, over TCP.
    pub(crate) fn server(&self, server: u64) -> Result<Session, String> {
        self.connect(&format!("host={} connect_timeout=30", host(server)))
    }

    /// A session with these keywords of libpq.
    pub(crate) fn connect(&self, keywords: &str) -> Result<Session, String> {
        let message = |error: std::io::Error| format!("psql: {error}");
        let (ours, theirs) = UnixStream::pair().map_err(message)?;
        let end = || theirs.try_clone().map(OwnedFd::from).map_err(message);
        let fixed =
            format!("user={} dbname=postgres sslmode=disable gssencmode=disable", self.user);
        let process = Command::new(&self.program)
            .args(["--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--no-password"])
            .args(["--set=ON_ERROR_STOP=1", &format!("{fixed} {keywords}")])
            .env_clear()
            .stdin(end()?)
            .stdout(end()?)
            .stderr(end()?)
            .spawn()
            .map_err(message)?;
        drop(theirs);
        let mut session = Session { process, stream: BufReader::new(ours), server: 0 };
        let address = session.ask("\\echo :HOST")?;
        session.server = address.rsplit('.').next().and_then(|it| it.parse().ok()).unwrap_or(0);
        Ok(session)
    }
}

/// A connection. It ends at the first error.
pub(crate) struct Session {
    process: Child,
    stream: BufReader<UnixStream>,
    /// The server, if the connection uses TCP.
    pub(crate) server: u64,
}

impl Session {
    /// Runs statements, and returns their rows. `|` separates the columns.
    pub(crate) fn ask(&mut self, sql: &str) -> Result<String, String> {
        self.send(sql);
        self.receive(PATIENCE).map_err(|why| format!("{sql}: {why}"))
    }

    /// Starts statements. If psql has ended, [`Session::receive`] says why.
    pub(crate) fn send(&mut self, sql: &str) {
        let _ended =
            self.stream.get_mut().write_all(format!("{sql}\n;\n\\echo {END}\n").as_bytes());
    }

    /// Waits for the result of [`Session::send`]. A success with a warning is a success.
    pub(crate) fn receive(&mut self, limit: Duration) -> Result<String, String> {
        self.stream.get_ref().set_read_timeout(Some(limit)).map_err(|error| error.to_string())?;
        let mut lines = Vec::new();
        for line in (&mut self.stream).lines().map_while(Result::ok) {
            if line == END {
                let notices = ["WARNING:  ", "NOTICE:  ", "DETAIL:  ", "HINT:  "];
                lines.retain(|line: &String| !notices.iter().any(|word| line.contains(word)));
                return Ok(lines.join("\n"));
            }
            lines.push(line);
        }
        Err(if lines.is_empty() { format!("no answer within {limit:?}") } else { lines.join(" ") })
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ended = self.process.kill().and_then(|()| self.process.wait());
    }
}

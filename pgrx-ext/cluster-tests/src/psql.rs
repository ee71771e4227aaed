//! A session of the program psql, which shows results as a user sees them.

use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Stdio};

use crate::{Installation, Server};

/// The line that marks the end of the output of a script.
const END: &str = "end of the script";

/// A running psql. It ends when this value is dropped.
pub struct Psql {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    errors: BufReader<ChildStderr>,
}

impl Psql {
    /// Opens a session in the database `postgres` of a running server.
    ///
    /// # Panics
    /// If psql does not start.
    pub fn start(installation: &Installation, server: &Server) -> Psql {
        let folder = server.socket_folder().display();
        Psql::connect(installation, &format!("host='{folder}' user=postgres dbname=postgres"))
    }

    /// Like [`Psql::start`], with a connection string.
    ///
    /// # Panics
    /// If psql does not start.
    pub fn connect(installation: &Installation, connection: &str) -> Psql {
        let mut command = installation.command("psql");
        command.args(["--no-psqlrc", connection]).stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = command.spawn().expect("psql starts");
        let input = process.stdin.take().expect("it is a pipe");
        let output = BufReader::new(process.stdout.take().expect("it is a pipe"));
        let errors = BufReader::new(process.stderr.take().expect("it is a pipe"));
        Psql { process, input, output, errors }
    }

    /// Runs statements and commands of psql. Returns the results, and then the errors.
    ///
    /// # Panics
    /// If psql has ended before.
    pub fn run(&mut self, script: &str) -> String {
        let script = format!("{script}\n\\! echo '{END}'; echo '{END}' >&2\n");
        self.input.write_all(script.as_bytes()).expect("psql runs");
        read(&mut self.output) + &read(&mut self.errors)
    }
}

/// Reads until the end of the script, or until psql has ended.
fn read(from: &mut BufReader<impl Read>) -> String {
    let lines = from.lines().map(|line| line.expect("psql prints UTF-8"));
    let lines = lines.take_while(|line| line != END);
    lines.map(|line| line.trim_end().to_owned() + "\n").collect()
}

impl Drop for Psql {
    fn drop(&mut self) {
        let _ended = self.process.kill();
        let _status = self.process.wait();
    }
}

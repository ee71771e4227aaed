//! A temporary folder in which tests edit and build projects.

use std::fs;
use std::path::Path;
use std::process::Command;

use pgraft_check::candidate::Candidate;
use pgraft_host::{EntryContext, Outcome, Request, State};
use pgraft_replica::Index;

pub(crate) const ENTRY: EntryContext =
    EntryContext { index: Index(1), term: 1, time_ms: 1, entropy: 0 };

pub(crate) struct Home(tempfile::TempDir);

impl Home {
    pub(crate) fn new() -> Home {
        let home = Home(tempfile::tempdir().unwrap());
        // The SDK's macros take a minute to compile.
        let guests = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("guests");
        home.write(".cargo/config.toml", &format!("[build]\nbuild-dir = {guests:?}\n"));
        home
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        let file = self.0.path().join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    pub(crate) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.path().join(file)).unwrap()
    }

    #[track_caller]
    pub(crate) fn edit(&self, file: &str, old: &str, new: &str) {
        let text = self.read(file);
        assert!(text.contains(old), "{old}");
        self.write(file, &text.replace(old, new));
    }

    /// Runs a line of the shell, in which `$tool` is the program. Returns what it has printed.
    #[track_caller]
    pub(crate) fn run(&self, line: &str, code: i32, says: &str) -> String {
        let mut shell = Command::new("sh");
        shell.env("tool", env!("CARGO_BIN_EXE_pgraft-check")).current_dir(&self.0);
        shell.env("root", Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
        let output = shell.args(["-ec", &format!("exec 2>&1; {line}")]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.code() == Some(code) && text.contains(says), "{line}: {text}");
        text.into_owned()
    }

    #[track_caller]
    pub(crate) fn build(&self, project: &str) -> Candidate {
        self.run(&format!("$tool build {project} --out built.wasm"), 0, "");
        Candidate::read(&self.0.path().join("built.wasm"), "built").unwrap()
    }
}

pub(crate) fn apply(module: &Candidate, command: impl AsRef<[u8]>) -> (State, Outcome) {
    let done = module.function.apply(&State::default(), &ENTRY, Request::new(command.as_ref()));
    done.map(|mut done| (done.state, done.outcomes.remove(0))).unwrap()
}

//! Runs the commands that must find the bugs. Without the bug, a command must pass. With the bug,
//! it must fail with the expected output.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::bug::Bug;
use crate::planting::{VARIABLE, test_program};
use crate::postgres::Postgres;

/// Maximum duration of a command. The slowest needs two minutes if it has a core for itself.
pub const DURATION_MAX: Duration = Duration::from_secs(600);

/// The exit code of a command that could not run its test.
const CANNOT_RUN: i32 = 2;

/// The exit code of a program of `cargo test` with a failed test.
const TEST_FAILED: i32 = 101;

/// Time between two checks whether a command has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of a command.
#[derive(Clone, Debug)]
pub struct Run {
    /// The exit code. `None` if it took longer than [`DURATION_MAX`] or was killed.
    pub code: Option<i32>,
    /// Its output.
    pub output: String,
    /// Its duration, in seconds.
    pub seconds: f64,
}

/// The result for a bug.
#[derive(Clone, Debug)]
pub struct Trial {
    /// Name of the bug.
    pub name: String,
    /// The run with the bug.
    pub with: Run,
    /// Why the bug does not count as found. `None` if it was found.
    pub failure: Option<String>,
    /// The line of the output that contains the expected text.
    pub says: String,
}

/// Runs the commands for the bugs.
pub struct Runner {
    programs: PathBuf,
    /// The folder for the files of failed runs.
    scratch: PathBuf,
    postgres: Option<Postgres>,
    clean: Mutex<BTreeMap<Vec<String>, Run>>,
}

impl Runner {
    /// Uses the programs in the folder `programs`, and `postgres` for commands that start servers.
    pub fn new(programs: &Path, scratch: &Path, postgres: Option<Postgres>) -> Runner {
        let (programs, scratch) = (programs.to_owned(), scratch.to_owned());
        Runner { programs, scratch, postgres, clean: Mutex::default() }
    }

    /// Tries all `bugs`, with `jobs` commands at the same time. Calls `on_result` for each result.
    /// Returns the results in the order of `bugs`.
    ///
    /// # Errors
    /// If a program cannot be started.
    ///
    /// # Panics
    /// If one of the threads panics.
    pub fn try_all(
        &self,
        bugs: &[Bug],
        jobs: usize,
        on_result: impl Fn(&Bug, &Trial) + Sync,
    ) -> Result<Vec<Trial>, String> {
        let next = AtomicUsize::new(0);
        let work = || {
            let mut done = Vec::new();
            while let Some(bug) = bugs.get(next.fetch_add(1, Ordering::Relaxed)) {
                let trial = self.try_one(bug)?;
                on_result(bug, &trial);
                done.push(trial);
            }
            Ok(done)
        };
        let parts: Vec<Result<Vec<Trial>, String>> = thread::scope(|scope| {
            let threads: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(work)).collect();
            threads.into_iter().map(|one| one.join().expect("trials do not panic")).collect()
        });
        let mut trials: Vec<Trial> = Vec::new();
        for part in parts {
            trials.extend(part?);
        }
        let place = |trial: &Trial| bugs.iter().position(|bug| bug.name == trial.name);
        trials.sort_by_key(place);
        Ok(trials)
    }

    /// Tries one bug. Each change of the node's timing changes the run that a seed produces. So if
    /// the bug does not show, the next seeds are tried until [`DURATION_MAX`] has passed.
    ///
    /// # Errors
    /// As [`Runner::try_all`].
    pub fn try_one(&self, bug: &Bug) -> Result<Trial, String> {
        let (begun, mut finder) = (Instant::now(), bug.finder.clone());
        let mut with = self.run(&finder, Some(&bug.name))?;
        while line_with(&with.output, &bug.expected_output).is_none()
            && with.code != Some(CANNOT_RUN)
            && begun.elapsed() < DURATION_MAX
            && let Some(next) = with_next_seed(&finder)
        {
            finder = next;
            with = self.run(&finder, Some(&bug.name))?;
        }
        with.seconds = begun.elapsed().as_secs_f64();
        let clean = self.clean(&finder)?;
        let log = self.scratch.join(format!("{}.log", bug.name));
        let both = format!("{}\nwithout the bug:\n{}", with.output, clean.output);
        std::fs::write(&log, both).map_err(pgraft_servers::at(&log))?;
        let failure =
            failure(bug, &clean, &with).map(|why| format!("{why}; see {}", log.display()));
        let mut says = line_with(&with.output, &bug.expected_output).unwrap_or_default();
        if finder != bug.finder {
            says = format!("only with `{}`: {says}", finder.join(" "));
        }
        Ok(Trial { name: bug.name.clone(), with, failure, says })
    }

    /// The run without a bug. Bugs with the same command share its result.
    fn clean(&self, finder: &[String]) -> Result<Run, String> {
        let known = |runner: &Runner| {
            let clean = runner.clean.lock().unwrap_or_else(|broken| broken.into_inner());
            clean.get(finder).cloned()
        };
        if let Some(run) = known(self) {
            return Ok(run);
        }
        let run = self.run(finder, None)?;
        let mut clean = self.clean.lock().unwrap_or_else(|broken| broken.into_inner());
        Ok(clean.entry(finder.to_vec()).or_insert(run).clone())
    }

    fn run(&self, finder: &[String], bug: Option<&str>) -> Result<Run, String> {
        let (program, arguments) = finder.split_first().expect("checked when it was read");
        let has = |word| arguments.iter().any(|argument| argument == word);
        let (file, arguments) = match (program.as_str(), arguments) {
            ("test", [package, name, rest @ ..]) => {
                (test_program(&self.programs, package, name), rest)
            }
            _ => (self.programs.join(format!("pgraft-{program}")), arguments),
        };
        let postgres = self.postgres.as_ref().filter(|_| has("--postgres") || has("--failover"));
        let mut command = postgres.map_or_else(|| Command::new(&file), |it| it.command(&file));
        command.args(arguments).current_dir(&self.scratch);
        if program == "chaos" {
            command.arg("--keep").arg(self.scratch.join("kept"));
            // The cause of the failure is known, so the case need not be reduced.
            command.args(["--shrink", "0"].iter().filter(|_| has("run") || has("sweep")));
        }
        if let Some(postgres) = postgres {
            command.arg("--pg-config").arg(postgres.pg_config());
            if arguments.iter().any(|scenario| scenario.starts_with("major-")) {
                command.arg("--upgrade-to").arg(pgraft_servers::pg_config(18)?.with_file_name(""));
            }
        }
        match bug {
            Some(bug) => command.env(VARIABLE, bug),
            None => command.env_remove(VARIABLE),
        };
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let begun = Instant::now();
        let mut child = command.spawn().map_err(|error| format!("pgraft-{program}: {error}"))?;
        let streams: [Option<Box<dyn Read + Send>>; 2] = [
            child.stdout.take().map(|stream| Box::new(stream) as Box<dyn Read + Send>),
            child.stderr.take().map(|stream| Box::new(stream) as Box<dyn Read + Send>),
        ];
        let readers = streams.map(|stream| thread::spawn(move || read(stream)));
        let status = wait(&mut child, begun).map_err(|error| error.to_string())?;
        let seconds = begun.elapsed().as_secs_f64();
        let output = readers.map(|reader| reader.join().unwrap_or_default()).concat();
        Ok(Run { code: status.and_then(|status| status.code()), output, seconds })
    }
}

/// The same command with the first seed that it has not used. `None` if it has no seed.
fn with_next_seed(finder: &[String]) -> Option<Vec<String>> {
    let value_of = |option| {
        let at = finder.iter().position(|argument| argument == option)? + 1;
        Some((at, finder.get(at)?.parse::<u64>().ok()?))
    };
    let (at, seed) = value_of("--seed")?;
    let used = value_of("--seeds").map_or(1, |(_, count)| count);
    let mut next = finder.to_vec();
    next[at] = (seed + used).to_string();
    Some(next)
}

fn read(stream: Option<Box<dyn Read + Send>>) -> String {
    let mut bytes = Vec::new();
    // If reading fails, the output up to the error is used.
    let _partial = stream.map(|mut stream| stream.read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Waits for the process. Returns `None` if it took too long and was killed.
fn wait(child: &mut std::process::Child, begun: Instant) -> std::io::Result<Option<ExitStatus>> {
    while begun.elapsed() < DURATION_MAX {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        thread::sleep(POLL_INTERVAL);
    }
    child.kill()?;
    child.wait()?;
    Ok(None)
}

/// Why the bug does not count as found.
fn failure(bug: &Bug, clean: &Run, with: &Run) -> Option<String> {
    if clean.code != Some(0) {
        let last = last_line(&clean.output);
        return Some(format!(
            "the command fails even without the bug (exit code {:?}): {last}",
            clean.code
        ));
    }
    let failed = if bug.finder[0] == "test" { TEST_FAILED } else { 1 };
    match with.code {
        Some(0) => Some("NOT FOUND".to_owned()),
        Some(code) if code == failed && line_with(&with.output, &bug.expected_output).is_some() => {
            None
        }
        Some(code) if code == failed => Some(format!(
            "the command failed, but its output does not contain {:?}",
            bug.expected_output
        )),
        None => Some(format!("NOT FOUND within {} s", DURATION_MAX.as_secs())),
        Some(code) => Some(format!("ended with {code}: {}", last_line(&with.output))),
    }
}

/// The first line that contains `text`. Several spaces count as one.
fn line_with(output: &str, text: &str) -> Option<String> {
    let mut lines =
        output.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    lines.find(|line| line.contains(text))
}

fn last_line(output: &str) -> &str {
    output.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(code: i32, output: &str) -> Run {
        Run { code: Some(code), output: output.to_owned(), seconds: 0.0 }
    }

    #[test]
    fn the_next_command_begins_after_the_used_seeds() {
        let next = |command: &str| {
            let finder: Vec<String> = command.split(' ').map(str::to_owned).collect();
            with_next_seed(&finder).map(|next| next.join(" "))
        };
        assert_eq!(next("run quiet --seed 4").unwrap(), "run quiet --seed 5");
        assert_eq!(next("sweep --seeds 6 --seed 1").unwrap(), "sweep --seeds 6 --seed 7");
        assert_eq!(next("model store"), None);
    }

    #[test]
    fn a_bug_counts_as_found_only_with_the_expected_output() {
        let bug: Bug = toml::from_str(
            "about = 'a'\narea = 'kv'\nfinder = ['model']\nexpected_output = 'durability'\n\
             patch = []",
        )
        .unwrap();
        let passed = run(0, "PASSED");
        let found = run(1, "durability FAILED");
        assert_eq!(failure(&bug, &passed, &found), None);
        assert!(failure(&bug, &passed, &passed).is_some());
        assert!(failure(&bug, &found, &found).is_some(), "it fails anyway");
        assert!(failure(&bug, &passed, &run(1, "liveness FAILED")).is_some());
        assert!(failure(&bug, &passed, &run(101, "durability FAILED")).is_some(), "a panic");
        assert!(failure(&bug, &passed, &Run { code: None, ..found }).is_some());
        let of_test = Bug { finder: vec!["test".to_owned()], ..bug };
        assert_eq!(failure(&of_test, &passed, &run(101, "durability FAILED")), None);
    }
}

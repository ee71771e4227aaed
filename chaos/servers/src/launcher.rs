//! The process and the log of a server or node that a test starts and ends many times.

use std::path::PathBuf;
use std::process::Command;
use std::{fs, io};

use crate::{Process, wait_until};

/// A program that may be running or not. Dropping it kills the program, and prints the log if the
/// test has failed.
pub struct Launcher {
    log: PathBuf,
    pub(crate) process: Option<Process>,
}

impl Launcher {
    /// The output of all starts is appended to the file `log`.
    pub fn new(log: PathBuf) -> Launcher {
        Launcher { log, process: None }
    }

    /// Starts the program without waiting until it is ready.
    ///
    /// # Errors
    /// As [`Process::start`].
    pub fn try_start(&mut self, command: &mut Command) -> io::Result<()> {
        assert!(!self.is_running(), "{command:?} runs already");
        self.process = Some(Process::start(command, &self.log)?);
        Ok(())
    }

    /// Like [`Launcher::try_start`], for a start that must succeed.
    pub fn start_with(&mut self, command: &mut Command) {
        self.try_start(command).unwrap_or_else(|why| panic!("{command:?}: {why}"));
    }

    /// Whether the program was started and has not been stopped or killed since.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Whether the program does not run, for example because its start has failed.
    pub fn has_ended(&mut self) -> bool {
        self.process.take_if(Process::has_ended);
        !self.is_running()
    }

    /// The process, which must be running.
    pub fn process(&self) -> &Process {
        self.process.as_ref().expect("the program runs")
    }

    /// Gives the process to the caller. Afterwards, the program can be started again.
    pub fn release(&mut self) -> Process {
        self.process.take().expect("the program runs")
    }

    /// Sends a signal to the program, but not to its children, and waits for its end.
    pub fn end(&mut self, signal: i32) {
        self.release().end(signal);
    }

    /// Kills all processes at once, as in a power failure.
    pub fn kill(&mut self) {
        self.release().kill();
    }

    /// Suspends all processes.
    pub fn suspend(&self) {
        self.process().suspend();
    }

    /// Resumes all processes.
    pub fn resume(&self) {
        self.process().resume();
    }

    /// The file of the log.
    pub fn log_path(&self) -> PathBuf {
        self.log.clone()
    }

    /// The log so far.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Waits until the log contains `words`.
    pub fn wait_logged(&self, words: &str) {
        wait_until(&format!("{} has \"{words}\"", self.log.display()), || {
            self.log().contains(words)
        });
    }
}

impl Drop for Launcher {
    fn drop(&mut self) {
        self.process = None;
        if std::thread::panicking() {
            eprintln!("== {}\n{}", self.log.display(), self.log());
        }
    }
}

/// Gives a type the methods of the [`Launcher`] in its field `launcher`.
#[macro_export]
macro_rules! with_launcher {
    ($owner:ty) => {
        impl std::ops::Deref for $owner {
            type Target = $crate::Launcher;

            fn deref(&self) -> &$crate::Launcher {
                &self.launcher
            }
        }

        impl std::ops::DerefMut for $owner {
            fn deref_mut(&mut self) -> &mut $crate::Launcher {
                &mut self.launcher
            }
        }
    };
}

//! Tells PostgreSQL's default from the same value in the operator's files.

use std::fs::File;
use std::io::{self, Write};

use pgraft_run_types::config::line;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::process::Command;

use super::children::output;
use crate::error::Result;

/// The defaults that `pgraft run` replaces.
pub(super) const REPLACED: [(&str, &str); 3] = [
    ("wal_keep_size", "0"),
    ("max_standby_streaming_delay", "30000"),
    ("max_standby_archive_delay", "30000"),
];

/// Whether a file or an option sets a number to its default. `show` prints the setting, and `main`
/// is the main configuration file. PostgreSQL reads another value first, which stays otherwise.
pub(super) async fn is_chosen(name: &str, mut show: Command, main: &str) -> Result<bool> {
    const OTHER: &str = "7";
    let memory = memfd_create("pgraft", MemfdFlags::CLOEXEC).map_err(io::Error::from)?;
    let mut file = File::from(memory);
    writeln!(file, "{}\n{}", line(name, OTHER), line("include", main))?;
    Ok(output(show.arg("--config_file=/proc/self/fd/0").stdin(file)).await? != OTHER)
}

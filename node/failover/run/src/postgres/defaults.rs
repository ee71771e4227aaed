//! Finds out whether the operator has explicitly set a setting to PostgreSQL's default. `pgraft
//! run` replaces some defaults, but respects such a choice. `postgres -C` prints the same in both
//! cases.

use std::fs::File;
use std::io::{self, Write};

use pgraft_run_types::config::line;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::process::Command;

use super::children::output;
use crate::error::Result;

/// The settings whose defaults `pgraft run` replaces, each with PostgreSQL's default.
pub(super) const REPLACED: [(&str, &str); 3] = [
    ("wal_keep_size", "0"),
    ("max_standby_streaming_delay", "30000"),
    ("max_standby_archive_delay", "30000"),
];

/// Whether a file or an option sets the numeric setting `name`. `show` is its `postgres -C`
/// command. That gets a file which sets a sentinel value and then includes `main_file`. The
/// sentinel is printed only if nothing overrides it.
pub(super) async fn is_set_explicitly(
    name: &str,
    mut show: Command,
    main_file: &str,
) -> Result<bool> {
    const SENTINEL: &str = "7";
    let memory = memfd_create("pgraft", MemfdFlags::CLOEXEC).map_err(io::Error::from)?;
    let mut file = File::from(memory);
    writeln!(file, "{}\n{}", line(name, SENTINEL), line("include", main_file))?;
    Ok(output(show.arg("--config_file=/proc/self/fd/0").stdin(file)).await? != SENTINEL)
}

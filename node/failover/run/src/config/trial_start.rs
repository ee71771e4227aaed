//! Lets PostgreSQL make the checks of a start while the server runs. A second postmaster reads the
//! server's configuration files. It has a folder without data and no socket, so it ends by itself.

use std::path::Path;

use pgraft_run_types::control::FOLDER;
use tokio::process::Command;

use super::writing::configured_value;
use crate::error::{Result, retryable};
use crate::files::{self, TempPath};
use crate::options::Options;
use crate::postgres::children::capture;
use crate::postgres::programs::Programs;
use crate::scope::run_blocking;

const COPIED_FILES: [&str; 3] = ["PG_VERSION", "global/pg_control", "postgresql.auto.conf"];
/// These paths are relative to the data directory.
const TLS_FILES: [&str; 6] = [
    "ssl_key_file",
    "ssl_cert_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_crl_dir",
    "ssl_dh_params_file",
];
/// With these options, the second postmaster takes no resource of the server, loads no library, and
/// prints its error in a known format.
const ISOLATING_OPTIONS: [&str; 15] = [
    "--listen_addresses=",
    "--unix_socket_directories=",
    "--shared_preload_libraries=",
    "--shared_buffers=1MB",
    "--huge_pages=off",
    "--min_dynamic_shared_memory=0",
    "--dynamic_shared_memory_type=mmap",
    "--wal_level=logical",
    "--logging_collector=off",
    "--log_destination=stderr",
    "--log_min_messages=fatal",
    "--log_error_verbosity=default",
    "--log_line_prefix=",
    "--lc_messages=C",
    "--bonjour=off",
];
/// The message of a postmaster that has passed all checks.
const PASSED: &str = "no socket created for listening";

/// PostgreSQL's reason why it would not start; `None` if it would. An error means that the trial
/// itself has failed. `with_tls` includes the certificates in the trial.
pub(super) async fn failure_reason(
    programs: &Programs,
    options: &Options,
    with_tls: bool,
) -> Result<Option<String>> {
    let mut command = programs.tool("postgres");
    let main_file = configured_value(programs, options, "config_file").await?;
    command
        .args(&options.postgres_options)
        .args(ISOLATING_OPTIONS)
        .arg(format!("--config_file={main_file}"));
    if with_tls && configured_value(programs, options, "ssl").await? == "on" {
        for name in TLS_FILES {
            let value = configured_value(programs, options, name).await?;
            let path = options.pgdata.join(&value);
            command.args((!value.is_empty()).then(|| format!("--{name}={}", path.display())));
            // A person may have to type the passphrase.
            if files::text(path.as_ref()).is_ok_and(|text| text.contains("ENCRYPTED")) {
                command.arg("--ssl=off");
            }
        }
    } else {
        command.arg("--ssl=off");
    }
    let folder = options.data_dir.join(FOLDER).join(format!("check-{:x}", files::random()));
    let _removed_on_drop = TempPath::at(&folder);
    run_in_folder(command, &options.pgdata, &folder).await
}

/// Makes `folder` a minimal data directory, runs the postmaster there, and reads its error.
async fn run_in_folder(
    mut command: Command,
    pgdata: &Path,
    folder: &Path,
) -> Result<Option<String>> {
    let (pgdata, folder) = (pgdata.to_owned(), folder.to_owned());
    command.arg("-D").arg(&folder).arg(format!("--data_directory={}", folder.display()));
    let fill = move || {
        for name in ["global", "pg_dynshmem", "pg_notify"] {
            files::create_private_folder(&folder.join(name))?;
        }
        let mut names =
            COPIED_FILES.iter().filter(|name| files::exists(&pgdata.join(name)) != Ok(false));
        names
            .try_for_each(|it| files::append(&folder.join(it), &files::required(&pgdata.join(it))?))
    };
    run_blocking(fill).await?;
    let output = capture(&mut command).await?;
    let text = String::from_utf8_lossy(&output.stderr);
    let why =
        text.lines().find_map(|it| it.strip_prefix("FATAL:  ").or(it.strip_prefix("postgres: ")));
    match why {
        Some(PASSED) => Ok(None),
        // The server may have written `pg_control` during the copy.
        Some(why) if !why.contains("control file") => Ok(Some(why.to_owned())),
        _ => retryable(format!("a check with PostgreSQL has failed ({}): {text}", output.status)),
    }
}

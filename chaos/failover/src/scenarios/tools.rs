//! Helpers for scenarios with third-party programs, such as HAProxy, PgBouncer and Prometheus. They
//! find and start a program, take its configuration from docs/OPERATIONS.md, and bring a standby
//! into states that the program must notice.
//!
//! A *blank* server may lack commits, so it does not count until it has caught up. A server is
//! *open* while it accepts clients.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::thread;

use pgraft_servers::network::{self, host};
use pgraft_servers::{Process, page, root};

use super::sql_writing_wal;
use crate::cluster::Cluster;
use crate::testbed::at;

/// The network namespace of proxies and of Prometheus.
pub(super) const TOOLS_HOST: u64 = 4;
/// The last part of the virtual address.
pub(super) const VIRTUAL_HOST: u64 = 100;
const MANUAL: &str = "docs/OPERATIONS.md";

/// The paths of these programs. If one or the manual is missing, the scenario is skipped.
pub(super) fn find_or_skip<const N: usize>(
    cluster: &mut Cluster<'_>,
    names: [&str; N],
) -> Option<[PathBuf; N]> {
    let tools = pgraft_servers::tools();
    let folders = [
        tools.join("proxies"),
        tools.join("clients"),
        tools.join("barman/bin"),
        "/usr/bin".into(),
        "/usr/sbin".into(),
    ];
    let found = names.map(|name| folders.iter().map(|it| it.join(name)).find(|it| it.exists()));
    let missing = names.iter().zip(&found).find(|(_, path)| path.is_none());
    let why = match missing {
        Some((name, _)) => format!("this needs {name}, which scripts/setup --all installs"),
        None if !root().join(MANUAL).exists() => format!("this needs {MANUAL} of a checkout"),
        None => return Some(found.map(Option::unwrap_or_default)),
    };
    cluster.is_skipped = true;
    cluster.add_to_report(why);
    None
}

/// A file of the checkout.
pub(super) fn document(path: &str) -> Result<String, String> {
    let path = root().join(path);
    fs::read_to_string(&path).map_err(at(&path))
}

/// The example of the manual that contains these words, with the addresses of this network.
pub(super) fn example(words: &str) -> Result<String, String> {
    let text = page::example(&document(MANUAL)?, words)?;
    // The manual has 10.0.1.10 as the virtual address, and .11 to .13 as the servers.
    let addresses = [(10, VIRTUAL_HOST), (11, 1), (12, 2), (13, 3)];
    Ok(addresses
        .iter()
        .fold(text, |text, (old, new)| text.replace(&format!("10.0.1.{old}"), &host(*new))))
}

/// Writes a configuration or a script into the folder of the scenario, and returns its path.
pub(super) fn write(cluster: &Cluster<'_>, name: &str, text: &str) -> Result<String, String> {
    let file = cluster.folder.join(name);
    let written = fs::write(&file, text);
    written
        .and_then(|()| fs::set_permissions(&file, Permissions::from_mode(0o755)))
        .map_err(at(&file))?;
    cluster.testbed.installation.own(&file);
    Ok(file.display().to_string())
}

/// Starts a program in a network namespace, under the servers' account. Its log is in the folder
/// of the scenario.
pub(super) fn start(
    cluster: &Cluster<'_>,
    node: u64,
    program: &Path,
    arguments: &[&str],
) -> Result<Process, String> {
    let name = program.file_name().unwrap_or_default().display();
    let log = cluster.folder.join(format!("{name}-{node}.log"));
    let namespace = network::namespace(node);
    // If the test dies, these programs need SIGKILL: they do not end at the signal that ends
    // PostgreSQL. The empty environment lets them use their own libraries.
    let mut command = cluster.testbed.installation.command_in(&namespace, "/usr/bin/setpriv");
    command.args(["--pdeathsig", "KILL", "env", "--ignore-environment"]).arg(program);
    Process::start(command.args(arguments), &log).map_err(at(&log))
}

/// Waits until `look` finds the expected value. A failure shows the last one.
pub(super) fn wait_for_value<T: PartialEq + std::fmt::Debug>(
    cluster: &mut Cluster<'_>,
    what: &str,
    expected: &T,
    look: impl Fn() -> Result<T, String>,
) -> Result<(), String> {
    let mut last = Err(String::new());
    let waited = cluster.wait_for(what, |_| {
        thread::sleep(std::time::Duration::from_millis(200));
        last = look();
        (last.as_ref() == Ok(expected)).then_some(())
    });
    waited.map_err(|why| format!("expected {expected:?}, but found {last:?}: {why}"))
}

/// Lets a standby miss 32 MB of WAL, while it still hears from the primary. Returns the number of
/// the network fault, for `heal`.
pub(super) fn make_lagging(
    cluster: &mut Cluster<'_>,
    primary: u64,
    standby: u64,
) -> Result<usize, String> {
    // Each connection hangs after 512 kB. The WAL exceeds that, but the heartbeats do not.
    let cut = cluster.stall_gate_after(&[primary], standby, 512 << 10)?;
    cluster.sql(primary, &sql_writing_wal(32 << 20))?;
    Ok(cut)
}

/// Restarts a lagging standby without the state file of `pgraft run`, which makes it blank. Waits
/// until it serves clients.
pub(super) fn make_blank(cluster: &mut Cluster<'_>, standby: u64) -> Result<(), String> {
    cluster.kill(&[standby]);
    let notes = cluster.members[&standby].data_dir.join("run/notes");
    fs::remove_file(&notes).map_err(at(&notes))?;
    cluster.start(standby)?;
    cluster.wait_until("the blank standby is open", |cluster| {
        let own = cluster.status_of(standby);
        own.health.blank && own.open
    })
}

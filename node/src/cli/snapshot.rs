//! `pgraft snapshot`: saves all data of a cluster in a file, checks such a file, and creates the
//! members of a new cluster from it. docs/OPERATIONS.md shows when to use it.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use pgraft_node::client::Client;
use pgraft_node::restore::{read_snapshot, restore};
use pgraft_node::rpc::{Answer, FailureKind, Op};
use pgraft_node::settings::Settings;
use pgraft_store::{SinkError, SnapshotContent, SnapshotParser};
use serde::Serialize;
use serde_json::json;

use super::{Connection, Error};

/// Keyspace of `kv`, and the first byte of its rows that contain one change each. The number of the
/// revision follows.
const KV_CHANGES: (u32, u8) = (2, b'r');
/// A machine with the keyspace K uses K + 2^30 and K + 2^31, too.
const MACHINE_MASK: u32 = (1 << 30) - 1;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Save all data in a file. The node continues to work.
    Save {
        /// The new file.
        file: PathBuf,
        /// Save what this node has, without asking the others. The newest changes may be missing.
        #[arg(long)]
        stale: bool,
        /// Replace the file if it exists.
        #[arg(long)]
        overwrite: bool,
    },
    /// Check whether a file is complete and undamaged, and show what it contains.
    Verify {
        /// The file.
        file: PathBuf,
    },
    /// Create the data directory of a member of a new cluster. Run this for each member, with the
    /// same file.
    Restore(Restore),
}

/// The settings are those of the new node; see docs/INSTALL.md.
#[derive(Debug, Args)]
pub(super) struct Restore {
    /// The file.
    file: PathBuf,
    /// Name of this member. It must be in `initial_cluster`.
    #[arg(long, env = "PGRAFT_NAME")]
    name: String,
    /// All members of the new cluster, name=host:port,...
    #[arg(long, env = "PGRAFT_INITIAL_CLUSTER")]
    initial_cluster: String,
    /// Token of the new cluster.
    #[arg(long, env = "PGRAFT_INITIAL_CLUSTER_TOKEN", default_value = "pgraft")]
    initial_cluster_token: String,
    /// The data directory to create.
    #[arg(long, env = "PGRAFT_DATA_DIR")]
    data_dir: PathBuf,
}

pub(super) fn run(connection: &Connection, command: Command) -> Result<(), Error> {
    match command {
        Command::Save { file, stale, overwrite } => {
            save(connection, &file, stale, overwrite)?.print(connection.json);
        }
        Command::Verify { file } => verify(&file)?.print(connection.json),
        Command::Restore(Restore {
            file,
            name,
            initial_cluster,
            initial_cluster_token,
            data_dir,
        }) => {
            // A damaged file is found before anything is written.
            verify(&file)?;
            let settings = Settings {
                name,
                initial_cluster,
                initial_cluster_token,
                data_dir,
                ..Settings::defaults()
            };
            restore(&file, &settings).map_err(Error::Other)?;
            let (name, data_dir) = (settings.name, settings.data_dir.display().to_string());
            match connection.json {
                true => println!("{}", json!({ "name": name, "data_dir": data_dir })),
                false => println!("created {data_dir} for {name}"),
            }
        }
    }
    Ok(())
}

/// Writes the snapshot to a temporary file beside `path`, and renames it when it is complete.
fn save(
    connection: &Connection,
    path: &Path,
    stale: bool,
    overwrite: bool,
) -> Result<Summary, Error> {
    let failed = |error: std::io::Error| Error::Other(format!("write {}: {error}", path.display()));
    let exists =
        || Error::Other(format!("{} exists; add --overwrite to replace it", path.display()));
    if !overwrite && path.exists() {
        return Err(exists());
    }
    let folder = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let mut file = tempfile::NamedTempFile::new_in(folder).map_err(failed)?;

    let mut contents = Contents::default();
    let mut client =
        Client::connect(&connection.socket, Duration::from_millis(connection.timeout.into()))?;
    let mut answer = client.ask(Op::Snapshot { stale })?;
    while let Answer::Chunk(chunk) = answer {
        contents.read(&chunk).map_err(|error| Error::Other(error.to_string()))?;
        file.write_all(&chunk).map_err(failed)?;
        answer = client.next_answer()?;
    }
    match answer {
        Answer::Done => {}
        Answer::Failed(failure)
            if matches!(failure.kind, FailureKind::NoLeader | FailureKind::NoQuorum) =>
        {
            let hint = "To save what this node has, add --stale.";
            return Err(Error::Other(format!("{failure} {hint}")));
        }
        Answer::Failed(failure) => return Err(Error::Failed(failure)),
        other => return Err(Error::Other(format!("the node answered {other:?}"))),
    }
    let summary = contents.finish().map_err(|error| Error::Other(error.to_string()))?;
    file.as_file().sync_all().map_err(failed)?;
    let kept = if overwrite { file.persist(path) } else { file.persist_noclobber(path) };
    kept.map_err(|error| match error.error.kind() {
        std::io::ErrorKind::AlreadyExists => exists(),
        _ => failed(error.error),
    })?;
    std::fs::File::open(folder).and_then(|folder| folder.sync_all()).map_err(failed)?;
    Ok(summary)
}

fn verify(path: &Path) -> Result<Summary, Error> {
    let mut contents = Contents::default();
    read_snapshot(path, |part| contents.read(part)).map_err(Error::Other)?;
    let summary = contents.finish();
    summary.map_err(|error| Error::Other(format!("{}: {error}", path.display())))
}

/// Checks a snapshot and collects the data for its [`Summary`].
#[derive(Default)]
struct Contents {
    parser: SnapshotParser,
    names: BTreeMap<u32, String>,
    kv_revision: u64,
}

impl Contents {
    fn read(&mut self, bytes: &[u8]) -> Result<(), SinkError> {
        let Contents { parser, names, kv_revision } = self;
        parser.write(bytes, &mut |keyspace, key, value| {
            match key {
                _ if keyspace == 0 => {
                    let machine = pgraft_host::machine_in_row(key, value);
                    names.extend(machine.map(|(name, row)| (row.id, name)));
                }
                [kind, revision @ ..] if (keyspace, *kind) == KV_CHANGES => {
                    // The rows are ordered, so the last one has the newest revision.
                    let revision = revision.first_chunk().copied();
                    *kv_revision = revision.map_or(0, u64::from_be_bytes);
                }
                _ => {}
            }
            Ok(())
        })
    }

    fn finish(self) -> Result<Summary, SinkError> {
        let SnapshotContent { meta, totals } = self.parser.finish()?;
        let mut machines: BTreeMap<u32, Machine> = BTreeMap::new();
        for (keyspace, totals) in totals {
            let id = keyspace & MACHINE_MASK;
            let name =
                if id == 0 { "(pgraft)" } else { self.names.get(&id).map_or("?", |name| name) };
            let machine = machines.entry(id).or_default();
            name.clone_into(&mut machine.name);
            machine.rows += totals.rows;
            machine.bytes += totals.bytes;
        }
        Ok(Summary {
            applied_index: meta.applied.0,
            time_ms: meta.time_ms,
            // A store without changes has the revision 1.
            kv_revision: self.kv_revision.max(1),
            machines: machines.into_values().collect(),
        })
    }
}

/// What a snapshot contains.
#[derive(Serialize)]
struct Summary {
    applied_index: u64,
    time_ms: u64,
    kv_revision: u64,
    machines: Vec<Machine>,
}

#[derive(Default, Serialize)]
struct Machine {
    name: String,
    rows: u64,
    bytes: u64,
}

impl Summary {
    fn print(&self, as_json: bool) {
        if as_json {
            println!("{}", json!(self));
            return;
        }
        let Summary { applied_index, time_ms, kv_revision, machines } = self;
        println!("{:14} {applied_index}", "applied index");
        println!("{:14} {}", "last change", utc(*time_ms));
        println!("{:14} {kv_revision}", "kv revision");
        println!("{:14} {:>10} {:>14}", "machine", "rows", "bytes");
        for Machine { name, rows, bytes } in machines {
            println!("{name:14} {rows:>10} {bytes:>14}");
        }
    }
}

/// A time in Unix milliseconds as a date and time in UTC.
fn utc(time_ms: u64) -> String {
    let (mut days, seconds) = (time_ms / 86_400_000, time_ms / 1000 % 86_400);
    let is_leap = |year: u64| {
        year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400))
    };
    let mut year = 1970;
    while days >= 365 + u64::from(is_leap(year)) {
        days -= 365 + u64::from(is_leap(year));
        year += 1;
    }
    let february = 28 + u64::from(is_leap(year));
    let mut month = 1;
    for length in [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30] {
        if days < length {
            break;
        }
        days -= length;
        month += 1;
    }
    let (day, hours, minutes) = (days + 1, seconds / 3600, seconds / 60 % 60);
    format!("{year}-{month:02}-{day:02} {hours:02}:{minutes:02}:{:02} UTC", seconds % 60)
}

#[cfg(test)]
mod tests {
    use super::utc;

    #[test]
    fn times_are_shown_as_dates() {
        assert_eq!(utc(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(utc(951_782_400_000), "2000-02-29 00:00:00 UTC");
        assert_eq!(utc(1_798_761_599_999), "2026-12-31 23:59:59 UTC");
        assert_eq!(utc(1_798_761_600_000), "2027-01-01 00:00:00 UTC");
    }
}

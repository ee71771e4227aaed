//! Measures the memory, descriptors, threads and disk space that the servers use. The soak does
//! this after each round of faults, so that the checker in `growth` can find leaks.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::Cluster;
use crate::growth::{Quantity, Sample};
use crate::testbed::at;
use crate::timelines::file_names;

/// The unit of `st_blocks` is 512 bytes.
const BLOCKS_PER_KILOBYTE: u64 = 2;

/// The samples, beside the report.
pub(super) const FILE: &str = "usage.tsv";
/// PostgreSQL's own relations have lower numbers.
const FIRST_USER_RELATION: u32 = 16_384;

/// The kilobytes that the files below a folder occupy, except those that `is_left_out` names.
fn kilobytes(folder: &Path, is_left_out: fn(&str) -> bool) -> u64 {
    let counted = file_names(folder).into_iter().filter(|name| !is_left_out(name));
    let sizes = counted.map(|name| folder.join(name)).map(|path| match path.symlink_metadata() {
        Ok(found) if found.is_dir() => kilobytes(&path, is_left_out),
        Ok(found) => found.blocks() / BLOCKS_PER_KILOBYTE,
        Err(_removed_meanwhile) => 0,
    });
    sizes.sum()
}

/// The WAL is measured separately, and the clients' tables grow without any leak.
fn is_wal_or_table(name: &str) -> bool {
    let relation = name.split(['.', '_']).next().and_then(|it| it.parse::<u32>().ok());
    name == "pg_wal" || relation.is_some_and(|number| number >= FIRST_USER_RELATION)
}

fn process_usage(pid: u32) -> Result<[(Quantity, u64); 4], String> {
    let folder = Path::new("/proc").join(pid.to_string());
    let status = fs::read_to_string(folder.join("status")).map_err(at(&folder))?;
    let field = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let value = line.and_then(|it| it.split_whitespace().next()?.parse::<u64>().ok());
        value.ok_or_else(|| format!("the status of process {pid} has no {name}"))
    };
    let threads = file_names(&folder.join("task"));
    let lists = threads.iter().map(|thread| folder.join("task").join(thread).join("children"));
    let children = lists.flat_map(fs::read_to_string).map(|it| it.split_whitespace().count());
    Ok([
        (Quantity::Memory, field("RssAnon:")? + field("VmSwap:")?),
        (Quantity::Descriptors, file_names(&folder.join("fd")).len() as u64),
        (Quantity::Threads, threads.len() as u64),
        (Quantity::Children, children.sum::<usize>() as u64),
    ])
}

impl Cluster<'_> {
    /// Measures the folders of all servers, and the `pgraft run` of one. The samples are also
    /// appended to [`FILE`].
    pub(crate) fn measure_usage(&self, second: u64, watched: u64) -> Result<Vec<Sample>, String> {
        let mut samples = Vec::new();
        for server in self.servers() {
            let member = &self.members[&server];
            let mut values = vec![
                (Quantity::DataDir, kilobytes(&member.data_dir, |_| false)),
                // Each promotion rightly leaves one more history file.
                (Quantity::Wal, kilobytes(&self.wal_dir(server), |name| name.contains(".history"))),
                (Quantity::Pgdata, kilobytes(&member.pgdata, is_wal_or_table)),
                // This counts the entries of the folder that contains the data directory.
                (Quantity::Leftovers, file_names(&member.pgdata.with_file_name("")).len() as u64),
            ];
            if server == watched {
                values.extend(process_usage(self.process(server).id())?);
            }
            let sample = |(quantity, value)| Sample { second, server, quantity, value };
            samples.extend(values.into_iter().map(sample));
        }
        let path = self.logs.join(FILE);
        let mut file = File::options().create(true).append(true).open(&path).map_err(at(&path))?;
        samples.iter().try_for_each(|sample| writeln!(file, "{sample}")).map_err(at(&path))?;
        Ok(samples)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_table_and_the_wal_are_left_out_of_a_data_directory() {
        let pgdata = tempfile::tempdir().unwrap();
        let write = |name: &str| {
            let path = pgdata.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let mut file = File::create(path).unwrap();
            file.write_all(&[7; 4096]).unwrap();
            file.sync_all().unwrap();
            kilobytes(pgdata.path(), is_wal_or_table)
        };
        let mut size = 0;
        for name in ["base/5/16400", "base/5/16400.1", "base/5/16400_fsm", "pg_wal/segment"] {
            assert_eq!(write(name), size, "{name}");
        }
        for name in ["base/5/1259", "pg_replslot/slot/state", "leftover"] {
            let grown = write(name);
            assert!(size < grown, "{name}");
            size = grown;
        }
    }

    #[test]
    fn canary_the_descriptors_of_a_process_are_counted() {
        let files: Vec<File> = (0..200).map(|_| File::open("/dev/null").unwrap()).collect();
        let [memory, descriptors, threads, _] = process_usage(std::process::id()).unwrap();
        assert!(memory.1 > 0 && threads.1 > 0 && descriptors.1 > files.len() as u64);
    }
}

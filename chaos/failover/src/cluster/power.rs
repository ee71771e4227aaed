//! Real power cuts. A killed process leaves its writes in the kernel's cache, but a power cut loses
//! all that was not synced.
//!
//! So each member of such a scenario keeps its files on loop devices, which can drop those writes.
//! After each cut, the configuration files that `pgraft run` has written must be unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use pgraft_judge::Verdict;
use pgraft_run_types::fence::MARKER;
use pgraft_servers::Process;
use pgraft_servers::disks::Disk;

use super::{Cluster, POSTMASTER};
use crate::check::FILES;
use crate::timelines::file_names;

/// The size of each disk. Its image is a sparse file, so unused space costs nothing.
const DISK_MEGABYTES: u64 = 8 << 10;

#[derive(Default)]
pub(super) struct Power {
    /// Whether new members get disks that can lose power.
    pub(super) is_real: bool,
    pub(super) disks: BTreeMap<u64, Vec<Disk>>,
    /// How often a member has lost power.
    pub(super) cuts: usize,
}

/// The files that `pgraft run` must have synced before it starts PostgreSQL, with their contents.
/// `MARKER` is the file by which it recognizes its data directory.
fn durable_files(pgdata: &Path) -> Vec<(PathBuf, Option<Vec<u8>>)> {
    let folders = [pgdata.to_owned(), pgdata.join("conf.d")];
    let files = folders.iter().flat_map(|folder| {
        let names =
            file_names(folder).into_iter().filter(|it| it.ends_with(".conf") || it == MARKER);
        names.map(|name| folder.join(name))
    });
    files.map(|file| (file.clone(), fs::read(file).ok())).collect()
}

/// Removes the file that a suspended `pgraft run` keeps in the computer's memory.
pub(super) fn remove_shared_memory(process: &Process) {
    let open = PathBuf::from(format!("/proc/{}/fd", process.id()));
    let files = file_names(&open).into_iter().flat_map(|number| fs::read_link(open.join(number)));
    files.filter(|it| it.starts_with("/dev/shm")).for_each(|it| drop(fs::remove_file(it)));
}

impl Cluster<'_> {
    /// Whether [`Cluster::kill`] cuts the power. If not, the scenario is skipped.
    pub(crate) fn can_cut_power_or_skip(&mut self) -> bool {
        self.is_skipped = !self.power.is_real;
        self.power.is_real
    }

    /// The loop devices of a member.
    pub(crate) fn real_disks(&self, node: u64) -> impl Iterator<Item = &Disk> {
        self.power.disks.get(&node).into_iter().flatten()
    }

    /// Returns the folder in which a member keeps `name`. Each has its own disk, because a sync
    /// of one file also stores the names of all others on its disk.
    pub(super) fn create_disk(&mut self, node: u64, home: &Path, name: &str) -> PathBuf {
        let folder = home.join(format!("{name}-disk"));
        if self.power.is_real {
            self.testbed.installation.folder(&folder);
            match Disk::in_file(&folder, DISK_MEGABYTES) {
                Ok(disk) => self.power.disks.entry(node).or_default().push(disk),
                Err(why) => {
                    self.power.is_real = false;
                    self.add_to_report(format!(
                        "SKIPPED: power cuts need a loop device and mkfs.ext4: {why}"
                    ));
                }
            }
            self.testbed.installation.own(&folder);
        }
        if self.power.is_real { folder.join(name) } else { home.join(name) }
    }

    /// Ends a suspended member, and checks that its files have survived.
    pub(super) fn cut_power(&mut self, node: u64) {
        // Signal 0 only counts the processes.
        let has_started = self.process(node).signal_titled(POSTMASTER, 0) > 0;
        let Some(disks) = self.power.disks.get(&node) else { return self.kill_if_running(node) };
        let before = if has_started { durable_files(&self.members[&node].pgdata) } else { vec![] };
        remove_shared_memory(self.process(node));
        // The disks stop taking writes first. Removing the handle then kills the processes.
        let cut = disks.iter().try_for_each(Disk::cut_power);
        self.processes.remove(&node);
        let restored = cut.and_then(|()| disks.iter().try_for_each(Disk::restore_power));
        self.power.cuts += 1;
        let changed = before.iter().find(|(file, content)| fs::read(file).ok() != *content);
        if let Err(why) = restored {
            self.verdicts.push(("disks", Verdict::fail(why, vec![])));
        } else if let Some((file, _)) = changed {
            let why = format!("a power cut has changed {}", file.display());
            self.verdicts.push((FILES, Verdict::fail(why, vec![])));
        }
    }
}

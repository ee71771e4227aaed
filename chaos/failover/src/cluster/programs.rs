//! Each server has its own folder of programs, which records the starts of three of them. So a
//! scenario knows about restarts, rewinds and copies without trusting `pgraft run`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use super::Cluster;
use crate::testbed::at;
use crate::timelines::file_names;

pub(crate) const POSTGRES: &str = "postgres";
pub(crate) const PG_REWIND: &str = "pg_rewind";
pub(crate) const PG_BASEBACKUP: &str = "pg_basebackup";
/// With these options, a program only prints or checks something.
/// An empty `--listen_addresses=` marks the second postmaster with which `pgraft run` tries
/// settings.
const READ_ONLY_OPTIONS: [&str; 5] =
    ["--version", "-V", "-C", "--describe-config", "--listen_addresses="];

impl Cluster<'_> {
    fn starts_file(&self, node: u64) -> PathBuf {
        self.members[&node].home.join("starts")
    }

    /// Creates a folder with links to the programs in `real`. `postgres`, `pg_rewind` and
    /// `pg_basebackup` get shell scripts instead, which first record their start.
    pub(crate) fn create_bindir(
        &self,
        node: u64,
        bindir: &Path,
        real: &Path,
    ) -> Result<(), String> {
        self.testbed.installation.folder(bindir);
        let starts = self.starts_file(node);
        for name in file_names(real) {
            let file = bindir.join(&name);
            let target = real.join(&name);
            let created = if [POSTGRES, PG_REWIND, PG_BASEBACKUP].contains(&name.as_str()) {
                let record = format!("echo {name} \"$@\" >> '{}'", starts.display());
                fs::write(
                    &file,
                    format!("#!/bin/sh\n{record}\nexec '{}' \"$@\"\n", target.display()),
                )
                .and_then(|()| fs::set_permissions(&file, Permissions::from_mode(0o755)))
            } else {
                symlink(target, &file)
            };
            created.map_err(at(&file))?;
        }
        Ok(())
    }

    /// The warnings of `pgraft run --check` with the settings of a server.
    pub(crate) fn check_warnings(&mut self, node: u64) -> Result<String, String> {
        self.member(node).flags.push("--check".to_owned());
        let output = self.command(node).output().map_err(|it| it.to_string());
        self.member(node).flags.pop();
        Ok(String::from_utf8_lossy(&output?.stderr).into_owned())
    }

    /// The programs that a server has started, in order.
    pub(crate) fn started_programs(&self, node: u64) -> Vec<String> {
        let text = fs::read_to_string(self.starts_file(node)).unwrap_or_default();
        let lines =
            text.lines().filter(|line| !line.split(' ').any(|it| READ_ONLY_OPTIONS.contains(&it)));
        lines.filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
    }

    /// How often these servers have started a program.
    pub(crate) fn count_starts(&self, nodes: &[u64], program: &str) -> usize {
        nodes
            .iter()
            .flat_map(|node| self.started_programs(*node))
            .filter(|it| it == program)
            .count()
    }

    /// Runs `work`, and fails if one of these servers starts one of the programs meanwhile.
    pub(crate) fn forbid_starts<T>(
        &mut self,
        programs: &[&str],
        nodes: &[u64],
        work: impl FnOnce(&mut Self) -> Result<T, String>,
    ) -> Result<T, String> {
        let before: Vec<usize> =
            nodes.iter().map(|node| self.started_programs(*node).len()).collect();
        let result = work(self)?;
        for (node, before) in nodes.iter().zip(before) {
            let starts = self.started_programs(*node).split_off(before);
            if let Some(program) = starts.iter().find(|it| programs.contains(&it.as_str())) {
                let why = format!("n{node} has started {program}, which it should not need");
                return Err(self.note_stall()(why));
            }
        }
        Ok(result)
    }
}

//! Clocks of different speeds. The kernel's time namespaces can only shift a clock, so a small
//! library replaces the function that reads it.
//!
//! The soak uses this to test that the primary's lease tolerates drifting clocks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use pgraft_run_types::fence::now_ns;
use pgraft_servers::{at, run};

use super::Cluster;

/// Builds the library. From `start_ns` on, its clock advances by `permille` ms in each second.
fn compile(folder: &Path, start_ns: u64, permille: u32) -> Result<PathBuf, String> {
    let [source, library] = ["clock.c", "clock.so"].map(|name| folder.join(name));
    fs::write(&source, include_str!("clock.c")).map_err(at(&source))?;
    let mut cc = Command::new("cc");
    cc.args([format!("-DSTART_NS={start_ns}LL"), format!("-DPERMILLE={permille}")]);
    run(cc.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).arg("-ldl")).map(|_| library)
}

impl Cluster<'_> {
    /// Sets the speed of a member's clock before its first start. This needs a compiler for C.
    pub(crate) fn set_clock_speed(&mut self, node: u64, permille: u32) -> Result<(), String> {
        let library = compile(&self.members[&node].home, now_ns(), permille)?;
        self.testbed.installation.own(&library);
        self.member(node).clock = Some(library);
        self.record_event(&format!("the clock of n{node} makes {permille} ms in a second"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_with_the_library_sees_a_slower_clock() {
        let folder = tempfile::tempdir().unwrap();
        let mut python = Command::new("python3");
        // At half the speed since the boot, the clock shows half of the real time.
        python.env("LD_PRELOAD", compile(folder.path(), 0, 500).unwrap());
        python.args(["-c", "import time; print(time.clock_gettime_ns(time.CLOCK_BOOTTIME))"]);
        let before = now_ns();
        let seen: u64 = run(&mut python).unwrap().trim().parse().unwrap();
        assert!((before..now_ns()).contains(&(2 * seen)), "{seen} at {before}");
    }
}

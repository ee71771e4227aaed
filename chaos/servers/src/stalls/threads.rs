//! Reads from /proc how long the threads of a process, and of the processes below it, have waited
//! for a processor or a disk. This needs no privileges.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use crate::procfs::{children_of, state_in, threads};

/// What the kernel knows about a thread at one moment.
#[derive(Clone, Copy, Default)]
struct Thread {
    /// `R` if it runs or could run. `D` in an uninterruptible wait, usually for a disk.
    state: char,
    ran_ns: u64,
    /// The sum of its waits for a processor, without one that has not ended yet.
    queued_ns: u64,
}

impl Thread {
    fn read(pid: u32, id: u32) -> Option<Thread> {
        let read = |name| fs::read_to_string(format!("/proc/{pid}/task/{id}/{name}")).ok();
        let times = read("schedstat")?;
        let mut times = times.split(' ').flat_map(str::parse);
        let state = state_in(&read("stat")?)?;
        Some(Thread { state, ran_ns: times.next()?, queued_ns: times.next()? })
    }

    /// How long it has waited in the `interval` since it was `before`.
    fn waited(self, before: Thread, interval: Duration, counts_disks: bool) -> Duration {
        let ran = Duration::from_nanos(self.ran_ns.saturating_sub(before.ran_ns));
        match (before.state, self.state) {
            ('R', 'R') if ran.is_zero() => interval,
            // Linux times the waits for disks only if an administrator has turned that on.
            ('D', 'D') if counts_disks => interval.saturating_sub(ran),
            _ => Duration::from_nanos(self.queued_ns.saturating_sub(before.queued_ns)),
        }
    }
}

/// The threads of a tree of processes at one moment, by their ids.
#[derive(Default)]
pub(super) struct Threads(BTreeMap<u32, Thread>);

impl Threads {
    pub(super) fn below(root: u32) -> Threads {
        let mut found = BTreeMap::new();
        let mut pending = vec![root];
        while let Some(pid) = pending.pop() {
            found.extend(threads(pid).filter_map(|id| Some((id, Thread::read(pid, id)?))));
            pending.extend(children_of(pid));
        }
        Threads(found)
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// The longest wait of a single thread in the `interval` since the `earlier` sample.
    pub(super) fn longest_wait(
        &self,
        earlier: &Threads,
        interval: Duration,
        counts_disks: bool,
    ) -> Duration {
        let waits = self.0.iter().map(|(id, thread)| {
            let before = earlier.0.get(id).copied().unwrap_or_default();
            thread.waited(before, interval, counts_disks)
        });
        waits.max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;

    use super::*;
    use crate::{Process, wait_until};

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn children_that_share_a_processor_wait_but_suspended_ones_do_not() {
        let script = "first=$(taskset -cp $$ | sed 's/.*: //; s/[,-].*//'); \
                      for _ in 1 2; do taskset -c $first yes & done; wait";
        let mut shell = Command::new("sh");
        let process = Process::start(shell.args(["-c", script]), Path::new("/dev/null")).unwrap();
        let waited =
            |earlier: &Threads| Threads::below(process.id()).longest_wait(earlier, SECOND, true);
        wait_until("a child has waited", || waited(&Threads::default()) > SECOND / 5);
        process.suspend();
        wait_until("all are suspended", || {
            Threads::below(process.id()).0.values().all(|it| matches!(it.state, 'T' | 'Z'))
        });
        assert_eq!(waited(&Threads::below(process.id())), Duration::ZERO);
    }

    #[test]
    fn a_wait_that_has_not_ended_counts_unless_the_test_has_blocked_the_disk() {
        let waited = |state, counts_disks| {
            let thread = Thread { state, ran_ns: 5, queued_ns: 7 };
            thread.waited(thread, SECOND, counts_disks)
        };
        assert_eq!([waited('R', false), waited('D', true)], [SECOND; 2]);
        assert_eq!([waited('S', true), waited('D', false)], [Duration::ZERO; 2]);
    }
}

//! Schedules a server's jobs, the steps of work on PostgreSQL and its files. One job runs, and at
//! most one waits. A stop of PostgreSQL cancels the running job, and goes before the waiting one. A
//! canceled job blocks the queue until the driver, which does the I/O, reports its end.

use super::job::{Job, JobId, StopMode};

#[derive(Clone, Copy, Debug)]
struct RunningJob {
    job: Job,
    since_ms: u64,
    is_canceled: bool,
}

#[derive(Debug, Default)]
pub(super) struct JobQueue {
    /// The id of the last job that has begun.
    pub(super) last: JobId,
    running: Option<RunningJob>,
    /// Whether the driver has yet to be told that the running job is canceled.
    must_cancel: bool,
    /// The id of the [`Job::Start`] whose PostgreSQL process may still exist.
    pub(super) postgres: Option<JobId>,
    /// How that process is to be stopped, from the request until the stop has ended.
    pub(super) stop: Option<StopMode>,
    pub(super) next: Option<Job>,
    /// The next job waits until this time.
    pub(super) due_ms: u64,
}

impl JobQueue {
    pub(super) fn beginning_with(job: Job) -> JobQueue {
        JobQueue { next: Some(job), ..JobQueue::default() }
    }

    /// The job that runs and is not canceled, and the time of its beginning.
    pub(super) fn running(&self) -> Option<(Job, u64)> {
        self.running.filter(|it| !it.is_canceled).map(|it| (it.job, it.since_ms))
    }

    /// The waiting job, or else the running one.
    pub(super) fn current(&self) -> Option<Job> {
        self.next.or(self.running().map(|(job, _)| job))
    }

    pub(super) fn is_busy(&self) -> bool {
        self.running.is_some() || self.stop.is_some()
    }

    /// Cancels the running job unless it is a stop, and makes `next` the waiting job.
    pub(super) fn replace(&mut self, next: Option<Job>) {
        self.cancel_unless(|job| matches!(job, Job::Stop(_)));
        self.next = next;
        self.due_ms = 0;
    }

    /// Stops PostgreSQL in this way, or in a harder one that was ordered before.
    pub(super) fn stop(&mut self, how: StopMode) {
        self.stop = if self.postgres.is_some() {
            Some(self.stop.map_or(how, |earlier| earlier.max(how)))
        } else {
            None
        };
        // Without a process there is nothing to stop, but the running job is still canceled.
        let wanted = self.stop.map(Job::Stop);
        self.cancel_unless(|job| Some(job) == wanted);
    }

    fn cancel_unless(&mut self, stays: impl Fn(Job) -> bool) {
        if let Some(running) = &mut self.running
            && !running.is_canceled
            && !stays(running.job)
        {
            running.is_canceled = true;
            self.must_cancel = true;
        }
    }

    /// Returns the job that the driver must cancel, only once.
    pub(super) fn take_cancellation(&mut self) -> Option<JobId> {
        std::mem::take(&mut self.must_cancel).then_some(self.last)
    }

    /// If no job runs, begins a requested stop, or else the waiting job if that is allowed.
    pub(super) fn begin(&mut self, now_ms: u64, may_begin_next: bool) -> Option<(JobId, Job)> {
        if self.running.is_some() {
            return None;
        }
        let job = match self.stop {
            Some(how) => Job::Stop(how),
            None if may_begin_next => self.next.take()?,
            None => return None,
        };
        self.last.0 += 1;
        self.running = Some(RunningJob { job, since_ms: now_ms, is_canceled: false });
        if let Job::Start(_) = job {
            let previous = self.postgres.replace(self.last);
            assert_eq!(previous, None, "PostgreSQL may still run");
        }
        Some((self.last, job))
    }

    /// The next job, if its time has come and no other job or stop goes before it.
    pub(super) fn due(&self, now_ms: u64) -> Option<Job> {
        if !self.is_busy() && self.due_ms <= now_ms { self.next } else { None }
    }

    /// Records the end of the running job. Returns that job, unless it was canceled.
    pub(super) fn finish(&mut self, id: JobId) -> Option<Job> {
        assert!(self.running.is_some() && id == self.last, "{id:?} does not run");
        self.must_cancel = false;
        let job = self.running.take().filter(|it| !it.is_canceled)?.job;
        if let Job::Stop(_) = job {
            self.postgres = None;
            self.stop = None;
        }
        Some(job)
    }
}

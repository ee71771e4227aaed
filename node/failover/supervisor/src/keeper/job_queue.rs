//! The running job and the next one. A stop of PostgreSQL goes before every other job.

use super::job::{Job, JobId, StopMode};

#[derive(Clone, Copy, Debug)]
struct RunningJob {
    job: Job,
    since_ms: u64,
    is_canceled: bool,
}

#[derive(Debug, Default)]
pub(super) struct JobQueue {
    /// That of the last job that has begun.
    pub(super) last: JobId,
    running: Option<RunningJob>,
    must_cancel: bool,
    /// The start whose process may exist.
    pub(super) postgres: Option<JobId>,
    /// How that process is to be stopped.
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

    /// The job that runs or is next, apart from a stop.
    pub(super) fn current(&self) -> Option<Job> {
        self.next.or(self.running().map(|(job, _)| job))
    }

    pub(super) fn is_busy(&self) -> bool {
        self.running.is_some() || self.stop.is_some()
    }

    /// Replaces all work but a stop.
    pub(super) fn replace(&mut self, next: Option<Job>) {
        self.cancel_unless(|job| matches!(job, Job::Stop(_)));
        (self.next, self.due_ms) = (next, 0);
    }

    /// Stops PostgreSQL in this way, or in a harder one that was ordered before.
    pub(super) fn stop(&mut self, how: StopMode) {
        self.stop = self.postgres.and(self.stop.max(Some(how)));
        let wanted = self.stop.map(Job::Stop);
        self.cancel_unless(|job| Some(job) == wanted);
    }

    fn cancel_unless(&mut self, stays: impl Fn(Job) -> bool) {
        if let Some(running) = self.running.as_mut().filter(|it| !it.is_canceled && !stays(it.job))
        {
            (running.is_canceled, self.must_cancel) = (true, true);
        }
    }

    pub(super) fn take_cancellation(&mut self) -> Option<JobId> {
        std::mem::take(&mut self.must_cancel).then_some(self.last)
    }

    pub(super) fn begin(&mut self, now_ms: u64, may_begin_next: bool) -> Option<(JobId, Job)> {
        let job = match self.stop {
            _ if self.running.is_some() => return None,
            Some(how) => Job::Stop(how),
            None => self.next.take_if(|_| may_begin_next && self.due_ms <= now_ms)?,
        };
        self.last.0 += 1;
        self.running = Some(RunningJob { job, since_ms: now_ms, is_canceled: false });
        if let Job::Start(_) = job {
            assert_eq!(self.postgres.replace(self.last), None, "PostgreSQL may still run");
        }
        Some((self.last, job))
    }

    /// Returns the job, unless it was canceled.
    pub(super) fn finish(&mut self, id: JobId) -> Option<Job> {
        assert!(self.running.is_some() && id == self.last, "{id:?} does not run");
        self.must_cancel = false;
        let job = self.running.take().filter(|it| !it.is_canceled)?.job;
        if let Job::Stop(_) = job {
            (self.postgres, self.stop) = (None, None);
        }
        Some(job)
    }
}

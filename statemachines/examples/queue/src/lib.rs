//! Example state machine: a job queue with delayed jobs and automatic retries.
//!
//! A job has one of three states: waiting (until its delay is over), ready, or taken by a worker.
//! If the worker does not report the job as done in time, the job becomes ready again. Each job is
//! therefore run at least once. The attempt number prevents a late worker from completing a job
//! that another worker has taken since.
//!
//! Workers fetch jobs with `take`. The event `ready` tells them when a job is available.

use std::fmt;

use pgraft_sdk::typed::{Caller, Context, Item, Machine, Rejection, Table, emit, wake_at};
use serde::{Deserialize, Serialize};

/// Maximum length of a job's body in bytes.
pub const BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum delay of a job, and maximum time for a worker, in milliseconds.
pub const DELAY_MS_MAX: u64 = 365 * 86_400_000;
/// Maximum number of jobs that one call makes ready. The next call continues with the others.
const DUE_JOBS_PER_CALL_MAX: usize = 500;

/// Commands.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Adds a job.
    Put {
        /// Description of the work, for the worker.
        body: String,
        /// Time in milliseconds before the job becomes ready.
        #[serde(default)]
        delay_ms: u64,
    },
    /// Takes the oldest job that is ready.
    Take {
        /// Time in milliseconds that the worker has to finish the job.
        for_ms: u64,
    },
    /// Reports a job as done. This deletes the job.
    Done {
        /// Id of the job.
        id: u64,
        /// The attempt number from the reply to `take`.
        attempt: u32,
    },
}

/// Replies to commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// Id of the new job.
    Put(u64),
    /// The job, or `None` if no job is ready.
    Taken(Option<Taken>),
    /// The job was deleted.
    Done,
}

/// A job that was given to a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// Id of the job.
    pub id: u64,
    /// Number of times this job was taken, including this time.
    pub attempt: u32,
    /// Description of the work.
    pub body: String,
}

/// Queries.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Query {
    /// Returns the number of jobs in each state.
    Counts,
}

/// Number of jobs in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Jobs whose delay is not over.
    pub waiting: u64,
    /// Jobs that a worker can take.
    pub ready: u64,
    /// Jobs that a worker has taken.
    pub taken: u64,
}

/// Reasons to refuse a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueueError {
    /// No worker holds this job with this attempt number, for example because the worker was too
    /// late.
    NotTaken {
        /// Id of the job.
        id: u64,
        /// The attempt number in the command.
        attempt: u32,
    },
    /// The body is too long.
    Body {
        /// Length of the body in bytes.
        bytes: usize,
    },
    /// The time is too long, or `for_ms` of the command `take` is 0.
    Time {
        /// The time in milliseconds.
        ms: u64,
    },
}

impl Rejection for QueueError {
    fn code(&self) -> u32 {
        match self {
            QueueError::NotTaken { .. } => 101,
            QueueError::Body { .. } => 102,
            QueueError::Time { .. } => 103,
        }
    }
}

impl fmt::Display for QueueError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            QueueError::NotTaken { id, attempt } => {
                write!(f, "job {id} is not taken, or not with attempt number {attempt}")
            }
            QueueError::Body { bytes } => {
                write!(f, "a body has at most {BODY_BYTES_MAX} bytes, not {bytes}")
            }
            QueueError::Time { ms } => write!(
                f,
                "the time must be 1 to {DELAY_MS_MAX} ms (for `put`: 0 to {DELAY_MS_MAX}), not {ms}"
            ),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum State {
    Waiting { until_ms: u64 },
    Ready,
    Taken { until_ms: u64 },
}

/// The part of a job that changes. The body is stored in its own table, so that it is written only
/// once.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Job {
    state: State,
    attempts: u32,
}

const NEXT: Item<u64> = Item::new(1);
const JOBS: Table<u64, Job> = Table::new(2);
const BODIES: Table<u64, String> = Table::new(3);
const READY: Table<u64, ()> = Table::new(4);
/// The times at which waiting and taken jobs become ready, in ascending order.
const TIMES: Table<(u64, u64), ()> = Table::new(5);

/// The state machine.
pub struct Queue;

impl Machine for Queue {
    const NAME: &'static str = "queue";
    const VERSION: &'static str = "1.0.0";

    type Config = ();
    type Command = Command;
    type Reply = Reply;
    type Query = Query;
    type Answer = Counts;
    type Error = QueueError;

    fn apply(ctx: &Context, _from: &Caller, command: Command) -> Result<Reply, QueueError> {
        // Do this first, so that the result of a command does not depend on when the timer runs.
        make_due_jobs_ready(ctx);
        let reply = match command {
            Command::Put { body, delay_ms } => Reply::Put(put(ctx, body, delay_ms)?),
            Command::Take { for_ms } => Reply::Taken(take(ctx, for_ms)?),
            Command::Done { id, attempt } => {
                let job = JOBS.get(id).filter(|job| {
                    matches!(job.state, State::Taken { .. }) && job.attempts == attempt
                });
                remove_from_table(id, job.ok_or(QueueError::NotTaken { id, attempt })?.state);
                JOBS.delete(id);
                BODIES.delete(id);
                Reply::Done
            }
        };
        set_timer();
        Ok(reply)
    }

    fn query(_ctx: &Context, query: Query) -> Result<Counts, QueueError> {
        let Query::Counts = query;
        let mut counts = Counts::default();
        for (_, job) in JOBS.iter() {
            match job.state {
                State::Waiting { .. } => counts.waiting += 1,
                State::Ready => counts.ready += 1,
                State::Taken { .. } => counts.taken += 1,
            }
        }
        Ok(counts)
    }

    fn wake(ctx: &Context) -> Result<(), QueueError> {
        make_due_jobs_ready(ctx);
        set_timer();
        Ok(())
    }

    fn invariant(_ctx: &Context) -> Result<(), String> {
        let (mut ready, mut timed, mut jobs) = (0, 0, 0);
        for (id, job) in JOBS.iter() {
            let listed = match job.state {
                State::Waiting { until_ms } | State::Taken { until_ms } => {
                    timed += 1;
                    TIMES.has((until_ms, id))
                }
                State::Ready => {
                    ready += 1;
                    READY.has(id)
                }
            };
            if !listed || !BODIES.has(id) {
                return Err(format!("job {id} is not in the table for its state: {job:?}"));
            }
            jobs += 1;
        }
        let listed = (READY.keys(..).count(), TIMES.keys(..).count(), BODIES.keys(..).count());
        if listed == (ready, timed, jobs) {
            Ok(())
        } else {
            Err(format!("the tables have {listed:?} rows, not {:?}", (ready, timed, jobs)))
        }
    }
}

fn put(ctx: &Context, body: String, delay_ms: u64) -> Result<u64, QueueError> {
    if body.len() > BODY_BYTES_MAX {
        return Err(QueueError::Body { bytes: body.len() });
    }
    if delay_ms > DELAY_MS_MAX {
        return Err(QueueError::Time { ms: delay_ms });
    }
    let id = NEXT.get().unwrap_or(1);
    NEXT.put(&(id + 1));
    BODIES.put(id, &body);
    let state = match delay_ms {
        0 => State::Ready,
        _ => State::Waiting { until_ms: ctx.time_ms + delay_ms },
    };
    store_job(id, Job { state, attempts: 0 });
    Ok(id)
}

fn take(ctx: &Context, for_ms: u64) -> Result<Option<Taken>, QueueError> {
    if for_ms == 0 || for_ms > DELAY_MS_MAX {
        return Err(QueueError::Time { ms: for_ms });
    }
    let Some(id) = READY.keys(..).next() else { return Ok(None) };
    let job = JOBS.get(id).expect("every listed job exists");
    let attempt = job.attempts + 1;
    remove_from_table(id, job.state);
    let state = State::Taken { until_ms: ctx.time_ms + for_ms };
    store_job(id, Job { state, attempts: attempt });
    Ok(Some(Taken { id, attempt, body: BODIES.get(id).expect("every job has a body") }))
}

/// Makes all jobs ready whose time has come.
fn make_due_jobs_ready(ctx: &Context) {
    let due: Vec<(u64, u64)> =
        TIMES.keys(..(ctx.time_ms + 1, 0)).take(DUE_JOBS_PER_CALL_MAX).collect();
    for (_, id) in due {
        let job = JOBS.get(id).expect("every listed job exists");
        remove_from_table(id, job.state);
        store_job(id, Job { state: State::Ready, ..job });
    }
}

/// Stores the new state of a job and adds the job to the table for that state.
fn store_job(id: u64, job: Job) {
    match job.state {
        State::Waiting { until_ms } | State::Taken { until_ms } => TIMES.put((until_ms, id), &()),
        State::Ready => {
            READY.put(id, &());
            emit("ready", &id);
        }
    }
    JOBS.put(id, &job);
}

/// Removes a job from the table for its state.
fn remove_from_table(id: u64, state: State) {
    match state {
        State::Waiting { until_ms } | State::Taken { until_ms } => TIMES.delete((until_ms, id)),
        State::Ready => READY.delete(id),
    };
}

fn set_timer() {
    wake_at(TIMES.keys(..).next().map(|(at_ms, _)| at_ms));
}

pgraft_sdk::export!(Queue, tables = [NEXT, JOBS, BODIES, READY, TIMES]);

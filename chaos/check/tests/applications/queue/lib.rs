//! A queue with retries. Its inputs are random tokens, earlier replies, and a timer.
//!
//! A worker takes a job for a limited time. If it fails or is too late, the job waits twice as long
//! as before. After the last attempt, the job is dead until somebody revives it.

use pgraft_sdk::typed::{Caller, Context, Error, Item, Machine, Random, Table, wake_at};
use serde::{Deserialize, Serialize};

const ATTEMPTS_MAX: u32 = 3;
const BACKOFF_MS: u64 = 100;
const JOBS_MAX: u64 = 8;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Command {
    Put { delay_ms: u64 },
    Take { for_ms: u64 },
    Extend { id: u64, token: u32, for_ms: u64 },
    Done { id: u64, token: u32 },
    Fail { id: u64, token: u32 },
    Revive,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Taken {
    id: u64,
    token: u32,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum State {
    Waiting,
    Running { token: u32, since_ms: u64, until_ms: u64 },
    Dead,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Job {
    state: State,
    attempts: u32,
    ready_ms: u64,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Totals {
    put: u64,
    taken: u64,
    done: u64,
    failed: u64,
}

const TOTALS: Item<Totals> = Item::new(1);
const JOBS: Table<u64, Job> = Table::new(2);
/// Waiting jobs, by `ready_ms`.
const WAITING: Table<(u64, u64), ()> = Table::new(3);
/// Running jobs, by `until_ms`.
const DEADLINES: Table<(u64, u64), ()> = Table::new(4);
/// The time and the deadline of the last `Done`.
const LAST_DONE: Item<(u64, u64)> = Item::new(5);

struct Queue;

impl Machine for Queue {
    const NAME: &'static str = "queue";
    const VERSION: &'static str = "1.0.0";
    type Config = ();
    type Command = Command;
    type Reply = Option<Taken>;
    type Query = String;
    type Answer = Totals;
    type Error = Error;

    fn apply(ctx: &Context, from: &Caller, command: Command) -> Result<Option<Taken>, Error> {
        let (now_ms, mut taken) = (ctx.time_ms, None);
        match command {
            Command::Put { delay_ms } => {
                if totals().put - totals().done >= JOBS_MAX {
                    return Err(Error::new(101, "the queue is full"));
                }
                count(|totals| totals.put += 1);
                enqueue(totals().put, 0, now_ms + delay_ms);
            }
            Command::Take { for_ms } => {
                taken = take(now_ms, for_ms, Random::of_command(ctx, from).next_u64() as u32);
            }
            Command::Extend { id, token, for_ms } => {
                let (job, until_ms) = held(id, token, now_ms)?;
                DEADLINES.delete((until_ms, id));
                run(id, job, token, now_ms, until_ms.max(now_ms + for_ms));
            }
            Command::Done { id, token } => {
                let (_, until_ms) = held(id, token, now_ms)?;
                DEADLINES.delete((until_ms, id));
                JOBS.delete(id);
                LAST_DONE.put(&(now_ms, until_ms));
                count(|totals| totals.done += 1);
            }
            Command::Fail { id, token } => retry(id, held(id, token, now_ms)?.1, now_ms),
            Command::Revive => {
                let dead = JOBS.iter().find(|(_, job)| matches!(job.state, State::Dead));
                enqueue(dead.ok_or(Error::new(102, "no job is dead"))?.0, 0, now_ms);
            }
        }
        set_timer();
        Ok(taken)
    }

    fn query(_: &Context, _: String) -> Result<Totals, Error> {
        Ok(totals())
    }

    fn wake(ctx: &Context) -> Result<(), Error> {
        let late: Vec<(u64, u64)> = DEADLINES.keys(..(ctx.time_ms + 1, 0)).take(2).collect();
        for (until_ms, id) in late {
            retry(id, until_ms, ctx.time_ms);
        }
        set_timer();
        Ok(())
    }

    fn invariant(_: &Context) -> Result<(), String> {
        let (mut waiting, mut running, mut dead) = (0, 0, 0);
        for (id, job) in JOBS.iter() {
            let (count, is_right) = match job.state {
                State::Waiting => {
                    (&mut waiting, WAITING.has((job.ready_ms, id)) && job.attempts < ATTEMPTS_MAX)
                }
                State::Running { since_ms, until_ms, .. } => {
                    (&mut running, DEADLINES.has((until_ms, id)) && job.ready_ms <= since_ms)
                }
                State::Dead => (&mut dead, job.attempts == ATTEMPTS_MAX),
            };
            *count += 1;
            if !is_right {
                return Err(format!("job {id} is {job:?}"));
            }
        }
        let (totals, jobs) = (totals(), waiting + running + dead);
        let rules = [
            (jobs <= JOBS_MAX, "there are too many jobs"),
            (totals.put == totals.done + jobs, "a job is lost, or was done twice"),
            (totals.taken == totals.done + totals.failed + running, "the attempts do not add up"),
            (WAITING.iter().count() as u64 == waiting, "a listed job does not wait"),
            (DEADLINES.iter().count() as u64 == running, "a listed job does not run"),
            (LAST_DONE.get().is_none_or(|(at, until)| at < until), "a late worker has finished"),
        ];
        rules.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, why)| Err((*why).to_owned()))
    }
}

fn totals() -> Totals {
    TOTALS.get().unwrap_or_default()
}

fn count(change: impl FnOnce(&mut Totals)) {
    let mut totals = totals();
    change(&mut totals);
    TOTALS.put(&totals);
}

fn enqueue(id: u64, attempts: u32, ready_ms: u64) {
    JOBS.put(id, &Job { state: State::Waiting, attempts, ready_ms });
    WAITING.put((ready_ms, id), &());
}

fn take(now_ms: u64, for_ms: u64, token: u32) -> Option<Taken> {
    let (ready_ms, id) = WAITING.keys(..(now_ms + 1, 0)).next()?;
    let job = JOBS.get(id)?;
    WAITING.delete((ready_ms, id));
    run(id, Job { attempts: job.attempts + 1, ..job }, token, now_ms, now_ms + for_ms);
    count(|totals| totals.taken += 1);
    Some(Taken { id, token })
}

fn run(id: u64, job: Job, token: u32, since_ms: u64, until_ms: u64) {
    JOBS.put(id, &Job { state: State::Running { token, since_ms, until_ms }, ..job });
    DEADLINES.put((until_ms, id), &());
}

/// The job and its deadline, if the worker still has it. The timer can be late.
fn held(id: u64, given: u32, now_ms: u64) -> Result<(Job, u64), Error> {
    let job = JOBS.get(id).ok_or(Error::new(103, "there is no such job"))?;
    match job.state {
        State::Running { token, until_ms, .. } if token == given && now_ms < until_ms => {
            Ok((job, until_ms))
        }
        _ => Err(Error::new(104, "the worker has lost the job")),
    }
}

fn retry(id: u64, until_ms: u64, now_ms: u64) {
    let job = JOBS.get(id).expect("a running job exists");
    DEADLINES.delete((until_ms, id));
    count(|totals| totals.failed += 1);
    if job.attempts >= ATTEMPTS_MAX {
        JOBS.put(id, &Job { state: State::Dead, ..job });
    } else {
        enqueue(id, job.attempts, now_ms + (BACKOFF_MS << job.attempts));
    }
}

fn set_timer() {
    wake_at(DEADLINES.keys(..).next().map(|(until_ms, _)| until_ms));
}

pgraft_sdk::export!(Queue, tables = [TOTALS, JOBS, WAITING, DEADLINES, LAST_DONE]);

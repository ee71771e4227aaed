//! A node for tests. It runs the real state machines without a network and a disk.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pgraft_auth::Auth as AuthMachine;
use pgraft_kv::Kv as KvMachine;
use pgraft_membership::Member;
use pgraft_sdk::Outcome as MachineOutcome;
use pgraft_sdk::native::Host;

use crate::access::Guard;
use crate::api::Api;
use crate::auth::{AUTH, Permissions, UNKNOWN_MACHINE};
use crate::node::{Chunks, Failure, FailureKind, Node, Outcome, Refused, Report, View};

pub(crate) type Log = Arc<Mutex<Vec<(String, Vec<u8>)>>>;

/// A node whose state follows a log that it shares with other nodes. It applies the log only when
/// it must, so its own state is as old as possible.
pub(crate) struct LazyNode {
    log: Log,
    started: tokio::time::Instant,
    state: Mutex<State>,
}

pub(crate) struct State {
    kv: Host<KvMachine>,
    auth: Option<Host<AuthMachine>>,
    pub(crate) applied: usize,
    pub(crate) unix_ms: u64,
    pub(crate) has_leader: bool,
    /// Queries that failed because there was no leader.
    pub(crate) failed: usize,
    /// The queries of `kv`.
    pub(crate) queries: Vec<Vec<u8>>,
    /// The codes with which the next queries of `kv` are refused. `None`: the query is answered.
    pub(crate) refusals: VecDeque<Option<u32>>,
}

impl LazyNode {
    pub(crate) fn new(log: &Log) -> LazyNode {
        let mut kv = Host::new();
        kv.init(&[]).unwrap();
        LazyNode {
            log: log.clone(),
            started: tokio::time::Instant::now(),
            state: Mutex::new(State {
                kv,
                auth: None,
                applied: 0,
                unix_ms: 1000,
                has_leader: true,
                failed: 0,
                queries: Vec::new(),
                refusals: VecDeque::new(),
            }),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies the whole log and returns the outcome of the last command.
    fn catch_up(&self) -> Outcome {
        let mut state = self.state();
        let log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        let mut last = Ok(Vec::new());
        for (machine, payload) in &log[state.applied..] {
            last = match machine.as_str() {
                "install" => {
                    let mut auth = Host::new();
                    auth.init(payload).unwrap();
                    state.auth = Some(auth);
                    Ok(Vec::new())
                }
                AUTH => {
                    state.auth.as_mut().map_or_else(unknown, |auth| told(auth.apply(0, payload)))
                }
                _ => told(state.kv.apply(0, payload)),
            };
        }
        state.applied = log.len();
        last
    }

    pub(crate) fn append(&self, machine: &str, payload: Vec<u8>) -> Outcome {
        let mut log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        log.push((machine.to_owned(), payload));
        drop(log);
        self.catch_up()
    }
}

fn told(outcome: MachineOutcome) -> Outcome {
    outcome.map_err(|error| Refused { code: error.code, message: error.message })
}

fn unknown() -> Outcome {
    Err(Refused { code: UNKNOWN_MACHINE, message: "there is no such machine".to_owned() })
}

fn not_here<T>() -> Result<T, Failure> {
    Err(Failure { kind: FailureKind::Unavailable, message: "not in this test".to_owned() })
}

#[tonic::async_trait]
impl Node for LazyNode {
    async fn command(&self, machine: &str, _: &str, payload: Vec<u8>) -> Result<Outcome, Failure> {
        if machine == AUTH && self.state().auth.is_none() {
            self.catch_up().ok();
            if self.state().auth.is_none() {
                return Ok(unknown());
            }
        }
        Ok(self.append(machine, payload))
    }

    async fn query(
        &self,
        machine: &str,
        _user: &str,
        payload: Vec<u8>,
        stale: bool,
    ) -> Result<Outcome, Failure> {
        if !stale && !self.state().has_leader {
            self.state().failed += 1;
            return Err(Failure { kind: FailureKind::NoLeader, message: String::new() });
        }
        if !stale {
            self.catch_up().ok();
        }
        let mut state = self.state();
        Ok(match machine {
            AUTH => state.auth.as_mut().map_or_else(unknown, |auth| told(auth.query(&payload))),
            _ => {
                state.queries.push(payload.clone());
                match state.refusals.pop_front().flatten() {
                    Some(code) => Err(Refused { code, message: String::new() }),
                    None => told(state.kv.query(&payload)),
                }
            }
        })
    }

    async fn evaluate(
        &self,
        _machine: &str,
        _user: &str,
        _payload: Vec<u8>,
        _stale: bool,
    ) -> Result<Outcome, Failure> {
        not_here()
    }

    async fn install(&self, _machine: &str, config: Vec<u8>) -> Result<Outcome, Failure> {
        Ok(self.append("install", config))
    }

    async fn applied_above(&self, index: u64) -> Option<u64> {
        loop {
            let applied = self.state().applied as u64;
            if applied > index {
                return Some(applied);
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn take_key_events(&self) -> Option<Vec<Vec<u8>>> {
        None
    }

    async fn leader_lost(&self) {
        std::future::pending().await
    }

    fn view(&self) -> View {
        View::default()
    }

    fn unix_ms(&self) -> u64 {
        self.state().unix_ms
    }

    fn boottime_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64 + 1
    }

    async fn report(&self) -> Result<Report, Failure> {
        not_here()
    }

    async fn alarm(&self) -> Result<Option<u64>, Failure> {
        Ok(None)
    }

    async fn set_alarm(&self, _member: Option<u64>) -> Result<(), Failure> {
        not_here()
    }

    async fn members(&self, _stale: bool) -> Result<Vec<(Member, Option<String>)>, Failure> {
        Ok(Vec::new())
    }

    async fn transfer(&self, _to: u64) -> Result<(), Failure> {
        not_here()
    }

    async fn snapshot(&self) -> Result<Chunks, Failure> {
        not_here()
    }
}

/// The services of a node. `None`: it checks the permissions of users.
pub(crate) fn api(node: &Arc<LazyNode>, guard: Option<Arc<dyn Guard>>) -> Api {
    let guard = guard.unwrap_or_else(|| Arc::new(Permissions::new(node.clone())));
    let api = Api::new(node.clone(), guard, crate::Options::default());
    let changes = api.changes.clone();
    tokio::spawn(async move { changes.run().await });
    api
}

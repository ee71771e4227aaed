//! An administrator who draws one change of the members after the other, and believes each answer.
//! A server stops for good the moment that its removal returns, and often all others lose power in
//! the same moment.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pgraft_core::rpc::{Answer, Op};
use pgraft_host::system::MEMBERSHIP;
use pgraft_membership::{Command, Rejection, Role};
use pgraft_replica::NodeId;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::cluster::{Cluster, NextStart};
use super::raft_checker::RaftChecker;
use crate::clients::admin::members;
use crate::clients::{Shared, send_request};
use crate::seed::Rng;

const RULE: &str = "a change of the members is in Raft's configuration when it returns";
const PAUSE: Duration = Duration::from_millis(100);
const MEMBERS_MAX: usize = 4;

type Action = Box<dyn FnOnce(&mut Cluster)>;

/// Connects the administrator, who is a client, with the servers.
#[derive(Default)]
pub(super) struct Turnover {
    action: RefCell<Option<Action>>,
    is_busy: Cell<bool>,
}

impl Turnover {
    /// Starts or stops the servers that the administrator has asked for in the last step.
    pub(super) fn act(&self, cluster: &mut Cluster) {
        if let Some(action) = self.action.take() {
            action(cluster);
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.is_busy.get()
    }

    /// Makes changes until the faults end. The id of each member is its place.
    pub(super) async fn run(self: Rc<Self>, shared: Rc<Shared>, rng: Rng) {
        self.is_busy.set(true);
        let checker = self.on_cluster(|cluster| Arc::clone(&cluster.checker)).await;
        let roles = shared.roster.up().into_iter().map(|id| (id, Role::Voter)).collect();
        let mut admin = Admin { turnover: &self, shared: &shared, checker, rng, roles };
        while !shared.roster.have_faults_ended() {
            admin.draw().await;
        }
        self.is_busy.set(false);
    }

    async fn on_cluster<T: 'static>(&self, action: impl FnOnce(&mut Cluster) -> T + 'static) -> T {
        let (result, done) = oneshot::channel();
        self.action.replace(Some(Box::new(|cluster| _ = result.send(action(cluster)))));
        done.await.expect("each step carries out the action")
    }
}

struct Admin<'a> {
    turnover: &'a Turnover,
    shared: &'a Shared,
    checker: Arc<RaftChecker>,
    rng: Rng,
    /// The members that run, according to the answers.
    roles: BTreeMap<u64, Role>,
}

impl Admin<'_> {
    async fn draw(&mut self) {
        sleep(Duration::from_millis(self.rng.below(500))).await;
        let id = self.any_member();
        let is_spare = self.roles.iter().any(|(other, role)| *other != id && *role == Role::Voter);
        match self.rng.below(6) {
            0 | 1 if self.roles.len() < MEMBERS_MAX => self.add().await,
            2 | 3 if self.roles[&id] == Role::Learner => self.change(id, Role::Voter).await,
            2 if is_spare => self.change(id, Role::Learner).await,
            4 | 5 if is_spare => self.remove(id).await,
            _ => {}
        }
    }

    fn any_member(&mut self) -> u64 {
        *self.rng.pick(&Vec::from_iter(self.roles.keys().copied()))
    }

    async fn add(&mut self) {
        let id = self.turnover.on_cluster(Cluster::add).await;
        let add = |address| Command::Add { id, name: format!("node{id}"), address };
        let is_mistyped = self.rng.coin();
        if is_mistyped {
            self.repeat(&add(format!("n{id}:1")), &Rejection::Id(id)).await;
            self.change(id, Role::Gone).await;
        }
        self.repeat(&add(Cluster::address(id)), &Rejection::Id(id)).await;
        loop {
            sleep(PAUSE).await;
            let all = members(&self.shared.roster, id).await.unwrap_or_default();
            let own = all.iter().find(|it| it.id == id && it.name == format!("n{id}"));
            if own.is_some_and(|it| it.role == Role::Voter) {
                break;
            }
        }
        self.roles.insert(id, Role::Voter);
        self.shared.journal.mark(if is_mistyped { "id_reused" } else { "member_added" });
    }

    async fn remove(&mut self, id: u64) {
        let expect_end = move |cluster: &mut Cluster| {
            cluster.places.get_mut(&id).expect("it was started").causes.removed = true;
        };
        self.turnover.on_cluster(expect_end).await;
        self.change(id, Role::Gone).await;
        let is_outage = self.rng.coin() && !self.shared.roster.have_faults_ended();
        let others = Vec::from_iter(self.roles.keys().copied().filter(|_| is_outage));
        let stop = move |cluster: &mut Cluster| {
            cluster.keep_down(id, NextStart::Never);
            others.into_iter().chain([id]).for_each(|place| cluster.kill(place, true, PAUSE));
        };
        self.turnover.on_cluster(stop).await;
        self.shared.journal.mark("member_removed");
    }

    /// Gives a member this role, and compares the answer with the newest configuration.
    async fn change(&mut self, id: u64, role: Role) {
        let (command, repeated) = match role {
            Role::Voter => (Command::Promote { id }, Rejection::NotALearner(id, role)),
            Role::Learner => (Command::Demote { id }, Rejection::MemberGone(id)),
            _ => (Command::Remove { id }, Rejection::MemberGone(id)),
        };
        let asked = self.repeat(&command, &repeated).await;
        if asked == id && role == Role::Gone {
            self.shared.journal.mark("own_removal_answered");
        }
        let node = NodeId::new(id).expect("places begin at 1");
        let found = match self.checker.views().into_values().max_by_key(|view| view.applied) {
            Some(view) if view.voters.contains(&node) => Role::Voter,
            Some(view) if view.learners.contains(&node) => Role::Learner,
            _ => Role::Gone,
        };
        if found != role {
            let says = format!("n{asked} has answered {command:?}, but the role is {found:?}");
            self.shared.journal.violation(RULE, says);
        }
        self.roles.insert(id, role);
        self.roles.retain(|_, role| *role != Role::Gone);
    }

    /// Sends a command until a member accepts it, or rejects it as `repeated`. Returns that member.
    async fn repeat(&mut self, command: &Command, repeated: &Rejection) -> u64 {
        loop {
            let op = Op::Command { machine: MEMBERSHIP.to_owned(), payload: command.encode() };
            let asked = self.any_member();
            let answer = send_request(&self.shared.roster, asked, op).await;
            if let Some(Answer::Outcome { outcome, .. }) = answer
                && outcome.err().is_none_or(|why| why.code == repeated.code())
            {
                return asked;
            }
            sleep(PAUSE).await;
        }
    }
}

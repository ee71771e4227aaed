//! One step of a server in the simulation of foundings (bootstraps). The server creates its Raft
//! node, takes part in the first election, founds the database, and then commits. At each stage,
//! the real `decide` says whether it may go on.
//!
//! A *call* is a connection from a node that has this server as a member, so it can reveal an
//! earlier cluster. A founder therefore *listens* for calls before it acts. A server that such a
//! call stops is *excluded*: it takes part in no cluster until it joins anew.
//!
//! A *genesis* is the first state of a Raft cluster, and an *incarnation* identifies one set of a
//! node's files. A node's *origin* says whether its settings or an operator's command began its
//! cluster. The *past* is what a server's files say about an earlier cluster: a data directory is
//! *marked* once a cluster has started it, and *released* if an operator allows it one founding.

use pgraft_founding::{
    Call, Caller, Database, Decision, Facts, Files, FirstMember, LISTEN_MS, Origin, Past, Position,
    Refusal, Stage, decide,
};
use pgraft_model_postgres::Data;

use super::state::{Cluster, Genesis, NEVER_RAN, Node, Pgdata, Process, STEP_MS, State};
use crate::planted_bug::PlantedBug;

/// A founder with an existing database skips so many timelines.
const FOUNDING_GAP: u32 = 10;
/// The first call can take this long to arrive.
const FIRST_CALL_MS: u64 = 1_500;

impl State<'_> {
    fn has_bug(&self, bug: PlantedBug) -> bool {
        self.world.bug == Some(bug)
    }

    pub(super) fn advance(&mut self, id: usize) {
        let Some(mut process) = self.servers[id].process else { return };
        if self.servers[id].is_excluded {
            return;
        }
        process.age_ms += STEP_MS;
        let call =
            self.call(id).filter(|_| process.age_ms >= FIRST_CALL_MS || self.world.one_in(3));
        // The process remembers its most serious call. The order is: none, a node before its first
        // election, an invitation, another cluster, and this server's own former cluster.
        process.call = process.call.max(call);
        // Only the checker uses this count of the steps in a row with a contact to another cluster.
        process.contacts = if self.is_contacted(id) { process.contacts + 1 } else { 0 };
        self.servers[id].process = Some(process);

        let Some(node) = self.node(id).cloned() else { return self.start_node(id, call) };
        let members = node.cluster.map(|it| self.clusters[it].members.len());
        let stage = members.map_or(Stage::Electing, |members| Stage::Running { members });
        let is_forgotten = self.has_bug(PlantedBug::OriginForgotten);
        // A call can exclude only a node that has founded its cluster because of its settings
        // alone. The planted bug treats each node like that.
        let past = if is_forgotten { Origin::Settings } else { node.origin }.past_of_node();
        let call = if self.has_bug(PlantedBug::CallsIgnored) { None } else { call };
        match (self.decide(id, stage, past, call), node.cluster) {
            (Decision::Refuse(_), _) => self.exclude(id),
            (_, None) => self.elect(id, &node.genesis),
            (_, Some(it)) if self.clusters[it].primary.is_some() => self.commit(id, it),
            (_, Some(it)) => self.found_database(id, it, node.origin, process.call),
        }
    }

    /// Asks the real `decide`, and records the kind of decision, so that a test sees which are
    /// reached.
    fn decide<'a>(
        &mut self,
        id: usize,
        stage: Stage<'a>,
        past: Past,
        call: Option<Call>,
    ) -> Decision<'a> {
        let has_listened = self.servers[id].process.is_some_and(|it| it.age_ms >= LISTEN_MS)
            || self.has_bug(PlantedBug::NoListening);
        let decision = decide(&Facts { stage, past, call, has_listened });
        let stage = match stage {
            Stage::Node { .. } => "Node",
            Stage::Electing => "Electing",
            Stage::Database { .. } => "Database",
            Stage::Running { .. } => "Running",
        };
        let text = format!("{decision:?}");
        // The kind is the reason in the parentheses, or the whole text if it has none.
        let kind = text.split(['(', ')']).take(2).last().unwrap_or_default();
        self.world.outcome.plans.insert(format!("{stage} {kind}"));
        decision
    }

    fn genesis(&self, id: usize) -> Genesis {
        let from_settings =
            || Genesis { members: self.servers[id].first_members.clone(), snapshot: None };
        self.node(id).map_or_else(from_settings, |it| it.genesis.clone())
    }

    /// The most serious call that reaches this server now. Calls of its fellow members, which have
    /// the same genesis and which its node lists, do not count.
    fn call(&self, id: usize) -> Option<Call> {
        let genesis = self.genesis(id);
        let own = self.node(id);
        // The incarnation under which `node` knows `member`, or `None` if it does not list it.
        let incarnation_at = |node: &Node, member: usize| match node.cluster {
            Some(cluster) => self.clusters[cluster].members.get(&member).copied(),
            None => node.genesis.members.contains(&member).then_some(NEVER_RAN),
        };
        let calls = self.reachable_nodes(id).filter_map(|(from, caller)| {
            let known_as = incarnation_at(caller, id)?;
            let has_same_genesis = caller.genesis == genesis;
            if has_same_genesis && own.is_some_and(|it| incarnation_at(it, from).is_some()) {
                return None;
            }
            let knows_other_files =
                known_as != NEVER_RAN && own.is_none_or(|it| it.incarnation != known_as);
            Caller { has_cluster: caller.cluster.is_some(), has_same_genesis, knows_other_files }
                .call()
        });
        calls.max()
    }

    fn files(&self, id: usize) -> Files {
        let files = self.servers[id].pgdata.as_ref().map(|it| it.files).unwrap_or_default();
        Files {
            is_marked: files.is_marked && !self.has_bug(PlantedBug::SettingsAreConsent),
            ..files
        }
    }

    /// On a server without a Raft log: creates the log of a new cluster, joins a cluster that
    /// expects this server as a new member, or waits.
    fn start_node(&mut self, id: usize, call: Option<Call>) {
        let genesis = self.genesis(id);
        let past = self.files(id).into();
        let stage = Stage::Node { first_members: genesis.members.len(), has_failover: true };
        match self.decide(id, stage, past, call) {
            Decision::Found => self.create_node(id, genesis, Origin::of(past)),
            Decision::Join => {
                let expects = |it: &usize| self.clusters[*it].members.get(&id) == Some(&NEVER_RAN);
                let cluster =
                    self.reachable_nodes(id).filter_map(|(_, it)| it.cluster).find(expects);
                cluster.into_iter().for_each(|it| self.join(id, it));
            }
            Decision::Refuse(Refusal::Called) => self.exclude(id),
            Decision::Wait(_) | Decision::Refuse(Refusal::NoConsent) => {}
        }
    }

    fn exclude(&mut self, id: usize) {
        self.world.trace(format_args!("server {id} is excluded"));
        self.check_closing(id);
        self.servers[id].is_excluded = true;
        self.servers[id].process = Some(Process::default());
    }

    /// Enters the cluster of the nodes with the same genesis, or begins it if they are a majority.
    fn elect(&mut self, id: usize, genesis: &Genesis) {
        let is_peer =
            |(id, it): &(usize, &Node)| it.genesis == *genesis && genesis.members.contains(id);
        let peers = Vec::from_iter(self.reachable_nodes(id).filter(is_peer).map(|(id, _)| id));
        match peers.iter().find_map(|it| self.cluster_of(*it)) {
            Some(it) if self.clusters[it].members[&id] == NEVER_RAN => self.enter_cluster(id, it),
            // The cluster knows this member with earlier files.
            Some(_) => self.exclude(id),
            None if 2 * peers.len() > genesis.members.len() => {
                let members = genesis.members.iter().map(|id| (*id, NEVER_RAN)).collect();
                self.clusters.push(Cluster {
                    genesis: genesis.clone(),
                    members,
                    ..Cluster::default()
                });
                peers.into_iter().for_each(|id| self.enter_cluster(id, self.clusters.len() - 1));
            }
            None => {}
        }
    }

    /// Describes a server's database, so that the founder can see whether another has more WAL.
    fn database(&self, id: usize) -> Database {
        if self.has_bug(PlantedBug::WalNotCompared) {
            return Database::Empty;
        }
        let Some(Pgdata { data, files, .. }) = &self.servers[id].pgdata else {
            return Database::Empty;
        };
        let ends =
            data.wal().0.into_iter().map(|it| Position { timeline: it.timeline.0, lsn: it.lsn.0 });
        let mut forks = Vec::from_iter(ends);
        let end = forks.pop().unwrap_or_default();
        let is_managed = files.is_marked || files.is_released;
        Database::Present { system: data.system, end, is_managed, forks }
    }

    /// Makes this server the first primary of a cluster, if `decide` allows that.
    fn found_database(&mut self, id: usize, cluster: usize, origin: Origin, call: Option<Call>) {
        let Some(present) = self.majority(id, cluster) else { return };
        let others = self.clusters[cluster].genesis.members.iter().filter(|it| **it != id);
        let others = Vec::from_iter(others.map(|it| FirstMember {
            name: it.to_string(),
            database: present.contains(it).then(|| self.database(*it)),
        }));
        let is_founder = self.servers[id].first_members.first() == Some(&id);
        let own = self.database(id);
        let stage = Stage::Database { is_founder, own: &own, others: &others };
        if self.decide(id, stage, origin.past_of_database(self.files(id)), call) != Decision::Found
        {
            return;
        }
        self.world.trace(format_args!("server {id} founds cluster {cluster} with {own:?}"));
        self.check_founding(id, cluster);
        let data = Data::create(self.random());
        let keeps_consent = self.has_bug(PlantedBug::ConsentKept);
        let new = Pgdata { data, files: Files::default(), cluster: None, was_shared: false };
        let pgdata = self.servers[id].pgdata.get_or_insert(new);
        // The file of `abandon` allows only one founding.
        pgdata.files.is_released &= keeps_consent;
        self.clusters[cluster].timeline = pgdata.data.end().timeline + FOUNDING_GAP;
        self.clusters[cluster].primary = Some(id);
        self.commit(id, cluster);
    }

    /// Commits one record, if this server reaches a majority and has all acknowledged commits. It
    /// first becomes the primary, unless it reaches another primary that has them too. Replication
    /// is modelled by copying its data directory to each member that it reaches.
    fn commit(&mut self, id: usize, number: usize) {
        let Some(present) = self.majority(id, number) else { return };
        let content = self.random();
        let cluster = &self.clusters[number];
        let can_lead = |id: usize| {
            let has_all =
                |it: &Pgdata| cluster.acknowledged.is_none_or(|all| it.data.contains(all));
            present.contains(&id) && self.servers[id].pgdata.as_ref().is_some_and(has_all)
        };
        if !can_lead(id) || cluster.primary.is_some_and(|it| it != id && can_lead(it)) {
            return;
        }
        self.check_commit(id, number);
        let origin = self.node(id).map(|it| it.origin).unwrap_or_default();
        let cluster = &mut self.clusters[number];
        let own = self.servers[id].pgdata.as_mut();
        let own = own.expect("it can lead");
        if cluster.primary != Some(id) {
            cluster.primary = Some(id);
            cluster.timeline += 1;
        }
        own.data.append(cluster.timeline, content);
        cluster.acknowledged = Some(own.data.all());
        let was_alone = origin.is_alone(cluster.members.len());
        own.files = Files { is_marked: true, is_backup: false, was_alone, ..own.files };
        own.cluster = Some(number);
        own.was_shared = own.was_shared || cluster.members.len() > 1;
        let copy = own.clone();
        present.into_iter().for_each(|it| self.servers[it].pgdata = Some(copy.clone()));
    }
}

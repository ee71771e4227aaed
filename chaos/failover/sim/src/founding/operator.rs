//! The random actions in the simulation of foundings (bootstraps): faults, and an operator who
//! changes settings only where the manual says so. A server has two folders: `data_dir` with its
//! Raft log, and `pgdata` with its database.

use pgraft_failover::Timeline;
use pgraft_founding::{Files, Origin};

use super::state::{Genesis, NEVER_RAN, Pgdata, Process, SERVERS, State};

/// `abandon` skips so many timelines.
const ABANDON_GAP: u32 = 100;

#[derive(Clone, Copy, Debug)]
enum Action {
    Stop,
    Repair,
    Cut,
    LoseDataDir,
    LosePgdata,
    LoseBoth,
    /// All first members get new disks at once.
    LoseFirstMembers,
    BackUp,
    RestoreBackup,
    Add,
    Rejoin,
    Abandon,
    RestoreSnapshot,
}

/// An action that is listed several times is drawn more often.
const ACTIONS: [Action; 18] = {
    use Action::*;
    [
        Stop,
        Repair,
        Repair,
        Cut,
        Cut,
        LoseDataDir,
        LosePgdata,
        LoseBoth,
        LoseFirstMembers,
        BackUp,
        RestoreBackup,
        Add,
        Add,
        Add,
        Rejoin,
        Rejoin,
        Abandon,
        RestoreSnapshot,
    ]
};

impl State<'_> {
    pub(super) fn act(&mut self) {
        let action = self.world.pick(&ACTIONS);
        // The low ids are the first members, so they are hit more often.
        let id = self.world.pick(&[0, 0, 0, 1, 1, 2, 3, 4]);
        let list = Vec::from_iter((id..id + self.world.pick(&[1, 2, 3])).map(|it| it % SERVERS));
        self.world.trace(format_args!("{action:?} on server {id}, with the list {list:?}"));
        match action {
            Action::Stop => self.servers[id].process = None,
            Action::Repair => {
                for server in &mut self.servers {
                    server.side = false;
                    server.process = Some(server.process.unwrap_or_default());
                }
            }
            Action::Cut => list.into_iter().for_each(|it| self.servers[it].side ^= true),
            Action::LoseDataDir => self.lose_data_dir(id),
            Action::LosePgdata => self.replace_pgdata(id, None),
            Action::LoseBoth => self.lose_both(id),
            Action::LoseFirstMembers => {
                self.servers[id]
                    .first_members
                    .clone()
                    .into_iter()
                    .for_each(|it| self.lose_both(it));
            }
            Action::BackUp => {
                self.backup = self.servers[id].pgdata.clone().map(|it| Pgdata {
                    files: Files { is_backup: true, ..it.files },
                    was_shared: false,
                    ..it
                });
            }
            Action::RestoreBackup => self.restore_backup(id),
            Action::Add => self.add(id),
            Action::Rejoin => (0..SERVERS).for_each(|it| self.rejoin(it)),
            Action::Abandon => self.abandon(id, &list),
            Action::RestoreSnapshot => self.restore_snapshot(&list),
        }
    }

    fn lose_data_dir(&mut self, id: usize) {
        let server = &mut self.servers[id];
        server.node = None;
        server.is_excluded = false;
        server.process = Some(Process::default());
    }

    fn replace_pgdata(&mut self, id: usize, pgdata: Option<Pgdata>) {
        self.servers[id].pgdata = pgdata;
        self.servers[id].process = Some(Process::default());
    }

    fn lose_both(&mut self, id: usize) {
        self.lose_data_dir(id);
        self.replace_pgdata(id, None);
        self.servers[id].is_announced = false;
    }

    /// A recovery by hand begins a timeline above all that the archive has.
    fn restore_backup(&mut self, id: usize) {
        let mut backup = self.backup.clone();
        if let Some(it) = &mut backup
            && self.world.one_in(2)
        {
            let timelines = self.clusters.iter().map(|it| it.timeline);
            it.data
                .append(timelines.fold(it.data.end().timeline, Timeline::max) + 1, self.random());
            // The recovered database shows no sign of a backup or of a cluster.
            it.files = Files::default();
        }
        self.lose_both(id);
        self.replace_pgdata(id, backup);
    }

    /// Adds a server that no cluster has.
    fn add(&mut self, on: usize) {
        let is_free = |id: &usize| self.clusters.iter().all(|it| !it.members.contains_key(id));
        let cluster = self.cluster_of(on).filter(|it| self.majority(on, *it).is_some());
        if let Some(cluster) = cluster
            && let Some(id) = (0..SERVERS).find(is_free)
        {
            self.lose_both(id);
            self.servers[id].first_members.clear();
            self.clusters[cluster].members.insert(id, NEVER_RAN);
        }
    }

    /// `pgraft member rejoin`: a server without a working node joins the newest cluster that lists
    /// it.
    fn rejoin(&mut self, id: usize) {
        let accepts = |it: &usize| {
            self.clusters[*it].members.contains_key(&id) && self.majority(id, *it).is_some()
        };
        let is_out = self.servers[id].process.is_some() && self.node(id).is_none();
        if is_out && let Some(cluster) = (0..self.clusters.len()).rfind(accepts) {
            self.join(id, cluster);
        }
    }

    /// `abandon` and a new cluster. The operator does not always empty the other servers.
    pub(super) fn abandon(&mut self, id: usize, list: &[usize]) {
        let content = self.random();
        let Some(pgdata) = &mut self.servers[id].pgdata else { return };
        pgdata.data.append(pgdata.data.end().timeline + ABANDON_GAP, content);
        // `abandon` leaves a file that allows one founding.
        pgdata.files = Files { is_released: true, ..Files::default() };
        pgdata.cluster = None;
        self.servers[id].is_announced = true;
        for &member in list {
            self.servers[member].first_members = list.to_vec();
            match member == id || self.world.one_in(2) {
                true => self.lose_data_dir(member),
                false => self.lose_both(member),
            }
        }
    }

    /// The operator begins a new cluster on these servers, from a Raft snapshot.
    fn restore_snapshot(&mut self, list: &[usize]) {
        let genesis = Genesis { members: list.to_vec(), snapshot: Some(self.random()) };
        for &id in list {
            self.lose_data_dir(id);
            self.servers[id].first_members = list.to_vec();
            self.create_node(id, genesis.clone(), Origin::Operator);
        }
    }
}

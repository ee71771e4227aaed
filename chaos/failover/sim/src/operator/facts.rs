//! Builds the input for the real planner of the operator's commands from the simulated world: the
//! status of the cluster as one server sees it, and the servers' answers to further inquiries.

use pgraft_failover::{Lsn, RecoveryTarget, ServerId};
use pgraft_run_types::status::ServerStatus;

use pgraft_supervisor::operator::{Facts, Findings, FoundSlot, Inquiry, TakeOverReport};
use pgraft_supervisor::take_over::has_rejoined;

use crate::planted_bug::PlantedBug;
use crate::world::{World, subscription};

/// The major version of PostgreSQL before any upgrade.
pub(super) const FIRST_MAJOR: u32 = 17;

pub(super) fn name(id: ServerId) -> String {
    format!("server{id}")
}

/// Collects what the server `own` can find out. Without a Raft majority, it has only its own node's
/// copy of the cluster's state.
pub(super) fn gather(world: &World, own: ServerId) -> Facts {
    let server = world.server(own);
    // In a take-over, survivors found a new Raft cluster. A server has a `transition` until its
    // node is in that cluster. It already knows the new generation (the list of take-overs).
    let has_node = server.transition.is_none();
    let has_leader = has_node && world.reaches_log(own);
    let state = if has_leader { &world.machine } else { &server.node };
    let mut cluster = state.cluster.as_deref().cloned().unwrap_or_default();
    if !has_node {
        cluster.sites.generation = world.generation(own).clone();
    }
    let status = |id| match world.reaches(own, id) {
        true => {
            let mut status = ServerStatus { id, name: name(id), ..world.server(id).status.clone() };
            match world.bug {
                Some(PlantedBug::ConsistencyUnknown) => status.health.consistent = false,
                Some(PlantedBug::ShelvesUnknown) if !has_leader => status.eras.kept.clear(),
                _ => {}
            }
            status
        }
        false => {
            // A silent server still accepts connections if it is suspended. So does a server that
            // has rejoined at its address with a new id, but that is no sign of the old one.
            let has_address = |it| world.address_of(it) == id && world.reaches(own, it);
            let is_gone = has_rejoined(&cluster.members, id)
                && world.bug != Some(PlantedBug::AddressIsServer);
            let listens = (world.frozen.contains(&id) || world.ids().any(has_address)) && !is_gone;
            ServerStatus { id, name: name(id), listens, ..ServerStatus::default() }
        }
    };
    let ids = world.ids().filter(|id| *id == own || cluster.members.contains_key(id));
    let nodes = world.nodes.votes.keys().chain(&world.nodes.removed);
    Facts {
        own_id: own,
        now_us: world.now_ms * 1_000,
        history: world.era_appointments.clone(),
        servers: ids.map(status).collect(),
        nodes: if has_node { world.nodes_of(own).collect() } else { Vec::new() },
        node_names: nodes.map(|id| (*id, name(*id))).collect(),
        has_leader,
        last_pulse: server.last_pulse,
        major: FIRST_MAJOR,
        bindir: String::new(),
        answers: Vec::new(),
        cluster,
    }
}

/// The answer of server `id` to an inquiry. During the faults, it sometimes fails.
pub(super) fn answer(world: &mut World, id: ServerId, inquiry: &Inquiry) -> Findings {
    let fails = world.has_faults && world.one_in(30);
    let mut found = Findings::default();
    let server = world.server(id);
    if fails {
        found.problems.push("I/O error".to_owned());
        return found;
    }
    match inquiry {
        Inquiry::Slots | Inquiry::Upgrade { .. } => {
            let slot = || FoundSlot { name: "feed".to_owned(), is_logical: true, is_active: true };
            found.slots.extend(server.files.has_logical_slot.then(slot));
            found
                .subscriptions
                .extend(server.data.as_ref().and_then(subscription).map(|_| "orders".into()));
        }
        Inquiry::SwitchWal => found.end = server.status.wal.flush_lsn,
        Inquiry::Restore => {}
        Inquiry::Undo(era) => {
            // The database from before the restore or upgrade (the former era) is either still in
            // the data directory, or in a folder beside it.
            if server.persistent.era == era.number {
                let has_database = true;
                found.set_former_database(server.persistent, has_database);
            } else if let Some(folder) = server.era_folders.get(&era.number) {
                found.set_former_database(folder.state, folder.database.is_some());
            }
            found.is_unchanged = world.has_lease(id)
                && (world.is_unchanged(id) || world.bug == Some(PlantedBug::UndoUnchecked));
        }
        Inquiry::WalTails => {
            found.wal_tails = world.wal_tails(id);
            found.uses_pgbackrest = Some(false);
        }
        &Inquiry::ArchiveRest { era, with_last, .. } => {
            found.wal_tails = world.wal_tails(id);
            let archived = world.archive_rest(id, era, with_last);
            found.wal_tails.entry(era).and_modify(|it| it.archived = archived.or(it.archived));
        }
        Inquiry::ArchiveEnd | Inquiry::CatchUp(_) => {
            found.end = world.archived_continuation(id).map(|it| it.end().lsn)
        }
        Inquiry::TakeOverReport => {
            let last_pulse = server.last_pulse;
            let applied = server.node.index;
            let has_leader = world.reaches_log(id);
            found.take_over =
                TakeOverReport { last_pulse, applied, has_leader, ..TakeOverReport::default() };
        }
        Inquiry::Target(to) => {
            // A simulated target is an LSN in decimal. Any other text gets a dummy time.
            found.target = Some((
                to.parse().map(Lsn).map_or(RecoveryTarget::Time(0), RecoveryTarget::Lsn),
                to.clone(),
            ))
        }
        Inquiry::Programs(bindir) => {
            found.major = bindir.parse().expect("a folder has the name of its version")
        }
    }
    found
}

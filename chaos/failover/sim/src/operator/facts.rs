//! What the simulated servers answer.

use pgraft_failover::{ServerId, Target};
use pgraft_run_types::control::Server as Status;
use pgraft_supervisor::Contents;
use pgraft_supervisor::keeper::Condition;
use pgraft_supervisor::operator::{Facts, Findings, Inquiry, Legacy};

use crate::world::{World, subscription};

pub(super) const FIRST_MAJOR: u32 = 17;

pub(super) fn name(id: ServerId) -> String {
    format!("server{id}")
}

pub(super) fn gather(world: &World, own: ServerId) -> Facts {
    let server = world.server(own);
    let has_node = server.transition.is_none();
    let has_leader = has_node && world.has_log(own);
    let state = if has_leader { &world.state } else { &server.node };
    let cluster = state.cluster.as_deref().cloned().unwrap_or_default();
    let status = |id| match world.reaches(own, id) {
        true => Status { id, name: name(id), ..world.server(id).status.clone() },
        false => {
            Status { id, name: name(id), listens: world.frozen.contains(&id), ..Status::default() }
        }
    };
    let ids = world.ids().filter(|id| *id == own || cluster.members.contains_key(id));
    let nodes = world.nodes.votes.keys().chain(&world.nodes.removed);
    Facts {
        own,
        now_us: world.now_ms * 1_000,
        history: world.history.clone(),
        servers: ids.map(status).collect(),
        nodes: world.nodes_of(own).filter(|_| has_node).collect(),
        node_names: nodes.map(|id| (*id, name(*id))).collect(),
        has_leader,
        last_pulse: server.last_pulse,
        programs: (FIRST_MAJOR, String::new()),
        answers: Vec::new(),
        cluster,
    }
}

pub(super) fn answer(world: &mut World, id: ServerId, inquiry: &Inquiry) -> Findings {
    let (fails, mut found) = (world.has_faults && world.one_in(30), Findings::default());
    let server = world.server(id);
    match inquiry {
        _ if fails => found.problems.push("I/O error".to_owned()),
        Inquiry::Slots | Inquiry::Upgrade { .. } => {
            found.slots.extend(server.files.has_slot.then(|| ("feed".to_owned(), true, true)));
            found
                .subscriptions
                .extend(server.data.as_ref().and_then(subscription).map(|_| "orders".into()));
        }
        Inquiry::Archive => found.end = server.status.position,
        Inquiry::Restore => {}
        Inquiry::Undo(era) => {
            let kept = server.shelves.get(&era.number).filter(|it| it.1.is_some()).map(|it| it.0);
            let notes = Some(server.notes).filter(|it| it.era == era.number).or(kept);
            found.has_former = notes.is_some_and(|it| {
                (it.contents, it.condition) == (Contents::Complete, Condition::Usable)
            });
            found.is_unchanged = world.has_lease(id) && world.is_unchanged(id);
        }
        Inquiry::Legacy if server.transition.is_some() => {
            found.problems.push("it joins".to_owned())
        }
        Inquiry::Legacy => {
            let (last_pulse, applied, has_leader) =
                (server.last_pulse, server.node.index, world.has_log(id));
            found.legacy = Legacy { last_pulse, applied, has_leader, ..Legacy::default() };
        }
        Inquiry::Target(to) => {
            found.target = Some((to.parse().map_or(Target::Time(0), Target::Lsn), to.clone()))
        }
        Inquiry::Programs(bindir) => {
            found.major = bindir.parse().expect("a folder has the name of its version")
        }
    }
    found
}

//! Says why no server takes commits, and what the operator can do. A command that can lose commits
//! is named only if the servers that are alive cannot continue. One that refuses or is slow is
//! alive.

use pgraft_failover::{Cluster, Fitness, ServerId, Stage};
use pgraft_run_types::control::{Role, Server as Status};

use super::facts::Facts;

/// Why no server takes commits.
#[derive(Clone, Debug)]
pub struct Advice {
    /// For the status.
    pub text: String,
    /// What the text recommends.
    pub remedy: Remedy,
}

/// What an operator does if the missing servers are gone for good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Nothing.
    Wait,
    /// `resume`.
    Resume,
    /// `force`.
    Force,
    /// `take-over`.
    TakeOver,
    /// `abandon`.
    Abandon,
    /// `--cancel` or `--undo`.
    Undo,
}

/// `None` while a server takes commits.
pub fn advice(facts: &Facts) -> Option<Advice> {
    let (mut remedy, servers) = (Remedy::Wait, &facts.servers);
    let mut text = problem(facts, servers, &mut remedy)?;
    if facts.status(facts.own).replaced {
        (text, remedy) = (facts.status(facts.own).note, Remedy::Wait);
    } else if !facts.has_leader {
        let nodes = Vec::from_iter(facts.nodes.iter().filter(|it| it.votes).map(|it| it.id));
        remedy = Remedy::Wait;
        text = without_majority(facts, servers, &nodes, &mut remedy);
    }
    Some(Advice { text, remedy })
}

fn note(remedy: &mut Remedy, it: Remedy, text: &str) -> String {
    *remedy = it;
    text.to_owned()
}

const NO_MAJORITY: &str = "\
    no primary serves, and this node reaches no majority of the nodes; start the others, or see \
    `pgraft failover abandon` if they are gone for good";
const CUT_OFF: &str = "\
    the site of the primary does not answer; it may still serve behind a failed line. If it is \
    lost, see `pgraft failover take-over`";
const MOVING: &str = "\
    a move between the sites is unfinished; wait for the line. If the old site takes no commits, \
    see `pgraft failover take-over` at the new site";

/// What speaks for a primary that this server cannot ask.
fn sign_of_life(facts: &Facts, servers: &[Status]) -> Option<String> {
    let id = facts.cluster.primary;
    let Status { name, note, listens, .. } =
        servers.iter().find(|it| it.id == id && it.role == Role::Unknown)?;
    let hears = servers.iter().find(|it| it.role == Role::Standby && it.lag_bytes.is_some());
    let sign = hears.map(|it| format!("{} heard from it a moment ago", it.name));
    let sign = sign.or_else(|| listens.then(|| "its gate listens".to_owned()))?;
    Some(format!(
        "{name} may be serving, because {sign}, but from here {note}; try again, or ask for the \
         status on {name}"
    ))
}

/// For a node that knows no leader. `nodes` are those with a vote, if the node has answered.
fn without_majority(
    facts: &Facts,
    servers: &[Status],
    nodes: &[ServerId],
    remedy: &mut Remedy,
) -> String {
    let voting = servers.iter().filter(|it| nodes.is_empty() || nodes.contains(&it.id));
    let answering = voting.clone().filter(|it| it.role != Role::Unknown).count();
    let why = match servers.iter().find(|it| it.listens) {
        _ if let Some(sign) = sign_of_life(facts, servers) => sign,
        Some(Status { name, note, .. }) => format!("{name} runs, but {note}"),
        None if answering * 2 > nodes.len().max(voting.count()) => {
            "enough servers run, so see `pgraft status` and their logs".to_owned()
        }
        None if facts.cluster.sites.moving.is_some() => note(remedy, Remedy::TakeOver, MOVING),
        None if facts.cluster.is_far(facts.own) => return note(remedy, Remedy::TakeOver, CUT_OFF),
        None => return note(remedy, Remedy::Abandon, NO_MAJORITY),
    };
    format!("this node reaches no majority of the nodes; {why}")
}

fn problem(facts: &Facts, servers: &[Status], remedy: &mut Remedy) -> Option<String> {
    if servers.iter().any(|it| it.open && matches!(it.role, Role::Primary | Role::Abandoned)) {
        return None;
    }
    let cluster = &facts.cluster;
    if cluster.epoch == 0 {
        return Some(format!("the cluster is not founded yet; {}", facts.status(facts.own).note));
    }
    let (name, needed) = (facts.name(cluster.primary), cluster.rule.standbys);
    let primary = servers.iter().find(|it| it.id == cluster.primary);
    let note = primary.map_or("", |it| &it.note);
    Some(match primary.map(|it| it.role) {
        _ if matches!(cluster.eras.stage(), Some(Stage::Due | Stage::Closed)) => {
            *remedy = Remedy::Undo;
            "the cluster changes its database; wait, or see `--cancel` and `--undo`".to_owned()
        }
        Some(Role::Released) => format!("{name} is released; found a new cluster to continue"),
        Some(Role::Promoting) if note.is_empty() => format!("{name} is being promoted"),
        Some(Role::Promoting) => format!("{name} is being promoted: {note}"),
        Some(Role::Primary) if !primary.is_some_and(|it| it.lacks_standbys) => {
            format!("{name} is closed: {note}")
        }
        Some(Role::Primary) if needed == 0 => format!("{name} is closed until its standbys answer"),
        Some(Role::Primary) => format!("{name} is closed until {needed} of its standbys answer"),
        _ if let Some(sign) = sign_of_life(facts, servers) => sign,
        Some(Role::Unknown)
            if facts.last_pulse.is_some_and(|it| it.1 < cluster.failover_after_ms.into()) =>
        {
            format!("{name} has not answered in time, but was alive a moment ago; try again")
        }
        Some(Role::Unknown) if cluster.sites.moving.is_some() => {
            *remedy = Remedy::TakeOver;
            format!("{name} does not answer, and {MOVING}")
        }
        _ if cluster.paused && cluster.left(cluster.primary).is_none() => {
            *remedy = Remedy::Resume;
            format!("{name} does not serve, and failover is paused; run `pgraft failover resume`")
        }
        _ => format!("{name} does not serve, and {}", obstacle(facts, cluster, servers, remedy)),
    })
}

/// Why the machine has appointed nobody.
fn obstacle(facts: &Facts, cluster: &Cluster, servers: &[Status], remedy: &mut Remedy) -> String {
    let reached =
        |id| servers.iter().find(|it| it.id == id && (it.role != Role::Unknown || it.listens));
    let (voters, needed) = (&cluster.rule.voters, cluster.rule.standbys);
    let describe = |id: &ServerId| {
        let what = match cluster.left(*id).map(|left| left.fitness) {
            None => "has not stated one",
            Some(Fitness::Fit) => "has stated it",
            Some(Fitness::Unfit) => "has stated it, but is not fit",
            Some(Fitness::Blank) => "is blank",
        };
        let note =
            reached(*id).filter(|it| !it.note.is_empty()).map(|it| format!(" ({})", it.note));
        format!("{} {what}{}", facts.name(*id), note.unwrap_or_default())
    };
    let whose = match needed {
        0 if cluster.sites.replaced.is_some() => {
            "its own position, because it has the most WAL".to_owned()
        }
        0 => "its own position, because it has taken commits alone".to_owned(),
        _ => {
            format!("the positions of {} voters", voters.len() - needed)
        }
    };
    let may_count = |id: &ServerId| reached(*id).is_some_and(|it| !it.blank);
    let are_enough = match needed {
        0 => may_count(&cluster.primary),
        _ => voters.iter().filter(|id| may_count(id)).count() >= voters.len() - needed,
    };
    // A server with complete data is unfit only for a time, or until it is repaired.
    let can_change = |id: ServerId| match cluster.left(id) {
        None => true,
        Some(left) => {
            left.fitness != Fitness::Fit && reached(id).is_some_and(|it| it.complete || it.listens)
        }
    };
    let is_pending = voters.iter().any(|id| may_count(id) && can_change(*id));
    let advice = match are_enough && is_pending {
        true => "enough servers run, so wait, or see their notes",
        false => {
            *remedy = Remedy::Force;
            "start the missing servers, or see `pgraft failover force` and `abandon` if they are \
             gone for good"
        }
    };
    format!(
        "an appointment needs {whose}: {}; {advice}",
        voters.iter().map(describe).collect::<Vec<_>>().join(", ")
    )
}

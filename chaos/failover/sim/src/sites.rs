//! For runs with two sites: says which hosts are at which site, and begins a planned move of the
//! primary and the voters to the other site. The host `LOG` stands for the Raft majority.

use pgraft_failover::{Cluster, Command, Place, ServerId, SiteChange};

use crate::log;
use crate::network::LOG;
use crate::world::{SITE_SERVERS, World};

pub(crate) fn place(id: ServerId) -> Place {
    Place { site: if id < SITE_SERVERS { "east" } else { "west" }.to_owned(), zone: String::new() }
}

/// The hosts at the primary's site, and the others. The log is where most voters are.
pub(crate) fn sides(world: &World) -> (Vec<ServerId>, Vec<ServerId>) {
    let voters = Vec::from_iter(world.cluster().iter().flat_map(|it| it.rule.voters.clone()));
    // Before the bootstrap, server 0 stands for the primary and the voters.
    let primary = place(world.cluster().map_or(0, |it| it.primary));
    // The ids are sorted, and so grouped by site. The middle voter is thus in the majority.
    let middle = place(voters.get(voters.len() / 2).copied().unwrap_or(0));
    let site = |id: ServerId| if id == LOG { middle.clone() } else { place(id) };
    world.ids().chain([LOG]).partition(|id| site(*id) == primary)
}

/// Asks for a move to the site without the primary, and returns the successor.
pub(crate) fn begin_move(world: &mut World) -> Option<ServerId> {
    // Each server must have joined, as a voter or as an asynchronous standby (`copies`).
    let has_roles = |it: &&Cluster| (&it.wanted_voters | &it.copies).len() == world.servers.len();
    let cluster = world.cluster().filter(has_roles)?;
    let far = world.ids().find(|id| cluster.is_at_other_site(*id))?;
    let epoch = cluster.epoch;
    let voters = cluster.voters_at(cluster.site_of(far));
    let successor = world.pick(&Vec::from_iter(voters.iter().copied()));
    log::apply(world, Command::Site(SiteChange::Move { epoch, successor, voters }));
    Some(successor)
}

//! Draws the random commands of the simulated operator, and the faults that only runs with an
//! operator have, such as the loss of a site or an outage of the archive. Each `match` rolls a die.
//! Its ranges are disjoint, and a roll whose guard fails goes to the last arm. The last server is a
//! spare one, which is added later.

use pgraft_failover::{AppointmentReason, Cluster, OperationStage};
use pgraft_run_types::control::Request;
use pgraft_run_types::delay::DelayRequest;
use pgraft_run_types::eras::EraRequest;

use super::facts::{FIRST_MAJOR, name};
use crate::world::{Change, TakeOverRole, WITNESS, World, subscription};

/// Most commands fit the state of the cluster, so that a run gets far.
pub(super) fn draw(world: &mut World) -> Request {
    let cluster = world.cluster().cloned().unwrap_or_default();
    let id = if world.one_in(20) { WITNESS } else { world.draw(0..=world.ids().end - 1) };
    let name = name(id);
    // Whether the operator gives the flag that a risky command asks for.
    let consents = world.one_in(2);
    let site = world.pick(&["east", "east", "west", "west", "north"]).to_owned();
    match world.draw(0..=39) {
        0..=2 => Request::Force { name, lose_commits: consents },
        3..=5 => Request::TakeOver { lose_commits: consents },
        6 if world.one_in(10) => Request::Abandon,
        7 if world.one_in(4) || cluster.members.len() < 3 => Request::Remove(name),
        8 => Request::Reinit(name),
        9..=11 => Request::Move(site),
        12 => Request::Rejoin { names: vec![name], site: None },
        13 => Request::Rejoin { names: Vec::new(), site: Some(site) },
        14..=16 => draw_delay(world, consents),
        // `force` is more frequent for a server that has left its primary and awaits the next.
        20..=27 if cluster.leave_report(id).is_some() => {
            Request::Force { name, lose_commits: consents }
        }
        _ => Request::Era(draw_era(world, &cluster, name, consents)),
    }
}

/// Draws a command for the delayed standby, which is always the server before the spare one.
fn draw_delay(world: &mut World, may_shorten: bool) -> Request {
    let delay = DelayRequest::Delay { ms: world.pick(&[0, 1_000, 2_000]), apply: may_shorten };
    let replay_to_any_target = DelayRequest::To(String::new());
    let order = world.pick(&[
        delay.clone(),
        delay,
        DelayRequest::Hold,
        replay_to_any_target,
        DelayRequest::Resume,
    ]);
    Request::Delay { name: name(world.ids().end - 2), order }
}

/// Draws a command that begins, accepts, undoes or finishes a restore or a major upgrade.
fn draw_era(world: &mut World, cluster: &Cluster, name: String, lose_commits: bool) -> EraRequest {
    let eras = &cluster.eras;
    // These are the flags `--alone` and `--check` (a dry run).
    let alone = world.one_in(3);
    let check = false;
    let was_upgrade = world
        .era_appointments
        .iter()
        .rfind(|it| it.reason != AppointmentReason::Undo)
        .is_some_and(|it| it.reason == AppointmentReason::Upgrade);
    let names_wrong_kind = world.one_in(6);
    let of_upgrade = if names_wrong_kind { !was_upgrade } else { was_upgrade };
    let roll = world.draw(0..=11);
    // While a restored database waits, the operator accepts it instead of beginning another.
    let would_begin = roll <= 4;
    if would_begin && eras.stage() == Some(OperationStage::Ready) {
        return EraRequest::Accept { alone, check, lose_commits };
    }
    match roll {
        0..=2 => {
            let restorable_wal = world.followers.backups.get(&eras.current.number);
            let end = restorable_wal.map_or(1, |it| it.end().lsn.0);
            // The target lies in the second half of the restorable WAL, or just beyond its end.
            let to = world.draw(end.div_ceil(2)..=end + end / 8).to_string();
            EraRequest::Restore { to, on: Some(name), from: None }
        }
        3..=4 => {
            // One upgrade in eight names the present version. A `bindir` is just its version.
            let major = eras.current.major.max(FIRST_MAJOR) + u32::from(!world.one_in(8));
            // A rehearsal first tests whether the new version loads the schema.
            EraRequest::Upgrade { bindir: major.to_string(), alone, check, rehearsal: true }
        }
        5 => EraRequest::Accept { alone, check, lose_commits },
        6..=7 => EraRequest::Undo { of_upgrade, lose_commits, check },
        8..=9 => EraRequest::Cancel { of_upgrade },
        _ => EraRequest::Finish { of_upgrade, lose_commits },
    }
}

/// Sometimes injects a fault, adds the spare server, or sets up logical replication.
pub(super) fn inject_faults(world: &mut World) {
    let Some(cluster) = world.machine.cluster.clone().filter(|it| it.members.len() > 1) else {
        return;
    };
    let any_server = world.draw(0..=world.ids().end - 1);
    let until_ms = world.now_ms + world.draw(0..=20_000);
    let often_primary = world.pick(&[cluster.primary, any_server]);
    let spare = world.ids().end - 1;
    match world.draw(0..=2_999) {
        0..=1 => world.switch_off(often_primary),
        2 => lose_site_or_storage(world, often_primary),
        3..=8 => world.nodes.line_cut_until_ms = until_ms,
        // The archive fails.
        9..=16 => world.followers.outage_until_ms = until_ms,
        // The clients pause.
        17..=24 => world.idle_until_ms = until_ms,
        // A node that has applied nothing has not joined yet. It joins without a vote.
        25..=28 if world.server(spare).node.index == 0 && world.reaches_log(often_primary) => {
            world.trace(format_args!("server {spare} is added"));
            world.nodes.votes.insert(spare, false);
            world.server_mut(spare).is_off = world.nodes.removed.contains(&spare);
        }
        // The server is a primary, and the operator has not replaced it by force.
        29..=228 if world.has_lease(often_primary) && !world.is_deposed(often_primary) => {
            restart_logical_replication(world, often_primary)
        }
        // The nodes keep their majority, but too few servers have the last commits.
        300..=303 => (0..spare)
            .filter(|it| *it != any_server)
            .for_each(|it| world.server_mut(it).loses_disk = true),
        2_800.. if is_founding_after_take_over(world, any_server) => world.switch_off(any_server),
        _ => {}
    }
}

/// Whether this survivor is founding the new Raft cluster that replaces a lost majority.
fn is_founding_after_take_over(world: &World, id: u64) -> bool {
    let Some((_generation, role)) = &world.server(id).transition else { return false };
    matches!(role, TakeOverRole::Founding { .. })
}

fn lose_site_or_storage(world: &mut World, id: u64) {
    let site = world.server(id).site;
    if site.is_empty() {
        lose_storage(world, id);
    } else {
        let lost = Vec::from_iter(world.ids().filter(|it| world.server(*it).site == site));
        lost.into_iter().for_each(|it| world.switch_off(it));
    }
}

/// One computer and all data directories are lost.
fn lose_storage(world: &mut World, lost: u64) {
    world.switch_off(lost);
    world.trace(format_args!("fault: all data directories are emptied"));
    world.servers.iter_mut().for_each(|it| it.loses_disk = true);
}

/// Creates a subscriber or a subscription again, with a new copy of the tables.
fn restart_logical_replication(world: &mut World, primary: u64) {
    if !world.server(primary).files.has_logical_slot {
        world.server_mut(primary).files.has_logical_slot = true;
        world.followers.subscriber = None;
    } else if subscription(world.data(primary)).is_none() {
        world.server_mut(primary).next_change = Some(Change::Subscribe);
    }
}

//! Lists the models of the failover. A [`Scope`] says which faults and commands can happen in a
//! model. Small scopes are searched breadth first, and large ones by random walks. A *canary* has a
//! planted bug, and must violate a given property.
//!
//! The descriptions use these words:
//!
//! - In a *silence*, `failover_after` passes without a heartbeat. Standbys then *leave* the
//!   primary: each closes its *gate* (replication proxy), and sends a *statement* with the end of
//!   its WAL.
//! - A *takeover* is an ordinary failover or switchover. In a *take-over*, the operator lets one
//!   site replace the other. A *move* is a planned change of the site. The *line* links the sites.
//! - The *voters* are the primary and its synchronous standbys. A *copy* is an asynchronous
//!   standby, and a *far* one is at another site. A standby with *fresh* reads must show each
//!   acknowledged commit.
//! - A *restored server* has an older disk; `restores` counts such faults. A restore of the cluster
//!   (*set-back*) or a major upgrade begins a new *era*, with another database. The *seal* is the
//!   old primary's report that it has stopped for that.
//! - The *founder* is the first primary. A *release* makes the primary an ordinary server.
//! - *Progress* means that the cluster recovers from each state when the faults end.

use pgraft_failover::Command::{Enlist, MakeCopy, MakeVoter, Pause, Prefer, Register, Switch};
use pgraft_failover::{Epoch, Member};

use super::eras;
use super::planted_bug::PlantedBug::{self, *};
use super::properties::Event::{self, *};
use super::properties::{
    CONFIRMED, COVERED, CUT, FRESH, Failover, NO_LOSS, NO_STALE_READ, NO_VANISHING, ONE_CONTENT,
    ONE_ERA, ONE_SITE, PROGRESS, TABLES,
};
use super::world::{Budget, FAILOVER_AFTER_MS, Scope, Sites};
use crate::bounds::Bounds;
use crate::report::Expected;
use crate::search::{ListedModel, listed};

/// Models whose properties must hold. Each line has the name, the description, the bounds, the
/// scope and the events that must happen.
/// The bounds are `everything(servers)`, `to_depth(servers, actions)` or `walks(servers, actions
/// per walk, states in all, seed)`.
macro_rules! holding {
    ($($name:literal, $about:literal, $bounds:expr, $scope:expr, $events:expr;)*) => {
        vec![$(listed!(concat!("failover-", $name), $about, $bounds, Expected::Holds, |bounds| {
            Failover { scope: $scope(size(bounds)), events: Vec::<Event>::from($events) }
        })),*]
    };
}

/// Canaries. Each line has the name, the description, the bug, the property that it must violate,
/// and the scope, which is searched breadth first with three servers unless bounds follow.
macro_rules! canaries {
    ($(
        $name:literal, $about:literal, $bug:ident, $property:ident, $scope:expr $(, $bounds:expr)?;
    )*) => {
        vec![$(listed!(
            concat!("failover-canary-", $name),
            $about,
            // The first element is the given bounds, or else the default.
            [$($bounds,)? Bounds::everything(3)][0].clone(),
            Expected::Refuted($property),
            |bounds| planted($bug, $scope(size(bounds)))
        )),*]
    };
}

/// The number of servers.
fn size(bounds: &Bounds) -> u64 {
    bounds.size.clamp(2, 7) as u64
}

fn planted(bug: PlantedBug, scope: Scope) -> Failover {
    Failover { scope: Scope { bug: Some(bug), ..scope }, events: Vec::new() }
}

/// All models of the failover.
pub fn models() -> Vec<ListedModel> {
    let holding = holding! {
        "silence", "a commit, and a primary that is silent once",
            Bounds::everything(3), silence, [Takeover, Rewind];
        "restart", "a commit, and a restart of any server; also progress",
            Bounds::everything(3), restart, [Takeover];
        "restart-two", "the same with two voters",
            Bounds::everything(2), restart, [Alone];
        "restore", "a commit, a silence, and a server with an older or empty disk",
            Bounds::to_depth(3, 8), restore, [];
        "two", "two voters: two commits and two silences",
            Bounds::everything(2), two, [Takeover, Rewind, Alone];
        "replace", "a copy replaces a voter, with a commit and a silence",
            Bounds::to_depth(4, 6), replace, [RuleChanged];
        "switch", "a commit, a third server that enlists, and a switchover",
            Bounds::to_depth(3, 13), switch, [Takeover, RuleChanged];
        "release", "a commit, and a release of the primary that races with a takeover",
            Bounds::everything(3), release, [Takeover, Released];
        "founding", "the first start, with a restart or a lost disk; also progress",
            Bounds::to_depth(3, 11), founding, [Founded];
        "fork", "a silence after two takeovers that no standby has confirmed",
            Bounds::everything(3), forked, [Takeover, Rewind];
        "fresh", "a standby with fresh reads, a commit, and a silence",
            Bounds::to_depth(3, 10), fresh_silence, [];
        "fresh-restart", "the same with a restart",
            Bounds::everything(3), fresh_restart, [];
        "fresh-switch", "the same with a switchover",
            Bounds::to_depth(3, 16), fresh_switch, [Takeover];
        "fresh-copy", "a copy with fresh reads beside two voters, a commit, and a silence",
            Bounds::to_depth(3, 12), fresh_copy, [Takeover];
        "fresh-index", "a copy that reads without a lease, and a takeover that it does not notice",
            Bounds::everything(3), index, [Takeover];
        "fresh-walks", "fresh reads on five servers, with all faults and changes of the roles",
            Bounds::walks(5, 200, 20_000, 1), all_fresh, [Takeover];
        "walks", "all faults again and again: random walks",
            Bounds::walks(3, 500, 100_000, 1), everything, [Takeover, Rewind];
        "walks-two", "the same with two voters",
            Bounds::walks(2, 500, 50_000, 1), everything, [Takeover, Rewind, Alone];
        "walks-five", "the same with five servers, whose roles change",
            Bounds::walks(5, 500, 30_000, 1), changing, [Takeover, RuleChanged];
        "progress", "the cluster recovers from every state of random walks",
            Bounds::walks(3, 500, 10_000, 1), progress, [Takeover];
        "progress-two", "progress with two voters",
            Bounds::walks(2, 500, 10_000, 1), progress, [Takeover, Alone];
        "progress-five", "progress with five servers, whose roles change and disks are lost",
            Bounds::walks(5, 500, 5_000, 1), changing_progress, [Takeover];
    };
    let canaries = canaries! {
        "ticket", "a late statement takes effect", TicketIgnored, NO_LOSS, silence;
        "blank", "a restored server counts", NeverBlank, NO_LOSS, restore;
        "continues", "a restored primary stays the primary", PrimaryContinues, NO_LOSS, restore;
        "founder", "a founder with an empty disk founds again", FoundedAgain, NO_LOSS, wipe;
        "rule", "a voter is removed at once", RuleChangedAtOnce, NO_LOSS, shrink;
        "read", "the position is read before the gate closes", ReadBeforeClosing, NO_LOSS, silence;
        "second", "the second best is appointed", SecondBest, NO_LOSS, silence;
        "few", "one voter too few has left", TooFewLeft, NO_LOSS, silence;
        "timeline", "PostgreSQL chooses the timeline", OwnTimeline, ONE_CONTENT, two_silences;
        "checkpoint", "no checkpoint before a rewind", NoCheckpoint, PROGRESS, recovering;
        "cancel", "a client can cancel the wait of its commit", CancelAllowed, NO_LOSS, silence;
        "lease", "the lease is longer than the silence", LongLease, NO_STALE_READ, silence;
        "open", "a server admits clients at its start", OpenAtStart, NO_STALE_READ, restart;
        "follow", "a standby opens as soon as it follows", OpenWhenFollowing, NO_VANISHING, forked;
        "replay", "flushed WAL counts as replayed", ReplayAssumed, FRESH, fresh_restart;
        "loan", "a restart forgets the read leases", LoanForgotten, FRESH, fresh_restart;
        "resign", "a primary resigns during a read lease", ResignedWithLoan, FRESH, fresh_switch;
        "index", "a deposed primary gives a read index", IndexWithoutLease, COVERED, index;
        "copy", "a fresh copy gets WAL before the quorum", CopyAhead, NO_VANISHING, fresh_copy;
    };
    [holding, canaries, damage_models(), era_models(), site_models()].concat()
}

fn damage_models() -> Vec<ListedModel> {
    let holding = holding! {
        "damage", "a commit, a silence, and a server with a damaged record",
            Bounds::to_depth(3, 8), damage, [];
        "damage-walks", "damaged records among the other faults; also progress",
            Bounds::walks(3, 300, 10_000, 1), damage_walks, [Takeover];
    };
    let canaries = canaries! {
        "damage", "a damaged record ends the WAL", DamageIsEnd, NO_LOSS, damage;
        "tables", "a damaged server keeps its tables", TablesKept, TABLES, damage_walks,
            Bounds::walks(3, 300, 200_000, 1);
        "note", "a position from before a power cut counts", OldNoteTrusted, NO_LOSS, damage;
    };
    [holding, canaries].concat()
}

fn era_models() -> Vec<ListedModel> {
    let holding = holding! {
        "upgrade", "a commit, and a major upgrade that races with a restart or is given up",
            Bounds::to_depth(3, 11), upgrade, [];
        "upgrade-walks", "a major upgrade with all faults but lost disks; also progress",
            Bounds::walks(3, 200, 8_000, 1), upgrade_walks, [NewEra, Undone];
        "upgrade-two", "the same with two voters",
            Bounds::walks(2, 200, 8_000, 2), upgrade_walks, [NewEra, Undone];
        "set-back", "a commit, a silence, and a restore of the cluster",
            Bounds::to_depth(3, 8), set_back, [];
        "set-back-walks", "a restore and its undoing, with many faults; also progress",
            Bounds::walks(3, 300, 30_000, 1), set_back_walks, [NewEra, Undone];
        "set-back-broken", "a restore while servers cannot start; also progress",
            Bounds::walks(3, 150, 8_000, 1), broken_walks, [LeftBroken];
        "set-back-again", "an undo is taken back, with the same faults; also progress",
            Bounds::walks(3, 200, 8_000, 1), taken_back, [NewEra, LeftBroken];
    };
    let canaries = canaries! {
        "seal", "the primary goes on after its seal", SealBeforeStop, ONE_ERA, upgrade;
        "linked", "files that the new version has used count", LinkedFilesCount, NO_LOSS, upgrade;
        "alone", "a new era opens without a standby", FounderOpensAlone, ONE_ERA, upgrade;
        "broken", "a server that cannot start leaves at once", BrokenLeavesAtOnce, ONE_ERA, broken;
    };
    [holding, canaries].concat()
}

fn site_models() -> Vec<ListedModel> {
    let walks = |servers, states| Bounds::walks(servers, 300, states, 1);
    let holding = holding! {
        "far", "a copy at another site, a commit, and a silence",
            Bounds::to_depth(3, 10), far, [Takeover];
        "far-switch", "a switchover in no time, while the line to that copy is cut",
            Bounds::to_depth(3, 16), far_switch, [Takeover];
        "far-walks", "two far copies, and all faults but lost disks; also a lasting cut",
            walks(5, 1_000), far_walks, [Takeover];
        "move", "planned moves between two sites with these faults; also a lasting cut",
            Bounds::walks(6, 300, 2_000, 3), moving_calmly, [MovedBack, Stranded];
        "move-faults", "the same with more faults",
            walks(6, 1_500), moving, [];
        "move-two", "the same with two servers at each site",
            walks(4, 2_000), moving, [];
        "take-over", "a take-over at any moment, while the replaced site goes on and rejoins",
            walks(6, 2_000), taking_over, [Rejoined];
        "take-over-walks", "more of these walks, without the check of progress",
            walks(6, 6_000), taking_over_safely, [Rejoined];
        "take-over-late", "the replaced site has used more timelines than were skipped",
            walks(6, 2_000), exceeding_gap, [Rejoined];
    };
    // With these seeds, an early walk finds the bug.
    let long = |seed| Bounds::walks(6, 300, 200_000, seed);
    let canaries = canaries! {
        "far", "a copy gets WAL before the quorum", CopyAhead, CONFIRMED, far;
        "votes", "the nodes of far copies vote", FarNodesVote, CUT, far_cut, Bounds::everything(4);
        "move", "a move is only a switchover", MoveForgotten, ONE_SITE, moving, long(1);
        "gap", "a take-over skips no timelines", NoGap, ONE_CONTENT, taking_over_safely, long(1);
        "furthest", "a take-over does not wait for the furthest copy",
            FurthestNotAwaited, NO_LOSS, taking_over_safely, long(11);
        "rival", "a server rejoins with a rival timeline",
            RivalTimelineKept, ONE_SITE, exceeding_gap, long(1);
    };
    [holding, canaries].concat()
}

/// The first site has the larger half of the servers.
fn at_sites(sites: Sites, scope: Scope) -> Scope {
    Scope { voters: scope.servers.div_ceil(2), sites: Some(sites), ..scope }
}

fn far(servers: u64) -> Scope {
    at_sites(Sites::default(), silence(servers))
}

/// With sites, the check of progress includes a lasting cut of the line, the network between them.
fn far_cut(servers: u64) -> Scope {
    Scope { checks_progress: true, ..far(servers) }
}

fn far_switch(servers: u64) -> Scope {
    let orders = vec![Switch { epoch: Epoch(1), to: Some(1) }];
    let sites = Sites { begins_cut: true, ..Sites::default() };
    at_sites(sites, Scope { orders, ..scope(servers, Budget { commits: 1, ..NOTHING }) })
}

fn far_walks(servers: u64) -> Scope {
    let orders = vec![Switch { epoch: Epoch(1), to: Some(1) }];
    at_sites(Sites::default(), Scope { orders, ..progress(servers) })
}

fn moving(servers: u64) -> Scope {
    let sites = Sites { moves: true, ..Sites::default() };
    at_sites(sites, Scope { orders: Vec::new(), ..progress(servers) })
}

fn moving_calmly(servers: u64) -> Scope {
    at_sites(Sites { moves: true, is_calm: true, ..Sites::default() }, moving(servers))
}

fn taking_over(servers: u64) -> Scope {
    at_sites(Sites { moves: true, takes_over: true, ..Sites::default() }, moving(servers))
}

/// Checks only the safety properties, and not progress.
fn taking_over_safely(servers: u64) -> Scope {
    Scope { checks_progress: false, ..taking_over(servers) }
}

/// A take-over skips a gap of timeline numbers. Here the replaced site uses more than those.
fn exceeding_gap(servers: u64) -> Scope {
    at_sites(
        Sites { takes_over: true, exceeds_gap: true, is_calm: true, ..Sites::default() },
        moving(servers),
    )
}

fn upgrade(servers: u64) -> Scope {
    Scope { operation: eras::upgrade(), ..scope(servers, Budget { commits: 1, ..NOTHING }) }
}

fn upgrade_walks(servers: u64) -> Scope {
    Scope { operation: eras::upgrade(), orders: Vec::new(), ..progress(servers) }
}

/// A restore of the whole cluster. In contrast, [`restore`] sets back the disk of one server.
fn set_back(servers: u64) -> Scope {
    Scope { operation: eras::restore(), ..silence(servers) }
}

fn set_back_walks(servers: u64) -> Scope {
    Scope { operation: eras::restore(), orders: vec![eras::undo(); 3], ..progress(servers) }
}

/// Servers become unable to start during a restore. Each such breakdown uses up one of `restarts`.
fn broken(servers: u64) -> Scope {
    Scope {
        operation: eras::restore(),
        breaks: true,
        ..scope(servers, Budget { restarts: 2, ..NOTHING })
    }
}

fn broken_walks(servers: u64) -> Scope {
    Scope { breaks: true, ..set_back_walks(servers) }
}

/// Begins just after the undo of a restore. The operator then undoes that undo.
fn taken_back(servers: u64) -> Scope {
    Scope { begins_undone: true, orders: vec![eras::take_back()], ..broken_walks(servers) }
}

/// A budget without commits and faults.
const NOTHING: Budget = Budget { commits: 0, silences: 0, restarts: 0, restores: 0 };

/// A running cluster in which all servers are voters, and no operator acts.
/// Server 0 is the primary of epoch 1. Other scopes add `orders`, the operator's commands in their
/// order, or lower `voters`, which makes the last servers copies.
fn scope(servers: u64, budget: Budget) -> Scope {
    Scope {
        servers,
        voters: servers,
        from_empty: false,
        begins_forked: false,
        budget,
        orders: Vec::new(),
        operation: Vec::new(),
        begins_undone: false,
        breaks: false,
        damages: false,
        is_walk: false,
        releases: false,
        readers: Vec::new(),
        declines_lease: false,
        sites: None,
        checks_progress: false,
        bug: None,
    }
}

fn silence(servers: u64) -> Scope {
    scope(servers, Budget { commits: 1, silences: 1, ..NOTHING })
}

/// The fork needs exactly three servers.
fn forked(_servers: u64) -> Scope {
    Scope { begins_forked: true, ..silence(3) }
}

fn two_silences(servers: u64) -> Scope {
    scope(servers, Budget { silences: 2, ..NOTHING })
}

fn restart(servers: u64) -> Scope {
    Scope {
        orders: vec![Prefer(Some(1))],
        checks_progress: true,
        ..scope(servers, Budget { commits: 1, restarts: 1, ..NOTHING })
    }
}

/// One server gets an older or an empty disk.
fn restore(servers: u64) -> Scope {
    scope(servers, Budget { commits: 1, silences: 1, restores: 1, ..NOTHING })
}

fn damage(servers: u64) -> Scope {
    Scope { damages: true, ..restore(servers) }
}

fn damage_walks(servers: u64) -> Scope {
    Scope { damages: true, checks_progress: true, ..everything(servers) }
}

fn wipe(servers: u64) -> Scope {
    scope(servers, Budget { restores: 1, ..NOTHING })
}

fn two(servers: u64) -> Scope {
    scope(servers, Budget { commits: 2, silences: 2, ..NOTHING })
}

fn recovering(servers: u64) -> Scope {
    Scope { checks_progress: true, ..silence(servers) }
}

fn shrink(servers: u64) -> Scope {
    Scope { orders: vec![MakeCopy(1)], ..silence(servers) }
}

fn replace(servers: u64) -> Scope {
    let orders = vec![MakeVoter(servers - 1), MakeCopy(1)];
    Scope { voters: servers - 1, orders, ..silence(servers) }
}

/// The last server joins and asks to become a voter (`Enlist`), and a switchover follows.
fn switch(servers: u64) -> Scope {
    let last = servers - 1;
    let failover_after_ms = FAILOVER_AFTER_MS;
    let member = Member { name: String::new(), gate: String::new(), failover_after_ms };
    let orders =
        vec![Register(last, member), Enlist(last), Switch { epoch: Epoch(1), to: Some(1) }];
    Scope { voters: last, orders, ..scope(servers, Budget { commits: 1, ..NOTHING }) }
}

fn release(servers: u64) -> Scope {
    Scope { releases: true, ..scope(servers, Budget { commits: 1, ..NOTHING }) }
}

fn fresh(scope: Scope) -> Scope {
    Scope { readers: vec![scope.servers - 1], ..scope }
}

fn fresh_silence(servers: u64) -> Scope {
    fresh(silence(servers))
}

fn fresh_restart(servers: u64) -> Scope {
    fresh(scope(servers, Budget { commits: 1, restarts: 1, ..NOTHING }))
}

/// The reader is a copy, so the others can appoint without it.
fn fresh_switch(servers: u64) -> Scope {
    let orders = vec![Switch { epoch: Epoch(1), to: Some(1) }];
    Scope { voters: servers - 1, orders, ..fresh(scope(servers, Budget { commits: 1, ..NOTHING })) }
}

fn fresh_copy(servers: u64) -> Scope {
    Scope { voters: servers - 1, ..fresh(silence(servers)) }
}

/// The reader takes no lease, and asks the primary how far it must replay: the read index.
fn index(servers: u64) -> Scope {
    Scope {
        voters: servers - 1,
        declines_lease: true,
        ..fresh(scope(servers, Budget { silences: 1, ..NOTHING }))
    }
}

fn all_fresh(servers: u64) -> Scope {
    Scope { readers: (0..servers).collect(), ..changing(servers) }
}

fn founding(servers: u64) -> Scope {
    Scope {
        from_empty: true,
        checks_progress: true,
        ..scope(servers, Budget { commits: 1, restarts: 1, restores: 1, ..NOTHING })
    }
}

/// Random walks with all kinds of faults. It is unrelated to `Bounds::everything`, which asks for
/// an exhaustive search.
fn everything(servers: u64) -> Scope {
    let orders = vec![Prefer(Some(1)), Pause(true), Pause(false)];
    Scope {
        is_walk: true,
        orders,
        ..scope(servers, Budget { commits: 100, silences: 100, restarts: 100, restores: 3 })
    }
}

fn changing(servers: u64) -> Scope {
    let last = servers - 1;
    let orders = vec![MakeVoter(last), MakeCopy(1), MakeCopy(2), MakeVoter(1), MakeCopy(last)];
    Scope { voters: last, orders, ..everything(servers) }
}

/// No disk is lost, so the cluster never needs an operator.
fn progress(servers: u64) -> Scope {
    let Scope { budget, .. } = everything(servers);
    Scope { checks_progress: true, budget: Budget { restores: 0, ..budget }, ..everything(servers) }
}

fn changing_progress(servers: u64) -> Scope {
    Scope { checks_progress: true, ..changing(servers) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(canaries: bool) {
        for model in models().iter().filter(|model| model.name.contains("canary") == canaries) {
            model.assert_expected_result();
        }
    }

    #[test]
    fn the_protocol_is_safe_and_recovers() {
        check(false);
    }

    #[test]
    fn canary_every_planted_bug_is_found() {
        check(true);
    }
}

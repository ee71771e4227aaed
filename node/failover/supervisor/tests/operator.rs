//! Tests single decisions in the plans of the operator's commands, and the advice in the status.
//! Each test builds the facts about a cluster, and looks for fragments of the resulting message.
//! The simulation checks these decisions together, but only with one version of pgraft.
//!
//! An *era* is one database of the cluster. A restore or a major upgrade begins the next; `undo`
//! returns to the former database, and `finish` deletes it. In a *take-over*, the surviving servers
//! form a new Raft cluster, and *close* (stop) the others. With `abandon`, one server leaves the
//! cluster to run alone. A *voter* counts for commits, and a *copy* is an asynchronous standby.

#![allow(clippy::unwrap_used, reason = "a wrong request fails the test")]

use pgraft_failover::{
    Appointment, Epoch, Era, EraInfo, Fitness, FormerEra, LeaveReport, Lsn, Member, Operation,
    OperationKind, OperationStage, Place, Position, QuorumRule, RecoveryTarget, Timeline, WalTail,
};
use pgraft_run_types::control::Request;
use pgraft_run_types::status::{DefectKind, EraStatus, Role, ServerStatus};
use pgraft_supervisor::operator::{
    Facts, Findings, FoundSlot, Goal, GoalWatch, Inquiry, LastPulse, NoPlan, Remedy, advice,
    advice_for_nodes, plan, successor, switchover_text,
};
use pgraft_supervisor::pool::PrimaryTime;
use pgraft_supervisor::votes::RaftMember;
use serde_json::json;

const END: Position = Position { timeline: Timeline(2), lsn: Lsn(0x80) };
const UNDO: &str =
    r#"{"era": {"undo": {"of_upgrade": true, "lose_commits": false, "check": false}}}"#;
const ACCEPT: &str = r#"{"era": {"accept": {"alone": false, "check": false}}}"#;
const FINISH: &str = r#"{"era": {"finish": {"of_upgrade": true}}}"#;
const FORCE: &str = r#"{"force": {"name": "n1", "lose_commits": false}}"#;
const TAKE_OVER: &str = r#"{"take_over": {"lose_commits": true}}"#;

/// A cluster after an upgrade. n0 is the primary, n1 gets the commands, and n3 is an asynchronous
/// standby at another site.
fn facts() -> Facts {
    let mut facts = Facts { own_id: 1, has_leader: true, ..Facts::default() };
    let it = &mut facts.cluster;
    let rule = QuorumRule::majority([0, 1, 2].into());
    it.epoch = Epoch(1);
    it.timeline = Timeline(2);
    it.copies = [3].into();
    it.wanted_voters = rule.voters.clone();
    it.rule = rule.clone();
    // The upgrade has led from era 0, which is kept for an undo, to era 9. `is_linked` says that
    // `pg_upgrade --link` has used up n0's old files. "shelves" are the eras on a server's record.
    it.eras.current.number = Era(9);
    it.eras.last_operation = Era(9);
    it.eras.kept = [Era(0)].into();
    it.eras.former =
        Some(FormerEra { era: EraInfo::default(), system: 0, primary: 0, rule, is_linked: true });
    facts.history.push(Appointment { reason: "upgrade".into(), ..Appointment::default() });
    for (id, site) in (0..).zip(["east", "east", "east", "west"]) {
        let name = format!("n{id}");
        let status = serde_json::json!({
            "id": id, "name": name, "role": if id == 0 { "primary" } else { "standby" },
            "running": true, "open": true, "fit": true, "complete": true, "consistent": true,
            "timeline": END.timeline, "position": END.lsn, "era": 9, "shelves": [0],
        });
        facts.servers.push(serde_json::from_value(status).unwrap());
        it.members.insert(id, Member { name, gate: format!("n{id}:1"), failover_after_ms: 1_000 });
        it.sites.places.insert(id, Place { site: site.into(), zone: String::new() });
    }
    facts
}

/// Makes these servers silent: their status has only an id and a name.
fn without(mut facts: Facts, lost: &[usize]) -> Facts {
    for at in lost {
        let ServerStatus { id, name, .. } = facts.servers[*at].clone();
        facts.servers[*at] = ServerStatus { id, name, ..ServerStatus::default() };
    }
    facts
}

/// n1 has restored a database, which waits for the operator to accept it.
fn with_ready_restore() -> Facts {
    let mut facts = facts();
    let kind = OperationKind::Restore { target: RecoveryTarget::Lsn(Lsn(1)), from: None };
    let ((era, is_alone, report, objectors), stage) = (Default::default(), OperationStage::Ready);
    facts.cluster.eras.operation =
        Some(Operation { era, kind, server: 1, is_alone, stage, report, objectors });
    facts
}

/// Plans the request, and asserts that its message has all the words. `refused`, or `planned`
/// and the steps, are appended to it. If the plan first asks a server, `answer` gets the id and the
/// question, and fills in that server's findings.
#[track_caller]
fn assert_plan(
    mut facts: Facts,
    request: &str,
    answer: impl Fn(u64, &Inquiry, &mut Findings),
    words: &[&str],
) {
    let request: Request = serde_json::from_str(request).unwrap();
    let said = loop {
        match plan(&request, None, &facts) {
            Ok(plan) => break format!("{} planned {:?}", plan.message(), plan.steps),
            Err(NoPlan::Refused(it)) => break it.text + " refused",
            Err(NoPlan::Ask(ids, inquiry)) => {
                let mut found = Findings::default();
                answer(ids[0], &inquiry, &mut found);
                facts.answers.push((ids[0], inquiry, found));
            }
        }
    };
    assert!(words.iter().all(|it| said.contains(it)), "expected {words:?} in: {said}");
}

fn no_findings(_: u64, _: &Inquiry, _: &mut Findings) {}

#[test]
fn the_undo_of_an_upgrade_loses_commits_only_with_the_flag() {
    // This sets `lose_commits`. `is_unchanged` says that no client has written since the upgrade.
    let with_flag = UNDO.replacen("false", "true", 1);
    for (request, is_unchanged, words) in [
        (UNDO, true, ["planned", "none is lost"]),
        (UNDO, false, ["refused", "--lose-commits"]),
        (&with_flag, true, ["planned", "lost: all commits since the upgrade"]),
    ] {
        assert_plan(
            facts(),
            request,
            |_, _, it| (it.has_former, it.is_unchanged) = (true, is_unchanged),
            &words,
        );
    }
}

/// Only n1 has the former database, up to `END`: n2 is silent, and `pg_upgrade --link` has used up
/// that of n0, which had ended at `lsn`. If n1 is behind that, the refusal names the other two.
#[test]
fn one_standby_is_enough_for_an_undo_if_it_has_all_wal_of_the_linked_primary() {
    for (lsn, words) in [(END.lsn, "planned"), (END.lsn + 1, "former database: n0, n2 refused")] {
        let answer = |id, _: &Inquiry, it: &mut Findings| {
            let end = if id == 0 { Position { lsn, ..END } } else { END };
            (it.has_former, it.former_end, it.is_unchanged) = (id > 0, Some(end), true);
        };
        assert_plan(without(facts(), &[2]), UNDO, answer, &[words]);
    }
}

/// With `of_upgrade` false, a request comes from `restore`, and otherwise from `upgrade`.
#[test]
fn a_flag_of_the_other_command_names_the_right_one() {
    assert_plan(
        facts(),
        &UNDO.replace("true", "false"),
        no_findings,
        &["refused", "upgrade --undo"],
    );
    assert_plan(
        facts(),
        &FINISH.replace("true", "false"),
        no_findings,
        &["refused", "upgrade --finish"],
    );
    assert_plan(
        with_ready_restore(),
        &FINISH.replace("finish", "cancel"),
        no_findings,
        &["refused", "restore --cancel"],
    );
}

/// Two of the three voters can accept a restore; absent servers get the database when they return.
/// n1 by itself needs `--alone`, and is even then refused, because n0 may still take commits.
#[test]
fn a_restore_needs_only_enough_servers() {
    let alone = ACCEPT.replacen("false", "true", 1);
    assert_plan(
        without(with_ready_restore(), &[0, 3]),
        ACCEPT,
        no_findings,
        &["planned", "they return: n0, n3"],
    );
    assert_plan(
        without(with_ready_restore(), &[0, 2]),
        ACCEPT,
        no_findings,
        &["refused", "--alone"],
    );
    assert_plan(
        without(with_ready_restore(), &[0, 2]),
        &alone,
        no_findings,
        &["refused", "n0 can still take commits"],
    );
    let mut on_copy = with_ready_restore();
    on_copy.cluster.copies.insert(1);
    assert_plan(on_copy, ACCEPT, no_findings, &["refused", "is a copy"]);
}

/// `--finish` deletes era 0, so its WAL must be archived first. n0 has the most of it, and the
/// archive stays at 0/40. `with_last` asks for the unfinished last segment, too.
#[test]
fn only_the_furthest_server_archives_an_unfinished_file() {
    let answer = |id, inquiry: &Inquiry, it: &mut Findings| {
        let end = Position { lsn: END.lsn - id, ..END };
        it.wal_tails.insert(Era(0), WalTail { end, archived: Some(Lsn(0x40)), is_whole: true });
        if let Inquiry::ArchiveRest { with_last, .. } = inquiry {
            assert_eq!(*with_last, id == 0);
        }
    };
    assert_plan(facts(), FINISH, answer, &["refused", "lacks the WAL from 0/40 to 0/80"]);
    assert_plan(
        // n0 archives, but nobody reports where era 0 ends, so the archive "can lack" its last WAL.
        without(facts(), &[1, 2, 3]),
        FINISH,
        |_, _, it| it.uses_pgbackrest = Some(false),
        &["refused", "can lack"],
    );
}

#[test]
fn an_upgrade_ends_when_the_standbys_have_the_slots() {
    let mut facts = facts();
    let mut watch = GoalWatch::new(Goal::Era { operation: Era(9), era: Era(9) });
    for at in 0..4 {
        facts.servers[at].slots.physical.push("barman".into());
        assert_eq!(watch.check(&facts, 0).is_running, at < 3);
    }
}

#[test]
fn a_readmitted_server_has_caught_up_only_on_the_timeline_of_the_primary() {
    let mut facts = facts();
    let mut watch = GoalWatch::new(Goal::Rejoined([3].into()));
    for (timeline, words) in [(END.timeline - 1, "goes on joining"), (END.timeline, "caught up")] {
        facts.servers[3].wal.timeline = Some(timeline);
        let progress = watch.check(&facts, 0);
        assert!(progress.lines[0].contains(words), "{:?}", progress.lines);
        assert_eq!(progress.is_running, timeline < END.timeline);
    }
}

#[test]
fn the_messages_fit_a_cluster_that_has_lost_all_its_databases() {
    let mut facts = facts();
    for it in &mut facts.servers {
        let ServerStatus { id, name, eras: EraStatus { current: era, recorded, .. }, .. } =
            it.clone();
        *it = ServerStatus {
            id,
            name,
            eras: EraStatus { current: era, recorded, ..EraStatus::default() },
            ..ServerStatus::default()
        };
        (it.role, it.health.blank) = (Role::Waiting, true);
    }
    let text = advice(&facts).unwrap().text;
    assert!(text.contains("all servers run") && text.contains("restore --to"), "{text}");
    let text = advice(&without(facts.clone(), &[2])).unwrap().text;
    assert!(text.contains("start the missing servers"), "{text}");
    let answer = |_, _: &Inquiry, it: &mut Findings| {
        it.target = Some((RecoveryTarget::Lsn(Lsn(1)), "T".into()))
    };
    assert_plan(
        facts,
        r#"{"era": {"restore": {"to": "T"}}}"#,
        answer,
        &["restoring to T on n1 planned"],
    );
}

#[test]
fn older_releases_are_named() {
    let mut old = without(with_ready_restore(), &[0]);
    // n2 reports no era, as up to release 1.1.0, and the failover state machine is older than 1.3.
    (old.servers[2].eras.current, old.cluster.discards.is_unsupported) = (None, true);
    // A forced promotion needs a server that has *left*: it has reported the end of its WAL. The
    // plan then tells the operator to drop the logical slots by hand, until n0 and n2 are upgraded.
    old.cluster.servers.entry(1).or_default().left =
        Some(LeaveReport { position: END, fitness: Fitness::Fit, run: 1 });
    assert_plan(
        old.clone(),
        FORCE,
        no_findings,
        &["drop all logical slots", "upgrade of pgraft on n0, n2"],
    );
    assert_plan(without(old.clone(), &[2]), ACCEPT, no_findings, &["refused", "older pgraft"]);
    // Now n2 lacks the list of eras, too, and the machine is older than 1.2, which added sites.
    (old.servers[2].eras.recorded, old.cluster.sites.is_unsupported) = (None, true);
    let delay = r#"{"delay": {"name": "n3", "order": {"delay": {"ms": 9, "apply": false}}}}"#;
    for request in [ACCEPT, TAKE_OVER, delay] {
        assert_plan(old.clone(), request, no_findings, &["refused", "older pgraft"]);
    }
    assert_plan(old, r#"{"move": "west"}"#, no_findings, &["refused", "present release"]);
}

#[test]
fn rare_states_are_refused_with_their_remedy() {
    let mut it = facts();
    let to_west = r#"{"move": " West"}"#;
    it.servers[3].wal.lag_bytes = Some(40 << 20);
    assert_plan(it.clone(), to_west, no_findings, &["refused", "n3 is still 40 MB behind"]);
    it.cluster.sites.places.remove(&2);
    assert_plan(it.clone(), to_west, no_findings, &["refused", "n2 has no site"]);
    it.servers[1].role = Role::Released;
    assert_plan(it, r#""abandon""#, no_findings, &["refused", "is released"]);
    assert_plan(
        without(facts(), &[0, 2]),
        TAKE_OVER,
        no_findings,
        &["refused", "no node", "abandon"],
    );
    assert_plan(facts(), r#""pause""#, no_findings, &["refused", "no plan"]);
}

/// With `archive_mode = always`, each server archives for itself. n2 has only reached 0/40 in era
/// 0, and fails to archive the rest, so `--finish` must not delete that database.
#[test]
fn each_server_that_archives_as_a_standby_must_get_rid_of_its_backlog() {
    let answer = |id, inquiry: &Inquiry, it: &mut Findings| {
        let archived = Some(if id == 2 { Lsn(0x40) } else { END.lsn });
        (it.archives_always, it.wal_tails) =
            (true, [(Era(0), WalTail { end: END, archived, is_whole: true })].into());
        it.problems.extend(
            matches!(inquiry, Inquiry::ArchiveRest { from: Lsn(0x40), .. })
                .then(|| "it is full".into()),
        );
    };
    assert_plan(facts(), FINISH, answer, &["refused", "on n2: it is full"]);
}

#[test]
fn a_take_over_uses_the_archive_but_does_not_need_it() {
    let request = r#"{"take_over": {"lose_commits": true}}"#;
    // Each case has the end of the archive if that answers, and a later timeline in it. A take-over
    // skips 100 timelines, so 150 leads to 250.
    for (end, later, words) in [
        (Some(0x100), None, "up to 0/100"),
        (None, None, "not used: silence"),
        (Some(0), Some(3), "timeline 3 in the archive"),
        (Some(0), Some(150), "timeline: 250"),
    ] {
        let answer = |_, inquiry: &Inquiry, it: &mut Findings| {
            (it.take_over.applied, it.end, it.later_timeline) =
                (1, end.map(Lsn), later.map(Timeline));
            it.problems.extend(
                (*inquiry == Inquiry::ArchiveEnd && end.is_none()).then(|| "silence".into()),
            );
        };
        assert_plan(
            Facts { own_id: 3, ..without(facts(), &[0, 1, 2]) },
            request,
            answer,
            &["planned", words],
        );
    }
}

/// The network fails while the primary moves to n3. The east knows n3 as the only voter; the west
/// still sees the move running, and has no Raft leader.
#[test]
fn after_a_cut_in_a_move_each_site_says_where_to_continue() {
    let mut east = without(facts(), &[0, 3]);
    let mut west = without(facts(), &[0, 1, 2]);
    (east.cluster.primary, east.cluster.rule) = (3, QuorumRule::majority([3].into()));
    (west.cluster.primary, west.own_id, west.has_leader) = (3, 3, false);
    west.cluster.sites.moving = Some(pgraft_failover::SiteMove {
        successor: 3,
        voters: [3].into(),
        former: [0, 1, 2].into(),
    });
    for (facts, words) in
        [(east, "only site west has all"), (west, "site east continues by itself")]
    {
        let said = advice(&facts).unwrap().text;
        assert!(said.contains(words) && said.contains("take-over"), "{said}");
    }
}

/// All servers run, but have lost their data directories.
fn emptied(mut facts: Facts) -> Facts {
    for it in &mut facts.servers {
        (it.role, it.health.blank) = (Role::Waiting, true);
        (it.running, it.open, it.health.fit, it.health.complete, it.health.consistent) =
            Default::default();
        facts.cluster.servers.entry(it.id).or_default().left =
            Some(LeaveReport { position: Position::default(), fitness: Fitness::Blank, run: 1 });
    }
    facts
}

#[test]
fn a_restore_whose_database_is_lost_can_be_repeated_with_the_same_target() {
    let request = r#"{"era": {"restore": {"to": "0/1", "on": null, "from": null}}}"#;
    let request: Request = serde_json::from_str(request).unwrap();
    for (stage, begins) in [
        (OperationStage::Ready, false),
        (OperationStage::AwaitingQuorum, true),
        (OperationStage::Open, true),
    ] {
        let mut facts = emptied(with_ready_restore());
        facts.cluster.eras.operation.as_mut().unwrap().stage = stage;
        while let Err(NoPlan::Ask(ids, inquiry)) = plan(&request, None, &facts) {
            let target = Some((RecoveryTarget::Lsn(Lsn(1)), String::new()));
            facts.answers.push((ids[0], inquiry, Findings { target, ..Findings::default() }));
        }
        assert_eq!(plan(&request, None, &facts).unwrap().steps.is_empty(), !begins, "{stage:?}");
    }
}

#[test]
fn the_advice_says_when_a_closed_server_has_more_than_the_archive() {
    let mut facts = emptied(facts());
    assert!(!advice(&facts).unwrap().text.contains("abandon"));
    // A take-over has closed n3, which still has its database.
    (facts.servers[3].health.consistent, facts.servers[3].membership.replaced) = (true, true);
    let text = advice(&facts).unwrap().text;
    assert!(text.contains("on n3, which loses less if the archive ends before 0/80"), "{text}");
}

/// A cluster without sites and without a Raft leader, as `own` sees it. Besides the `lost` servers,
/// the witness n4 (a Raft node without PostgreSQL) is lost.
fn survivors(own: u64, lost: &[usize]) -> Facts {
    let mut facts = Facts { own_id: own, has_leader: false, ..without(facts(), lost) };
    facts.cluster.sites.places.clear();
    facts.nodes.extend((0..5).map(|id| RaftMember { id, has_vote: true, is_reached: id == own }));
    facts.node_names.insert(4, "n4".into());
    facts
}

/// The server's Raft node answers, the archive goes beyond `END`, and the former database exists.
fn survivor_findings(_: u64, _: &Inquiry, it: &mut Findings) {
    (it.take_over.applied, it.end, it.has_former, it.former_end) =
        (1, Some(Lsn(0x100)), true, Some(END));
}

#[test]
fn a_single_survivor_is_told_to_take_over_unless_that_cannot_work() {
    let mut facts = survivors(1, &[0, 2, 3]);
    let text = advice(&facts).unwrap().text;
    assert!(text.contains("take-over` on n1; to leave pgraft instead"), "{text}");
    // The plan uses n1's present database. It warns that n0, n2 and n3 can still commit and must be
    // kept stopped, and says what to do with the witness n4 afterwards.
    let words = ["planned", "present one of n1", "commit n0, n2, n3", "stopped", " n4; afterwards"];
    assert_plan(facts.clone(), TAKE_OVER, survivor_findings, &words);
    // A failover state machine before version 1.2 cannot store a take-over.
    facts.cluster.sites.is_unsupported = true;
    assert_eq!(advice(&facts).unwrap().remedies, [Remedy { on: 1, request: Request::Abandon }]);
}

#[test]
fn an_open_primary_takes_over_only_without_a_majority_and_keeps_its_own_wal() {
    let mut facts = survivors(1, &[2, 3]);
    // The standby n1 was asked later, and so reports more WAL than its primary. n0 must still win.
    facts.servers[1].wal.flush_lsn = Some(END.lsn + 8);
    assert!(advice_for_nodes(&facts).unwrap().text.contains("take-over` on n0"));
    let words = ["planned", "furthest server  n0", "no commit of n0", "delivers no later WAL"];
    assert_plan(facts.clone(), TAKE_OVER, survivor_findings, &words);
    // With the witness, three of five nodes answer. They can elect a leader without a take-over.
    facts.nodes[4].is_reached = true;
    assert!(advice_for_nodes(&facts).is_none());
    assert_plan(facts, TAKE_OVER, survivor_findings, &["refused", "n0 is a primary"]);
}

#[test]
fn a_survivor_that_was_changing_its_database_uses_the_latest_whole_one() {
    // Each case has the era of n1's unusable data directory, the eras that it keeps beside it, and
    // the plan's words for the chosen database: era 0 in the first two cases, and then era 9.
    for (era, kept, words) in [
        (9, vec![0], "the previous one"),
        (0, vec![], "the previous one"),
        (0, vec![9], "to which the cluster was changing"),
    ] {
        let mut facts = survivors(1, &[0, 2, 3]);
        let it = &mut facts.servers[1];
        (it.running, it.health.complete, it.health.consistent, it.wal.flush_lsn) =
            Default::default();
        (it.eras.current, it.eras.kept) = (Some(Era(era)), kept.into_iter().map(Era).collect());
        assert!(advice(&facts).unwrap().text.contains("take-over` on n1"));
        assert_plan(facts.clone(), TAKE_OVER, survivor_findings, &["planned", words]);
        // This server has the present database, and is about to start it.
        (facts.servers[1].eras.current, facts.servers[1].health.complete) = (Some(Era(9)), true);
        assert_plan(facts, TAKE_OVER, survivor_findings, &["refused", "a running PostgreSQL"]);
    }
}

/// The *consent* stands for the losses that the check has shown to the operator. Once n2 has more
/// WAL than n1, `abandon` would lose more, so that consent is no longer enough.
#[test]
fn abandon_does_no_more_than_its_check_has_shown() {
    let mut facts = survivors(1, &[0, 3]);
    facts.answers.extend([1, 2].map(|id| (id, Inquiry::Slots, Findings::default())));
    let shown = plan(&Request::CheckAbandon, None, &facts).unwrap();
    let consent = shown.consent(&facts.cluster.eras);
    assert!(shown.steps.is_empty() && plan(&Request::Abandon, Some(&consent), &facts).is_ok());
    facts.servers[2].wal.flush_lsn = Some(END.lsn + 8);
    assert!(matches!(plan(&Request::Abandon, Some(&consent), &facts), Err(NoPlan::Refused(_))));
    assert_plan(facts, r#""check_abandon""#, no_findings, &["n1 will leave", "n2 has more WAL"]);
}

#[test]
fn a_switchover_prefers_the_standby_for_which_it_waits_least() {
    // The arguments are the lags of n1 and n2, the preferred server, and the servers with a
    // failover slot. The preference outweighs only a small lag, and the slot outweighs both.
    let chosen = |megabytes: [Option<u64>; 2], preferred, with_slot: &[u64]| {
        let mut facts = facts();
        facts.cluster.preferred = preferred;
        for it in &mut facts.servers {
            it.slots.failover =
                Some(Vec::from_iter(with_slot.contains(&it.id).then(|| "feed".into())));
        }
        [facts.servers[1].wal.lag_bytes, facts.servers[2].wal.lag_bytes] =
            megabytes.map(|it| Some(it? << 20));
        successor(&facts, None).unwrap().id
    };
    assert_eq!(chosen([Some(9), Some(1)], None, &[]), 2);
    assert_eq!(chosen([None, Some(1)], None, &[]), 2);
    assert_eq!(chosen([Some(9), Some(1)], Some(1), &[]), 1);
    assert_eq!(chosen([Some(99), Some(1)], Some(1), &[]), 2);
    assert_eq!(chosen([Some(0), Some(99)], Some(1), &[0, 2]), 2);
}

/// The command for a switchover to n1 waits even after 9,000 s, while n1 is the requested
/// `successor`. It fails as soon as that request is withdrawn.
#[test]
fn a_command_waits_while_its_request_stands_and_names_the_backlog() {
    let mut facts = facts();
    let mut watch = GoalWatch::new(Goal::Serves(1));
    (facts.servers[1].wal.lag_bytes, facts.servers[2].wal.lag_bytes) =
        (Some(100 << 20), Some(7 << 20));
    let why = "n1 has 100 MB of WAL to replay, and the voter n2 has 7 MB of WAL to replay";
    facts.cluster.successor = Some(1);
    assert_eq!(
        switchover_text(&facts),
        Some(format!("n0 serves on until n1 can take over: {why}"))
    );
    assert!(watch.check(&facts, 9_000_000).is_running);
    facts.cluster.successor = None;
    assert!(watch.check(&facts, 9_000_001).failure.unwrap().ends_with(why));
}

#[test]
fn the_reinit_of_the_last_working_standby_says_what_it_waits_for() {
    let waits = |facts| {
        let message = plan(&Request::Reinit("n1".into()), None, &facts).unwrap().message();
        message.contains("commits need n1 until n2") && message.contains("role n2 copy")
    };
    let mut two = without(facts(), &[2]);
    two.cluster.rule = QuorumRule::majority([0, 1].into());
    // It waits only in the first case. In the others, n2 works, n1 is down anyway, or the primary
    // of two voters can continue alone.
    let all = [without(facts(), &[2]), facts(), without(facts(), &[1, 2]), two];
    assert_eq!(all.map(waits), [true, false, false, false]);
}

#[test]
fn structs_and_enums_have_the_json_that_other_releases_expect() {
    fn round_trip<T: serde::Serialize + serde::de::DeserializeOwned>(json: serde_json::Value) -> T {
        let value = T::deserialize(&json).unwrap();
        assert_eq!(json!(value), json);
        value
    }
    let slot: FoundSlot = round_trip(json!(["cdc", true, false]));
    assert!(slot.is_logical && !slot.is_active);
    assert_eq!(round_trip::<LastPulse>(json!([END, 7])).age_ms, 7);
    assert_eq!(round_trip::<PrimaryTime>(json!([3, 50])).ns, 50);
    let kinds: [DefectKind; 2] = round_trip(json!(["slots", "new"]));
    assert_eq!(kinds, [DefectKind::Slots, DefectKind::Unknown("new".into())]);
}

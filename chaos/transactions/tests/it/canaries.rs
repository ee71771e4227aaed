//! One planted history for each anomaly.

use pgraft_judge::Rank;
use pgraft_transactions::check::Level::{
    ReadCommitted, RepeatableRead, Serializable, StrictSerializable,
};
use pgraft_transactions::check::{Demands, Findings, Order, check};
use pgraft_transactions::history::{History, Moment, Outcome, Step, Transaction};
use pgraft_transactions::jepsen;

/// Judges transactions that follow each other, separated by `;`. `x+1` appends, and `x=1,2` reads.
fn judge(script: &str, demands: &Demands<'_>) -> Findings {
    let mut text = String::new();
    for (mut process, words) in script.split(';').enumerate() {
        let (mut steps, mut more, mut end) = (String::new(), String::new(), "ok");
        for word in words.split_whitespace() {
            match (word, word.split_at(1).0, word[1..].split_at(1)) {
                (_, key, ("+", value)) => steps += &format!("[:append :{key} {value}]"),
                (_, key, ("=", list)) => steps += &format!("[:r :{key} [{list}]]"),
                ("fail" | "info", ..) => end = word,
                ("same-session", ..) => process = 0,
                ("nextval", ..) => more += " :pgraft/nextval 7",
                _ => more += &format!(" :pgraft/{word} true"),
            }
        }
        for kind in ["invoke", end] {
            text += &format!("{{:type :{kind} :process {process} :value [{steps}]");
            text += &format!(" :pgraft/server 1{more}}}\n");
        }
    }
    let history = jepsen::read(&mut text.as_bytes()).expect("it is EDN");
    check(&history, demands).expect("the values are unique")
}

fn failures(script: &str, demands: &Demands<'_>) -> String {
    let verdicts = judge(script, demands).verdicts.into_iter();
    verdicts.filter(|it| it.1.rank == Rank::Fail).map(|it| it.1.says + "\n").collect()
}

#[test]
fn canary_each_anomaly_is_found_from_its_level_on() {
    for (words, first, script) in [
        ("1 of 2 acknowledged commits are lost", ReadCommitted, "x+1; x+2; x=2 final"),
        ("vanished value", ReadCommitted, "x+1 info; x=1; x= final"),
        ("G1a", ReadCommitted, "x+1 fail; x+2; x=1,2"),
        ("G1b", ReadCommitted, "x+1 x+2; x=1"),
        ("invented", ReadCommitted, "y+1; x=1"),
        ("duplicate", ReadCommitted, "x+1; x=1,1"),
        ("incompatible", ReadCommitted, "x+1; x+2; x=1,2; x=2,1"),
        ("reordered", ReadCommitted, "x+1 x+2; x=2"),
        ("future", ReadCommitted, "x=1 x+1"),
        ("own append", ReadCommitted, "x+1 x="),
        ("number 7", ReadCommitted, "nextval; nextval"),
        ("prepared", ReadCommitted, "x+1 twice"),
        ("G0", ReadCommitted, "x+1 y+1; x+2 y+2; x=1,2 y=2,1"),
        ("G1c", ReadCommitted, "x+1 y=1; y+1 x=1"),
        ("G-single", RepeatableRead, "x+1 y+1; x=1 y="),
        ("G-single", RepeatableRead, "x+1 y+1 info; x=1 y="),
        ("G-nonadjacent", RepeatableRead, "x+1; y+1; x=1 y=; x= y=1"),
        ("not ", RepeatableRead, "x= x+1; x= x+2"),
        ("G2", Serializable, "x= y+1; y= x+1"),
        ("G-single with the order of real time", StrictSerializable, "x+1; y=; x="),
        ("G0 with the order of real time", StrictSerializable, "x+1; x+2; x=2,1"),
        ("G1c with the order of real time", StrictSerializable, "x=1; x+1 info"),
        ("1 of 1 reads missed", StrictSerializable, "x+1; x="),
    ] {
        for level in [ReadCommitted, RepeatableRead, Serializable, StrictSerializable] {
            let found = failures(script, &Demands::of(level));
            let is_right = if level < first { found.is_empty() } else { found.contains(words) };
            assert!(is_right, "{script} at {level}: {found}");
        }
    }
}

#[test]
fn canary_a_session_must_see_its_own_commit() {
    let demands = Demands { order: Some(Order::Sessions), ..Demands::of(RepeatableRead) };
    assert_eq!(failures("x+1; x=", &demands), "");
    assert!(failures("x+1; x= same-session", &demands).contains(": G-single with the order of s"));
}

#[test]
fn an_unknown_outcome_stays_open() {
    for script in ["x+1 info; x=; x+2; x=2,1 final", "x+1 info; x+2; x=2 final", "x=9 info; x="] {
        assert_eq!(failures(script, &Demands::of(StrictSerializable)), "", "{script}");
    }
}

#[test]
fn canary_old_reads_on_standbys_are_counted_and_can_be_forbidden() {
    let script = "x+1; x= standby; x+2 info; x=1 standby; x+3; y= x=1 standby; x=1,2,3 final";
    let usual = Demands::of(StrictSerializable);
    let reads = &judge(script, &usual).standbys[&1];
    assert_eq!((reads.all, &reads.ages_us[..]), (3, &[1_000, 1_000][..]));
    assert_eq!(failures(script, &usual), "");
    let fresh = Demands { must_be_fresh: &|_| true, ..usual };
    assert_eq!(failures(script, &fresh), "2 of 4 reads missed an acknowledged commit\n");
}

#[test]
fn canary_standbys_must_agree_with_each_other_but_not_with_the_primary() {
    let (usual, fork) = (Demands::of(Serializable), "x+1; y+1; x=1 y= standby; x= y=1");
    assert_eq!(failures(fork, &usual), "");
    assert!(failures(fork, &Demands { includes_standbys: true, ..usual }).contains("G-nonadj"));
    assert!(failures(&format!("{fork} standby"), &usual).contains("standbys: G-nonadjacent"));
    assert!(failures("x+1 y+1; x=1 y= standby", &usual).contains("standbys: G-single"));
}

#[test]
fn canary_only_unacknowledged_commits_can_be_allowed_to_vanish() {
    let demands =
        Demands { may_see_vanishing: &|it| it.is_on_standby, ..Demands::of(Serializable) };
    let allowed = "x+1 info; x=1 standby; x+2; x=2 final";
    assert_eq!(failures(allowed, &demands), "");
    assert_eq!(judge(allowed, &demands).standbys[&1].vanished, 1);
    for script in ["x+1; x=1 standby; x= final", "x+1 info; x=1 standby; x=1; x= final"] {
        assert!(failures(script, &demands).contains("vanished"), "{script}");
    }
}

#[test]
fn the_shortest_cycle_is_explained() {
    let script = "a= b+1; b= c+1; c= d+1; d= a+1 x= y+1; y= x+1";
    let findings = judge(script, &Demands::of(Serializable));
    let expected = [
        "T6 is before T8: T6 missed the value 1 of key :x, from T8",
        "T8 is before T6: T8 missed the value 1 of key :y, from T6",
    ];
    assert_eq!(Vec::from_iter(findings.cycles[0].links.iter().map(|it| &it.reason)), expected);
}

#[test]
fn a_search_that_gives_up_says_so_and_still_fails() {
    let ring = String::from_iter((0..5_000).map(|it| {
        let steps = format!("[:r {it} []] [:append {} 1]", (it + 1) % 5_000);
        format!("{{:type :ok :process {it} :value [{steps}]}}")
    }));
    let history = jepsen::read(&mut ring.as_bytes()).unwrap();
    let (_, verdict) = &check(&history, &Demands::of(Serializable)).unwrap().verdicts[1];
    assert_eq!((verdict.rank, &*verdict.says), (Rank::Fail, "not serializable: G2 (write skew)"));
    assert!(verdict.window.last().unwrap().contains("stopped at its limit"));
}

/// Ends a history with a write skew on two new keys, because a random history need not show one.
/// No transaction reads a key that it writes, so with registers only the search can find the skew.
pub(crate) fn add_write_skew(history: &mut History) {
    let (x, y) = (1_000_000, 1_000_001);
    let [read_x, read_y] = [x, y].map(|key| Step::Read(key, Some(history.lists.add(key, [1]))));
    let end = history.transactions.iter().map(|it| it.ended).max().unwrap_or_default();
    for (session, times, steps) in [
        (0, [1, 2], [Step::Append(x, 1), Step::Append(y, 1)]),
        (0, [3, 5], [read_x, Step::Append(y, 2)]),
        (1, [4, 6], [read_y, Step::Append(x, 2)]),
    ] {
        let [began, ended] = times.map(|it| Moment { position: end.position + it, ..end });
        history.transactions.push(Transaction {
            number: history.transactions.len() as u64,
            session,
            began,
            ended,
            outcome: Outcome::Committed,
            steps: steps.into(),
            ..Transaction::default()
        });
    }
}

#[test]
fn a_database_with_snapshots_has_only_write_skew() {
    for is_serializable in [true, false] {
        let mut history = crate::database::history(20_000, is_serializable, &mut crate::rng());
        if !is_serializable {
            add_write_skew(&mut history);
        }
        for level in [RepeatableRead, Serializable] {
            let demands = Demands { order: Some(Order::RealTime), ..Demands::of(level) };
            let Findings { verdicts, cycles, .. } = check(&history, &demands).unwrap();
            let passes = verdicts.iter().all(|it| it.1.rank == Rank::Pass);
            assert_eq!(passes, is_serializable || level == RepeatableRead, "{verdicts:?}");
            assert!(cycles.iter().all(|it| it.kind == "G2"), "{cycles:?}");
        }
    }
}

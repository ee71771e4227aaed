//! Checks random histories: those of a correct cluster must pass, with and without the log, and
//! must fail after one reply was changed. `JUDGE_SEED=N` checks one history.
//! `JUDGE_HISTORIES=1000000` checks more: one for each thousand small histories of `agreement.rs`.

use std::ops::Range;

use pgraft_judge::history::{EventKind, Fact, Reply};
use pgraft_judge::{History, Rank};

use crate::cluster::{HistorySize, black_box, history, run_checkers};

fn seeds() -> Range<u64> {
    let from_env = |name| std::env::var(name).ok().and_then(|number| number.parse::<u64>().ok());
    let more = from_env("JUDGE_HISTORIES").map_or(60, |histories| histories.div_ceil(1_000));
    from_env("JUDGE_SEED").map_or(0..more, |seed| seed..seed + 1)
}

fn size(seed: u64) -> HistorySize {
    HistorySize { operations: 120, clients: 2 + seed % 5, keys: 1 + seed % 4, unknown: 8 }
}

#[test]
fn histories_of_a_correct_cluster_pass() {
    for seed in seeds() {
        let history = history(seed, size(seed));
        let judgement = run_checkers(&history);
        assert_eq!(judgement.overall, Rank::Pass, "seed {seed}: {judgement}");
        let text = history.to_text();
        assert_eq!(History::parse(&text).expect("it was written"), history, "seed {seed}");
    }
}

#[test]
fn correct_histories_without_a_log_never_fail() {
    let mut passed = 0;
    for seed in seeds() {
        let judgement = run_checkers(&black_box(&history(seed, size(seed))));
        let verdict = judgement.verdict("linearizability").expect("there are operations");
        assert_ne!(verdict.rank, Rank::Fail, "seed {seed}: {judgement}");
        passed += u64::from(verdict.rank == Rank::Pass);
    }
    println!("{passed} of {:?} decided without the log", seeds());
    assert!(passed > 0);
}

/// Canary: one read returns a wrong value.
#[test]
fn canary_a_wrong_reply_never_passes() {
    for seed in seeds() {
        let mut history = history(seed, size(seed));
        let reads: Vec<usize> = (0..history.events.len())
            .filter(|at| match &history.events[*at].kind {
                EventKind::Ok(done) => done.facts.iter().any(|f| matches!(f, Fact::Got { .. })),
                _ => false,
            })
            .collect();
        let wrong = reads[seed as usize % reads.len()];
        let EventKind::Ok(done) = &mut history.events[wrong].kind else { panic!("not a result") };
        let op = done.op;
        done.reply = Reply::Accepted(b"wrong".to_vec());
        for fact in &mut done.facts {
            if let Fact::Got { value, .. } = fact {
                *value = Some("wrong".to_owned());
            }
        }
        let judgement = run_checkers(&history);
        for checker in ["linearizability", "revisions"] {
            let verdict = judgement.verdict(checker).expect("there are reads");
            assert_eq!(verdict.rank, Rank::Fail, "seed {seed}: {judgement}");
            assert!(verdict.operations.contains(&op), "seed {seed}: {judgement}");
        }
    }
}

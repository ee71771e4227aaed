//! Jepsen's registers, and the proofs of violations.

use pgraft_judge::{Rank, Verdict};
use pgraft_transactions::register::Registers;
use rand::RngExt as _;

/// Each event has a process, a type, a function and a value.
pub(crate) fn edn(script: &str) -> String {
    String::from_iter(script.split_terminator(';').map(|event| {
        let it = Vec::from_iter(event.split_whitespace());
        format!("{{:process {} :type :{} :f :{} :value {}}}\n", it[0], it[1], it[2], it[3])
    }))
}

fn judge(script: &str, initial: Option<i64>) -> Verdict {
    Registers::read(&mut edn(script).as_bytes(), initial).expect("it is EDN").check()
}

#[test]
fn canary_outcomes_keys_and_the_initial_value_count() {
    let read = |value| format!("9 invoke read nil; 9 ok read {value};");
    for (end, rank) in [("info", Rank::Pass), ("fail", Rank::Fail), ("ok", Rank::Fail)] {
        let value = if end == "ok" { "1" } else { ":late" };
        let script =
            format!("0 invoke write 1; 0 {end} write {value}; {}{}", read("nil"), read("1"));
        assert_eq!(judge(&script, None).rank, rank, "{end}");
    }
    assert_eq!(judge(&read("0"), Some(0)).rank, Rank::Pass);
    assert!(judge(&read("0"), None).window.concat().contains("--initial"));
    assert_eq!(judge("0 invoke write 1", None).rank, Rank::Unknown);
    let keyed = "0 invoke cas [7,[nil,1]]; 0 ok cas [7,[nil,1]]; 0 invoke read [8,nil]; 0 ok read";
    for (value, rank) in [("[8,nil]", Rank::Pass), ("nil", Rank::Pass), ("[8,1]", Rank::Fail)] {
        assert_eq!(judge(&format!("{keyed} {value}"), None).rank, rank, "{value}");
    }
}

#[test]
fn canary_a_violation_in_a_long_history_is_proved_with_few_requests() {
    let (mut rng, mut noise) = (crate::rng(), String::new());
    for _ in 0..100 {
        let value = rng.random_range(0..3);
        noise += &format!("0 invoke write {value}; 1 invoke read nil;");
        noise += &format!("1 ok read {value}; 0 ok write {value};");
    }
    assert_eq!(judge(&noise, None).rank, Rank::Pass);
    let read = |value| format!("1 invoke read nil; 1 ok read {value};");
    let change = "1 invoke cas [1,2]; 2 invoke cas [1,0]; 1 ok cas [1,2]; 2 ok cas [1,0];";
    for (violation, proof) in [
        (read(1).repeat(30) + &read(2), vec![400, 462]),
        (format!("2 invoke write 2; {}{}", read(2), read(1)), vec![400, 402, 403, 405]),
        (change.to_owned(), vec![400, 402, 403]),
    ] {
        let verdict =
            judge(&format!("{noise}0 invoke write 1; 0 ok write 1;{violation}{noise}"), None);
        assert_eq!((verdict.rank, verdict.operations), (Rank::Fail, proof));
    }
}

#[test]
fn canary_many_unknown_outcomes_do_not_hide_a_violation() {
    let open = String::from_iter((10..70).map(|it| format!("{it} invoke write {it};")));
    let script = format!("{open} 0 invoke write 1; 0 ok write 1; 0 invoke read nil; 0 ok read 2");
    assert_eq!(judge(&script, None).operations, [60, 62]);
}

//! Checks that a `DELETE` removes and counts all its keys, also those that are not UTF-8.

use pgraft_judge::Verdict;
use pgraft_kv::KeyValue;

use crate::clients::sql::Seen;

/// `remaining` are the keys at the end of the run. `None`: no `DELETE` has succeeded.
pub(super) fn check(seen: &[(u64, Seen)], remaining: &[KeyValue]) -> Option<Verdict> {
    let mut statements = 0;
    for (_, seen) in seen {
        let Seen::Deleted { prefix, keys, rows } = seen else { continue };
        let left = remaining.iter().filter(|pair| pair.key.starts_with(prefix.as_bytes())).count();
        if left > 0 || rows != keys {
            let says = format!("{left} of {keys} keys remain after DELETE {rows} of {prefix}");
            return Some(Verdict::fail(says, Vec::new()));
        }
        statements += 1;
    }
    (statements > 0).then(|| Verdict::pass(format!("{statements} statements left no key")))
}

#[cfg(test)]
mod tests {
    use pgraft_judge::Rank;

    use super::*;

    #[test]
    fn canary_a_remaining_key_and_a_wrong_count_are_found() {
        let rank = |rows, key: &[u8]| {
            let deleted = Seen::Deleted { prefix: "x/1/".to_owned(), keys: 2, rows };
            let pair = KeyValue { key: key.to_vec(), ..KeyValue::default() };
            check(&[(1, deleted)], &[pair]).unwrap().rank
        };
        assert_eq!(rank(2, b"x/2/\xff"), Rank::Pass);
        assert_eq!(rank(2, b"x/1/\xff"), Rank::Fail);
        assert_eq!(rank(1, b"x/2/\xff"), Rank::Fail);
    }
}

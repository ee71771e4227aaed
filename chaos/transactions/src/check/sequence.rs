//! Checks that no number of the sequence, and no `COMMIT PREPARED`, was acknowledged twice.

use std::collections::HashMap;

use pgraft_judge::Verdict;

use super::failure;
use crate::history::History;

/// `None` if there is nothing to report.
pub(super) fn check(history: &History) -> Option<Verdict> {
    let mut owners = HashMap::new();
    for (place, transaction) in (0..).zip(&history.transactions).filter(|it| it.1.is_committed()) {
        if transaction.is_committed_twice {
            let says = "the commit of a prepared transaction was acknowledged twice";
            return Some(failure(history, says.to_owned(), &[place]));
        }
        let Some(number) = transaction.drawn else { continue };
        if let Some(other) = owners.insert(number, place) {
            let says = format!("the number {number} of the sequence was acknowledged twice");
            return Some(failure(history, says, &[other, place]));
        }
    }
    let says = format!("{} numbers of the sequence are different", owners.len());
    (!owners.is_empty()).then(|| Verdict::pass(says))
}

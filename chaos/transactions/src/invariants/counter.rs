//! Jepsen's `counter`, which begins with 0. A read has all additions that were acknowledged before
//! it began, and any of the others that began before it ended.

use std::collections::HashMap;

use crate::check::{Findings, Violations};
use crate::history::History;

/// Judges a history.
pub fn check(history: &History) -> Findings {
    // The sums of the negative and of the positive additions.
    let (mut begun, mut acknowledged) = ([0_i128; 2], [0_i128; 2]);
    let (mut open, mut wrong, mut reads) = (HashMap::new(), Violations::default(), 0);
    let mut has_evidence = false;
    for (place, it, is_end) in super::events(history) {
        if let Some((_, amount)) = it.appends().next() {
            let sums = if is_end { &mut acknowledged } else { &mut begun };
            sums[usize::from(amount > 0)] += i128::from(amount);
        } else if let Some(sum) = it.reads().find_map(|it| history.lists.last(it.1)) {
            let Some(certain) = open.remove(&place) else {
                open.insert(place, acknowledged);
                continue;
            };
            let (least, most) = (certain[1] + begun[0], certain[0] + begun[1]);
            reads += 1;
            has_evidence |= certain != [0; 2];
            if !(least..=most).contains(&sum.into()) {
                let name = if least > sum.into() { "read too low" } else { "read too high" };
                wrong.add(name, &[place], || format!("the additions allow {least} to {most}"));
            }
        }
    }
    let verdict = wrong.verdict(history, format!("{reads} reads are within their bounds"));
    let mut findings = Findings::of(vec![("counter", verdict)]);
    findings.require(has_evidence, "no read began after an acknowledged addition");
    findings
}

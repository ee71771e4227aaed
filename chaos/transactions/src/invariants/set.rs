//! Jepsen's `set`, which examines only the last read, and `set-full`, which examines all reads.
//!
//! An element is *known* once its addition is acknowledged or a read has shown it. It is lost if
//! the last read began later and lacks it, and late if another such read lacks it.

use std::collections::BTreeMap;

use crate::check::{DURABILITY, Findings, ORIGINS, Violations};
use crate::history::{History, Outcome, Transaction};
use crate::{Atom, Model};

#[derive(Default)]
struct Element {
    /// The begin of its first addition that has not failed.
    tried: Option<u64>,
    /// The end and the place of the first operation that made it known.
    known: Option<(u64, u32)>,
    /// The number of the later reads that have it, and the place of the last read that has it.
    later_reads: usize,
    last_reader: Option<u32>,
}

impl Element {
    fn learn(&mut self, place: u32, it: &Transaction) {
        self.known = self.known.into_iter().chain([(it.ended.position, place)]).min();
    }
}

/// Judges a history. With `must_be_fresh`, no element may be late.
pub fn check(history: &History, must_be_fresh: bool) -> Findings {
    let mut reads = Vec::from_iter(history.places().filter(|it| it.1.reads().next().is_some()));
    if history.model == Model::Set {
        reads.drain(..reads.len().saturating_sub(1));
    }
    let (elements, origins) = follow_elements(history, &reads);
    let [mut lost, mut late]: [Violations; 2] = Default::default();
    let (mut kept, mut late_count, mut unread) = (0, 0, 0);
    for (&name, element) in &elements {
        let Some((since, source)) = element.known else { continue };
        let later = &reads[reads.partition_point(|it| it.1.began.position <= since)..];
        let why = || format!("a later read lacks {}", history.atoms.show(name));
        let is_kept = reads.last().is_some_and(|it| element.last_reader == Some(it.0));
        kept += usize::from(is_kept);
        match later.last() {
            Some(last) if !is_kept => lost.add("lost element", &[source, last.0], why),
            None if !is_kept => unread += 1,
            _ if element.later_reads < later.len() => {
                let lacks = |it: &Transaction| {
                    it.reads().any(|(_, list)| !history.lists.values(list).contains(&name))
                };
                // Only the first one is shown.
                let reader = later.iter().find(|it| late_count > 0 || lacks(it.1));
                late.add("late element", &[source, reader.map_or(source, |it| it.0)], why);
                late_count += 1;
            }
            _ => {}
        }
    }
    let says = format!("{kept} elements are kept, {late_count} of them late; {unread} are unread");
    let mut findings = Findings::of(vec![
        (DURABILITY, lost.verdict(history, says)),
        (ORIGINS, origins.verdict(history, "each element was added".to_owned())),
    ]);
    if must_be_fresh {
        findings
            .verdicts
            .push(("fresh reads", late.verdict(history, "no element was late".into())));
    }
    let is_read = kept > 0 && (unread == 0 || history.model == Model::SetFull);
    findings.require(is_read, "no read with elements follows the additions");
    findings
}

fn follow_elements(
    history: &History,
    reads: &[(u32, &Transaction)],
) -> (BTreeMap<Atom, Element>, Violations) {
    let (mut elements, mut origins) = (BTreeMap::<Atom, Element>::new(), Violations::default());
    for (place, it) in history.places().filter(|it| it.1.outcome != Outcome::Aborted) {
        let Some((_, name)) = it.appends().next() else { continue };
        let element = elements.entry(name).or_default();
        element.tried.get_or_insert(it.began.position);
        if it.is_committed() {
            element.learn(place, it);
        }
    }
    for &(place, it) in reads {
        for name in it.reads().flat_map(|(_, list)| history.lists.values(list)) {
            let element = elements.entry(name).or_default();
            let why = || format!("the read has {}", history.atoms.show(name));
            if element.last_reader.replace(place) == Some(place) {
                origins.add("duplicate element", &[place], why);
            } else if element.tried.is_none_or(|tried| tried > it.ended.position) {
                origins.add("invented or aborted element", &[place], why);
            } else {
                let is_later = element.known.is_some_and(|known| known.0 < it.began.position);
                element.later_reads += usize::from(is_later);
                element.learn(place, it);
            }
        }
    }
    (elements, origins)
}

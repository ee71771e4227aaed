//! Lists that only grow, like the list-append workload of Elle. Each list is one key. A client
//! reads some lists and then appends to all of them in one transaction, if none has changed. The
//! longest read of a list shows the order of all its appends. So the checker finds every lost,
//! duplicated or reordered write.

use std::collections::BTreeMap;

use pgraft_judge::history::Fact;
use pgraft_kv::{
    Command, CompareTarget, KeyValue, Op, Put, RangeReply, RangeRequest, Reply as KvReply, Txn,
};

use super::{End, Name, Observation, Operation, Workload, kv};
use crate::seed::Rng;

/// Number of lists in use at the same time.
const LISTS: u64 = 4;
/// Maximum number of lists in a transaction.
const LISTS_PER_TXN_MAX: u64 = 3;
/// Maximum length of a list. Each append writes the whole list, so a long one is replaced by a new
/// one.
const ELEMENTS_MAX: usize = 100;

/// The lists that a client has read and will append to, with their revisions and elements.
type ReadSet = BTreeMap<String, (i64, Vec<u64>)>;

pub(super) struct Append {
    lists: Vec<u64>,
    lists_created: u64,
    elements: u64,
    read_set: BTreeMap<u64, ReadSet>,
}

impl Append {
    /// Begins without any list in the store.
    pub(super) fn new() -> Append {
        let (lists, read_set) = ((1..=LISTS).collect(), BTreeMap::new());
        Append { lists, lists_created: LISTS, elements: 0, read_set }
    }

    fn read(&self, rng: &mut Rng) -> Operation {
        let mut lists = self.lists.clone();
        rng.shuffle(&mut lists);
        lists.truncate(rng.between(1, LISTS_PER_TXN_MAX) as usize);
        let names: Vec<String> = lists.iter().map(|list| format!("a/{list}")).collect();
        if let [name] = &names[..] {
            let request = pgraft_kv::Query::Range(RangeRequest::key(name.as_str()));
            return kv::query(Name::Append, None, &request, false);
        }
        let success = names.iter().map(|name| kv::get_op(name)).collect();
        let read = Command::Txn(Txn { success, ..Txn::default() });
        kv::command(Name::Append, None, &read)
    }

    fn append(&mut self, read_set: &ReadSet) -> Operation {
        let (mut txn, mut facts) = (Txn::default(), Vec::new());
        for (list, (revision, elements)) in read_set {
            self.elements += 1;
            let element = self.elements;
            let grown = elements.iter().chain([&element]).map(u64::to_string);
            let value = grown.collect::<Vec<_>>().join(" ");
            txn.compare.push(kv::compare(list, CompareTarget::Mod(*revision)));
            txn.success.push(Op::Put(Put { prev_kv: true, ..Put::new(list.as_str(), value) }));
            txn.failure.push(kv::get_op(list));
            facts.push(Fact::Append { list: list.clone(), element });
        }
        let operation = kv::command(Name::Append, None, &Command::Txn(txn));
        let says = facts.iter().filter_map(|fact| match fact {
            Fact::Append { list, element } => Some(format!("{element} to {list}")),
            _ => None,
        });
        let says = format!("append {}", says.collect::<Vec<_>>().join(", "));
        Operation { facts, says, ..operation }
    }

    /// Replaces a list by a new one when it is long enough.
    fn retire(&mut self, list: &str, length: usize) {
        if length < ELEMENTS_MAX {
            return;
        }
        if let Some(place) = self.lists.iter().position(|known| format!("a/{known}") == list) {
            self.lists_created += 1;
            self.lists[place] = self.lists_created;
        }
    }
}

impl Workload for Append {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        match self.read_set.remove(&client) {
            Some(read_set) if rng.permille(800) => Some(self.append(&read_set)),
            _ => Some(self.read(rng)),
        }
    }

    fn on_end(&mut self, client: u64, _op: u64, operation: &Operation, end: &End) -> Observation {
        let Observation { says, facts } = kv::observe(operation, end);
        // Replaces the facts about values by facts about lists, which say the same.
        let mut facts: Vec<Fact> =
            facts.into_iter().filter(|fact| !matches!(fact, Fact::Got { .. })).collect();
        let Some(answer) = kv::answer(end) else { return Observation { says, facts } };
        let (found, appended) = lists(operation, &answer);
        for (list, (_, elements)) in &found {
            facts.push(Fact::List { list: list.clone(), elements: elements.clone() });
            self.retire(list, elements.len() + usize::from(appended));
        }
        if !appended && !found.is_empty() {
            self.read_set.insert(client, found);
        }
        Observation { says, facts }
    }
}

/// The lists in an answer, as they were before the operation, and whether the operation appended to
/// them.
fn lists(operation: &Operation, answer: &KvReply) -> (ReadSet, bool) {
    match answer {
        KvReply::Range(range) => {
            let name = asked_list(operation);
            (ReadSet::from([(name, in_range(range))]), false)
        }
        KvReply::Txn(done) => {
            let command = Command::decode(&operation.payload).expect("encoded by this file");
            let Command::Txn(txn) = command else { return (ReadSet::new(), false) };
            let ops = if done.succeeded { &txn.success } else { &txn.failure };
            let found = ops.iter().zip(&done.responses).filter_map(|pair| match pair {
                (Op::Range(range), KvReply::Range(found)) => {
                    Some((kv::text(&range.key), in_range(found)))
                }
                (Op::Put(put), KvReply::Put { prev_kv, .. }) => {
                    Some((kv::text(&put.key), in_pair(prev_kv.as_ref())))
                }
                _ => None,
            });
            let appended = done.succeeded && !operation.facts.is_empty();
            (found.collect(), appended)
        }
        _ => (ReadSet::new(), false),
    }
}

fn asked_list(operation: &Operation) -> String {
    match pgraft_kv::Query::decode(&operation.payload) {
        Ok(pgraft_kv::Query::Range(range)) => kv::text(&range.key),
        other => unreachable!("a range answers a range, not {other:?}"),
    }
}

fn in_range(range: &RangeReply) -> (i64, Vec<u64>) {
    in_pair(range.kvs.first())
}

/// The elements of a list, and the revision of its last append. Words that are not numbers were not
/// written by this workload and are ignored. The checker then finds that an element is missing.
fn in_pair(pair: Option<&KeyValue>) -> (i64, Vec<u64>) {
    let Some(pair) = pair else { return (0, Vec::new()) };
    let words = kv::text(&pair.value);
    let elements = words.split(' ').filter_map(|word| word.parse().ok());
    (pair.mod_revision, elements.collect())
}

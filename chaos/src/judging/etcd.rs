//! Judges the histories of clients that use etcd's API. Their answers contain the revision of the
//! store instead of the log index. [`changes`] reads all changes of the store from the replayed
//! log, [`indexes`] finds the index of each answer, and then all other checkers work as usual.
//!
//! [`watches`] and [`locks`] check the services `Watch` and `Lock`, which only this API has.

pub(super) mod changes;
pub(super) mod indexes;
pub(super) mod locks;
pub(super) mod watches;

use pgraft_judge::history::{EventKind, History};
use pgraft_kv::{Command, Txn};

use crate::clients::etcd::PRINCIPAL;
use crate::modules::KV;
use crate::workload;

/// Whether clients of this history used etcd's API.
pub(super) fn is_used(history: &History) -> bool {
    let mut calls = history.events.iter().filter_map(|event| match &event.kind {
        EventKind::Invoke(invoke) => Some(invoke),
        _ => None,
    });
    calls.any(|invoke| invoke.principal == PRINCIPAL)
}

/// Whether a node may have sent this command itself while it carried out the request of a client.
/// Such commands are not in the history.
pub(super) fn is_from_node(machine: &str, payload: &[u8]) -> bool {
    // The service `Lease` writes an empty transaction before it reads the remaining time of a
    // lease.
    let is_empty = payload == Command::Txn(Txn::default()).encode();
    machine == KV && (is_empty || workload::is_of_lock_service(payload))
}

#[cfg(test)]
mod tests {
    use pgraft_kv::{Op, Put};

    use super::*;

    #[test]
    fn nodes_send_empty_transactions_and_no_writes() {
        let txn = Txn::default();
        assert!(is_from_node(KV, &Command::Txn(txn.clone()).encode()));
        assert!(!is_from_node("bank", &Command::Txn(txn.clone()).encode()));
        let put = Txn { success: vec![Op::Put(Put::new("a", "1"))], ..txn };
        assert!(!is_from_node(KV, &Command::Txn(put).encode()));
    }
}

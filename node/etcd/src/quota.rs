//! Selects the commands of the state machine `kv` that are refused while the alarm NOSPACE is
//! active: the same ones as in etcd.

use pgraft_kv::{Command, Import, Op, Txn};

/// Whether an encoded command for the state machine `kv` stores something new.
pub fn needs_space(command: &[u8]) -> bool {
    match Command::decode(command) {
        Ok(Command::Put(_) | Command::LeaseGrant { .. }) => true,
        Ok(Command::Txn(txn)) => puts(&txn),
        Ok(_) => false,
        Err(_) => Import::is_one(command),
    }
}

fn puts(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(_) => true,
        Op::Txn(txn) => puts(txn),
        Op::Range(_) | Op::DeleteRange(_) => false,
    })
}

#[cfg(test)]
mod tests {
    use pgraft_kv::{DeleteRange, Put};

    use super::*;

    #[test]
    fn only_commands_that_store_something_need_space() {
        let put = Op::Put(Put::new("a", "1"));
        let delete = Op::DeleteRange(DeleteRange::key("a"));
        let txn = |op: &Op| Txn { failure: vec![op.clone()], ..Txn::default() };
        let needs = |command: Command| needs_space(&command.encode());
        assert!(needs(Command::Put(Put::new("a", "1"))));
        assert!(needs(Command::LeaseGrant { id: 0, ttl: 5 }));
        assert!(needs(Command::Txn(txn(&Op::Txn(txn(&put))))));
        assert!(!needs(Command::Txn(txn(&Op::Txn(txn(&delete))))));
        assert!(!needs(Command::DeleteRange(DeleteRange::key("a"))));
        assert!(!needs(Command::Compact { revision: 5 }));
        assert!(!needs(Command::LeaseRevoke { id: 5 }));
        assert!(!needs_space(b"malformed"));
    }
}

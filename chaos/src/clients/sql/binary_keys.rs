//! A client that writes keys that are not UTF-8, as a program can that uses the socket or etcd's
//! API, and deletes them with SQL. `judging::sql::deletes` checks it.

use pgraft_core::rpc::{Answer, Op};
use pgraft_kv::{Command, Put, Txn};

use super::session::Session;
use super::{Client, Seen};
use crate::clients::send_request_as;
use crate::modules::KV;

/// The ends of the keys. All but the first look alike if invalid bytes are replaced.
const ENDS: [&[u8]; 4] = [b"text", b"\xff", b"\xfe", b"\xc3"];
/// Maximum pause between two rounds, in milliseconds.
const PAUSE_MS_MAX: u64 = 600;

impl Client {
    /// Writes and deletes new keys until a request fails, or the session ends.
    pub(super) async fn delete_binary_keys(&mut self, session: &Session) -> Option<()> {
        while self.goes_on() {
            let prefix = format!("x/{:x}/", self.rng.number());
            let put = |end| pgraft_kv::Op::Put(Put::new([prefix.as_bytes(), end].concat(), ""));
            let txn = Txn { success: ENDS.map(put).into(), ..Txn::default() };
            let op = Op::Command { machine: KV.to_owned(), payload: Command::Txn(txn).encode() };
            let answer = send_request_as("binary", &self.sql.roster, session.node, op).await?;
            let Answer::Outcome { outcome: Ok(_), .. } = answer else { return None };
            let delete = format!("DELETE FROM pgraft.kv WHERE key ^@ '{prefix}'");
            let rows = self.ask(session, &delete).await?.rows;
            self.note(session, &Seen::Deleted { prefix, keys: ENDS.len() as u64, rows });
            self.has_worked();
            self.pause(PAUSE_MS_MAX).await;
        }
        Some(())
    }
}

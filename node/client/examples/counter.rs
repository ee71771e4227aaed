//! Adds one to a key, also if other programs do so at the same time.
//!
//! ```text
//! cargo run -p pgraft-client --example counter -- data1/pgraft.sock visits
//! ```

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use pgraft_client::Client;
use pgraft_client::kv::{Command, Compare, CompareResult, CompareTarget, Op, Put, Reply, Txn};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [socket, key] = &arguments[..] else { return Err("usage: counter SOCKET KEY".into()) };
    let mut client = Client::connect(Path::new(socket), Duration::from_secs(5))?;
    println!("{key} is {}", increment(&mut client, key)?);
    Ok(())
}

/// Returns the new value.
pub(crate) fn increment(client: &mut Client, key: &str) -> Result<u64, Box<dyn Error>> {
    loop {
        let (count, revision) = match client.get(key)? {
            Some(old) => (String::from_utf8(old.value)?.parse::<u64>()? + 1, old.mod_revision),
            None => (1, 0),
        };
        let unchanged = Compare {
            key: key.into(),
            range_end: Vec::new(),
            result: CompareResult::Equal,
            target: CompareTarget::Mod(revision),
        };
        let write = Op::Put(Put::new(key, count.to_string()));
        let txn = Txn { compare: vec![unchanged], success: vec![write], failure: Vec::new() };
        if matches!(client.kv_command(&Command::Txn(txn))?, Reply::Txn(reply) if reply.succeeded) {
            return Ok(count);
        }
    }
}

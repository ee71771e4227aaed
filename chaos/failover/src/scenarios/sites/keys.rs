//! A client that writes keys and takes a lock, on whichever server is the primary.
//!
//! It runs while the primary moves between sites, and checks pgraft's key-value store: no
//! acknowledged key may be lost, and the lock's fencing token must grow each time.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::super::require;
use crate::cluster::Cluster;

const PAUSE: Duration = Duration::from_millis(200);
const LIMIT: Duration = Duration::from_secs(5);

/// The running client. Its thread ends when this is dropped.
pub(super) struct KeyWriter {
    until_dropped: Sender<()>,
    /// Returns the number and the fencing token of each acknowledged key.
    thread: JoinHandle<Vec<(u64, u64)>>,
}

impl KeyWriter {
    pub(super) fn start(cluster: &Cluster<'_>) -> KeyWriter {
        let login = cluster.login.clone();
        let servers = cluster.servers();
        let (until_dropped, receiver) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut session = None;
            let mut number = 0;
            let mut written = Vec::new();
            // Nothing is ever sent. The receiver paces the loop, and ends it when the sender is
            // dropped.
            while receiver.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                number += 1;
                let put = format!("pgraft_kv_put('load/{number}', '{number}')");
                // The put returns true, and the statement then takes the lock, with a time to live
                // of 3 s. So a returned token also acknowledges the key.
                let sql = format!("SELECT pgraft_xact_lock('load', 3) WHERE {put}");
                session = session.or_else(|| login.connect_to_primary(&servers).ok());
                let token = session.as_mut().and_then(|it| it.ask_within(&sql, LIMIT).ok());
                match token.and_then(|it| it.parse().ok()) {
                    Some(token) => written.push((number, token)),
                    None => session = None,
                }
            }
            written
        });
        KeyWriter { until_dropped, thread }
    }

    /// Fails unless the primary has each acknowledged key, and the tokens have grown.
    pub(super) fn finish(self, cluster: &mut Cluster<'_>) -> Result<(), String> {
        drop(self.until_dropped);
        let written = self.thread.join().map_err(|_| "the writer of keys has panicked")?;
        let primary = cluster.heal_and_start_all()?;
        let stored = cluster.sql(primary, "SELECT value FROM pgraft_kv_range('load/')")?;
        let stored = Vec::from_iter(stored.lines().flat_map(str::parse::<u64>));
        let lost = Vec::from_iter(written.iter().filter(|(number, _)| !stored.contains(number)));
        require(!written.is_empty(), "no key was acknowledged")?;
        require(lost.is_empty(), &format!("these keys are lost: {lost:?}"))?;
        let fall = written.windows(2).find(|pair| {
            let (_, earlier_token) = pair[0];
            let (_, later_token) = pair[1];
            earlier_token >= later_token
        });
        require(fall.is_none(), &format!("a fencing token has not grown: {fall:?}"))?;
        cluster.add_to_report(format!("0 of {} keys are lost", written.len()));
        Ok(())
    }
}

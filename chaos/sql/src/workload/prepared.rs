//! Commits in two phases. A prepared transaction stays open for a random time, so some outlive
//! several faults. It has keys and a session number of its own, so that nobody waits for it. Its
//! name is that of the schema, and its place in the history.

use pgraft_servers::SqlFailure;
use pgraft_transactions::check::Level;
use pgraft_transactions::history::Transaction;

use super::{Acknowledged, Client, Session};

const TWO_PHASES: &str = "committed in two phases";
const PREPARED: &str = "PREPARE TRANSACTION was acknowledged";

impl<S: Session> Client<'_, S> {
    pub(super) fn two_phases(
        &mut self,
        kept: u32,
        own: &[&str],
    ) -> Result<Acknowledged, SqlFailure> {
        let (workload, open) = (self.workload, self.list_prepared()?);
        if let Some(&place) = open.first().filter(|_| open.len() >= kept as usize) {
            let row = self.session.ask(&format!("SELECT {}", own.join(", ")))?;
            self.commit_prepared(place)?;
            return Ok(self.acknowledged(place, row.split('|').map(str::to_owned).collect()));
        }
        let (steps, session) =
            ([(); 2].map(|()| workload.keys().private()), workload.new_session());
        let place = workload.recorder.begin(Transaction { session, ..self.transaction(&steps) });
        // A serializable one would keep the predicate locks of all later transactions.
        let columns = self.send_steps(place, Level::ReadCommitted, &steps, own)?;
        self.send_end(place, &format!("PREPARE TRANSACTION '{} {place}'", workload.schema), None)?;
        workload.prepared().push(place);
        Ok(self.acknowledged(place, columns))
    }

    /// The places, in a random order.
    fn list_prepared(&mut self) -> Result<Vec<usize>, SqlFailure> {
        let rows = self.session.ask(&format!(
            "SELECT split_part(gid, ' ', 2) FROM pg_prepared_xacts \
             WHERE split_part(gid, ' ', 1) = '{}' ORDER BY random()",
            self.workload.schema
        ))?;
        Ok(rows.lines().flat_map(str::parse).collect())
    }

    pub(super) fn commit_prepared(&mut self, place: usize) -> Result<(), SqlFailure> {
        self.session.send(&format!("COMMIT PREPARED '{} {place}'", self.workload.schema), None)?;
        self.committed(place, Some(TWO_PHASES));
        Ok(())
    }

    /// The places of the transactions that are prepared at the end of the test.
    pub(super) fn still_prepared(&mut self) -> Result<Vec<usize>, SqlFailure> {
        let open = self.list_prepared()?;
        // Nobody rolls one back. So each other one is committed, also if that answer never arrived.
        for place in self.workload.prepared().extract_if(.., |it| !open.contains(it)) {
            if !self.workload.recorder.history().transactions[place].is_committed() {
                self.committed(place, Some(PREPARED));
            }
        }
        Ok(open)
    }
}

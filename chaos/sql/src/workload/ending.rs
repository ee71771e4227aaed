//! Ends a test on the primary, after all other clients have stopped.

use pgraft_servers::SqlFailure;
use pgraft_transactions::check::Level;
use pgraft_transactions::history::{Step, Transaction};

use super::{Client, Session};

const KEYS_PER_READ: usize = 200;

impl<S: Session> Client<'_, S> {
    /// Reads every row, and commits the prepared transactions. Their commits may wait for ever, so
    /// all other rows are read first.
    ///
    /// # Errors
    /// If a statement fails. Another client can try again.
    pub fn read_all(&mut self) -> Result<(), SqlFailure> {
        if self.workload.is_bank {
            return self.read_whole_bank();
        }
        let (open, last) = (self.still_prepared()?, self.workload.keys().last);
        let history = self.workload.recorder.history();
        let keys = open.iter().flat_map(|place| history.transactions[*place].appends());
        let later = Vec::from_iter(keys.map(|it| it.0));
        drop(history);
        self.read_finally((1..=last).filter(|key| !later.contains(key)))?;
        open.into_iter().try_for_each(|place| self.commit_prepared(place))?;
        self.read_finally(later)
    }

    /// Shows that the server takes writes: commits one, and reads it back.
    pub(crate) fn commit_last(&mut self) -> Result<(), SqlFailure> {
        if self.workload.is_bank {
            return self.transfer(true).and_then(|_| self.read_whole_bank());
        }
        let steps = [self.workload.keys().private()];
        let it = Transaction { is_final: true, ..self.transaction(&steps) };
        let place = self.workload.recorder.begin(it.clone());
        self.send_steps(place, Level::ReadCommitted, &steps, &[])?;
        self.send_end(place, "COMMIT", None)?;
        self.committed(place, None);
        self.read_finally(it.appends().map(|it| it.0))
    }

    fn read_finally(&mut self, keys: impl IntoIterator<Item = i64>) -> Result<(), SqlFailure> {
        let steps = Vec::from_iter(keys.into_iter().map(|key| Step::Read(key, None)));
        steps.chunks(KEYS_PER_READ).try_for_each(|steps| self.read(steps, &[], true).map(drop))
    }
}

//! Detects replicas that have diverged. Each replica stores the digests of its tables after every
//! 64th entry. The leader puts its own digests into the log. A replica with different digests
//! stops.
//!
//! The host writes its buffered rows before it takes digests. So the digests do not depend on how
//! entries were grouped into transactions.

use pgraft_replica::Index;
use pgraft_store::{ReadTables, StateStore};

use crate::command::fields::{Malformed, Reader, Writer};
use crate::command::{read_digests, write_digests};
use crate::fault::Fault;
use crate::host_rows::events;
use crate::host_rows::registry::Registry;
use crate::host_rows::rows;
use crate::limits::{DIGEST_STEP_ENTRIES, DIGESTS_KEPT, HOST};
use crate::tables::saved_rows;

/// Index, and machine id and digest in ascending order of ids. Id 0 is the host's own keyspace.
pub(crate) type Taken = (Index, Vec<(u32, u128)>);

/// The newest digests. Older ones are only in state.db.
#[derive(Debug, Default)]
pub(crate) struct Digests {
    newest: Taken,
}

impl Digests {
    pub(crate) fn load(state: &StateStore) -> Result<Digests, Fault> {
        let mut digests = Digests::default();
        for (_, row) in rows::all(state, rows::DIGESTS)? {
            let taken = decode(&row)?;
            if taken.0 > digests.newest.0 {
                digests.newest = taken;
            }
        }
        Ok(digests)
    }

    /// Whether digests are taken after this entry.
    pub(crate) fn are_due(index: Index) -> bool {
        index.0.is_multiple_of(DIGEST_STEP_ENTRIES)
    }

    /// Takes and stores the digests. The host's buffered rows must be written before.
    pub(crate) fn take(
        &mut self,
        state: &mut StateStore,
        registry: &Registry,
        index: Index,
    ) -> Result<(), Fault> {
        assert!(Digests::are_due(index), "digests are not taken at {index}");
        let machines = std::iter::once(HOST).chain(registry.ids());
        let digest_of = |machine: u32| match machine {
            HOST => state.digest(HOST),
            id => [id, saved_rows::keyspace(id), events::keyspace(id)]
                .into_iter()
                .fold(0, |sum: u128, keyspace| sum.wrapping_add(state.digest(keyspace))),
        };
        let digests: Vec<(u32, u128)> =
            machines.map(|machine| (machine, digest_of(machine))).collect();
        let mut row = Writer::default();
        row.u64(index.0);
        write_digests(&mut row, &digests);
        state.put(HOST, &key(index), &row.0)?;
        self.newest = (index, digests);
        Ok(())
    }

    pub(crate) fn newest(&self) -> &Taken {
        &self.newest
    }

    /// Compares the leader's digests with those of this replica. If this replica has no digests for
    /// that index, there is nothing to compare.
    ///
    /// # Errors
    /// [`Fault::Diverged`], or when the disk fails.
    pub(crate) fn compare(
        state: &StateStore,
        registry: &Registry,
        index: Index,
        theirs: &[(u32, u128)],
    ) -> Result<(), Fault> {
        let Some(row) = ReadTables::get(state, HOST, &key(index))? else { return Ok(()) };
        let (at, ours) = decode(&row)?;
        if at != index {
            return Ok(());
        }
        let find_digest = |digests: &[(u32, u128)], machine: u32| {
            let found = digests.iter().find(|(id, _)| *id == machine);
            found.map_or(0, |(_, digest)| *digest)
        };
        // The host's keyspace is compared last. It also differs when the outcomes of a machine
        // differ; the error should then name that machine.
        for machine in registry.ids().chain([HOST]) {
            let (ours, theirs) = (find_digest(&ours, machine), find_digest(theirs, machine));
            if ours != theirs {
                let machine = registry.name(machine).to_owned();
                return Err(Fault::Diverged { index, machine, ours, theirs });
            }
        }
        Ok(())
    }
}

fn key(index: Index) -> Vec<u8> {
    let slot = index.0 / DIGEST_STEP_ENTRIES % DIGESTS_KEPT;
    rows::key(rows::DIGESTS, &[&slot.to_be_bytes()])
}

fn decode(row: &[u8]) -> Result<Taken, Fault> {
    let read = || -> Result<Taken, Malformed> {
        let mut fields = Reader(row);
        let taken = (Index(fields.u64()?), read_digests(&mut fields)?);
        fields.end()?;
        Ok(taken)
    };
    read().map_err(|Malformed| Fault::Row("digests"))
}

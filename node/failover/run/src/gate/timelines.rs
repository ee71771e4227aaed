//! Finds the data directories that neither following nor a rewind may bring in line with the
//! primary.

use pgraft_failover::Position;
use pgraft_supervisor::Wal;

use crate::notes::Condition;
use crate::server::Server;
use crate::trouble::{Result, Trouble, passing, refuse};

/// Checks the WAL of a pulse before the supervisor gets it.
pub(super) fn compare(server: &Server, primary: &mut Wal) -> Result<()> {
    let needed = {
        let state = server.state();
        // Before a run has begun, the view of the machine can be old.
        let cluster = state.cluster.as_ref().filter(|_| state.present.supervisor.is_some());
        let Some(cluster) = cluster else {
            return Ok(());
        };
        let first = (u64::from(cluster.timeline) + 1).saturating_sub(cluster.epoch);
        if is_from_outside(&state.present.wal, primary, first) {
            return refuse(format!(
                "{} has WAL that was not written in this cluster, and that the primary lacks; if \
                 you do not need it, empty the folder to have it copied, and otherwise found the \
                 cluster from this server",
                server.options.pgdata.display()
            ));
        }
        state.present.needed.filter(|needed| needed.lsn > state.present.replayed)
    };
    if needed.is_none_or(|needed| extend_to(primary, needed)) {
        return Ok(());
    }
    let why = "the rewind came from a primary whose last WAL is lost; this server needs a copy";
    server.note_unusable(Condition::Ruined)?;
    server.interrupt(Trouble::Passing(why.to_owned()));
    passing(why)
}

/// Whether a server has commits that exist nowhere else. A rewind would remove them, or would take
/// their timeline for ours. `first` is the first timeline of the cluster.
fn is_from_outside(own: &Wal, primary: &Wal, first: u64) -> bool {
    let Some((end, history)) = own.0.split_last() else {
        return false;
    };
    let (same, shared) =
        (primary.0.iter().position(|it| it.timeline == end.timeline), own.shared_with(primary));
    end.timeline > primary.end().timeline
        || same.is_some_and(|place| primary.0[..place] != *history)
        || (u64::from(shared.timeline) < first && shared != *end)
}

/// A rewound server has not caught up before it is consistent, which can need WAL that the primary
/// has not flushed yet. Returns false if this primary will never have it.
fn extend_to(primary: &mut Wal, needed: Position) -> bool {
    if let Some(end) = primary.0.last_mut().filter(|end| end.timeline == needed.timeline) {
        *end = needed.max(*end);
    }
    primary.0.iter().any(|end| end.timeline == needed.timeline && *end >= needed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wal(ends: &[(u32, u64)]) -> Wal {
        Wal(ends.iter().map(|&(timeline, lsn)| Position { timeline, lsn }).collect())
    }

    #[test]
    fn only_wal_of_this_cluster_is_rewound() {
        let primary = wal(&[(1, 5), (12, 8), (14, 9)]);
        for (own, expected) in [
            (wal(&[]), false),
            (wal(&[(1, 5)]), false),
            (wal(&[(1, 5), (12, 20)]), false),
            (wal(&[(1, 5), (12, 7), (13, 20)]), false),
            (wal(&[(1, 5), (12, 8), (14, 20)]), false),
            (wal(&[(1, 6)]), true),
            (wal(&[(1, 5), (2, 6)]), true),
            (wal(&[(1, 5), (12, 7), (14, 8)]), true),
            (wal(&[(1, 5), (12, 8), (15, 9)]), true),
        ] {
            assert_eq!(is_from_outside(&own, &primary, 12), expected, "{own:?}");
        }
    }

    #[test]
    fn a_rewound_server_needs_the_wal_of_its_source() {
        let mut primary = wal(&[(1, 5), (3, 8)]);
        for (timeline, lsn, expected) in [(1, 5, true), (1, 6, false), (2, 6, false), (3, 9, true)]
        {
            assert_eq!(extend_to(&mut primary, Position { timeline, lsn }), expected);
        }
        assert_eq!(primary, wal(&[(1, 5), (3, 9)]));
    }
}

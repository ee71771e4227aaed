//! Finds the timelines that other servers have begun in the WAL archive, by following its history
//! files as a recovery does. A *placeholder* is an empty history file for a skipped number.
//!
//! If such a timeline comes from, say, the test of a backup, the next primary *passes* it: it
//! begins a higher one, so that a recovery to `latest` reaches the cluster again. But it never
//! passes the timelines of a take-over or of `pgraft failover abandon`. With these, an operator has
//! let some servers, or one, continue in the place of this cluster. They have skipped
//! [`TAKE_OVER_GAP`] numbers to stay above it.
//!
//! For example, the cluster is on timeline 5. If the archive has a real history file 6, the next
//! primary begins 7. If it has a hundred placeholders from 6 on, and then a real file whose parent
//! is 5, the cluster has been replaced.

use pgraft_failover::{Position, TAKE_OVER_GAP, Timeline};

/// A history file of another server, at which a recovery to `latest` would end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForeignTimeline {
    /// The next primary begins a timeline above this one.
    Passable(Timeline),
    /// A take-over or `abandon` has archived history files up to this one.
    Replacing(Timeline),
}

/// A search without I/O. The caller fetches each history file that is
/// [wanted](TimelineSearch::wanted), until the archive lacks one.
#[derive(Clone, Debug)]
pub struct TimelineSearch {
    own: Timeline,
    known: Timeline,
    /// The timeline of the last history file that was found.
    last: Timeline,
    /// Whether that file is a placeholder.
    is_placeholder: bool,
    /// The last real timeline before any take-over.
    to_pass: Timeline,
    /// Whether the timeline of a take-over or of `abandon` has been found.
    is_replaced: bool,
    has_timed_out: bool,
}

impl TimelineSearch {
    /// Begins after the server's `own` timeline. `known` is the highest number that the cluster
    /// already knows to be taken, so its next primary begins above that in any case.
    pub fn new(own: Timeline, known: Timeline) -> TimelineSearch {
        TimelineSearch {
            own,
            known,
            last: own,
            is_placeholder: false,
            to_pass: own,
            is_replaced: false,
            has_timed_out: false,
        }
    }

    /// The timeline to ask for.
    pub fn wanted(&self) -> Timeline {
        // A recovery stops at once if the file after the own timeline is missing, so that one comes
        // first. After it, the search jumps over the numbers that the cluster leaves out anyway.
        if self.last == self.own { self.own + 1 } else { self.known.max(self.last + 1) }
    }

    /// Records that the archive has the wanted file, with these lines. A placeholder has none.
    pub fn on_history_found(&mut self, history: &[Position]) {
        self.last = self.wanted();
        if let Some(parent) = history.last() {
            // A take-over shows as a real history file after a placeholder, far above its parent.
            // The distance alone is not enough: the test of an old backup can have a distant
            // parent, too, but takes the next free number, and so needs no placeholder.
            let follows_placeholder = self.is_placeholder;
            let is_distant = self.last.count_since(parent.timeline) >= TAKE_OVER_GAP;
            if follows_placeholder && is_distant && self.last > self.known {
                self.is_replaced = true;
            }
            if !self.is_replaced {
                self.to_pass = self.last;
            }
        }
        self.is_placeholder = history.is_empty();
    }

    /// Records that the archive has not answered the request for the wanted file.
    pub fn on_timeout(&mut self) {
        self.has_timed_out = true;
    }

    /// Whether the search has ended early, so that the archive may have further timelines.
    pub fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    /// The last timeline that has a history file, or else the own one.
    pub fn last(&self) -> Timeline {
        self.last
    }

    /// The timeline that the next primary must pass. Placeholders at the end do not count, because
    /// a take-over may be archiving them right now.
    pub fn timeline_to_pass(&self) -> Timeline {
        self.to_pass
    }

    /// The timeline at which a recovery to `latest` ends, unless that is the own one. It counts as
    /// `Replacing` whenever the next primary would not pass it, so also if it is a placeholder.
    pub fn foreign(&self) -> Option<ForeignTimeline> {
        let is_passed = self.to_pass.max(self.known) >= self.last;
        let kind = if is_passed { ForeignTimeline::Passable } else { ForeignTimeline::Replacing };
        (self.last > self.own).then(|| kind(self.last))
    }
}

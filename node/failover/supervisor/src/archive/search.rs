//! Follows the archive's history files from a timeline on, as a recovery does.
//!
//! The next primary passes the timelines of another server, such as the test of a backup. But it
//! never passes those of a take-over or of `abandon`. They have replaced this cluster, and their
//! gap exists to keep it below them.

use pgraft_failover::{Position, TAKE_OVER_GAP, Timeline};

/// A history file of another server, at which a recovery to `latest` would end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForeignTimeline {
    /// The next primary begins a timeline above this one.
    Passable(Timeline),
    /// A take-over or `abandon` has archived history files up to this one.
    Replacing(Timeline),
}

/// The driver fetches the history file that is [wanted](TimelineSearch::wanted), until the archive lacks
/// one.
#[derive(Clone, Debug)]
pub struct TimelineSearch {
    own: Timeline,
    known: Timeline,
    /// The last history file that was found, and whether it is a placeholder.
    last: Timeline,
    is_placeholder: bool,
    /// The last real timeline before any take-over.
    taken: Timeline,
    is_replaced: bool,
}

impl TimelineSearch {
    /// Begins after the `own` timeline. The cluster already leaves out all numbers up to `known`.
    pub fn new(own: Timeline, known: Timeline) -> TimelineSearch {
        TimelineSearch {
            own,
            known,
            last: own,
            is_placeholder: false,
            taken: own,
            is_replaced: false,
        }
    }

    /// The timeline to ask for.
    pub fn wanted(&self) -> Timeline {
        if self.last == self.own { self.own + 1 } else { self.known.max(self.last + 1) }
    }

    /// The archive has that history file, with these lines. A placeholder has none.
    pub fn note(&mut self, history: &[Position]) {
        self.last = self.wanted();
        if let Some(parent) = history.last() {
            // A recovery to an early target has a distant parent, too, but skips no number.
            let is_distant = self.last.count_since(parent.timeline) >= TAKE_OVER_GAP;
            self.is_replaced |= self.is_placeholder && is_distant && self.last > self.known;
            self.taken = if self.is_replaced { self.taken } else { self.last };
        }
        self.is_placeholder = history.is_empty();
    }

    /// The last timeline that has a history file, or else the own one.
    pub fn last(&self) -> Timeline {
        self.last
    }

    /// The timeline that the next primary must pass. Placeholders at the end do not count, because
    /// a take-over may be archiving them right now.
    pub fn taken(&self) -> Timeline {
        self.taken
    }

    /// Where a recovery ends, unless that is the own timeline.
    pub fn foreign(&self) -> Option<ForeignTimeline> {
        let is_passed = self.taken.max(self.known) >= self.last;
        let kind = if is_passed { ForeignTimeline::Passable } else { ForeignTimeline::Replacing };
        (self.last > self.own).then(|| kind(self.last))
    }
}

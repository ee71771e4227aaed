//! Requested faults of a disk: the kind, and the call at which each happens.

/// How a call fails. Each request makes one call fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// An I/O error. If a sync fails, all or part of its data is lost, and no later sync reports
    /// this.
    Io,
    /// The disk is full. This affects only create and write; other calls succeed.
    Full,
}

/// The kinds of modifying calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// A file is created.
    Create,
    /// Bytes are written.
    Write,
    /// A length is set.
    Truncate,
    /// A file is synced. The first sync of a new journal or WAL also syncs the directory.
    Sync,
    /// A file is deleted, the directory is synced, or both.
    Delete,
}

/// The result of a modifying call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Proceed,
    /// Only for writes: the data goes to a wrong position.
    Misdirected,
    Fail(Failure),
    Frozen,
}

/// Number of calls of one kind that still succeed before the fault happens.
type Countdown = Option<u64>;

/// All requested faults that have not happened yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PlannedFaults {
    pub(crate) freeze: Countdown,
    pub(crate) any: Option<(u64, Failure)>,
    pub(crate) write: Option<(u64, Failure)>,
    pub(crate) sync: Option<(u64, Failure)>,
    pub(crate) misdirect: Countdown,
}

fn due<T: Copy>(fault: &mut Option<(u64, T)>) -> Option<T> {
    match fault {
        None => None,
        Some((0, what)) => {
            let what = *what;
            *fault = None;
            Some(what)
        }
        Some((left, _)) => {
            *left -= 1;
            None
        }
    }
}

impl PlannedFaults {
    /// Counts a call on a disk that is not frozen, and returns its result.
    pub(crate) fn next_outcome(&mut self, call: Call) -> Outcome {
        if let Some(left) = &mut self.freeze {
            if *left == 0 {
                return Outcome::Frozen;
            }
            *left -= 1;
        }
        let mut failure = due(&mut self.any);
        let mut misdirected = None;
        match call {
            Call::Write => {
                failure = failure.or(due(&mut self.write));
                let mut fault = self.misdirect.map(|left| (left, ()));
                misdirected = due(&mut fault);
                self.misdirect = fault.map(|(left, ())| left);
            }
            Call::Sync => failure = failure.or(due(&mut self.sync)),
            Call::Create | Call::Truncate | Call::Delete => {}
        }
        match (failure, misdirected) {
            (Some(failure), _) => Outcome::Fail(failure),
            (None, Some(())) => Outcome::Misdirected,
            (None, None) => Outcome::Proceed,
        }
    }

    /// Whether a failure or misdirected write has not happened yet.
    pub(crate) fn has_planned_failure(&self) -> bool {
        let PlannedFaults { freeze: _, any, write, sync, misdirect } = self;
        any.is_some() || write.is_some() || sync.is_some() || misdirect.is_some()
    }
}

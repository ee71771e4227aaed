//! Two settings like `max_connections`.

/// A standby needs at least the values of its primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits(pub(crate) [u64; 2]);

impl Limits {
    pub(crate) fn at_least(self, other: Limits) -> Limits {
        Limits([0, 1].map(|at| self.0[at].max(other.0[at])))
    }

    pub(crate) fn covers(self, other: Limits) -> bool {
        self.at_least(other) == self
    }
}

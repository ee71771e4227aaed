//! Models the settings that must be at least as high on a standby as on its primary, such as
//! `max_connections`. There are two, so that one change can raise one and lower the other.

/// The values of the two settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits(pub(crate) [u64; 2]);

impl Limits {
    /// The higher value of each setting.
    pub(crate) fn at_least(self, other: Limits) -> Limits {
        Limits([0, 1].map(|at| self.0[at].max(other.0[at])))
    }

    /// Whether both settings are at least as high as in `other`.
    pub(crate) fn covers(self, other: Limits) -> bool {
        self.at_least(other) == self
    }
}

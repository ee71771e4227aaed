//! The kinds of histories, under Jepsen's names.

use std::fmt;

use clap::ValueEnum;

/// What the operations of a history mean.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Model {
    /// Reads, writes and compare-and-sets must be linearizable.
    CasRegister,
    /// Transactions that read and append to lists must have the --level.
    #[default]
    ListAppend,
    /// Transactions that read and write registers must have the --level.
    RwRegister,
    /// Transfers must keep the total of all accounts.
    Bank,
    /// The last read must have each element that was added.
    Set,
    /// No element that was added or read may disappear.
    SetFull,
    /// A read must lie between the certain and the possible additions.
    Counter,
    /// Reads must agree on the order of the writes.
    LongFork,
    /// Acquiring and releasing a lock must be linearizable.
    Mutex,
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("none is skipped").get_name())
    }
}

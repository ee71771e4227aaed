//! This package has the program `pgraft`, in `cli`. The node itself is the package `pgraft-core`,
//! so a change of the program or of the failover does not compile the node again.

pub use pgraft_core::*;

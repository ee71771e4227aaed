//! What both versions of the ledger accept and answer. All amounts are whole euros.

use pgraft_sdk::typed::Error;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Command {
    Deposit {
        to: u32,
        euros: u64,
    },
    Transfer {
        from: u32,
        to: u32,
        euros: u64,
    },
    /// Reserves money for a later payout.
    Hold {
        from: u32,
        euros: u64,
    },
    /// Pays out a part of the reserved money, or all of it, and frees the rest.
    Capture {
        hold: u64,
        euros: u64,
    },
    Release {
        hold: u64,
    },
    /// Pays out everything, unless money is reserved.
    Close {
        account: u32,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    Available(u64),
    Hold(u64),
    Paid(u64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Query {
    Available(u32),
    Total,
}

pub(crate) fn too_little() -> Error {
    Error::new(101, "there is too little money")
}

pub(crate) fn no_hold() -> Error {
    Error::new(102, "there is no such hold")
}

pub(crate) fn has_holds() -> Error {
    Error::new(103, "money is reserved")
}

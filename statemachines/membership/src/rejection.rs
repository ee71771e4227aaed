//! Reasons to refuse a command or query. The codes are part of the interface.

use pgraft_sdk::Error;
use pgraft_sdk::codec::CodecError;

use crate::{MEMBERS_MAX, Member, NAME_BYTES_MAX, Role};

/// Reason to refuse a command or query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The bytes are not a valid command or query.
    Malformed(CodecError),
    /// The first members are not valid.
    Genesis(String),
    /// No member ever had this id.
    UnknownMember(u64),
    /// The member was removed.
    MemberGone(u64),
    /// The id is 0 where an id is required, too large, or already used.
    Id(u64),
    /// The name is not valid.
    MalformedName(String),
    /// The address is not in the form `host:port`.
    MalformedAddress(String),
    /// Another member has this name.
    DuplicateName(String, u64),
    /// Another member has this address.
    DuplicateAddress(String, u64),
    /// Another change is in progress. Contains the member that is being changed and its role.
    Busy(u64, Role),
    /// The member is the last voter. Without it, the cluster could not accept commands any more.
    LastVoter(u64),
    /// The member is not a learner. Only learners can become voters.
    NotALearner(u64, Role),
    /// The member already has another data directory.
    IncarnationMismatch {
        /// Id of the member.
        id: u64,
        /// The data directory that was registered first.
        known: u128,
        /// The data directory in the command.
        announced: u128,
    },
    /// The cluster has the maximum number of members.
    TooManyMembers,
}

impl Rejection {
    /// The rejection code, at least 100. A code never changes its meaning.
    pub const fn code(&self) -> u32 {
        match self {
            Rejection::Malformed(_) => 100,
            Rejection::Genesis(_) => 101,
            Rejection::UnknownMember(_) => 102,
            Rejection::MemberGone(_) => 103,
            Rejection::Id(_) => 104,
            Rejection::MalformedName(_) => 105,
            Rejection::MalformedAddress(_) => 106,
            Rejection::DuplicateName(..) => 107,
            Rejection::DuplicateAddress(..) => 108,
            Rejection::Busy(..) => 109,
            Rejection::LastVoter(_) => 110,
            Rejection::NotALearner(..) => 111,
            Rejection::IncarnationMismatch { .. } => 112,
            Rejection::TooManyMembers => 113,
        }
    }

    fn message(&self) -> String {
        match self {
            Rejection::Malformed(error) => error.to_string(),
            Rejection::Genesis(why) => format!("first members: {why}"),
            Rejection::UnknownMember(id) => format!("there is no member {id}"),
            Rejection::MemberGone(id) => format!("member {id} is gone"),
            Rejection::Id(id) => format!("id {id} is 0, too large, or was used before"),
            Rejection::MalformedName(name) => format!(
                "name \"{name}\" is not 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-'"
            ),
            Rejection::MalformedAddress(address) => {
                format!("address \"{address}\" is not host:port")
            }
            Rejection::DuplicateName(name, id) => format!("member {id} has the name \"{name}\""),
            Rejection::DuplicateAddress(address, id) => {
                format!("member {id} has the address \"{address}\"")
            }
            Rejection::Busy(id, role) => format!(
                "another membership change is in progress: member {id} is {}; try again later",
                role.name()
            ),
            Rejection::LastVoter(id) => format!(
                "member {id} is the last voter and cannot be removed; promote another member first"
            ),
            Rejection::NotALearner(id, role) => {
                format!("member {id} is not a learner, but {}", role.name())
            }
            Rejection::IncarnationMismatch { id, known, announced } => format!(
                "incarnation-mismatch: member {id} is registered with data directory {known:032x}, \
                 but this node has {announced:032x}; remove the member and add it again"
            ),
            Rejection::TooManyMembers => {
                format!("the cluster already has {MEMBERS_MAX} members, the maximum")
            }
        }
    }
}

impl From<CodecError> for Rejection {
    fn from(error: CodecError) -> Rejection {
        Rejection::Malformed(error)
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        Error::new(rejection.code(), rejection.message())
    }
}

impl Rejection {
    /// Creates the rejection for a change in progress.
    pub(crate) fn busy(member: &Member) -> Rejection {
        Rejection::Busy(member.id, member.role)
    }
}

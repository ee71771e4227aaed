//! Decides whether a server founds a cluster, joins one, waits or refuses. Consensus cannot decide
//! this, because it begins only afterwards. [`decide`] does no I/O. It is asked at each [`Stage`],
//! after a first start as well as after `abandon`, `release`, `snapshot restore` and `take-over`.
//!
//! - Settings are no consent, because they outlive the first start. A database that has had other
//!   members founds a cluster only after one of those four commands.
//! - A server without files cannot know its past. But the nodes of a cluster call each missing
//!   member twice a second. So it listens before it founds, and closes if such a call comes later.
//! - A founder opens no database while another first member has more of it.
#![warn(missing_docs)]

mod facts;

pub use facts::{
    Call, Caller, Database, Facts, Files, FirstMember, Origin, Past, Position, Report, Stage,
};

/// How long a founder listens for its former cluster. A call can take a second to fail, and the
/// next one follows within half a second.
pub const LISTEN_MS: u64 = 2_000;

/// What a server does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision<'a> {
    /// It founds the cluster, or stays in the one that it has founded.
    Found,
    /// It takes part in a cluster that others found.
    Join,
    /// It decides again later.
    Wait(Awaited<'a>),
    /// It serves no client.
    Refuse(Refusal),
}

/// What a founder waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited<'a> {
    /// The end of [`LISTEN_MS`].
    Calls,
    /// This first member has not said what it has.
    Absent(&'a FirstMember),
    /// This first member may have commits that the founder lacks.
    Ahead(&'a FirstMember),
}

/// Why a new cluster would be a second one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Another cluster calls this server as its member.
    Called,
    /// The database has had other members, and no operator has taken it out of their cluster.
    NoConsent,
}

/// Decides what a server does with these facts.
pub fn decide<'a>(facts: &Facts<'a>) -> Decision<'a> {
    use Decision::{Found, Join, Refuse, Wait};
    let Facts { stage, past, call, has_listened } = *facts;
    let is_claimed = call >= Some(Call::OtherCluster);
    match stage {
        Stage::Node { first_members: 0, .. } => Join,
        Stage::Database { .. } if is_claimed && past != Past::Released => Refuse(Refusal::Called),
        Stage::Database { is_founder: false, .. } => Join,
        Stage::Database { own, others, .. } if past == Past::Released => compare(own, others),
        _ if past == Past::Released => Found,

        // Nobody else can invite the only first member, so each call is that of another cluster.
        Stage::Node { first_members: 1, .. } if call > Some(Call::Unformed) => {
            Refuse(Refusal::Called)
        }
        Stage::Node { has_failover: true, .. } if is_claimed => Refuse(Refusal::Called),
        Stage::Node { .. } if call == Some(Call::FormerCluster) => Refuse(Refusal::Called),
        // It listens while it waits for the other first members.
        Stage::Node { first_members: 2.., has_failover: false } if past == Past::Unknown => Found,
        Stage::Node { .. } | Stage::Database { .. } if !has_listened => Wait(Awaited::Calls),
        // Another first member has decided to found. Only the founder's database counts.
        Stage::Node { first_members: 2.., .. } if call.is_some() && !is_claimed => Found,
        Stage::Node { .. } | Stage::Database { .. } if past == Past::Member => {
            Refuse(Refusal::NoConsent)
        }
        Stage::Node { .. } => Found,
        Stage::Database { own, others, .. } => compare(own, others),

        Stage::Electing if call == Some(Call::FormerCluster) => Refuse(Refusal::Called),
        Stage::Running { members: 1 } if call > Some(Call::Unformed) => Refuse(Refusal::Called),
        Stage::Electing | Stage::Running { .. } => Found,
    }
}

/// A founder that has lost its disk could form a majority with a node that has never run. So all
/// first members must take part; one that knows the real cluster never does.
fn compare<'a>(own: &Database, others: &'a [FirstMember]) -> Decision<'a> {
    let absent = others.iter().find(|it| it.database.is_none());
    let ahead = others.iter().filter(|it| it.database.as_ref().is_some_and(|it| it.exceeds(own)));
    let ahead = ahead.max_by_key(|it| it.database.as_ref().and_then(Database::end));
    let awaited = absent.map(Awaited::Absent).or(ahead.map(Awaited::Ahead));
    awaited.map_or(Decision::Found, Decision::Wait)
}

/// Whether the first members in a server's settings could found a second cluster after the loss of
/// their files. `unlisted` of the present `members` are not among them.
pub fn would_found_again(first_members: usize, members: usize, unlisted: usize) -> bool {
    match first_members {
        0 => false,
        1 => members > 1,
        _ => 2 * unlisted >= members,
    }
}

//! A member of the cluster and its roles.

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Id of the member. Never 0. It returns only if its member never voted or was announced.
    pub id: u64,
    /// Name chosen by the administrator. Unique among the members that are not removed.
    pub name: String,
    /// Address for other members, `host:port`. Unique among the members that are not removed.
    pub address: String,
    /// Current role.
    pub role: Role,
    /// Id of the member's data directory; 0 or [`Member::NO_DIRECTORY`] if it is not known yet.
    pub incarnation: u128,
}

impl Member {
    /// The incarnation of a member with a reused id, until it is announced. Unlike 0, it matches no
    /// data directory, so all nodes refuse one from the earlier addition.
    pub const NO_DIRECTORY: u128 = u128::MAX;

    /// Whether the member's data directory is known.
    pub const fn is_announced(&self) -> bool {
        !matches!(self.incarnation, 0 | Member::NO_DIRECTORY)
    }
}

/// Role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Accepted, but not in the Raft configuration yet.
    Joining,
    /// Receives the log, but cannot vote.
    Learner,
    /// A learner that is becoming a voter, or the reverse. Nodes of earlier releases could not read
    /// a further role.
    Promoting,
    /// Receives the log and can vote.
    Voter,
    /// Being removed from the Raft configuration.
    Leaving,
    /// Removed permanently. The row is kept so that its node stays refused.
    Gone,
}

impl Role {
    /// All roles, in their usual order.
    pub const ALL: [Role; 6] =
        [Role::Joining, Role::Learner, Role::Promoting, Role::Voter, Role::Leaving, Role::Gone];

    /// Returns the roles that can follow this role. Any other change of roles is a bug.
    ///
    /// If the leader cannot change the Raft configuration, the member gets its previous role back:
    /// `Promoting` and `Leaving` become `Learner` or `Voter`. `Joining` becomes `Gone`.
    pub const fn may_become(self) -> &'static [Role] {
        match self {
            Role::Joining => &[Role::Learner, Role::Gone],
            Role::Learner => &[Role::Promoting, Role::Leaving],
            Role::Promoting => &[Role::Voter, Role::Learner],
            Role::Voter => &[Role::Leaving, Role::Promoting],
            Role::Leaving => &[Role::Gone, Role::Learner, Role::Voter],
            Role::Gone => &[],
        }
    }

    /// Changes the role.
    ///
    /// # Panics
    /// If [`Role::may_become`] does not allow the change. This is a bug in the caller.
    #[must_use]
    pub fn moved_to(self, next: Role) -> Role {
        assert!(self.may_become().contains(&next), "illegal move {self:?} to {next:?}");
        next
    }

    /// Name of the role in SQL, scripts and the documentation.
    pub const fn name(self) -> &'static str {
        match self {
            Role::Joining => "joining",
            Role::Learner => "learner",
            Role::Promoting => "promoting",
            Role::Voter => "voter",
            Role::Leaving => "leaving",
            Role::Gone => "gone",
        }
    }
}

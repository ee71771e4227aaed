//! The member list and the rules for changing it. Nothing here accesses the storage.

use std::collections::{BTreeMap, BTreeSet};

use crate::rejection::Rejection;
use crate::{Command, ConfRequest, ConfRequestKind, Genesis, Member, Reply, Role};

/// Maximum length of a name in bytes. The node has the same limit for its settings.
pub const NAME_BYTES_MAX: usize = 64;
/// Maximum length of a host name in bytes, as in DNS.
pub const HOST_BYTES_MAX: usize = 253;
/// Maximum number of members, not counting removed ones.
pub const MEMBERS_MAX: usize = 32;
/// Largest id. SQL functions return ids as `bigint`.
pub const ID_MAX: u64 = i64::MAX as u64;

/// All members, including removed ones, and the current change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct List {
    pub(crate) members: BTreeMap<u64, Member>,
    /// Greater than every id that was ever used.
    pub(crate) next_id: u64,
    pub(crate) change: Option<Change>,
    /// The added members that were never announced, promoted or demoted. Their ids may return.
    pub(crate) unused: BTreeSet<u64>,
}

/// The current change of the Raft configuration. There is at most one, so that the result never
/// depends on the order in which two changes finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    /// Id of the effect whose outcome completes the change.
    pub(crate) effect: u64,
    /// Id of the member that is changed.
    pub(crate) id: u64,
    /// Previous role of the member. It gets this role back if the leader cannot make the change.
    pub(crate) from: Role,
}

/// Result of an accepted command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The reply to the client.
    pub reply: Reply,
    /// The changed member, or `None` if nothing changes.
    pub member: Option<Member>,
    /// The change to request from the leader, and the previous role of the member. `None` if the
    /// Raft configuration stays the same.
    pub request: Option<(ConfRequest, Role)>,
}

impl List {
    /// Creates the first list.
    ///
    /// # Errors
    /// If the members are not valid: for example, two have the same name, or one is not a voter.
    pub fn begin(genesis: &Genesis) -> Result<List, Rejection> {
        let refuse = |why: String| Err(Rejection::Genesis(why));
        if genesis.members.is_empty() {
            return refuse("there are none".to_owned());
        }
        let mut list = List { next_id: 1, ..List::default() };
        for member in &genesis.members {
            if member.role != Role::Voter {
                return refuse(format!("member {} is not a voter", member.id));
            }
            if member.id == 0 {
                return Err(Rejection::Id(0));
            }
            let id = list.free_id(member.id)?;
            list.check_name_and_address(&member.name, &member.address)?;
            list.next_id = list.next_id.max(id + 1);
            list.members.insert(id, member.clone());
        }
        list.assert_invariants();
        Ok(list)
    }

    /// Returns all members, including removed ones, in ascending order of ids.
    pub fn members(&self) -> Vec<Member> {
        self.members.values().cloned().collect()
    }

    /// Checks a command and returns its result. Does not change the list.
    ///
    /// # Errors
    /// The reason to refuse the command.
    pub fn decide(&self, command: &Command) -> Result<Decision, Rejection> {
        match command {
            Command::Add { id, name, address } => self.add(*id, name, address),
            Command::Remove { id } => self.remove(*id),
            Command::Promote { id } => self.promote(*id),
            Command::Announce { id, incarnation } => self.announce(*id, *incarnation),
            Command::Update { id, address } => self.update(*id, address),
            Command::AddLearner { name, address } => self.add(0, name, address),
            Command::Rename { id, name } => self.rename(*id, name),
            Command::Demote { id } => self.demote(*id),
        }
    }

    /// Returns the member with its new role after the leader has made the change, or has failed
    /// (`done` is false). Returns `None` if `effect` is not the current change, because an outcome
    /// can arrive more than once.
    pub fn finish(&self, effect: u64, done: bool) -> Option<Member> {
        let change = self.change.filter(|change| change.effect == effect)?;
        let mut member = self.members[&change.id].clone();
        let next = match (member.role, done) {
            (Role::Joining, true) => Role::Learner,
            (Role::Joining, false) => Role::Gone,
            (Role::Promoting, true) if change.from == Role::Voter => Role::Learner,
            (Role::Promoting, true) => Role::Voter,
            (Role::Leaving, true) => Role::Gone,
            (Role::Promoting | Role::Leaving, false) => change.from,
            (role, _) => panic!("member {} has the role {role:?}, but is being changed", member.id),
        };
        member.role = member.role.moved_to(next);
        Some(member)
    }

    /// Checks the invariants of the list.
    ///
    /// # Panics
    /// If one does not hold. The list would then be wrong on every replica, so the node must stop.
    pub fn assert_invariants(&self) {
        let moving = |role| matches!(role, Role::Joining | Role::Promoting | Role::Leaving);
        let changing: Vec<u64> =
            self.members.values().filter(|m| moving(m.role)).map(|m| m.id).collect();
        let expected: Vec<u64> = self.change.iter().map(|change| change.id).collect();
        assert_eq!(changing, expected, "only the member that is being changed is between roles");
        let last = self.members.keys().next_back().copied().unwrap_or(0);
        assert!(last < self.next_id, "id {last} is in use, but the next id is {}", self.next_id);
        let voters = self.voters();
        assert!(voters > 0 || self.members.is_empty(), "the cluster has no voter");
    }

    fn voters(&self) -> usize {
        self.members.values().filter(|member| member.role == Role::Voter).count()
    }

    fn present(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| member.role != Role::Gone)
    }

    fn member(&self, id: u64) -> Result<&Member, Rejection> {
        match self.members.get(&id) {
            None => Err(Rejection::UnknownMember(id)),
            Some(member) if member.role == Role::Gone => Err(Rejection::MemberGone(id)),
            Some(member) => Ok(member),
        }
    }

    /// Only one configuration change at a time is allowed (Raft thesis, section 4.1).
    fn check_no_change_in_progress(&self) -> Result<(), Rejection> {
        match self.change {
            Some(change) => Err(Rejection::busy(&self.members[&change.id])),
            None => Ok(()),
        }
    }

    fn free_id(&self, requested_id: u64) -> Result<u64, Rejection> {
        let id = if requested_id == 0 { self.next_id } else { requested_id };
        // After a rollback, an earlier module announces members without updating `unused`.
        let may_return =
            |it: &Member| it.role == Role::Gone && !it.is_announced() && self.unused.contains(&id);
        if id > ID_MAX || !self.members.get(&id).is_none_or(may_return) {
            return Err(Rejection::Id(id));
        }
        Ok(id)
    }

    fn check_name(&self, name: &str) -> Result<(), Rejection> {
        if !is_name(name) {
            return Err(Rejection::MalformedName(name.to_owned()));
        }
        if let Some(member) = self.present().find(|member| member.name == name) {
            return Err(Rejection::DuplicateName(name.to_owned(), member.id));
        }
        Ok(())
    }

    fn check_name_and_address(&self, name: &str, address: &str) -> Result<(), Rejection> {
        self.check_name(name)?;
        self.check_address(address)?;
        if self.present().count() >= MEMBERS_MAX {
            return Err(Rejection::TooManyMembers);
        }
        Ok(())
    }

    /// Checks that an address is valid and belongs to no member.
    fn check_address(&self, address: &str) -> Result<(), Rejection> {
        if !is_address(address) {
            return Err(Rejection::MalformedAddress(address.to_owned()));
        }
        match self.present().find(|member| member.address == address) {
            Some(member) => Err(Rejection::DuplicateAddress(address.to_owned(), member.id)),
            None => Ok(()),
        }
    }

    fn add(&self, requested_id: u64, name: &str, address: &str) -> Result<Decision, Rejection> {
        let id = self.free_id(requested_id)?;
        self.check_name_and_address(name, address)?;
        self.check_no_change_in_progress()?;
        let (name, address) = (name.to_owned(), address.to_owned());
        let incarnation = if self.members.contains_key(&id) { Member::NO_DIRECTORY } else { 0 };
        let member = Member { id, name, address, role: Role::Joining, incarnation };
        let request = Some((conf_request(ConfRequestKind::AddLearner, id), Role::Joining));
        Ok(Decision { reply: Reply::Added { id }, member: Some(member), request })
    }

    fn remove(&self, id: u64) -> Result<Decision, Rejection> {
        let mut member = self.member(id)?.clone();
        self.check_no_change_in_progress()?;
        if member.role == Role::Voter && self.voters() == 1 {
            return Err(Rejection::LastVoter(id));
        }
        let from = member.role;
        member.role = member.role.moved_to(Role::Leaving);
        let request = Some((conf_request(ConfRequestKind::Remove, id), from));
        Ok(Decision { reply: Reply::Done, member: Some(member), request })
    }

    fn promote(&self, id: u64) -> Result<Decision, Rejection> {
        let mut member = self.member(id)?.clone();
        self.check_no_change_in_progress()?;
        if member.role != Role::Learner {
            return Err(Rejection::NotALearner(id, member.role));
        }
        member.role = member.role.moved_to(Role::Promoting);
        let request = Some((conf_request(ConfRequestKind::AddVoter, id), Role::Learner));
        Ok(Decision { reply: Reply::Done, member: Some(member), request })
    }

    fn demote(&self, id: u64) -> Result<Decision, Rejection> {
        let mut member = self.member(id)?.clone();
        self.check_no_change_in_progress()?;
        if member.role == Role::Learner {
            return Ok(Decision { reply: Reply::Done, member: Some(member), request: None });
        } else if self.voters() == 1 {
            return Err(Rejection::LastVoter(id));
        }
        member.role = member.role.moved_to(Role::Promoting);
        let request = Some((conf_request(ConfRequestKind::AddLearner, id), Role::Voter));
        Ok(Decision { reply: Reply::Done, member: Some(member), request })
    }

    fn announce(&self, id: u64, announced: u128) -> Result<Decision, Rejection> {
        let known = self.member(id)?.incarnation;
        // 0 means "not known yet" and is not a valid id of a data directory.
        let member = match known {
            _ if announced == 0 => {
                return Err(Rejection::IncarnationMismatch { id, known, announced });
            }
            0 | Member::NO_DIRECTORY => {
                Some(Member { incarnation: announced, ..self.member(id)?.clone() })
            }
            known if known == announced => None,
            _ => return Err(Rejection::IncarnationMismatch { id, known, announced }),
        };
        Ok(Decision { reply: Reply::Done, member, request: None })
    }

    fn rename(&self, id: u64, name: &str) -> Result<Decision, Rejection> {
        let member = self.member(id)?;
        if member.name == name {
            return Ok(Decision { reply: Reply::Done, member: None, request: None });
        }
        self.check_name(name)?;
        let member = Some(Member { name: name.to_owned(), ..member.clone() });
        Ok(Decision { reply: Reply::Done, member, request: None })
    }

    fn update(&self, id: u64, address: &str) -> Result<Decision, Rejection> {
        let member = self.member(id)?;
        if member.address == address {
            return Ok(Decision { reply: Reply::Done, member: None, request: None });
        }
        self.check_address(address)?;
        let member = Some(Member { address: address.to_owned(), ..member.clone() });
        Ok(Decision { reply: Reply::Done, member, request: None })
    }
}

fn conf_request(kind: ConfRequestKind, id: u64) -> ConfRequest {
    ConfRequest { changes: vec![(kind, id)] }
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_name_byte)
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b".-_".contains(&byte)
}

/// Checks `host:port`. The host is a name, an IPv4 address, or an IPv6 address in brackets. The
/// port is 1 to 65535.
fn is_address(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let port_ok = port.bytes().all(|byte| byte.is_ascii_digit())
        && port.parse::<u16>().is_ok_and(|number| number > 0);
    let inner = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let host_ok = match inner {
        Some(inner) => inner.parse::<core::net::Ipv6Addr>().is_ok(),
        None => (1..=HOST_BYTES_MAX).contains(&host.len()) && host.bytes().all(is_name_byte),
    };
    port_ok && host_ok
}

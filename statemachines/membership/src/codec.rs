//! Binary encoding of commands, queries, replies, effects and events. docs/FORMATS.md describes the
//! format.
//!
//! The state machine, the node and the gateways use it.

use pgraft_sdk::codec::{Reader, Writer};

pub use pgraft_sdk::codec::CodecError;

use crate::{Member, Role};

/// Version of the encoding. It is the first byte of every message.
pub const FORMAT: u8 = 1;
/// Kind of the effect that asks the leader to change the Raft configuration. Its payload is a
/// [`ConfRequest`].
pub const CONF_CHANGE: &str = "conf-change";
/// Topic of the event that is emitted when a member changes. Its payload is the [`Member`].
pub const TOPIC: &[u8] = b"members";

/// Configuration of the state machine: the first members of the cluster. All of them are voters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Genesis {
    /// The members in ascending order of ids.
    pub members: Vec<Member>,
}

/// Commands change the member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Adds a member. It starts as a learner.
    Add {
        /// Id of the new member; 0 means the next free id.
        id: u64,
        /// Name of the new member. Must be unique.
        name: String,
        /// Address of the new member, `host:port`.
        address: String,
    },
    /// Removes a member permanently.
    Remove {
        /// Id of the member.
        id: u64,
    },
    /// Makes a learner a voter.
    Promote {
        /// Id of the member.
        id: u64,
    },
    /// Registers the data directory of a member. A node sends this when it starts for the first
    /// time.
    Announce {
        /// Id of the member.
        id: u64,
        /// Id of the data directory. Must not be 0.
        incarnation: u128,
    },
    /// Changes the address of a member, for example before its server moves.
    Update {
        /// Id of the member.
        id: u64,
        /// The new address, `host:port`.
        address: String,
    },
    /// Like [`Command::Add`] with the id 0, but the member stays a learner until a client promotes
    /// it. Since version 1.1.0 of the module.
    AddLearner {
        /// Name of the new member. Must be unique.
        name: String,
        /// Address of the new member, `host:port`.
        address: String,
    },
    /// Changes the name of a member. Since version 1.1.0 of the module.
    Rename {
        /// Id of the member.
        id: u64,
        /// The new name. Must be unique.
        name: String,
    },
    /// Makes a voter a learner. A learner then stays one until a client promotes it. Since version
    /// 1.2.0 of the module.
    Demote {
        /// Id of the member.
        id: u64,
    },
}

/// Queries only read the member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query {
    /// Returns all members, including removed ones, in ascending order of ids.
    Members,
    /// Returns the members that only a client may promote. Since version 1.1.0.
    Learners,
}

/// Replies to commands and queries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The command was accepted.
    Done,
    /// The new member was accepted.
    Added {
        /// Id of the new member.
        id: u64,
    },
    /// All members, including removed ones, in ascending order of ids.
    Members(Vec<Member>),
}

/// A change of the Raft configuration, requested from the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfRequest {
    /// The kind of each change, and the id of the member.
    pub changes: Vec<(ConfRequestKind, u64)>,
}

/// Kind of change for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfRequestKind {
    /// Make it a voter.
    AddVoter,
    /// Make it a learner.
    AddLearner,
    /// Remove it.
    Remove,
}

impl Genesis {
    /// Encodes the configuration.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = begin();
        writer.list(&self.members, write_member);
        writer.finish()
    }

    /// Decodes a configuration.
    ///
    /// # Errors
    /// If the bytes were not written by [`Genesis::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Genesis, CodecError> {
        let mut reader = open(bytes)?;
        let members = reader.list("members", read_member)?;
        reader.end()?;
        Ok(Genesis { members })
    }
}

impl Member {
    /// Encodes the member. Events and stored rows use this format.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = begin();
        write_member(&mut writer, self);
        writer.finish()
    }

    /// Decodes a member.
    ///
    /// # Errors
    /// If the bytes were not written by [`Member::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Member, CodecError> {
        let mut reader = open(bytes)?;
        let member = read_member(&mut reader)?;
        reader.end()?;
        Ok(member)
    }
}

impl Command {
    /// Encodes the command.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = begin();
        match self {
            Command::Add { id, name, address } => {
                writer.u8(1).u64(*id).bytes(name.as_bytes()).bytes(address.as_bytes())
            }
            Command::Remove { id } => writer.u8(2).u64(*id),
            Command::Promote { id } => writer.u8(3).u64(*id),
            Command::Announce { id, incarnation } => writer.u8(4).u64(*id).u128(*incarnation),
            Command::Update { id, address } => writer.u8(5).u64(*id).bytes(address.as_bytes()),
            Command::AddLearner { name, address } => {
                writer.u8(6).bytes(name.as_bytes()).bytes(address.as_bytes())
            }
            Command::Rename { id, name } => writer.u8(7).u64(*id).bytes(name.as_bytes()),
            Command::Demote { id } => writer.u8(8).u64(*id),
        };
        writer.finish()
    }

    /// Decodes a command.
    ///
    /// # Errors
    /// If the bytes were not written by [`Command::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Command, CodecError> {
        let mut reader = open(bytes)?;
        let command = match reader.u8("command")? {
            1 => Command::Add {
                id: reader.u64("id")?,
                name: reader.text("name")?,
                address: reader.text("address")?,
            },
            2 => Command::Remove { id: reader.u64("id")? },
            3 => Command::Promote { id: reader.u64("id")? },
            4 => Command::Announce {
                id: reader.u64("id")?,
                incarnation: reader.u128("incarnation")?,
            },
            5 => Command::Update { id: reader.u64("id")?, address: reader.text("address")? },
            6 => {
                Command::AddLearner { name: reader.text("name")?, address: reader.text("address")? }
            }
            7 => Command::Rename { id: reader.u64("id")?, name: reader.text("name")? },
            8 => Command::Demote { id: reader.u64("id")? },
            _ => return Err(reader.error("command")),
        };
        reader.end()?;
        Ok(command)
    }
}

impl Query {
    /// Encodes the query.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = begin();
        match self {
            Query::Members => writer.u8(1),
            Query::Learners => writer.u8(2),
        };
        writer.finish()
    }

    /// Decodes a query.
    ///
    /// # Errors
    /// If the bytes were not written by [`Query::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Query, CodecError> {
        let mut reader = open(bytes)?;
        let query = match reader.u8("query")? {
            1 => Query::Members,
            2 => Query::Learners,
            _ => return Err(reader.error("query")),
        };
        reader.end()?;
        Ok(query)
    }
}

impl Reply {
    /// Encodes the reply.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = begin();
        match self {
            Reply::Done => writer.u8(1),
            Reply::Added { id } => writer.u8(2).u64(*id),
            Reply::Members(members) => writer.u8(3).list(members, write_member),
        };
        writer.finish()
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// If the bytes were not written by [`Reply::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Reply, CodecError> {
        let mut reader = open(bytes)?;
        let reply = match reader.u8("reply")? {
            1 => Reply::Done,
            2 => Reply::Added { id: reader.u64("id")? },
            3 => Reply::Members(reader.list("members", read_member)?),
            _ => return Err(reader.error("reply")),
        };
        reader.end()?;
        Ok(reply)
    }
}

impl ConfRequest {
    /// Encodes the request.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = begin();
        writer.list(&self.changes, |writer, (kind, id)| {
            writer.u8(*kind as u8 + 1).u64(*id);
        });
        writer.finish()
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// If the bytes were not written by [`ConfRequest::encode`].
    pub fn decode(bytes: &[u8]) -> Result<ConfRequest, CodecError> {
        let mut reader = open(bytes)?;
        let changes = reader.list("changes", |reader| {
            let kind = match reader.u8("kind of change")? {
                1 => ConfRequestKind::AddVoter,
                2 => ConfRequestKind::AddLearner,
                3 => ConfRequestKind::Remove,
                _ => return Err(reader.error("kind of change")),
            };
            Ok((kind, reader.u64("id")?))
        })?;
        reader.end()?;
        Ok(ConfRequest { changes })
    }
}

fn begin() -> Writer {
    let mut writer = Writer::with_capacity(64);
    writer.u8(FORMAT);
    writer
}

fn open(bytes: &[u8]) -> Result<Reader<'_>, CodecError> {
    let mut reader = Reader::new(bytes);
    match reader.u8("format 1")? {
        FORMAT => Ok(reader),
        _ => Err(reader.error("format 1")),
    }
}

fn write_member(writer: &mut Writer, member: &Member) {
    writer
        .u64(member.id)
        .bytes(member.name.as_bytes())
        .bytes(member.address.as_bytes())
        .u8(member.role as u8 + 1)
        .u128(member.incarnation);
}

fn read_member(reader: &mut Reader<'_>) -> Result<Member, CodecError> {
    Ok(Member {
        id: reader.u64("id")?,
        name: reader.text("name")?,
        address: reader.text("address")?,
        role: read_role(reader)?,
        incarnation: reader.u128("incarnation")?,
    })
}

fn read_role(reader: &mut Reader<'_>) -> Result<Role, CodecError> {
    let number = usize::from(reader.u8("role")?);
    let role = number.checked_sub(1).and_then(|place| Role::ALL.get(place));
    role.copied().ok_or(reader.error("role"))
}

//! Encoding of the commands in the log: the target machine, the sender, the session and the
//! payload.
//!
//! Layout, little endian: version u8 = 1, kind u8, then the fields of the kind in the order of
//! [`Command`]. A u32 length precedes strings and bytes.

pub(crate) mod change;
pub(crate) mod fields;

use bytes::Bytes;
use pgraft_replica::Index;

use crate::command::fields::{Malformed, Reader, Writer};
use crate::limits::{MACHINES_MAX, MESSAGE_BYTES_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX};
use crate::rejection::{Outcome, Rejection};

/// One command of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A command for a machine.
    Machine {
        /// Name of the machine.
        machine: String,
        /// Name of the sender, authenticated by the node that proposed the command. Empty =
        /// anonymous; `sys:...` = a node or a machine.
        principal: String,
        /// The session that ensures that the command is applied only once; 0 = none.
        session: u64,
        /// Number of the command in its session.
        seq: u64,
        /// The client has received the replies to all lower numbers.
        acked_below: u64,
        /// Payload, in the machine's own encoding.
        payload: Bytes,
    },
    /// Opens a session. The reply is the session's id, u64: index of the entry << 16 | position in
    /// the entry.
    OpenSession,
    /// Wakes a machine. The leader proposes it when its clock has passed the machine's wake time.
    Wake {
        /// Name of the machine.
        machine: String,
    },
    /// Reports the outcome of an effect that the leader performed.
    EffectDone {
        /// Name of the machine that requested the effect.
        machine: String,
        /// Id of the effect.
        id: u64,
        /// Outcome of the effect.
        outcome: Outcome,
    },
    /// Applies a command that one machine requested for another. The outbox contains it as an
    /// effect.
    Perform {
        /// Name of the machine that requested it.
        machine: String,
        /// Id of the effect.
        id: u64,
    },
    /// The leader's digests. A replica with other digests at that index has diverged and stops.
    Digest {
        /// The digests were taken after this entry.
        index: Index,
        /// Machine id and digest, in ascending order of ids.
        digests: Vec<(u32, u128)>,
    },
}

/// Why bytes cannot be decoded as a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// A newer version of the program wrote the command.
    #[error("command has version {0}, this program knows 1 and 2")]
    Version(u8),
    /// The kind is unknown.
    #[error("command is of unknown kind {0}")]
    Kind(u8),
    /// The bytes are too short or too long, or a field exceeds its limit.
    #[error("command is malformed")]
    Malformed,
}

impl From<Malformed> for CommandError {
    fn from(_: Malformed) -> CommandError {
        CommandError::Malformed
    }
}

const VERSION: u8 = 1;
const MACHINE: u8 = 1;
const OPEN_SESSION: u8 = 2;
const WAKE: u8 = 3;
const EFFECT_DONE: u8 = 4;
const DIGEST: u8 = 5;
const PERFORM: u8 = 6;

impl Command {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer(Vec::with_capacity(64));
        let is_newer = matches!(self, Command::Machine { machine, payload, .. }
            if machine == change::MACHINES && payload.first() == Some(&change::NEWER_VERSION));
        out.u8(if is_newer { change::NEWER_VERSION } else { VERSION });
        match self {
            Command::Machine { machine, principal, session, seq, acked_below, payload } => {
                out.0.reserve(machine.len() + principal.len() + payload.len());
                out.u8(MACHINE);
                out.bytes(machine.as_bytes());
                out.bytes(principal.as_bytes());
                out.u64(*session);
                out.u64(*seq);
                out.u64(*acked_below);
                out.bytes(payload);
            }
            Command::OpenSession => out.u8(OPEN_SESSION),
            Command::Wake { machine } => {
                out.u8(WAKE);
                out.bytes(machine.as_bytes());
            }
            Command::EffectDone { machine, id, outcome } => {
                out.u8(EFFECT_DONE);
                out.bytes(machine.as_bytes());
                out.u64(*id);
                write_outcome(&mut out, outcome);
            }
            Command::Perform { machine, id } => {
                out.u8(PERFORM);
                out.bytes(machine.as_bytes());
                out.u64(*id);
            }
            Command::Digest { index, digests } => {
                out.u8(DIGEST);
                out.u64(index.0);
                write_digests(&mut out, digests);
            }
        }
        Bytes::from(out.0)
    }

    /// Decodes what [`Command::encode`] returned. The payload is a slice of `data`, not a copy.
    ///
    /// # Errors
    /// When the version or kind is unknown, or a length is wrong.
    pub fn decode(data: &Bytes) -> Result<Command, CommandError> {
        let mut fields = Reader(data);
        let version = fields.u8()?;
        if ![VERSION, change::NEWER_VERSION].contains(&version) {
            return Err(CommandError::Version(version));
        }
        let command = match fields.u8()? {
            MACHINE => Command::Machine {
                machine: name(&mut fields, NAME_BYTES_MAX)?,
                principal: name(&mut fields, PRINCIPAL_BYTES_MAX)?,
                session: fields.u64()?,
                seq: fields.u64()?,
                acked_below: fields.u64()?,
                payload: data.slice_ref(fields.bytes()?),
            },
            OPEN_SESSION => Command::OpenSession,
            WAKE => Command::Wake { machine: name(&mut fields, NAME_BYTES_MAX)? },
            EFFECT_DONE => Command::EffectDone {
                machine: name(&mut fields, NAME_BYTES_MAX)?,
                id: fields.u64()?,
                outcome: read_outcome(&mut fields)?,
            },
            PERFORM => {
                Command::Perform { machine: name(&mut fields, NAME_BYTES_MAX)?, id: fields.u64()? }
            }
            DIGEST => {
                Command::Digest { index: Index(fields.u64()?), digests: read_digests(&mut fields)? }
            }
            kind => return Err(CommandError::Kind(kind)),
        };
        fields.end()?;
        Ok(command)
    }
}

fn name(fields: &mut Reader<'_>, bytes_max: usize) -> Result<String, Malformed> {
    let name = fields.string()?;
    if name.len() > bytes_max { Err(Malformed) } else { Ok(name.to_owned()) }
}

/// Layout: tag u8 (0 = reply, 1 = rejection), then the reply, or code u32 and message.
pub(crate) fn write_outcome(out: &mut Writer, outcome: &Outcome) {
    match outcome {
        Ok(reply) => {
            out.u8(0);
            out.bytes(reply);
        }
        Err(rejection) => {
            out.u8(1);
            out.u32(rejection.code);
            out.bytes(rejection.message.as_bytes());
        }
    }
}

pub(crate) fn read_outcome(fields: &mut Reader<'_>) -> Result<Outcome, Malformed> {
    match fields.u8()? {
        0 => Ok(Ok(fields.bytes()?.to_vec())),
        1 => {
            let rejection = Rejection { code: fields.u32()?, message: fields.string()?.to_owned() };
            if rejection.message.len() > 4 * MESSAGE_BYTES_MAX {
                return Err(Malformed);
            }
            Ok(Err(rejection))
        }
        _ => Err(Malformed),
    }
}

/// Layout: count u32, then machine u32 and digest u128 each.
pub(crate) fn write_digests(out: &mut Writer, digests: &[(u32, u128)]) {
    out.u32(u32::try_from(digests.len()).expect("MACHINES_MAX fits"));
    for (machine, digest) in digests {
        out.u32(*machine);
        out.u128(*digest);
    }
}

pub(crate) fn read_digests(fields: &mut Reader<'_>) -> Result<Vec<(u32, u128)>, Malformed> {
    let count = fields.u32()? as usize;
    if count > MACHINES_MAX + 1 {
        return Err(Malformed);
    }
    (0..count).map(|_| Ok((fields.u32()?, fields.u128()?))).collect()
}

#[cfg(test)]
mod tests;

//! Commands that change the machines themselves, for example install or upgrade. They are sent to
//! the reserved machine name [`MACHINES`]; their payload is a [`Change`].
//!
//! Layout, little endian: version u8, kind u8, then the fields of the kind in the order of
//! [`Change`]. `apply/lifecycle.rs` carries the changes out.

use crate::command::CommandError;
use crate::command::fields::{Malformed, Reader, Writer};
use crate::limits::{CONFIG_BYTES_MAX, LimitName, NAME_BYTES_MAX};

/// Reserved name: commands for it change the machines. No machine can have this name.
pub const MACHINES: &str = pgraft_client_types::system::MACHINES;

/// SHA-256 of a component; it identifies a module.
pub type Sha256Bytes = [u8; 32];

/// Limits to change, each with its new value.
pub type NewLimits = Vec<(LimitName, u64)>;

/// A command that creates, changes or removes a machine, or stores a module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Stores one part of a module. Parts must arrive in order. The reply is the number of bytes
    /// received so far, u64.
    Stage {
        /// SHA-256 of the whole module.
        sha256: Sha256Bytes,
        /// Size of the whole module in bytes.
        total: u64,
        /// Offset of this part in the module.
        offset: u64,
        /// Bytes of this part.
        bytes: Vec<u8>,
    },
    /// Creates a machine that runs a staged module.
    Install {
        /// Name of the new machine.
        machine: String,
        /// The module.
        sha256: Sha256Bytes,
        /// Configuration that is passed to the machine's `init`.
        config: Vec<u8>,
        /// Limits that differ from the default.
        limits: NewLimits,
    },
    /// Switches a machine to another staged module and migrates its rows if necessary.
    Upgrade {
        /// Name of the machine.
        machine: String,
        /// The new module.
        sha256: Sha256Bytes,
        /// The module that must be running now. If somebody else changed it in the meantime, the
        /// upgrade is refused.
        expect: Sha256Bytes,
        /// Allow a version that is not higher than the running one.
        any_version: bool,
        /// Keep the old rows, so that a rollback can restore them.
        keep_copy: bool,
        /// Limits that change together with the module.
        limits: NewLimits,
    },
    /// Runs the next step of a migration. The leader proposes it.
    Migrate {
        /// Name of the machine.
        machine: String,
        /// Number of the step.
        step: u32,
    },
    /// Switches back to the previous module, or cancels a running migration.
    Rollback {
        /// Name of the machine.
        machine: String,
        /// The module that must be running now, or the target of the running migration.
        expect: Sha256Bytes,
        /// Also restore the kept copy of the rows. Everything written since the upgrade is lost.
        restore: bool,
    },
    /// Changes the limits of a machine.
    Limit {
        /// Name of the machine.
        machine: String,
        /// Limits to change.
        limits: NewLimits,
    },
    /// Deletes the kept copy of a machine's rows.
    DropCopy {
        /// Name of the machine.
        machine: String,
    },
    /// Removes a machine and all its rows.
    Remove {
        /// Name of the machine.
        machine: String,
        /// The module that must be running now.
        expect: Sha256Bytes,
    },
    /// Calls a machine now, as if its timer had expired.
    Wake {
        /// Name of the machine.
        machine: String,
    },
    /// Makes a change only if some tables of its machine are still empty, as in its rehearsal.
    IfEmpty {
        /// The first bytes of the keys of each table.
        prefixes: Vec<Vec<u8>>,
        /// An upgrade or a rollback.
        change: Box<Change>,
    },
}

const VERSION: u8 = 1;
/// The version of the last two kinds, and of a command that contains one.
pub(super) const NEWER_VERSION: u8 = 2;
const STAGE: u8 = 1;
const INSTALL: u8 = 2;
const UPGRADE: u8 = 3;
const MIGRATE: u8 = 4;
const ROLLBACK: u8 = 5;
const LIMIT: u8 = 6;
const DROP_COPY: u8 = 7;
const REMOVE: u8 = 8;
const WAKE: u8 = 9;
const IF_EMPTY: u8 = 10;

impl Change {
    /// Name of the machine that changes; `None` for [`Change::Stage`].
    pub fn machine(&self) -> Option<&str> {
        match self {
            Change::Stage { .. } => None,
            Change::Install { machine, .. }
            | Change::Upgrade { machine, .. }
            | Change::Migrate { machine, .. }
            | Change::Rollback { machine, .. }
            | Change::Limit { machine, .. }
            | Change::DropCopy { machine }
            | Change::Wake { machine }
            | Change::Remove { machine, .. } => Some(machine),
            Change::IfEmpty { change, .. } => change.machine(),
        }
    }

    /// Encodes the change as the payload of a command.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::default();
        let is_newer = matches!(self, Change::Wake { .. } | Change::IfEmpty { .. });
        out.u8(if is_newer { NEWER_VERSION } else { VERSION });
        match self {
            Change::Stage { sha256, total, offset, bytes } => {
                out.u8(STAGE);
                out.raw(sha256);
                out.u64(*total);
                out.u64(*offset);
                out.bytes(bytes);
            }
            Change::Install { machine, sha256, config, limits } => {
                out.u8(INSTALL);
                out.bytes(machine.as_bytes());
                out.raw(sha256);
                out.bytes(config);
                write_limits(&mut out, limits);
            }
            Change::Upgrade { machine, sha256, expect, any_version, keep_copy, limits } => {
                out.u8(UPGRADE);
                out.bytes(machine.as_bytes());
                out.raw(sha256);
                out.raw(expect);
                out.u8(u8::from(*any_version));
                out.u8(u8::from(*keep_copy));
                write_limits(&mut out, limits);
            }
            Change::Migrate { machine, step } => {
                out.u8(MIGRATE);
                out.bytes(machine.as_bytes());
                out.u32(*step);
            }
            Change::Rollback { machine, expect, restore } => {
                out.u8(ROLLBACK);
                out.bytes(machine.as_bytes());
                out.raw(expect);
                out.u8(u8::from(*restore));
            }
            Change::Limit { machine, limits } => {
                out.u8(LIMIT);
                out.bytes(machine.as_bytes());
                write_limits(&mut out, limits);
            }
            Change::DropCopy { machine } => {
                out.u8(DROP_COPY);
                out.bytes(machine.as_bytes());
            }
            Change::Remove { machine, expect } => {
                out.u8(REMOVE);
                out.bytes(machine.as_bytes());
                out.raw(expect);
            }
            Change::Wake { machine } => {
                out.u8(WAKE);
                out.bytes(machine.as_bytes());
            }
            Change::IfEmpty { prefixes, change } => write_if_empty(&mut out, prefixes, change),
        }
        out.0
    }

    /// Decodes what [`Change::encode`] returned.
    ///
    /// # Errors
    /// When the version or kind is unknown, or a length is wrong.
    pub fn decode(data: &[u8]) -> Result<Change, CommandError> {
        let mut fields = Reader(data);
        let version = fields.u8()?;
        if ![VERSION, NEWER_VERSION].contains(&version) {
            return Err(CommandError::Version(version));
        }
        let change = match fields.u8()? {
            WAKE if version == NEWER_VERSION => Change::Wake { machine: name(&mut fields)? },
            IF_EMPTY if version == NEWER_VERSION => read_if_empty(&mut fields)?,
            kind if version == NEWER_VERSION => return Err(CommandError::Kind(kind)),
            STAGE => Change::Stage {
                sha256: fields.array()?,
                total: fields.u64()?,
                offset: fields.u64()?,
                bytes: fields.bytes()?.to_vec(),
            },
            INSTALL => Change::Install {
                machine: name(&mut fields)?,
                sha256: fields.array()?,
                config: config(&mut fields)?,
                limits: read_limits(&mut fields)?,
            },
            UPGRADE => Change::Upgrade {
                machine: name(&mut fields)?,
                sha256: fields.array()?,
                expect: fields.array()?,
                any_version: fields.flag()?,
                keep_copy: fields.flag()?,
                limits: read_limits(&mut fields)?,
            },
            MIGRATE => Change::Migrate { machine: name(&mut fields)?, step: fields.u32()? },
            ROLLBACK => Change::Rollback {
                machine: name(&mut fields)?,
                expect: fields.array()?,
                restore: fields.flag()?,
            },
            LIMIT => {
                Change::Limit { machine: name(&mut fields)?, limits: read_limits(&mut fields)? }
            }
            DROP_COPY => Change::DropCopy { machine: name(&mut fields)? },
            REMOVE => Change::Remove { machine: name(&mut fields)?, expect: fields.array()? },
            kind => return Err(CommandError::Kind(kind)),
        };
        fields.end()?;
        Ok(change)
    }
}

fn write_if_empty(out: &mut Writer, prefixes: &[Vec<u8>], change: &Change) {
    out.u8(IF_EMPTY);
    out.u32(u32::try_from(prefixes.len()).expect("there are few tables"));
    prefixes.iter().for_each(|prefix| out.bytes(prefix));
    out.bytes(&change.encode());
}

fn read_if_empty(fields: &mut Reader<'_>) -> Result<Change, CommandError> {
    let prefixes = (0..fields.u32()?).map(|_| fields.bytes().map(<[u8]>::to_vec));
    let prefixes = prefixes.collect::<Result<_, _>>()?;
    let change @ [VERSION, UPGRADE | ROLLBACK, ..] = fields.bytes()? else {
        return Err(Malformed.into());
    };
    Ok(Change::IfEmpty { prefixes, change: Box::new(Change::decode(change)?) })
}

fn name(fields: &mut Reader<'_>) -> Result<String, Malformed> {
    let name = fields.string()?;
    if name.len() > NAME_BYTES_MAX { Err(Malformed) } else { Ok(name.to_owned()) }
}

fn config(fields: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
    let config = fields.bytes()?;
    if config.len() > CONFIG_BYTES_MAX { Err(Malformed) } else { Ok(config.to_vec()) }
}

/// Layout: count u8, then limit u8 and value u64 each.
fn write_limits(out: &mut Writer, limits: &NewLimits) {
    out.u8(u8::try_from(limits.len()).expect("there are few limits"));
    for (limit, value) in limits {
        out.u8(*limit as u8);
        out.u64(*value);
    }
}

fn read_limits(fields: &mut Reader<'_>) -> Result<NewLimits, Malformed> {
    let count = fields.u8()?;
    let limit = |number: u8| LimitName::ALL.iter().copied().find(|limit| *limit as u8 == number);
    (0..count).map(|_| Ok((limit(fields.u8()?).ok_or(Malformed)?, fields.u64()?))).collect()
}

#[cfg(test)]
mod tests;

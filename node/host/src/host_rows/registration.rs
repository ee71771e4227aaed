//! The stored description of a machine: its module, its limits and its migration, if one is
//! running.
//!
//! Layout, little endian: version u8 = 2, id u32, SHA-256 of the module, schema u32, limits (u64
//! each, in the order of [`LimitName::ALL`]), then the other fields.

use pgraft_replica::Index;

use crate::command::change::Sha256Bytes;
use crate::command::fields::{Malformed, Reader, Writer};
use crate::limits::{LimitName, Limits};

const ROW_VERSION: u8 = 2;

/// A module that a machine ran before, and the schema version of its rows at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreviousModule {
    /// SHA-256 of the module.
    pub sha256: Sha256Bytes,
    /// Schema version of the rows.
    pub schema: u32,
}

/// A running migration. Until it is done, the machine refuses commands and queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Migration {
    /// The module that the machine will run.
    pub to: Sha256Bytes,
    /// The next step.
    pub step: u32,
    /// Keep the saved rows after the migration, for a later rollback.
    pub keep_copy: bool,
}

/// The stored description of a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// Id of the machine; also the id of its keyspace.
    pub id: u32,
    /// The module that the machine runs.
    pub sha256: Sha256Bytes,
    /// Schema version of its rows.
    pub schema: u32,
    /// Its limits.
    pub limits: Limits,
    /// The previous module, for a rollback.
    pub previous: Option<PreviousModule>,
    /// The running migration, if there is one.
    pub migration: Option<Migration>,
    /// The rows of the previous module are kept for a rollback.
    pub has_copy: bool,
    /// The wake time before the last upgrade, Unix milliseconds; 0 = none. A rollback that restores
    /// the rows restores it, too.
    pub wake_ms: u64,
    /// Index of the entry that last changed the module, or began or cancelled a migration.
    pub changed_at: Index,
    /// Log time of that change, Unix milliseconds.
    pub changed_ms: u64,
    /// Name of the sender of that change. For a later step of a migration, it is the sender of the
    /// upgrade.
    pub changed_by: String,
    /// Why the last migration was cancelled; empty if it was not.
    pub failure: String,
}

impl Registration {
    /// A new machine, without a module.
    pub(crate) fn new(id: u32, schema: u32, limits: Limits) -> Registration {
        Registration {
            id,
            sha256: [0; 32],
            schema,
            limits,
            previous: None,
            migration: None,
            has_copy: false,
            wake_ms: 0,
            changed_at: Index::ZERO,
            changed_ms: 0,
            changed_by: String::new(),
            failure: String::new(),
        }
    }

    /// Whether old rows are saved before they change (`saved_rows.rs`).
    pub(crate) fn saves_old_rows(&self) -> bool {
        self.has_copy || self.migration.is_some()
    }

    /// Whether the machine runs this module, ran it before, or migrates to it.
    pub(crate) fn uses(&self, sha256: &Sha256Bytes) -> bool {
        self.sha256 == *sha256
            || self.previous.is_some_and(|ran| ran.sha256 == *sha256)
            || self.migration.is_some_and(|migration| migration.to == *sha256)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Registration {
            id,
            sha256,
            schema,
            mut limits,
            previous,
            migration,
            has_copy,
            wake_ms,
            changed_at,
            changed_ms,
            changed_by,
            failure,
        } = self.clone();
        let mut out = Writer::default();
        out.u8(ROW_VERSION);
        out.u32(id);
        out.raw(&sha256);
        out.u32(schema);
        LimitName::ALL.into_iter().for_each(|name| out.u64(*limits.value_mut(name)));
        out.u8(u8::from(previous.is_some()));
        if let Some(PreviousModule { sha256, schema }) = previous {
            out.raw(&sha256);
            out.u32(schema);
        }
        out.u8(u8::from(migration.is_some()));
        if let Some(Migration { to, step, keep_copy }) = migration {
            out.raw(&to);
            out.u32(step);
            out.u8(u8::from(keep_copy));
        }
        out.u8(u8::from(has_copy));
        out.u64(wake_ms);
        out.u64(changed_at.0);
        out.u64(changed_ms);
        out.bytes(changed_by.as_bytes());
        out.bytes(failure.as_bytes());
        out.0
    }

    pub(crate) fn decode(row: &[u8]) -> Result<Registration, Malformed> {
        let mut fields = Reader(row);
        if fields.u8()? != ROW_VERSION {
            return Err(Malformed);
        }
        let (id, sha256, schema) = (fields.u32()?, fields.array()?, fields.u32()?);
        let mut limits = Limits::DEFAULT;
        for name in LimitName::ALL {
            *limits.value_mut(name) = fields.u64()?;
        }
        let previous = match fields.flag()? {
            true => Some(PreviousModule { sha256: fields.array()?, schema: fields.u32()? }),
            false => None,
        };
        let migration = match fields.flag()? {
            true => Some(Migration {
                to: fields.array()?,
                step: fields.u32()?,
                keep_copy: fields.flag()?,
            }),
            false => None,
        };
        let registration = Registration {
            id,
            sha256,
            schema,
            limits,
            previous,
            migration,
            has_copy: fields.flag()?,
            wake_ms: fields.u64()?,
            changed_at: Index(fields.u64()?),
            changed_ms: fields.u64()?,
            changed_by: fields.string()?.to_owned(),
            failure: fields.string()?.to_owned(),
        };
        fields.end()?;
        Ok(registration)
    }
}

//! Checks of a change of the machines. They are made when the change is rehearsed, and again when
//! its log entry is applied.

use crate::command::change::{MACHINES, NewLimits, Sha256Bytes};
use crate::command::fields::hex;
use crate::guest::module::Module;
use crate::host_rows::registration::Registration;
use crate::limits::{Limits, NAME_BYTES_MAX};
use crate::rejection::{HostCode, Rejection};

/// A rejection because the machine or the module is in another state than the change expects.
pub(crate) fn conflict(text: impl Into<String>) -> Rejection {
    Rejection::with_message(HostCode::Conflict, text)
}

/// The rejection of an upgrade that needs a copy of the rows while effects are waiting.
pub fn has_effects() -> Rejection {
    conflict("the machine has effects that are not done yet; try the upgrade again later")
}

/// Checks that a new machine may have this name. `taken` is the machine that has it already.
pub(crate) fn check_name(name: &str, taken: Option<&Registration>) -> Result<(), Rejection> {
    if !is_name(name) {
        return Err(conflict(format!(
            "{name:?} is not a valid machine name: use a lower-case letter, then up to {} \
             lower-case letters, digits, _ and -; {MACHINES:?} is reserved",
            NAME_BYTES_MAX - 1
        )));
    }
    match taken {
        None => Ok(()),
        Some(row) => Err(conflict(format!(
            "there is a machine {name:?} already, which runs module {}",
            hex(&row.sha256)
        ))),
    }
}

/// Whether a machine can have this name.
pub fn is_name(name: &str) -> bool {
    let tail = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    let first = name.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase());
    first && name.len() <= NAME_BYTES_MAX && name != MACHINES && name.as_bytes().iter().all(tail)
}

/// Checks that a machine runs the module that the sender of the change expects.
pub(crate) fn check_running_module(
    runs: &Sha256Bytes,
    expect: &Sha256Bytes,
) -> Result<(), Rejection> {
    if runs == expect {
        return Ok(());
    }
    let (runs, expect) = (hex(runs), hex(expect));
    Err(conflict(format!("the machine runs module {runs}, not {expect}")))
}

/// Checks that the new version is higher. So one administrator cannot undo another's upgrade by
/// mistake.
pub(crate) fn check_version(
    old: &Module,
    new: &Module,
    any_version: bool,
) -> Result<(), Rejection> {
    let (old, new) = (&old.manifest.version, &new.manifest.version);
    let is_higher = match (semver::Version::parse(old), semver::Version::parse(new)) {
        (Ok(old), Ok(new)) => new > old,
        // The old version is not a valid semantic version, the new one is.
        (Err(_), Ok(_)) => true,
        (_, Err(_)) => false,
    };
    if is_higher || any_version {
        return Ok(());
    }
    Err(conflict(format!(
        "version {new} is not higher than the running version {old}; use any_version => true to \
         allow it"
    )))
}

/// Checks that a module can read rows of this schema, directly or after its migration.
pub(crate) fn check_schema(module: &Module, schema: u32) -> Result<(), Rejection> {
    let (from, to) = (module.manifest.migrates_from, module.schema());
    if (from..=to).contains(&schema) {
        return Ok(());
    }
    Err(conflict(format!(
        "the rows have schema {schema}, but the module supports only schemas {from} to {to}"
    )))
}

/// Returns `limits` with `changes` applied.
pub(crate) fn with_limits(limits: Limits, changes: &NewLimits) -> Result<Limits, Rejection> {
    limits.with(changes).map_err(|why| Rejection::with_message(HostCode::Quota, why))
}

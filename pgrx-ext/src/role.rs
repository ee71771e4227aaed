//! The current database role.

use std::ffi::{CStr, CString};

use pgrx::prelude::*;

use crate::encoding;

/// The role that may manage machines and use all of them.
pub(crate) const ADMIN: &CStr = c"pgraft_admin";

/// The current role, which is passed to the machines.
pub(crate) fn principal() -> String {
    // SAFETY: there is a current user inside a transaction. The name is copied at once.
    unsafe {
        if !pg_sys::IsTransactionState() {
            // A background worker of pgraft.
            return String::new();
        }
        let name = pg_sys::GetUserNameFromId(pg_sys::GetUserId(), true);
        if name.is_null() {
            return String::new();
        }
        encoding::role_name(CStr::from_ptr(name).to_bytes())
    }
}

pub(crate) fn is_superuser() -> bool {
    User::current().is_superuser()
}

/// Whether the current role is a superuser, or a member of `pgraft_admin`.
pub(crate) fn is_admin() -> bool {
    is_member(ADMIN)
}

/// Whether the current role is a superuser, or has the privileges of `role`.
pub(crate) fn is_member(role: &CStr) -> bool {
    User::current().is_member(role)
}

/// A role whose privileges are checked. The current role can change while a cursor is open.
#[derive(Clone, Copy)]
pub(crate) struct User(pg_sys::Oid);

impl User {
    pub(crate) fn current() -> User {
        // SAFETY: there is a current user inside a transaction.
        User(unsafe { pg_sys::GetUserId() })
    }

    pub(crate) fn is_superuser(self) -> bool {
        // SAFETY: called on the backend's thread inside a statement.
        unsafe { pg_sys::superuser_arg(self.0) }
    }

    /// Whether it is a superuser, or has the privileges of `role`.
    pub(crate) fn is_member(self, role: &CStr) -> bool {
        if self.is_superuser() {
            return true;
        }
        let id = id_of(role);
        // SAFETY: called on the backend's thread inside a statement.
        id != pg_sys::InvalidOid && unsafe { pg_sys::has_privs_of_role(self.0, id) }
    }
}

/// The roles that have this name, in UTF-8 or in the encoding of this database.
pub(crate) fn named(name: &str) -> impl Iterator<Item = CString> {
    let converted = encoding::exact(name).filter(|bytes| **bytes != *name.as_bytes());
    let spellings = converted.into_iter().chain([name.as_bytes().into()]);
    let names = spellings.filter_map(|bytes| CString::new(bytes).ok());
    names.filter(|name| id_of(name) != pg_sys::InvalidOid)
}

fn id_of(role: &CStr) -> pg_sys::Oid {
    // SAFETY: called on the backend's thread inside a statement, with a null-terminated name.
    unsafe { pg_sys::get_role_oid(role.as_ptr(), true) }
}

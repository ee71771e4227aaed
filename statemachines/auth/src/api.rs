//! Commands, queries and their answers.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Maximum length of the name of a user or role, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Length of the key that signs tokens, in bytes.
pub const SECRET_BYTES: usize = 32;
/// Name of the user and of the role that have all permissions.
pub const ROOT: &str = "root";
/// Revision of the permissions before the first change.
pub const FIRST_REVISION: u64 = 1;

/// Configuration of a new state machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Config {
    /// Key that signs tokens: [`SECRET_BYTES`] random bytes.
    pub secret: Vec<u8>,
}

/// A command: a change of users, roles or permissions. The reply is the new revision.
///
/// Only the etcd API checks whether a client may send a command. So the administrator of a server
/// can still change permissions if the password of `root` is lost: `pgraft machine call` sends
/// commands without this check.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Requests need permissions from now on.
    Enable,
    /// Requests need no permissions. All tokens become invalid.
    Disable,
    /// Adds a user.
    UserAdd {
        /// Name of the user.
        name: String,
        /// Hash of the password, or `None` if the user can only log in with a certificate.
        password_hash: Option<String>,
    },
    /// Deletes a user.
    UserDelete(String),
    /// Sets the password of a user. A user without a password does not get one, as in etcd.
    UserChangePassword {
        /// Name of the user.
        name: String,
        /// Hash of the new password.
        password_hash: String,
    },
    /// Gives a role to a user.
    UserGrantRole {
        /// Name of the user.
        user: String,
        /// Name of the role.
        role: String,
    },
    /// Takes a role from a user.
    UserRevokeRole {
        /// Name of the user.
        user: String,
        /// Name of the role.
        role: String,
    },
    /// Adds a role without permissions.
    RoleAdd(String),
    /// Deletes a role and takes it from all users.
    RoleDelete(String),
    /// Adds a permission to a role, or changes its kind.
    RoleGrantPermission {
        /// Name of the role.
        role: String,
        /// The permission.
        permission: Permission,
    },
    /// Removes the permission with exactly these keys from a role.
    RoleRevokePermission {
        /// Name of the role.
        role: String,
        /// The keys.
        keys: Keys,
    },
}

/// A range of keys, in the format of etcd's requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Keys {
    /// The first key.
    pub key: Vec<u8>,
    /// End of the range, not included. Empty: only `key`. One zero byte: there is no end.
    pub range_end: Vec<u8>,
}

/// The kind of access that a permission allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Reading and watching keys.
    Read,
    /// Changing and deleting keys.
    Write,
    /// Both.
    ReadWrite,
}

/// A permission for a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// The keys.
    pub keys: Keys,
    /// The kind of access that is allowed.
    pub kind: Kind,
}

/// How a client proves its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Credentials {
    /// The client did not log in.
    Nothing,
    /// With a token from [`Query::LogIn`].
    Token(String),
    /// With a certificate that the node has verified. This is its common name.
    CommonName(String),
}

/// The requirement of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Need {
    /// Any user that has logged in.
    User,
    /// The role `root`.
    Root,
    /// The client must have the role `root`, or be this user.
    RootOrUser(String),
    /// The role `root`, or this role.
    RootOrRole(String),
    /// Permissions for keys.
    Keys(Vec<Access>),
}

/// One access to keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The keys.
    pub keys: Keys,
    /// True for a change, false for a read.
    pub write: bool,
}

/// A query.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Query {
    /// Whether authentication is enabled, and the revision: [`Answer::Status`].
    Status,
    /// Checks whether a client may do something: [`Answer::Allowed`], or a refusal.
    Check {
        /// How the client proves its name.
        credentials: Credentials,
        /// Time of its request, in Unix milliseconds. The token must be valid then.
        time_ms: u64,
        /// The requirement of its request.
        need: Need,
    },
    /// Prepares a login: [`Answer::LogIn`].
    LogIn {
        /// Name of the user.
        user: String,
        /// Time until which the token is valid, in Unix milliseconds.
        until_ms: u64,
    },
    /// The names of all users: [`Answer::Names`].
    Users,
    /// The roles of a user: [`Answer::Names`].
    User(String),
    /// The names of all roles: [`Answer::Names`].
    Roles,
    /// The permissions of a role: [`Answer::Permissions`].
    Role(String),
}

/// Answer to a query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// State of the authentication.
    Status {
        /// Requests need permissions.
        enabled: bool,
        /// Number of the last change of users, roles and permissions.
        revision: u64,
    },
    /// The client meets the requirement.
    Allowed {
        /// Authentication is enabled.
        enabled: bool,
        /// Name of the user. Empty if authentication is disabled.
        user: String,
    },
    /// The data with which a node checks a password.
    LogIn {
        /// Hash of the password. `None` if there is no such user or it has no password.
        password_hash: Option<String>,
        /// The token for the client if its password is right. It was signed for the password with
        /// this hash, so it is invalid if the password has changed since.
        token: String,
    },
    /// Names in ascending order.
    Names(BTreeSet<String>),
    /// Permissions in ascending order of their keys.
    Permissions(Vec<Permission>),
}

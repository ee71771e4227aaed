//! Carries out commands and queries.

use std::collections::BTreeSet;

use pgraft_sdk::typed::{Caller, Context, Machine};

use crate::api::*;
use crate::ranges::covers;
use crate::rejection::Refusal;
use crate::rows::{ROLES, Role, SECRET, STATE, State, USERS, User};
use crate::token::{self, Login};

/// The state machine for users, roles and permissions.
pub struct Auth;

impl Machine for Auth {
    const NAME: &'static str = "auth";
    const VERSION: &'static str = "1.0.0";
    type Config = Config;
    type Command = Command;
    type Reply = u64;
    type Query = Query;
    type Answer = Answer;
    type Error = Refusal;

    fn init(_ctx: &Context, config: Config) -> Result<(), Refusal> {
        if config.secret.len() != SECRET_BYTES {
            return Err(Refusal::BadSecret);
        }
        SECRET.put(&config.secret);
        Ok(())
    }

    fn apply(_ctx: &Context, _from: &Caller, command: Command) -> Result<u64, Refusal> {
        let mut state = State::get();
        if carry_out(command, &mut state)? {
            state.revision += 1;
        }
        STATE.put(&state);
        Ok(state.revision)
    }

    fn query(_ctx: &Context, query: Query) -> Result<Answer, Refusal> {
        match query {
            Query::Status => {
                let State { enabled, revision, .. } = State::get();
                Ok(Answer::Status { enabled, revision })
            }
            Query::Check { credentials, time_ms, need } => check(credentials, time_ms, &need),
            Query::LogIn { user, until_ms } => log_in(user, until_ms),
            Query::Users => Ok(Answer::Names(USERS.keys(..).collect())),
            Query::User(name) => {
                Ok(Answer::Names(USERS.get(&name).ok_or(Refusal::UserNotFound)?.roles))
            }
            Query::Roles => Ok(Answer::Names(ROLES.keys(..).collect())),
            Query::Role(name) => permissions(&name),
        }
    }

    /// While authentication is enabled, there is an administrator.
    fn invariant(_ctx: &Context) -> Result<(), String> {
        let root = USERS.get(ROOT);
        if State::get().enabled && !root.is_some_and(|root| root.is_root()) {
            return Err("authentication is enabled, but no user root has the role root".to_owned());
        }
        Ok(())
    }
}

/// Carries out a command. Returns whether the revision increases, as in etcd.
fn carry_out(command: Command, state: &mut State) -> Result<bool, Refusal> {
    match command {
        Command::Enable => return enable(state),
        Command::Disable => return Ok(disable(state)),
        Command::UserAdd { name, password_hash } => add_user(&name, password_hash, state)?,
        Command::UserDelete(name) if state.enabled && name == ROOT => {
            return Err(Refusal::InvalidChange);
        }
        Command::UserDelete(name) => {
            USERS.take(&name).ok_or(Refusal::UserNotFound)?;
        }
        Command::UserChangePassword { name, password_hash } => {
            let mut user = USERS.get(&name).ok_or(Refusal::UserNotFound)?;
            user.password_hash = user.password_hash.and(Some(password_hash));
            user.logins_since = state.revision + 1;
            USERS.put(&name, &user);
        }
        Command::UserGrantRole { user, role } => return grant_role(&user, role),
        Command::UserRevokeRole { user, role } => revoke_role(&user, &role, state)?,
        Command::RoleAdd(name) => {
            check_name(&name, Refusal::RoleEmpty)?;
            if ROLES.has(&name) {
                return Err(Refusal::RoleExists);
            }
            ROLES.put(&name, &Role::default());
        }
        Command::RoleDelete(name) => delete_role(&name, state)?,
        Command::RoleGrantPermission { role: name, permission } => {
            let mut role = ROLES.get(&name).ok_or(Refusal::RoleNotFound)?;
            if permission.keys.is_empty() {
                return Err(Refusal::InvalidChange);
            }
            role.permissions.insert(permission.keys, permission.kind);
            ROLES.put(&name, &role);
        }
        Command::RoleRevokePermission { role: name, keys } => {
            let mut role = ROLES.get(&name).ok_or(Refusal::RoleNotFound)?;
            role.permissions.remove(&keys).ok_or(Refusal::PermissionNotGranted)?;
            ROLES.put(&name, &role);
        }
    }
    Ok(true)
}

fn enable(state: &mut State) -> Result<bool, Refusal> {
    let root = USERS.get(ROOT).ok_or(Refusal::RootUserMissing)?;
    if !root.is_root() {
        return Err(Refusal::RootRoleMissing);
    }
    state.enabled = true;
    Ok(false)
}

fn disable(state: &mut State) -> bool {
    if !state.enabled {
        return false;
    }
    state.enabled = false;
    state.logins_since = state.revision + 1;
    true
}

fn add_user(name: &str, password_hash: Option<String>, state: &State) -> Result<(), Refusal> {
    check_name(name, Refusal::UserEmpty)?;
    if USERS.has(name) {
        return Err(Refusal::UserExists);
    }
    let logins_since = state.revision + 1;
    USERS.put(name, &User { password_hash, roles: BTreeSet::new(), logins_since });
    Ok(())
}

fn grant_role(name: &str, role: String) -> Result<bool, Refusal> {
    let mut user = USERS.get(name).ok_or(Refusal::UserNotFound)?;
    if role != ROOT && !ROLES.has(&role) {
        return Err(Refusal::RoleNotFound);
    }
    let is_new = user.roles.insert(role);
    USERS.put(name, &user);
    Ok(is_new)
}

fn check_name(name: &str, empty: Refusal) -> Result<(), Refusal> {
    match name.len() {
        0 => Err(empty),
        1..=NAME_BYTES_MAX => Ok(()),
        _ => Err(Refusal::NameTooLong),
    }
}

fn revoke_role(name: &str, role: &str, state: &State) -> Result<(), Refusal> {
    if state.enabled && name == ROOT && role == ROOT {
        return Err(Refusal::InvalidChange);
    }
    let mut user = USERS.get(name).ok_or(Refusal::UserNotFound)?;
    if !user.roles.remove(role) {
        return Err(Refusal::RoleNotGranted);
    }
    USERS.put(name, &user);
    Ok(())
}

fn delete_role(name: &str, state: &State) -> Result<(), Refusal> {
    if state.enabled && name == ROOT {
        return Err(Refusal::InvalidChange);
    }
    if !ROLES.delete(name) {
        return Err(Refusal::RoleNotFound);
    }
    let users: Vec<(String, User)> =
        USERS.iter().filter(|(_, user)| user.roles.contains(name)).collect();
    for (user_name, mut user) in users {
        user.roles.remove(name);
        USERS.put(&user_name, &user);
    }
    Ok(())
}

fn check(credentials: Credentials, time_ms: u64, need: &Need) -> Result<Answer, Refusal> {
    let state = State::get();
    if !state.enabled {
        return Ok(Answer::Allowed { enabled: false, user: String::new() });
    }
    let (name, user) = match credentials {
        Credentials::Nothing => return Err(Refusal::UserEmpty),
        Credentials::CommonName(name) => {
            let user = USERS.get(&name).ok_or(match need {
                Need::Keys(_) => Refusal::PermissionDenied,
                _ => Refusal::UserNotFound,
            })?;
            (name, user)
        }
        Credentials::Token(text) => {
            let login = token::verify(&secret(), &text, time_ms).ok_or(Refusal::InvalidToken)?;
            let user = USERS.get(&login.user).ok_or(Refusal::InvalidToken)?;
            if login.revision < user.logins_since.max(state.logins_since) {
                return Err(Refusal::InvalidToken);
            }
            (login.user, user)
        }
    };
    let allowed = user.is_root()
        || match need {
            Need::User => true,
            Need::Root => false,
            Need::RootOrUser(other) => *other == name,
            Need::RootOrRole(role) => user.roles.contains(role),
            Need::Keys(accesses) => may_access(&user, accesses),
        };
    if allowed {
        Ok(Answer::Allowed { enabled: true, user: name })
    } else {
        Err(Refusal::PermissionDenied)
    }
}

fn secret() -> Vec<u8> {
    SECRET.get().expect("every state machine has a secret")
}

/// Whether the permissions of all roles of a user together allow all accesses.
fn may_access(user: &User, accesses: &[Access]) -> bool {
    let (mut readable, mut writable) = (BTreeSet::new(), BTreeSet::new());
    for role in user.roles.iter().filter_map(|role| ROLES.get(role)) {
        for (keys, kind) in role.permissions {
            if kind != Kind::Write {
                readable.insert(keys.clone());
            }
            if kind != Kind::Read {
                writable.insert(keys);
            }
        }
    }
    accesses
        .iter()
        .all(|access| covers(if access.write { &writable } else { &readable }, &access.keys))
}

fn log_in(name: String, until_ms: u64) -> Result<Answer, Refusal> {
    let state = State::get();
    if !state.enabled {
        return Err(Refusal::NotEnabled);
    }
    let password_hash = USERS.get(&name).and_then(|user| user.password_hash);
    let login = Login { user: name, revision: state.revision, until_ms };
    Ok(Answer::LogIn { password_hash, token: token::sign(&secret(), &login) })
}

fn permissions(name: &str) -> Result<Answer, Refusal> {
    let role = ROLES.get(name).ok_or(Refusal::RoleNotFound)?;
    if name == ROOT {
        let keys = Keys { key: Vec::new(), range_end: vec![0] };
        return Ok(Answer::Permissions(vec![Permission { keys, kind: Kind::ReadWrite }]));
    }
    let permissions = role.permissions.into_iter();
    Ok(Answer::Permissions(permissions.map(|(keys, kind)| Permission { keys, kind }).collect()))
}

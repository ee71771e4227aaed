//! The service `Auth`: users, roles and permissions. The state machine `auth` stores them. It is
//! installed when a client first changes something.
//!
//! * `permissions`: checks requests
//! * `password`: hashes passwords

mod password;
mod permissions;

use pgraft_auth::{
    Answer, Command, Config, FIRST_REVISION, Keys, Kind, Permission, Query, Refusal,
};
use pgraft_sdk::typed::Encoding;
use tonic::{Code, Request, Response, Status};

use crate::access::Access;
use crate::api::{Api, answer};
use crate::node::{Node, Refused};
use crate::proto::authpb;
use crate::proto::etcdserverpb::auth_server::Auth;
use crate::proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader,
};
use crate::status::{failed, refused};

pub use permissions::{NOTICED_AFTER, Permissions};

/// Name of the state machine.
pub(crate) const AUTH: &str = "auth";
/// Code of the host: there is no state machine of this name.
pub(crate) const UNKNOWN_MACHINE: u32 = 10;

#[tonic::async_trait]
impl Auth for Api {
    async fn auth_enable(
        &self,
        request: Request<AuthEnableRequest>,
    ) -> Result<Response<AuthEnableResponse>, Status> {
        let header = self.change_users(&request, Command::Enable).await?;
        // During this time, other nodes may still treat authentication as disabled.
        tokio::time::sleep(NOTICED_AFTER).await;
        answer(AuthEnableResponse { header })
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let header = self.change_users(&request, Command::Disable).await?;
        answer(AuthDisableResponse { header })
    }

    async fn auth_status(
        &self,
        request: Request<AuthStatusRequest>,
    ) -> Result<Response<AuthStatusResponse>, Status> {
        self.allow(&request, &Access::Root).await?;
        let Answer::Status { enabled, revision } = ask(&*self.node, &Query::Status, false).await?
        else {
            return Err(unexpected());
        };
        let header = self.auth_header().await?;
        answer(AuthStatusResponse { header, enabled, auth_revision: revision })
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let AuthenticateRequest { name, password } = request.into_inner();
        // The token never expires, because some clients log in only once. They rely on etcd, which
        // extends a token each time it is used.
        let query = Query::LogIn { user: name, until_ms: u64::MAX };
        let Answer::LogIn { password_hash, token } = ask(&*self.node, &query, false).await? else {
            return Err(unexpected());
        };
        if !password::is_right(password, password_hash).await {
            let text = "etcdserver: authentication failed, invalid user ID or password";
            return Err(Status::invalid_argument(text));
        }
        answer(AuthenticateResponse { header: self.auth_header().await?, token })
    }

    async fn user_add(
        &self,
        request: Request<AuthUserAddRequest>,
    ) -> Result<Response<AuthUserAddResponse>, Status> {
        let AuthUserAddRequest { name, password, options, hashed_password } =
            request.get_ref().clone();
        let password_hash = match options.is_some_and(|options| options.no_password) {
            true => None,
            false => Some(self.hash(&request, password, &hashed_password).await?),
        };
        let header = self.change_users(&request, Command::UserAdd { name, password_hash }).await?;
        answer(AuthUserAddResponse { header })
    }

    async fn user_get(
        &self,
        request: Request<AuthUserGetRequest>,
    ) -> Result<Response<AuthUserGetResponse>, Status> {
        let name = request.get_ref().name.clone();
        self.allow(&request, &Access::RootOrUser(name.clone())).await?;
        let roles = self.names(&Query::User(name)).await?;
        answer(AuthUserGetResponse { header: self.auth_header().await?, roles })
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Result<Response<AuthUserListResponse>, Status> {
        self.allow(&request, &Access::Root).await?;
        let users = self.names(&Query::Users).await?;
        answer(AuthUserListResponse { header: self.auth_header().await?, users })
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let command = Command::UserDelete(request.get_ref().name.clone());
        answer(AuthUserDeleteResponse { header: self.change_users(&request, command).await? })
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let AuthUserChangePasswordRequest { name, password, hashed_password } =
            request.get_ref().clone();
        // As in etcd, a request without a password ends all logins with a password.
        let password_hash = match password.is_empty() && hashed_password.is_empty() {
            true => password::LOCKED.to_owned(),
            false => self.hash(&request, password, &hashed_password).await?,
        };
        let command = Command::UserChangePassword { name, password_hash };
        answer(AuthUserChangePasswordResponse {
            header: self.change_users(&request, command).await?,
        })
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        let header = self.change_users(&request, Command::UserGrantRole { user, role }).await?;
        answer(AuthUserGrantRoleResponse { header })
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let AuthUserRevokeRoleRequest { name: user, role } = request.get_ref().clone();
        let header = self.change_users(&request, Command::UserRevokeRole { user, role }).await?;
        answer(AuthUserRevokeRoleResponse { header })
    }

    async fn role_add(
        &self,
        request: Request<AuthRoleAddRequest>,
    ) -> Result<Response<AuthRoleAddResponse>, Status> {
        let command = Command::RoleAdd(request.get_ref().name.clone());
        answer(AuthRoleAddResponse { header: self.change_users(&request, command).await? })
    }

    async fn role_get(
        &self,
        request: Request<AuthRoleGetRequest>,
    ) -> Result<Response<AuthRoleGetResponse>, Status> {
        let role = request.get_ref().role.clone();
        self.allow(&request, &Access::RootOrRole(role.clone())).await?;
        let Answer::Permissions(permissions) = ask(&*self.node, &Query::Role(role), false).await?
        else {
            return Err(unexpected());
        };
        let perm = permissions.into_iter().map(permission_message).collect();
        answer(AuthRoleGetResponse { header: self.auth_header().await?, perm })
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> Result<Response<AuthRoleListResponse>, Status> {
        self.allow(&request, &Access::Root).await?;
        let roles = self.names(&Query::Roles).await?;
        answer(AuthRoleListResponse { header: self.auth_header().await?, roles })
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let command = Command::RoleDelete(request.get_ref().role.clone());
        answer(AuthRoleDeleteResponse { header: self.change_users(&request, command).await? })
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let AuthRoleGrantPermissionRequest { name: role, perm } = request.get_ref().clone();
        let perm =
            perm.ok_or_else(|| Status::invalid_argument("etcdserver: permission not given"))?;
        let permission = permission_of_message(perm)?;
        let command = Command::RoleGrantPermission { role, permission };
        answer(AuthRoleGrantPermissionResponse {
            header: self.change_users(&request, command).await?,
        })
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref().clone();
        let command = Command::RoleRevokePermission { role, keys: Keys { key, range_end } };
        answer(AuthRoleRevokePermissionResponse {
            header: self.change_users(&request, command).await?,
        })
    }
}

impl Api {
    /// Carries out a change for an administrator. Installs the state machine if it does not exist.
    async fn change_users<T: Sync>(
        &self,
        request: &Request<T>,
        command: Command,
    ) -> Result<Option<ResponseHeader>, Status> {
        let user = self.allow(request, &Access::Root).await?;
        let payload = Encoding::Compact.encode(&command);
        let send = || self.node.command(AUTH, &user, payload.clone());
        let mut outcome = send().await.map_err(failed)?;
        if matches!(&outcome, Err(refused) if refused.code == UNKNOWN_MACHINE) {
            let mut secret = vec![0; pgraft_auth::SECRET_BYTES];
            getrandom::fill(&mut secret).map_err(|error| Status::internal(error.to_string()))?;
            let config = Encoding::Compact.encode(&Config { secret });
            // If another node installs it at the same time, this fails, but the command succeeds.
            let installed = self.node.install(AUTH, config).await.map_err(failed)?;
            outcome = send().await.map_err(failed)?;
            if let (Err(why), Err(Refused { code: UNKNOWN_MACHINE, .. })) = (installed, &outcome) {
                return Err(auth_refused(why));
            }
        }
        outcome.map_err(auth_refused)?;
        self.auth_header().await
    }

    async fn auth_header(&self) -> Result<Option<ResponseHeader>, Status> {
        Ok(self.header(self.revision().await?))
    }

    async fn names(&self, query: &Query) -> Result<Vec<String>, Status> {
        match ask(&*self.node, query, false).await? {
            Answer::Names(names) => Ok(names.into_iter().collect()),
            _ => Err(unexpected()),
        }
    }

    /// The hash of a new password: that of `password`, or else the one that the client has sent.
    /// Only an administrator may use so much computing time.
    async fn hash<T: Sync>(
        &self,
        request: &Request<T>,
        password: String,
        hashed: &str,
    ) -> Result<String, Status> {
        self.allow(request, &Access::Root).await?;
        if password.is_empty() && !hashed.is_empty() {
            return password::decode_hash(hashed);
        }
        password::hash(password, self.options.bcrypt_cost).await
    }
}

/// Asks the state machine. A stale query reads this node's state.
async fn ask(node: &dyn Node, query: &Query, stale: bool) -> Result<Answer, Status> {
    let payload = Encoding::Compact.encode(query);
    match node.query(AUTH, "", payload, stale).await.map_err(failed)? {
        Ok(reply) => Encoding::Compact
            .decode(&reply)
            .map_err(|error| Status::internal(format!("the state machine auth: {error}"))),
        Err(why) if why.code == UNKNOWN_MACHINE => answer_without_users(query).map_err(refusal),
        Err(why) => Err(auth_refused(why)),
    }
}

/// The answer that the state machine would give before its first command. It is computed here
/// because the machine may not be installed yet.
fn answer_without_users(query: &Query) -> Result<Answer, Refusal> {
    match query {
        Query::Status => Ok(Answer::Status { enabled: false, revision: FIRST_REVISION }),
        Query::Check { .. } => Ok(Answer::Allowed { enabled: false, user: String::new() }),
        Query::LogIn { .. } => Err(Refusal::NotEnabled),
        Query::Users | Query::Roles => Ok(Answer::Names(Default::default())),
        Query::User(_) => Err(Refusal::UserNotFound),
        Query::Role(_) => Err(Refusal::RoleNotFound),
    }
}

fn auth_refused(why: Refused) -> Status {
    Refusal::of(why.code).map_or_else(|| refused(why), refusal)
}

/// The status that etcd sends for this reason.
fn refusal(reason: Refusal) -> Status {
    let code = match reason {
        Refusal::RootUserMissing
        | Refusal::RootRoleMissing
        | Refusal::UserExists
        | Refusal::UserNotFound
        | Refusal::RoleExists
        | Refusal::RoleNotFound
        | Refusal::RoleNotGranted
        | Refusal::PermissionNotGranted
        | Refusal::NotEnabled => Code::FailedPrecondition,
        Refusal::UserEmpty | Refusal::RoleEmpty | Refusal::InvalidChange | Refusal::NameTooLong => {
            Code::InvalidArgument
        }
        Refusal::PermissionDenied => Code::PermissionDenied,
        Refusal::InvalidToken => Code::Unauthenticated,
        Refusal::BadSecret => Code::Internal,
    };
    Status::new(code, reason.to_string())
}

fn unexpected() -> Status {
    Status::internal("the state machine auth sent the answer to another query")
}

fn permission_message(Permission { keys, kind }: Permission) -> authpb::Permission {
    let perm_type = match kind {
        Kind::Read => authpb::permission::Type::Read,
        Kind::Write => authpb::permission::Type::Write,
        Kind::ReadWrite => authpb::permission::Type::Readwrite,
    };
    authpb::Permission { perm_type: perm_type as i32, key: keys.key, range_end: keys.range_end }
}

fn permission_of_message(message: authpb::Permission) -> Result<Permission, Status> {
    let unknown = |_| Status::invalid_argument("permType must be READ, WRITE or READWRITE");
    let kind = match authpb::permission::Type::try_from(message.perm_type).map_err(unknown)? {
        authpb::permission::Type::Read => Kind::Read,
        authpb::permission::Type::Write => Kind::Write,
        authpb::permission::Type::Readwrite => Kind::ReadWrite,
    };
    Ok(Permission { keys: Keys { key: message.key, range_end: message.range_end }, kind })
}

#[cfg(test)]
mod tests;

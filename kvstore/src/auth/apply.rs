//! Applies auth requests from the raft log.
//!
//! Permissions have already been checked by the `check` module (etcd: the methods of `authStore` in
//! server/auth/store.go; server/etcdserver/apply/apply.go).

use bytes::Bytes;

use super::{AuthStore, ROOT_ROLE, ROOT_USER, has_no_password, has_root_role, password, ranges};
use crate::{
    backend::{Batch, Bucket},
    error::ApplyError,
    mvcc::range::header,
    pb::{
        authpb::{Permission, Role, User, permission::Type},
        etcdserverpb as pb,
    },
    request::Request,
    response::Response,
};

type AuthResult = Result<(), ApplyError>;

impl AuthStore {
    /// Applies an auth request and ignores any other request. `index` is the entry's index, `id` is the request ID, and
    /// `revision` is the store revision for the response header.
    pub(crate) fn apply(
        &mut self,
        index: u64,
        id: u64,
        request: &Request,
        revision: i64,
        batch: &mut Batch,
    ) -> Result<Response, ApplyError> {
        if let Some(outcome) = self.read(request, revision) {
            return outcome;
        }
        let header = header(revision);
        Ok(match request {
            Request::Authenticate(login) => {
                let token = self.authenticate(login, index)?;
                Response::Authenticate(pb::AuthenticateResponse { header, token })
            }
            Request::AuthEnable(_) => {
                self.enable(batch)?;
                Response::AuthEnable(pb::AuthEnableResponse { header })
            }
            Request::AuthDisable(_) => {
                self.disable(batch);
                Response::AuthDisable(pb::AuthDisableResponse { header })
            }
            Request::AuthUserAdd(add) => {
                self.add_user(add, id, batch)?;
                Response::AuthUserAdd(pb::AuthUserAddResponse { header })
            }
            Request::AuthUserDelete(delete) => {
                self.delete_user(delete, batch)?;
                Response::AuthUserDelete(pb::AuthUserDeleteResponse { header })
            }
            Request::AuthUserChangePassword(change) => {
                self.change_password(change, id, batch)?;
                Response::AuthUserChangePassword(pb::AuthUserChangePasswordResponse { header })
            }
            Request::AuthUserGrantRole(grant) => {
                self.grant_role(grant, batch)?;
                Response::AuthUserGrantRole(pb::AuthUserGrantRoleResponse { header })
            }
            Request::AuthUserRevokeRole(revoke) => {
                self.revoke_role(revoke, batch)?;
                Response::AuthUserRevokeRole(pb::AuthUserRevokeRoleResponse { header })
            }
            Request::AuthRoleAdd(add) => {
                self.add_role(add, batch)?;
                Response::AuthRoleAdd(pb::AuthRoleAddResponse { header })
            }
            Request::AuthRoleDelete(delete) => {
                self.delete_role(delete, batch)?;
                Response::AuthRoleDelete(pb::AuthRoleDeleteResponse { header })
            }
            Request::AuthRoleGrantPermission(grant) => {
                self.grant_permission(grant, batch)?;
                Response::AuthRoleGrantPermission(pb::AuthRoleGrantPermissionResponse { header })
            }
            Request::AuthRoleRevokePermission(revoke) => {
                self.revoke_permission(revoke, batch)?;
                Response::AuthRoleRevokePermission(pb::AuthRoleRevokePermissionResponse { header })
            }
            _ => Response::Empty,
        })
    }

    /// Executes a read-only auth request, or returns `None` for any other request. A member may call this without going
    /// through the raft log.
    pub fn read(&self, request: &Request, revision: i64) -> Option<Result<Response, ApplyError>> {
        let header = header(revision);
        Some(match request {
            Request::AuthStatus(_) => Ok(Response::AuthStatus(pb::AuthStatusResponse {
                header,
                enabled: self.enabled,
                auth_revision: self.revision,
            })),
            Request::AuthUserGet(get) => {
                let user = self.user(&get.name).ok_or(ApplyError::UserNotFound);
                user.map(|user| {
                    let roles = user.roles.clone();
                    Response::AuthUserGet(pb::AuthUserGetResponse { header, roles })
                })
            }
            Request::AuthUserList(_) => {
                let users = self.users.keys().cloned().collect();
                Ok(Response::AuthUserList(pb::AuthUserListResponse {
                    header,
                    users,
                }))
            }
            Request::AuthRoleGet(get) => self
                .role_permissions(&get.role)
                .map(|perm| Response::AuthRoleGet(pb::AuthRoleGetResponse { header, perm })),
            Request::AuthRoleList(_) => {
                let roles = self.roles.keys().cloned().collect();
                Ok(Response::AuthRoleList(pb::AuthRoleListResponse {
                    header,
                    roles,
                }))
            }
            _ => return None,
        })
    }

    /// Issues a token. The proposer has already verified the password, so this only checks that the user exists and is
    /// allowed to log in with a password.
    ///
    /// The token consists of a prefix chosen by the proposer, a dot, and the index of the previous entry. That index is
    /// used because the token must be identical on all members, and etcd uses the last index that it has finished
    /// applying.
    fn authenticate(
        &self,
        request: &pb::InternalAuthenticateRequest,
        index: u64,
    ) -> Result<Bytes, ApplyError> {
        if !self.enabled {
            return Err(ApplyError::AuthNotEnabled);
        }
        match self.user(&request.name) {
            Some(user) if !has_no_password(user) => {
                let suffix = format!(".{}", index.saturating_sub(1));
                Ok([&request.simple_token, suffix.as_bytes()].concat().into())
            }
            _ => Err(ApplyError::AuthFailed),
        }
    }

    fn role_permissions(&self, role: &Bytes) -> Result<Vec<Permission>, ApplyError> {
        let stored_role = self.role(role).ok_or(ApplyError::RoleNotFound)?;
        if role == ROOT_ROLE {
            return Ok(vec![Permission {
                perm_type: Type::Readwrite as i32,
                key: Bytes::new(),
                range_end: Bytes::from_static(&[0]),
            }]);
        }
        Ok(stored_role.key_permission.clone())
    }

    /// Enables auth. As in etcd, this does not increment the auth revision.
    fn enable(&mut self, batch: &mut Batch) -> AuthResult {
        if self.enabled {
            return Ok(());
        }
        let root = self.user(ROOT_USER).ok_or(ApplyError::RootUserNotExist)?;
        if !has_root_role(root) {
            return Err(ApplyError::RootRoleNotExist);
        }
        self.set_enabled(true, batch);
        Ok(())
    }

    fn disable(&mut self, batch: &mut Batch) {
        if self.enabled {
            self.set_enabled(false, batch);
            self.commit_revision(batch);
        }
    }

    /// Increments the auth revision and recomputes the permissions after a change to users or roles.
    fn commit_change(&mut self, batch: &mut Batch) -> AuthResult {
        self.commit_revision(batch);
        self.refresh_range_permissions();
        Ok(())
    }

    fn add_user(
        &mut self,
        request: &pb::AuthUserAddRequest,
        id: u64,
        batch: &mut Batch,
    ) -> AuthResult {
        if request.name.is_empty() {
            return Err(ApplyError::UserEmpty);
        }
        if self.user(&request.name).is_some() {
            return Err(ApplyError::UserExists);
        }
        let options = request.options.unwrap_or_default();
        let password = if options.no_password {
            Bytes::new()
        } else {
            password::select_hash(
                &request.password,
                &request.hashed_password,
                id,
                &request.name,
            )?
        };
        let user = User {
            name: request.name.clone(),
            password,
            roles: Vec::new(),
            options: Some(options),
        };
        self.put_user(user, batch);
        self.commit_change(batch)
    }

    fn delete_user(
        &mut self,
        request: &pb::AuthUserDeleteRequest,
        batch: &mut Batch,
    ) -> AuthResult {
        if self.enabled && request.name == ROOT_USER {
            return Err(ApplyError::InvalidAuthManagement);
        }
        let users = std::sync::Arc::make_mut(&mut self.users);
        let user = users
            .remove(&request.name)
            .ok_or(ApplyError::UserNotFound)?;
        batch.delete(Bucket::AuthUsers, user.name);
        self.commit_change(batch)
    }

    fn change_password(
        &mut self,
        request: &pb::AuthUserChangePasswordRequest,
        id: u64,
        batch: &mut Batch,
    ) -> AuthResult {
        let user = self.user(&request.name).ok_or(ApplyError::UserNotFound)?;
        let password = if has_no_password(user) {
            Bytes::new()
        } else {
            password::select_hash(
                &request.password,
                &request.hashed_password,
                id,
                &request.name,
            )?
        };
        let user = User {
            password,
            ..user.clone()
        };
        self.put_user(user, batch);
        self.commit_change(batch)
    }

    fn grant_role(
        &mut self,
        request: &pb::AuthUserGrantRoleRequest,
        batch: &mut Batch,
    ) -> AuthResult {
        let user = self.user(&request.user).ok_or(ApplyError::UserNotFound)?;
        // As in etcd, the role `root` can be granted even if it does not exist.
        if request.role != ROOT_ROLE && self.role(&request.role).is_none() {
            return Err(ApplyError::RoleNotFound);
        }
        let Err(index) = user.roles.binary_search(&request.role) else {
            return Ok(());
        };
        let mut user = user.clone();
        user.roles.insert(index, request.role.clone());
        self.put_user(user, batch);
        self.commit_change(batch)
    }

    fn revoke_role(
        &mut self,
        request: &pb::AuthUserRevokeRoleRequest,
        batch: &mut Batch,
    ) -> AuthResult {
        if self.enabled && request.name == ROOT_USER && request.role == ROOT_ROLE {
            return Err(ApplyError::InvalidAuthManagement);
        }
        let user = self.user(&request.name).ok_or(ApplyError::UserNotFound)?;
        let user = without_role(user, &request.role).ok_or(ApplyError::RoleNotGranted)?;
        self.put_user(user, batch);
        self.commit_change(batch)
    }

    fn add_role(&mut self, request: &pb::AuthRoleAddRequest, batch: &mut Batch) -> AuthResult {
        if request.name.is_empty() {
            return Err(ApplyError::RoleEmpty);
        }
        if self.role(&request.name).is_some() {
            return Err(ApplyError::RoleExists);
        }
        let role = Role {
            name: request.name.clone(),
            key_permission: Vec::new(),
        };
        self.put_role(role, batch);
        self.commit_change(batch)
    }

    fn delete_role(
        &mut self,
        request: &pb::AuthRoleDeleteRequest,
        batch: &mut Batch,
    ) -> AuthResult {
        if self.enabled && request.role == ROOT_ROLE {
            return Err(ApplyError::InvalidAuthManagement);
        }
        let roles = std::sync::Arc::make_mut(&mut self.roles);
        let role = roles
            .remove(&request.role)
            .ok_or(ApplyError::RoleNotFound)?;
        batch.delete(Bucket::AuthRoles, role.name);
        let updated_users = self
            .users
            .values()
            .filter_map(|user| without_role(user, &request.role));
        for user in updated_users.collect::<Vec<_>>() {
            self.put_user(user, batch);
        }
        self.commit_change(batch)
    }

    fn grant_permission(
        &mut self,
        request: &pb::AuthRoleGrantPermissionRequest,
        batch: &mut Batch,
    ) -> AuthResult {
        let permission = request
            .perm
            .as_ref()
            .ok_or(ApplyError::PermissionNotGiven)?;
        if !ranges::is_valid(&permission.key, &permission.range_end) {
            return Err(ApplyError::InvalidAuthManagement);
        }
        let mut role = self
            .role(&request.name)
            .ok_or(ApplyError::RoleNotFound)?
            .clone();
        let permissions = &mut role.key_permission;
        // As in etcd, only the first existing permission with this key is checked for a matching range.
        let index = permissions.partition_point(|other| other.key < permission.key);
        match permissions.get_mut(index) {
            Some(existing)
                if existing.key == permission.key && existing.range_end == permission.range_end =>
            {
                existing.perm_type = permission.perm_type;
            }
            _ => {
                permissions.push(permission.clone());
                sort_permissions(permissions);
            }
        }
        self.put_role(role, batch);
        self.commit_change(batch)
    }

    fn revoke_permission(
        &mut self,
        request: &pb::AuthRoleRevokePermissionRequest,
        batch: &mut Batch,
    ) -> AuthResult {
        let mut role = self
            .role(&request.role)
            .ok_or(ApplyError::RoleNotFound)?
            .clone();
        let len_before = role.key_permission.len();
        role.key_permission
            .retain(|other| other.key != request.key || other.range_end != request.range_end);
        if role.key_permission.len() == len_before {
            return Err(ApplyError::PermissionNotGranted);
        }
        self.put_role(role, batch);
        self.commit_change(batch)
    }
}

fn sort_permissions(permissions: &mut [Permission]) {
    permissions.sort_by(|a, b| a.key.cmp(&b.key));
}

/// Returns a copy of the user without the role, or `None` if the user does not have that role.
fn without_role(user: &User, role: &Bytes) -> Option<User> {
    let mut user = user.clone();
    let len_before = user.roles.len();
    user.roles.retain(|granted_role| granted_role != role);
    (user.roles.len() < len_before).then_some(user)
}

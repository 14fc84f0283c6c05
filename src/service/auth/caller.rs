//! The authenticated caller and its permissions, independent of the credential that it used and of
//! the node that handles the request.
//!
//! The operation table ([`boomerang_wire::operations`]) lists the [`Permission`] that each
//! operation requires, and `crates/core/src/role.rs` defines what each role grants.
//! [`Caller::check`] is the only place that compares the two.

use std::net::IpAddr;

use boomerang_base::budget::{Holder, Tenant};
use boomerang_core::{
    AccessScope, ClientId, Grants, NamespaceId, Owner, Permission, PermissionExtent, Role, Roles,
};
use boomerang_faults::Fault;
use serde::{Deserialize, Serialize};

use crate::problem::Problem;

/// None of the caller's roles grants the permission. The message names the roles that do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PermissionDenied(String);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    pub client: ClientId,
    /// The owner of the objects that the caller creates. Includes the caller's current namespace.
    pub owner: Owner,
    /// Roles in the current namespace.
    pub roles: Roles,
    /// Roles that apply in all namespaces.
    pub global_roles: Roles,
    /// Source address of the connection.
    pub address: IpAddr,
}

impl Caller {
    /// Resolves `grants` to the roles in the namespace of `owner`.
    pub fn new(client: ClientId, owner: Owner, grants: &Grants, address: IpAddr) -> Self {
        Self {
            client,
            owner,
            roles: grants.roles_in(owner.namespace),
            global_roles: grants.everywhere,
            address,
        }
    }

    /// Whom the budgets charge for the caller's requests.
    pub fn holder(&self) -> Holder {
        match self.admin_namespace() {
            Some(_) => self.owner.into(),
            None => Holder { tenant: Tenant::Administrators, client: self.owner.client.0 },
        }
    }

    /// Fails unless one of the caller's roles grants the permission.
    pub fn check(&self, permission: Permission) -> Result<(), PermissionDenied> {
        let is_allowed = match permission {
            Permission::ManageCluster => self.global_roles.has(Role::Admin),
            permission => self.roles.extent_of(permission).is_some(),
        };
        if is_allowed || Fault::IgnoreRoles.is_on() {
            return Ok(());
        }
        let client = &self.client;
        Err(PermissionDenied(match permission {
            Permission::ManageCluster => {
                format!("client '{client}' is not an administrator of all namespaces")
            }
            Permission::Administer => {
                format!("client '{client}' is not an administrator of the current namespace")
            }
            permission => {
                let sufficient_roles: Roles = Role::ALL
                    .into_iter()
                    .filter(|role| role.extent_of(permission).is_some())
                    .collect();
                format!(
                    "client '{client}' may not do this in the current namespace: it needs one of \
                     {sufficient_roles}"
                )
            }
        }))
    }

    /// The objects that the caller may read or change with a permission. Assumes that
    /// [`Self::check`] has passed.
    pub fn access_scope(&self, permission: Permission) -> AccessScope {
        match self.roles.extent_of(permission) {
            Some(PermissionExtent::All) => AccessScope::Namespace(self.owner.namespace),
            Some(PermissionExtent::Own) | None => AccessScope::Own(self.owner),
        }
    }

    /// Returns the permission to pass to [`Self::access_scope`] when changing an existing object.
    ///
    /// `edits_content` is true if the change replaces a payload, headers or a destination. Such
    /// content is executed or signed in the owner's name, so replacing it requires
    /// [`Permission::Create`], as creating it does. Fails if the caller lacks that permission.
    pub fn permission_to_change(
        &self,
        edits_content: bool,
    ) -> Result<Permission, PermissionDenied> {
        if !edits_content {
            return Ok(Permission::Change);
        }
        self.check(Permission::Create).map(|()| Permission::Create).map_err(|_| {
            PermissionDenied(format!(
                "client '{}' may not set a payload, headers, callback or dead-letter URL: \
                 that requires the producer role for its own objects, or the admin role",
                self.client
            ))
        })
    }

    /// The namespace that the caller's administrative actions are limited to. `None` for an
    /// administrator of all namespaces.
    pub fn admin_namespace(&self) -> Option<NamespaceId> {
        (!self.global_roles.has(Role::Admin)).then_some(self.owner.namespace)
    }
}

impl From<PermissionDenied> for Problem {
    fn from(error: PermissionDenied) -> Self {
        Self::unauthorized(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{ClientNumber, Role};

    use super::*;

    fn caller(grants: &Grants) -> Caller {
        let owner = Owner { client: ClientNumber(1), namespace: NamespaceId(1) };
        Caller::new("orders".parse().unwrap(), owner, grants, [127, 0, 0, 1].into())
    }

    #[test]
    fn only_global_admin_manages_cluster() {
        let namespace_admin = caller(&Grants::one(Role::Admin, NamespaceId(1)));
        assert!(namespace_admin.check(Permission::Administer).is_ok());
        assert!(namespace_admin.check(Permission::ManageCluster).is_err());
        assert_eq!(namespace_admin.admin_namespace(), Some(NamespaceId(1)));
        let global_admin = caller(&Grants::administrator());
        assert!(global_admin.check(Permission::ManageCluster).is_ok());
        assert_eq!(global_admin.admin_namespace(), None);
    }

    #[test]
    fn role_in_other_namespace_grants_nothing() {
        let other_admin = caller(&Grants::one(Role::Admin, NamespaceId(2)));
        for permission in [
            Permission::Connect,
            Permission::Create,
            Permission::Read,
            Permission::Change,
            Permission::Administer,
            Permission::ManageCluster,
        ] {
            assert!(other_admin.check(permission).is_err(), "{permission:?}");
        }
    }

    #[test]
    fn denial_lists_sufficient_roles() {
        let text = caller(&Grants::one(Role::Viewer, NamespaceId(1)))
            .check(Permission::Change)
            .unwrap_err()
            .to_string();
        assert!(text.ends_with("one of operator, producer, admin"), "{text}");
    }
}

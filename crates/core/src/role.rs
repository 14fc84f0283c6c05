//! Roles that a client can have in a namespace, and the permissions they grant.
//!
//! ```text
//!              connect    create    read  change   work   operate   administer
//!   viewer        x                 all
//!   operator      x                 all   all                x
//!   producer      x         x       own   own
//!   worker        x                                 x
//!   admin         x         x       all   all       x        x          x
//! ```
//!
//! The operations table in the `boomerang-wire` crate defines which permission each operation
//! requires.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Invalid, NamespaceId, NamespaceName};

/// A client's role in a namespace. Each variant's number is stored as a position in a bit set: add
/// variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Read-only access to everything.
    Viewer = 0,
    /// Can view, cancel, reschedule, pause and replay everything. Cannot create tasks or edit
    /// their content.
    Operator = 1,
    /// Can create tasks, and view and change its own.
    Producer = 2,
    /// Can claim jobs from queues.
    Worker = 3,
    /// Can do everything, including managing other clients' roles.
    Admin = 4,
}

/// A permission that an operation requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Permission {
    /// Discover the cluster's nodes and leaders.
    Connect,
    /// Create tasks.
    Create,
    /// View tasks and dead letters.
    Read,
    /// Change, cancel or delete tasks and dead letters.
    Change,
    /// Claim jobs from any queue in the namespace, and report on them.
    Work,
    /// Change queue settings, purge queues and drain workers.
    Operate,
    /// Manage clients and roles in the namespace.
    Administer,
    /// Inspect and manage the cluster's nodes and replicas. Requires the admin role in all
    /// namespaces.
    ManageCluster,
}

/// Which objects a permission covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PermissionExtent {
    /// Only the objects that the client created.
    Own,
    /// All objects in the namespace.
    All,
}

impl Role {
    /// Every role.
    pub const ALL: [Self; 5] =
        [Self::Viewer, Self::Operator, Self::Producer, Self::Worker, Self::Admin];

    /// The name used in the API and CLI.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Producer => "producer",
            Self::Worker => "worker",
            Self::Admin => "admin",
        }
    }

    /// The extent to which this role grants `permission`, or `None` if it does not. Always `None`
    /// for [`Permission::ManageCluster`], because a role in one namespace is not enough to manage
    /// the cluster.
    pub const fn extent_of(self, permission: Permission) -> Option<PermissionExtent> {
        match (self, permission) {
            (_, Permission::ManageCluster) => None,
            (_, Permission::Connect) | (Self::Admin, _) => Some(PermissionExtent::All),
            (Self::Viewer, Permission::Read)
            | (Self::Operator, Permission::Read | Permission::Change) => {
                Some(PermissionExtent::All)
            }
            (Self::Worker, Permission::Work) | (Self::Operator, Permission::Operate) => {
                Some(PermissionExtent::All)
            }
            (Self::Producer, Permission::Create | Permission::Read | Permission::Change) => {
                Some(PermissionExtent::Own)
            }
            _ => None,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let found = Self::ALL.into_iter().find(|role| role.name() == text);
        found.ok_or_else(|| Invalid::new("role", format!("{text:?} is not one of {}", Roles::ALL)))
    }
}

/// The set of roles that a client has in one namespace. Their permissions are combined.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Roles(u8);

impl Roles {
    /// The set of all roles.
    pub const ALL: Self = Self((1 << Role::ALL.len()) - 1);

    /// The set containing only the admin role.
    pub const ADMIN: Self = Self::of(Role::Admin);

    /// The set containing only `role`.
    pub const fn of(role: Role) -> Self {
        Self(1 << role as u8)
    }

    /// The union of both sets.
    pub const fn with(self, others: Self) -> Self {
        Self(self.0 | others.0)
    }

    /// Whether the set contains `role`.
    pub const fn has(self, role: Role) -> bool {
        self.0 & Self::of(role).0 != 0
    }

    /// Whether the set has no roles.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Iterates over the roles in declaration order.
    pub fn iter(self) -> impl Iterator<Item = Role> {
        Role::ALL.into_iter().filter(move |role| self.has(*role))
    }

    /// The widest extent to which any of the roles grants `permission`.
    pub fn extent_of(self, permission: Permission) -> Option<PermissionExtent> {
        self.iter().filter_map(|role| role.extent_of(permission)).max()
    }
}

impl FromIterator<Role> for Roles {
    fn from_iter<I: IntoIterator<Item = Role>>(roles: I) -> Self {
        roles.into_iter().fold(Self::default(), |all, role| all.with(Self::of(role)))
    }
}

impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.iter().map(Role::name).collect();
        f.write_str(&names.join(", "))
    }
}

/// The namespaces to which a role applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoleScope {
    /// The namespace implied by the context, such as that of the request.
    Current,
    /// The named namespace.
    Namespace(NamespaceName),
    /// Every namespace.
    AllNamespaces,
}

/// A role and its scope, written as `operator`, `operator@shop`, or `admin@*` for all namespaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScopedRole {
    /// The role granted.
    pub role: Role,
    /// The namespaces to which the role applies.
    pub scope: RoleScope,
}

impl FromStr for ScopedRole {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let (role, scope) = match text.split_once('@') {
            None => (text, RoleScope::Current),
            Some((role, "*")) => (role, RoleScope::AllNamespaces),
            Some((role, namespace)) => (role, RoleScope::Namespace(namespace.parse()?)),
        };
        Ok(Self { role: role.parse()?, scope })
    }
}

impl fmt::Display for ScopedRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.scope {
            RoleScope::Current => write!(f, "{}", self.role),
            RoleScope::Namespace(namespace) => write!(f, "{}@{namespace}", self.role),
            RoleScope::AllNamespaces => write!(f, "{}@*", self.role),
        }
    }
}

/// All of a client's roles, across namespaces.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grants {
    /// Roles in every namespace, including those created later.
    pub everywhere: Roles,
    /// Additional roles in individual namespaces. An entry is empty only after
    /// [`Grants::without_roles`].
    pub by_namespace: BTreeMap<NamespaceId, Roles>,
}

impl Grants {
    /// The admin role in all namespaces.
    pub fn administrator() -> Self {
        Self { everywhere: Roles::ADMIN, ..Self::default() }
    }

    /// One role in one namespace.
    pub fn one(role: Role, namespace: NamespaceId) -> Self {
        Self { by_namespace: BTreeMap::from([(namespace, Roles::of(role))]), ..Self::default() }
    }

    /// Adds a role in one namespace, or in all namespaces if `namespace` is `None`.
    pub fn add(&mut self, role: Role, namespace: Option<NamespaceId>) {
        let roles = match namespace {
            Some(namespace) => self.by_namespace.entry(namespace).or_default(),
            None => &mut self.everywhere,
        };
        *roles = roles.with(Roles::of(role));
    }

    /// The client's effective roles in `namespace`.
    pub fn roles_in(&self, namespace: NamespaceId) -> Roles {
        self.everywhere.with(self.by_namespace.get(&namespace).copied().unwrap_or_default())
    }

    /// Whether the grants apply only to `namespace`, in which case an administrator of that
    /// namespace may change these grants.
    pub fn is_limited_to(&self, namespace: NamespaceId) -> bool {
        self.sole_namespace() == Some(namespace)
    }

    /// The namespace to which the grants are limited, if there is exactly one.
    pub fn sole_namespace(&self) -> Option<NamespaceId> {
        let is_limited = self.everywhere.is_empty() && self.by_namespace.len() == 1;
        self.by_namespace.keys().next().copied().filter(|_| is_limited)
    }

    /// Removes all roles but keeps the sole namespace, so that the same administrators may manage
    /// the client as before.
    pub fn without_roles(&self) -> Self {
        let entry = self.sole_namespace().map(|namespace| (namespace, Roles::default()));
        Self { by_namespace: entry.into_iter().collect(), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scoped_role_round_trips() {
        for (text, scope) in [
            ("operator", RoleScope::Current),
            ("viewer@shop", RoleScope::Namespace("shop".parse().unwrap())),
            ("admin@*", RoleScope::AllNamespaces),
        ] {
            let parsed: ScopedRole = text.parse().unwrap();
            assert_eq!((parsed.to_string().as_str(), parsed.scope), (text, scope));
        }
        for invalid in ["", "operator@", "king", "operator@A b", "@shop"] {
            assert!(invalid.parse::<ScopedRole>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn grants_combine_global_and_namespace_roles() {
        let shop = NamespaceId(1);
        let other_namespace = NamespaceId(2);
        let mut grants = Grants::one(Role::Producer, shop);
        assert!(grants.is_limited_to(shop) && !grants.is_limited_to(other_namespace));
        grants.add(Role::Viewer, None);
        assert_eq!(grants.roles_in(shop), [Role::Producer, Role::Viewer].into_iter().collect());
        assert_eq!(grants.roles_in(other_namespace), Roles::of(Role::Viewer));
        assert!(
            !grants.is_limited_to(shop),
            "the viewer role should apply to other namespaces too"
        );
    }

    #[test]
    fn role_name_round_trips() {
        for role in Role::ALL {
            assert_eq!(role.to_string().parse(), Ok(role));
        }
        let error = "root".parse::<Role>().unwrap_err().to_string();
        assert!(error.contains("viewer, operator, producer, worker, admin"), "{error}");
    }

    #[test]
    fn roles_combine_their_permissions() {
        let roles: Roles = [Role::Viewer, Role::Producer].into_iter().collect();
        assert_eq!(roles.to_string(), "viewer, producer");
        assert_eq!(
            roles.extent_of(Permission::Read),
            Some(PermissionExtent::All),
            "a viewer should see other clients' tasks"
        );
        assert_eq!(
            roles.extent_of(Permission::Change),
            Some(PermissionExtent::Own),
            "a producer should be able to change only its own tasks"
        );
        assert_eq!(roles.extent_of(Permission::Administer), None);
        assert_eq!(
            Roles::default().extent_of(Permission::Connect),
            None,
            "a client without roles should not be able to connect"
        );
        assert_eq!(
            Roles::ALL.extent_of(Permission::ManageCluster),
            None,
            "no namespace role should grant cluster management"
        );
    }
}

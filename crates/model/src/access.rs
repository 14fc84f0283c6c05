//! REST types for roles, sessions and logins, and the conversion of a client's settings to
//! protobuf. `ClientSettings` and its `copy_to_message` are generated from `proto/rest`.

use boomerang_core::{Invalid, Permission};
use boomerang_wire::proto::ClientRegistrationRequest;
use serde::{Deserialize, Serialize};

use crate::{ClientSettings, Instant, IntoParams, RetryPolicy, ToSchema};

impl ClientSettings {
    pub fn into_message(mut self) -> Result<ClientRegistrationRequest, Invalid> {
        RetryPolicy::add_callback_jitter(&mut self.retry, self.callback.as_ref());
        self.copy_to_message()
    }
}

/// All roles
#[derive(Debug, Serialize, ToSchema)]
pub struct Roles {
    pub roles: Vec<Role>,
}

/// The permissions that a role grants in a namespace. A client has the union of its roles'
/// permissions
#[derive(Debug, Serialize, ToSchema)]
pub struct Role {
    #[schema(example = "producer")]
    pub name: String,
    /// Permission to create tasks and submit jobs
    pub create: bool,
    pub read: PermissionScope,
    pub change: PermissionScope,
    /// Permission to claim jobs from any queue and report on them
    pub work: bool,
    /// Permission to configure and purge queues, and to drain workers
    pub operate: bool,
    /// Permission to manage clients and their roles
    pub administer: bool,
}

/// Which tasks, jobs and dead letters a permission covers: none, the client's own, or all in the
/// namespace
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PermissionScope {
    None,
    Own,
    All,
}

impl From<Option<boomerang_core::PermissionExtent>> for PermissionScope {
    fn from(extent: Option<boomerang_core::PermissionExtent>) -> Self {
        match extent {
            None => Self::None,
            Some(boomerang_core::PermissionExtent::Own) => Self::Own,
            Some(boomerang_core::PermissionExtent::All) => Self::All,
        }
    }
}

impl From<boomerang_core::Role> for Role {
    fn from(role: boomerang_core::Role) -> Self {
        let extent = |permission| PermissionScope::from(role.extent_of(permission));
        Self {
            name: role.name().to_owned(),
            create: role.extent_of(Permission::Create).is_some(),
            read: extent(Permission::Read),
            change: extent(Permission::Change),
            work: role.extent_of(Permission::Work).is_some(),
            operate: role.extent_of(Permission::Operate).is_some(),
            administer: role.extent_of(Permission::Administer).is_some(),
        }
    }
}

/// Available login methods
#[derive(Debug, Serialize, ToSchema)]
pub struct LoginMethods {
    /// Whether the node requires no credentials, as with `boomerang dev`
    pub open: bool,
    /// Whether users can log in through an OpenID Connect provider
    pub oidc: bool,
}

/// The caller's identity and permissions
#[derive(Debug, Serialize, ToSchema)]
pub struct Session {
    pub client: String,
    /// Namespace that `roles` and `rights` apply to
    pub namespace: String,
    /// All namespaces in which the client has a role
    pub namespaces: Vec<String>,
    pub roles: Vec<String>,
    pub rights: Permissions,
    /// For a cookie session: when it expires unless refreshed
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<Instant>,
}

/// Combined permissions of the caller's roles; see `GET /v1/roles`
#[derive(Debug, Serialize, ToSchema)]
pub struct Permissions {
    pub create: bool,
    pub read: PermissionScope,
    pub change: PermissionScope,
    /// The tasks in which the caller may replace the payload, headers, callback and dead-letter
    /// URL
    pub edit_content: PermissionScope,
    pub work: bool,
    pub operate: bool,
    pub administer: bool,
    /// Permission to inspect and manage the cluster
    pub manage_cluster: bool,
}

/// Login credentials: either `client` and `password`, or `key`
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"client": "orders", "password": "a password"}))]
pub struct LoginCredentials {
    pub client: Option<String>,
    pub password: Option<String>,
    /// An API key or a JSON Web Token
    pub key: Option<String>,
}

/// Query that starts an OpenID Connect login
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct OidcLoginQuery {
    /// URL fragment of the panel page to return to; ignored if longer than 1,024 bytes
    pub to: Option<String>,
}

/// Query of the identity provider's redirect
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct OidcCallbackQuery {
    /// Authorization code; absent if the provider rejected the login
    pub code: Option<String>,
    pub state: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use crate::{ApiKeyCreated, ClientSettings, NewDestination};

    #[test]
    fn debug_omits_secrets() {
        let key = ApiKeyCreated { id: "shown".into(), key: "hidden".into(), ..Default::default() };
        let headers = json!({"authorization": "hidden"});
        let callback = json!({"url": "http://a:hidden@b", "secret": "hidden", "headers": headers});
        let client: ClientSettings =
            from_value(json!({"password": "hidden", "callback": callback})).unwrap();
        let destination: NewDestination = from_value(json!({
            "url": "http://b/hidden",
            "secrets": ["hidden"],
            "headers": headers,
            "credentials": {"password": "hidden", "token": "hidden", "nkey": "hidden"},
        }))
        .unwrap();
        let text = format!("{key:?} {client:?} {destination:?}");
        assert!(text.contains("shown") && !text.contains("hidden"), "{text}");
    }
}

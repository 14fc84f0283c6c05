//! Clients, API keys, namespaces, the audit log, roles and sessions.

use boomerang_core::{Invalid, Permission};
use boomerang_wire::proto;
use boomerang_wire::proto::{ClientRegistrationRequest, CreateApiKeyRequest};
use serde::{Deserialize, Serialize};

use crate::feed::FeedSettings;
use crate::json::{object, optional_object};
use crate::tasks::policy::{Callback, CallbackDetails, RetryPolicy, dlq_policy};
use crate::times::{Instant, Span};
use crate::{IntoParams, ToSchema};

/// Per-client limits. Absent fields use the node's limits
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClientLimits {
    /// Maximum delay until a task is due
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_max: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_bytes_max: Option<u64>,
    /// Minimum interval of a recurring task
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval_min: Option<Span>,
}

impl ClientLimits {
    pub fn from_message(limits: &proto::ClientLimits) -> Self {
        let span = |ms| Some(Span(ms)).filter(|span| span.0 > 0);
        Self {
            delay_max: span(limits.delay_max_ms),
            payload_bytes_max: Some(limits.payload_bytes_max).filter(|bytes| *bytes > 0),
            interval_min: span(limits.interval_min_ms),
        }
    }

    pub fn into_message(self) -> proto::ClientLimits {
        let ms = |span: Option<Span>| span.map_or(0, |span| span.0);
        proto::ClientLimits {
            delay_max_ms: ms(self.delay_max),
            payload_bytes_max: self.payload_bytes_max.unwrap_or(0),
            interval_min_ms: ms(self.interval_min),
        }
    }
}

/// The account of an application or person
#[derive(Debug, Serialize, ToSchema)]
pub struct ClientAccount {
    pub name: String,
    /// Unique number that distinguishes clients that have had the same name
    #[schema(example = "#17")]
    pub number: String,
    pub roles: Vec<String>,
    pub since: Instant,
    pub api_keys: u32,
    pub limits: ClientLimits,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callback: Option<CallbackDetails>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetryPolicy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters: Option<String>,
}

impl From<proto::ClientAccount> for ClientAccount {
    fn from(client: proto::ClientAccount) -> Self {
        Self {
            name: client.client_id,
            number: format!("#{}", client.client_number),
            roles: client.roles,
            since: Instant(client.since_ms),
            api_keys: client.api_keys,
            limits: ClientLimits::from_message(&client.limits.unwrap_or_default()),
            callback: client.callback.as_ref().map(CallbackDetails::from_message),
            retry: client.retry.as_ref().map(RetryPolicy::from_message),
            dead_letters: client
                .dlq
                .map(|dlq| dlq.destination)
                .filter(|destination| !destination.is_empty()),
        }
    }
}

/// A page of clients
#[derive(Debug, Serialize, ToSchema)]
pub struct ClientAccounts {
    pub clients: Vec<ClientAccount>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// A client's credentials, roles, limits and task defaults
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"password": "a long password", "roles": ["producer"]}))]
pub struct ClientSettings {
    #[schema(min_length = 1, max_length = 1024)]
    pub password: String,
    /// Roles such as `producer`, `operator@shop` or `admin@*`. Default: `producer`
    #[serde(default)]
    pub roles: Vec<String>,
    #[serde(default, deserialize_with = "object")]
    pub limits: ClientLimits,
    /// Default callback for the client's tasks. `retry` and `dead_letters` are also task defaults
    pub callback: Option<Callback>,
    pub retry: Option<RetryPolicy>,
    pub dead_letters: Option<String>,
}

impl ClientSettings {
    pub fn into_message(self, name: String) -> Result<ClientRegistrationRequest, Invalid> {
        Ok(ClientRegistrationRequest {
            client_id: name,
            password: self.password,
            is_admin: false,
            retry: self
                .retry
                .map(|retry| retry.into_message_for(self.callback.as_ref()))
                .transpose()?,
            callback: self.callback.map(Callback::into_message).transpose()?,
            dlq: dlq_policy(self.dead_letters)?,
            limits: Some(self.limits.into_message()),
            roles: self.roles,
        })
    }
}

/// Options for removing a client
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RemoveClientQuery {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// What to do with the client's tasks. Required if the client has any
    #[param(inline)]
    pub tasks: Option<TasksLeft>,
}

#[derive(Debug, Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TasksLeft {
    /// The tasks remain and fire as scheduled. No other client becomes their owner
    Keep,
    Cancel,
}

/// Result of removing a client
#[derive(Debug, Serialize, ToSchema)]
pub struct ClientDeleted {
    /// Number of the client's tasks that were kept or cancelled
    pub tasks: u64,
    /// `true` if there were too many tasks to cancel in one request. The client still exists,
    /// without roles; repeat the request
    pub more: bool,
}

/// Metadata of an API key, without the secret
#[derive(Debug, Serialize, ToSchema)]
pub struct ApiKey {
    /// Public prefix of the key, used to revoke it
    pub id: String,
    pub client: String,
    pub label: String,
    pub since: Instant,
    /// Expiry time; absent if the key never expires
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<Instant>,
    /// When the key was last used to authenticate, to the minute
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used: Option<Instant>,
}

impl From<proto::ApiKey> for ApiKey {
    fn from(key: proto::ApiKey) -> Self {
        Self {
            id: key.key_id,
            client: key.client_id,
            label: key.label,
            since: Instant(key.since_ms),
            expires: Instant::unless_zero(key.expires_at_ms),
            used: Instant::unless_zero(key.used_at_ms),
        }
    }
}

/// Filter for listing API keys
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct KeyFilter {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Filter by client
    pub client: Option<String>,
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` from the previous page
    pub cursor: Option<String>,
}

/// A page of API keys
#[derive(Debug, Serialize, ToSchema)]
pub struct ApiKeys {
    pub keys: Vec<ApiKey>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Request to create or rotate an API key
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"client": "orders", "valid_for": "90d"}))]
pub struct NewApiKey {
    /// Client that owns the key. Required unless `replaces` is set
    pub client: Option<String>,
    /// Description of the key's purpose
    pub label: Option<String>,
    /// Lifetime of the key. Default: until revoked
    pub valid_for: Option<Span>,
    /// `id` of the key to replace
    pub replaces: Option<String>,
    /// How long the replaced key remains valid
    pub overlap: Option<Span>,
}

impl NewApiKey {
    pub fn into_message(self) -> CreateApiKeyRequest {
        let ms = |span: Option<Span>| span.map_or(0, |span| span.0);
        CreateApiKeyRequest {
            client_id: self.client.unwrap_or_default(),
            label: self.label.unwrap_or_default(),
            valid_for_ms: ms(self.valid_for),
            replaces: self.replaces.unwrap_or_default(),
            overlap_ms: ms(self.overlap),
        }
    }
}

/// A new API key. This is the only response that contains the secret
#[derive(Debug, Serialize, ToSchema)]
pub struct ApiKeyCreated {
    pub id: String,
    /// The secret, for use in `Authorization: Bearer`
    pub key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<Instant>,
}

/// An isolated set of clients and tasks
#[derive(Debug, Serialize, ToSchema)]
pub struct Namespace {
    pub name: String,
    pub note: String,
    pub since: Instant,
    /// The caller's roles in this namespace
    pub roles: Vec<String>,
    pub retry: RetryDefaults,
    /// Absent if the history feed is disabled
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_feed: Option<FeedSettings>,
}

impl From<proto::Namespace> for Namespace {
    fn from(namespace: proto::Namespace) -> Self {
        Self {
            name: namespace.name,
            note: namespace.note,
            since: Instant(namespace.since_ms),
            roles: namespace.roles,
            retry: RetryDefaults::from_message(&namespace.retry.unwrap_or_default()),
            history_feed: namespace.history_feed.map(FeedSettings::from_message),
        }
    }
}

/// A list of namespaces
#[derive(Debug, Serialize, ToSchema)]
pub struct Namespaces {
    pub namespaces: Vec<Namespace>,
}

/// Settings of a namespace
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewNamespace {
    /// Description of the namespace. If it is empty and the request has another field, the current
    /// one is kept
    #[serde(default)]
    pub note: String,
    /// Replaces both default retry policies. Omit to keep the current ones
    #[serde(default, deserialize_with = "optional_object")]
    pub retry: Option<RetryDefaults>,
    /// Enables the history feed or changes its limits. Omit to keep the current setting; `{}`
    /// disables the feed
    #[serde(default, deserialize_with = "optional_object")]
    pub history_feed: Option<FeedSettings>,
}

impl NewNamespace {
    pub fn into_message(self, name: String) -> Result<proto::PutNamespaceRequest, Invalid> {
        Ok(proto::PutNamespaceRequest {
            name,
            note: self.note,
            retry: self.retry.map(RetryDefaults::into_message).transpose()?,
            history_feed: self.history_feed.map(FeedSettings::into_message),
        })
    }
}

/// A namespace's retry policies for work that has none of its own. An absent policy uses the
/// server's default
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RetryDefaults {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callbacks: Option<RetryPolicy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jobs: Option<RetryPolicy>,
}

impl RetryDefaults {
    pub fn into_message(self) -> Result<proto::RetryDefaults, Invalid> {
        let error_in = |field: &str, Invalid(text): Invalid| {
            Invalid::new(text.replacen("retry.", &format!("retry.{field}."), 1))
        };
        let callbacks = self.callbacks.map(|retry| retry.into_message_for(None)).transpose();
        let jobs = self.jobs.map(RetryPolicy::into_message).transpose();
        Ok(proto::RetryDefaults {
            callbacks: callbacks.map_err(|error| error_in("callbacks", error))?,
            jobs: jobs.map_err(|error| error_in("jobs", error))?,
        })
    }

    pub fn from_message(message: &proto::RetryDefaults) -> Self {
        Self {
            callbacks: message.callbacks.as_ref().map(RetryPolicy::from_message),
            jobs: message.jobs.as_ref().map(RetryPolicy::from_message),
        }
    }
}

/// An audit log entry: an administrative action or a rejected login
#[derive(Debug, Serialize, ToSchema)]
pub struct AuditEntry {
    /// Sequence number. Gaps indicate deleted entries
    pub number: u64,
    pub at: Instant,
    /// Client that performed the action. For a rejected login, the claimed identity
    pub client: String,
    /// Client number such as `#17`, which distinguishes clients that have had the same name
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_number: Option<String>,
    /// Source address of the request; empty for actions that a node initiated
    pub address: String,
    /// Stable action name, such as `client.register`
    pub action: String,
    /// Target of the action
    pub subject: String,
    pub note: String,
    /// Number of times that the action occurred. Repeats within one minute can share an entry
    pub count: u64,
}

impl From<proto::AuditEntry> for AuditEntry {
    fn from(entry: proto::AuditEntry) -> Self {
        Self {
            number: entry.number,
            at: Instant(entry.at_ms),
            client: entry.client_id,
            client_number: (entry.client_number > 0).then(|| format!("#{}", entry.client_number)),
            address: entry.address,
            action: entry.action,
            subject: entry.subject,
            note: entry.note,
            count: entry.count,
        }
    }
}

/// A page of the audit log
#[derive(Debug, Serialize, ToSchema)]
pub struct AuditEntries {
    pub entries: Vec<AuditEntry>,
    /// `cursor` for the next page; absent on the last page
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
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
    /// destination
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

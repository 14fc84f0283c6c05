//! Administration of clients, API keys, namespaces, quotas and the audit log.
//!
//! A client in this sense is an account on the cluster; [`Client`] is the handle that sends
//! requests. Callers only display the listings, so those are returned as protobuf messages without
//! conversion.

use std::time::Duration;

use super::{Client, ClientError};
use boomerang_core::{
    Callback, ClientId, ClientLimits, ClientNumber, NamespaceName, Quota, Retry, ScopedRole,
};
use boomerang_wire::convert;
use boomerang_wire::proto::client_deregistration_request::Tasks;
use boomerang_wire::proto::{
    self, ClientAccount, ListApiKeysRequest, ListAuditRequest, ListAuditResponse,
    ListClientsRequest, ListNamespacesRequest, Namespace, PutNamespaceRequest,
};

/// Settings for [`Client::register_client`].
#[derive(Debug, Clone)]
pub struct ClientSettings {
    /// The client's name.
    pub client_id: ClientId,
    /// The password that the client authenticates with.
    pub password: String,
    /// The client's roles and their scopes. If empty, the client is a producer in the caller's
    /// namespace.
    pub roles: Vec<ScopedRole>,
    /// The default callback for its tasks.
    pub callback: Option<Callback>,
    /// The default retry policy for its tasks.
    pub retry: Option<Retry>,
    /// The default dead-letter destination for its tasks.
    pub dead_letter: Option<String>,
    /// Limits on its tasks. They apply only where they are stricter than the node's.
    pub limits: ClientLimits,
}

impl ClientSettings {
    /// Creates settings for a producer with no task defaults.
    pub fn new(client_id: ClientId, password: impl Into<String>) -> Self {
        Self {
            client_id,
            password: password.into(),
            roles: Vec::new(),
            callback: None,
            retry: None,
            dead_letter: None,
            limits: ClientLimits::default(),
        }
    }
}

/// What to do with a client's tasks when the client is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskDisposition {
    /// If the client has tasks, rejects the removal with `CONFLICT` and the number of tasks.
    Reject,
    /// Keeps and delivers the tasks. No other client becomes their owner.
    Keep,
    /// Cancels the tasks.
    Cancel,
}

/// The result of removing a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Removed {
    /// The number of tasks that were kept or cancelled.
    pub tasks: u64,
    /// Whether the client has more tasks than one request can count or cancel. If so, and the
    /// request was to cancel them, the client has lost its roles but still exists: repeat the
    /// request.
    pub more: bool,
    /// The client's numeric ID. Use it in a filter to find the tasks that were kept.
    pub number: ClientNumber,
}

/// A new API key.
#[derive(Clone)]
pub struct ApiKey {
    /// Identifies the key, for example to revoke it.
    pub key_id: String,
    /// The secret. The node stores only its hash.
    pub key: String,
    /// Expiry time in Unix milliseconds. `None` if the key is valid until revoked.
    pub expires_at_ms: Option<u64>,
}

impl std::fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ApiKey({})", self.key_id)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Client {
    /// Registers or updates a client, including the defaults for its tasks. A session can override
    /// those defaults.
    pub async fn register_client(&self, settings: ClientSettings) -> Result<(), ClientError> {
        let limits = settings.limits;
        let request = proto::ClientRegistrationRequest {
            client_id: settings.client_id.to_string(),
            password: settings.password,
            is_admin: false,
            callback: settings.callback.as_ref().map(convert::callback_to),
            retry: settings.retry.as_ref().map(convert::retry_to),
            dlq: settings.dead_letter.as_deref().map(convert::dead_letter_to),
            limits: (limits != ClientLimits::default()).then(|| proto::ClientLimits {
                delay_max_ms: limits.delay_max_ms.unwrap_or(0),
                payload_bytes_max: limits.payload_bytes_max.unwrap_or(0),
                interval_min_ms: limits.interval_min_ms.unwrap_or(0),
            }),
            roles: settings.roles.iter().map(ScopedRole::to_string).collect(),
        };
        self.call(request).await.map(drop)
    }

    /// Removes a client and its API keys.
    pub async fn deregister_client(
        &self,
        client_id: &ClientId,
        tasks: TaskDisposition,
    ) -> Result<Removed, ClientError> {
        let tasks = match tasks {
            TaskDisposition::Reject => Tasks::Reject,
            TaskDisposition::Keep => Tasks::Keep,
            TaskDisposition::Cancel => Tasks::Cancel,
        };
        let request = proto::ClientDeregistrationRequest {
            client_id: client_id.to_string(),
            tasks: tasks.into(),
        };
        let response = self.call(request).await?;
        Ok(Removed {
            tasks: response.tasks,
            more: response.more,
            number: ClientNumber(response.client_number),
        })
    }

    /// Lists one page of the clients that have a role in the caller's namespace, sorted by name.
    /// Pass an empty token for the first page. Also returns the next page's token, which is empty
    /// after the last page.
    pub async fn clients(
        &self,
        next_token: &str,
    ) -> Result<(Vec<ClientAccount>, String), ClientError> {
        let request = ListClientsRequest { limit: 0, next_token: next_token.to_owned() };
        let response = self.call(request).await?;
        Ok((response.clients, response.next_token))
    }

    /// Creates an API key for a client. It expires after `valid_for`, or is valid until revoked if
    /// that is `None`. The secret is returned only once.
    pub async fn create_api_key(
        &self,
        client_id: &ClientId,
        label: &str,
        valid_for: Option<Duration>,
    ) -> Result<ApiKey, ClientError> {
        let request = proto::CreateApiKeyRequest {
            client_id: client_id.to_string(),
            label: label.to_owned(),
            ..Default::default()
        };
        self.new_key(request, valid_for).await
    }

    /// Rotates an API key. The old key stays valid for `overlap`. The new key expires after
    /// `valid_for`, or is valid until revoked if that is `None`.
    pub async fn replace_api_key(
        &self,
        key_id: &str,
        overlap: Duration,
        valid_for: Option<Duration>,
    ) -> Result<ApiKey, ClientError> {
        let replaces = key_id.to_owned();
        let overlap_ms = millis(overlap);
        self.new_key(
            proto::CreateApiKeyRequest { replaces, overlap_ms, ..Default::default() },
            valid_for,
        )
        .await
    }

    async fn new_key(
        &self,
        request: proto::CreateApiKeyRequest,
        valid_for: Option<Duration>,
    ) -> Result<ApiKey, ClientError> {
        let valid_for_ms = valid_for.map(millis).unwrap_or_default();
        let response = self.call(proto::CreateApiKeyRequest { valid_for_ms, ..request }).await?;
        let expires_at_ms = (response.expires_at_ms > 0).then_some(response.expires_at_ms);
        Ok(ApiKey { key_id: response.key_id, key: response.key, expires_at_ms })
    }

    /// Lists one page of API keys, for one client or for all. Paging works as in
    /// [`Client::clients`].
    pub async fn api_keys(
        &self,
        client_id: Option<&ClientId>,
        next_token: &str,
    ) -> Result<(Vec<proto::ApiKey>, String), ClientError> {
        let client_id = client_id.map(ClientId::to_string).unwrap_or_default();
        let request = ListApiKeysRequest { client_id, limit: 0, next_token: next_token.to_owned() };
        let response = self.call(request).await?;
        Ok((response.keys, response.next_token))
    }

    /// Revokes an API key.
    pub async fn revoke_api_key(&self, key_id: &str) -> Result<(), ClientError> {
        self.call(proto::RevokeApiKeyRequest { key_id: key_id.to_owned() }).await.map(drop)
    }

    /// Creates a namespace, or updates its note.
    pub async fn put_namespace(&self, name: &NamespaceName, note: &str) -> Result<(), ClientError> {
        let name = name.to_string();
        let note = note.to_owned();
        self.call(PutNamespaceRequest { name, note, ..Default::default() }).await.map(drop)
    }

    /// Replaces the quota of a client in the caller's namespace. If `client_id` is `None`, replaces
    /// the quota for the namespace as a whole.
    pub async fn put_quota(
        &self,
        client_id: Option<&ClientId>,
        quota: Quota,
    ) -> Result<(), ClientError> {
        let quota = proto::Quota {
            tasks: quota.tasks.unwrap_or(0),
            payload_bytes: quota.payload_bytes.unwrap_or(0),
            dead_letters: quota.dead_letters.unwrap_or(0),
            registrations_per_second: quota.registrations_per_second.unwrap_or(0),
        };
        let client_id = client_id.map(ClientId::to_string).unwrap_or_default();
        let request =
            proto::PutQuotaRequest { client_id, namespace: String::new(), quota: Some(quota) };
        self.call(request).await.map(drop)
    }

    /// Returns the usage and quota of `client_id`, or of the caller if that is `None`. With `each`,
    /// also returns the usage and quota of every client in the namespace.
    pub async fn usage(
        &self,
        client_id: Option<&ClientId>,
        each: bool,
    ) -> Result<proto::GetStatsResponse, ClientError> {
        let client_id = client_id.map(ClientId::to_string).unwrap_or_default();
        self.call(proto::GetStatsRequest { client_id, each }).await
    }

    /// Lists the namespaces in which the caller has a role.
    pub async fn namespaces(&self) -> Result<Vec<Namespace>, ClientError> {
        Ok(self.call(ListNamespacesRequest {}).await?.namespaces)
    }

    /// Lists one page of the audit log, newest first. An empty token starts at the newest entry.
    pub async fn audit(
        &self,
        next_token: String,
        limit: u32,
    ) -> Result<ListAuditResponse, ClientError> {
        self.call(ListAuditRequest { next_token, limit }).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::exchange;
    use super::*;
    use boomerang_wire::proto::boomerang_envelope::Payload;

    #[tokio::test]
    async fn register_client_sends_limits_and_roles() {
        let limits = ClientLimits { delay_max_ms: Some(5), ..ClientLimits::default() };
        for limits in [limits, ClientLimits::default()] {
            let roles = vec!["operator@shop".parse().unwrap()];
            let settings = ClientSettings {
                limits,
                roles,
                ..ClientSettings::new("orders".parse().unwrap(), "pw")
            };
            let register = async |client: Client| client.register_client(settings).await;
            let response = Payload::ClientRegistrationResponse(Default::default());
            let Payload::ClientRegistration(request) = exchange(response, register).await.0 else {
                panic!()
            };
            let sent = request.limits.map(|limits| (limits.delay_max_ms, limits.payload_bytes_max));
            assert_eq!(sent, limits.delay_max_ms.map(|delay_max_ms| (delay_max_ms, 0)));
            assert_eq!(request.roles, ["operator@shop"]);
        }
    }

    #[tokio::test]
    async fn new_api_key_is_returned_but_omitted_from_debug() {
        let response = proto::CreateApiKeyResponse {
            key_id: "k1".into(),
            key: "k1.secret".into(),
            ..Default::default()
        };
        let hour = Some(Duration::from_secs(3_600));
        let create = async |client: Client| {
            client.create_api_key(&"orders".parse().unwrap(), "ci", hour).await
        };
        let (request, key) = exchange(Payload::CreateApiKeyResponse(response), create).await;
        let Payload::CreateApiKeyRequest(request) = request else { panic!("{request:?}") };
        assert_eq!((request.label.as_str(), request.valid_for_ms), ("ci", 3_600_000));
        let key = key.unwrap();
        assert_eq!(
            (key.key_id.as_str(), key.key.as_str(), key.expires_at_ms),
            ("k1", "k1.secret", None)
        );
        assert!(!format!("{key:?}").contains("secret"));
    }

    #[tokio::test]
    async fn wrong_response_type_is_protocol_error() {
        let revoke = async |client: Client| client.revoke_api_key("k1").await;
        let (_, result) = exchange(Payload::CreateApiKeyResponse(Default::default()), revoke).await;
        assert!(matches!(result, Err(ClientError::Protocol(_))), "{result:?}");
    }
}

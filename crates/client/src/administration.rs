//! Who may use the cluster: clients, their API keys, namespaces, and the log of what was done about them. For
//! administrators.
//!
//! What a node shows of them has no other form than the message: it is looked at, and nothing is made of it.

use std::time::Duration;

use super::{Client, ClientError};
use boomerang_task::{Callback, ClientId, ClientLimits, ClientNumber, NamespaceName, Quota, Retry, RoleIn};
use boomerang_wire::convert;
use boomerang_wire::proto::client_deregistration_request::Tasks;
use boomerang_wire::proto::{
    self, ApiKeyDetails, ClientDetails, ListApiKeysRequest, ListAuditRequest, ListAuditResponse, ListClientsRequest,
    ListNamespacesRequest, NamespaceDetails, NamespaceRequest,
};

/// A client to be registered by an administrator.
#[derive(Debug, Clone)]
pub struct ClientSettings {
    /// Its name.
    pub client_id: ClientId,
    /// Its password.
    pub password: String,
    /// What it may do, and where. None is a producer in the namespace of whoever registers it.
    pub roles: Vec<RoleIn>,
    /// Where its tasks go by default.
    pub callback: Option<Callback>,
    /// How often they are tried by default.
    pub retry: Option<Retry>,
    /// Where their dead letters go by default.
    pub dead_letter: Option<String>,
    /// What it may ask for, where that is less than what the node allows.
    pub limits: ClientLimits,
}

impl ClientSettings {
    /// A producer that brings no settings for its tasks.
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

/// What becomes of the tasks of a client that is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TasksOfRemoved {
    /// A client that has any is not removed: `CONFLICT`, with how many there are.
    Refuse,
    /// They stay and are delivered. Nobody inherits them.
    Keep,
    /// They are cancelled.
    Cancel,
}

/// What came of removing a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Removed {
    /// How many tasks were kept or cancelled.
    pub tasks: u64,
    /// There are more tasks. If they are to be cancelled, the client is still there, and may do nothing: ask again.
    pub more: bool,
    /// By which its tasks are found, where a filter asks for a client.
    pub number: ClientNumber,
}

/// A new API key.
#[derive(Clone)]
pub struct ApiKey {
    /// By which it can be revoked.
    pub key_id: String,
    /// The secret itself. The node keeps only a hash of it.
    pub key: String,
    /// Until when it is good, Unix milliseconds; `None` is until it is revoked.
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
    /// Registers a client, or changes one, with the settings its tasks have unless a session says otherwise.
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
            roles: settings.roles.iter().map(RoleIn::to_string).collect(),
        };
        self.call(request).await.map(drop)
    }

    /// Removes a client and its keys.
    pub async fn deregister_client(&self, client_id: &ClientId, tasks: TasksOfRemoved) -> Result<Removed, ClientError> {
        let tasks = match tasks {
            TasksOfRemoved::Refuse => Tasks::Ask,
            TasksOfRemoved::Keep => Tasks::Keep,
            TasksOfRemoved::Cancel => Tasks::Cancel,
        };
        let request = proto::ClientDeregistrationRequest { client_id: client_id.to_string(), tasks: tasks.into() };
        let answer = self.call(request).await?;
        Ok(Removed { tasks: answer.tasks, more: answer.more, number: ClientNumber(answer.client_number) })
    }

    /// A page of the clients that have a role where this one works, by name; then the token of the next page, empty at the
    /// end. The first page has an empty token.
    pub async fn clients(&self, next_token: &str) -> Result<(Vec<ClientDetails>, String), ClientError> {
        let request = ListClientsRequest { limit: 0, next_token: next_token.to_owned() };
        let answer = self.call(request).await?;
        Ok((answer.clients, answer.next_token))
    }

    /// Makes an API key for a client, good for so long, or until it is revoked. The secret is in the answer and nowhere
    /// else.
    pub async fn create_api_key(
        &self,
        client_id: &ClientId,
        label: &str,
        valid_for: Option<Duration>,
    ) -> Result<ApiKey, ClientError> {
        let request =
            proto::ApiKeyRequest { client_id: client_id.to_string(), label: label.to_owned(), ..Default::default() };
        self.new_key(request, valid_for).await
    }

    /// Makes an API key that takes the place of another, which is good for `overlap` yet.
    pub async fn replace_api_key(
        &self,
        key_id: &str,
        overlap: Duration,
        valid_for: Option<Duration>,
    ) -> Result<ApiKey, ClientError> {
        let (replaces, overlap_ms) = (key_id.to_owned(), millis(overlap));
        self.new_key(proto::ApiKeyRequest { replaces, overlap_ms, ..Default::default() }, valid_for).await
    }

    async fn new_key(&self, request: proto::ApiKeyRequest, valid_for: Option<Duration>) -> Result<ApiKey, ClientError> {
        let valid_for_ms = valid_for.map(millis).unwrap_or_default();
        let answer = self.call(proto::ApiKeyRequest { valid_for_ms, ..request }).await?;
        let expires_at_ms = (answer.expires_at_ms > 0).then_some(answer.expires_at_ms);
        Ok(ApiKey { key_id: answer.key_id, key: answer.key, expires_at_ms })
    }

    /// A page of API keys, of one client or of all; then the token of the next page, as with [`Client::clients`].
    pub async fn api_keys(
        &self,
        client_id: Option<&ClientId>,
        next_token: &str,
    ) -> Result<(Vec<ApiKeyDetails>, String), ClientError> {
        let client_id = client_id.map(ClientId::to_string).unwrap_or_default();
        let request = ListApiKeysRequest { client_id, limit: 0, next_token: next_token.to_owned() };
        let answer = self.call(request).await?;
        Ok((answer.keys, answer.next_token))
    }

    /// Makes an API key worthless.
    pub async fn revoke_api_key(&self, key_id: &str) -> Result<(), ClientError> {
        self.call(proto::ApiKeyRevocation { key_id: key_id.to_owned() }).await.map(drop)
    }

    /// Makes a namespace, or changes its note.
    pub async fn put_namespace(&self, name: &NamespaceName, note: &str) -> Result<(), ClientError> {
        self.call(NamespaceRequest { name: name.to_string(), note: note.to_owned(), notices: None }).await.map(drop)
    }

    /// Has the operators of a namespace told of dead letters and missed occurrences, by a callback of JSON; `None` is no more. Its
    /// note is written anew.
    pub async fn put_notices(
        &self,
        name: &NamespaceName,
        note: &str,
        callback: Option<&Callback>,
    ) -> Result<(), ClientError> {
        let notices = Some(proto::Notices { callback: callback.map(convert::callback_to), retry: None });
        self.call(NamespaceRequest { name: name.to_string(), note: note.to_owned(), notices }).await.map(drop)
    }

    /// Says how much a client may have in this client's namespace, in place of what was said before; `None` is all clients of the
    /// namespace together.
    pub async fn put_quota(&self, client_id: Option<&ClientId>, quota: Quota) -> Result<(), ClientError> {
        let quota = proto::Quota {
            tasks: quota.tasks.unwrap_or(0),
            payload_bytes: quota.payload_bytes.unwrap_or(0),
            dead_letters: quota.dead_letters.unwrap_or(0),
            registrations_per_second: quota.registrations_per_second.unwrap_or(0),
        };
        let client_id = client_id.map(ClientId::to_string).unwrap_or_default();
        let request = proto::QuotaRequest { client_id, namespace: String::new(), quota: Some(quota) };
        self.call(request).await.map(drop)
    }

    /// How much there is of this client, or of another one, and how much there may be; with `each`, also of every client of the
    /// namespace.
    pub async fn usage(&self, client_id: Option<&ClientId>, each: bool) -> Result<proto::UsageResponse, ClientError> {
        let client_id = client_id.map(ClientId::to_string).unwrap_or_default();
        self.call(proto::UsageRequest { client_id, each }).await
    }

    /// The namespaces that this client has a role in.
    pub async fn namespaces(&self) -> Result<Vec<NamespaceDetails>, ClientError> {
        Ok(self.call(ListNamespacesRequest {}).await?.namespaces)
    }

    /// A page of the audit log, the latest entries first: those before this number, or with 0 from the latest on.
    pub async fn audit(&self, before: u64, limit: u32) -> Result<ListAuditResponse, ClientError> {
        self.call(ListAuditRequest { before, limit }).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::exchange;
    use super::*;
    use boomerang_wire::proto::boomerang_envelope::Payload;

    #[tokio::test]
    async fn limits_and_roles_travel_with_a_new_client() {
        let limits = ClientLimits { delay_max_ms: Some(5), ..ClientLimits::default() };
        for limits in [limits, ClientLimits::default()] {
            let roles = vec!["operator@shop".parse().unwrap()];
            let settings = ClientSettings { limits, roles, ..ClientSettings::new("orders".parse().unwrap(), "pw") };
            let register = async |client: Client| client.register_client(settings).await;
            let answer = Payload::ClientRegistrationResponse(Default::default());
            let Payload::ClientRegistration(request) = exchange(answer, register).await.0 else { panic!() };
            let sent = request.limits.map(|limits| (limits.delay_max_ms, limits.payload_bytes_max));
            assert_eq!(sent, limits.delay_max_ms.map(|delay_max_ms| (delay_max_ms, 0)));
            assert_eq!(request.roles, ["operator@shop"]);
        }
    }

    #[tokio::test]
    async fn a_new_key_is_handed_out_and_not_shown() {
        let answer = proto::ApiKeyResponse { key_id: "k1".into(), key: "k1.secret".into(), ..Default::default() };
        let hour = Some(Duration::from_secs(3_600));
        let create = async |client: Client| client.create_api_key(&"orders".parse().unwrap(), "ci", hour).await;
        let (request, key) = exchange(Payload::ApiKeyResponse(answer), create).await;
        let Payload::ApiKeyRequest(request) = request else { panic!("{request:?}") };
        assert_eq!((request.label.as_str(), request.valid_for_ms), ("ci", 3_600_000));
        let key = key.unwrap();
        assert_eq!((key.key_id.as_str(), key.key.as_str(), key.expires_at_ms), ("k1", "k1.secret", None));
        assert!(!format!("{key:?}").contains("secret"));
    }

    #[tokio::test]
    async fn another_kind_of_answer_is_an_error() {
        let revoke = async |client: Client| client.revoke_api_key("k1").await;
        let (_, result) = exchange(Payload::ApiKeyResponse(Default::default()), revoke).await;
        assert!(matches!(result, Err(ClientError::Protocol(_))), "{result:?}");
    }
}

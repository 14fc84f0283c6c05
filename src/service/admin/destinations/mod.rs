//! Stores, tests, lists, pauses and deletes a namespace's named destinations.

#[cfg(test)]
mod tests;

use std::cell::Cell;

use boomerang_callback::broker;
use boomerang_core::{
    BrokerCredentials, BrokerOptions, BrokerTls, BrokerUrl, Callback, CallbackOptions, ClientId,
    DestinationName, HttpHeaders, HttpMethod, InstantMs, Invalid, NamespaceId, Permission,
    PermissionExtent, Protocol, SaslMechanism, Secret,
};
use boomerang_schema::StoreError;
use boomerang_schema::rows::AuditRow;
use boomerang_schema::rows::destinations::DestinationRow;
use boomerang_schema::table;
use boomerang_shard::{AdminAction, DestinationChange, Reply};
use boomerang_wire::convert::method_from;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    DeleteDestinationRequest, DeleteDestinationResponse, Destination, DestinationSettings,
    ListDestinationsRequest, ListDestinationsResponse, PauseDestinationRequest,
    PauseDestinationResponse, PutDestinationRequest, PutDestinationResponse,
    TestDestinationRequest, TestDestinationResponse,
};
use prost::Message;
use tokio::time::Instant;
use url::Url;

use crate::Service;
use crate::audit::caller_entry;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::references::{check_address, read_destination};
use crate::routing::pages::page_bytes;

/// Maximum number of destinations per namespace.
const DESTINATIONS_MAX: usize = 1_000;
/// Maximum stored size of a namespace's broker credentials and TLS settings. Every node has a copy.
const BROKER_BYTES_MAX: usize = 4 * 1024 * 1024;
const SECRETS_MAX: usize = 4;
const ALLOWED_CLIENTS_MAX: usize = 100;
const RATE_PERIOD_MS_DEFAULT: u64 = 1_000;
const RATE_PERIOD_MS_MAX: u64 = 24 * 3_600_000;

pub(crate) async fn put(
    service: &Service,
    session: &Session,
    request: PutDestinationRequest,
) -> Result<PutDestinationResponse, Problem> {
    let node = &service.node;
    let namespace = session.caller.owner.namespace;
    let name = request.name.parse::<DestinationName>()?;
    let requested = validate(node, namespace, &request)?;
    node.throttle.admit_administrative(&session.caller, node.clock.now_ms())?;
    loop {
        let old = read_destination(node, namespace, &name)?;
        let mut new = requested.clone();
        if let Some(old) = &old {
            keep_credentials(&request, &old.callback, &mut new.callback)?;
            new.paused = old.paused;
            new.updated_ms = old.updated_ms;
        }
        check_oauth(&new.callback)?;
        new.callback = node.keyring.seal(new.callback);
        let changed_fields =
            old.as_ref().map_or_else(Vec::new, |old| changed_fields(node, old, &new));
        if old.as_ref() != Some(&new) {
            new.updated_ms = next_updated_ms(node, &new);
        }
        let destination = to_proto(&name, &new);
        let added_bytes = broker_bytes(&new).saturating_sub(old.as_ref().map_or(0, broker_bytes));
        let check = || check_capacity(node, namespace, &destination, added_bytes);
        node.read_record(session.caller.holder(), check).await?;
        let created = old.is_none();
        let note = match created {
            true => format!("created with url {}", redacted_url(&new.callback)),
            false => format!(
                "changed [{}], url {}",
                changed_fields.join(", "),
                redacted_url(&new.callback)
            ),
        };
        let change = DestinationChange { namespace, name: name.clone(), old, new: Some(new) };
        if request.dry_run || commit(node, session, change, "destination.put", &note).await? {
            return Ok(PutDestinationResponse {
                destination: Some(destination),
                created,
                changed_fields,
                ..Default::default()
            });
        }
    }
}

pub(crate) async fn test(
    service: &Service,
    session: &Session,
    request: TestDestinationRequest,
) -> Result<TestDestinationResponse, Problem> {
    let node = &service.node;
    let namespace = session.caller.owner.namespace;
    let request = request.destination.unwrap_or_default();
    let name = request.name.parse::<DestinationName>()?;
    node.throttle.admit(&session.caller, "destination tests", node.clock.now_ms())?;
    let stored = read_destination(node, namespace, &name)?;
    let callback = if request.settings.is_some() {
        let mut callback = validate(node, namespace, &request)?.callback;
        if let Some(stored) = &stored {
            keep_credentials(&request, &stored.callback, &mut callback)?;
        }
        check_oauth(&callback)?;
        node.keyring.seal(callback)
    } else {
        stored.ok_or_else(|| not_found(&name))?.callback
    };
    let started = Instant::now();
    let result = service.destination_tester.test(namespace, &callback).await;
    Ok(TestDestinationResponse {
        ok: result.is_ok(),
        message: result.unwrap_or_else(|failure| failure.text),
        elapsed_ms: started.elapsed().as_millis() as u64,
        ..Default::default()
    })
}

/// Like [`parse`], and also checks a broker's settings, and that the address is allowed.
fn validate(
    node: &Node,
    namespace: NamespaceId,
    request: &PutDestinationRequest,
) -> Result<DestinationRow, Problem> {
    // A destination has a callback's fields at the top level.
    let requested = parse(request).map_err(|error| {
        error
            .rename("callback.endpoint", "url")
            .rename("callback.secret", "secrets")
            .rename("callback", "")
    })?;
    if let Some(url) = broker_url(&requested.callback) {
        let options = broker_options(&requested.callback);
        broker::validate(node.config.brokers.as_deref(), &url, &options)?;
        if let Some(guard) = &node.config.address_guard {
            let result = guard.check_broker(namespace, &url);
            result.map_err(|blocked| Problem::invalid("url", blocked))?;
        }
    }
    check_address(node, namespace, "url", &requested.callback)?;
    Ok(requested)
}

/// `callback` must include the credentials that are kept.
fn check_oauth(callback: &Callback) -> Result<(), Invalid> {
    broker_url(callback)
        .map_or(Ok(()), |url| url.check_oauth(&broker_options(callback).credentials))
}

/// Builds the row for a new destination, with plaintext credentials.
fn parse(request: &PutDestinationRequest) -> Result<DestinationRow, Invalid> {
    let settings = request.settings.clone().unwrap_or_default();
    let callback = parse_url(&settings.url)?;
    let secrets = request.secrets.as_ref().map_or(&[][..], |secrets| &secrets.values[..]);
    if secrets.len() > SECRETS_MAX {
        return Err(Invalid::new("secrets", format!("at most {SECRETS_MAX} are allowed")));
    }
    let mut secrets =
        secrets.iter().map(|text| Secret::new(text).map_err(|error| error.in_field("secrets")));
    let headers = request.headers.as_ref().map(|headers| HttpHeaders::new(&headers.values));
    let options = CallbackOptions {
        secret: secrets.next().transpose()?,
        extra_secrets: secrets.collect::<Result<_, _>>()?,
        timeout_ms: (settings.timeout_ms > 0).then_some(settings.timeout_ms),
        method: method_from(&settings.method)?,
        headers: headers.transpose()?.unwrap_or_default(),
        broker: parse_broker_options(request, &callback)?,
        ..CallbackOptions::default()
    };
    if settings.rate_period_ms > RATE_PERIOD_MS_MAX {
        return Err(Invalid::new("rate_period", "must be at most 1 day"));
    }
    let mut allowed_clients = settings.allowed_clients;
    if allowed_clients.len() > ALLOWED_CLIENTS_MAX {
        return Err(Invalid::new(
            "allowed_clients",
            format!(
                "at most {ALLOWED_CLIENTS_MAX} names are allowed; use '*' for all clients of the \
                 namespace"
            ),
        ));
    }
    for name in &allowed_clients {
        name.parse::<ClientId>().map_err(|error| error.in_field("allowed_clients"))?;
    }
    allowed_clients.sort();
    allowed_clients.dedup();
    Ok(DestinationRow {
        callback: callback.with_options(options)?,
        allowed_clients,
        rate_limit: settings.rate_limit,
        rate_period_ms: match settings.rate_period_ms {
            0 => RATE_PERIOD_MS_DEFAULT,
            rate_period_ms => rate_period_ms,
        },
        concurrency: settings.concurrency,
        paused: false,
        updated_ms: 0,
    })
}

/// Returns `None` unless `callback` is a broker's.
fn parse_broker_options(
    request: &PutDestinationRequest,
    callback: &Callback,
) -> Result<Option<Box<BrokerOptions>>, Invalid> {
    let secret = |text: String| (!text.is_empty()).then(|| Secret::from_plaintext(text));
    let credentials = request.credentials.clone().unwrap_or_default();
    let tls = request.tls.clone().unwrap_or_default();
    let implies_oauth = broker_url(callback).is_some_and(|url| {
        let has_client = url.token_url.is_some() && !credentials.password.is_empty();
        url.protocol == Protocol::Kafka && (has_client || !credentials.token.is_empty())
    });
    let mechanism = match credentials.mechanism.as_str() {
        "" if implies_oauth => SaslMechanism::OauthBearer,
        name => name.parse()?,
    };
    let options = BrokerOptions {
        credentials: BrokerCredentials {
            username: secret(credentials.username),
            password: secret(credentials.password),
            mechanism,
            token: secret(credentials.token),
            nkey: secret(credentials.nkey),
        },
        tls: BrokerTls { ca: secret(tls.ca), cert: secret(tls.cert), key: secret(tls.key) },
        key: None,
    };
    if callback.protocol.is_broker() {
        Ok(Some(Box::new(options)))
    } else if options.credentials != BrokerCredentials::default() {
        Err(Invalid::new("credentials", "applies only to brokers; for HTTP, use headers"))
    } else if options.tls != BrokerTls::default() {
        Err(Invalid::new("tls", "applies only to brokers"))
    } else {
        Ok(None)
    }
}

fn parse_url(url: &str) -> Result<Callback, Invalid> {
    if let Some(protocol) = BrokerUrl::protocol_of(url) {
        return Callback::new(protocol, url);
    }
    let callback = Callback::from_url(url).transpose()?.filter(|callback| {
        matches!(callback.protocol, Protocol::Http | Protocol::Grpc | Protocol::Tcp | Protocol::Udp)
    });
    let callback = callback.ok_or_else(|| {
        Invalid::new(
            "url",
            "must begin with http://, https://, grpc://, tcp://, udp://, nats://, nats+tls://, \
             kafka://, kafka+tls://, amqp:// or amqps://",
        )
    })?;
    // A fragment would swallow the path that a task appends.
    if url.contains(['#', '\\']) {
        return Err(Invalid::new("url", "must not contain '#' or '\\'"));
    }
    let endpoint = callback.endpoint.as_str();
    let rest = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    if rest.split(['/', '?']).next().is_some_and(|authority| authority.contains('@')) {
        return Err(Invalid::new(
            "url",
            "must not contain credentials, because other clients can read it; use headers",
        ));
    }
    if callback.protocol == Protocol::Http {
        Url::parse(endpoint).map_err(|error| Invalid::new("url", error))?;
    }
    Ok(callback)
}

/// The URL as an administrator writes it.
fn url_of(callback: &Callback) -> String {
    match callback.protocol {
        Protocol::Http => callback.endpoint.to_string(),
        protocol if protocol.is_broker() => callback.endpoint.to_string(),
        protocol => format!("{protocol}://{}", callback.endpoint),
    }
}

/// The URL for the audit log. Its query may be a secret, unless it is a broker's.
fn redacted_url(callback: &Callback) -> String {
    let url = url_of(callback);
    match url.split_once('?') {
        Some((start, _)) if !callback.protocol.is_broker() => start.to_owned(),
        _ => url,
    }
}

/// Identifies the servers that get the callback's credentials. `None` if it cannot have any.
fn origin(callback: &Callback) -> Option<String> {
    let endpoint = callback.endpoint.as_str();
    if callback.protocol == Protocol::Http {
        return Some(Url::parse(endpoint).ok()?.origin().ascii_serialization());
    }
    let BrokerUrl { protocol, uses_tls, mut servers, server_name, token_url, .. } =
        broker_url(callback)?;
    servers.sort();
    Some(format!("{protocol} {uses_tls} {servers:?} {server_name:?} {token_url:?}"))
}

fn broker_url(callback: &Callback) -> Option<BrokerUrl> {
    callback.endpoint.as_str().parse().ok()
}

/// Empty unless the callback is a broker's.
fn broker_options(callback: &Callback) -> BrokerOptions {
    callback.options.broker.as_deref().cloned().unwrap_or_default()
}

fn broker_bytes(row: &DestinationRow) -> usize {
    let Some(options) = &row.callback.options.broker else { return 0 };
    options.secrets().map(|(_, secret)| secret.expose().len()).sum()
}

/// Copies the credentials that the request omits from `old` to `new`. They are never kept for
/// another origin: the caller could otherwise read them by pointing the URL at its own server.
fn keep_credentials(
    request: &PutDestinationRequest,
    old: &Callback,
    new: &mut Callback,
) -> Result<(), Problem> {
    let is_same_origin = origin(old) == origin(new);
    let check_origin = |field: &str| match is_same_origin {
        true => Ok(()),
        false => Err(Problem::invalid(
            field,
            "must be given again, because the scheme, host or port of url changes, or a broker's \
             server_name or token_url; give an empty value to remove them",
        )),
    };
    let BrokerOptions { credentials, tls, .. } = broker_options(old);
    let old = &old.options;
    // A new Kafka password keeps the old SASL mechanism, unless the request names a mechanism or
    // either of them is OAUTHBEARER.
    if new.protocol == Protocol::Kafka
        && request.credentials.as_ref().is_some_and(|given| given.mechanism.is_empty())
        && let Some(broker) = &mut new.options.broker
        && broker.credentials.password.is_some()
        && ![broker.credentials.mechanism, credentials.mechanism]
            .contains(&SaslMechanism::OauthBearer)
    {
        broker.credentials.mechanism = credentials.mechanism;
    }
    let new = &mut new.options;
    if request.secrets.is_none() && old.secret.is_some() {
        check_origin("secrets")?;
        new.secret.clone_from(&old.secret);
        new.extra_secrets.clone_from(&old.extra_secrets);
    }
    if request.headers.is_none() && !old.headers.is_empty() {
        check_origin("headers")?;
        new.headers.clone_from(&old.headers);
    }
    if request.credentials.is_none() && credentials != BrokerCredentials::default() {
        check_origin("credentials")?;
        new.broker.get_or_insert_default().credentials = credentials;
    }
    if request.tls.is_none() && tls != BrokerTls::default() {
        check_origin("tls")?;
        new.broker.get_or_insert_default().tls = tls;
    }
    Ok(())
}

/// The REST names of the fields that differ. `new` must be sealed.
fn changed_fields(node: &Node, old: &DestinationRow, new: &DestinationRow) -> Vec<String> {
    // The old credentials are in plaintext if they were stored before the cluster had a key.
    let before = node.keyring.seal(old.callback.clone());
    let after = &new.callback;
    let broker_before = broker_options(&before);
    let broker_after = broker_options(after);
    [
        ("url", url_of(&before) != url_of(after)),
        ("method", before.options.method != after.options.method),
        ("timeout", before.options.timeout_ms != after.options.timeout_ms),
        ("secrets", before.options.signing_secrets().ne(after.options.signing_secrets())),
        ("headers", before.options.headers != after.options.headers),
        ("credentials", broker_before.credentials != broker_after.credentials),
        ("tls", broker_before.tls != broker_after.tls),
        ("rate_limit", old.rate_limit != new.rate_limit),
        ("rate_period", old.rate_period_ms != new.rate_period_ms),
        ("concurrency", old.concurrency != new.concurrency),
        ("allowed_clients", old.allowed_clients != new.allowed_clients),
    ]
    .into_iter()
    .filter(|(_, has_changed)| *has_changed)
    .map(|(field, _)| field.to_owned())
    .collect()
}

/// Always increases, because other nodes compare it to tell whether they have applied a change.
fn next_updated_ms(node: &Node, row: &DestinationRow) -> InstantMs {
    node.clock.now_ms().max(row.updated_ms + 1)
}

/// Limits the number of destinations, and ensures that their list fits in one response. Half of the
/// response is left for the encoding's overhead and for concurrent requests. `added_bytes` is how
/// much the change adds to the namespace's broker credentials.
fn check_capacity(
    node: &Node,
    namespace: NamespaceId,
    new: &Destination,
    added_bytes: usize,
) -> Result<(), Problem> {
    let total_bytes = Cell::new(added_bytes);
    let mut others = scan(node, namespace, |row| {
        total_bytes.set(total_bytes.get() + broker_bytes(row));
        true
    })?;
    if added_bytes > 0 && total_bytes.get() > BROKER_BYTES_MAX {
        let text = format!(
            "the credentials and tls of a namespace's destinations can have {BROKER_BYTES_MAX} \
             bytes in total; delete a destination first"
        );
        return Err(Problem::new(Code::LimitReached, text));
    }
    others.retain(|other| other.name != new.name);
    let bytes = new.encoded_len() + others.iter().map(Destination::encoded_len).sum::<usize>();
    let bytes_max = page_bytes(node) / 2;
    if others.len() < DESTINATIONS_MAX && bytes <= bytes_max {
        return Ok(());
    }
    let text = format!(
        "a namespace can have {DESTINATIONS_MAX} destinations, with {bytes_max} bytes of settings \
         in total; delete one first"
    );
    Err(Problem::new(Code::LimitReached, text))
}

/// Commits the change with an audit entry, unless it changes nothing. Returns false if another
/// change came first, in which case the caller must read the destination again.
async fn commit(
    node: &Node,
    session: &Session,
    change: DestinationChange,
    action: &str,
    note: &str,
) -> Result<bool, Problem> {
    let entry = AuditRow {
        namespace: Some(change.namespace),
        ..caller_entry(&session.caller, action, &change.name, note)
    };
    let action = AdminAction::Destination(Box::new(change));
    let reply = super::propose(node, session, action, entry, None).await?;
    Ok(reply != Reply::Stale)
}

pub(crate) async fn pause(
    service: &Service,
    session: &Session,
    request: PauseDestinationRequest,
) -> Result<PauseDestinationResponse, Problem> {
    let node = &service.node;
    let paused = request.paused;
    let namespace = session.caller.owner.namespace;
    let name = request.name.parse::<DestinationName>()?;
    node.throttle.admit(&session.caller, "destination changes", node.clock.now_ms())?;
    let action = if paused { "destination.pause" } else { "destination.resume" };
    loop {
        let old = read_destination(node, namespace, &name)?.ok_or_else(|| not_found(&name))?;
        let updated_ms =
            if old.paused == paused { old.updated_ms } else { next_updated_ms(node, &old) };
        let new = DestinationRow { paused, updated_ms, ..old.clone() };
        let destination = Some(to_proto(&name, &new));
        let change =
            DestinationChange { namespace, name: name.clone(), old: Some(old), new: Some(new) };
        if commit(node, session, change, action, "").await? {
            return Ok(PauseDestinationResponse { destination, ..Default::default() });
        }
    }
}

pub(crate) async fn delete(
    service: &Service,
    session: &Session,
    request: DeleteDestinationRequest,
) -> Result<DeleteDestinationResponse, Problem> {
    let namespace = session.caller.owner.namespace;
    let name = request.name.parse::<DestinationName>()?;
    loop {
        let old =
            read_destination(&service.node, namespace, &name)?.ok_or_else(|| not_found(&name))?;
        let change = DestinationChange { namespace, name: name.clone(), old: Some(old), new: None };
        if commit(&service.node, session, change, "destination.delete", "").await? {
            return Ok(DeleteDestinationResponse::default());
        }
    }
}

/// A producer sees only the destinations that it may use.
pub(crate) fn list(
    service: &Service,
    session: &Session,
    request: &ListDestinationsRequest,
) -> Result<ListDestinationsResponse, Problem> {
    let caller = &session.caller;
    let namespace = session.caller.owner.namespace;
    let sees_all = caller.roles.extent_of(Permission::Read) == Some(PermissionExtent::All);
    let is_visible = |row: &DestinationRow| sees_all || row.allows(&caller.client);
    let destinations = if request.name.is_empty() {
        scan(&service.node, namespace, is_visible)?
    } else {
        let name: DestinationName = request.name.parse()?;
        let row = read_destination(&service.node, namespace, &name)?.filter(is_visible);
        vec![to_proto(&name, &row.ok_or_else(|| not_found(&name))?)]
    };
    Ok(ListDestinationsResponse { destinations, ..Default::default() })
}

fn scan(
    node: &Node,
    namespace: NamespaceId,
    is_included: impl Fn(&DestinationRow) -> bool,
) -> Result<Vec<Destination>, StoreError> {
    let rows = table::Destination::range().namespace(namespace).all_rows(&node.store)?;
    let included = rows.iter().filter(|(_, row)| is_included(row));
    Ok(included.map(|(key, row)| to_proto(&key.name, row)).collect())
}

fn to_proto(name: &DestinationName, row: &DestinationRow) -> Destination {
    let options = &row.callback.options;
    let settings = DestinationSettings {
        url: url_of(&row.callback),
        method: options.method.map_or("", HttpMethod::as_str).to_owned(),
        timeout_ms: options.timeout_ms.unwrap_or(0),
        rate_limit: row.rate_limit,
        rate_period_ms: row.rate_period_ms,
        concurrency: row.concurrency,
        allowed_clients: row.allowed_clients.clone(),
    };
    let broker_secrets = options.broker.as_deref().into_iter().flat_map(BrokerOptions::secrets);
    let credentials = options.broker.as_ref().map(|broker| &broker.credentials);
    let sasl_login = credentials.filter(|login| {
        row.callback.protocol == Protocol::Kafka && **login != BrokerCredentials::default()
    });
    Destination {
        name: name.to_string(),
        settings: Some(settings),
        header_names: options.headers.names().map(str::to_owned).collect(),
        secret_count: options.signing_secrets().count() as u32,
        paused: row.paused,
        updated_ms: row.updated_ms,
        credential_names: broker_secrets.map(|(name, _)| name.to_owned()).collect(),
        mechanism: sasl_login.map_or("", |login| login.mechanism.name()).to_owned(),
    }
}

fn not_found(name: &DestinationName) -> Problem {
    Problem::new(Code::NotFound, format!("destination '{name}' not found"))
}

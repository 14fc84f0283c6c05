//! Logins of browsers. A login lies in its cookie, signed with the cluster's secret, so it is good on every node and needs no leader.
//! It holds no password, key or token. Each request checks it against this node's replica of group 0: client, key and logouts.

use std::net::IpAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::logouts::LogoutsRow;
use boomerang_shard::key_ends;
use boomerang_task::{ClientId, ClientLimits, ClientNumber, Grants, GroupId, InstantMs, Owner};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::AuthHandshake;
use hmac::{Hmac, KeyInit, Mac};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use super::handshake::{identify, namespace};
use crate::auth::Origin;
use crate::auth::authenticator::Identity;
use crate::auth::caller::Caller;
use crate::auth::fingerprint::Fingerprint;
use crate::auth::jwt::Tokens;
use crate::auth::sessions::Session;
use crate::login::LoginService;
use crate::problem::Problem;

/// The longest that a login lasts, however often it is refreshed.
const LOGIN_MS_MAX: u64 = 12 * 3_600_000;

/// What a browser keeps for us: it can read it, and cannot change it.
pub trait Signed: Serialize + DeserializeOwned {
    /// Part of what is signed, so that one kind cannot pass for another.
    const KIND: &'static str;

    /// The instant from which it is worth nothing.
    fn expires_ms(&self) -> InstantMs;

    fn signed(&self, service: &LoginService) -> Result<String, Problem> {
        let text = BASE64URL.encode(serde_json::to_vec(self).expect("it is made of texts and numbers"));
        let signature = mac(service, Self::KIND, &text)?.finalize().into_bytes();
        Ok(format!("{text}.{}", BASE64URL.encode(&signature[..])))
    }

    /// `None` unless this cluster has signed it, and it has not expired.
    fn verified(service: &LoginService, signed: &str) -> Result<Option<Self>, Problem> {
        let (text, signature) = signed.split_once('.').unwrap_or_default();
        if mac(service, Self::KIND, text)?.verify_slice(&BASE64URL.decode(signature).unwrap_or_default()).is_err() {
            return Ok(None);
        }
        let found = serde_json::from_slice::<Self>(&BASE64URL.decode(text).unwrap_or_default()).ok();
        Ok(found.filter(|found| found.expires_ms() > service.node.clock.now_ms()))
    }
}

fn mac(service: &LoginService, kind: &str, text: &str) -> Result<Hmac<Sha256>, Problem> {
    let secret = service.authenticator.secret()?;
    if secret.is_empty() || !service.node.router.holds(GroupId::CLUSTER) {
        return Err(Problem::overloaded(
            "this node is new or drained, and knows no logins; use another",
            Duration::from_secs(1),
        ));
    }
    let mut mac = Hmac::<Sha256>::new_from_slice(&secret).expect("a key of any length will do");
    mac.update(format!("cookie {kind} {text}").as_bytes());
    Ok(mac)
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Login {
    pub id: u64,
    pub began_ms: InstantMs,
    /// Its end unless it is refreshed.
    expires_ms: InstantMs,
    /// Its end in any case.
    ends_ms: InstantMs,
    client: ClientId,
    number: ClientNumber,
    basis: Basis,
}

/// What the rights of a login rest on.
#[derive(Clone, Serialize, Deserialize)]
enum Basis {
    /// The client's row as it was at the login, and the API key that was shown.
    Registered { fingerprint: [u8; 8], key_id: Option<String> },
    /// The word of an issuer of tokens, and the [`Tokens::rules`] by which it was read.
    Vouched { grants: Grants, rules: [u8; 8] },
}

impl Signed for Login {
    const KIND: &'static str = "login";

    fn expires_ms(&self) -> InstantMs {
        self.expires_ms
    }
}

impl Login {
    /// By a password, a key or a token, with the limits on failures and the audit log that all handshakes have.
    pub async fn by_handshake(
        service: &LoginService,
        handshake: &AuthHandshake,
        from: &Origin,
    ) -> Result<Self, Problem> {
        // A certificate counts for its connection only.
        let from = Origin { address: from.address, certified: None };
        let now_ms = service.node.clock.now_ms();
        let (identity, _) = identify(service, handshake, &from, now_ms).await.inspect_err(|problem| {
            if problem.code == Code::Unauthorized {
                service.audit.buffer.login_refused(from.address.ip(), &handshake.client_id, now_ms);
            }
        })?;
        if let Some(key_id) = &identity.key_id {
            service.audit.buffer.key_used(key_id, now_ms);
        }
        Self::of(service, identity)
    }

    /// Refuses somebody without any role.
    pub(super) fn of(service: &LoginService, identity: Identity) -> Result<Self, Problem> {
        namespace(&service.node, &identity, "")?;
        let Identity { client, number, grants, fingerprint, key_id, ends_ms, .. } = identity;
        let basis = match fingerprint {
            Some(fingerprint) => Basis::Registered { fingerprint: fingerprint.to_bytes(), key_id },
            None => Basis::Vouched { grants, rules: service.tokens.as_ref().map(Tokens::rules).unwrap_or_default() },
        };
        let began_ms = service.node.clock.now_ms();
        let ends_ms = ends_ms.min(began_ms + LOGIN_MS_MAX);
        Ok(Self { id: rand::random(), began_ms, expires_ms: 0, ends_ms, client, number, basis }.refreshed(service))
    }

    pub fn refreshed(&self, service: &LoginService) -> Self {
        Self {
            expires_ms: self.ends_ms.min(service.node.clock.now_ms() + service.sessions.lifetime_ms()),
            ..self.clone()
        }
    }

    /// Who is logged in, unless the login has ended by now.
    pub fn identity(&self, service: &LoginService) -> Result<Identity, Problem> {
        let ended = || Problem::new(Code::SessionExpired, "this login has ended; log in again");
        let now_ms = service.node.clock.now_ms();
        let logouts: Option<LogoutsRow> = get_row(&service.node.store, &Key::logouts(self.number))?;
        if self.expires_ms <= now_ms || logouts.is_some_and(|logouts| logouts.has(self.began_ms, self.id)) {
            return Err(ended());
        }
        match &self.basis {
            Basis::Registered { fingerprint, key_id } => {
                if let Some(key_id) = key_id
                    && service.node.directory.key(key_id)?.is_none_or(|key| key_ends(&key) <= now_ms)
                {
                    return Err(ended());
                }
                let row = service
                    .node
                    .directory
                    .client(&self.client)?
                    .filter(|row| Fingerprint::of(row).to_bytes() == *fingerprint);
                Ok(Identity::registered(self.client.clone(), row.ok_or_else(ended)?))
            }
            Basis::Vouched { rules, .. } if service.tokens.as_ref().map(Tokens::rules) != Some(*rules) => Err(ended()),
            Basis::Vouched { grants, .. } => Ok(Identity {
                client: self.client.clone(),
                number: self.number,
                grants: grants.clone(),
                policy: None,
                limits: ClientLimits::default(),
                fingerprint: None,
                key_id: None,
                ends_ms: self.ends_ms,
            }),
        }
    }

    /// The session of one request, in the namespace that it names.
    pub fn session(&self, service: &LoginService, wanted: &str, address: IpAddr) -> Result<Session, Problem> {
        let identity = self.identity(service)?;
        let owner = Owner { client: identity.number, namespace: namespace(&service.node, &identity, wanted)? };
        let policy = service.node.policy_over(identity.policy.as_ref(), None, None, None)?;
        let caller = Caller::new(identity.client, owner, &identity.grants, address);
        Ok(Session::of_login(caller, identity.grants, policy, identity.limits))
    }
}

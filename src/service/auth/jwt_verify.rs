//! JWT parsing, signature verification and claim validation. Uses no I/O and no other server crate,
//! so that the fuzz target can compile this file without RocksDB.
//!
//! `jsonwebtoken` 12.0 with a ring provider fails our test cases. It accepts `iss` as an array, `exp`
//! in milliseconds, a future or mistyped `iat`, and `typ: logout+jwt`, and it rejects `alg: Ed25519`.
//! It loads 31-byte secrets and keys marked `use: enc`, and always reads the system clock. Working
//! around that would keep most of this code and add the provider.

use std::collections::HashMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use boomerang_task::{ClientId, InstantMs, RoleIn};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::key_set::{Algorithm, Key, Wanted};

pub const TOKEN_BYTES_MAX: usize = 8 * 1024;
/// The year 10000. Times beyond are in milliseconds by mistake: such a token would never expire.
const SECONDS_MAX: f64 = 253_402_300_800.0;
/// What a token may call itself (`typ`), in any case: others, as those that say that somebody has logged out, let
/// nobody in.
const KINDS: [&str; 3] = ["JWT", "at+jwt", "application/at+jwt"];

/// The claims that a token must have, and how they map to a client and its roles.
#[derive(Debug, Clone)]
pub struct ClaimRules {
    pub issuer: String,
    pub audience: String,
    /// Allowed clock skew between the issuer and this node.
    pub leeway_ms: u64,
    /// Path of the claim that names the client.
    pub client_claim: String,
    /// Path of the claim that holds its roles.
    pub roles_claim: String,
    /// Maps values of the roles claim to roles. Takes precedence over the built-in role names.
    pub roles: HashMap<String, Vec<RoleIn>>,
}

/// Who a token says somebody is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenIdentity {
    /// By the word of the issuer: no client of this name need be registered, and one that is may be somebody else.
    pub subject: ClientId,
    pub issuer: String,
    /// May be none.
    pub grants: Vec<RoleIn>,
    /// From when on the token is good for nothing here.
    pub expires_ms: InstantMs,
}

/// What is told about claims is told to whoever has a token of the issuer only.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("token: {0} bytes, the limit is {TOKEN_BYTES_MAX}")]
    TooLong(usize),
    #[error("token: is no JSON Web Token that is signed by HS256, RS256, ES256 or EdDSA")]
    NotSigned,
    #[error("token: no key is known here that its `alg` and `kid` fit")]
    UnknownKey,
    #[error("token: its signature is wrong")]
    WrongSignature,
    #[error("token: has expired")]
    Expired,
    #[error("token: {claim}: {why}")]
    Claim { claim: String, why: String },
}

/// A token whose signature has not been checked yet.
pub struct Unverified<'a> {
    pub wanted: Wanted,
    signed: &'a str,
    claims: &'a str,
    signature: Vec<u8>,
}

impl<'a> Unverified<'a> {
    pub fn parse(token: &'a str) -> Result<Self, TokenError> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::TooLong(token.len()));
        }
        let (signed, signature) = token.rsplit_once('.').ok_or(TokenError::NotSigned)?;
        let (header, claims) = signed.split_once('.').ok_or(TokenError::NotSigned)?;
        let wanted = wanted(header).ok_or(TokenError::NotSigned)?;
        let signature = BASE64URL.decode(signature).map_err(|_| TokenError::NotSigned)?;
        Ok(Self { wanted, signed, claims, signature })
    }

    /// Returns the claims if one of `keys`, which must all fit `self.wanted`, signed the token.
    pub fn verify(&self, keys: &[Arc<Key>]) -> Result<Value, TokenError> {
        if keys.is_empty() {
            return Err(TokenError::UnknownKey);
        }
        if !keys.iter().any(|key| key.has_signed(self.signed.as_bytes(), &self.signature)) {
            return Err(TokenError::WrongSignature);
        }
        let claims = BASE64URL.decode(self.claims).ok().and_then(|claims| serde_json::from_slice(&claims).ok());
        claims.ok_or(TokenError::NotSigned)
    }
}

/// `None` if the header is malformed or unsupported. No critical extension (`crit`) is supported.
fn wanted(header: &str) -> Option<Wanted> {
    #[derive(Deserialize)]
    struct Header {
        alg: Algorithm,
        kid: Option<String>,
        typ: Option<String>,
    }
    let json = BASE64URL.decode(header).ok()?;
    // `Header` rejects duplicate fields, but alone it would accept an array, or an object as `alg`.
    let header: Header = serde_json::from_slice(&json).ok()?;
    let fields: Value = serde_json::from_slice(&json).ok()?;
    let is_for_us = header.typ.is_none_or(|typ| KINDS.iter().any(|kind| typ.eq_ignore_ascii_case(kind)));
    (is_for_us && fields["alg"].is_string() && fields.get("crit").is_none())
        .then_some(Wanted { algorithm: header.alg, key_id: header.kid })
}

impl ClaimRules {
    /// Validates the claims of a token whose signature has been verified.
    pub(super) fn judge(&self, claims: &Value, now_ms: InstantMs) -> Result<TokenIdentity, TokenError> {
        let issuer: String = needed("iss", claim(claims, "iss")?)?;
        if issuer != self.issuer {
            return Err(refused("iss", "it is not the issuer that this node trusts (--jwt-issuer)"));
        }
        let audience: Texts = needed("aud", claim(claims, "aud")?)?;
        if !audience.into_vec().contains(&self.audience) {
            return Err(refused("aud", "the token is for somebody else (--jwt-audience)"));
        }
        let expires_ms = needed("exp", time(claims, "exp")?)? + self.leeway_ms;
        if now_ms >= expires_ms {
            return Err(TokenError::Expired);
        }
        for name in ["nbf", "iat"] {
            if time(claims, name)?.is_some_and(|from_ms| from_ms > now_ms + self.leeway_ms) {
                return Err(refused(name, "is still to come, by the clock of this node"));
            }
        }
        let subject: String = needed(&self.client_claim, claim(claims, &self.client_claim)?)?;
        let subject = subject.parse().map_err(|error| refused(&self.client_claim, error))?;
        let words = claim(claims, &self.roles_claim)?.map_or_else(Vec::new, Texts::into_vec);
        let grants = words.iter().flat_map(|word| self.meaning(word)).collect();
        Ok(TokenIdentity { subject, issuer, grants, expires_ms })
    }

    /// Of a word among the roles. Those that mean nothing here are for others.
    fn meaning(&self, word: &str) -> Vec<RoleIn> {
        match self.roles.get(word) {
            Some(roles) => roles.clone(),
            None => word.parse().into_iter().collect(),
        }
    }
}

/// One text is as good as a list of it, and is never taken apart: a group `payroll admin` is no `admin`.
#[derive(Deserialize)]
#[serde(untagged)]
enum Texts {
    One(String),
    Many(Vec<String>),
}

impl Texts {
    fn into_vec(self) -> Vec<String> {
        match self {
            Self::One(text) => vec![text],
            Self::Many(texts) => texts,
        }
    }
}

pub fn refused(claim: &str, why: impl ToString) -> TokenError {
    TokenError::Claim { claim: claim.to_owned(), why: why.to_string() }
}

fn needed<T>(name: &str, claim: Option<T>) -> Result<T, TokenError> {
    claim.ok_or_else(|| refused(name, "is missing"))
}

/// `None` when it is not there. One that is there and of another type, `null` included, is an error.
pub fn claim<T: DeserializeOwned>(claims: &Value, path: &str) -> Result<Option<T>, TokenError> {
    let Some(value) = find(claims, path) else { return Ok(None) };
    T::deserialize(value).map(Some).map_err(|_| refused(path, "has the wrong type"))
}

/// A dot leads into a claim, unless it belongs to a name: `https://example.com/roles` is one claim.
pub fn find<'a>(claims: &'a Value, path: &str) -> Option<&'a Value> {
    let inside = |(dot, _)| find(claims.get(&path[..dot])?, &path[dot + 1..]);
    claims.get(path).or_else(|| path.match_indices('.').find_map(inside))
}

/// In seconds since 1970 it comes, with a fraction perhaps.
fn time(claims: &Value, name: &str) -> Result<Option<InstantMs>, TokenError> {
    let Some(seconds) = claim::<f64>(claims, name)? else { return Ok(None) };
    if !(0.0..SECONDS_MAX).contains(&seconds) {
        return Err(refused(name, "is no time in seconds since 1970"));
    }
    Ok(Some((seconds * 1000.0) as InstantMs))
}

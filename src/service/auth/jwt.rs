//! JSON Web Tokens: who somebody is, and in which roles, by the word of an issuer outside.
//!
//! ```text
//!   header . claims . signature
//!     |                  |
//!     +-- which keys? ---+-- right? --> claims: issuer, audience, times --> client, roles
//! ```
//!
//! Nothing that a token claims is looked at before its signature is right; then each claim is there and of its type, or
//! the token is refused. Of the header, only the algorithm and the name of the key count, and both only choose among
//! the keys that are known (see [`super::key_set`]): keys and addresses in a token are never used.
//!
//! Garbage costs little: a token has 8 KiB at most, and a signature takes 30 to 110 µs of a core to check, 400 with an
//! RSA key of 8192 bits. So it is checked in place and waits for nobody. What a made-up name of a key can cause is told
//! in [`super::key_source`].

use std::collections::BTreeMap;

use boomerang_base::flags::{WrongFlag, wrong};
use boomerang_callback::trust::Trust;
use boomerang_task::InstantMs;
use serde_json::Value;
use sha2::{Digest, Sha256};

pub use super::jwt_verify::{ClaimRules, TokenError, TokenIdentity};
use super::jwt_verify::{Unverified, claim, refused};
use super::key_source::{KeySource, Keys};

#[derive(Debug, Clone)]
pub struct TokenSettings {
    pub keys: KeySource,
    pub claims: ClaimRules,
}

/// Takes the tokens of one issuer.
pub struct Tokens {
    settings: TokenSettings,
    keys: Keys,
}

impl Tokens {
    /// In a runtime, which reads the keys again from time to time until this is dropped.
    pub fn new(settings: TokenSettings) -> Result<Self, WrongFlag> {
        let keys = Keys::start(settings.keys.clone(), Trust::default());
        let keys = keys.map_err(|why| wrong("--jwt-keys", format!("{}: {why}", settings.keys)))?;
        Ok(Self { settings, keys })
    }

    pub(crate) fn issuer(&self) -> &str {
        &self.settings.claims.issuer
    }

    /// A digest of the settings that say whose word gives which roles; the same on all nodes that agree on them.
    pub fn rules(&self) -> [u8; 8] {
        let ClaimRules { issuer, client_claim, roles_claim, roles, .. } = &self.settings.claims;
        let roles: BTreeMap<_, Vec<_>> =
            roles.iter().map(|(word, roles)| (word, roles.iter().map(ToString::to_string).collect())).collect();
        let text = serde_json::to_vec(&(issuer, client_claim, roles_claim, roles)).expect("it is made of texts");
        Sha256::digest(text)[..8].try_into().expect("eight of thirty-two bytes")
    }

    /// Who has come with this token. Waits only when it is signed with a key that is not known yet: up to six seconds.
    pub async fn identify(&self, token: &str, now_ms: InstantMs) -> Result<TokenIdentity, TokenError> {
        self.settings.claims.judge(&self.claims(token, now_ms).await?, now_ms)
    }

    /// The same for an ID token of OpenID Connect, which must be made for `client_id` and for the login with this `nonce`.
    pub async fn identify_login(
        &self,
        token: &str,
        client_id: &str,
        nonce: &str,
        now_ms: InstantMs,
    ) -> Result<TokenIdentity, TokenError> {
        let claims = self.claims(token, now_ms).await?;
        if claim::<String>(&claims, "nonce")?.as_deref() != Some(nonce) {
            return Err(refused("nonce", "the token is of another login"));
        }
        if claim::<String>(&claims, "azp")?.is_some_and(|party| party != client_id) {
            return Err(refused("azp", "the token was given to somebody else"));
        }
        ClaimRules { audience: client_id.to_owned(), ..self.settings.claims.clone() }.judge(&claims, now_ms)
    }

    /// The claims of a token whose signature is right.
    async fn claims(&self, token: &str, now_ms: InstantMs) -> Result<Value, TokenError> {
        let token = Unverified::parse(token)?;
        token.verify(&self.keys.fitting(&token.wanted, now_ms).await)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::net::SocketAddr;

    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
    use boomerang_task::RoleIn;
    use futures::future::join_all;
    use hyper::StatusCode;
    use serde_json::json;

    use super::*;
    use crate::auth::jwt_fuzz::{NOW_S, rules};
    use crate::auth::jwt_verify::{TOKEN_BYTES_MAX, find};
    use crate::auth::test_issuer::{Issuer, PEM, Signer, encoded, key_set, mac};

    const NOW: InstantMs = NOW_S * 1000;
    const HOUR_S: u64 = 3_600;
    /// As often as tokens can have the keys read again.
    const ROUND: InstantMs = 10_000;

    fn settings(keys: KeySource) -> TokenSettings {
        TokenSettings { keys, claims: rules() }
    }

    fn claims() -> Value {
        json!({
            "iss": "https://issuer.test",
            "aud": "boomerang",
            "sub": "orders",
            "exp": NOW_S + HOUR_S,
            "roles": ["producer", "viewer@shop"],
        })
    }

    /// That know what a file with this text says.
    fn tokens(keys: &str) -> Tokens {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), keys).unwrap();
        Tokens::new(settings(KeySource::File(file.path().into()))).unwrap()
    }

    fn asking(issuer: SocketAddr) -> Tokens {
        Tokens::new(settings(format!("http://{issuer}/keys").parse().unwrap())).unwrap()
    }

    #[tokio::test]
    async fn whoever_has_a_token_is_who_it_says() {
        let signers = Signer::ALGORITHMS.map(|algorithm| Signer::new(algorithm, algorithm));
        let tokens = tokens(&key_set(&signers.each_ref()));
        for signer in &signers {
            let nameless = json!({ "alg": signer.header()["alg"] });
            for token in [signer.token(&claims()), signer.token_with(&nameless, &claims())] {
                let identity = tokens.identify(&token, NOW).await.unwrap();
                assert_eq!((identity.subject.as_str(), identity.issuer.as_str()), ("orders", "https://issuer.test"));
                assert_eq!(identity.expires_ms, NOW + HOUR_S * 1000 + 30_000);
                let grants: Vec<_> = identity.grants.iter().map(ToString::to_string).collect();
                assert_eq!(grants, ["producer", "viewer@shop"]);
            }
        }
    }

    /// What was signed is told apart from what was not, whoever says by which key or algorithm it is to be checked.
    #[tokio::test]
    async fn what_is_forged_is_refused() {
        let signers = Signer::ALGORITHMS.map(|algorithm| Signer::new(algorithm, "a"));
        let [secret, rsa, ecdsa, ed25519] = &signers;
        let all = tokens(&key_set(&signers.each_ref()));
        let public = tokens(&key_set(&[rsa, ecdsa, ed25519]));
        let only_secret = tokens(&key_set(&[secret]));
        let stranger = Signer::new("ES256", "a");
        let signed = ecdsa.token(&claims());
        let (message, signature) = signed.rsplit_once('.').unwrap();
        let (header, _) = message.split_once('.').unwrap();
        let mut richer = claims();
        richer["roles"] = json!("admin@*");
        let changed = format!("{header}.{}.{signature}", encoded(richer.to_string()));
        let bringing = json!({ "alg": "ES256", "jwk": stranger.shown(), "jku": "http://127.0.0.1:1/keys" });
        let with_secret = |header: Value, secret: &[u8]| {
            let message = format!("{}.{}", encoded(header.to_string()), encoded(claims().to_string()));
            format!("{message}.{}", encoded(mac(secret, &message)))
        };
        let hs256 = json!({ "alg": "HS256", "kid": "a" });
        let unsigned = |alg: &str| {
            let header = json!({ "alg": alg }).to_string();
            format!("{}.{}.", encoded(header), encoded(claims().to_string()))
        };
        let modulus = BASE64URL.decode(rsa.shown()["n"].as_str().unwrap()).unwrap();
        use TokenError::{NotSigned, UnknownKey, WrongSignature};
        let mut wrong = Vec::new();
        for (what, tokens, token, expected) in [
            ("claims were changed", &all, changed, WrongSignature),
            ("the key is somebody else's", &all, stranger.token(&claims()), WrongSignature),
            ("no signature", &all, format!("{message}."), WrongSignature),
            ("the signature is of another kind", &all, rsa.token_with(&ecdsa.header(), &claims()), WrongSignature),
            ("alg: none", &all, unsigned("none"), NotSigned),
            ("alg: None", &all, unsigned("None"), NotSigned),
            ("alg: HS256, without a signature", &all, unsigned("HS256"), WrongSignature),
            ("alg: HS512", &all, with_secret(json!({ "alg": "HS512" }), &[0; 32]), NotSigned),
            ("a public key in PEM as the secret", &all, with_secret(hs256.clone(), PEM[0].as_bytes()), WrongSignature),
            ("the same, and no secret is known", &public, with_secret(hs256.clone(), PEM[0].as_bytes()), UnknownKey),
            ("a modulus as the secret", &public, with_secret(hs256.clone(), &modulus), UnknownKey),
            ("an empty secret", &public, with_secret(hs256.clone(), &[]), UnknownKey),
            ("a secret where public keys are known", &public, secret.token(&claims()), UnknownKey),
            ("a public key where a secret is known", &only_secret, rsa.token(&claims()), UnknownKey),
            ("it brings its key", &all, stranger.token_with(&bringing, &claims()), WrongSignature),
        ] {
            let found = tokens.identify(&token, NOW).await;
            if found != Err(expected) {
                wrong.push(format!("{what}: {found:?}"));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
        all.identify(&signed, NOW).await.expect("it was right before it was changed");
    }

    #[tokio::test]
    async fn what_is_no_token_is_refused() {
        let signer = Signer::new("EdDSA", "a");
        let tokens = tokens(&key_set(&[&signer]));
        let with = |name: &str, value: Value| {
            let mut header = signer.header();
            header[name] = value;
            signer.token_with(&header, &claims())
        };
        for (name, value) in [("typ", "at+JWT"), ("alg", "Ed25519"), ("x5t", "of no interest")] {
            tokens.identify(&with(name, json!(value)), NOW).await.unwrap();
        }
        let good = signer.token(&claims());
        for wrong in [
            String::new(),
            "..".into(),
            "a.b".into(),
            format!("{good}="),
            format!(".{good}"),
            good.replacen('.', "", 1),
            with("typ", json!("logout+jwt")),
            with("crit", json!(["b64"])),
            with("crit", Value::Null),
            with("alg", json!({ "EdDSA": null })),
            signer.token_with(&json!(["EdDSA", "a", null]), &claims()),
            with("kid", json!(7)),
            with("alg", json!(["EdDSA"])),
            signer.token_with(&json!({ "kid": "a" }), &claims()),
            signer.token_with(&json!("EdDSA"), &claims()),
        ] {
            assert_eq!(tokens.identify(&wrong, NOW).await, Err(TokenError::NotSigned), "{wrong}");
        }
        let mut long = claims();
        long["more"] = json!("x".repeat(TOKEN_BYTES_MAX));
        let long = signer.token(&long);
        assert_eq!(tokens.identify(&long, NOW).await, Err(TokenError::TooLong(long.len())));
    }

    #[test]
    fn every_claim_counts_and_has_its_type() {
        let settings = rules();
        let gone = || Value::Null;
        let mut wrong = Vec::new();
        for (claim, value, expected) in [
            ("iss", json!("https://issuer.test/"), "iss: it is not the issuer"),
            ("iss", json!(["https://issuer.test"]), "iss: has the wrong type"),
            ("iss", gone(), "iss: is missing"),
            ("aud", json!("billing"), "aud: the token is for somebody else"),
            ("aud", json!(["billing", "boomerang"]), ""),
            ("aud", json!([]), "aud: the token is for somebody else"),
            ("aud", json!(["boomerang", 7]), "aud: has the wrong type"),
            ("aud", json!({ "boomerang": true }), "aud: has the wrong type"),
            ("aud", gone(), "aud: is missing"),
            ("exp", json!(NOW_S - 29), ""),
            ("exp", json!(NOW_S as f64 - 29.5), ""),
            ("exp", json!(NOW_S - 30), "has expired"),
            ("exp", json!(0), "has expired"),
            ("exp", json!(-1), "exp: is no time"),
            ("exp", json!(NOW + HOUR_S * 1000), "exp: is no time"),
            ("exp", json!((NOW_S + HOUR_S).to_string()), "exp: has the wrong type"),
            ("exp", json!([NOW_S + HOUR_S]), "exp: has the wrong type"),
            ("exp", gone(), "exp: is missing"),
            ("nbf", json!(NOW_S + 30), ""),
            ("nbf", json!(NOW_S + 31), "nbf: is still to come"),
            ("nbf", json!((NOW_S + HOUR_S).to_string()), "nbf: has the wrong type"),
            ("iat", json!(NOW_S + 30), ""),
            ("iat", json!(NOW_S + 31), "iat: is still to come"),
            ("iat", json!(true), "iat: has the wrong type"),
            ("sub", json!(""), "sub: client_id: is empty"),
            ("sub", json!(" orders"), "sub: client_id: control characters or outer blanks"),
            ("sub", json!(7), "sub: has the wrong type"),
            ("sub", gone(), "sub: is missing"),
            ("roles", json!(7), "roles: has the wrong type"),
            ("roles", json!(["admin", 7]), "roles: has the wrong type"),
            ("roles", gone(), ""),
        ] {
            let mut claims = claims();
            match &value {
                Value::Null => drop(claims.as_object_mut().unwrap().remove(claim)),
                value => claims[claim] = value.clone(),
            }
            let told = settings.judge(&claims, NOW).err().map_or_else(String::new, |error| error.to_string());
            if told.is_empty() != expected.is_empty() || !told.contains(expected) {
                wrong.push(format!("{claim}: {value}: {told:?}, not {expected:?}"));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
        for name in ["iss", "aud", "exp", "nbf", "iat", "sub"] {
            let mut claims = claims();
            claims[name] = Value::Null;
            let error = settings.judge(&claims, NOW).unwrap_err().to_string();
            assert_eq!(error, format!("token: {name}: has the wrong type"), "null is not nothing");
        }
        assert!(settings.judge(&json!("claims"), NOW).is_err());
    }

    #[test]
    fn words_of_the_issuer_are_roles_here() {
        let role = |text: &str| text.parse::<RoleIn>().unwrap();
        let mut settings = rules();
        settings.roles = HashMap::from([
            ("sre".into(), vec![role("operator@*"), role("viewer@shop")]),
            ("admin".into(), vec![role("viewer")]),
        ]);
        for (value, expected) in [
            (json!("producer"), "producer"),
            (json!(["operator@shop", "worker@*"]), "operator@shop worker@*"),
            (json!(["sre"]), "operator@* viewer@shop"),
            (json!(["admin", "admin@shop"]), "viewer admin@shop"),
            (json!(["Producer", "offline_access", "producer@", "@shop", "producer@A", "", "payroll worker"]), ""),
            (json!("payroll worker"), ""),
            (json!([]), ""),
        ] {
            let mut claims = claims();
            claims["roles"] = value.clone();
            let identity = settings.judge(&claims, NOW).unwrap();
            let grants: Vec<_> = identity.grants.iter().map(ToString::to_string).collect();
            assert_eq!(grants.join(" "), expected, "{value}");
        }
        settings.roles_claim = "realm_access.roles".into();
        assert_eq!(settings.judge(&claims(), NOW).unwrap().grants, [], "it is another claim");
    }

    #[test]
    fn a_path_leads_to_a_claim() {
        let claims = json!({
            "a": { "b": { "c": 1 } },
            "https://a.test/roles": 3,
            "x.y": { "z": 4 },
            "d": [5],
        });
        for (path, expected) in [
            ("a.b.c", Some(1)),
            ("https://a.test/roles", Some(3)),
            ("x.y.z", Some(4)),
            ("a.c", None),
            ("a.b.c.d", None),
            ("d.0", None),
            ("", None),
            (".", None),
        ] {
            assert_eq!(find(&claims, path).and_then(Value::as_i64), expected, "{path}");
        }
    }

    #[tokio::test]
    async fn the_client_is_named_by_the_claim_that_is_asked_for() {
        let mut settings = rules();
        settings.client_claim = "act.sub".into();
        let mut claims = claims();
        claims["act"] = json!({ "sub": "billing" });
        assert_eq!(settings.judge(&claims, NOW).unwrap().subject.as_str(), "billing");
    }

    #[tokio::test]
    async fn an_issuer_may_sign_with_a_new_key_before_it_is_known_here() {
        let [old, new] = ["old", "new"].map(|name| Signer::new("ES256", name));
        let issuer = Issuer::new(&[&old]);
        let tokens = asking(issuer.listen().await);
        tokens.identify(&old.token(&claims()), NOW).await.unwrap();
        issuer.answers(StatusCode::OK, key_set(&[&old, &new]));
        tokens.identify(&new.token(&claims()), NOW + ROUND).await.unwrap();
        issuer.answers(StatusCode::OK, key_set(&[&new]));
        let unknown = Signer::new("ES256", "unknown").token(&claims());
        assert_eq!(tokens.identify(&unknown, NOW + 2 * ROUND).await, Err(TokenError::UnknownKey));
        assert_eq!(tokens.identify(&old.token(&claims()), NOW + 2 * ROUND).await, Err(TokenError::UnknownKey));
        // An issuer that is gone takes nothing back.
        issuer.answers(StatusCode::SERVICE_UNAVAILABLE, "");
        assert_eq!(tokens.identify(&unknown, NOW + 3 * ROUND).await, Err(TokenError::UnknownKey));
        tokens.identify(&new.token(&claims()), NOW + 3 * ROUND).await.unwrap();
    }

    #[tokio::test]
    async fn made_up_keys_cause_one_question_to_the_issuer() {
        let signer = Signer::new("EdDSA", "a");
        let issuer = Issuer::new(&[&signer]);
        let tokens = asking(issuer.listen().await);
        tokens.identify(&signer.token(&claims()), NOW).await.unwrap();
        let flood = async |now_ms| {
            let before = issuer.asked();
            let header = |n: usize| json!({ "alg": "EdDSA", "kid": n.to_string() });
            let made_up: Vec<_> = (0..1_000).map(|n| signer.token_with(&header(n), &claims())).collect();
            let strangers = join_all(made_up.iter().map(|token| tokens.identify(token, now_ms))).await;
            assert!(strangers.iter().all(|refused| *refused == Err(TokenError::UnknownKey)));
            tokens.identify(&signer.token(&claims()), now_ms).await.unwrap();
            issuer.asked() - before
        };
        assert_eq!(flood(NOW + ROUND).await, 1);
        assert_eq!(flood(NOW + 2 * ROUND - 1).await, 0);
        assert_eq!(flood(NOW + 2 * ROUND).await, 1);
    }

    #[tokio::test]
    async fn a_node_starts_without_its_issuer() {
        let signer = Signer::new("EdDSA", "a");
        let issuer = Issuer::new(&[&signer]);
        issuer.answers(StatusCode::BAD_GATEWAY, "");
        let tokens = asking(issuer.listen().await);
        assert_eq!(tokens.identify(&signer.token(&claims()), NOW).await, Err(TokenError::UnknownKey));
        issuer.answers(StatusCode::OK, key_set(&[&signer]));
        tokens.identify(&signer.token(&claims()), NOW + ROUND).await.unwrap();
    }
}

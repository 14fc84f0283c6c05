//! Properties checked by `fuzz/fuzz_targets/jwt.rs` and by a seeded mutation test.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use ring::hmac;
use serde_json::{Value, json};

use super::jwt_verify::{ClaimRules, Unverified};
use super::key_set::{Algorithm, KeySelector, KeySet};

pub const NOW_S: u64 = 1_800_000_000;
const SECRET: [u8; 32] = [7; 32];

pub fn rules() -> ClaimRules {
    ClaimRules {
        issuer: "https://issuer.test".into(),
        audience: "boomerang".into(),
        leeway_ms: 30_000,
        client_claim: "sub".into(),
        roles_claim: "roles".into(),
        roles: Default::default(),
    }
}

/// Interprets `data` in three ways: as a public key set, as a raw token, and as a header line
/// followed by claims. In the third case it signs them with the trusted secret, and returns whether
/// that token was accepted.
pub fn check(data: &[u8]) -> bool {
    for key in KeySet::read(data, true).into_iter().flat_map(|set| set.keys) {
        assert!(
            !key.matches(&KeySelector { algorithm: Algorithm::Hs256, key_id: None }),
            "a secret in a public key set should be skipped"
        );
        assert!(!key.verify(data, &[]), "an empty signature should be rejected");
    }
    let set = json!({ "keys": [{ "kty": "oct", "k": BASE64URL.encode(SECRET) }] });
    let keys = KeySet::read(set.to_string().as_bytes(), false).unwrap().keys;
    let verify = |token: &str| {
        let token = Unverified::parse(token)?;
        token.verify(if keys[0].matches(&token.selector) { &keys } else { &[] })
    };
    assert!(
        verify(&String::from_utf8_lossy(data)).is_err(),
        "an unsigned token should be rejected"
    );

    let (header, claims) = data.split_at(data.iter().position(|byte| *byte == b'\n').unwrap_or(0));
    let message = format!("{}.{}", BASE64URL.encode(header), BASE64URL.encode(claims));
    let signed_token = |secret: &[u8]| {
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), message.as_bytes());
        format!("{message}.{}", BASE64URL.encode(signature))
    };
    assert!(verify(&signed_token(b"another secret")).is_err(), "a forged token should be rejected");
    let Ok(identity) =
        verify(&signed_token(&SECRET)).and_then(|claims| rules().validate(&claims, NOW_S * 1000))
    else {
        return false;
    };
    let [header, claims] =
        [header, claims].map(|json| serde_json::from_slice::<Value>(json).unwrap());
    assert!(header["alg"] == "HS256" && header.get("crit").is_none(), "{header}");
    assert_eq!(claims["iss"], "https://issuer.test");
    assert_eq!(claims["sub"], identity.subject.as_str());
    assert!(
        claims["aud"] == "boomerang"
            || claims["aud"].as_array().unwrap().contains(&json!("boomerang"))
    );
    let from_now = |name| claims.get(name).map(|time| time.as_f64().unwrap() - NOW_S as f64);
    assert!(from_now("exp").unwrap() > -30.0, "{claims}");
    assert!(
        ["nbf", "iat"].into_iter().filter_map(from_now).all(|seconds| seconds < 30.01),
        "{claims}"
    );
    true
}

#[test]
fn properties_hold_for_mutated_tokens_and_key_sets() {
    use rand::RngExt;

    let seeds: [&[u8]; 3] = [
        include_bytes!("../../../fuzz/seeds/jwt/token"),
        include_bytes!("../../../fuzz/seeds/jwt/jwks"),
        include_bytes!("../../../fuzz/seeds/jwt/pem"),
    ];
    let seed = boomerang_testkit::seed::one();
    let mut rng = seed.rng();
    let mut accepted = 0;
    for original in seeds.into_iter().cycle().take(3_000) {
        let mut data = original.to_vec();
        let [to, from] = [(); 2].map(|()| {
            let start = rng.random_range(0..data.len() - 3);
            start..start + rng.random_range(0..4)
        });
        data.splice(to, original[from].iter().copied());
        accepted += u32::from(check(&data));
    }
    assert!((50..950).contains(&accepted), "{accepted} of 1,000 mutated tokens were accepted");
}

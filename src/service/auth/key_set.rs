//! JWT verification keys. This is the only module that verifies JWT signatures.
//!
//! Each [`Key`] has one algorithm. A token's `alg` and `kid` can only narrow down the candidate
//! keys, so a public key is never used as an HMAC secret, and an unsigned token is never valid. The
//! cryptography comes from ring, as it does for TLS.
//!
//! See [`super::key_source`] for how keys are loaded and reloaded.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use ring::hmac;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, RSA_PSS_2048_8192_SHA256,
    UnparsedPublicKey,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{SubjectPublicKeyInfoDer, alg_id};
use serde::Deserialize;
use serde_json::Value;

/// Maximum number of keys in a set. A token without a key ID is checked against every key of its
/// algorithm, which takes at most 4 ms, or 12 ms if all are 8192-bit RSA keys.
const KEYS_MAX: usize = 32;
/// The output size of HMAC-SHA256. Anyone who has seen a token could brute-force a shorter secret.
const SECRET_BYTES_MIN: usize = 32;
/// Minimum size of an RSA modulus. It is checked on load, because ring would reject every signature
/// of a smaller key without giving a reason.
const RSA_BYTES_MIN: usize = 2048 / 8;
const RSA_ALGORITHMS: [Algorithm; 2] = [Algorithm::Rs256, Algorithm::Ps256];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Algorithm {
    #[serde(rename = "HS256")]
    Hs256,
    #[serde(rename = "RS256")]
    Rs256,
    #[serde(rename = "PS256")]
    Ps256,
    #[serde(rename = "ES256")]
    Es256,
    /// EdDSA with Ed25519. RFC 9864 names it `Ed25519`.
    #[serde(rename = "EdDSA", alias = "Ed25519")]
    EdDsa,
}

/// The header fields of a token that select its verification key.
#[derive(Debug, Clone)]
pub struct KeySelector {
    pub algorithm: Algorithm,
    pub key_id: Option<String>,
}

#[derive(Debug)]
pub struct Key {
    id: Option<String>,
    algorithm: Algorithm,
    material: KeyMaterial,
}

#[derive(Debug)]
enum KeyMaterial {
    Secret(hmac::Key),
    Public(UnparsedPublicKey<Vec<u8>>),
}

#[derive(Debug)]
pub struct KeySet {
    pub keys: Vec<Arc<Key>>,
    /// The reason why each unusable key was skipped.
    pub skipped: Vec<String>,
}

impl Key {
    /// `bytes` is the secret, or the public key as encoded in an X.509 certificate.
    fn new(id: Option<String>, algorithm: Algorithm, bytes: Vec<u8>) -> Result<Self, String> {
        let (has_valid_length, expected) = match algorithm {
            Algorithm::Hs256 => (bytes.len() >= SECRET_BYTES_MIN, "a secret of at least 32 bytes"),
            Algorithm::Rs256 | Algorithm::Ps256 => {
                (bytes.len() > RSA_BYTES_MIN, "an RSA key of at least 2048 bits")
            }
            Algorithm::Es256 => (bytes.len() == 65, "an uncompressed P-256 point"),
            Algorithm::EdDsa => (bytes.len() == 32, "an Ed25519 key"),
        };
        if !has_valid_length {
            return Err(format!("expected {expected}, got {} bytes", bytes.len()));
        }
        let material = match algorithm {
            Algorithm::Hs256 => KeyMaterial::Secret(hmac::Key::new(hmac::HMAC_SHA256, &bytes)),
            Algorithm::Rs256 => {
                KeyMaterial::Public(UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, bytes))
            }
            Algorithm::Ps256 => {
                KeyMaterial::Public(UnparsedPublicKey::new(&RSA_PSS_2048_8192_SHA256, bytes))
            }
            Algorithm::Es256 => {
                KeyMaterial::Public(UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, bytes))
            }
            Algorithm::EdDsa => KeyMaterial::Public(UnparsedPublicKey::new(&ED25519, bytes)),
        };
        Ok(Self { id, algorithm, material })
    }

    /// Returns one key for each algorithm. A key without `alg` has all algorithms of its type.
    fn for_each_algorithm(
        id: Option<&str>,
        algorithms: &[Algorithm],
        bytes: &[u8],
    ) -> Result<Vec<Self>, String> {
        let new = |algorithm| Self::new(id.map(String::from), algorithm, bytes.to_vec());
        algorithms.iter().copied().map(new).collect()
    }

    /// Parses a JSON Web Key. `is_public` means that anyone can read the set, so a secret in it is
    /// rejected.
    fn from_json(key: &Value, is_public: bool) -> Result<Vec<Self>, String> {
        #[derive(Deserialize)]
        struct JwkMetadata {
            kty: String,
            crv: Option<String>,
            kid: Option<String>,
            alg: Option<Algorithm>,
            #[serde(rename = "use")]
            purpose: Option<String>,
        }
        let metadata = JwkMetadata::deserialize(key).map_err(|error| error.to_string())?;
        if metadata.purpose.is_some_and(|purpose| purpose != "sig") {
            return Err("use: must be \"sig\"".into());
        }
        let field = |name: &str| {
            let field = key[name].as_str().and_then(|text| BASE64URL.decode(text).ok());
            field.ok_or_else(|| format!("{name}: is missing or not base64url"))
        };
        let (mut algorithms, bytes) = match (metadata.kty.as_str(), metadata.crv.as_deref()) {
            ("oct", _) if is_public => {
                return Err("secret keys are not allowed in a public key set".into());
            }
            ("oct", _) => (vec![Algorithm::Hs256], field("k")?),
            ("RSA", _) => (RSA_ALGORITHMS.to_vec(), rsa_der(&field("n")?, &field("e")?)),
            ("EC", Some("P-256")) => {
                // The leading 4 marks an uncompressed point (SEC 1).
                (vec![Algorithm::Es256], [vec![4], field("x")?, field("y")?].concat())
            }
            ("OKP", Some("Ed25519")) => (vec![Algorithm::EdDsa], field("x")?),
            _ => return Err("unsupported key type".into()),
        };
        algorithms.retain(|algorithm| metadata.alg.is_none_or(|declared| declared == *algorithm));
        if algorithms.is_empty() {
            return Err("alg: does not match the key type".into());
        }
        Self::for_each_algorithm(metadata.kid.as_deref(), &algorithms, &bytes)
    }

    fn from_der(info: &[u8]) -> Result<Vec<Self>, String> {
        let parts = yasna::parse_der(info, |info| {
            info.read_sequence(|info| {
                Ok((info.next().read_tagged_der()?, info.next().read_bitvec_bytes()?.0))
            })
        });
        let (kind, bytes) = parts.map_err(|error| format!("invalid public key: {error:?}"))?;
        let kinds: [(_, &[Algorithm]); 3] = [
            (alg_id::RSA_ENCRYPTION, &RSA_ALGORITHMS),
            (alg_id::ECDSA_P256, &[Algorithm::Es256]),
            (alg_id::ED25519, &[Algorithm::EdDsa]),
        ];
        let matching_kind = kinds.into_iter().find(|(id, _)| id.as_ref() == kind.value());
        let (_, algorithms) = matching_kind.ok_or("unsupported key type")?;
        Self::for_each_algorithm(None, algorithms, &bytes)
    }

    /// Whether this key is a candidate for a token. A key without an ID matches any key ID.
    pub fn matches(&self, selector: &KeySelector) -> bool {
        let id_matches =
            self.id.is_none() || selector.key_id.is_none() || self.id == selector.key_id;
        self.algorithm == selector.algorithm && id_matches
    }

    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.material {
            KeyMaterial::Secret(secret) => hmac::verify(secret, message, signature).is_ok(),
            KeyMaterial::Public(key) => key.verify(message, signature).is_ok(),
        }
    }
}

impl KeySet {
    /// Parses a JSON Web Key Set or PEM public keys. `is_public` means that anyone can read `text`,
    /// so secret keys in it are skipped.
    pub fn read(text: &[u8], is_public: bool) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Set {
            keys: Vec<Value>,
        }
        let parsed: Vec<_> = if text.trim_ascii_start().starts_with(b"{") {
            let set: Set = serde_json::from_slice(text)
                .map_err(|error| format!("invalid JSON Web Key Set: {error}"))?;
            set.keys.iter().map(|key| Key::from_json(key, is_public)).collect()
        } else {
            let keys: Result<Vec<_>, _> = SubjectPublicKeyInfoDer::pem_slice_iter(text).collect();
            let keys = keys.map_err(|error| format!("invalid PEM: {error}"))?;
            if keys.is_empty() {
                return Err("contains neither a JSON Web Key Set nor a PEM PUBLIC KEY".into());
            }
            keys.iter().map(|key| Key::from_der(key)).collect()
        };
        if parsed.len() > KEYS_MAX {
            return Err(format!("contains {} keys, the limit is {KEYS_MAX}", parsed.len()));
        }
        let mut set = Self { keys: Vec::new(), skipped: Vec::new() };
        for (number, key) in (1..).zip(parsed) {
            match key {
                Ok(keys) => set.keys.extend(keys.into_iter().map(Arc::new)),
                Err(reason) => set.skipped.push(format!("key {number}: {reason}")),
            }
        }
        Ok(set)
    }
}

/// Encodes an RSA public key in DER, as in an X.509 certificate.
fn rsa_der(modulus: &[u8], exponent: &[u8]) -> Vec<u8> {
    yasna::construct_der(|key| {
        key.write_sequence(|key| {
            key.next().write_bigint_bytes(modulus, true);
            key.next().write_bigint_bytes(exponent, true);
        });
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::auth::test_issuer::{PEM, Signer, encoded};

    /// Test vectors from the appendices of RFC 7515 and RFC 8037.
    const RFC_TOKENS: [(Algorithm, &str); 4] = [
        (
            Algorithm::Hs256,
            "eyJ0eXAiOiJKV1QiLA0KICJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGF\
             tcGxlLmNvbS9pc19yb290Ijp0cnVlfQ.dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk",
        ),
        (
            Algorithm::Rs256,
            "eyJhbGciOiJSUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb29\
             0Ijp0cnVlfQ.cC4hiUPoj9Eetdgtv3hF80EGrhuB__dzERat0XF9g2VtQgr9PJbu3XOiZj5RZmh7AAuHIm4Bh-0Qc_lF5YKt_O8W2Fp5\
             jujGbds9uJdbF9CUAr7t1dnZcAcQjbKBYNX4BAynRFdiuB--f_nZLgrnbyTyWzO75vRK5h6xBArLIARNPvkSjtQBMHlb1L07Qe7K0Gar\
             ZRmB_eSN9383LcOLn6_dO--xi12jzDwusC-eOkHWEsqtFZESc6BfI7noOPqvhJ1phCnvWh6IeYI2w9QOYEUipUTI8np6LbgGY9Fs98rq\
             Vt5AXLIhWkWywlVmtVrBp0igcN_IoypGlUPQGe77Rw",
        ),
        (
            Algorithm::Es256,
            "eyJhbGciOiJFUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb29\
             0Ijp0cnVlfQ.DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q",
        ),
        (
            Algorithm::EdDsa,
            "eyJhbGciOiJFZERTQSJ9.RXhhbXBsZSBvZiBFZDI1NTE5IHNpZ25pbmc.hgyY0il_MGCjP0JzlnLWG1PPOt7-09PGcvMg3AIbQR6dWbh\
             ijcNR4ki4iylGjg5BhVsPt9g7sVvpAr_MuM0KAg",
        ),
    ];

    /// Signed by PyJWT 2.15.1 with the RSA key of RFC 7515.
    const PS256_TOKEN: &str = "\
        eyJhbGciOiJQUzI1NiIsInR5cCI6IkpXVCJ9.eyJpc3MiOiJqb2UifQ.PhOVyiuVXrTFYD1Oso49-FpHOIDMZUXz_c\
        mpfNx6buFA_t3isU6h88V5jTGe5egBCkJgeho52YfJgrmlRPiMfMrsvqGw6H3NZLBvfaxJVi7WBqGu-1KGNmeEJub5\
        Btl74E9ogNvGEi0p_OzIK286TUSycMqlvYtwSAWJQdEzufQ1DKOT1TW54CWTxVd-g-YjT16x6cUfSjZ-9Byvyw9qcv\
        qqeo9g-by49IRxtRthWoZnWX5gG8Sg2FbheHuZ7n_k2C7jqir9FvWA_9YgOkrDgzACCUtyYKjDBYFsv6FBMa65KDdG\
        uEwZLeyvkhY4ex1WtBKYkcOGjbW1mOD7JAyskg";

    /// The keys for [`RFC_TOKENS`].
    fn keys() -> Value {
        let mut rsa = Signer::new("RS256", "").jwk();
        rsa["alg"] = json!("RS256");
        rsa["use"] = json!("sig");
        rsa.as_object_mut().unwrap().remove("kid");
        json!({ "keys": [
            {
                "kty": "oct",
                "k": "AyM1SysPpbyDfgZld3umj1qzKObwVMkoqQ-EstJQLr_T-1qS0gZH75aKtMN3Yj0iPS4hcgUuTwjAzZr1Z9CAow",
            },
            rsa,
            {
                "kty": "EC", "crv": "P-256",
                "x": "f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU", "y": "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0",
            },
            { "kty": "OKP", "crv": "Ed25519", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo", "alg": "Ed25519" },
        ] })
    }

    #[test]
    fn rfc_vectors_verify_and_tampering_fails() {
        let json = KeySet::read(keys().to_string().as_bytes(), false).unwrap();
        let pem = KeySet::read(PEM.concat().as_bytes(), false).unwrap();
        assert!(json.skipped.is_empty() && pem.skipped.is_empty(), "{json:?} {pem:?}");
        assert_eq!((json.keys.len(), pem.keys.len()), (4, 4));
        let pem_keys = pem.keys.iter().filter(|key| key.algorithm != Algorithm::Ps256);
        let tokens = RFC_TOKENS.iter().chain(&RFC_TOKENS[1..]);
        for (key, &(algorithm, token)) in json.keys.iter().chain(pem_keys).zip(tokens) {
            assert_eq!(key.algorithm, algorithm);
            let (message, signature) = token.rsplit_once('.').unwrap();
            let signature = BASE64URL.decode(signature).unwrap();
            assert!(key.verify(message.as_bytes(), &signature), "{algorithm:?}");
            assert!(
                !key.verify(&message.as_bytes()[1..], &signature),
                "{algorithm:?}: a changed message should be rejected"
            );
            assert!(
                !key.verify(message.as_bytes(), &[]),
                "{algorithm:?}: an empty signature should be rejected"
            );
            assert!(
                !key.verify(message.as_bytes(), &vec![0; signature.len()]),
                "{algorithm:?}: an all-zero signature should be rejected"
            );
            for byte in 0..signature.len() {
                let mut corrupt_signature = signature.clone();
                corrupt_signature[byte] ^= 1;
                assert!(
                    !key.verify(message.as_bytes(), &corrupt_signature),
                    "{algorithm:?}: a signature with byte {byte} changed should be rejected"
                );
            }
        }
    }

    #[test]
    fn rsa_key_verifies_ps256_and_rs256_unless_it_declares_one() {
        let jwks = |alg: Option<&str>| {
            let mut rsa = keys()["keys"][1].clone();
            rsa["alg"] = json!(alg);
            json!({ "keys": [rsa] }).to_string()
        };
        for (text, expected) in [
            (PEM[0].to_owned(), vec![Algorithm::Rs256, Algorithm::Ps256]),
            (jwks(None), vec![Algorithm::Rs256, Algorithm::Ps256]),
            (jwks(Some("RS256")), vec![Algorithm::Rs256]),
            (jwks(Some("PS256")), vec![Algorithm::Ps256]),
        ] {
            let set = KeySet::read(text.as_bytes(), true).unwrap();
            for algorithm in RSA_ALGORITHMS {
                let selector = KeySelector { algorithm, key_id: None };
                for (signed_with, token) in [RFC_TOKENS[1], (Algorithm::Ps256, PS256_TOKEN)] {
                    let (message, signature) = token.rsplit_once('.').unwrap();
                    let signature = BASE64URL.decode(signature).unwrap();
                    let is_valid = set.keys.iter().any(|key| {
                        key.matches(&selector) && key.verify(message.as_bytes(), &signature)
                    });
                    assert_eq!(
                        is_valid,
                        algorithm == signed_with && expected.contains(&algorithm),
                        "signed with {signed_with:?}, verified as {algorithm:?}: {text}"
                    );
                }
            }
        }
    }

    #[test]
    fn unusable_keys_are_reported_and_skipped() {
        let secret = |bytes| json!({ "kty": "oct", "k": encoded(vec![7; bytes]) });
        let rsa = |name: &str, value: Value| {
            let mut rsa = keys()["keys"][1].clone();
            rsa[name] = value;
            rsa
        };
        for (key, is_public, reason) in [
            (secret(31), false, "expected a secret of at least 32 bytes, got 31 bytes"),
            (secret(32), true, "secret keys are not allowed in a public key set"),
            (
                rsa("n", json!(encoded([255; 128]))),
                true,
                "expected an RSA key of at least 2048 bits",
            ),
            (rsa("alg", json!("RS512")), true, "unknown variant `RS512`"),
            (rsa("alg", json!("HS256")), true, "alg: does not match the key type"),
            (rsa("use", json!("enc")), true, "use: must be \"sig\""),
            (rsa("e", json!(65537)), true, "e: is missing"),
            (
                json!({ "kty": "EC", "crv": "P-256", "x": "AA", "y": "AA" }),
                true,
                "expected an uncompressed P-256 point",
            ),
            (
                json!({ "kty": "EC", "crv": "P-384", "x": "AA", "y": "AA" }),
                true,
                "unsupported key type",
            ),
            (
                json!({ "kty": "OKP", "crv": "Ed25519", "x": "A+A/" }),
                true,
                "x: is missing or not base64url",
            ),
            (json!({ "kid": "a" }), true, "missing field `kty`"),
            (json!("a"), true, "invalid type"),
        ] {
            let set = json!({ "keys": [key, keys()["keys"][3]] }).to_string();
            let set = KeySet::read(set.as_bytes(), is_public).unwrap();
            assert_eq!(set.keys.len(), 1, "{key}");
            let message = &set.skipped[0];
            assert!(message.starts_with("key 1: ") && message.contains(reason), "{message}");
        }
    }

    #[test]
    fn invalid_key_set_is_rejected() {
        let too_many_keys = json!({ "keys": vec![&keys()["keys"][3]; KEYS_MAX + 1] }).to_string();
        for (text, reason) in [
            ("", "neither"),
            ("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", "neither"),
            (&PEM[0][..PEM[0].len() - 40], "invalid PEM"),
            ("{}", "missing field `keys`"),
            (&keys().to_string()[1..], "neither"),
            (&keys().to_string()[..500], "invalid JSON Web Key Set"),
            (&too_many_keys, "contains 33 keys, the limit is 32"),
        ] {
            let error = KeySet::read(text.as_bytes(), false).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}

//! The keys that JSON Web Tokens are signed with, and the only place that looks at a signature.
//!
//! A key is for one algorithm. What a token says of itself, by which algorithm and by which key it wants to be checked,
//! only takes keys out of the choice: so a public key is never used as a secret, and nothing is right without a
//! signature. The signatures are left to ring, as those of TLS are.
//!
//! Where the keys come from, and when they are read again, is told by [`super::key_source`].

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use ring::hmac;
use ring::signature::{ECDSA_P256_SHA256_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{SubjectPublicKeyInfoDer, alg_id};
use serde::Deserialize;
use serde_json::Value;

/// Of a set: a token that names no key is checked by all those of its algorithm. That takes 4 ms at most, or 12 if all
/// were RSA keys of 8192 bits.
const KEYS_MAX: usize = 32;
/// As long as what HMAC-SHA256 makes of it: fewer can be found out by trying, by whoever has seen a token.
const SECRET_BYTES_MIN: usize = 32;
/// Of the modulus. ring takes nothing of a smaller key, and does not say why.
const RSA_BYTES_MIN: usize = 2048 / 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Algorithm {
    #[serde(rename = "HS256")]
    Hs256,
    #[serde(rename = "RS256")]
    Rs256,
    #[serde(rename = "ES256")]
    Es256,
    /// With Ed25519, which is its name since RFC 9864.
    #[serde(rename = "EdDSA", alias = "Ed25519")]
    EdDsa,
}

/// What a token says about how it is to be checked.
#[derive(Debug, Clone)]
pub struct Wanted {
    pub algorithm: Algorithm,
    pub key_id: Option<String>,
}

#[derive(Debug)]
pub struct Key {
    id: Option<String>,
    algorithm: Algorithm,
    check: Check,
}

#[derive(Debug)]
enum Check {
    Secret(hmac::Key),
    Public(UnparsedPublicKey<Vec<u8>>),
}

/// What was read.
#[derive(Debug)]
pub struct KeySet {
    pub keys: Vec<Arc<Key>>,
    /// Why the others are of no use here.
    pub overlooked: Vec<String>,
}

impl Key {
    /// `bytes`: the secret, or the public key as certificates hold it.
    fn new(id: Option<String>, algorithm: Algorithm, bytes: Vec<u8>) -> Result<Self, String> {
        let (fits, rule) = match algorithm {
            Algorithm::Hs256 => (bytes.len() >= SECRET_BYTES_MIN, "a secret of 32 bytes or more"),
            Algorithm::Rs256 => (bytes.len() > RSA_BYTES_MIN, "an RSA key of 2048 bits or more"),
            Algorithm::Es256 => (bytes.len() == 65, "a whole point of P-256"),
            Algorithm::EdDsa => (bytes.len() == 32, "a key of Ed25519"),
        };
        if !fits {
            return Err(format!("{} bytes are not {rule}", bytes.len()));
        }
        let check = match algorithm {
            Algorithm::Hs256 => Check::Secret(hmac::Key::new(hmac::HMAC_SHA256, &bytes)),
            Algorithm::Rs256 => Check::Public(UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, bytes)),
            Algorithm::Es256 => Check::Public(UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, bytes)),
            Algorithm::EdDsa => Check::Public(UnparsedPublicKey::new(&ED25519, bytes)),
        };
        Ok(Self { id, algorithm, check })
    }

    /// `are_public`: everybody can read the set, so that a secret in it is none.
    fn from_json(key: &Value, are_public: bool) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct About {
            kty: String,
            crv: Option<String>,
            kid: Option<String>,
            alg: Option<Algorithm>,
            #[serde(rename = "use")]
            purpose: Option<String>,
        }
        let about = About::deserialize(key).map_err(|error| error.to_string())?;
        if about.purpose.is_some_and(|purpose| purpose != "sig") {
            return Err("it is not for signatures".into());
        }
        let part = |name: &str| {
            let part = key[name].as_str().and_then(|text| BASE64URL.decode(text).ok());
            part.ok_or_else(|| format!("{name}: is not there, or not in base64url"))
        };
        let (algorithm, bytes) = match (about.kty.as_str(), about.crv.as_deref()) {
            ("oct", _) if are_public => return Err("a secret that everybody can read is none".into()),
            ("oct", _) => (Algorithm::Hs256, part("k")?),
            ("RSA", _) => (Algorithm::Rs256, rsa(&part("n")?, &part("e")?)),
            ("EC", Some("P-256")) => (Algorithm::Es256, [vec![4], part("x")?, part("y")?].concat()),
            ("OKP", Some("Ed25519")) => (Algorithm::EdDsa, part("x")?),
            _ => return Err("its kind is not known here".into()),
        };
        if about.alg.is_some_and(|named| named != algorithm) {
            return Err("its alg is not for its kind".into());
        }
        Self::new(about.kid, algorithm, bytes)
    }

    fn from_der(info: &[u8]) -> Result<Self, String> {
        let parts = yasna::parse_der(info, |info| {
            info.read_sequence(|info| Ok((info.next().read_tagged_der()?, info.next().read_bitvec_bytes()?.0)))
        });
        let (kind, bytes) = parts.map_err(|error| format!("it is no public key: {error:?}"))?;
        let kinds = [
            (alg_id::RSA_ENCRYPTION, Algorithm::Rs256),
            (alg_id::ECDSA_P256, Algorithm::Es256),
            (alg_id::ED25519, Algorithm::EdDsa),
        ];
        let known = kinds.into_iter().find(|(id, _)| id.as_ref() == kind.value());
        let (_, algorithm) = known.ok_or("its kind is not known here")?;
        Self::new(None, algorithm, bytes)
    }

    /// Whether a token may be signed with it. A key without a name is for all names.
    pub fn fits(&self, wanted: &Wanted) -> bool {
        let is_named = self.id.is_none() || wanted.key_id.is_none() || self.id == wanted.key_id;
        self.algorithm == wanted.algorithm && is_named
    }

    pub fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.check {
            Check::Secret(secret) => hmac::verify(secret, message, signature).is_ok(),
            Check::Public(key) => key.verify(message, signature).is_ok(),
        }
    }
}

impl KeySet {
    /// Reads a JSON Web Key Set, or public keys in PEM. `are_public`: everybody can read them.
    pub fn read(text: &[u8], are_public: bool) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Set {
            keys: Vec<Value>,
        }
        let found: Vec<_> = if text.trim_ascii_start().starts_with(b"{") {
            let set: Set = serde_json::from_slice(text).map_err(|error| format!("no JSON Web Key Set: {error}"))?;
            set.keys.iter().map(|key| Key::from_json(key, are_public)).collect()
        } else {
            let keys: Result<Vec<_>, _> = SubjectPublicKeyInfoDer::pem_slice_iter(text).collect();
            let keys = keys.map_err(|error| format!("no PEM: {error}"))?;
            if keys.is_empty() {
                return Err("holds neither a JSON Web Key Set nor a PUBLIC KEY in PEM".into());
            }
            keys.iter().map(|key| Key::from_der(key)).collect()
        };
        if found.len() > KEYS_MAX {
            return Err(format!("holds {} keys, the limit is {KEYS_MAX}", found.len()));
        }
        let mut set = Self { keys: Vec::new(), overlooked: Vec::new() };
        for (number, key) in (1..).zip(found) {
            match key {
                Ok(key) => set.keys.push(Arc::new(key)),
                Err(why) => set.overlooked.push(format!("key {number}: {why}")),
            }
        }
        Ok(set)
    }
}

/// As certificates hold it.
fn rsa(modulus: &[u8], exponent: &[u8]) -> Vec<u8> {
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

    /// Signed in the appendices of RFC 7515 and RFC 8037, with the keys there.
    const SIGNED: [(Algorithm, &str); 4] = [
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

    /// The keys that it was signed with.
    fn keys() -> Value {
        let mut rsa = Signer::new("RS256", "").shown();
        (rsa["alg"], rsa["use"]) = (json!("RS256"), json!("sig"));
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
    fn what_the_standards_have_signed_is_right_and_nothing_else() {
        let json = KeySet::read(keys().to_string().as_bytes(), false).unwrap();
        let pem = KeySet::read(PEM.concat().as_bytes(), false).unwrap();
        assert!(json.overlooked.is_empty() && pem.overlooked.is_empty(), "{json:?} {pem:?}");
        assert_eq!((json.keys.len(), pem.keys.len()), (4, 3));
        let signed = SIGNED.iter().chain(&SIGNED[1..]);
        for (key, &(algorithm, token)) in json.keys.iter().chain(&pem.keys).zip(signed) {
            assert_eq!(key.algorithm, algorithm);
            let (message, signature) = token.rsplit_once('.').unwrap();
            let signature = BASE64URL.decode(signature).unwrap();
            assert!(key.has_signed(message.as_bytes(), &signature), "{algorithm:?}");
            assert!(!key.has_signed(&message.as_bytes()[1..], &signature), "{algorithm:?}: another message");
            assert!(!key.has_signed(message.as_bytes(), &[]), "{algorithm:?}: no signature");
            assert!(!key.has_signed(message.as_bytes(), &vec![0; signature.len()]), "{algorithm:?}: zeros");
            for byte in 0..signature.len() {
                let mut changed = signature.clone();
                changed[byte] ^= 1;
                assert!(!key.has_signed(message.as_bytes(), &changed), "{algorithm:?}: byte {byte} is another");
            }
        }
    }

    #[test]
    fn keys_that_are_of_no_use_are_told_and_do_not_spoil_the_others() {
        let secret = |bytes| json!({ "kty": "oct", "k": encoded(vec![7; bytes]) });
        let rsa = |name: &str, value: Value| {
            let mut rsa = keys()["keys"][1].clone();
            rsa[name] = value;
            rsa
        };
        for (key, are_public, why) in [
            (secret(31), false, "31 bytes are not a secret of 32 bytes or more"),
            (secret(32), true, "a secret that everybody can read is none"),
            (rsa("n", json!(encoded([255; 128]))), true, "not an RSA key of 2048 bits"),
            (rsa("alg", json!("RS512")), true, "unknown variant `RS512`"),
            (rsa("alg", json!("HS256")), true, "alg is not for its kind"),
            (rsa("use", json!("enc")), true, "not for signatures"),
            (rsa("e", json!(65537)), true, "e: is not there"),
            (json!({ "kty": "EC", "crv": "P-256", "x": "AA", "y": "AA" }), true, "not a whole point"),
            (json!({ "kty": "EC", "crv": "P-384", "x": "AA", "y": "AA" }), true, "kind is not known"),
            (json!({ "kty": "OKP", "crv": "Ed25519", "x": "A+A/" }), true, "x: is not there, or not in base64url"),
            (json!({ "kid": "a" }), true, "missing field `kty`"),
            (json!("a"), true, "invalid type"),
        ] {
            let set = json!({ "keys": [key, keys()["keys"][3]] }).to_string();
            let set = KeySet::read(set.as_bytes(), are_public).unwrap();
            assert_eq!(set.keys.len(), 1, "{key}");
            let told = &set.overlooked[0];
            assert!(told.starts_with("key 1: ") && told.contains(why), "{told}");
        }
    }

    #[test]
    fn what_is_no_set_is_refused_as_a_whole() {
        let many = json!({ "keys": vec![&keys()["keys"][3]; KEYS_MAX + 1] }).to_string();
        for (text, why) in [
            ("", "neither"),
            ("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", "neither"),
            (&PEM[0][..PEM[0].len() - 40], "no PEM"),
            ("{}", "missing field `keys`"),
            (&keys().to_string()[1..], "neither"),
            (&keys().to_string()[..500], "no JSON Web Key Set"),
            (&many, "holds 33 keys, the limit is 32"),
        ] {
            let error = KeySet::read(text.as_bytes(), false).unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}

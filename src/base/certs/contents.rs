//! What a certificate says. Whether it is true has to be verified before.

use std::time::Duration;

use boomerang_task::{ClientId, InstantMs};
use percent_encoding::percent_decode_str;
use rustls::pki_types::CertificateDer;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::{DirectoryString, GeneralName};

/// Before the name of a client, in a certificate's alternative name of the kind URI.
const CLIENT_URI: &str = "boomerang:client/";
/// By so long before their end certificates should have been renewed, unless they live for days only.
const RENEWED_BEFORE: Duration = Duration::from_secs(14 * 24 * 3_600);

/// A client, by its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certified {
    pub client: ClientId,
    /// When the certificate does, Unix milliseconds: whoever has come by it is to leave then.
    pub expires_at_ms: InstantMs,
}

impl Certified {
    /// The client of its URI `boomerang:client/<name>`, percent-encoded, or, if it has none, of its subject's common
    /// name. `None` when that is no name of a client, or there are several.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = Certificate::from_der(certificate).ok()?;
        let contents = certificate.tbs_certificate();
        let others = contents.get_extension().ok()?.map_or_else(Vec::new, |(_, SubjectAltName(others))| others);
        let mut uris = others.iter().filter_map(|name| match name {
            GeneralName::UniformResourceIdentifier(uri) => uri.as_str().strip_prefix(CLIENT_URI),
            _ => None,
        });
        let mut common = contents.subject().iter().filter(|attribute| attribute.oid == COMMON_NAME);
        let name = match (uris.next(), uris.next()) {
            (Some(name), None) => percent_decode_str(name).decode_utf8().ok()?.into_owned(),
            (None, _) => match (common.next(), common.next()) {
                (Some(name), None) => DirectoryString::try_from(&name.value).ok()?.value().into_owned(),
                _ => return None,
            },
            _ => return None,
        };
        let expires_at = contents.validity().not_after.to_unix_duration().as_secs();
        Some(Self { client: name.parse().ok()?, expires_at_ms: expires_at * 1_000 })
    }
}

/// How long a certificate is valid, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub from: u64,
    pub until: u64,
}

impl Validity {
    /// `None` when it cannot be read.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = Certificate::from_der(certificate).ok()?;
        let validity = certificate.tbs_certificate().validity();
        let [from, until] = [validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_secs());
        Some(Self { from, until })
    }

    /// Whether it should have been renewed by now: two weeks before its end, or, of those that live for days and are
    /// renewed by a program, when a third of their life is left.
    pub fn is_late(&self, now: u64) -> bool {
        let before = RENEWED_BEFORE.as_secs().min(self.until.saturating_sub(self.from) / 3);
        now + before >= self.until
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType, date_time_ymd};

    use super::*;

    const DAY: u64 = 24 * 3_600;

    fn certificate(common_names: &[&str], uris: &[&str]) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(vec!["orders.internal".to_owned()]).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        for name in common_names {
            params.distinguished_name.push(DnType::CommonName, *name);
        }
        params.subject_alt_names.extend(uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())));
        params.not_before = date_time_ymd(2026, 1, 1);
        params.not_after = date_time_ymd(2026, 4, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn a_certificate_names_one_client_or_nobody() {
        for (common, uris, client) in [
            (&["orders"][..], &[][..], Some("orders")),
            (&["orders"], &["spiffe://cluster/orders"], Some("orders")),
            (&["orders"], &["boomerang:client/invoices"], Some("invoices")),
            (&[], &["boomerang:client/two%20words"], Some("two words")),
            (&["orders"], &["boomerang:client/a", "boomerang:client/b"], None),
            (&["orders"], &["boomerang:client/"], None),
            (&["orders"], &["boomerang:client/%00"], None),
            (&["admin\0.example"], &[], None),
            (&[""], &[], None),
            (&[], &[], None),
        ] {
            let found = Certified::of(&certificate(common, uris)).map(|certified| certified.client.to_string());
            assert_eq!(found.as_deref(), client, "{common:?} {uris:?}");
        }
        let expires_at_ms = Certified::of(&certificate(&["orders"], &[])).unwrap().expires_at_ms;
        assert_eq!(expires_at_ms, 1_775_001_600_000, "the first of April 2026");
        assert_eq!(Certified::of(&CertificateDer::from(&b"nonsense"[..])), None);
    }

    #[test]
    fn a_certificate_is_late_two_weeks_before_its_end_or_at_two_thirds_of_a_short_life() {
        let quarter = Validity::of(&certificate(&["a"], &[])).unwrap();
        assert_eq!(quarter.until - quarter.from, 90 * DAY);
        for (validity, left, is_late) in [
            (quarter, 15, false),
            (quarter, 14, true),
            (quarter, 0, true),
            (Validity { from: 0, until: 6 * DAY }, 3, false),
            (Validity { from: 0, until: 6 * DAY }, 2, true),
        ] {
            assert_eq!(validity.is_late(validity.until - left * DAY), is_late, "{validity:?}, {left} days left");
        }
        assert!(quarter.is_late(quarter.until + DAY), "it is over");
    }
}

//! Reads the client identity and validity period from a certificate. Nothing here verifies the
//! certificate; callers must do that first.

use std::time::Duration;

use boomerang_core::{ClientId, InstantMs};
use percent_encoding::percent_decode_str;
use rustls::pki_types::CertificateDer;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::{DirectoryString, GeneralName};

use super::revocation::CertStatus;

/// Prefix of a subject alternative name (SAN) URI that identifies a client.
const CLIENT_URI_PREFIX: &str = "boomerang:client/";
/// How long before expiry a certificate is due for renewal. A short-lived certificate gets a
/// smaller margin.
const RENEWAL_MARGIN: Duration = Duration::from_secs(14 * 24 * 3_600);

/// The client that a certificate identifies.
#[derive(Debug, Clone)]
pub struct CertIdentity {
    pub client: ClientId,
    /// When the certificate expires, in Unix milliseconds. Access granted by it ends then too.
    pub expires_at_ms: InstantMs,
    /// `None` if the certificate cannot be revoked.
    pub status: Option<CertStatus>,
}

impl CertIdentity {
    /// Takes the client name from the SAN URI `boomerang:client/<name>` (percent-encoded), or from
    /// the subject's common name if there is no such URI. Returns `None` if the name is missing,
    /// invalid or ambiguous.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = Certificate::from_der(certificate).ok()?;
        let contents = certificate.tbs_certificate();
        let alt_names = contents
            .get_extension()
            .ok()?
            .map_or_else(Vec::new, |(_, SubjectAltName(alt_names))| alt_names);
        let mut uris = alt_names.iter().filter_map(|name| match name {
            GeneralName::UniformResourceIdentifier(uri) => {
                uri.as_str().strip_prefix(CLIENT_URI_PREFIX)
            }
            _ => None,
        });
        let mut common_names =
            contents.subject().iter().filter(|attribute| attribute.oid == COMMON_NAME);
        let name = match (uris.next(), uris.next()) {
            (Some(name), None) => percent_decode_str(name).decode_utf8().ok()?.into_owned(),
            (None, _) => match (common_names.next(), common_names.next()) {
                (Some(name), None) => {
                    DirectoryString::try_from(&name.value).ok()?.value().into_owned()
                }
                _ => return None,
            },
            _ => return None,
        };
        let expires_at = contents.validity().not_after.to_unix_duration().as_secs();
        Some(Self { client: name.parse().ok()?, expires_at_ms: expires_at * 1_000, status: None })
    }
}

/// A certificate's validity period, in Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub not_before: u64,
    pub not_after: u64,
}

impl Validity {
    /// Returns `None` if the certificate cannot be parsed.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = Certificate::from_der(certificate).ok()?;
        let validity = certificate.tbs_certificate().validity();
        let [not_before, not_after] =
            [validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_secs());
        Some(Self { not_before, not_after })
    }

    /// The validity of the certificate that expires first. `None` if the leaf cannot be parsed.
    pub fn from_chain(chain: &[CertificateDer<'_>]) -> Option<Self> {
        let (leaf, intermediates) = chain.split_first()?;
        let others = intermediates.iter().filter_map(Self::from_certificate);
        [Self::from_certificate(leaf)?].into_iter().chain(others).min_by_key(|it| it.not_after)
    }

    /// Whether the certificate is within two weeks of expiry at `now` (Unix seconds). For
    /// short-lived certificates, the margin is a third of their lifetime.
    pub fn needs_renewal(&self, now: u64) -> bool {
        let margin =
            RENEWAL_MARGIN.as_secs().min(self.not_after.saturating_sub(self.not_before) / 3);
        now + margin >= self.not_after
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
        params
            .subject_alt_names
            .extend(uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())));
        params.not_before = date_time_ymd(2026, 1, 1);
        params.not_after = date_time_ymd(2026, 4, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn identity_requires_exactly_one_valid_name() {
        for (common_names, uris, client) in [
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
            let found = CertIdentity::from_certificate(&certificate(common_names, uris))
                .map(|identity| identity.client.to_string());
            assert_eq!(found.as_deref(), client, "{common_names:?} {uris:?}");
        }
        let expires_at_ms =
            CertIdentity::from_certificate(&certificate(&["orders"], &[])).unwrap().expires_at_ms;
        assert_eq!(expires_at_ms, 1_775_001_600_000, "2026-04-01");
        assert!(CertIdentity::from_certificate(&CertificateDer::from(&b"nonsense"[..])).is_none());
    }

    #[test]
    fn renewal_is_due_two_weeks_or_a_third_of_lifetime_before_expiry() {
        let quarter = Validity::from_certificate(&certificate(&["a"], &[])).unwrap();
        assert_eq!(quarter.not_after - quarter.not_before, 90 * DAY);
        for (validity, days_left, needs_renewal) in [
            (quarter, 15, false),
            (quarter, 14, true),
            (quarter, 0, true),
            (Validity { not_before: 0, not_after: 6 * DAY }, 3, false),
            (Validity { not_before: 0, not_after: 6 * DAY }, 2, true),
        ] {
            assert_eq!(
                validity.needs_renewal(validity.not_after - days_left * DAY),
                needs_renewal,
                "{validity:?}, {days_left} days left"
            );
        }
        assert!(
            quarter.needs_renewal(quarter.not_after + DAY),
            "an expired certificate should need renewal"
        );
    }
}

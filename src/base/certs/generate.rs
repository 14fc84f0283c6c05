//! The `boomerang certs` command: creates one CA for a cluster's nodes, another for its clients,
//! and certificates signed by them.
//!
//! Each CA is created once, and its key stays in the output directory so that certificates can be
//! added later. Any certificate signed by the node CA authenticates as a node, so that CA must sign
//! nothing else.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use sha2::{Digest, Sha256};

use crate::clock::unix_time;
use crate::files::{FileError, file_error};
use crate::flags::range;

/// A certificate authority, for either nodes or clients.
struct Authority {
    /// Name of its certificate and key files, without the extension.
    file_stem: &'static str,
    name: &'static str,
}

const NODE_CA: Authority = Authority { file_stem: "ca", name: "Boomerang cluster authority" };
const CLIENT_CA: Authority =
    Authority { file_stem: "clients-ca", name: "Boomerang client authority" };
/// How many bytes of the key's digest go into a CA's common name.
const NAME_DIGEST_BYTES: usize = 8;
/// Validity of a CA. It is longer than that of any certificate that the CA signs.
const AUTHORITY_DAYS: u32 = 20 * 365;
const DAYS_DEFAULT: u32 = 825;
const DAYS_MAX: u32 = 10 * 365;
const DAY: Duration = Duration::from_secs(24 * 3_600);
/// Certificates are backdated by this much to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(3_600);

/// Options of `boomerang certs`.
#[derive(Debug, Clone, clap::Args)]
pub struct CertsOptions {
    /// Directory for the CAs and all certificates; created if missing
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// Create a node certificate: a name for its files, then the host names or IP addresses
    /// (without ports) that others connect to. Repeatable
    #[arg(long, value_name = "NAME,ADDRESS...", required_unless_present = "client")]
    pub node: Vec<CertSubject>,
    /// Create a certificate that the named client can use instead of a password. Repeatable
    #[arg(long, value_name = "NAME", value_parser = parse_client)]
    pub client: Vec<CertSubject>,
    /// Validity of the certificates in days; the CAs are valid for 20 years
    #[arg(long, value_name = "DAYS", default_value_t = DAYS_DEFAULT, value_parser = range(1, DAYS_MAX))]
    pub days: u32,
}

/// Checks that `text` is a safe file name that does not collide with a CA's files.
fn file_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.starts_with('.') || !text.chars().all(is_name_char) {
        return Err(format!(
            "'{text}' is not a valid file name; use letters, digits, '-', '_' and '.', with no \
             leading '.'"
        ));
    }
    if [NODE_CA.file_stem, CLIENT_CA.file_stem].contains(&text) {
        return Err(format!("'{text}' is reserved for the files of a CA"));
    }
    Ok(text.to_owned())
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_.".contains(c)
}

/// The node or client that a certificate is issued to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertSubject {
    name: String,
    /// Empty for a client, whose certificate is never used by a server.
    addresses: Vec<String>,
}

fn parse_client(name: &str) -> Result<CertSubject, String> {
    Ok(CertSubject { name: file_name(name)?, addresses: Vec::new() })
}

/// Parses a node, for example `node-1,10.0.0.1,node-1.internal`.
impl FromStr for CertSubject {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',').map(str::trim);
        let name = file_name(parts.next().unwrap_or_default())?;
        let addresses: Vec<String> = parts.map(str::to_owned).collect();
        if addresses.is_empty() {
            return Err(format!("'{name}' needs an address, for example {name},127.0.0.1"));
        }
        let is_name =
            |text: &str| !text.is_empty() && !text.contains("..") && text.chars().all(is_name_char);
        match addresses
            .iter()
            .find(|address| address.parse::<IpAddr>().is_err() && !is_name(address))
        {
            Some(address) => {
                Err(format!("'{address}' is neither a host name nor an IP address without port"))
            }
            None => Ok(Self { name, addresses }),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CertsError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{} already exists; delete it to create a new one", .0.display())]
    AlreadyExists(PathBuf),
    #[error(
        "--node, --client: '{0}' is given twice; for a node with several addresses, use \
         {0},ADDRESS,ADDRESS"
    )]
    DuplicateName(String),
    #[error("{} is missing; it is needed to sign with {}", .0.display(), .0.with_extension("pem").display())]
    MissingKey(PathBuf),
    #[error("{}: {reason}", path.display())]
    InvalidCa { path: PathBuf, reason: String },
    #[error("cannot create a certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

/// A certificate and its key, each as (path, PEM text).
struct PemPair {
    cert: (PathBuf, String),
    key: (PathBuf, String),
}

/// Returns the paths of the certificate and the key.
fn pair_paths(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (dir.join(format!("{name}.pem")), dir.join(format!("{name}.key")))
}

/// Creates the requested certificates and any missing CA, and returns their (certificate, key)
/// paths. Nothing is written until all of them have been signed.
pub fn create(options: &CertsOptions) -> Result<Vec<(PathBuf, PathBuf)>, CertsError> {
    std::fs::create_dir_all(&options.out).map_err(file_error("create", &options.out))?;
    let names: Vec<&String> =
        options.node.iter().chain(&options.client).map(|subject| &subject.name).collect();
    for (index, name) in names.iter().enumerate() {
        if names[..index].contains(name) {
            return Err(CertsError::DuplicateName((*name).clone()));
        }
        let (cert, key) = pair_paths(&options.out, name);
        if let Some(existing) = [cert, key].into_iter().find(|path| path.exists()) {
            return Err(CertsError::AlreadyExists(existing));
        }
    }
    let mut created = NODE_CA.sign(&options.node, options)?;
    created.extend(CLIENT_CA.sign(&options.client, options)?);
    for PemPair { cert, key } in &created {
        // Write the key first, so that a certificate never exists without its key.
        write_new(&key.0, &key.1, 0o600).map_err(file_error("write", &key.0))?;
        write_new(&cert.0, &cert.1, 0o644).map_err(file_error("write", &cert.0))?;
    }
    Ok(created.into_iter().map(|PemPair { cert, key }| (cert.0, key.0)).collect())
}

impl Authority {
    /// Issues a certificate to each subject. If the CA does not exist yet, it is generated and
    /// comes first in the result. Writes nothing to disk.
    fn sign(
        &self,
        subjects: &[CertSubject],
        CertsOptions { out, days, .. }: &CertsOptions,
    ) -> Result<Vec<PemPair>, CertsError> {
        if subjects.is_empty() {
            return Ok(Vec::new());
        }
        let (cert_file, key_file) = pair_paths(out, self.file_stem);
        let invalid_ca =
            |path: &Path, reason| CertsError::InvalidCa { path: path.to_owned(), reason };
        let mut created = Vec::new();
        let (key, certificate) = match std::fs::read_to_string(&key_file) {
            Ok(text) => {
                let key = KeyPair::from_pem(&text)
                    .map_err(|error| invalid_ca(&key_file, error.to_string()))?;
                (key, std::fs::read_to_string(&cert_file).map_err(file_error("read", &cert_file))?)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && cert_file.exists() => {
                return Err(CertsError::MissingKey(key_file));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key = KeyPair::generate()?;
                let certificate = self.params(&key)?.self_signed(&key)?.pem();
                let cert = (cert_file.clone(), certificate.clone());
                created.push(PemPair { cert, key: (key_file, key.serialize_pem()) });
                (key, certificate)
            }
            Err(error) => return Err(file_error("read", &key_file)(error).into()),
        };
        let issuer = Issuer::new(self.params(&key)?, key);
        for subject in subjects {
            let key = KeyPair::generate()?;
            let signed = subject.params(*days)?.signed_by(&key, &issuer)?;
            // The CA certificate on disk may have been replaced by one that does not match the key.
            if !is_trusted(&certificate, signed.der())
                .map_err(|reason| invalid_ca(&cert_file, reason))?
            {
                let reason = format!(
                    "does not match the CA key {}.key in the same directory",
                    self.file_stem
                );
                return Err(invalid_ca(&cert_file, reason));
            }
            let (cert_file, key_file) = pair_paths(out, &subject.name);
            created.push(PemPair {
                cert: (cert_file, signed.pem()),
                key: (key_file, key.serialize_pem()),
            });
        }
        Ok(created)
    }

    /// Builds the CA's certificate parameters. They are rebuilt each time the CA signs, and issued
    /// certificates refer to the CA by name, so the same key must always give the same name. The
    /// name includes a digest of the key, so that different CAs have different names.
    fn params(&self, key: &KeyPair) -> Result<CertificateParams, rcgen::Error> {
        let mut params = CertificateParams::new(Vec::new())?;
        let digest = Sha256::digest(key.public_key_raw());
        params.distinguished_name = common_name(&format!(
            "{} {}",
            self.name,
            HEXLOWER.encode(&digest[..NAME_DIGEST_BYTES])
        ));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        set_validity(&mut params, AUTHORITY_DAYS);
        Ok(params)
    }
}

impl CertSubject {
    fn params(&self, days: u32) -> Result<CertificateParams, rcgen::Error> {
        let mut params = CertificateParams::new(self.addresses.clone())?;
        params.distinguished_name = common_name(&self.name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !self.addresses.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, days);
        Ok(params)
    }
}

fn common_name(name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

fn set_validity(params: &mut CertificateParams, days: u32) {
    let now = unix_time();
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(BACKDATE);
    params.not_after = epoch + now + DAY * days;
}

/// Whether a node that trusts `authority` would accept `certificate`.
fn is_trusted(authority: &str, certificate: &CertificateDer<'_>) -> Result<bool, String> {
    let authority =
        CertificateDer::from_pem_slice(authority.as_bytes()).map_err(|error| error.to_string())?;
    let mut roots = RootCertStore::empty();
    roots.add(authority).map_err(|error| error.to_string())?;
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), boomerang_tls::provider());
    let verifier = verifier.build().map_err(|error| error.to_string())?;
    Ok(verifier.verify_client_cert(certificate, &[], UnixTime::now()).is_ok())
}

fn write_new(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn options(out: &Path, nodes: &[&str]) -> CertsOptions {
        let node = nodes.iter().map(|node| node.parse().unwrap()).collect();
        CertsOptions { out: out.to_owned(), node, client: Vec::new(), days: DAYS_DEFAULT }
    }

    #[test]
    fn adding_nodes_never_overwrites_files() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("certs");
        let created = create(&options(&out, &["a,127.0.0.1", "b,::1,b.internal"])).unwrap();
        assert_eq!(created.len(), 3, "should create two node certificates and the CA");
        for (cert, key) in &created {
            assert_eq!(std::fs::metadata(key).unwrap().mode() & 0o777, 0o600, "{key:?}");
            assert!(cert.exists());
        }
        let before = std::fs::read(out.join("ca.pem")).unwrap();
        assert_eq!(create(&options(&out, &["c,127.0.0.1"])).unwrap().len(), 1);
        assert_eq!(std::fs::read(out.join("ca.pem")).unwrap(), before);
        let exists_error = create(&options(&out, &["d,127.0.0.1", "a,127.0.0.1"])).unwrap_err();
        assert!(
            matches!(&exists_error, CertsError::AlreadyExists(path) if path.ends_with("a.pem")),
            "{exists_error}"
        );
        let duplicate = create(&options(&out, &["d,127.0.0.1", "d,::1"])).unwrap_err();
        assert!(
            matches!(&duplicate, CertsError::DuplicateName(name) if name == "d"),
            "{duplicate}"
        );
        assert!(!out.join("d.pem").exists(), "a failed command should write no files");
    }

    #[test]
    fn clients_have_a_separate_ca() {
        let dir = tempfile::tempdir().unwrap();
        let generate = |nodes: &[&str], clients: &[&str]| {
            let client = clients.iter().map(|name| parse_client(name).unwrap()).collect();
            create(&CertsOptions { client, ..options(dir.path(), nodes) })
        };
        let names = |created: Vec<(PathBuf, PathBuf)>| -> Vec<String> {
            created
                .iter()
                .map(|(cert, _)| cert.file_name().unwrap().to_str().unwrap().to_owned())
                .collect()
        };
        assert_eq!(names(generate(&[], &["orders"]).unwrap()), ["clients-ca.pem", "orders.pem"]);
        assert_eq!(
            names(generate(&["a,::1"], &["invoices"]).unwrap()),
            ["ca.pem", "a.pem", "invoices.pem"]
        );
        let der = |name: &str| CertificateDer::from_pem_file(dir.path().join(name)).unwrap();
        let authority = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        for (ca, signed, unrelated) in
            [("ca.pem", "a.pem", "orders.pem"), ("clients-ca.pem", "orders.pem", "a.pem")]
        {
            assert_eq!(
                is_trusted(&authority(ca), &der(signed)),
                Ok(true),
                "{ca} should have signed {signed}"
            );
            assert_eq!(
                is_trusted(&authority(ca), &der(unrelated)),
                Ok(false),
                "{ca} should not have signed {unrelated}"
            );
        }
        let duplicate = generate(&["b,::1"], &["b"]).unwrap_err();
        assert!(
            matches!(&duplicate, CertsError::DuplicateName(name) if name == "b"),
            "{duplicate}"
        );
        assert!(parse_client("clients-ca").unwrap_err().contains("reserved for the files of a CA"));
    }

    #[test]
    fn mismatched_ca_files_are_rejected() {
        let ours = tempfile::tempdir().unwrap();
        let theirs = tempfile::tempdir().unwrap();
        for dir in [&ours, &theirs] {
            create(&options(dir.path(), &["a,127.0.0.1"])).unwrap();
        }
        std::fs::copy(theirs.path().join("ca.pem"), ours.path().join("ca.pem")).unwrap();
        let error = create(&options(ours.path(), &["b,127.0.0.1"])).unwrap_err().to_string();
        assert!(error.contains("ca.pem: does not match the CA key ca.key"), "{error}");
        std::fs::remove_file(ours.path().join("ca.key")).unwrap();
        let error = create(&options(ours.path(), &["b,127.0.0.1"])).unwrap_err().to_string();
        assert!(error.contains("ca.key is missing"), "{error}");
        std::fs::write(ours.path().join("ca.key"), "nonsense").unwrap();
        assert!(matches!(
            create(&options(ours.path(), &["b,127.0.0.1"])),
            Err(CertsError::InvalidCa { .. })
        ));
    }

    #[test]
    fn invalid_node_arguments_are_rejected() {
        for (text, expected) in [
            ("", "not a valid file name"),
            ("a/b,127.0.0.1", "not a valid file name"),
            ("..,127.0.0.1", "not a valid file name"),
            ("ca,127.0.0.1", "reserved for the files of a CA"),
            ("a", "needs an address"),
            ("a,127.0.0.1:9975", "without port"),
            ("a,", "without port"),
        ] {
            let error = text.parse::<CertSubject>().unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}

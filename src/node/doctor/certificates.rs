//! Checks of the node's certificates and keys.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;

use boomerang_base::certs::contents::Validity;
use boomerang_base::certs::files::TlsFiles;
use boomerang_cluster::Placement;
use boomerang_core::time_format::format_instant;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;

use super::{Finding, Status, Target};

const DAY_SECONDS: u64 = 24 * 3_600;

/// Who verifies a certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verifier {
    /// They may use any CA, and any name, such as that of a load balancer.
    Clients,
    Peers,
    Etcd,
}

pub(super) fn check(target: &Target) -> Vec<Finding> {
    let settings = &target.settings;
    let mut findings = Vec::new();
    let advertised = |address: SocketAddr| {
        let ip = Some(address.ip()).filter(|ip| !ip.is_unspecified());
        settings.advertise_host.clone().or(ip.map(|ip| ip.to_string()))
    };
    if let Some(files) = &settings.server.tls.files {
        let mut hosts: Vec<String> =
            [settings.tcp_addr, settings.http_addr].into_iter().filter_map(advertised).collect();
        hosts.dedup();
        findings.extend(certificate(Verifier::Clients, files, &hosts));
    }
    if let (Some(files), Some(host)) = (&settings.peers.tls, settings.peers.host.clone()) {
        findings.extend(certificate(Verifier::Peers, files, &[host]));
    }
    if let Placement::Etcd { access, .. } = &settings.placement
        && let Some(files) = &access.identity
    {
        findings.extend(certificate(Verifier::Etcd, files, &[]));
    }
    findings
}

/// Returns every problem, or one ok finding. The certificate should be valid for all `hosts`.
fn certificate(verifier: Verifier, files: &TlsFiles, hosts: &[String]) -> Vec<Finding> {
    let (name, wrong_host_status) = match verifier {
        Verifier::Clients => ("--tls-cert", Status::Warning),
        Verifier::Peers => ("--peer-cert", Status::Failed),
        Verifier::Etcd => ("--etcd-cert", Status::Ok),
    };
    let unreadable =
        "check that the files are in PEM format, and that the node's user can read them";
    let material = match files.read() {
        Ok(material) => material,
        Err(error) => return vec![Finding::failed(name, error, unreadable)],
    };
    let (leaf, intermediates) = material.chain.split_first().expect("a chain is never empty");
    let (Ok(parsed), Some(validity)) =
        (ParsedCertificate::try_from(leaf), Validity::from_chain(&material.chain))
    else {
        return vec![Finding::failed(name, "not a valid X.509 v3 certificate", unreadable)];
    };
    let now = UnixTime::now();
    let provider = boomerang_tls::provider();
    let (expiry, is_current) = expiry(name, validity, now.as_secs(), verifier);
    let mut problems = Vec::new();
    if let Err(error) =
        CertifiedKey::from_der(material.chain.clone(), material.key.clone_key(), &provider)
    {
        problems.push(Finding::failed(
            name,
            format!("{} is not this certificate's key: {error}", files.key),
            "use the key that was created with the certificate",
        ));
    }
    if verifier == Verifier::Peers
        && is_current
        && let Err(error) = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &material.callers,
            intermediates,
            now,
            provider.signature_verification_algorithms.all,
        )
    {
        problems.push(Finding::failed(
            name,
            format!("peers would reject it: {error}"),
            "use a certificate that --peer-ca has signed for both server and client \
             authentication, followed by any intermediates; 'boomerang certs' creates one",
        ));
    }
    for host in hosts {
        let server_name = ServerName::try_from(host.as_str());
        if !server_name.is_ok_and(|server_name| verify_server_name(&parsed, &server_name).is_ok()) {
            problems.push(Finding::new(
                wrong_host_status,
                name,
                format!("not valid for {host}, which this node advertises"),
                format!(
                    "advertise a name that is in the certificate, or issue a new one, for example \
                     with 'boomerang certs --out DIR --node NAME,{host}'"
                ),
            ));
        }
    }
    // Group access is allowed, because Kubernetes and Debian's ssl-cert group rely on it.
    if files.key.path().metadata().is_ok_and(|metadata| metadata.mode() & 0o006 != 0) {
        problems.push(Finding::warning(
            name,
            format!("every user can access {}", files.key),
            format!("chmod o-rwx {}", files.key.path().display()),
        ));
    }
    if problems.is_empty() || expiry.status != Status::Ok {
        problems.insert(0, expiry);
    }
    problems
}

/// Also returns whether the certificate is valid at `now`, in Unix seconds.
fn expiry(name: &str, validity: Validity, now: u64, verifier: Verifier) -> (Finding, bool) {
    let [from, until] =
        [validity.not_before, validity.not_after].map(|seconds| format_instant(seconds * 1_000));
    let fix = match verifier {
        Verifier::Etcd => "renew the certificate, and restart the node",
        _ => "renew the certificate; a running node reloads it",
    };
    if now < validity.not_before {
        let fix = "correct this machine's clock, or issue the certificate again";
        return (Finding::failed(name, format!("not valid until {from}"), fix), false);
    }
    let Some(remaining) = validity.not_after.checked_sub(now) else {
        return (Finding::failed(name, format!("expired at {until}"), fix), false);
    };
    let status = if validity.needs_renewal(now) { Status::Warning } else { Status::Ok };
    let detail = format!("expires in {} days, at {until}", remaining / DAY_SECONDS);
    (Finding::new(status, name, detail, fix), true)
}

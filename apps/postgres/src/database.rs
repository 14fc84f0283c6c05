//! Connects to PostgreSQL. Parameters have the same meaning as in libpq; the differences are listed
//! in `docs/reference/postgres.md`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use boomerang_core::causes::error_chain;
use tokio_postgres::{Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::conninfo::{self, Parameters};
use crate::error::{Error, Result, describe_postgres};
use crate::tls::{self, Verify};

/// The variables that supply a parameter which the connection string omits.
const VARIABLES: [(&str, &str); 11] = [
    ("host", "PGHOST"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("gssencmode", "PGGSSENCMODE"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
];
/// With these, a host that has vanished is noticed within 30 seconds.
const DEFAULTS: [(&str, &str); 7] = [
    ("application_name", crate::PROGRAM),
    ("target_session_attrs", "read-write"),
    ("connect_timeout", "10"),
    ("keepalives_idle", "10"),
    ("keepalives_interval", "5"),
    ("keepalives_retries", "4"),
    ("tcp_user_timeout", "30000"),
];

#[derive(clap::Args)]
pub struct DatabaseFlags {
    /// PostgreSQL connection string: a postgres:// URL, or key=value pairs. Put the password in
    /// PGPASSWORD, because other users can read a command line
    #[arg(long, env = "BOOMERANG_POSTGRES_URL", value_name = "URL", hide_env_values = true)]
    url: Option<String>,
}

/// Validated connection settings. Not `Debug`, because they include the password.
pub struct Database {
    /// One per host, with its address for messages. tokio-postgres can try several hosts itself,
    /// but would wait forever for one that accepts the connection and then hangs.
    hosts: Vec<(String, Config)>,
    tls: TlsSettings,
}

struct TlsSettings {
    mode: String,
    root: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
}

/// Dropping it closes the connection.
pub struct Connection {
    pub client: Client,
    driver: tokio::task::JoinHandle<()>,
    connect_timeout: Duration,
}

impl Connection {
    /// Returns once the server has stopped responding. TCP cannot tell that if the server hangs, or
    /// is behind a pooler.
    pub async fn wait_until_silent(&self) -> Error {
        let limit = self.connect_timeout.saturating_mul(2);
        loop {
            tokio::time::sleep(self.connect_timeout / 2).await;
            // It waits for the queries before it. Their own errors say more than this one's.
            if tokio::time::timeout(limit, self.client.batch_execute("SELECT 1")).await.is_err() {
                return Error::Transient(format!("PostgreSQL has not responded for {limit:?}"));
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The driver would otherwise wait for the responses to abandoned queries.
        self.driver.abort();
    }
}

/// Why no host could be used.
pub struct ConnectError {
    pub text: String,
    /// Every host rejected the credentials or the database name.
    pub is_rejected: bool,
}

impl Database {
    pub fn new(flags: &DatabaseFlags) -> Result<Self> {
        let Some(url) = &flags.url else {
            return Err(Error::Invalid(
                "no database is given; pass --url or set BOOMERANG_POSTGRES_URL".into(),
            ));
        };
        let database = Self::parse(url, |name| std::env::var(name).ok());
        let checked = database.and_then(|database| database.tls.connector().map(|_| database));
        checked.map_err(|error| Error::Invalid(format!("--url: {error}")))
    }

    fn parse(url: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let mut parameters = conninfo::parse(url)?;
        conninfo::translate(&mut parameters);
        let variables = VARIABLES.iter().filter_map(|(key, name)| Some((*key, variable(name)?)));
        for (key, value) in variables.chain(DEFAULTS.map(|(key, value)| (key, value.to_owned()))) {
            if !value.is_empty() {
                parameters.entry(key.to_owned()).or_insert(value);
            }
        }
        conninfo::remove_unused(&mut parameters)?;
        match parameters["target_session_attrs"].as_str() {
            "any" | "read-write" => {}
            "primary" => {
                drop(parameters.insert("target_session_attrs".into(), "read-write".into()))
            }
            _ => return Err("target_session_attrs must be read-write, primary or any".into()),
        }
        let tls = TlsSettings::take(&mut parameters, variable("HOME"))?;

        let mut list = |key| match parameters.remove(key) {
            Some(values) => values.split(',').map(str::to_owned).collect(),
            None => Vec::new(),
        };
        let mut names = list("host");
        let addresses = list("hostaddr");
        let ports = list("port");
        if names.is_empty() {
            names.clone_from(&addresses);
        }
        if names.is_empty() || names.iter().any(String::is_empty) {
            return Err("the host is missing; use postgres://USER@HOST/DATABASE".into());
        }
        let ports_match = ports.len() <= 1 || ports.len() == names.len();
        let addresses_match = addresses.is_empty() || addresses.len() == names.len();
        if !ports_match || !addresses_match {
            return Err("host, hostaddr and port must list the same number of values".into());
        }
        let mut hosts = Vec::new();
        for (index, name) in names.iter().enumerate() {
            let port = ports.get(index).or(ports.first()).filter(|port| !port.is_empty());
            let port = port.map_or("5432", String::as_str);
            let mut host_parameters = parameters.clone();
            host_parameters
                .extend([("host".into(), name.clone()), ("port".into(), port.to_owned())]);
            host_parameters
                .extend(addresses.get(index).map(|address| ("hostaddr".into(), address.clone())));
            if name.starts_with('/') {
                // Like libpq, ignore sslmode for a Unix socket.
                host_parameters.insert("sslmode".into(), "disable".into());
            }
            let config =
                conninfo::format(&host_parameters).parse().map_err(|error| error_chain(&error))?;
            hosts.push((format!("{name}:{port}"), config));
        }
        Ok(Self { hosts, tls })
    }

    /// Tries each host once, in order.
    pub async fn connect(&self) -> Result<Connection, ConnectError> {
        // Read the files again, in case the certificates have been renewed.
        let tls = self.tls.connector().map_err(|text| ConnectError { text, is_rejected: false })?;
        let mut errors = Vec::new();
        let mut is_rejected = true;
        for (address, config) in &self.hosts {
            let limit = connect_timeout(config);
            match tokio::time::timeout(limit, Box::pin(open(config, tls.clone()))).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => {
                    let class = error.code().and_then(|code| code.code().get(..2));
                    // SQLSTATE class 28 is invalid authorization, and 3D an unknown database.
                    is_rejected &= matches!(class, Some("28" | "3D"));
                    errors.push(format!("{address}: {}", describe_postgres(&error)));
                }
                Err(_) => {
                    is_rejected = false;
                    errors.push(format!("{address}: no response within connect_timeout"));
                }
            }
        }
        let text = format!("cannot connect to PostgreSQL at {}", errors.join("; "));
        Err(ConnectError { text, is_rejected })
    }
}

fn connect_timeout(config: &Config) -> Duration {
    config.get_connect_timeout().copied().unwrap_or(Duration::MAX)
}

async fn open(
    config: &Config,
    tls: MakeRustlsConnect,
) -> Result<Connection, tokio_postgres::Error> {
    let (client, stream) = config.connect(tls).await?;
    let driver = tokio::spawn(async move {
        if let Err(error) = stream.await {
            // Queries only report that the connection is closed.
            tracing::warn!(error = describe_postgres(&error), "PostgreSQL connection lost");
        }
    });
    Ok(Connection { client, driver, connect_timeout: connect_timeout(config) })
}

impl TlsSettings {
    /// Replaces the TLS parameters with an `sslmode` that tokio-postgres knows.
    fn take(parameters: &mut Parameters, home: Option<String>) -> Result<Self, String> {
        let default_root = home.map(|home| Path::new(&home).join(".postgresql/root.crt"));
        let root = parameters.remove("sslrootcert").map(PathBuf::from);
        let root = root.or(default_root.filter(|path| path.exists()));
        let is_system = root.as_deref() == Some(Path::new("system"));
        let default_mode = if is_system { "verify-full" } else { "prefer" };
        let mode = parameters.remove("sslmode").unwrap_or_else(|| default_mode.to_owned());
        let negotiation = match mode.as_str() {
            // Anyone can get a certificate from a public CA, so only the name proves anything.
            mode if is_system && mode != "verify-full" => {
                return Err("sslrootcert=system requires sslmode=verify-full".into());
            }
            "verify-ca" | "verify-full" if root.is_none() => {
                return Err(format!(
                    "sslmode={mode} requires sslrootcert: the PEM file of the server's CA, or \
                     'system'"
                ));
            }
            "disable" => "disable",
            "allow" | "prefer" => "prefer",
            "require" | "verify-ca" | "verify-full" => "require",
            _ => {
                return Err(
                    "sslmode must be disable, prefer, require, verify-ca or verify-full".into()
                );
            }
        };
        parameters.insert("sslmode".into(), negotiation.into());
        let identity = match (parameters.remove("sslcert"), parameters.remove("sslkey")) {
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            (None, None) => None,
            _ => return Err("sslcert and sslkey must be used together".into()),
        };
        Ok(match negotiation {
            "disable" => Self { mode, root: None, identity: None },
            _ => Self { mode, root, identity },
        })
    }

    fn connector(&self) -> Result<MakeRustlsConnect, String> {
        let roots = match &self.root {
            Some(path) if path == Path::new("system") => Some(tls::system_roots()),
            Some(path) => Some(
                tls::read_certificates(path).map_err(|error| format!("sslrootcert: {error}"))?,
            ),
            None => None,
        };
        let verify = match roots {
            Some(roots) if self.mode == "verify-full" => Verify::ChainAndName(roots),
            Some(roots) => Verify::Chain(roots),
            None => Verify::Nothing,
        };
        let identity = self.identity.as_ref().map(|(cert, key)| (cert.as_path(), key.as_path()));
        let mut config = tls::client_config(verify, identity)?;
        // Required by sslnegotiation=direct.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(MakeRustlsConnect::new(config))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_string_overrides_variables_and_defaults() {
        let variable = |name: &str| ["PGPASSWORD", "PGUSER"].contains(&name).then(|| "env".into());
        let url = "postgres://app@a:1,b/shop?keepalives_count=9";
        let hosts = Database::parse(url, variable).unwrap().hosts;
        assert_eq!([&hosts[0].0, &hosts[1].0], ["a:1", "b:5432"]);
        let config = &hosts[1].1;
        assert_eq!((config.get_user(), config.get_password()), (Some("app"), Some(&b"env"[..])));
        assert_eq!(config.get_keepalives_retries(), Some(9));
        assert_eq!(config.get_tcp_user_timeout(), Some(&Duration::from_secs(30)));
    }

    #[test]
    fn errors_name_the_parameter_but_not_the_password() {
        for (parameters, expected) in [
            ("", "the host is missing"),
            ("host=a,b,c port=1,2", "the same number"),
            ("host=h port=hunter2", "`port`"),
            ("host=h sslmod=require", "unknown option `sslmod`"),
            ("host=h sslcrl=hunter2", "sslcrl is not supported"),
            ("host=h gssEncMode=require", "gssencmode must be disable or allow or prefer"),
            ("host=h ssl=true", "sslmode=verify-full requires"),
            ("host=h ssl=hunter2", "ssl must be"),
            ("host=h sslmode=require sslaccept=strict", "sslmode=verify-full requires"),
            ("host=h sslmode=hunter2", "sslmode must be"),
            ("host=h sslmode=verify-ca", "requires sslrootcert"),
            ("host=h sslmode=require sslrootcert=system", "requires sslmode=verify-full"),
            ("host=h sslcert=x", "together"),
            ("host=h target_session_attrs=standby", "must be read-write"),
        ] {
            let url = format!("password=hunter2 {parameters}");
            let error = Database::parse(&url, |_| None).err().unwrap();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{url}: {error}");
        }
    }
}

//! Profiles: named connection settings (addresses, credentials and TLS) that keep passwords off the
//! command line. They are stored in a file that only its owner may access.
//!
//! Precedence, highest first: command-line flags, the profile selected with `--profile`,
//! environment variables, the default profile.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use boomerang_core::{ClientId, Invalid};
use clap::ArgMatches;
use clap::parser::ValueSource;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::args::Global;
use super::args::profile::ProfileCommand;
use super::client::read_password;
use super::{Context, ToolError};

/// Environment variable that overrides the path of the profiles file.
const PATH_ENV_VAR: &str = "BOOMERANG_PROFILES";
const CONFIG_DIR: &str = "boomerang";
const FILE_NAME: &str = "profiles.toml";

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Profiles {
    #[serde(skip_serializing_if = "Option::is_none")]
    default: Option<String>,
    #[serde(default)]
    profiles: BTreeMap<String, Profile>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Profile {
    addr: Vec<String>,
    client: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    password: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    #[serde(default)]
    tls: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    ca: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cert: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<PathBuf>,
}

/// Fills unset connection flags from the selected profile, or from the default profile.
pub fn fill(global: &mut Global, matches: &ArgMatches) -> Result<(), ToolError> {
    let path = path();
    let Some(path) = path.filter(|path| global.profile.is_some() || path.exists()) else {
        return match &global.profile {
            Some(name) => Err(unknown_profile(name)),
            None => Ok(()),
        };
    };
    fill_from(&path, global, matches)
}

fn fill_from(path: &Path, global: &mut Global, matches: &ArgMatches) -> Result<(), ToolError> {
    let Profiles { default, mut profiles } = read(path)?;
    let Some(name) = global.profile.clone().or(default) else { return Ok(()) };
    let profile = profiles.remove(&name).ok_or_else(|| unknown_profile(&name))?;
    let is_profile_explicit = matches.value_source("profile") == Some(ValueSource::CommandLine);
    let is_overridden = |id: &str| match matches.value_source(id) {
        Some(ValueSource::CommandLine) => true,
        Some(ValueSource::EnvVariable) => !is_profile_explicit,
        _ => false,
    };
    if !is_overridden("addr") {
        global.addr = profile.addr;
    }
    // Use the profile's credentials only if none of them is overridden, so that its password is
    // never sent with another client ID.
    if !["client", "password", "token"].into_iter().any(is_overridden) {
        global.client = profile.client.parse().map_err(ToolError::Usage)?;
        global.password = profile.password;
        global.token = profile.token;
    }
    if !["tls", "ca", "cert"].into_iter().any(is_overridden) {
        global.tls = profile.tls;
        global.ca = profile.ca;
        global.cert = profile.cert;
        global.cert_key = profile.key;
    }
    Ok(())
}

fn unknown_profile(name: &str) -> ToolError {
    Invalid::without_field(format!("unknown profile '{name}'; see 'boomtool profile list'")).into()
}

pub(super) fn run(command: ProfileCommand, context: &Context) -> Result<(), ToolError> {
    let path = path().ok_or_else(|| {
        ToolError::Failed(format!(
            "cannot find the home directory; set {PATH_ENV_VAR} to the path of the profiles file"
        ))
    })?;
    run_with_file(&path, command, context)
}

fn run_with_file(path: &Path, command: ProfileCommand, context: &Context) -> Result<(), ToolError> {
    let mut config = read(path)?;
    let save = |config: &Profiles, name: &str, result: &str| {
        write(path, config)?;
        context.output.done("profile", name, result)
    };
    match command {
        ProfileCommand::Add { name, default } => {
            config.profiles.insert(name.clone(), profile_from_flags(context)?);
            if default {
                config.default = Some(name.clone());
            }
            save(&config, &name, "kept")
        }
        ProfileCommand::List => config.profiles.iter().try_for_each(|(name, profile)| {
            let is_default = config.default.as_ref() == Some(name);
            let auth_method = match profile {
                Profile { token: Some(_), .. } => "API key",
                Profile { cert: Some(_), password, .. } if password.is_empty() => "certificate",
                _ => "password",
            };
            let tls = profile.tls || profile.ca.is_some() || profile.cert.is_some();
            let addr = profile.addr.join(",");
            let client = &profile.client;
            context.output.line(
                || {
                    let tls = if tls { "TLS" } else { "-" };
                    let default = if is_default { "  default" } else { "" };
                    format!("{name}  {addr}  {client}  {auth_method}  {tls}{default}")
                },
                || json!({ "profile": name, "addr": profile.addr, "client": client, "by": auth_method, "tls": tls, "default": is_default }),
            )
        }),
        ProfileCommand::Use { name } => {
            if !config.profiles.contains_key(&name) {
                return Err(unknown_profile(&name));
            }
            config.default = Some(name.clone());
            save(&config, &name, "used from now on")
        }
        ProfileCommand::Remove { name } => {
            config.profiles.remove(&name).ok_or_else(|| unknown_profile(&name))?;
            config.default = config.default.filter(|default| *default != name);
            save(&config, &name, "removed")
        }
    }
}

/// Builds a profile from the global flags. Reads a password if the flags include no credentials.
fn profile_from_flags(context: &Context) -> Result<Profile, ToolError> {
    let by_certificate = context.global.uses_certificate_auth();
    let Global { addr, client, password, token, tls, ca, cert, cert_key, .. } =
        context.global.clone();
    let password = match (&token, password) {
        (Some(_), _) => String::new(),
        (None, password) if by_certificate || !password.is_empty() => password,
        (None, _) => prompt_password(&client, context)?,
    };
    let absolute =
        |path: Option<PathBuf>| path.map(|path| std::path::absolute(&path).unwrap_or(path));
    let ca = absolute(ca);
    let cert = absolute(cert);
    let key = absolute(cert_key);
    Ok(Profile { addr, client: client.to_string(), password, token, tls, ca, cert, key })
}

fn prompt_password(client: &ClientId, context: &Context) -> Result<String, ToolError> {
    if context.interactive {
        let password = rpassword::prompt_password(format!("password for {client}: "));
        return password.map_err(|source| ToolError::file(Path::new("-"), source));
    }
    read_password(io::stdin().lock())
}

/// The path of the profiles file. `None` if none of `BOOMERANG_PROFILES`, `XDG_CONFIG_HOME` and
/// `HOME` is set.
fn path() -> Option<PathBuf> {
    let variable =
        |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let config = || variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    variable(PATH_ENV_VAR).or_else(|| Some(config()?.join(CONFIG_DIR).join(FILE_NAME)))
}

fn read(path: &Path) -> Result<Profiles, ToolError> {
    let mut file = match std::fs::File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Profiles::default()),
        Err(error) => return Err(ToolError::file(path, error)),
    };
    let mode = file.metadata().map_err(|error| ToolError::file(path, error))?.mode();
    if mode & 0o077 != 0 {
        let display_path = path.display();
        let text = format!(
            "{display_path} contains passwords but is accessible to other users; run: chmod 600 \
             {display_path}"
        );
        return Err(ToolError::Failed(text));
    }
    let mut text = String::new();
    file.read_to_string(&mut text).map_err(|error| ToolError::file(path, error))?;
    toml::from_str(&text)
        .map_err(|error| ToolError::Failed(format!("{}: {}", path.display(), error.message())))
}

/// Replaces the file atomically.
fn write(path: &Path, profiles: &Profiles) -> Result<(), ToolError> {
    let write_file = || {
        if let Some(dir) = path.parent() {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        }
        let temp_path = path.with_extension(format!("{}.new", std::process::id()));
        let mut file = std::fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temp_path)?;
        file.write_all(toml::to_string(profiles).expect("profiles serialize to TOML").as_bytes())?;
        file.sync_all()?;
        std::fs::rename(temp_path, path)
    };
    write_file()
        .map_err(|error| ToolError::Failed(format!("cannot write {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::super::args::Cli;
    use super::super::tests::prepare;
    use super::*;

    /// The global flags of a command line after the profile is applied.
    fn resolve_flags(path: &Path, line: &str) -> Result<Global, ToolError> {
        let words = ["boomtool"].into_iter().chain(line.split_whitespace());
        let (mut cli, matches) = Cli::parse_with_matches(words).unwrap();
        fill_from(path, &mut cli.global, &matches)?;
        Ok(cli.global)
    }

    fn run(path: &Path, line: &str) -> (String, Result<(), ToolError>) {
        let (command, context, printed) = prepare(line);
        let super::super::args::Command::Profile(command) = command else { panic!("{line}") };
        let result = run_with_file(path, command, &context);
        (printed.text(), result)
    }

    #[test]
    fn profile_fills_unset_flags() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config/boomerang/profiles.toml");
        let add = "profile add prod --addr a:1,b:2 --client orders --password secret --ca ca.pem";
        run(&path, add).1.unwrap();
        run(&path, "profile add keyed --addr c:3 --token key --tls").1.unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        let global = resolve_flags(&path, "task list").unwrap();
        assert_eq!(
            global.addr,
            ["127.0.0.1:9973"],
            "no profile should apply until one is selected"
        );
        let global = resolve_flags(&path, "task list --profile prod").unwrap();
        assert_eq!(
            (global.addr, global.client.as_str(), &*global.password),
            (vec!["a:1".into(), "b:2".into()], "orders", "secret")
        );
        assert!(global.ca.unwrap().is_absolute());
        let global =
            resolve_flags(&path, "task list --profile prod --addr d:4 --client admin").unwrap();
        assert_eq!(
            (global.addr, &*global.password),
            (vec!["d:4".to_owned()], ""),
            "the profile's password should not be used for another client"
        );
        run(&path, "profile use keyed").1.unwrap();
        let global = resolve_flags(&path, "task list").unwrap();
        assert_eq!((global.token.as_deref(), global.tls, global.ca), (Some("key"), true, None));
        let (printed, result) = run(&path, "profile list");
        result.unwrap();
        assert!(
            printed.contains("keyed  c:3  admin  API key  TLS  default")
                && !printed.contains("secret"),
            "{printed}"
        );
        run(&path, "profile remove keyed").1.unwrap();
        assert_eq!(resolve_flags(&path, "task list").unwrap().token, None);
        for line in ["profile remove keyed", "profile use keyed"] {
            assert!(
                run(&path, line).1.unwrap_err().to_string().contains("unknown profile 'keyed'"),
                "{line}"
            );
        }
        assert!(
            resolve_flags(&path, "task list --profile none")
                .unwrap_err()
                .to_string()
                .contains("unknown profile 'none'")
        );
    }

    #[test]
    fn world_readable_or_invalid_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("profiles.toml");
        run(&path, "profile add a --password p").1.unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(resolve_flags(&path, "task list").unwrap_err().to_string().contains("chmod 600"));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        std::fs::write(&path, "default = 3").unwrap();
        assert!(
            resolve_flags(&path, "task list").unwrap_err().to_string().contains("profiles.toml: ")
        );
    }
}

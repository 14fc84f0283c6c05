//! Command-line flags for the web panel and its OIDC login.

use std::borrow::Cow;
use std::path::PathBuf;

use boomerang_base::flags::{InvalidFlag, OrDefault, invalid_flag, non_empty};
use boomerang_service::auth::jwt::TokenSettings;
use boomerang_service::login::oidc::{OidcSettings, safe_url};
use clap::builder::{PossibleValuesParser, StringValueParser};
use url::Url;

#[derive(Debug, Clone, clap::Parser)]
#[command(next_help_heading = "Panel")]
pub struct PanelFlags {
    /// Serve the panel at / and accept cookie logins
    #[arg(long, value_name = "on|off", env = "BOOMERANG_PANEL")]
    #[arg(default_value = "on", value_parser = OrDefault(PossibleValuesParser::new(["on", "off"])))]
    pub panel: String,
    /// Serve the panel from this directory instead of the built-in files. Files are reread on each
    /// request, for panel development
    #[arg(long, value_name = "DIR", env = "BOOMERANG_PANEL_DIR")]
    pub panel_dir: Option<PathBuf>,
    /// Public URL of the panel, including any path prefix added by a proxy. If it uses https,
    /// cookies are sent only over TLS
    #[arg(long, value_name = "URL", env = "BOOMERANG_PANEL_URL")]
    pub panel_url: Option<String>,
    /// OpenID Connect client ID under which this cluster is registered with --jwt-issuer. Enables
    /// OIDC login. The redirect URI is v1/login/oidc/callback under --panel-url
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_OIDC_CLIENT_ID")]
    pub oidc_client_id: Option<String>,
    /// Client secret for --oidc-client-id. Omit it for a public client
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_OIDC_CLIENT_SECRET", hide_env_values = true)]
    pub oidc_client_secret: Option<String>,
    /// Space-separated scopes to request in addition to openid
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_OIDC_SCOPES")]
    #[arg(default_value = "profile", value_parser = OrDefault(StringValueParser::new()))]
    pub oidc_scopes: String,
}

/// Paths within `web/dist` and their contents. A file ending in `.gz` is served at its path without
/// that suffix.
pub type EmbeddedFiles = Vec<(String, Cow<'static, [u8]>)>;

#[derive(Debug, Clone, Default)]
pub struct PanelSettings {
    pub is_off: bool,
    pub files: EmbeddedFiles,
    pub dir: Option<PathBuf>,
    /// The panel's public URL, with a trailing slash.
    pub url: Option<Url>,
    pub oidc: Option<OidcSettings>,
}

impl PanelFlags {
    pub fn check(self, tokens: Option<&TokenSettings>) -> Result<PanelSettings, InvalidFlag> {
        let is_off = self.panel == "off";
        if let Some(dir) = self.panel_dir.as_ref().filter(|dir| !dir.is_dir()) {
            return Err(invalid_flag(
                "--panel-dir",
                format!("{} is not a directory", dir.display()),
            ));
        }
        let url = non_empty(self.panel_url).as_deref().map(panel_url).transpose()?;
        let oidc = match (non_empty(self.oidc_client_id), tokens.map(|tokens| &tokens.claims), &url)
        {
            (None, ..) => None,
            (Some(client_id), Some(tokens), Some(url)) if safe_url(&tokens.issuer).is_some() => {
                Some(OidcSettings {
                    issuer: tokens.issuer.clone(),
                    client_id,
                    client_secret: non_empty(self.oidc_client_secret),
                    scopes: format!("openid {}", self.oidc_scopes),
                    redirect_uri: format!("{url}v1/login/oidc/callback"),
                })
            }
            _ => {
                return Err(invalid_flag(
                    "--oidc-client-id",
                    "requires --panel-url and a --jwt-issuer that starts with https://",
                ));
            }
        };
        Ok(PanelSettings { is_off, files: Vec::new(), dir: self.panel_dir, url, oidc })
    }
}

fn panel_url(text: &str) -> Result<Url, InvalidFlag> {
    let url = Url::parse(&format!("{}/", text.trim_end_matches('/'))).ok();
    let url = url
        .filter(|url| matches!(url.scheme(), "http" | "https") && !text.contains(['?', '#', '@']));
    url.ok_or_else(|| {
        invalid_flag(
            "--panel-url",
            "must be a URL like 'https://ops.example/boomerang', without credentials, '?' or '#'",
        )
    })
}

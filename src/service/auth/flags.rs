//! Flags for JWT authentication.

use std::collections::HashMap;

use boomerang_base::flags::{InvalidFlag, OrDefault, invalid_flag, millis, non_empty, split_list};
use boomerang_core::ScopedRole;
use clap::builder::StringValueParser;

use super::jwt::{ClaimRules, TokenSettings};

#[derive(Debug, Clone, clap::Parser)]
#[command(next_help_heading = "JWT authentication")]
pub struct TokenFlags {
    /// Keys that verify JSON Web Tokens: the https:// URL of the issuer's key set (JWKS), or a file
    /// with a key set or PEM public keys. Lets clients authenticate with a token instead of a
    /// password. Changed keys are reloaded automatically
    #[arg(long, value_name = "URL|FILE", env = "BOOMERANG_JWT_KEYS")]
    pub jwt_keys: Option<String>,
    /// Trusted issuer. Must match the token's `iss` claim exactly
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_JWT_ISSUER")]
    pub jwt_issuer: Option<String>,
    /// Required audience. Tokens whose `aud` claim does not contain it are rejected
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_JWT_AUDIENCE")]
    pub jwt_audience: Option<String>,
    /// Allowed clock skew between the issuer and this node, at most 60s
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_JWT_LEEWAY")]
    #[arg(default_value = "30s", value_parser = OrDefault(millis("0s", "60s")))]
    pub jwt_leeway: u64,
    /// Claim that names the client. A user who can choose its value can impersonate any client
    #[arg(long, value_name = "CLAIM", env = "BOOMERANG_JWT_CLIENT_CLAIM")]
    #[arg(default_value = "sub", value_parser = OrDefault(StringValueParser::new()))]
    pub jwt_client_claim: String,
    /// Claim with the client's roles, such as realm_access.roles: viewer, operator, producer,
    /// worker or admin. A role applies to the namespace 'default' unless followed by @NAMESPACE or
    /// @*
    #[arg(long, value_name = "CLAIM", env = "BOOMERANG_JWT_ROLES_CLAIM")]
    #[arg(default_value = "roles", value_parser = OrDefault(StringValueParser::new()))]
    pub jwt_roles_claim: String,
    /// Maps custom values of the roles claim to roles, for example
    /// sre=operator@*,sales=viewer@shop. A mapping overrides a built-in role of the same name
    #[arg(long, value_name = "VALUE=ROLE[@NAMESPACE],...", env = "BOOMERANG_JWT_ROLE_MAP")]
    pub jwt_role_map: Option<String>,
}

impl TokenFlags {
    /// Validates the flags. Returns `None` if JWT authentication is disabled.
    pub fn check(self) -> Result<Option<TokenSettings>, InvalidFlag> {
        let (keys, issuer, audience) = match (
            non_empty(self.jwt_keys),
            non_empty(self.jwt_issuer),
            non_empty(self.jwt_audience),
        ) {
            (Some(keys), Some(issuer), Some(audience)) => (keys, issuer, audience),
            (None, None, None) => return Ok(None),
            _ => {
                let reason =
                    "must be set together, because the issuer also signs tokens for other services";
                return Err(invalid_flag("--jwt-keys, --jwt-issuer, --jwt-audience", reason));
            }
        };
        let roles = parse_role_map(&self.jwt_role_map.unwrap_or_default())
            .map_err(|reason| invalid_flag("--jwt-role-map", reason))?;
        Ok(Some(TokenSettings {
            keys: keys.parse().map_err(|reason: String| invalid_flag("--jwt-keys", reason))?,
            claims: ClaimRules {
                issuer,
                audience,
                leeway_ms: self.jwt_leeway,
                client_claim: self.jwt_client_claim,
                roles_claim: self.jwt_roles_claim,
                roles,
            },
        }))
    }
}

/// Parses `--jwt-role-map`. A claim value that is listed several times maps to several roles.
fn parse_role_map(text: &str) -> Result<HashMap<String, Vec<ScopedRole>>, String> {
    let mut roles: HashMap<String, Vec<ScopedRole>> = HashMap::new();
    for pair in split_list(text) {
        let (value, role) = pair
            .rsplit_once('=')
            .ok_or_else(|| format!("'{pair}' must have the form VALUE=ROLE[@NAMESPACE]"))?;
        let role = role.parse().map_err(|error| format!("'{pair}': {error}"))?;
        roles.entry(value.to_owned()).or_default().push(role);
    }
    Ok(roles)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn mapped_roles(text: &str, value: &str) -> Vec<String> {
        parse_role_map(text)
            .unwrap()
            .remove(value)
            .unwrap_or_default()
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn role_map_assigns_roles_to_claim_values() {
        let text = "sre=operator@*, sales=viewer@shop,sre=viewer,ou=sre=admin,";
        assert_eq!(mapped_roles(text, "sre"), ["operator@*", "viewer"]);
        assert_eq!(mapped_roles(text, "sales"), ["viewer@shop"]);
        assert_eq!(mapped_roles(text, "ou=sre"), ["admin"]);
        assert!(parse_role_map("").unwrap().is_empty());
    }

    #[test]
    fn jwt_needs_keys_and_uses_defaults_for_empty_flags() {
        let with_keys = |keys: &str| TokenFlags {
            jwt_keys: Some(keys.into()),
            jwt_issuer: Some("https://issuer.test".into()),
            jwt_audience: Some("boomerang".into()),
            ..TokenFlags::parse_from(["test", "--jwt-roles-claim=", "--jwt-leeway="])
        };
        let rules = with_keys("keys.json").check().unwrap().unwrap().claims;
        assert_eq!((rules.client_claim.as_str(), rules.roles_claim.as_str()), ("sub", "roles"));
        assert_eq!(rules.leeway_ms, 30_000);
        assert!(TokenFlags::parse_from(["test"]).check().unwrap().is_none());
        assert!(
            with_keys("").check().is_err(),
            "issuer and audience without keys should be rejected"
        );
    }
}

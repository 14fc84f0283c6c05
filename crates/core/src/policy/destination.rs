//! Named destinations: endpoints that callbacks refer to by name. This module validates such a
//! reference, and combines it with the stored destination into the callback for one attempt.

use serde::{Deserialize, Serialize};

use super::broker::check_headers;
use crate::name::{is_name, name};
use crate::{BrokerUrl, Callback, CallbackOptions, ClientId, Invalid, Protocol};

const NAME_BYTES_MAX: usize = 64;
/// How many layers of percent-encoding a path may have.
const ENCODINGS_MAX: usize = 3;
const URL_PREFIX: &str = "destination://";
/// Appended to a stored dead-letter URL that has [`DestinationUser::Administrator`]. A client
/// cannot send it, because `#` is not valid in a destination's name or path.
const ADMINISTRATOR_SUFFIX: &str = "#administrator";

name!(
    /// Name of a destination within its namespace. Has 1 to 64 letters, digits and `-_.`, and
    /// starts with a letter, a digit or `_`, so it is safe to use in a path.
    DestinationName,
    check_name
);

fn check_name(text: &str) -> Result<(), Invalid> {
    if text.len() <= NAME_BYTES_MAX && is_name(text, "-.") {
        return Ok(());
    }
    Err(Invalid::new(
        "destination",
        format!(
            "the name must be 1 to {NAME_BYTES_MAX} letters, digits and '-_.', and begin with a \
             letter, a digit or '_'"
        ),
    ))
}

/// Whose permission a callback needs to use its destination, if not that of the task's owner. Set
/// only by the server. Stored by position: add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DestinationUser {
    /// An administrator set the callback, so it needs no permission. This is recorded because the
    /// roles of a JWT are unknown at delivery time.
    Administrator,
    /// The author of the workflow whose step has the callback.
    Client(ClientId),
}

impl Callback {
    /// The destination that this callback refers to, if any.
    pub fn destination(&self) -> Option<DestinationName> {
        (self.protocol == Protocol::Destination)
            .then(|| DestinationName(split_endpoint(self.endpoint.as_str()).0.to_owned()))
    }

    /// Does nothing unless the callback refers to a destination.
    pub fn set_destination_user(&mut self, user: &DestinationUser) {
        if self.protocol == Protocol::Destination {
            self.options.destination_user = Some(Box::new(user.clone()));
        }
    }

    /// Combines this reference to a destination with `base`, the destination's own callback. The
    /// reference can override the method and timeout, and add a path and headers.
    pub fn resolve(&self, base: &Callback) -> Result<Callback, Invalid> {
        let (name, suffix) = split_endpoint(self.endpoint.as_str());
        let overrides = &self.options;
        let timeout_ms = overrides.timeout_ms.or(base.options.timeout_ms);
        let mut resolved = base.clone();
        resolved.options.timeout_ms = timeout_ms;
        if base.protocol.is_broker() {
            let invalid = |reason: String| {
                Invalid::without_field(format!(
                    "destination '{name}' uses {}: {reason}",
                    base.protocol
                ))
            };
            if overrides.method.is_some() {
                return Err(invalid("method cannot be set".to_owned()));
            }
            check_headers(base.protocol, &overrides.headers)
                .map_err(|error| invalid(format!("headers: {}", error.reason)))?;
            let key = base.endpoint.as_str().parse::<BrokerUrl>()?.key_of(suffix);
            resolved.options.broker.get_or_insert_default().key = key.map_err(invalid)?;
            resolved.options.headers = base.options.headers.with_additions(&overrides.headers);
            return Ok(resolved);
        }
        if base.protocol != Protocol::Http {
            if !suffix.is_empty() || overrides.method.is_some() || !overrides.headers.is_empty() {
                return Err(Invalid::without_field(format!(
                    "destination '{name}' uses {}, so path, method and headers cannot be set",
                    base.protocol
                )));
            }
            return Ok(resolved);
        }
        let (base_url, base_query) = split_query(base.endpoint.as_str());
        let (path, query) = split_query(suffix);
        // Merging the queries would let a repeated parameter override the destination's.
        if !base_query.is_empty() && !query.is_empty() {
            return Err(Invalid::without_field(format!(
                "the URL of destination '{name}' has a query, so path cannot have one"
            )));
        }
        let base_url = if path.is_empty() { base_url } else { base_url.trim_end_matches('/') };
        let url = format!("{base_url}{path}{base_query}{query}");
        let options = CallbackOptions {
            method: overrides.method.or(base.options.method),
            headers: base.options.headers.with_additions(&overrides.headers),
            ..resolved.options
        };
        Ok(Callback { options, ..Callback::new(Protocol::Http, &url)? })
    }

    /// Parses a stored dead-letter URL. Returns `None` if it is not a supported URL.
    pub fn from_dead_letter(stored: &str) -> Option<Self> {
        let url = Self::dead_letter_url(stored);
        let mut callback = Self::from_url(url)?.ok()?;
        let has_administrator_suffix = url.len() < stored.len();
        if has_administrator_suffix {
            callback.set_destination_user(&DestinationUser::Administrator);
        }
        Some(callback)
    }

    /// A stored dead-letter URL, as the client gave it.
    pub fn dead_letter_url(stored: &str) -> &str {
        let url = stored.strip_suffix(ADMINISTRATOR_SUFFIX);
        url.filter(|url| Self::is_destination_url(url)).unwrap_or(stored)
    }

    /// Gives a dead-letter URL [`DestinationUser::Administrator`]. Does nothing unless it
    /// refers to a named destination.
    pub fn set_dead_letter_administrator(stored: &mut String) {
        if Self::is_destination_url(stored) && !stored.ends_with(ADMINISTRATOR_SUFFIX) {
            stored.push_str(ADMINISTRATOR_SUFFIX);
        }
    }

    /// Whether `url` starts with `destination://`.
    pub fn is_destination_url(url: &str) -> bool {
        url.starts_with(URL_PREFIX)
    }
}

/// Checks a destination's name, and that the path after it cannot leave the destination's URL.
pub(crate) fn check_endpoint(endpoint: &str) -> Result<(), Invalid> {
    let reject = |reason: &str| Err(Invalid::new("callback.path", reason));
    let (name, suffix) = split_endpoint(endpoint);
    check_name(name)?;
    if !suffix.is_ascii() || suffix.contains(['#', '\\']) {
        return reject("must be ASCII without '#' or '\\'; percent-encode other characters");
    }
    let (path, _) = split_query(suffix);
    if path.contains("//") {
        return reject("must not contain '//'");
    }
    let has_invalid_escape = path.split('%').skip(1).any(|rest| !starts_with_hex_pair(rest));
    // A proxy and the server behind it may each decode the path. Reject a path that would still
    // change after `ENCODINGS_MAX` decodings.
    let decoded = (0..ENCODINGS_MAX).try_fold(path.to_owned(), |path, _| percent_decode(&path));
    let decoded = decoded.filter(|decoded| percent_decode(decoded).as_ref() == Some(decoded));
    let Some(decoded) = decoded.filter(|_| !has_invalid_escape) else {
        return reject("is not valid percent-encoded UTF-8");
    };
    if decoded.contains(|c: char| c.is_control() || c == '\\') {
        return reject("must not contain an encoded control character or '\\'");
    }
    // Some servers ignore a segment's parameters, as in `..;x`, or its trailing spaces.
    let is_dots = |segment: &str| {
        let segment = segment.split([';', '?', '#']).next().unwrap_or_default();
        segment.contains('.') && segment.chars().all(|c| c == '.' || c.is_whitespace())
    };
    if decoded.split('/').any(is_dots) {
        return reject("must not contain '.' or '..' segments, even if they are percent-encoded");
    }
    Ok(())
}

fn starts_with_hex_pair(text: &str) -> bool {
    text.get(..2).is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Returns `None` if the result is not UTF-8.
pub(crate) fn percent_decode(text: &str) -> Option<String> {
    String::from_utf8(percent_decode_bytes(text)).ok()
}

/// Keeps any `%` that starts no escape.
pub(crate) fn percent_decode_bytes(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(text).collect()
}

/// Splits `text` before its `?`, if it has one.
fn split_query(text: &str) -> (&str, &str) {
    text.split_at(text.find('?').unwrap_or(text.len()))
}

/// Splits an endpoint such as `crm/orders/17` into the destination's name and the path.
fn split_endpoint(endpoint: &str) -> (&str, &str) {
    endpoint.split_at(endpoint.find(['/', '?']).unwrap_or(endpoint.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HttpHeaders, HttpMethod, Secret};

    fn callback(url: &str) -> Callback {
        Callback::from_url(url).unwrap().unwrap()
    }

    #[test]
    fn path_cannot_leave_the_base_url() {
        for endpoint in [
            "crm/../admin",
            "crm/a/.",
            "crm/%2e%2E/admin",
            "crm/.%2e%2fadmin",
            "crm/%252e%252e/admin",
            "crm/%2525252e%2525252e/admin",
            "crm/..;x/admin",
            "crm/..%20/admin",
            "crm/..%3f",
            "crm/%c0%ae%c0%ae/admin",
            "crm/%u002e%u002e/admin",
            "crm/\u{ff0e}\u{ff0e}/admin",
            "crm/a%00",
            "crm//evil.example",
            "crm/a\\..\\b",
            "crm/a%5cb",
            "crm@evil.example",
            "crm:80",
            "crm#administrator",
            "crm/a?b#administrator",
            "..",
            "/a",
        ] {
            assert!(Callback::new(Protocol::Destination, endpoint).is_err(), "{endpoint}");
        }
    }

    #[test]
    fn path_is_appended_to_the_base_url() {
        for (base, suffix, expected) in [
            ("http://h/hooks/", "", Some("http://h/hooks/")),
            ("http://h/hooks/", "/orders/17", Some("http://h/hooks/orders/17")),
            ("http://h", "/@evil.example", Some("http://h/@evil.example")),
            ("http://h", "?next=//a/../b", Some("http://h?next=//a/../b")),
            ("http://h/a?v=2", "/v1.2/b%2Fc/100%25", Some("http://h/a/v1.2/b%2Fc/100%25?v=2")),
            ("http://h/a?tenant=1", "?tenant=2", None),
            ("tcp://h:1", "", Some("h:1")),
            ("tcp://h:1", "/a", None),
        ] {
            let reference = callback(&format!("destination://crm{suffix}"));
            assert_eq!(reference.destination().unwrap().as_str(), "crm");
            let resolved = reference.resolve(&callback(base)).ok();
            let endpoint = resolved.as_ref().map(|callback| callback.endpoint.as_str());
            assert_eq!(endpoint, expected, "{base} {suffix}");
        }
    }

    #[test]
    fn reference_cannot_override_or_leak_credentials() {
        let headers = |pairs: &[(&str, &str)]| HttpHeaders::new(pairs.iter().copied()).unwrap();
        let none = CallbackOptions::default;
        let secret = Secret::new("s").ok();
        let base = CallbackOptions {
            secret: secret.clone(),
            timeout_ms: Some(5),
            method: Some(HttpMethod::Put),
            headers: headers(&[("X-Key", "base")]),
            ..none()
        };
        let own = CallbackOptions {
            method: Some(HttpMethod::Delete),
            headers: headers(&[("X-Key", "own"), ("X_Key", "own"), ("X-Order", "17")]),
            ..none()
        };
        let reference = |options| callback("destination://crm").with_options(options);
        let destination = callback("http://h").with_options(base.clone()).unwrap();
        let expected = CallbackOptions {
            method: Some(HttpMethod::Delete),
            headers: headers(&[("X-Key", "base"), ("X-Order", "17")]),
            ..base
        };
        assert_eq!(reference(own).unwrap().resolve(&destination).unwrap().options, expected);
        for options in [
            CallbackOptions { secret, ..none() },
            CallbackOptions { follow_redirects: true, ..none() },
            CallbackOptions { headers: headers(&[("X-Original-URL", "/admin")]), ..none() },
        ] {
            assert!(reference(options.clone()).is_err(), "{options:?}");
        }
    }

    #[test]
    fn dead_letter_url_records_an_administrator() {
        let user =
            |stored: &str| Callback::from_dead_letter(stored).unwrap().options.destination_user;
        let mut stored = "destination://crm/dead".to_owned();
        assert_eq!(user(&stored), None);
        Callback::set_dead_letter_administrator(&mut stored);
        assert_eq!(user(&stored), Some(Box::new(DestinationUser::Administrator)));
        assert_eq!(Callback::dead_letter_url(&stored), "destination://crm/dead");
    }
}

//! The request method and additional headers of an HTTP callback.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::headers::{is_header_value, is_token};
use crate::{Invalid, Secret};

const HEADERS_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 128;
/// Total size of all names and values. Common servers accept 8 KiB of headers, and Boomerang adds
/// its own.
const BYTES_MAX: usize = 4_096;
/// Headers that control the connection or the framing, or that Boomerang sets. A trailing `-` marks
/// a prefix.
const RESERVED: [&str; 16] = [
    "connection",
    "content-length",
    "content-type",
    "expect",
    "host",
    "http2-settings",
    "keep-alive",
    "proxy-",
    "te",
    "traceparent",
    "tracestate",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "webhook-",
    "x-boomerang-",
];
/// Headers that some servers use in place of the request's host or path.
const ROUTING: [&str; 4] = ["forwarded", "x-forwarded-", "x-original-", "x-rewrite-url"];

/// The method of an HTTP callback. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants are the standard methods")]
pub enum HttpMethod {
    #[default]
    Post,
    Put,
    Patch,
    Delete,
    Get,
}

impl HttpMethod {
    const ALL: [Self; 5] = [Self::Post, Self::Put, Self::Patch, Self::Delete, Self::Get];

    /// The name in uppercase.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Patch => "PATCH",
            Self::Delete => "DELETE",
            Self::Get => "GET",
        }
    }
}

/// Ignores case.
impl FromStr for HttpMethod {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let found = Self::ALL.into_iter().find(|method| method.as_str().eq_ignore_ascii_case(text));
        found.ok_or_else(|| {
            Invalid::new("callback.method", "must be POST, PUT, PATCH, DELETE or GET")
        })
    }
}

impl fmt::Display for HttpMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Additional request headers, with lowercase names. The values are secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HttpHeaders(Box<[(String, Secret)]>);

impl HttpHeaders {
    /// Accepts up to 16 headers and 4,096 bytes, and sorts them by name. An error never contains a
    /// value.
    pub fn new(
        headers: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
    ) -> Result<Self, Invalid> {
        let reject = |reason: String| Err(Invalid::new("callback.headers", reason));
        let mut sorted = BTreeMap::new();
        let mut bytes = 0;
        for (name, value) in headers {
            let name = name.as_ref();
            let value = value.as_ref();
            bytes += name.len() + value.len();
            if sorted.len() == HEADERS_MAX || bytes > BYTES_MAX {
                return reject(format!(
                    "the limit is {HEADERS_MAX} headers and {BYTES_MAX} bytes in total"
                ));
            }
            // The name is not quoted, because it may be a whole `Name: value` line.
            if name.len() > NAME_BYTES_MAX || !is_token(name) {
                return reject(format!(
                    "a name must be 1 to {NAME_BYTES_MAX} characters, such as letters, digits and \
                     '-', without spaces or ':'"
                ));
            }
            let name = name.to_ascii_lowercase();
            if name == "content-type" {
                return reject("'content-type' cannot be set; use content_type".to_owned());
            }
            if is_listed(&name, &RESERVED) {
                return reject(format!("'{name}' is reserved and cannot be set"));
            }
            if !is_header_value(value) {
                return reject(format!(
                    "the value of '{name}' must be printable ASCII without leading or trailing \
                     spaces"
                ));
            }
            let value = Secret::from_plaintext(value.to_owned());
            // A node would decrypt such a value, and send the result to the caller's receiver.
            if value.sealed_text().is_some() {
                return reject(format!(
                    "the value of '{name}' must not start with 'boomerang-sealed:'"
                ));
            }
            if sorted.insert(name.clone(), value).is_some() {
                return reject(format!("'{name}' is given twice"));
            }
        }
        Ok(Self(sorted.into_iter().collect()))
    }

    /// Whether there are no headers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The names and values. A value may be sealed.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Secret)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value))
    }

    /// The names, for display.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.iter().map(|(name, _)| name)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut Secret> {
        self.0.iter_mut().map(|(_, value)| value)
    }

    /// The first header that could direct a request to another host or path.
    pub(crate) fn routing_header(&self) -> Option<&str> {
        self.names().find(|name| is_listed(name, &ROUTING))
    }

    /// These headers, plus those of `others` whose names are not among them.
    pub(crate) fn with_additions(&self, others: &Self) -> Self {
        let is_new = |name: &str| !self.names().any(|own| canonical(own) == canonical(name));
        let additions = others.0.iter().filter(|(name, _)| is_new(name));
        Self(self.0.iter().chain(additions).cloned().collect())
    }
}

/// Replaces all punctuation with `-`. CGI-style servers do not distinguish `x_key` from `x-key`.
fn canonical(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric(), "-")
}

fn is_listed(name: &str, list: &[&str]) -> bool {
    let name = canonical(name);
    list.iter().any(|entry| name == *entry || entry.ends_with('-') && name.starts_with(*entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_names_are_normalized_and_values_redacted() {
        let headers = HttpHeaders::new([("X-Key", "hunter2"), ("Authorization", "")]).unwrap();
        assert_eq!(headers.names().collect::<Vec<_>>(), ["authorization", "x-key"]);
        assert!(!format!("{headers:?}").contains("hunter2"));
    }

    #[test]
    fn unsafe_headers_are_rejected_without_quoting_the_value() {
        let long = "hunter2".repeat(600);
        for (name, value, expected) in [
            ("Host", "hunter2", "reserved"),
            ("Transfer-Encoding", "hunter2", "reserved"),
            ("Proxy-Authorization", "hunter2", "reserved"),
            ("Webhook-Signature", "hunter2", "reserved"),
            ("X_Boomerang_Fence", "hunter2", "reserved"),
            ("traceparent", "hunter2", "reserved"),
            ("Content-Type", "hunter2", "use content_type"),
            ("X-Key: hunter2", "", "a name must be"),
            ("", "hunter2", "a name must be"),
            ("X-Key", "hunter2\r\nHost: h", "printable ASCII"),
            ("X-Key", "boomerang-sealed:hunter2", "must not start"),
            ("X-Key", long.as_str(), "the limit is"),
        ] {
            let error = HttpHeaders::new([(name, value)]).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{name}: {error}");
        }
        assert!(HttpHeaders::new([("A", "1"), ("a", "2")]).is_err());
        let numbered = |count: usize| HttpHeaders::new((0..count).map(|n| (format!("x-{n}"), "")));
        assert!(numbered(HEADERS_MAX).is_ok() && numbered(HEADERS_MAX + 1).is_err());
    }

    #[test]
    fn method_ignores_case_and_excludes_other_methods() {
        assert_eq!("patch".parse(), Ok(HttpMethod::Patch));
        assert!(["TRACE", "CONNECT", ""].iter().all(|text| text.parse::<HttpMethod>().is_err()));
    }
}

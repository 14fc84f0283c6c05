//! The parts of a callback's URL that can be secrets: the credentials, the path and the query.

use crate::Secret;

/// An address split around its user name and password. The address may also be `host:port`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UrlParts<'a> {
    /// Includes `://`. Empty if the address has no scheme.
    pub scheme: &'a str,
    /// The text before `@`.
    pub credentials: Option<&'a str>,
    /// Includes the port.
    pub host: &'a str,
    /// The path, query and fragment.
    pub rest: &'a str,
}

impl<'a> UrlParts<'a> {
    /// Accepts any text.
    pub fn new(address: &'a str) -> Self {
        let (scheme, rest) = address.split_at(address.find("://").map_or(0, |at| at + "://".len()));
        let (authority, rest) =
            rest.split_at(rest.find(['/', '\\', '?', '#']).unwrap_or(rest.len()));
        // The name of a queue or workflow can contain `@`.
        let is_name = matches!(scheme, "queue://" | "workflow://");
        match authority.rsplit_once('@').filter(|_| !is_name) {
            Some((credentials, host)) => {
                Self { scheme, credentials: Some(credentials), host, rest }
            }
            None => Self { scheme, credentials: None, host: authority, rest },
        }
    }

    /// The scheme, host and port. A failure may name no other part of a URL, because its message
    /// reaches logs, events and the history feed.
    pub fn origin(self) -> String {
        [self.scheme, self.host].concat()
    }

    /// The address without its user name and password.
    pub fn without_credentials(self) -> String {
        [self.scheme, self.host, self.rest].concat()
    }

    /// The address with other credentials.
    pub fn with_credentials(self, credentials: &str) -> String {
        [self.scheme, credentials, "@", self.host, self.rest].concat()
    }

    /// The credentials, if a node has encrypted them for storage.
    pub fn sealed_credentials(self) -> Option<&'a str> {
        self.credentials.filter(|text| text.starts_with(Secret::SEALED_PREFIX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_separated_from_the_origin() {
        for (address, credentials, origin) in [
            ("https://u:p@ss@h:1/a@b?c", Some("u:p@ss"), "https://h:1"),
            ("http://h\\a@b", None, "http://h"),
            ("http://[::1]#a@b", None, "http://[::1]"),
            ("h:1", None, "h:1"),
            ("queue://mail@eu", None, "queue://mail@eu"),
        ] {
            let parts = UrlParts::new(address);
            assert_eq!((parts.credentials, &*parts.origin()), (credentials, origin));
        }
    }
}

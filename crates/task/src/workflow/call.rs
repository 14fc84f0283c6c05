//! The callback of a step. Its host is fixed by the definition: the values of a run can only fill in path and query.

use serde::{Deserialize, Serialize};

use super::json::Kind;
use super::names::Names;
use super::reader::Reader;
use super::template::{Scope, Text};
use crate::{Callback, CallbackOptions, Invalid, Protocol, Secret};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Call {
    /// With the URL up to its first reference.
    fixed: Callback,
    /// The whole URL, if it has references.
    url: Option<Text>,
}

impl Call {
    pub fn read(
        given: &Reader<'_>,
        timeout_ms: Option<u64>,
        secret: Option<&Secret>,
        names: &mut Names<'_>,
    ) -> Result<Self, Invalid> {
        let mut options = CallbackOptions { timeout_ms, ..CallbackOptions::default() };
        let mut address = given.clone();
        if given.node.kind() == Kind::Object {
            let fields = given.fields()?;
            if let Some(clear) = fields.get("secret") {
                return Err(
                    clear.invalid("others can read a definition; say 'signed: true', and send the secret beside it")
                );
            }
            fields.only(&["url", "signed", "acknowledge", "http2", "follow_redirects"])?;
            let flag = |key| fields.or_default(key, Reader::boolean);
            if flag("signed")? {
                let none = || given.invalid("is signed, but no secret was sent with the definition");
                options.secret = Some(secret.ok_or_else(none)?.clone());
            }
            options.acknowledge = flag("acknowledge")?;
            options.http2 = flag("http2")?;
            options.follow_redirects = flag("follow_redirects")?;
            address = fields.need("url")?;
        }
        let url = names.text(&address)?;
        let unknown = || address.invalid("must begin with http://, https://, grpc://, tcp:// or udp://");
        let (scheme, rest) = url.start.split_once("://").ok_or_else(unknown)?;
        let is_http = matches!(scheme, "http" | "https");
        if !(is_http || matches!(scheme, "grpc" | "tcp" | "udp")) {
            return Err(unknown());
        }
        if !(url.is_fixed() || is_http && rest.contains(['/', '?'])) {
            return Err(address.invalid("references can stand only in the path and query of an HTTP URL"));
        }
        if rest.split(['/', '?', '#']).next().is_some_and(|authority| authority.contains('@')) {
            return Err(address.invalid("cannot contain credentials, because others can read a definition"));
        }
        let parse = |url: &str| {
            let callback = Callback::from_url(url).ok_or_else(unknown)?;
            callback.and_then(|callback| callback.with(options.clone())).map_err(|why| given.invalid(why))
        };
        if !url.is_fixed() {
            parse(&url.rest.iter().fold(url.start.clone(), |all, (_, behind)| all + behind))?;
        }
        Ok(Self { fixed: parse(&url.start)?, url: (!url.is_fixed()).then_some(url) })
    }

    pub fn render(&self, scope: &Scope) -> Result<Callback, Invalid> {
        let Some(url) = &self.url else { return Ok(self.fixed.clone()) };
        Callback::new(Protocol::Http, &url.render_url(scope)?)?.with(self.fixed.options.clone())
    }
}

//! The callback of a step. The host or destination must be a literal in the definition. Values
//! from a run can appear only in the URL's path and query.

use boomerang_core::{Callback, CallbackOptions, DestinationName, HttpMethod, Invalid, Secret};
use serde::{Deserialize, Serialize};

use crate::json::Kind;
use crate::reader::{Fields, Reader};
use crate::resolver::Resolver;
use crate::template::{Scope, Text};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CallbackTemplate {
    /// The callback, with its URL truncated at the first reference.
    pub fixed: Callback,
    /// The full URL template, if it has references.
    url: Option<Text>,
}

impl CallbackTemplate {
    pub fn read(
        reader: &Reader<'_>,
        timeout_ms: Option<u64>,
        secret: Option<&Secret>,
        resolver: &mut Resolver<'_>,
    ) -> Result<Self, Invalid> {
        let mut options = CallbackOptions { timeout_ms, ..CallbackOptions::default() };
        let mut address = reader.clone();
        let mut destination_url = None;
        if reader.node.kind() == Kind::Object {
            let fields = reader.fields()?;
            if let Some(inline_secret) = fields.get("secret") {
                return Err(inline_secret.invalid(
                    "other clients can read the definition; set 'signed: true' and send the \
                     secret separately",
                ));
            }
            if let Some(headers) = fields.get("headers") {
                return Err(headers.invalid(
                    "other clients can read the definition; store the headers in a destination, \
                     and set 'destination' instead of 'url'",
                ));
            }
            if fields.has("destination") {
                fields.allow_only(&["destination", "path", "method"])?;
                destination_url = Some(read_destination(&fields, resolver)?);
            } else {
                fields.allow_only(&[
                    "url",
                    "destination",
                    "method",
                    "signed",
                    "acknowledge",
                    "http2",
                    "follow_redirects",
                ])?;
                address = fields.require("url")?;
            }
            options.method = fields.read("method", |method| {
                let parsed = method.literal()?.parse::<HttpMethod>();
                parsed.map_err(|_| method.invalid("must be POST, PUT, PATCH, DELETE or GET"))
            })?;
            let flag = |key| fields.or_default(key, Reader::boolean);
            if flag("signed")? {
                let missing_secret =
                    || reader.invalid("is signed, but no secret was sent with the definition");
                options.secret = Some(secret.ok_or_else(missing_secret)?.clone());
            }
            options.acknowledge = flag("acknowledge")?;
            options.http2 = flag("http2")?;
            options.follow_redirects = flag("follow_redirects")?;
        }
        let url = destination_url.map_or_else(|| resolver.text(&address), Ok)?;
        let unknown_scheme = || {
            address.invalid(
                "must begin with http://, https://, grpc://, tcp://, udp:// or destination://",
            )
        };
        let (scheme, rest) = url.start.split_once("://").ok_or_else(unknown_scheme)?;
        let has_path = matches!(scheme, "http" | "https" | "destination");
        if boomerang_core::BrokerUrl::protocol_of(&url.start).is_some() {
            return Err(address.invalid(boomerang_core::BrokerUrl::NEEDS_DESTINATION));
        }
        if !(has_path || matches!(scheme, "grpc" | "tcp" | "udp")) {
            return Err(unknown_scheme());
        }
        if !(url.is_fixed() || has_path && rest.contains(['/', '?'])) {
            return Err(
                address.invalid("references are allowed only in the path and query of an HTTP URL")
            );
        }
        if rest.split(['/', '?', '#']).next().is_some_and(|authority| authority.contains('@')) {
            return Err(address.invalid(
                "cannot contain credentials, because other clients can read the definition",
            ));
        }
        let parse = |url: &str| {
            let callback = Callback::from_url(url).ok_or_else(unknown_scheme)?;
            callback
                .and_then(|callback| callback.with_options(options.clone()))
                .map_err(|error| reader.invalid(error))
        };
        if !url.is_fixed() {
            // Validate the literal text after the references too.
            parse(&url.rest.iter().fold(url.start.clone(), |all, (_, suffix)| all + "x" + suffix))?;
        }
        Ok(Self { fixed: parse(&url.start)?, url: (!url.is_fixed()).then_some(url) })
    }

    pub fn render(&self, scope: &Scope) -> Result<Callback, Invalid> {
        let Some(url) = &self.url else { return Ok(self.fixed.clone()) };
        Callback::new(self.fixed.protocol, &url.render_url(scope)?)?
            .with_options(self.fixed.options.clone())
    }
}

/// Builds the `destination://` URL from the fields `destination` and `path`.
fn read_destination(fields: &Fields<'_>, resolver: &mut Resolver<'_>) -> Result<Text, Invalid> {
    let reader = fields.require("destination")?;
    let name: DestinationName =
        reader.literal()?.parse().map_err(|error: Invalid| reader.invalid(error))?;
    let mut url = Text::default();
    if let Some(path) = fields.get("path") {
        url = resolver.text(&path)?;
        if !url.start.starts_with(['/', '?']) {
            return Err(path.invalid("must begin with '/' or '?'"));
        }
    }
    url.start.insert_str(0, &format!("destination://{name}"));
    Ok(url)
}

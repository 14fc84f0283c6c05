//! Login cookies, and the same-origin check for requests that use them.

use axum::http::HeaderName;
use axum::http::header::{COOKIE, SET_COOKIE};
use axum::http::request::Parts;
use boomerang_service::Service;
use boomerang_service::login::logins::SignedCookie;
use boomerang_service::problem::Problem;
use cookie::time::Duration;
use cookie::{Cookie, SameSite};

use crate::headers::{header_text, target_host};
use crate::rest::Rest;

/// The cookies of one request.
pub(crate) struct CookieJar<'a> {
    service: &'a Service,
    parts: &'a Parts,
    /// Whether browsers connect over TLS, either to this node or to a proxy in front of it.
    is_secure: bool,
}

impl<'a> CookieJar<'a> {
    pub fn new(rest: &'a Rest, scheme: &str, parts: &'a Parts) -> Self {
        let is_secure =
            scheme == "https" || rest.panel.url.as_ref().is_some_and(|url| url.scheme() == "https");
        Self { service: &rest.service, parts, is_secure }
    }

    /// Returns the cookie name. The `__Host-` prefix stops sibling domains from setting the cookie,
    /// and the cluster name keeps apart the cookies of clusters that share a host.
    fn name<T: SignedCookie>(&self) -> String {
        let cluster = self
            .service
            .router()
            .cluster()
            .network()
            .cluster()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        format!("{}{cluster}-{}", if self.is_secure { "__Host-" } else { "" }, T::KIND)
    }

    /// Returns `None` if the cookie is missing, forged or expired.
    pub fn get<T: SignedCookie>(&self) -> Result<Option<T>, Problem> {
        let name = self.name::<T>();
        // Escape non-ASCII bytes, which other cookies may contain. The parser trims Unicode spaces,
        // so a sibling domain could otherwise plant a `__Host-` cookie by putting such a space
        // before the name.
        let headers = self.parts.headers.get_all(COOKIE).into_iter();
        let cookies = headers
            .flat_map(|header| Cookie::split_parse(header.as_bytes().escape_ascii().to_string()));
        let found = cookies.flatten().find(|cookie| cookie.name() == name);
        found.map_or(Ok(None), |cookie| T::verify(self.service.login(), cookie.value()))
    }

    pub fn set<T: SignedCookie>(&self, value: &T) -> Result<(HeaderName, String), Problem> {
        let seconds = value.expires_ms().saturating_sub(self.service.real_ms()).div_ceil(1_000);
        Ok(self.header::<T>(&value.sign(self.service.login())?, seconds))
    }

    pub fn remove<T: SignedCookie>(&self) -> (HeaderName, String) {
        self.header::<T>("", 0)
    }

    fn header<T: SignedCookie>(&self, value: &str, seconds: u64) -> (HeaderName, String) {
        let is_secure = self.is_secure
            || header_text(&self.parts.headers, "origin")
                .is_some_and(|origin| origin.starts_with("https://"));
        let max_age = Duration::seconds(seconds.try_into().unwrap_or(i64::MAX));
        let cookie = Cookie::build((self.name::<T>(), value)).path("/").max_age(max_age);
        (SET_COOKIE, cookie.http_only(true).same_site(SameSite::Lax).secure(is_secure).to_string())
    }
}

/// CSRF protection. Rejects requests from any other origin, including sibling domains and those in
/// `--cors-origins`. Also rejects state-changing requests that do not identify their origin.
pub(crate) fn check_same_origin(rest: &Rest, parts: &Parts) -> Result<(), Problem> {
    let headers = &parts.headers;
    let host = target_host(&parts.uri, headers);
    let is_same_origin =
        match (header_text(headers, "sec-fetch-site"), header_text(headers, "origin")) {
            (Some("same-origin"), _) => true,
            (Some("none") | None, None) => parts.method.is_safe(),
            (Some(_), _) => false,
            (None, Some(origin)) => match &rest.panel.url {
                Some(url) => url.origin().ascii_serialization() == origin,
                None => origin
                    .split_once("://")
                    .is_some_and(|(_, origin_host)| Some(origin_host) == host),
            },
        };
    let message = "cookie login requires an Origin header that matches the panel; behind a proxy, \
                   set --panel-url";
    if is_same_origin { Ok(()) } else { Err(Problem::unauthorized(message)) }
}

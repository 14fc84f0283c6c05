//! The cookies of logins, and which requests may use them.

use axum::http::HeaderName;
use axum::http::header::{COOKIE, SET_COOKIE};
use axum::http::request::Parts;
use boomerang_service::Service;
use boomerang_service::login::logins::Signed;
use boomerang_service::problem::Problem;
use cookie::time::Duration;
use cookie::{Cookie, SameSite};

use crate::rest::Rest;

/// The cookies of one request.
pub(crate) struct Jar<'a> {
    service: &'a Service,
    parts: &'a Parts,
    /// Browsers come by TLS, to this node or to a proxy before it.
    is_secure: bool,
}

impl<'a> Jar<'a> {
    pub fn new(rest: &'a Rest, scheme: &str, parts: &'a Parts) -> Self {
        let is_secure = scheme == "https" || rest.panel.url.as_ref().is_some_and(|url| url.scheme() == "https");
        Self { service: &rest.service, parts, is_secure }
    }

    /// With `__Host-` no sibling domain can plant one. The name of the cluster keeps several on one host apart.
    fn name<T: Signed>(&self) -> String {
        let cluster = self
            .service
            .router()
            .cluster()
            .network()
            .cluster()
            .replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
        format!("{}{cluster}-{}", if self.is_secure { "__Host-" } else { "" }, T::KIND)
    }

    /// `None` if there is none, or it is forged or has expired.
    pub fn get<T: Signed>(&self) -> Result<Option<T>, Problem> {
        let name = self.name::<T>();
        // Escape non-ASCII bytes, which other cookies may contain. The parser trims Unicode spaces,
        // so a sibling domain could otherwise plant a `__Host-` cookie by prefixing one.
        let headers = self.parts.headers.get_all(COOKIE).into_iter();
        let cookies = headers.flat_map(|header| Cookie::split_parse(header.as_bytes().escape_ascii().to_string()));
        let found = cookies.flatten().find(|cookie| cookie.name() == name);
        found.map_or(Ok(None), |cookie| T::verified(self.service.login(), cookie.value()))
    }

    pub fn set<T: Signed>(&self, value: &T) -> Result<(HeaderName, String), Problem> {
        let seconds = value.expires_ms().saturating_sub(self.service.now_ms()).div_ceil(1_000);
        Ok(self.header::<T>(&value.signed(self.service.login())?, seconds))
    }

    pub fn remove<T: Signed>(&self) -> (HeaderName, String) {
        self.header::<T>("", 0)
    }

    fn header<T: Signed>(&self, value: &str, seconds: u64) -> (HeaderName, String) {
        let is_secure = self.is_secure || text(self.parts, "origin").is_some_and(|page| page.starts_with("https://"));
        let max_age = Duration::seconds(seconds.try_into().unwrap_or(i64::MAX));
        let cookie = Cookie::build((self.name::<T>(), value)).path("/").max_age(max_age);
        (SET_COOKIE, cookie.http_only(true).same_site(SameSite::Lax).secure(is_secure).to_string())
    }
}

fn text<'a>(parts: &'a Parts, name: &str) -> Option<&'a str> {
    parts.headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

/// Refuses what another origin has sent, be it a sibling domain or one of `--cors-origins`, and any change that does not say where
/// it comes from.
pub(crate) fn check_own_page(rest: &Rest, parts: &Parts) -> Result<(), Problem> {
    let host = parts.uri.authority().map(|authority| authority.as_str()).or_else(|| text(parts, "host"));
    let is_own = match (text(parts, "sec-fetch-site"), text(parts, "origin")) {
        (Some("same-origin"), _) => true,
        (Some("none") | None, None) => parts.method.is_safe(),
        (Some(_), _) => false,
        (None, Some(origin)) => match &rest.panel.url {
            Some(url) => url.origin().ascii_serialization() == origin,
            None => origin.split_once("://").is_some_and(|(_, page)| Some(page) == host),
        },
    };
    let why = "only the panel's own pages may use a login, and Origin names none; behind a proxy, set --panel-url";
    if is_own { Ok(()) } else { Err(Problem::unauthorized(why)) }
}

//! Endpoints for the caller's identity and permissions, and for browser login and logout.

use axum::extract::{Extension, FromRequest, Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use boomerang_core::{Invalid, Permission};
use boomerang_model::{
    Instant, LoginCredentials, LoginMethods, OidcCallbackQuery, OidcLoginQuery, Permissions,
    Session,
};
use boomerang_openapi::endpoint;
use boomerang_service::auth::sessions;
use boomerang_service::login::logins::{Login, SignedCookie};
use boomerang_service::login::oidc::{LoginFlow, Provider};
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{AuthHandshake, LogOutRequest};
use url::Url;

use super::caller::{ConnectionInfo, HttpCaller};
use super::cookies::{CookieJar, check_same_origin};
use crate::rest::Rest;
use crate::rest::error::Failure;
use crate::rest::json::{Json, Query, ok, read_body};

/// Size limit for the body of a login request, which is unauthenticated.
const CREDENTIALS_BYTES_MAX: usize = 16 * 1024;
/// After an OIDC login, the browser returns to the panel route that it came from. The route is
/// stored in a cookie meanwhile, which limits its length.
const ROUTE_BYTES_MAX: usize = 1024;

/// List login methods
#[endpoint(
    get, path = "/v1/login", tag = "session", security(()),
    responses((status = 200, description = "The methods available in addition to passwords and API keys", body = LoginMethods))
)]
pub(super) async fn list_login_methods(State(rest): State<Rest>) -> Response {
    ok(&LoginMethods { open: rest.service.login().is_open(), oidc: provider(&rest).is_ok() })
}

fn session_response(
    rest: &Rest,
    session: &sessions::Session,
    login: Option<&Login>,
) -> Result<Response, Problem> {
    let caller = &session.caller;
    let mut namespaces = rest.service.directory().namespaces()?;
    namespaces.retain(|_, row| !session.grants.roles_in(row.id).is_empty());
    let current = namespaces.iter().find(|(_, row)| row.id == caller.owner.namespace);
    let is_allowed = |permission| caller.check(permission).is_ok();
    Ok(ok(&Session {
        client: caller.client.to_string(),
        namespace: current.map(|(name, _)| name.to_string()).unwrap_or_default(),
        namespaces: namespaces.keys().map(ToString::to_string).collect(),
        roles: caller.roles.iter().map(|role| role.to_string()).collect(),
        rights: Permissions {
            create: is_allowed(Permission::Create),
            read: caller.roles.extent_of(Permission::Read).into(),
            change: caller.roles.extent_of(Permission::Change).into(),
            edit_content: caller
                .permission_to_change(true)
                .ok()
                .and_then(|permission| caller.roles.extent_of(permission))
                .into(),
            work: is_allowed(Permission::Work),
            operate: is_allowed(Permission::Operate),
            administer: is_allowed(Permission::Administer),
            manage_cluster: is_allowed(Permission::ManageCluster),
        },
        expires: login.map(|login| Instant(login.expires_ms())),
    }))
}

/// Get the caller's identity and permissions
#[endpoint(
    get, path = "/v1/session", tag = "session",
    responses((status = 200, description = "The caller's session, for any authentication method", body = Session))
)]
pub(super) async fn get_session(
    State(rest): State<Rest>,
    caller: HttpCaller,
) -> Result<Response, Failure> {
    let caller = caller.without_redirect();
    Ok(session_response(&rest, caller.session(), caller.login())?)
}

fn check_logins_enabled(rest: &Rest) -> Result<(), Problem> {
    if rest.panel.is_off || rest.service.login().is_open() {
        return Err(Problem::new(
            Code::NotFound,
            "login is disabled: this node requires no authentication, or runs with --panel off",
        ));
    }
    Ok(())
}

/// Log in from a browser
///
/// Sets a cookie that replaces the `Authorization` header and is valid on every node. This request,
/// and every state-changing request that uses the cookie, must have an `Origin` header that matches
/// the node's own origin.
#[endpoint(
    post, path = "/v1/session", tag = "session", security(()), request_body = LoginCredentials,
    responses((status = 200, description = "The new session. The response sets the login cookie", body = Session))
)]
pub(super) async fn log_in(
    State(rest): State<Rest>,
    Extension(connection): Extension<ConnectionInfo>,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, body) = request.into_parts();
    check_logins_enabled(&rest)?;
    check_same_origin(&rest, &parts)?;
    let body = read_body(body, CREDENTIALS_BYTES_MAX, &connection.memory).await?;
    let Json(credentials) = Json::<LoginCredentials>::from_request(
        Request::from_parts(parts.clone(), body.into()),
        &rest,
    )
    .await?;
    let handshake = match (credentials.client, credentials.password, credentials.key) {
        (Some(client_id), Some(password), None) => {
            AuthHandshake { client_id, password, ..Default::default() }
        }
        (None, None, Some(token)) if !token.is_empty() => {
            AuthHandshake { token, ..Default::default() }
        }
        _ => {
            return Err(Invalid::among(
                &["client", "password", "key"],
                "specify either client and password, or key",
            )
            .into());
        }
    };
    let login = Login::from_handshake(rest.service.login(), &handshake, &connection.origin)
        .await
        .map_err(Failure::unauthenticated)?;
    let cookie = CookieJar::new(&rest, connection.scheme, &parts).set(&login)?;
    let session = login.session(rest.service.login(), "", connection.origin.address.ip()).await?;
    Ok(([cookie], session_response(&rest, &session, Some(&login))?).into_response())
}

/// Extend a login
///
/// Extends the login by `--session-timeout`, up to a total of 12 hours. No other request extends
/// it, so background polling does not keep an idle user logged in.
#[endpoint(
    post, path = "/v1/session/refresh", tag = "session",
    responses((status = 200, description = "The session. If the request had a login cookie, the response sets a new one", body = Session))
)]
pub(super) async fn refresh_session(
    State(rest): State<Rest>,
    Extension(connection): Extension<ConnectionInfo>,
    caller: HttpCaller,
    parts: Parts,
) -> Result<Response, Failure> {
    let login = caller.login().map(|login| login.refreshed(rest.service.login()));
    let cookie = login
        .as_ref()
        .map(|login| CookieJar::new(&rest, connection.scheme, &parts).set(login))
        .transpose()?;
    let response = session_response(&rest, caller.without_redirect().session(), login.as_ref())?;
    Ok((AppendHeaders(cookie), response).into_response())
}

/// Log out from a browser
///
/// Invalidates the login cookie and all copies of it. If the cluster cannot store the logout, the
/// response is an error, but it still clears the cookie.
#[endpoint(
    delete, path = "/v1/session", tag = "session",
    responses((status = 204, description = "The login, if there was one, has ended"))
)]
pub(super) async fn log_out(
    State(rest): State<Rest>,
    Extension(connection): Extension<ConnectionInfo>,
    caller: HttpCaller,
    parts: Parts,
) -> Response {
    let caller = caller.without_redirect();
    let Some(login) = caller.login() else { return StatusCode::NO_CONTENT.into_response() };
    let stored = caller.call(LogOutRequest { began_ms: login.began_ms, login_id: login.id }).await;
    let cookie = CookieJar::new(&rest, connection.scheme, &parts).remove::<Login>();
    ([cookie], stored.map(|_| StatusCode::NO_CONTENT)).into_response()
}

/// Returns the OIDC provider and the panel's URL, or an error if OIDC login is disabled.
fn provider(rest: &Rest) -> Result<(&Provider, Url), Problem> {
    check_logins_enabled(rest)?;
    let configured = rest.oidc_provider.as_ref().zip(rest.panel.url.clone());
    configured.ok_or_else(|| {
        Problem::new(Code::NotFound, "OpenID Connect login is not configured; set --oidc-client-id")
    })
}

fn redirect_with_error(panel: &Url, error: &str) -> Response {
    Redirect::to(&format!("{panel}?login_error={error}")).into_response()
}

/// Start an OpenID Connect login
#[endpoint(
    get, path = "/v1/login/oidc", tag = "session", security(()), params(OidcLoginQuery),
    responses((status = 303, description = "Redirect to the identity provider, or to the panel with `login_error=provider`"))
)]
pub(super) async fn begin_oidc_login(
    State(rest): State<Rest>,
    Extension(connection): Extension<ConnectionInfo>,
    Query(query): Query<OidcLoginQuery>,
    parts: Parts,
) -> Result<Response, Failure> {
    let (provider, panel) = provider(&rest)?;
    let to = query.to.filter(|to| to.len() <= ROUTE_BYTES_MAX).unwrap_or_default();
    match provider.start(rest.service.login(), to, connection.origin.address.ip()).await {
        Ok((url, flow)) => {
            let cookie = CookieJar::new(&rest, connection.scheme, &parts).set(&flow)?;
            Ok(([cookie], Redirect::to(url.as_str())).into_response())
        }
        Err(problem) => {
            tracing::warn!(error = %problem.text, "failed to start OIDC login");
            Ok(redirect_with_error(&panel, "provider"))
        }
    }
}

/// Finish an OpenID Connect login
///
/// The identity provider redirects the browser to this endpoint.
#[endpoint(
    get, path = "/v1/login/oidc/callback", tag = "session", security(()), params(OidcCallbackQuery),
    responses((status = 303, description = "Redirect to the panel, either with the login cookie or with `login_error` set to `expired`, `refused` or `provider`"))
)]
pub(super) async fn finish_oidc_login(
    State(rest): State<Rest>,
    Extension(connection): Extension<ConnectionInfo>,
    Query(query): Query<OidcCallbackQuery>,
    parts: Parts,
) -> Result<Response, Failure> {
    let (provider, mut panel) = provider(&rest)?;
    let jar = CookieJar::new(&rest, connection.scheme, &parts);
    let Some(flow) =
        jar.get::<LoginFlow>()?.filter(|flow| query.state.as_ref() == Some(&flow.state))
    else {
        return Ok(redirect_with_error(&panel, "expired"));
    };
    let Some(code) = query.code else { return Ok(redirect_with_error(&panel, "refused")) };
    match provider.finish(rest.service.login(), &flow, &code, connection.origin.address.ip()).await
    {
        Ok(login) => {
            // Putting the route in the fragment prevents an open redirect.
            panel.set_fragment(Some(&flow.to));
            Ok((
                AppendHeaders([jar.set(&login)?, jar.remove::<LoginFlow>()]),
                Redirect::to(panel.as_str()),
            )
                .into_response())
        }
        Err(problem) => Ok(redirect_with_error(
            &panel,
            if problem.code == Code::Failed { "provider" } else { "refused" },
        )),
    }
}

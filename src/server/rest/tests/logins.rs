//! Tests of cookie logins, including forgery and cross-site attacks.

use std::collections::HashMap;
use std::time::Duration;

use axum::routing::{get, post};
use boomerang_core::{Grants, GroupId};
use boomerang_dispatch::propose::Proposal;
use boomerang_service::audit::node_entry;
use boomerang_service::auth::flags::TokenFlags;
use boomerang_service::auth::jwt::JwtVerifier;
use boomerang_service::auth::test_issuer::{Issuer, Signer, encoded};
use boomerang_shard::{AdminAction, Administer, PutClient};
use clap::Parser;
use sha2::{Digest, Sha256};
use url::{Url, form_urlencoded};

use super::*;
use crate::rest::panel::flags::PanelFlags;

const SAME_ORIGIN: (&str, &str) = ("origin", "http://node:1");

impl TestServer {
    /// Starts a server that accepts JWTs. These tests run in real time, because they reach the
    /// identity provider over a real socket. The clock is paused only during startup, to skip its
    /// waits.
    async fn with_jwt(tokens: JwtVerifier, panel: PanelSettings) -> Self {
        tokio::time::pause();
        let node = TestNode::start_with_tokens(tokens).await;
        let server = Self::with_node(node, panel).await.with_cluster_secret().await;
        tokio::time::resume();
        server
    }

    /// Stores the signing secret that a cluster normally gets when its first client is created.
    async fn with_cluster_secret(self) -> Self {
        let action = AdminAction::PutClient(PutClient {
            client: "founder".parse().unwrap(),
            password_hash: String::new(),
            grants: Grants::default(),
            policy: None,
            limits: Default::default(),
            bootstrap_secret: Some(vec![7; 32]),
        });
        let request = boomerang_shard::Request::Administer(Box::new(Administer {
            authority: None,
            action,
            entry: node_entry("", "", ""),
            admin_namespace: None,
        }));
        self.node
            .proposer()
            .submit_and_wait(GroupId::SYSTEM, Proposal::Plain(request))
            .await
            .unwrap();
        self
    }

    /// Sends a request as a browser would. `line` is the method and path, such as
    /// `GET /v1/session`.
    async fn browse(&self, line: &str, headers: &[(&str, &str)], body: Value) -> TestResponse {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in
            headers.iter().chain(&[("host", "node:1"), ("content-type", "application/json")])
        {
            request = request.header(*name, value.as_bytes());
        }
        self.send(request.body(body.to_string().into()).unwrap()).await
    }

    async fn log_in(&self, credentials: Value) -> TestResponse {
        self.browse("POST /v1/session", &[SAME_ORIGIN], credentials).await
    }

    async fn get_session(&self, cookie: &str) -> TestResponse {
        self.browse("GET /v1/session", &[("cookie", cookie)], Value::Null).await
    }
}

impl TestResponse {
    fn cookie(&self) -> String {
        self.header("set-cookie").split(';').next().unwrap().to_owned()
    }
}

fn shop_credentials() -> Value {
    json!({"client": "shop", "password": PASSWORD})
}

#[tokio::test(start_paused = true)]
async fn cookie_requires_same_origin_and_valid_signature() {
    let server = TestServer::start().await.with_cluster_secret().await;
    let login = server.log_in(shop_credentials()).await;
    assert!(
        login.header("set-cookie").contains("; HttpOnly; SameSite=Lax; Path=/;"),
        "{:?}",
        login.headers
    );
    let cookie = login.cookie();
    assert_eq!(
        server.get_session(&format!("\u{2000}{cookie}")).await.status,
        401,
        "a leading Unicode space should count as part of the cookie name"
    );
    let me = server.get_session(&format!("other=ä; {cookie}")).await.body;
    assert_eq!(
        json!([
            me["client"],
            me["namespaces"],
            me["rights"]["read"],
            me["rights"]["manage_cluster"]
        ]),
        json!(["shop", ["default"], "own", false])
    );
    assert_eq!(me["rights"]["edit_content"], "own");
    let origin_headers = [
        (SAME_ORIGIN, true),
        (("sec-fetch-site", "same-origin"), true),
        (("sec-fetch-site", "same-site"), false),
        (("origin", "http://node:2"), false),
        (("origin", "https://panel.example"), false),
        (("origin", "null"), false),
        (("accept", "*/*"), false),
    ];
    for (origin_header, is_same_origin) in origin_headers {
        for (line, body) in [("POST /v1/tasks", task()), ("POST /v1/session", shop_credentials())] {
            let status =
                server.browse(line, &[origin_header, ("cookie", &cookie)], body).await.status;
            assert!(
                if is_same_origin { status.is_success() } else { status == 403 },
                "{line} with {origin_header:?}: {status}"
            );
        }
    }
    let admin_cookie =
        server.log_in(json!({"client": "root", "password": PASSWORD})).await.cookie();
    let claim = admin_cookie.rsplit_once('.').unwrap().0;
    let signature = cookie.rsplit_once('.').unwrap().1;
    for forged in [format!("{claim}.{signature}"), format!("{claim}."), claim.to_owned()] {
        let response = server.get_session(&forged).await;
        assert_eq!((response.problem().0, response.header("www-authenticate")), (401, "Bearer"));
    }
}

#[tokio::test(start_paused = true)]
async fn login_ends_on_logout_revocation_client_removal_and_expiry() {
    let server = TestServer::start().await.with_cluster_secret().await;
    let key =
        server.call("root", Method::POST, "/v1/keys", &[], &json!({"client": "shop"})).await.body;
    let visitor = json!({"client": "visitor", "password": PASSWORD});
    let mut cookies = Vec::new();
    for credentials in [shop_credentials(), json!({"key": key["key"]}), visitor, shop_credentials()]
    {
        cookies.push(server.log_in(credentials).await.cookie());
    }
    let statuses = async || {
        let mut statuses = Vec::new();
        for cookie in &cookies {
            statuses.push(server.get_session(cookie).await.status.as_u16());
        }
        statuses
    };
    assert_eq!(
        server
            .browse("DELETE /v1/session", &[SAME_ORIGIN, ("cookie", &cookies[0])], Value::Null)
            .await
            .status,
        204
    );
    assert_eq!(statuses().await, [401, 200, 200, 200]);
    for path in
        [format!("/v1/keys/{}", key["id"].as_str().unwrap()), "/v1/clients/visitor".to_owned()]
    {
        server.call("root", Method::DELETE, &path, &[], &Value::Null).await;
    }
    let two_thirds_of_lifetime =
        Duration::from_millis(server.node.service.sessions().lifetime_ms() * 2 / 3);
    tokio::time::advance(two_thirds_of_lifetime).await;
    assert_eq!(statuses().await, [401, 401, 401, 200]);
    let refreshed = server
        .browse("POST /v1/session/refresh", &[SAME_ORIGIN, ("cookie", &cookies[3])], Value::Null)
        .await
        .cookie();
    tokio::time::advance(two_thirds_of_lifetime).await;
    assert_eq!(statuses().await, [401; 4]);
    assert_eq!(server.get_session(&refreshed).await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn failed_logins_are_throttled() {
    let server = TestServer::start().await.with_cluster_secret().await;
    let mut statuses = Vec::new();
    for _ in 0..30 {
        statuses.push(
            server
                .log_in(json!({"key": boomerang_service::auth::authenticator::new_key().key}))
                .await
                .problem()
                .0,
        );
    }
    assert_eq!((statuses[0], statuses[29]), (401, 503), "{statuses:?}");
}

fn fields(form: &str) -> HashMap<String, String> {
    form_urlencoded::parse(form.as_bytes()).into_owned().collect()
}

/// Starts a fake identity provider and returns its URL. It accepts authorization codes of the form
/// `<PKCE challenge>~<ID token to return>`.
async fn start_provider(signer: &Signer) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let issuer = format!("http://{}", listener.local_addr().unwrap());
    let discovery = json!({"issuer": issuer, "authorization_endpoint": format!("{issuer}/ask"), "token_endpoint": format!("{issuer}/token")});
    let redeem = |headers: HeaderMap, form: String| async move {
        let form = fields(&form);
        let (challenge, token) = form["code"].split_once('~').unwrap();
        let is_valid = challenge == encoded(&Sha256::digest(&form["code_verifier"])[..])
            && headers["authorization"] == format!("Basic {}", BASE64.encode("panel:s%3Acret"))
            && form["redirect_uri"] == "https://ops.example/b/v1/login/oidc/callback";
        if is_valid {
            Ok(json!({"id_token": token}).to_string())
        } else {
            Err(StatusCode::BAD_REQUEST)
        }
    };
    let router = Issuer::new(&[signer])
        .router()
        .route("/.well-known/openid-configuration", get(discovery.to_string()))
        .route("/token", post(redeem));
    tokio::spawn(async move { axum::serve(listener, router).await });
    issuer
}

#[tokio::test]
async fn oidc_login_requires_matching_flow_and_token() {
    let signer = Signer::new("ES256", "k");
    let issuer = start_provider(&signer).await;
    let flags = TokenFlags {
        jwt_keys: Some(format!("{issuer}/keys")),
        jwt_issuer: Some(issuer.clone()),
        jwt_audience: Some("api".into()),
        ..TokenFlags::parse_from(["test"])
    };
    let tokens = flags.check().unwrap().unwrap();
    let flags = PanelFlags {
        panel_url: Some("https://ops.example/b".into()),
        oidc_client_id: Some("panel".into()),
        oidc_client_secret: Some("s:cret".into()),
        ..PanelFlags::parse_from(["test"])
    };
    let panel = flags.check(Some(&tokens)).unwrap();
    let server = Box::pin(TestServer::with_jwt(JwtVerifier::new(tokens).unwrap(), panel)).await;

    let redirect = server.browse("GET /v1/login/oidc?to=//evil.example", &[], Value::Null).await;
    let auth_params = fields(Url::parse(redirect.header("location")).unwrap().query().unwrap());
    let flow = redirect.cookie();
    let state = auth_params["state"].as_str();
    let challenge = auth_params["code_challenge"].as_str();
    let expires = server.node.service.now_ms() / 1_000 + 600;
    let claims = json!({"iss": issuer, "aud": "panel", "sub": "ada", "exp": expires, "nonce": auth_params["nonce"], "roles": ["viewer"]});
    let finish_login = async |cookie: &str, state: &str, challenge: &str, overrides: Value| {
        let token = signer.token(&merged(claims.clone(), overrides));
        let line = format!("GET /v1/login/oidc/callback?state={state}&code={challenge}~{token}");
        server
            .browse(&line, &[("cookie", cookie), ("sec-fetch-site", "cross-site")], Value::Null)
            .await
    };
    let mut attacks = vec![
        ("", state, challenge, json!({}), "expired"),
        (flow.as_str(), "other", challenge, json!({}), "expired"),
        (flow.as_str(), state, "other", json!({}), "provider"),
    ];
    for claim in ["nonce", "aud", "azp", "iss", "roles"] {
        attacks.push((flow.as_str(), state, challenge, json!({claim: "api"}), "refused"));
    }
    for (cookie, state, challenge, overrides, error) in attacks {
        let response = finish_login(cookie, state, challenge, overrides.clone()).await;
        assert_eq!(
            response.header("location"),
            format!("https://ops.example/b/?login_error={error}"),
            "{overrides}"
        );
        assert!(!response.headers.contains_key("set-cookie"), "{:?}", response.headers);
    }
    let logged_in = finish_login(&flow, state, challenge, json!({})).await;
    assert_eq!(logged_in.header("location"), "https://ops.example/b/#//evil.example");
    assert!(
        logged_in.cookie().starts_with("__Host-")
            && logged_in.header("set-cookie").contains("; Secure; Path=/;"),
        "{:?}",
        logged_in.headers
    );
    let me = server.get_session(&logged_in.cookie()).await.body;
    assert_eq!(json!([me["client"], me["roles"]]), json!(["ada", ["viewer"]]));
}

#[tokio::test]
async fn jwt_login_ends_when_role_mapping_changes() {
    let signer = Signer::new("ES256", "k");
    let issuer = start_provider(&signer).await;
    let start_server = async |role: &str| {
        let flags = TokenFlags {
            jwt_keys: Some(format!("{issuer}/keys")),
            jwt_issuer: Some(issuer.clone()),
            jwt_audience: Some("api".into()),
            jwt_role_map: Some(format!("sre={role}")),
            ..TokenFlags::parse_from(["test"])
        };
        let tokens = JwtVerifier::new(flags.check().unwrap().unwrap()).unwrap();
        Box::pin(TestServer::with_jwt(tokens, PanelSettings::default())).await
    };
    let first = Box::pin(start_server("admin@*")).await;
    let expires = first.node.service.now_ms() / 1_000 + 600;
    let claims =
        json!({"iss": issuer, "aud": "api", "sub": "ada", "exp": expires, "roles": ["sre"]});
    let cookie = first.log_in(json!({"key": signer.token(&claims)})).await.cookie();
    for (role, status) in [("admin@*", 200), ("viewer", 401)] {
        assert_eq!(
            Box::pin(start_server(role)).await.get_session(&cookie).await.status.as_u16(),
            status,
            "{role}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn link_cannot_claim_job_with_cookie() {
    let server = TestServer::start().await.with_cluster_secret().await;
    let cookie = server.log_in(json!({"client": "root", "password": PASSWORD})).await.cookie();
    assert_eq!(
        server.browse("GET /workers/w/next", &[("cookie", &cookie)], Value::Null).await.status,
        401
    );
}

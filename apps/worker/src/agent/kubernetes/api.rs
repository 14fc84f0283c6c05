//! A client for the few Kubernetes API requests that the worker needs. The Role in
//! `deploy/helm/boomerang/templates/worker.yaml` allows exactly these.

use std::error::Error;
use std::time::Duration;

use boomerang_core::causes::root_cause;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::{Method, Request, StatusCode};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{KubernetesFlags, POLL_INTERVAL};
use crate::agent::Result;
use crate::agent::container::{CLAIM_LABEL, Selector};

pub(super) const CONTAINER: &str = "job";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// An error response from the API server.
#[derive(Debug, thiserror::Error)]
#[error("Kubernetes returned {status}: {message}")]
struct Rejection {
    status: StatusCode,
    message: String,
}

pub(in crate::agent) struct Api {
    pub(super) cluster: KubernetesFlags,
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    /// URLs of the namespace's collections.
    jobs: String,
    pods: String,
    events: String,
}

impl Api {
    /// Returns `None` if `--kubernetes` is not set.
    pub fn new(cluster: KubernetesFlags) -> Result<Option<Self>> {
        let Some(namespace) = &cluster.kubernetes else { return Ok(None) };
        let url = cluster.kubernetes_url.trim_end_matches('/');
        let mut roots = rustls::RootCertStore::empty();
        if url.starts_with("https:") {
            let path = cluster.kubernetes_credentials_dir.join("ca.crt");
            for root in CertificateDer::pem_file_iter(&path)
                .map_err(|error| format!("{}: {error}", path.display()))?
            {
                roots.add(root?)?;
            }
        }
        let tls = rustls::ClientConfig::builder_with_provider(boomerang_tls::provider());
        let tls = tls
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_http1()
            .build();
        Ok(Some(Self {
            client: Client::builder(TokioExecutor::new()).build(connector),
            jobs: format!("{url}/apis/batch/v1/namespaces/{namespace}/jobs"),
            pods: format!("{url}/api/v1/namespaces/{namespace}/pods"),
            events: format!("{url}/api/v1/namespaces/{namespace}/events"),
            cluster,
        }))
    }

    pub(super) async fn create_job(&self, manifest: Value) -> Result<()> {
        self.call(Method::POST, &self.jobs, Some(manifest)).await.map(drop)
    }

    /// Succeeds also if the Job does not exist yet, or no longer.
    pub(super) async fn set_deadline(&self, name: &str, active_seconds: u64) -> Result<()> {
        let patch = json!({ "spec": { "activeDeadlineSeconds": active_seconds } });
        match self.call(Method::PATCH, &format!("{}/{name}", self.jobs), Some(patch)).await {
            Err(error) if status_of(&*error) != Some(StatusCode::NOT_FOUND) => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) async fn pod(&self, job: &str) -> Result<Option<Value>> {
        let url = format!("{}?labelSelector=job-name%3D{job}", self.pods);
        Ok(self.list(&url).await?.pop())
    }

    /// Why the Job controller could not create the Job's pod. Only an event records this.
    pub(super) async fn pod_rejection(&self, job: &str) -> Result<Option<String>> {
        let fields = format!("involvedObject.name%3D{job},reason%3DFailedCreate");
        let event = self.list(&format!("{}?fieldSelector={fields}", self.events)).await?.pop();
        Ok(event.map(|event| text(&event["message"]).to_owned()))
    }

    pub(super) async fn log(&self, pod: &str, query: &str) -> Result<Incoming> {
        let url = format!("{}/{pod}/log?container={CONTAINER}&{query}", self.pods);
        self.send(Method::GET, &url, None).await
    }

    /// Deletes Jobs and their pods. `grace_seconds` overrides the pods' grace period. It must not
    /// be 0, or a pod would disappear from the API before its processes exit.
    pub(super) async fn delete(
        &self,
        selector: &Selector,
        grace_seconds: Option<u32>,
    ) -> Result<()> {
        let query = query(selector);
        let options = json!({ "propagationPolicy": "Background" });
        self.call(Method::DELETE, &format!("{}?{query}", self.jobs), Some(options)).await?;
        let options = json!({ "gracePeriodSeconds": grace_seconds });
        self.call(Method::DELETE, &format!("{}?{query}", self.pods), Some(options)).await.map(drop)
    }

    /// Waits until none of the pods that [`Self::delete`] selects can be running. Finalizers may
    /// keep the pod objects for longer.
    pub(super) async fn wait_until_stopped(&self, selector: &Selector) -> Result<()> {
        let is_stopped = |pod: &Value| {
            let is_deleted = !pod["metadata"]["deletionTimestamp"].is_null();
            (is_deleted && pod["spec"]["nodeName"].is_null())
                || pod["status"]["phase"] == "Failed"
                || container_state(pod)["terminated"].is_object()
        };
        let url = format!("{}?{}", self.pods, query(selector));
        while !self.list(&url).await?.iter().all(is_stopped) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn list(&self, url: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.call(Method::GET, url, None).await?["items"].take())?)
    }

    async fn call(&self, method: Method, url: &str, body: Option<Value>) -> Result<Value> {
        read_json(self.send(method, url, body).await?).await
    }

    async fn send(&self, method: Method, url: &str, body: Option<Value>) -> Result<Incoming> {
        // Read the token for every request, because the kubelet rotates it.
        let path = self.cluster.kubernetes_credentials_dir.join("token");
        let token = std::fs::read_to_string(&path)
            .map_err(|error| format!("{}: {error}", path.display()))?;
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let request =
            Request::builder().method(method).uri(url).header("content-type", content_type);
        let request = request.header("authorization", format!("Bearer {}", token.trim()));
        let request = request.body(body.map(|body| body.to_string()).unwrap_or_default().into())?;
        let server = &self.cluster.kubernetes_url;
        let response = timeout(RESPONSE_TIMEOUT, self.client.request(request)).await;
        let response = response
            .map_err(|_| format!("no response from {server}"))?
            .map_err(|error| format!("cannot reach {server}: {}", root_cause(&error)))?;
        let status = response.status();
        let body = response.into_body();
        if status.is_success() {
            return Ok(body);
        }
        let message = text(&read_json(body).await.unwrap_or_default()["message"]).to_owned();
        Err(Rejection { status, message }.into())
    }
}

/// Selects by the labels, and by a claim number of at most `claim_max`. `%3C` is `<`.
fn query(Selector { labels, claim_max }: &Selector) -> String {
    let labels = labels.join(",").replace('=', "%3D");
    format!("labelSelector={labels},{CLAIM_LABEL}%3C{}", u64::from(*claim_max) + 1)
}

fn status_of(error: &(dyn Error + 'static)) -> Option<StatusCode> {
    error.downcast_ref::<Rejection>().map(|rejection| rejection.status)
}

async fn read_json(body: Incoming) -> Result<Value> {
    let body =
        timeout(RESPONSE_TIMEOUT, Limited::new(body, RESPONSE_BYTES_MAX).collect()).await??;
    Ok(serde_json::from_slice(&body.to_bytes())?)
}

/// The state of the job's container. An admission webhook may have added others to the pod.
pub(super) fn container_state(pod: &Value) -> &Value {
    &find(&pod["status"]["containerStatuses"], "name", CONTAINER)["state"]
}

/// The element of `array` whose `key` is `value`, or null.
pub(super) fn find<'a>(array: &'a Value, key: &str, value: &str) -> &'a Value {
    array.as_array().into_iter().flatten().find(|item| item[key] == value).unwrap_or(&Value::Null)
}

/// Empty unless `value` is a string.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

//! What has happened lately: a page of it, or a stream that goes on.

use std::convert::Infallible;
use std::fmt::Write;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use boomerang_model::error::ProblemShown;
use boomerang_model::events::{Event, Filter, Page};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::ListEventsRequest;
use futures::{StreamExt, stream};
use tokio::sync::watch;
use tokio::time::{Instant as Moment, sleep_until, timeout, timeout_at};
use tokio_util::sync::WaitForCancellationFutureOwned;
use utoipa_axum::routes;

use super::ApiRouter;
use super::auth::caller::HttpCaller;
use super::error::{Failure, Refusals};
use super::json::{Query, ok};
use super::stream_limiter::StreamPermit;
use super::tasks::header;

pub(super) const LAST_EVENT_ID: &str = "last-event-id";
pub(super) const STREAM: &str = "text/event-stream";
/// Then a stream ends, and whoever listens asks again, and shows anew who it is.
const STREAM_WITHIN: Duration = Duration::from_secs(60);
/// After so long without an event something is sent, so that nobody takes the connection for dead.
const SILENT_MAX: Duration = Duration::from_secs(15);
/// So often the other nodes are asked whether there is something new.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(250);
/// Nobody looks more often: what happens in between comes together.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(100);
/// Milliseconds after which a client connects anew when a stream has ended.
const RETRY_MS: u64 = 500;

pub(super) fn routes(router: ApiRouter) -> ApiRouter {
    router.routes(routes!(list))
}

/// Show what has happened lately
///
/// To tasks that whoever asks may see, and to an administrator of the cluster, who leads which group and which nodes are up. With `Accept: text/event-stream` it is a
/// stream of what happens from now on, or behind `Last-Event-ID`; it ends after a minute, and clients of such streams go on by themselves; when one cannot go on, an event `problem` says why. A
/// node remembers its last 10,000 events; what became of a task for certain is in its history.
#[utoipa::path(
    get, path = "/v1/events", tag = "events", operation_id = "list_events",
    params(Filter, ("Last-Event-ID" = Option<String>, Header, description = "With a stream: it goes on behind this event")),
    responses(
        (status = 200, description = "A page of them, or a stream", content((Page = "application/json"), (String = "text/event-stream"))),
        Refusals,
    )
)]
pub(super) async fn list(
    asker: HttpCaller,
    headers: HeaderMap,
    Query(filter): Query<Filter>,
) -> Result<Response, Failure> {
    let request = filter.into_message()?;
    if header(&headers, ACCEPT.as_str())?.contains(STREAM) {
        let last = header(&headers, LAST_EVENT_ID)?;
        let next_token = if last.is_empty() { request.next_token.clone() } else { last.to_owned() };
        let from_now = next_token.is_empty();
        return streamed(asker, ListEventsRequest { next_token, from_now, ..request }).await;
    }
    let page = asker.ask(request).await?;
    Ok(ok(&Page { events: page.events.into_iter().map(Event::from).collect(), next: page.next_token }))
}

/// Events that are only counted become one at the end of their second, which nobody announces.
const COUNTS_EVERY: Duration = Duration::from_secs(1);

/// Whoever watches, and up to where it has heard.
pub(crate) struct Watching {
    asker: HttpCaller,
    request: ListEventsRequest,
    news: watch::Receiver<u64>,
    looked: Moment,
    _watcher: StreamPermit,
}

impl Watching {
    /// With what there is already. What is wrong with the request is told here.
    pub async fn begin(asker: HttpCaller, request: ListEventsRequest) -> Result<(Vec<proto::Event>, Self), Failure> {
        let _watcher = StreamPermit::enter(asker.watchers(), asker.client())?;
        let (news, looked) = (asker.news(), Moment::now());
        let first = asker.ask(request.clone()).await?;
        let request = ListEventsRequest { next_token: first.next_token, from_now: false, ..request };
        Ok((first.events, Self { asker, request, news, looked, _watcher }))
    }

    /// When nothing more can be sent.
    pub fn closing(&self) -> WaitForCancellationFutureOwned {
        self.asker.closing()
    }

    /// From where a client is to go on, also when nothing has happened.
    fn place(&self) -> String {
        format!("id: {}\n\n", self.request.next_token)
    }

    /// What happens next, as soon as something does. Whoever gives up waiting misses nothing.
    pub async fn next(&mut self) -> Result<Vec<proto::Event>, Failure> {
        loop {
            sleep_until(self.looked + LOOK_AGAIN_AFTER).await;
            self.asker.is_still_known()?;
            self.looked = Moment::now();
            self.news.mark_unchanged();
            match self.asker.ask(self.request.clone()).await {
                Ok(page) => {
                    self.request.next_token = page.next_token;
                    if !page.events.is_empty() {
                        return Ok(page.events);
                    }
                }
                Err(failure) if matches!(failure.code(), Code::Overloaded | Code::NotLeader) => {}
                Err(failure) => return Err(failure),
            }
            // A node that is alone knows when there is something new, but for counts.
            let again_after = if self.asker.is_alone() { COUNTS_EVERY } else { ASK_AGAIN_AFTER };
            let _ = timeout(again_after, self.news.changed()).await;
        }
    }
}

async fn streamed(asker: HttpCaller, request: ListEventsRequest) -> Result<Response, Failure> {
    let (first, watching) = Watching::begin(asker, request).await?;
    let (ends, closing) = (Moment::now() + STREAM_WITHIN, watching.closing());
    let first = format!("retry: {RETRY_MS}\n\n{}{}", written(first), watching.place());
    let rest = stream::unfold(Some(watching), move |watching| async move {
        let mut watching = watching?;
        if Moment::now() >= ends {
            return None;
        }
        Some(match timeout_at(ends.min(Moment::now() + SILENT_MAX), watching.next()).await {
            Ok(Ok(events)) => (written(events), Some(watching)),
            Ok(Err(failure)) => {
                let said =
                    serde_json::to_string(&ProblemShown::from(failure)).expect("it is made of texts and numbers");
                (format!("event: problem\ndata: {said}\n\n"), None)
            }
            Err(_) => (format!(":\n{}", watching.place()), Some(watching)),
        })
    });
    let texts =
        stream::iter([first]).chain(rest.take_until(closing)).map(|text| Ok::<_, Infallible>(Bytes::from(text)));
    Ok(([(CONTENT_TYPE, STREAM), (CACHE_CONTROL, "no-store")], Body::from_stream(texts)).into_response())
}

/// As such a stream has them.
fn written(events: Vec<proto::Event>) -> String {
    let mut text = String::new();
    for event in events.into_iter().map(Event::from) {
        let data = serde_json::to_value(&event).expect("our types always encode");
        let name = data["event"].as_str().unwrap_or_default();
        let _ = write!(text, "id: {}\nevent: {name}\ndata: {data}\n\n", event.id);
    }
    text
}

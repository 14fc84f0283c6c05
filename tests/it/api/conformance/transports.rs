//! Drivers that send an [`Operation`] over one transport. They only translate: requests are written
//! as in REST, and so are the results.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_client::api::{self as model, Span, Timestamp};
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;
use boomerang_wire::proto::v1::boomerang_client::BoomerangClient;
use boomerang_wire::proto::v1::workers_client::WorkersClient;
use boomerang_wire::proto::v1::workflows_client::WorkflowsClient;
use boomerang_wire::responses::{ResponseMessage, ResponseStatus};
use boomerang_wire::{PROTOCOL, proto};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prost::Message;
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::Channel;

use super::{Api, Kind, text};
use crate::common::TIMEOUT;
use crate::common::node::{ADMIN_PASSWORD, boomtool};
use crate::common::raw::frame;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Rest,
    Grpc,
    Tcp,
    Cli,
}

/// A request about items of the [`Api`]'s kind. Unless noted, the first string is the item's ID or
/// `key:KEY`.
#[derive(Debug, Clone)]
pub enum Operation<'a> {
    Create(Value),
    Get(&'a str),
    Attempts(&'a str),
    /// A filter and a cursor. A page has one item, except that the CLI prints all items.
    List(Value, Option<&'a str>),
    Update(&'a str, Value),
    Cancel(&'a str),
    Retry(&'a str),
    /// The action and the request of a bulk change.
    Bulk(&'a str, Value),
    /// Lists the steps of a job.
    Steps(&'a str),
    /// A job, the signal's name, and the request.
    Signal(&'a str, &'a str, Value),
    /// A job and a request to record steps.
    Record(&'a str, Value),
    /// A job and its lease token.
    Suspend(&'a str, &'a str),
}

/// The REST response, or the error code.
pub type Outcome = Result<Value, String>;

pub async fn send(api: &Api, operation: Operation<'_>) -> Outcome {
    match api.transport {
        Transport::Rest => rest(api, operation).await,
        Transport::Grpc | Transport::Tcp => protobuf(api, operation).await,
        // The CLI is not a worker.
        Transport::Cli if matches!(operation, Operation::Record(..) | Operation::Suspend(..)) => {
            rest(api, operation).await
        }
        Transport::Cli => cli(api, operation).await,
    }
}

/// The values of a field, as text. An array has one for each element.
fn values(value: &Value) -> Vec<String> {
    match value {
        Value::Array(elements) => elements.iter().flat_map(values).collect(),
        Value::String(text) => vec![text.clone()],
        value => vec![value.to_string()],
    }
}

/// Sends the operation over REST, and asserts that the HTTP status matches the response.
async fn rest(api: &Api, operation: Operation<'_>) -> Outcome {
    let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let items = format!("/v1/{}", api.kind.plural());
    let item = |id: &str, suffix: &str| match (id.strip_prefix("key:"), api.kind.key_scope()) {
        (None, _) => format!("{items}/{id}{suffix}"),
        (Some(key), None) => format!("{items}/key:{}{suffix}", encode(key)),
        (Some(key), Some((field, name))) => {
            format!("{items}/key:{}{suffix}?{field}={name}", encode(key))
        }
    };
    let (method, path, body) = match operation.clone() {
        Operation::Create(fields) => (Method::POST, items.clone(), fields),
        Operation::Get(id) => (Method::GET, item(id, ""), Value::Null),
        Operation::Attempts(id) => (Method::GET, item(id, "/attempts"), Value::Null),
        Operation::List(filter, cursor) => {
            let mut path = format!("{items}?limit=1");
            for (field, value) in filter.as_object().unwrap() {
                path.extend(values(value).iter().map(|text| format!("&{field}={}", encode(text))));
            }
            path.extend(cursor.map(|cursor| format!("&cursor={cursor}")));
            (Method::GET, path, Value::Null)
        }
        Operation::Update(id, fields) => (Method::PATCH, item(id, ""), fields),
        Operation::Cancel(id) => (Method::POST, item(id, "/cancel"), Value::Null),
        Operation::Retry(id) => (Method::POST, item(id, "/retry"), Value::Null),
        Operation::Bulk(action, body) => (Method::POST, format!("{items}/{action}"), body),
        Operation::Steps(id) => (Method::GET, item(id, "/steps"), Value::Null),
        Operation::Signal(id, name, body) => {
            (Method::POST, item(id, &format!("/signals/{name}")), body)
        }
        Operation::Record(id, body) => (Method::POST, item(id, "/steps"), body),
        Operation::Suspend(id, token) => {
            (Method::POST, item(id, "/suspend"), json!({"token": token}))
        }
    };
    let (status, response) = api.try_http(method, &path, &body).await;
    let code = response["code"].as_str().map(str::to_owned);
    let expected = match (code.as_deref(), operation) {
        (Some("invalid_request"), _) => 400,
        (Some("not_found"), _) => 404,
        (Some(_), _) => 409,
        (_, Operation::Create(_))
            if response["duplicate"] == false && response["replaced"] == false =>
        {
            201
        }
        (_, Operation::Bulk(..)) if response["state"] == "running" => 202,
        (_, Operation::Signal(..)) => 204,
        _ => 200,
    };
    assert_eq!(status, expected, "{path} with {body} returned {response}");
    code.map_or(Ok(response), Err)
}

/// Maps an error on the client's side to the code that the server would return.
fn invalid(_: impl Sized) -> String {
    Code::InvalidRequest.name().to_owned()
}

fn parse<T: DeserializeOwned>(value: &Value) -> Result<T, String> {
    serde_json::from_str(&value.to_string()).map_err(invalid)
}

/// Converts a protobuf message to JSON, through the REST type `T`.
fn to_json<T: Serialize + From<M>, M>(message: M) -> Value {
    serde_json::from_str(&serde_json::to_string(&T::from(message)).unwrap()).unwrap()
}

fn all_to_json<T: Serialize + From<M>, M>(messages: Vec<M>) -> Value {
    messages.into_iter().map(to_json::<T, M>).collect()
}

fn check(status: &ResponseStatus<'_>) -> Result<(), String> {
    Code::from_status(status).map_or(Ok(()), |code| Err(code.name().to_owned()))
}

async fn protobuf(api: &Api, operation: Operation<'_>) -> Outcome {
    let reference = |id: &str| match (id.strip_prefix("key:"), api.kind.key_scope()) {
        (Some(key), Some((_, name))) => format!("key:{name}/{key}"),
        _ => id.to_owned(),
    };
    Ok(match (operation, api.kind) {
        (Operation::Create(fields), _) => protobuf_create(api, fields).await?,
        (Operation::Get(id), Kind::Tasks) => {
            let request = proto::GetTaskRequest { task_id: reference(id), ..Default::default() };
            to_json::<model::Task, _>(call(api, request).await?.task.unwrap())
        }
        (Operation::Get(id), Kind::Jobs) => {
            let request = proto::GetJobRequest { job_id: reference(id), ..Default::default() };
            to_json::<model::Job, _>(call(api, request).await?.job.unwrap())
        }
        (Operation::Get(id), Kind::Runs) => {
            let request = proto::GetRunRequest { run_id: reference(id), wait_ms: 0 };
            to_json::<model::Run, _>(call(api, request).await?.run.unwrap())
        }
        (Operation::Attempts(id), Kind::Tasks) => {
            let task_id = reference(id);
            let request = proto::GetTaskRequest { task_id, attempts: true, ..Default::default() };
            let attempts = call(api, request).await?.attempts;
            json!({"attempts": all_to_json::<model::TaskAttempt, _>(attempts)})
        }
        (Operation::Attempts(id), Kind::Jobs) => {
            let job_id = reference(id);
            let request = proto::GetJobRequest { job_id, all_attempts: true, wait_ms: 0 };
            let attempts = call(api, request).await?.job.unwrap().attempts;
            json!({"attempts": all_to_json::<model::JobAttempt, _>(attempts)})
        }
        (Operation::Attempts(_), Kind::Runs) => unreachable!("a run has steps instead of attempts"),
        (Operation::List(filter, cursor), _) => protobuf_list(api, &filter, cursor).await?,
        (Operation::Update(id, fields), kind) => {
            let id = reference(id);
            let due_ms = parse::<Option<Timestamp>>(&fields["due"])?.map(|due| due.0);
            let delay_ms = parse::<Option<Span>>(&fields["delay"])?.map(|delay| delay.0);
            let due_ms = match kind {
                Kind::Tasks => {
                    let request = proto::UpdateTaskRequest {
                        task_id: id,
                        due_ms,
                        delay_ms,
                        ..Default::default()
                    };
                    call(api, request).await?.scheduled_time_ms
                }
                Kind::Jobs => {
                    let request = proto::UpdateJobRequest {
                        job_id: id,
                        due_ms,
                        delay_ms,
                        ..Default::default()
                    };
                    call(api, request).await?.due_ms
                }
                Kind::Runs => {
                    let request = proto::UpdateRunRequest { run_id: id, due_ms, delay_ms };
                    call(api, request).await?.due_ms
                }
            };
            json!({"due": Timestamp(due_ms)})
        }
        (Operation::Cancel(id), Kind::Tasks) => {
            let request = proto::CancellationRequest { task_id: reference(id) };
            to_json::<model::TaskCancelled, _>(call(api, request).await?)
        }
        (Operation::Cancel(id), Kind::Jobs) => {
            let request = proto::CancelJobRequest { job_id: reference(id) };
            to_json::<model::JobCancelled, _>(call(api, request).await?)
        }
        (Operation::Cancel(id), Kind::Runs) => {
            let request = proto::CancelRunRequest { run_id: reference(id), ..Default::default() };
            to_json::<model::RunCancelled, _>(call(api, request).await?)
        }
        (Operation::Retry(id), Kind::Tasks) => {
            let request = proto::RetryTaskRequest { task_id: reference(id) };
            to_json::<model::TaskRetried, _>(call(api, request).await?)
        }
        (Operation::Retry(id), Kind::Jobs) => {
            let request = proto::RetryJobRequest { job_id: reference(id), force: false };
            to_json::<model::JobRetried, _>(call(api, request).await?)
        }
        (Operation::Retry(id), Kind::Runs) => {
            let request = proto::RetryRunRequest { run_id: reference(id), step: String::new() };
            to_json::<model::RunRetried, _>(call(api, request).await?)
        }
        (Operation::Bulk(action, body), kind) => {
            let request = proto::StartBulkChangeRequest {
                action: if action == "retry" { Action::Retry } else { Action::Cancel }.into(),
                filter: Some(to_filter(kind, body.get("filter").unwrap_or(&json!({})))?),
                all: body["all"] == true,
                dry_run: body["dry_run"] == true,
                ..Default::default()
            };
            to_json::<model::BulkChange, _>(call(api, request).await?.change.unwrap())
        }
        (Operation::Steps(id), _) => {
            let request =
                proto::ListJobStepsRequest { job_id: reference(id), ..Default::default() };
            to_json::<model::JobSteps, _>(call(api, request).await?)
        }
        (Operation::Signal(id, name, body), _) => {
            let request = proto::SignalJobRequest {
                job_id: reference(id),
                signal: name.to_owned(),
                ..parse::<model::JobSignal>(&body)?.into_message()
            };
            call(api, request).await?;
            Value::Null
        }
        (Operation::Record(id, body), _) => {
            let request = parse::<model::LeaseSteps>(&body)?.into_message().map_err(invalid)?;
            let request = proto::RecordJobStepsRequest { job_id: id.to_owned(), ..request };
            to_json::<model::StepsRecorded, _>(call(api, request).await?)
        }
        (Operation::Suspend(id, token), _) => {
            let request = proto::FinishJobRequest {
                job_id: id.to_owned(),
                token: token.to_owned(),
                outcome: proto::finish_job_request::Outcome::Suspend.into(),
                ..Default::default()
            };
            call(api, request).await?;
            Value::Null
        }
    })
}

async fn protobuf_create(api: &Api, mut fields: Value) -> Outcome {
    // The REST types would reject invalid combinations with these fields. Leave that to the server.
    let mut take = |field: &str| fields.as_object_mut().unwrap().remove(field).unwrap_or_default();
    let due_ms = parse::<Option<Timestamp>>(&take("due"))?.map_or(0, |due| due.0);
    let on_conflict = i32::from(match take("on_conflict").as_str() {
        Some("replace") => proto::OnConflict::Replace,
        Some("reject") => proto::OnConflict::Reject,
        _ => proto::OnConflict::Keep,
    });
    Ok(match api.kind {
        Kind::Tasks => {
            let task = parse::<model::NewTask>(&fields)?.into_message().map_err(invalid)?;
            let request = proto::Task { due_ms, on_conflict, ..task };
            to_json::<model::TaskCreated, _>(call(api, request).await?)
        }
        Kind::Jobs => {
            let job = parse::<model::NewJob>(&fields)?.into_message("").map_err(invalid)?;
            let queue = text(&fields["queue"]).to_owned();
            let jobs = vec![proto::NewJob { due_ms, on_conflict, ..job }];
            let job = call(api, proto::CreateJobsRequest { queue, jobs }).await?.jobs.remove(0);
            check(&job.response_status())?;
            to_json::<model::JobCreated, _>(job)
        }
        Kind::Runs => {
            let run = parse::<model::NewRun>(&fields)?.into_message().map_err(invalid)?;
            let request = proto::CreateRunRequest { due_ms, on_conflict, ..run };
            to_json::<model::RunCreated, _>(call(api, request).await?)
        }
    })
}

fn to_filter(kind: Kind, filter: &Value) -> Result<Filter, String> {
    Ok(match kind {
        Kind::Tasks => Filter::Tasks(parse::<model::TaskFilter>(filter)?.into_message()),
        Kind::Jobs => Filter::Jobs(parse::<model::JobFilter>(filter)?.into_message()),
        Kind::Runs => Filter::Runs(parse::<model::RunFilter>(filter)?.into_message()),
    })
}

async fn protobuf_list(api: &Api, filter: &Value, cursor: Option<&str>) -> Outcome {
    let limit = 1;
    let next_token = cursor.unwrap_or_default().to_owned();
    let (items, next) = match to_filter(api.kind, filter)? {
        Filter::Tasks(filter) => {
            let page = call(api, proto::ListTasksRequest { limit, next_token, ..filter }).await?;
            (all_to_json::<model::Task, _>(page.tasks), page.next_token)
        }
        Filter::Jobs(filter) => {
            let page = call(api, proto::ListJobsRequest { limit, next_token, ..filter }).await?;
            (all_to_json::<model::Job, _>(page.jobs), page.next_token)
        }
        Filter::Runs(filter) => {
            let page = call(api, proto::ListRunsRequest { limit, next_token, ..filter }).await?;
            (all_to_json::<model::Run, _>(page.runs), page.next_token)
        }
        Filter::DeadLetters(_) => unreachable!("dead letters are not a `Kind`"),
    };
    let next = (!next.is_empty()).then_some(next);
    Ok(json!({api.kind.plural(): items, "next": next}))
}

async fn call<R: Request>(api: &Api, request: R) -> Result<R::Response, String> {
    let response = match api.transport {
        Transport::Grpc => Box::pin(grpc(api, request.into())).await?,
        _ => Box::pin(tcp(api, request.into())).await?,
    };
    Ok(R::response_in(response).expect("the response should match the request"))
}

async fn grpc(api: &Api, request: Payload) -> Result<Payload, String> {
    let channel = Channel::from_shared(format!("http://{}", api.http)).unwrap();
    let channel = channel.connect().await.unwrap();
    let credentials = format!("Basic {}", BASE64.encode(format!("admin:{ADMIN_PASSWORD}")));
    macro_rules! send {
        ($($variant:ident => $client:ident::$method:ident,)+) => {
            match request {
                $(Payload::$variant(message) => {
                    let mut request = tonic::Request::new(message);
                    let metadata = request.metadata_mut();
                    metadata.insert("authorization", credentials.parse().unwrap());
                    metadata.insert("boomerang-namespace", api.namespace.parse().unwrap());
                    let response = $client::new(channel).$method(request).await;
                    response.map(|response| Payload::from(response.into_inner()))
                })+
                other => unreachable!("no gRPC method for {other:?}"),
            }
        };
    }
    let response = send! {
        RegistrationRequest => BoomerangClient::create_task,
        GetTaskRequest => BoomerangClient::get_task,
        ListTasksRequest => BoomerangClient::list_tasks,
        UpdateTaskRequest => BoomerangClient::update_task,
        CancellationRequest => BoomerangClient::cancel_task,
        RetryTaskRequest => BoomerangClient::retry_task,
        StartBulkChangeRequest => BoomerangClient::start_bulk_change,
        CreateJobsRequest => WorkersClient::create_jobs,
        GetJobRequest => WorkersClient::get_job,
        ListJobsRequest => WorkersClient::list_jobs,
        UpdateJobRequest => WorkersClient::update_job,
        CancelJobRequest => WorkersClient::cancel_job,
        RetryJobRequest => WorkersClient::retry_job,
        ListJobStepsRequest => WorkersClient::list_job_steps,
        SignalJobRequest => WorkersClient::signal_job,
        RecordJobStepsRequest => WorkersClient::record_job_steps,
        FinishJobRequest => WorkersClient::finish_job,
        CreateRunRequest => WorkflowsClient::create_run,
        GetRunRequest => WorkflowsClient::get_run,
        ListRunsRequest => WorkflowsClient::list_runs,
        UpdateRunRequest => WorkflowsClient::update_run,
        CancelRunRequest => WorkflowsClient::cancel_run,
        RetryRunRequest => WorkflowsClient::retry_run,
    };
    response.map_err(|status| {
        let code = status.metadata().get("boomerang-code");
        code.unwrap_or_else(|| panic!("no error code: {status:?}")).to_str().unwrap().to_owned()
    })
}

/// Sends raw frames, so that no rule of the Rust client can hide a difference.
async fn tcp(api: &Api, request: Payload) -> Result<Payload, String> {
    let mut stream = TcpStream::connect(api.tcp).await.unwrap();
    let handshake = Payload::AuthHandshake(proto::AuthHandshake {
        client_id: "admin".into(),
        password: ADMIN_PASSWORD.into(),
        namespace: api.namespace.clone(),
        protocol: PROTOCOL,
        ..Default::default()
    });
    let Payload::AuthResponse(session) = exchange(&mut stream, String::new(), handshake).await
    else {
        panic!("the handshake should get an AuthResponse");
    };
    assert_eq!(session.status(), proto::Status::Ok, "{session:?}");
    let response = exchange(&mut stream, session.session_id, request).await;
    check(&ResponseStatus::from_payload(&response).unwrap())?;
    Ok(response)
}

async fn exchange(stream: &mut TcpStream, session_id: String, request: Payload) -> Payload {
    let envelope = proto::BoomerangEnvelope {
        unique_id: None,
        session_id,
        request_id: 0,
        payload: Some(request),
    };
    stream.write_all(&frame(&envelope)).await.unwrap();
    let mut body = vec![0; stream.read_u32().await.unwrap() as usize];
    stream.read_exact(&mut body).await.unwrap();
    proto::BoomerangEnvelope::decode(&*body).unwrap().payload.unwrap()
}

/// Converts the fields of a REST request to the flags of the same meaning.
fn flags(fields: &Value) -> Vec<String> {
    let to_flags = |(field, value): (&String, &Value)| match field.as_str() {
        "filter" | "retry" | "callback" => flags(value),
        "all" | "dry_run" => vec![format!("--{}", field.replace('_', "-"))],
        "labels" => {
            let labels = value.as_object().unwrap().iter();
            labels.map(|(key, value)| format!("--label={key}={}", text(value))).collect()
        }
        field => {
            let flag = match field {
                "url" => "callback".to_owned(),
                "client" => "client-id".to_owned(),
                field => field.replace('_', "-"),
            };
            values(value).iter().map(|text| format!("--{flag}={text}")).collect()
        }
    };
    fields.as_object().unwrap().iter().flat_map(to_flags).collect()
}

async fn cli(api: &Api, operation: Operation<'_>) -> Outcome {
    let item = |id: &str| {
        let scope = api.kind.key_scope().filter(|_| id.starts_with("key:"));
        let scope = scope.map(|(field, name)| format!("--{field}={name}"));
        Vec::from_iter([id.to_owned()].into_iter().chain(scope))
    };
    let (verb, args) = match &operation {
        Operation::Create(fields) => ("create", flags(fields)),
        Operation::Get(id) => ("get", item(id)),
        Operation::Attempts(id) => ("attempts", item(id)),
        Operation::List(filter, None) => ("list", [flags(filter), vec!["--all".into()]].concat()),
        Operation::List(_, Some(_)) => unreachable!("boomtool has no cursors"),
        Operation::Update(id, fields) => ("update", [item(id), flags(fields)].concat()),
        Operation::Cancel(id) => ("cancel", item(id)),
        Operation::Retry(id) => ("retry", item(id)),
        Operation::Bulk(action, body) => (*action, [flags(body), vec!["--yes".into()]].concat()),
        Operation::Steps(id) => ("steps", item(id)),
        Operation::Signal(id, name, body) => {
            ("signal", [item(id), vec![(*name).to_owned()], flags(body)].concat())
        }
        Operation::Record(..) | Operation::Suspend(..) => unreachable!("boomtool holds no leases"),
    };
    let mut command = boomtool();
    command.args([api.kind.plural().trim_end_matches('s'), verb, "--json"]).args(args);
    command.args(["--addr", &api.tcp.to_string(), "--password", ADMIN_PASSWORD]);
    command.args(["--namespace", &api.namespace]);
    let output = boomerang_testkit::run(&mut command, TIMEOUT).await.unwrap();
    let lines = output.stdout.lines().map(|line| serde_json::from_str(line).unwrap());
    let objects: Vec<Value> = lines.collect();
    let code = output.stderr.lines().find_map(|line| line.strip_prefix("code: "));
    match (output.code, operation, objects.as_slice()) {
        (Some(0), Operation::List(..), _) => Ok(json!({api.kind.plural(): objects})),
        (Some(0), Operation::Attempts(_), _) => Ok(json!({"attempts": objects})),
        (Some(0), Operation::Steps(_), _) => Ok(json!({"steps": objects})),
        (Some(0), _, [object]) => Ok(object.clone()),
        (Some(2), ..) => Err(invalid("a usage error")),
        (Some(1), ..) if code.is_some() => Err(code.unwrap_or_default().to_owned()),
        // A change prints a result for each item, even if it was rejected.
        (Some(1), _, [object]) => Err(text(&object["result"]).to_owned()),
        // `task get` words this error itself, because it also looks for the task's history.
        (Some(1), Operation::Get(_), []) if output.stderr.contains("not found") => {
            Err(Code::NotFound.name().to_owned())
        }
        _ => panic!("{command:?}: {output:?}"),
    }
}

//! `boomtool quota`: sets quotas and shows usage for clients and namespaces.

use serde_json::json;

use super::args::client::{QuotaCommand, QuotaSet};
use super::display::non_empty;
use super::{Context, ToolError};
use boomerang_core::Quota;
use boomerang_model as model;
use boomerang_wire::proto::{self, GetStatsResponse};

pub(super) async fn run(command: QuotaCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    match command {
        QuotaCommand::Set(QuotaSet {
            client_id,
            all: _,
            tasks,
            payload_bytes,
            dead_letters,
            rate,
        }) => {
            let quota =
                Quota { tasks, payload_bytes, dead_letters, registrations_per_second: rate };
            client.put_quota(client_id.as_ref(), quota).await?;
            context.release(client).await;
            let client_id = client_id.map(|client| client.to_string());
            let subject = client_id.as_deref().unwrap_or("all clients together");
            let result = if quota.is_none() { "not limited" } else { "limited" };
            context.output.line(
                || format!("{subject}  {result}"),
                || json!({ "client": client_id, "result": result }),
            )
        }
        QuotaCommand::Show { client_id, each } => {
            let response = client.usage(client_id.as_ref(), each).await?;
            context.release(client).await;
            let GetStatsResponse { client, namespace, clients, .. } = response;
            let object = |usage: &proto::Usage| model::quotas::Usage::from(usage.clone());
            let rows: Vec<proto::Usage> =
                client.into_iter().chain(clients).chain(namespace).collect();
            context.output.rows(
                &["CLIENT", "TASKS", "BYTES", "DEAD LETTERS", "PER SECOND"],
                &rows,
                row,
                object,
            )
        }
    }
}

/// Formats current usage next to each limit.
fn row(usage: &proto::Usage) -> Vec<String> {
    let quota = usage.quota.unwrap_or_default();
    let used_of_limit = |used: u64, limit: u64| {
        if limit == 0 { used.to_string() } else { format!("{used} of {limit}") }
    };
    let rate = match quota.registrations_per_second {
        0 => "-".to_owned(),
        limit => limit.to_string(),
    };
    vec![
        non_empty(&usage.client_id).unwrap_or("(all clients)").to_owned(),
        used_of_limit(usage.tasks, quota.tasks),
        used_of_limit(usage.payload_bytes, quota.payload_bytes),
        used_of_limit(usage.dead_letters, quota.dead_letters),
        rate,
    ]
}

#[cfg(test)]
mod tests {
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::boomerang_envelope::Payload;
    use boomerang_wire::proto::{GetStatsResponse, PutQuotaResponse, Quota, Status, Usage};

    use super::super::tests::boomtool;

    #[tokio::test]
    async fn shows_usage_next_to_limit() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        fake.serve(|request| match request {
            Payload::PutQuotaRequest(request) => {
                assert_eq!(
                    (request.client_id.as_str(), request.quota.unwrap().tasks),
                    ("shop", 1_000)
                );
                Payload::PutQuotaResponse(PutQuotaResponse::default())
            }
            Payload::GetStatsRequest(_) => Payload::GetStatsResponse(GetStatsResponse {
                client: Some(Usage {
                    client_id: "shop".into(),
                    tasks: 7,
                    quota: Some(Quota { tasks: 1_000, ..Default::default() }),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            _ => fake::rejection(Status::InvalidRequest, "not in this test"),
        });
        let (printed, result) =
            boomtool(&format!("quota set shop --tasks 1000 --addr {address}")).await;
        result.unwrap();
        assert_eq!(printed, "shop  limited\n");
        let (printed, result) = boomtool(&format!("quota show --addr {address}")).await;
        result.unwrap();
        assert!(printed.contains("7 of 1000"), "{printed}");
    }
}

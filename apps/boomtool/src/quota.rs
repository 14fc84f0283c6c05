//! `boomtool quota`: sets quotas and shows usage for clients and namespaces.

use serde_json::json;

use super::args::client::{QuotaCommand, QuotaSet};
use super::display::{optional, row};
use super::{Context, ToolError};
use boomerang_model::{Quota, Usage};
use boomerang_wire::proto::{GetStatsRequest, PutQuotaRequest};

const TITLES: &[&str] = &["CLIENT", "TASKS", "BYTES", "DEAD LETTERS", "PER SECOND"];

pub(super) async fn run(command: QuotaCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    match command {
        QuotaCommand::Set(QuotaSet {
            client_id,
            tasks,
            payload_bytes,
            dead_letters,
            rate,
            clients,
            queues,
            ..
        }) => {
            let quota = Quota {
                tasks,
                payload_bytes,
                dead_letters,
                registrations_per_second: rate,
                clients,
                queues,
            };
            let quota = quota.into_message()?;
            let result = if quota == Default::default() { "not limited" } else { "limited" };
            let request = PutQuotaRequest {
                client_id: client_id.clone().unwrap_or_default(),
                quota: Some(quota),
                ..Default::default()
            };
            client.call(request).await?;
            let subject = client_id.as_deref().unwrap_or("all clients together");
            let object = json!({ "client": client_id, "result": result });
            context.output.print(format!("{subject}  {result}"), object)
        }
        QuotaCommand::Show { client_id, each } => {
            let request = GetStatsRequest { client_id: client_id.unwrap_or_default(), each };
            let stats = client.call(request).await?;
            let usages = stats.client.into_iter().chain(stats.clients).chain(stats.namespace);
            context.output.rows(TITLES, &Vec::from_iter(usages.map(Usage::from)), usage_row)
        }
    }
}

/// Formats current usage next to each limit.
fn usage_row(usage: &Usage) -> Vec<String> {
    let used_of_limit = |used: u64, limit: Option<u64>| match limit {
        Some(limit) => format!("{used} of {limit}"),
        None => used.to_string(),
    };
    row![
        usage.client.as_deref().unwrap_or("(all clients)"),
        used_of_limit(usage.tasks, usage.quota.tasks),
        used_of_limit(usage.payload_bytes, usage.quota.payload_bytes),
        used_of_limit(usage.dead_letters, usage.quota.dead_letters),
        optional(usage.quota.registrations_per_second),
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

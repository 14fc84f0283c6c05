//! `boomtool quota`: how much clients and namespaces may have, and how much they have.

use serde_json::json;

use super::args::client::{QuotaCommand, QuotaSet};
use super::show::unless_empty;
use super::{Context, ToolError};
use boomerang_model as model;
use boomerang_task::Quota;
use boomerang_wire::proto::{self, UsageResponse};

pub(super) async fn run(command: QuotaCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    match command {
        QuotaCommand::Set(QuotaSet { client_id, all: _, tasks, payload_bytes, dead_letters, rate }) => {
            let quota = Quota { tasks, payload_bytes, dead_letters, registrations_per_second: rate };
            client.put_quota(client_id.as_ref(), quota).await?;
            context.hang_up(client).await;
            let client_id = client_id.map(|client| client.to_string());
            let of = client_id.as_deref().unwrap_or("all clients together");
            let result = if quota.is_none() { "not limited" } else { "limited" };
            context.output.line(|| format!("{of}  {result}"), || json!({ "client": client_id, "result": result }))
        }
        QuotaCommand::Show { client_id, each } => {
            let found = client.usage(client_id.as_ref(), each).await?;
            context.hang_up(client).await;
            let UsageResponse { client, namespace, clients, .. } = found;
            let object = |usage: &proto::Usage| model::quotas::Usage::from(usage.clone());
            let rows: Vec<proto::Usage> = client.into_iter().chain(clients).chain(namespace).collect();
            context.output.rows(&["CLIENT", "TASKS", "BYTES", "DEAD LETTERS", "PER SECOND"], &rows, row, object)
        }
    }
}

/// What there is, and what there may be.
fn row(usage: &proto::Usage) -> Vec<String> {
    let quota = usage.quota.unwrap_or_default();
    let of = |used: u64, most: u64| if most == 0 { used.to_string() } else { format!("{used} of {most}") };
    let rate = match quota.registrations_per_second {
        0 => "-".to_owned(),
        most => most.to_string(),
    };
    vec![
        unless_empty(&usage.client_id).unwrap_or("(all together)").to_owned(),
        of(usage.tasks, quota.tasks),
        of(usage.payload_bytes, quota.payload_bytes),
        of(usage.dead_letters, quota.dead_letters),
        rate,
    ]
}

#[cfg(test)]
mod tests {
    use boomerang_client::fake::{self, Fake};
    use boomerang_wire::proto::boomerang_envelope::Payload;
    use boomerang_wire::proto::{Quota, QuotaResponse, Status, Usage, UsageResponse};

    use super::super::tests::boomtool;

    #[tokio::test]
    async fn what_there_is_stands_beside_what_there_may_be() {
        let fake = Fake::start().await;
        let address = fake.address();
        fake.serve(|request| match request {
            Payload::QuotaRequest(request) => {
                assert_eq!((request.client_id.as_str(), request.quota.unwrap().tasks), ("shop", 1_000));
                Payload::QuotaResponse(QuotaResponse::default())
            }
            Payload::UsageRequest(_) => Payload::UsageResponse(UsageResponse {
                client: Some(Usage {
                    client_id: "shop".into(),
                    tasks: 7,
                    quota: Some(Quota { tasks: 1_000, ..Default::default() }),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            _ => fake::refused(Status::InvalidRequest, "not in this test"),
        });
        let (printed, result) = boomtool(&format!("quota set shop --tasks 1000 --addr {address}")).await;
        result.unwrap();
        assert_eq!(printed, "shop  limited\n");
        let (printed, result) = boomtool(&format!("quota show --addr {address}")).await;
        result.unwrap();
        assert!(printed.contains("7 of 1000"), "{printed}");
    }
}

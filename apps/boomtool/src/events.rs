//! `boomtool watch`: prints events as they happen, one per line.

use super::args::events::Watch;
use super::display::{join, name_of, non_empty};
use super::watch::{until_stopped, with_retries};
use super::{Context, ToolError};
use boomerang_client::api::{Event, EventFilter, EventKind};

pub(super) async fn run(
    args: Watch,
    context: &Context,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    let filter = EventFilter {
        event: args.events,
        client: args.client_id,
        task: args.task,
        label: args.labels,
        ..Default::default()
    };
    let mut events = context.connect().await?.follow_events(filter, args.recent).await?;
    let watch = async {
        while let Some(event) = with_retries(async || events.next().await).await? {
            let kind = name_of(event.event).replace('_', "-");
            let text = || format!("{}  {kind:<12}  {}", event.at, subject_text(&event));
            context.output.line(text, || &event)?;
        }
        Ok(())
    };
    until_stopped(watch, stop).await
}

fn subject_text(event: &Event) -> String {
    if matches!(event.event, EventKind::LeadershipGained | EventKind::LeadershipLost) {
        let shard = event.shard.map_or("system".into(), |shard| shard.to_string());
        return format!("shard {shard}, node {}", event.node);
    }
    if let Some(node) = event.about_node {
        return format!("node {node}");
    }
    if !event.worker.is_empty() {
        return format!("worker {}", event.worker);
    }
    if event.task.is_empty() {
        return format!("{} more within a second", event.count);
    }
    let attempt = event.attempt.zip(event.occurrence);
    let correlation_id = non_empty(&event.correlation_id).filter(|id| *id != event.task);
    let parts = [
        Some(format!("{}  {}", event.task, event.client)),
        non_empty(&event.name).map(|name| format!("{name:?}")),
        attempt
            .map(|(attempt, occurrence)| format!("attempt {attempt} of occurrence {occurrence}"))
            .or(event.due.map(|due| format!("due {due}"))),
        correlation_id.map(|id| format!("correlation {id:?}")),
        non_empty(&event.failure).map(str::to_owned),
    ];
    join(parts, "  ")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Notify;

    use super::super::args::Command;
    use super::super::tests::prepare;
    use super::*;
    use boomerang_client::fake::FakeNode;
    use boomerang_wire::proto::event::Kind as EventKind;
    use boomerang_wire::proto::{Event, ListEventsResponse, boomerang_envelope::Payload};

    #[tokio::test]
    async fn prints_one_line_per_event() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let all_received = Arc::new(Notify::new());
        let notify = all_received.clone();
        fake.serve(move |request| {
            let Payload::ListEventsRequest(request) = request else { panic!("{request:?}") };
            let event_of = |kind: EventKind, event| Event {
                kind: kind.into(),
                at_ms: 1_896_076_800_000,
                count: 1,
                ..event
            };
            let task =
                Event { task_id: "t1".into(), client_id: "orders".into(), ..Default::default() };
            let events = match request.next_token.as_str() {
                "" => vec![
                    event_of(
                        EventKind::Created,
                        Event { due_ms: 1_896_076_800_000, ..task.clone() },
                    ),
                    event_of(
                        EventKind::Cancelled,
                        Event { correlation_id: "order-7".into(), ..task.clone() },
                    ),
                    event_of(
                        EventKind::Retried,
                        Event { attempt: 1, failure: "refused: no".into(), ..task },
                    ),
                ],
                "e1" => vec![
                    Event { count: 7, ..event_of(EventKind::Dispatched, Event::default()) },
                    event_of(
                        EventKind::LeadershipGained,
                        Event { group: Some(3), node_id: 2, ..Default::default() },
                    ),
                    event_of(
                        EventKind::NodeDown,
                        Event { about_node: Some(1), node_id: 2, ..Default::default() },
                    ),
                ],
                _ => {
                    notify.notify_one();
                    Vec::new()
                }
            };
            let next_token = if request.next_token.is_empty() { "e1" } else { "e2" };
            let next_token = next_token.to_owned();
            Payload::ListEventsResponse(ListEventsResponse {
                events,
                next_token,
                ..Default::default()
            })
        });
        let (command, context, printed) =
            prepare(&format!("watch --recent --event created --addr {address}"));
        let Command::Watch(args) = command else { unreachable!() };
        run(args, &context, all_received.notified()).await.unwrap();
        let at = "2030-01-31T08:00:00.000Z";
        let expected = [
            format!("{at}  created       t1  orders  due {at}"),
            format!("{at}  cancelled     t1  orders  correlation \"order-7\""),
            format!("{at}  retried       t1  orders  attempt 1 of occurrence 0  refused: no"),
            format!("{at}  dispatched    7 more within a second"),
            format!("{at}  leadership-gained  shard 2, node 2"),
            format!("{at}  node-down     node 1"),
        ];
        assert_eq!(printed.text().lines().collect::<Vec<_>>(), expected);
    }
}

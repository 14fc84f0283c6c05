//! `boomtool watch`: prints events as they happen, one per line.

use std::pin::pin;
use std::time::Duration;

use super::args::events::{EventKindArg, Watch};
use super::cluster::shard_name;
use super::display::due_text;
use super::watch::{should_retry, sleep_unless_stopped};
use super::{Context, ToolError};
use boomerang_client::{Event, EventCursor, EventFilter, EventPage};
use boomerang_core::time_format::format_instant;
use boomerang_model as model;
use clap::ValueEnum;

/// Delay before the next poll after an empty page or a transient error.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub(super) async fn run(
    args: Watch,
    context: &Context,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let filter = EventFilter {
        event_types: args.events.iter().map(|event| event.to_proto()).collect(),
        client_id: args.client_id,
        task: args.task,
        labels: args.labels.iter().map(|(key, value)| format!("{key}={value}")).collect(),
    };
    let mut cursor = if args.recent { EventCursor::Oldest } else { EventCursor::Now };
    let mut stop = pin!(stop);
    loop {
        let delay = match client.events(filter.clone(), cursor.clone()).await {
            Ok(EventPage { events, cursor: next_cursor }) => {
                cursor = next_cursor;
                for event in &events {
                    context
                        .output
                        .line(|| event_text(event), || model::events::Event::from(event.clone()))?;
                }
                if events.is_empty() { POLL_INTERVAL } else { Duration::ZERO }
            }
            Err(error) if should_retry(&error) => POLL_INTERVAL,
            Err(error) => return Err(error.into()),
        };
        if !sleep_unless_stopped(delay, stop.as_mut()).await {
            break;
        }
    }
    context.release(client).await;
    Ok(())
}

fn event_name(event: &Event) -> String {
    let variant =
        EventKindArg::value_variants().iter().find(|variant| variant.to_proto() == event.kind());
    let name = variant.and_then(ValueEnum::to_possible_value);
    name.map_or_else(|| format!("unknown event {}", event.kind), |name| name.get_name().to_owned())
}

fn event_text(event: &Event) -> String {
    let at = format_instant(event.at_ms);
    let kind = event_name(event);
    if let Some(group) = event.group {
        return format!("{at}  {kind:<12}  shard {}, node {}", shard_name(group), event.node_id);
    }
    if let Some(node_id) = event.about_node {
        return format!("{at}  {kind:<12}  node {node_id}");
    }
    if !event.worker_id.is_empty() {
        return format!("{at}  {kind:<12}  worker {}", event.worker_id);
    }
    if event.task_id.is_empty() {
        return format!("{at}  {kind:<12}  {} more within a second", event.count);
    }
    let mut text = format!("{at}  {kind:<12}  {}  {}", event.task_id, event.client_id);
    if !event.name.is_empty() {
        text.push_str(&format!("  {:?}", event.name));
    }
    if event.attempt > 0 {
        text.push_str(&format!("  attempt {} of occurrence {}", event.attempt, event.occurrence));
    } else if event.due_ms > 0 {
        text.push_str(&format!("  due {}", due_text(event.due_ms)));
    }
    if !event.correlation_id.is_empty() && event.correlation_id != event.task_id {
        text.push_str(&format!("  correlation {:?}", event.correlation_id));
    }
    if !event.failure.is_empty() {
        text.push_str(&format!("  {}", event.failure));
    }
    text
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Notify;

    use super::super::args::Command;
    use super::super::tests::prepare;
    use super::*;
    use boomerang_client::EventKind;
    use boomerang_client::fake::FakeNode;
    use boomerang_wire::proto::{ListEventsResponse, boomerang_envelope::Payload};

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
            prepare(&format!("watch --event created --addr {address}"));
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

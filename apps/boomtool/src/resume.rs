//! `boomtool cluster resume`: resumes paused delivery, or shows what that would affect. Delivery
//! is paused after a restore, or if the clock may be wrong. `--overdue` decides what happens to the
//! tasks that became due meanwhile.

use std::collections::BTreeMap;

use boomerang_client::Client;
use boomerang_wire::proto::resume_delivery::Overdue;
use boomerang_wire::proto::{OverdueCounts, OverdueOwner};
use indicatif::HumanCount;
use serde::Serialize;
use serde_json::json;

use super::args::cluster::{OverdueArg, ResumeArgs};
use super::cluster::shard_name;
use super::display::{due_text, key_value_table};
use super::output::note;
use super::{Context, ToolError};
use boomerang_cli::Progress;

const NOT_PAUSED: &str = "delivery is not paused; nothing was changed";

/// The counts of all paused shards. The field names are the keys of the `--json` output.
#[derive(Default, Serialize)]
struct Totals {
    shards: usize,
    paused_shards: usize,
    one_time: u64,
    recurring: u64,
    oldest_due_ms: Option<u64>,
    workflow_steps: u64,
    other_tasks: u64,
    jobs: u64,
    /// Names of the clients whose dead letters would exceed a limit, each with the number of shards
    /// in which they would.
    over_dead_letter_limit: BTreeMap<String, usize>,
}

pub(super) async fn run(
    client: &Client,
    args: ResumeArgs,
    context: &Context,
) -> Result<(), ToolError> {
    let groups = client.cluster_groups().await?.groups;
    // Group 0 is the system shard, which delivers nothing.
    let groups: Vec<u32> = groups.iter().map(|group| group.group).filter(|id| *id > 0).collect();
    let Some(choice) = args.overdue.filter(|_| !args.dry_run) else {
        return print_totals(&count(client, &groups).await?, args.overdue, context);
    };
    if choice == OverdueArg::DeadLetter
        && !args.force
        && let Some(warning) = limit_warning(&count(client, &groups).await?)
    {
        return Err(ToolError::Failed(format!("{warning}, or pass --force; nothing was changed")));
    }
    let overdue = match choice {
        OverdueArg::Fire => Overdue::Fire,
        OverdueArg::Skip => Overdue::Skip,
        OverdueArg::DeadLetter => Overdue::DeadLetter,
    };
    let mut resumed = 0;
    let mut failed = 0;
    for group in &groups {
        let shard = shard_name(*group);
        match client.resume_delivery(*group, overdue).await {
            Ok(result) if result.was_paused => resumed += 1,
            // Not paused, and not resumed earlier with a different choice.
            Ok(result) if [overdue, Overdue::Unspecified].contains(&result.overdue()) => {}
            Ok(result) => {
                let earlier = overdue_name(result.overdue());
                note(&format!("shard {shard} was already resumed with --overdue {earlier}"));
            }
            Err(error) => {
                note(&format!("cannot resume shard {shard}: {error}"));
                failed += 1;
            }
        }
    }
    let shards = groups.len();
    let name = overdue_name(overdue);
    context.output.line(
        || match (resumed, failed) {
            (0, 0) => NOT_PAUSED.to_owned(),
            _ => format!("resumed {resumed} of {shards} shards  overdue tasks: {name}"),
        },
        || json!({ "shards": shards, "resumed": resumed, "failed": failed, "overdue": name }),
    )?;
    match failed {
        0 => Ok(()),
        _ => Err(ToolError::Failed(format!(
            "{failed} of {shards} shards may still be paused; run the command again"
        ))),
    }
}

fn overdue_name(overdue: Overdue) -> String {
    overdue.as_str_name().to_ascii_lowercase().replace('_', "-")
}

async fn count(client: &Client, groups: &[u32]) -> Result<Totals, ToolError> {
    let mut totals = Totals { shards: groups.len(), ..Totals::default() };
    let progress = Progress::new("counting");
    let mut due_count = 0;
    for (counted, group) in (0..).zip(groups) {
        let mut after = None;
        let mut owners = BTreeMap::<_, OverdueOwner>::new();
        loop {
            let page = client.count_overdue(*group, after).await?;
            totals.paused_shards += usize::from(page.paused && after.is_none());
            totals.add(&page);
            due_count += page.one_time + page.recurring + page.workflow_steps + page.other_tasks;
            let detail = format!("{} due tasks", HumanCount(due_count));
            progress.update(counted, Some(groups.len() as u64), detail);
            for mut owner in page.owners {
                let key = (owner.namespace_number, owner.client_number);
                if let Some(earlier) = owners.get(&key) {
                    owner.dead_letters += earlier.dead_letters;
                    owner.bytes += earlier.bytes;
                }
                owners.insert(key, owner);
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        totals.add_owners_over_limit(owners.into_values().collect());
    }
    Ok(totals)
}

impl Totals {
    fn add(&mut self, page: &OverdueCounts) {
        if page.one_time + page.recurring > 0 {
            let earlier_ms = self.oldest_due_ms.unwrap_or(u64::MAX);
            self.oldest_due_ms = Some(earlier_ms.min(page.oldest_due_ms));
        }
        self.one_time += page.one_time;
        self.recurring += page.recurring;
        self.workflow_steps += page.workflow_steps;
        self.other_tasks += page.other_tasks;
        self.jobs += page.jobs;
    }

    /// Counts the `owners` of one shard whose namespace would exceed its dead-letter limit.
    fn add_owners_over_limit(&mut self, owners: Vec<OverdueOwner>) {
        let mut namespaces = BTreeMap::<u32, (u64, u64)>::new();
        for owner in &owners {
            let (dead_letters, bytes) = namespaces.entry(owner.namespace_number).or_default();
            *dead_letters += owner.dead_letters;
            *bytes += owner.bytes;
        }
        for owner in owners {
            let (dead_letters, bytes) = namespaces[&owner.namespace_number];
            if dead_letters > owner.dead_letters_free || bytes > owner.bytes_free {
                *self.over_dead_letter_limit.entry(owner.client_id).or_default() += 1;
            }
        }
    }
}

fn limit_warning(totals: &Totals) -> Option<String> {
    let clients: Vec<&str> = totals.over_dead_letter_limit.keys().map(String::as_str).collect();
    (!clients.is_empty()).then(|| {
        format!(
            "with --overdue dead-letter, these clients would exceed their namespace's dead letter \
             limit and may lose their oldest dead letters: {}; restart the nodes with a \
             higher --dead-letters-per-namespace-max or --dead-letters-disk-percent",
            clients.join(", ")
        )
    })
}

fn print_totals(
    totals: &Totals,
    choice: Option<OverdueArg>,
    context: &Context,
) -> Result<(), ToolError> {
    let text = || {
        if totals.paused_shards == 0 {
            return NOT_PAUSED.to_owned();
        }
        key_value_table(vec![
            ("paused shards", format!("{} of {}", totals.paused_shards, totals.shards)),
            ("overdue one-time tasks", totals.one_time.to_string()),
            ("overdue recurring tasks", totals.recurring.to_string()),
            ("oldest due time", due_text(totals.oldest_due_ms.unwrap_or(0))),
            ("workflow steps that continue", totals.workflow_steps.to_string()),
            ("other due tasks that continue", totals.other_tasks.to_string()),
            ("jobs that continue", totals.jobs.to_string()),
        ])
    };
    context.output.line(text, || totals)?;
    if choice.is_none_or(|choice| choice == OverdueArg::DeadLetter)
        && let Some(warning) = limit_warning(totals)
    {
        note(&format!("warning: {warning}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use boomerang_client::fake::FakeNode;
    use boomerang_wire::proto::boomerang_envelope::Payload;
    use boomerang_wire::proto::cluster_request::Action;
    use boomerang_wire::proto::cluster_response::Body;
    use boomerang_wire::proto::{
        ClusterResponse, DeliveryResumed, OverduePosition, RaftGroup, RaftGroups, Status,
    };
    use serde_json::Value;

    use super::super::tests::boomtool;
    use super::*;

    #[tokio::test]
    async fn resume_sums_pages_checks_limits_and_is_repeatable() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let mut paused = [false, true, true];
        let mut has_failed = false;
        fake.serve(move |request| {
            let Payload::ClusterRequest(request) = request else { panic!("{request:?}") };
            let body = match request.action.unwrap() {
                Action::Groups(_) => {
                    let groups = (0..3).map(|group| RaftGroup { group, ..Default::default() });
                    Body::Groups(RaftGroups { groups: groups.collect() })
                }
                // Each shard has two pages. Only both together exceed the limit.
                Action::CountOverdue(count) => Body::OverdueCounts(OverdueCounts {
                    paused: true,
                    one_time: 3,
                    oldest_due_ms: count.group.into(),
                    owners: vec![OverdueOwner {
                        client_id: "orders".into(),
                        dead_letters: 3,
                        dead_letters_free: 5,
                        ..Default::default()
                    }],
                    next: count.after.is_none().then(OverduePosition::default),
                    ..Default::default()
                }),
                Action::ResumeDelivery(_) if !std::mem::replace(&mut has_failed, true) => {
                    let status = Status::InvalidRequest.into();
                    return Payload::ClusterResponse(ClusterResponse {
                        status,
                        ..Default::default()
                    });
                }
                Action::ResumeDelivery(resume) => Body::DeliveryResumed(DeliveryResumed {
                    was_paused: std::mem::take(&mut paused[resume.group as usize]),
                    overdue: resume.overdue,
                }),
                other => panic!("{other:?}"),
            };
            Payload::ClusterResponse(ClusterResponse { body: Some(body), ..Default::default() })
        });
        let run =
            async |flags: &str| boomtool(&format!("cluster resume {flags} --addr {address}")).await;
        let totals: Value = serde_json::from_str(&run("--dry-run --json").await.0).unwrap();
        assert_eq!(
            [&totals["paused_shards"], &totals["one_time"], &totals["oldest_due_ms"]],
            [&json!(2), &json!(12), &json!(1)]
        );
        let printed = run("--overdue skip --dry-run").await.0;
        assert!(printed.contains("paused shards") && printed.contains("2 of 2"), "{printed}");
        let error = run("--overdue dead-letter").await.1.unwrap_err().to_string();
        assert!(error.contains("orders") && error.contains("nothing was changed"), "{error}");
        let (printed, result) = run("--overdue dead-letter --force").await;
        assert_eq!(printed, "resumed 1 of 2 shards  overdue tasks: dead-letter\n");
        assert!(result.unwrap_err().to_string().contains("run the command again"));
        assert_eq!(run("--overdue skip").await.0, "resumed 1 of 2 shards  overdue tasks: skip\n");
        assert_eq!(run("--overdue skip").await.0, format!("{NOT_PAUSED}\n"));
    }
}

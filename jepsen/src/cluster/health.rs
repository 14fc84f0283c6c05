//! Uses `boomtool` to check that shards are fully replicated and that replicas have equal state
//! digests (hashes).

use std::collections::BTreeSet;
use std::time::Duration;

use boomerang_core::GroupId;
use serde::Deserialize;
use serde_json::Value;

use super::links::Host;
use super::{Cluster, ClusterError, ToolOutput};
use crate::history::EventType;
use crate::polling;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long to retry `boomtool cluster verify`. Replicas compute a digest of their state when they
/// apply the same log entry, so a replica that skips that entry by installing a snapshot reports
/// none.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A replica that lacks more Raft log entries than this has not caught up. Under load, a healthy
/// replica lacks one or two.
const LAG_MAX: u64 = 32;

/// A group ID and a replica ID. Replica IDs are unique only within their group.
pub type ReplicaKey = (u16, u64);

/// A Raft group, as listed by `boomtool cluster shards`.
#[derive(Debug, Clone, Deserialize)]
pub struct Group {
    #[serde(rename = "shard", default, deserialize_with = "group_of_shard")]
    pub group: u16,
    pub state: String,
    pub replicas: Vec<Replica>,
}

/// Converts a shard number to its Raft group. The system shard has no number, and is group 0.
fn group_of_shard<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u16, D::Error> {
    Ok(Option::<u16>::deserialize(deserializer)?.map_or(0, |shard| shard + 1))
}

#[derive(Debug, Clone, Deserialize)]
pub struct Replica {
    pub id: u64,
    #[serde(rename = "node")]
    pub node_id: u64,
    pub voter: bool,
    /// Whether the replica is assigned to the group but has not joined yet.
    pub coming: bool,
    /// How many Raft log entries the replica lacks. `None` if the leader does not know.
    pub lag: Option<u64>,
    /// Whether the replica has stopped catching up.
    #[serde(default)]
    pub stuck: bool,
}

#[derive(Debug, Deserialize)]
struct GroupVerification {
    #[serde(rename = "shard", default, deserialize_with = "group_of_shard")]
    group: u16,
    agree: bool,
    failed: Option<String>,
    replicas: Vec<Digest>,
}

impl GroupVerification {
    /// Whether the replicas that reported a digest disagree.
    fn differs(&self) -> bool {
        let reporting_replicas = self.replicas.iter().filter(|replica| replica.failed.is_none());
        let states: BTreeSet<_> = reporting_replicas
            .map(|replica| (&replica.digest, replica.rows, replica.applied))
            .collect();
        self.failed.is_none() && states.len() > 1
    }
}

#[derive(Debug, Deserialize)]
struct Digest {
    id: u64,
    node: u64,
    rows: u64,
    digest: String,
    applied: u64,
    failed: Option<String>,
}

/// The output of `boomtool cluster verify`, and the per-group results parsed from it.
type Verification = (ToolOutput, Vec<GroupVerification>);

enum VerifyError {
    /// Some replicas did not report a digest.
    Incomplete(Verification),
    Tool(ClusterError),
}

impl Group {
    /// Describes why the group is not fully replicated. `None` if it has a leader and at least
    /// `voters_min` voters, and every replica is caught up, on one of `nodes`, and not in `lost`.
    fn problem(
        &self,
        voters_min: usize,
        nodes: &BTreeSet<u64>,
        lost: &BTreeSet<ReplicaKey>,
    ) -> Option<String> {
        let replica_problem = self.replicas.iter().find_map(|replica| {
            let problem = if lost.contains(&(self.group, replica.id)) {
                "lost its state but kept its ID"
            } else if !nodes.contains(&replica.node_id) {
                "belongs to a replaced node"
            } else if replica.stuck {
                "is stuck"
            } else if replica.lag.is_none_or(|lag| lag > LAG_MAX) {
                "has not caught up"
            } else {
                return None;
            };
            Some(format!(", and replica {} on node {} {problem}", replica.id, replica.node_id))
        });
        let voters = self.replicas.iter().filter(|replica| replica.voter).count();
        if self.state == "ok" && voters >= voters_min && replica_problem.is_none() {
            return None;
        }
        Some(format!(
            "shard {} is {} on {:?}{}",
            GroupId(self.group),
            self.state,
            replica_nodes(self),
            replica_problem.unwrap_or_default()
        ))
    }
}

impl Cluster {
    /// Lists every Raft group with its replicas.
    pub async fn groups(&self) -> Result<Vec<Group>, ClusterError> {
        let output = self.boomtool_checked(&["cluster", "shards"]).await?;
        output
            .lines
            .into_iter()
            .map(|line| serde_json::from_value(line).map_err(ClusterError::unexpected_output))
            .collect()
    }

    /// Lists the replicas on `host` that have joined their group.
    pub async fn replicas_on(&self, host: Host) -> Result<Vec<ReplicaKey>, ClusterError> {
        let node = self.status(host)?.node;
        let mut keys = Vec::new();
        for group in self.groups().await? {
            let members =
                group.replicas.iter().filter(|replica| replica.node_id == node && !replica.coming);
            keys.extend(members.map(|replica| (group.group, replica.id)));
        }
        Ok(keys)
    }

    /// Records that a fault has erased or rolled back the data of `replicas`. From now on, a shard
    /// that lists one of them is not fully replicated.
    pub fn mark_lost(&self, replicas: Vec<ReplicaKey>) {
        self.inner.lost_replicas.lock().extend(replicas);
    }

    /// Waits until every shard has a leader and no replica move in progress, and all its replicas
    /// are on current nodes, caught up and not lost ([`Cluster::mark_lost`]).
    pub async fn wait_until_replicated(&self, timeout: Duration) -> Result<(), ClusterError> {
        let result =
            polling::retry_request(timeout, POLL_INTERVAL, || self.check_replicated()).await;
        result.map_err(|details| ClusterError::NotReplicated { timeout, details })
    }

    /// On failure, describes the shards that are not fully replicated.
    async fn check_replicated(&self) -> Result<(), String> {
        let nodes: BTreeSet<u64> = self.statuses().iter().map(|status| status.node).collect();
        let groups = self.groups().await.map_err(|error| error.to_string())?;
        if groups.is_empty() {
            return Err("there are no shards".to_owned());
        }
        let replicas = self.settings().replicas;
        let lost = self.inner.lost_replicas.lock().clone();
        let problems: Vec<String> =
            groups.iter().filter_map(|group| group.problem(replicas, &nodes, &lost)).collect();
        if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
    }

    /// Runs `boomtool cluster verify`, records each replica's digest in the history, and returns
    /// the tool's output. Fails if some replicas never report a digest, unless a mismatch has
    /// already been found.
    pub async fn record_digests(&self) -> Result<ToolOutput, ClusterError> {
        let verify_result =
            polling::retry_request(DIGEST_TIMEOUT, POLL_INTERVAL, || self.verify_once()).await;
        let conclusive = verify_result.is_ok();
        let (output, results) = match verify_result {
            Ok(verification) | Err(VerifyError::Incomplete(verification)) => verification,
            Err(VerifyError::Tool(error)) => return Err(error),
        };
        results.iter().for_each(|result| self.record_group_digests(result));
        if conclusive {
            Ok(output)
        } else {
            Err(ClusterError::NoDigest {
                timeout: DIGEST_TIMEOUT,
                details: describe_missing_digests(&results, &output),
            })
        }
    }

    /// Runs one verification. Succeeds if all replicas reported a digest, or if some digests
    /// differ.
    async fn verify_once(&self) -> Result<Verification, VerifyError> {
        let output = self.boomtool(&["cluster", "verify"]).await.map_err(VerifyError::Tool)?;
        let results: Vec<GroupVerification> = output
            .lines
            .iter()
            .cloned()
            .filter_map(|line| serde_json::from_value(line).ok())
            .collect();
        let has_mismatch = results.iter().any(GroupVerification::differs);
        let conclusive = output.code == Some(0) || has_mismatch;
        if conclusive {
            Ok((output, results))
        } else {
            Err(VerifyError::Incomplete((output, results)))
        }
    }

    fn record_group_digests(&self, result: &GroupVerification) {
        for replica in result.replicas.iter().filter(|replica| replica.failed.is_none()) {
            self.recorder().record(EventType::Digest {
                group: result.group,
                replica: replica.id,
                node: replica.node,
                index: replica.applied,
                digest: replica.digest.clone(),
            });
        }
    }
}

/// Describes the replicas that did not report a digest.
fn describe_missing_digests(results: &[GroupVerification], output: &ToolOutput) -> String {
    let mut details = Vec::new();
    for result in results.iter().filter(|result| !result.agree) {
        let failures =
            result.replicas.iter().filter_map(|replica| Some((replica, replica.failed.as_ref()?)));
        let names = failures.map(|(replica, error)| {
            format!("replica {} on node {}: {error}", replica.id, replica.node)
        });
        let names = names.collect::<Vec<_>>().join(", ");
        let names = if names.is_empty() {
            result.failed.as_deref().unwrap_or("no replicas")
        } else {
            &names
        };
        details.push(format!("shard {}: {names}", GroupId(result.group)));
    }
    match (output.code, output.stderr.trim()) {
        (None, _) => details.push("boomtool timed out".into()),
        (_, "") => {}
        (_, stderr) => details.push(stderr.to_owned()),
    }
    details.join("; ")
}

fn replica_nodes(group: &Group) -> Vec<u64> {
    group.replicas.iter().map(|replica| replica.node_id).collect()
}

/// Parses each line as JSON, skipping lines that are not valid JSON.
pub(super) fn parse_json_lines(text: &str) -> Vec<Value> {
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn shard_with_lost_or_lagging_replica_is_not_replicated() {
        let problem = |lag: Option<u64>, stuck: bool, lost: ReplicaKey| {
            let replica = Replica { id: 4, node_id: 7, voter: true, coming: false, lag, stuck };
            let group = Group { group: 2, state: "ok".to_owned(), replicas: vec![replica] };
            group.problem(1, &BTreeSet::from([7]), &BTreeSet::from([lost]))
        };
        let expected =
            |text: &str| Some(format!("shard 1 is ok on [7], and replica 4 on node 7 {text}"));
        assert_eq!(problem(Some(LAG_MAX), false, (3, 4)), None);
        assert_eq!(problem(Some(0), false, (2, 4)), expected("lost its state but kept its ID"));
        assert_eq!(problem(Some(1), true, (3, 4)), expected("is stuck"));
        assert_eq!(problem(Some(LAG_MAX + 1), false, (3, 4)), expected("has not caught up"));
        assert_eq!(problem(None, false, (3, 4)), expected("has not caught up"));
    }

    #[test]
    fn replicas_without_digest_are_listed() {
        let busy_replica =
            json!({"id": 4, "node": 7, "rows": 0, "digest": "", "applied": 0, "failed": "busy"});
        let results = json!([
            {"shard": 1, "agree": true, "replicas": []},
            {"shard": 2, "agree": false, "replicas": [busy_replica]},
            {"shard": 3, "agree": false, "failed": "the shard has no leader", "replicas": []},
        ]);
        let results: Vec<GroupVerification> = serde_json::from_value(results).unwrap();
        let output =
            ToolOutput { code: Some(1), lines: Vec::new(), stderr: "error: 2 shards\n".into() };
        assert_eq!(
            describe_missing_digests(&results, &output),
            "shard 2: replica 4 on node 7: busy; shard 3: the shard has no leader; error: 2 shards"
        );
    }
}

//! What a prefetched job may and may not lose.

use super::*;

impl TestShard {
    /// Checks what `request` has done to the jobs that were prefetched before it.
    pub(super) fn check_prefetched(
        &mut self,
        request: &JobRequest,
        before: &BTreeMap<ItemId, JobRow>,
    ) -> Result<(), String> {
        let now_ms = self.meta.now_ms;
        for (id, job) in self.jobs() {
            let Some(old) = before.get(&id) else { continue };
            if !old.running().is_some_and(|attempt| attempt.is_prefetched) {
                continue;
            }
            let attempt = job.last_attempt.as_ref().unwrap();
            if !attempt.is_prefetched {
                assert_eq!(attempt.started_ms, now_ms, "{id} has lost part of its timeout");
                let is_late = old.expires_ms.is_some_and(|expires_ms| expires_ms < now_ms);
                let is_heartbeat = matches!(request, JobRequest::Heartbeat(..));
                assert!(!(is_late && is_heartbeat), "{id} has started after its expiry");
            }
            if *request != JobRequest::Deadline(id) || job.running().is_some() || old.cancelling {
                continue;
            }
            assert_eq!((job.state, job.attempt), (JobState::Waiting, old.attempt), "{id}");
            if !must_confirm_start(old)
                && (!self.uncounted_runs.insert(id) || job.spec.retry.attempts_max == 1)
            {
                return Err(format!("{id} may have had too many runs that used no attempt"));
            }
        }
        Ok(())
    }
}

#[test]
fn timeout_and_attempt_count_from_first_heartbeat() {
    let mut shard = TestShard::default();
    let retry = Retry { attempts_max: 2, ..Retry::default() };
    let spec = JobSpec { lease_ms: 20_000, timeout_ms: 5_000, retry, ..JobSpec::default() };
    let id = shard.submit(NewJob { spec, ..NewJob::default() }).id;
    let prefetch = |shard: &mut TestShard| {
        let claim = ClaimJobs { is_prefetch: true, ..shard.claim(vec![id]) };
        shard.request(1, JobRequest::Claim(claim));
        let job = &shard.jobs()[&id];
        (Lease { id, token: job.running().unwrap().token, holder: OWNER }, must_confirm_start(job))
    };
    assert!(!prefetch(&mut shard).1);
    shard.request(20_000, JobRequest::Deadline(id));
    assert_eq!(shard.jobs()[&id].attempt, 1);

    let (lease, must_confirm) = prefetch(&mut shard);
    assert!(must_confirm, "the first worker may have died because of this job");
    for (elapsed_ms, is_timed_out) in [(9_000, false), (4_999, false), (1, true)] {
        let reply = shard.request(elapsed_ms, JobRequest::Heartbeat(lease, None));
        assert!(
            matches!(reply, JobReply::Extended { cancel, timed_out, .. } if [cancel, timed_out] == [is_timed_out; 2])
        );
    }
    shard.request(20_000, JobRequest::Deadline(id));
    assert_eq!(shard.jobs()[&id].attempt, 2);
}

//! Copies of a poll that share a request ID, and leases that a poll must give back.

use boomerang_faults::Fault;
use futures::future::join_all;
use rand::rngs::StdRng;

use super::*;
use crate::api::with_request_id;
use crate::auth::fingerprint::Fingerprint;

const JOBS: usize = 12;

impl Fixture {
    async fn poll_copy(&self, id: &str, is_repeat: bool, request: PollQueuesRequest) -> Vec<Lease> {
        let id = UniqueRequestId { id: id.into(), is_repeat };
        let session = with_request_id(self.worker.clone(), &request.clone().into(), Some(&id));
        self.test_node.call(&session.unwrap(), request).await.unwrap().leases
    }
}

/// A worker sends the copies of each poll in any order, cancels some, and uses one response. Fails
/// if the responses differ, or if a job with one attempt does not run exactly once.
async fn work_through_lost_responses(rng: &mut StdRng) -> Result<(), String> {
    let settings =
        QueueSettings { partitions: Some(rng.random_range(1..=4)), ..Default::default() };
    let fixture = Fixture::start(settings).await;
    let retry = Some(RetryPolicy { max_attempts: 1, ..Default::default() });
    for number in 0..JOBS {
        fixture.submit([NewJob { retry, ..named(&number.to_string()) }]).await;
    }
    let mut completed = Vec::new();
    for number in 0..20 * JOBS {
        let id = number.to_string();
        let request = poll_request(rng.random_range(1..4), 0);
        let copies = (0..rng.random_range(2..5)).map(|copy| {
            let delay = Duration::from_millis(rng.random_range(0..3));
            let is_cancelled = copy == 0 && rng.random_bool(0.3);
            let poll = fixture.poll_copy(&id, copy > 0, request.clone());
            async move {
                sleep(delay).await;
                timeout(if is_cancelled { Duration::ZERO } else { 10 * SECOND }, poll).await.ok()
            }
        });
        let responses: Vec<_> = join_all(copies).await.into_iter().flatten().collect();
        if responses.iter().any(|leases| names(leases) != names(&responses[0])) {
            return Err(format!(
                "{:?}",
                Vec::from_iter(responses.iter().map(|found| names(found)))
            ));
        }
        for lease in &responses[rng.random_range(0..responses.len())] {
            fixture.finish(lease, Outcome::Complete).await.map_err(|problem| problem.text)?;
            completed.push(job(lease).name.clone());
        }
        if completed.len() == JOBS {
            return Ok(());
        }
    }
    Err(format!("only {completed:?} ran"))
}

#[tokio::test(start_paused = true)]
async fn copies_of_a_poll_have_one_result() {
    for seed in rounds(12) {
        work_through_lost_responses(&mut seed.rng()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn forgotten_poll_is_detected() {
    let mut rng = rounds(1).next().unwrap().rng();
    boomerang_faults::on_this_thread(&[Fault::ForgetRequests]);
    let result = work_through_lost_responses(&mut rng).await;
    boomerang_faults::on_this_thread(&[]);
    assert!(result.is_err());
}

#[tokio::test(start_paused = true)]
async fn closed_poll_leaves_its_job_to_the_next_one() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    let waiting = fixture.poll_copy("a", false, poll_request(1, 50_000));
    let repeat_and_submit = async {
        sleep(SECOND).await;
        assert!(fixture.poll_copy("a", true, poll_request(1, 50_000)).await.is_empty());
        fixture.submit([named("late")]).await;
    };
    let started = Instant::now();
    assert!(tokio::join!(waiting, repeat_and_submit).0.is_empty());
    let leases = fixture.poll_copy("b", false, poll_request(1, 50_000)).await;
    assert_eq!((names(&leases).as_str(), started.elapsed().as_secs()), ("late", 1));
}

#[tokio::test(start_paused = true)]
async fn poll_is_closed_before_its_queue_has_a_first_job() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    fixture.delete().await.unwrap();
    assert!(fixture.poll_copy("a", true, poll_request(1, 0)).await.is_empty());
    fixture.submit([named("first")]).await;
    assert!(fixture.poll_copy("a", false, poll_request(1, 0)).await.is_empty());
    assert_eq!(names(&fixture.poll_copy("b", false, poll_request(1, 0)).await), "first");
}

#[tokio::test(start_paused = true)]
async fn repeat_renews_only_the_leases_that_are_still_valid() {
    let settings = QueueSettings { lease_ms: Some(10_000), ..Default::default() };
    let fixture = Fixture::start(settings).await;
    fixture.submit([named("a"), named("b")]).await;
    let first = fixture.poll_copy("id", false, poll_request(2, 0)).await;
    fixture.finish(&first[0], Outcome::Complete).await.unwrap();
    sleep(8 * SECOND).await;
    let repeated = fixture.poll_copy("id", true, poll_request(2, 0)).await;
    assert_eq!((names(&repeated).as_str(), &repeated[0].token), ("b", &first[1].token));
    sleep(Duration::from_millis(repeated[0].valid_for_ms) - SECOND).await;
    fixture.heartbeat(&repeated[0]).await.unwrap();
    sleep(20 * SECOND).await;
    assert!(fixture.poll_copy("id", true, poll_request(2, 0)).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn waiting_poll_of_a_revoked_worker_gets_no_job() {
    for (partitions, removes_client) in [(1, false), (1, true), (4, false)] {
        let settings = QueueSettings { partitions: Some(partitions), ..Default::default() };
        let fixture = Fixture::start(settings).await;
        let node = &fixture.test_node;
        let client_id = || "mallory".to_owned();
        let client = ClientRegistrationRequest {
            client_id: client_id(),
            password: "a long password".into(),
            roles: vec!["worker".into()],
            ..Default::default()
        };
        node.call(&node.admin(), client).await.unwrap();
        let key = CreateApiKeyRequest { client_id: client_id(), ..Default::default() };
        let key_id = node.call(&node.admin(), key).await.unwrap().key_id;
        let row = node.node.directory.client(&client_id().parse().unwrap()).unwrap().unwrap();
        let session = Arc::into_inner(node.session_of("mallory")).unwrap();
        let session = session.opened_with(Some(Fingerprint::of(&row)), Some(key_id.clone()));
        let session = Arc::new(session);
        for is_revoked in [false, true] {
            let revoke_and_submit = async {
                sleep(5 * SECOND).await;
                if is_revoked && removes_client {
                    let remove = ClientDeregistrationRequest {
                        client_id: client_id(),
                        ..Default::default()
                    };
                    node.call(&node.admin(), remove).await.unwrap();
                } else if is_revoked {
                    let revoke = RevokeApiKeyRequest { key_id: key_id.clone() };
                    node.call(&node.admin(), revoke).await.unwrap();
                }
                let retry = Some(RetryPolicy { max_attempts: 1, ..Default::default() });
                fixture.submit([NewJob { retry, ..named("a") }]).await;
            };
            let poll = node.call(&session, poll_request(1, 20_000));
            let (response, ()) = tokio::join!(poll, revoke_and_submit);
            assert_eq!(names(&response.unwrap().leases), if is_revoked { "" } else { "a" });
        }
        assert_eq!(names(&fixture.poll(poll_request(1, 1_000)).await), "a");
    }
}

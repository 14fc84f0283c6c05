//! Tests of the agent's credentials and connection errors.

use boomerang_client::fake;
use boomerang_testkit::Signal;
use boomerang_wire::proto::finish_job_request::Outcome;

use crate::fixture::{Fixture, TIMEOUT, shell};

#[tokio::test]
async fn outcome_is_reported_after_late_token_rotation() {
    let fixture = Fixture::new().await;
    let path = fixture.dir.path().join("token");
    let flags = ["--allow-shell", "--token-file", path.to_str().unwrap()];
    std::fs::write(&path, "first\n").unwrap();
    fixture.node.send_modify(|node| node.valid_token = Some("first".into()));
    let _agent = fixture.agent(&flags);
    fixture.submit(shell("echo $$; exec sleep 99"));
    let processes = fixture.processes(1).await;

    fixture.node.send_modify(|node| node.valid_token = Some("second".into()));
    processes[0].signal(Signal::KILL);
    fixture.wait_for_log("job finished").await;
    fixture.wait_for_log("token: has expired").await;

    std::fs::write(&path, "second\n").unwrap();
    assert_eq!(fixture.finished().await.outcome(), Outcome::Fail);
    assert_eq!(fixture.run(shell("true")).await.outcome(), Outcome::Complete);
}

#[tokio::test]
async fn missing_token_file_stops_the_agent() {
    let fixture = Fixture::new().await;
    let agent = fixture.agent(&["--allow-shell", "--token-file=/missing/token"]);
    assert_eq!(agent.wait(TIMEOUT).await.and_then(|status| status.code()), Some(1));
    fixture.wait_for_log("cannot read /missing/token").await;
}

#[tokio::test]
async fn log_says_why_the_connection_failed() {
    let fixture = Fixture::new().await;
    let address = fake::dead_address().to_string();
    let _agent = fixture.agent(&["--allow-shell", "--server", &address]);
    fixture.wait_for_log(&format!("cannot connect to {address}: Connection refused")).await;
}

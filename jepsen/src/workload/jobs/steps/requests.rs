//! Builds the request of each [`StepCall`], and converts its response.

use boomerang_client::ClientError;
use boomerang_core::Fence;
use boomerang_wire::proto::{self, finish_job_request, job_step};
use boomerang_wire::responses::ResponseMessage as _;
use serde_json::json;

use crate::history::steps::{
    Program, Step, StepCall, StepCallResult, StepJob, StepLease, StepView, result_of,
};
use crate::history::work::{JobId, State};
use crate::workload::flows::requests::Transport;
use crate::workload::jobs::STEPS_QUEUE;
use crate::workload::jobs::requests::{POLL_WAIT_MS, fence, job_state, list_jobs, missing};

/// The name of every step and signal.
const NAME: &str = "step";
const SLEEP_MS: u64 = 100;
const POLL_SLOTS: u32 = 8;

pub(in crate::workload::jobs) async fn send(
    client: &impl Transport,
    call: StepCall,
) -> Result<StepCallResult, ClientError> {
    Ok(match call {
        StepCall::Submit { token, program } => {
            let job = proto::NewJob { idempotency_key: token.to_string(), ..new_job(program) };
            let request =
                proto::CreateJobsRequest { queue: STEPS_QUEUE.to_owned(), jobs: vec![job] };
            let job = client.send(request).await?.jobs.pop().ok_or_else(|| missing("the job"))?;
            ClientError::check(job.response_status())?;
            StepCallResult::Submitted(job.job_id)
        }
        StepCall::Signal { job, number } => {
            let request = proto::SignalJobRequest {
                job_id: job,
                signal: NAME.to_owned(),
                payload: number.to_string(),
                idempotency_key: number.to_string(),
            };
            client.send(request).await?;
            StepCallResult::Done
        }
        StepCall::Cancel { job } => {
            client.send(proto::CancelJobRequest { job_id: job }).await?;
            StepCallResult::Done
        }
        StepCall::Poll => {
            let request = proto::PollQueuesRequest {
                queues: vec![STEPS_QUEUE.to_owned()],
                worker_id: "step-worker".to_owned(),
                slots: POLL_SLOTS,
                wait_ms: POLL_WAIT_MS,
                free: None,
                prefetch: false,
            };
            let mut leases = Vec::new();
            for lease in client.send(request).await?.leases {
                let job = lease.job.ok_or_else(|| missing("the job"))?;
                let payload = job.input.unwrap_or_default().payload;
                let program = serde_json::from_slice(&payload).map_err(|_| missing("a program"))?;
                // A lease may carry only some of the job's steps.
                let steps = if lease.steps.len() < job.step_count as usize {
                    list_steps(client, &job.job_id).await?
                } else {
                    lease.steps.iter().map(view).collect::<Result<_, _>>()?
                };
                let lease = fence(&lease.token)?;
                leases.push(StepLease { job: job.job_id, lease, program, steps });
            }
            StepCallResult::Claimed(leases)
        }
        StepCall::Record { job, lease, program, step } => {
            let request = proto::RecordJobStepsRequest {
                job_id: job,
                token: lease.to_string(),
                steps: vec![new_step(lease, program, step)],
            };
            let stored = client.send(request).await?.steps.pop();
            StepCallResult::Recorded(view(&stored.ok_or_else(|| missing("the step"))?)?)
        }
        StepCall::Suspend { job, lease } => {
            client.send(finish(job, lease, finish_job_request::Outcome::Suspend)).await?;
            StepCallResult::Done
        }
        StepCall::Complete { job, lease } => {
            let result = result_of(&job);
            let request = finish(job, lease, finish_job_request::Outcome::Complete);
            client.send(proto::FinishJobRequest { result: result.into(), ..request }).await?;
            StepCallResult::Done
        }
        StepCall::ReadAll => {
            let mut jobs = Vec::new();
            for job in list_jobs(client, STEPS_QUEUE).await? {
                let state = job_state(&job)?;
                let steps = list_steps(client, &job.job_id).await?;
                let parent = Some(job.parent).filter(|parent| !parent.is_empty());
                jobs.push(StepJob { id: job.job_id, parent, state, steps });
            }
            StepCallResult::Jobs(jobs)
        }
    })
}

/// The steps of every program fit into one page.
async fn list_steps(client: &impl Transport, job: &str) -> Result<Vec<StepView>, ClientError> {
    let request = proto::ListJobStepsRequest { job_id: job.to_owned(), ..Default::default() };
    let page = client.send(request).await?;
    page.steps.iter().map(view).collect()
}

fn new_job(program: Program) -> proto::NewJob {
    let payload = json!(program).to_string().into();
    let input = Some(proto::JobInput { payload, ..Default::default() });
    proto::NewJob { input, ..Default::default() }
}

fn new_step(lease: Fence, program: Program, step: Step) -> proto::NewJobStep {
    let new = |kind: job_step::Kind, occurrence: u32| proto::NewJobStep {
        kind: kind.into(),
        name: NAME.to_owned(),
        occurrence,
        ..Default::default()
    };
    match step {
        Step::Run(occurrence) => proto::NewJobStep {
            result: format!("\"{lease}\""),
            ..new(job_step::Kind::Run, occurrence)
        },
        Step::Sleep => {
            proto::NewJobStep { delay_ms: Some(SLEEP_MS), ..new(job_step::Kind::Sleep, 1) }
        }
        Step::Wait(occurrence) => new(job_step::Kind::Wait, occurrence),
        Step::Call => {
            let child =
                if program == Program::Parent { Program::Child } else { Program::StuckChild };
            proto::NewJobStep {
                queue: STEPS_QUEUE.to_owned(),
                job: Some(new_job(child)),
                ..new(job_step::Kind::Call, 1)
            }
        }
    }
}

fn finish(
    job_id: JobId,
    lease: Fence,
    outcome: finish_job_request::Outcome,
) -> proto::FinishJobRequest {
    proto::FinishJobRequest {
        job_id,
        token: lease.to_string(),
        outcome: outcome.into(),
        ..Default::default()
    }
}

fn view(stored: &proto::JobStep) -> Result<StepView, ClientError> {
    let step = match stored.kind() {
        job_step::Kind::Unspecified => return Err(missing("the kind of a step")),
        job_step::Kind::Run => Step::Run(stored.occurrence),
        job_step::Kind::Sleep => Step::Sleep,
        job_step::Kind::Wait => Step::Wait(stored.occurrence),
        job_step::Kind::Call => Step::Call,
    };
    let state = match stored.state() {
        job_step::State::Pending => State::Waiting,
        job_step::State::Succeeded => State::Succeeded,
        job_step::State::Failed | job_step::State::TimedOut => State::Failed,
    };
    Ok(StepView { step, state, result: String::from_utf8_lossy(&stored.result).into_owned() })
}

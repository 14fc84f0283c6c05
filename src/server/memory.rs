//! Charges the memory of a request and of its response, in the same way for every transport.
//!
//! A request is charged to the `requests` budget, and a large response to the `responses` budget.
//! What must not wait for these, or cannot be rejected any more, is charged to the connection:
//!
//! - Requests without credentials. Rejecting them would let a flood block probes and logins.
//! - Long polls, which would take the share that their tenant's short requests need.
//! - Requests that finish or remove work, and the responses to polls if their budget is used up.
//! - Small responses, and the part of a request or response that exceeds its estimate.
//!
//! [`crate::connection_limiter`] bounds that memory by evicting connections.
//!
//! An *operation* is one call of the service. A request may execute several. To *reserve* memory is
//! to obtain it in advance, which can wait or fail. To *charge* it never fails.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::{Exhausted, Holder, Permit, Tenant};
use boomerang_base::trace::TraceContext;
use boomerang_core::locks::Mutex;
use boomerang_service::auth::sessions::Session;
use boomerang_service::problem::Problem;
use boomerang_service::{Service, api};
use boomerang_wire::FRAME_BYTES_MAX;
use boomerang_wire::operations::{effect, wait_ms};
use boomerang_wire::proto::FinishJobRequest;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::routing::Effect;

use crate::connection_limiter::{ConnectionAccount, ConnectionCharge};

/// How long a request waits for a budget before it is rejected.
pub(crate) const BUDGET_WAIT: Duration = Duration::from_secs(1);
/// A body or response up to this size needs no reservation.
pub(crate) const SMALL_BYTES: usize = 16 * 1024;
/// Memory of one request and its futures, on a connection or stream that carries many.
pub(crate) const MESSAGE_BYTES: usize = 2 * 1024;
/// Measured memory of one operation of a batch while it waits for its log entry.
const BATCH_OPERATION_BYTES: usize = 12 * 1024;
const LONG_POLL_BYTES: usize = 16 * 1024;
/// A request is in memory as it was received, and again once it is decoded.
const REQUEST_COPIES: usize = 2;
/// A result is in memory as it was returned, and again as JSON.
const RESULT_COPIES: usize = 2;
/// Until a body is decoded, its request is assumed to need this multiple of its size, because of
/// list and map elements.
const ESTIMATE_FACTOR: usize = 16;
/// Elements do not raise the estimate above this, so that the largest default request fits into the
/// part of the smallest budget that is never lent.
const ESTIMATE_BYTES_MAX: usize = REQUEST_COPIES * FRAME_BYTES_MAX;
/// A body up to this size may be a job's outcome, which has up to 78 KiB before base64.
const OUTCOME_BYTES_MAX: usize = 128 * 1024;
/// Once a connection holds this much, requests that finish work and large responses need the
/// budgets too. The long polls of an HTTP/2 connection take up to half of it.
const CONNECTION_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Memory that is charged to a budget as far as it was reserved, and otherwise to a connection.
pub(crate) struct Charge {
    permit: Option<Permit>,
    excess: ConnectionCharge,
}

impl Charge {
    fn resize(&mut self, bytes: usize) {
        if let Some(permit) = self.permit.as_mut().filter(|permit| permit.amount() > bytes) {
            permit.resize(bytes);
        }
        self.excess.resize(bytes - self.permit.as_ref().map_or(0, Permit::amount));
    }
}

/// The memory of one request, from its first byte until it is dropped.
pub(crate) struct RequestMemory {
    connection: Arc<ConnectionAccount>,
    /// What the request costs without its body.
    fixed_bytes: usize,
    state: Mutex<State>,
}

struct State {
    holder: Holder,
    request: Charge,
    /// Reserved for the response, or for the next part of a stream.
    response: Option<Permit>,
    batch_results: ConnectionCharge,
    /// An operation of this request may have changed something. Later ones must not be rejected as
    /// `overloaded`, which tells the caller that nothing was executed.
    has_effect: bool,
}

enum Admission {
    /// The operation must not wait or be rejected, so it does not need the budgets.
    Exempt,
    NeedsBudgets {
        holder: Holder,
        /// The request's memory, if so far only the connection is charged for it.
        unreserved_bytes: Option<usize>,
    },
}

impl RequestMemory {
    pub fn new(connection: &Arc<ConnectionAccount>, holder: Holder, fixed_bytes: usize) -> Self {
        let request = Charge { permit: None, excess: connection.charge(fixed_bytes) };
        let state = State {
            holder,
            request,
            response: None,
            batch_results: connection.charge(0),
            has_effect: false,
        };
        Self { connection: connection.clone(), fixed_bytes, state: Mutex::new(state) }
    }

    /// For one message of a request that is a stream.
    pub fn for_message(&self) -> Self {
        Self::new(&self.connection, self.holder(), MESSAGE_BYTES)
    }

    pub fn mark_authenticated(&self, holder: Holder) {
        self.state.lock().holder = holder;
        self.connection.set_holder(Some(holder));
    }

    fn holder(&self) -> Holder {
        self.state.lock().holder
    }

    /// Whether the connection can hold this much more without the risk of eviction.
    fn fits_connection(&self, bytes: usize) -> bool {
        self.connection.bytes() + bytes <= CONNECTION_BYTES_MAX
            && bytes <= self.connection.budgets().connections.available(self.holder())
    }

    /// Call this before buffering a body of `length` bytes. The caller must limit the length of a
    /// body without credentials, and the time in which any body arrives.
    pub async fn reserve_body(&self, length: usize, wait: Duration) -> Result<(), Exhausted> {
        if length <= SMALL_BYTES || self.holder().tenant == Tenant::Anonymous {
            self.set_decoded(length, 0);
            return Ok(());
        }
        let estimate = (ESTIMATE_FACTOR * length).min(ESTIMATE_BYTES_MAX);
        let bytes = self.fixed_bytes + estimate.max(REQUEST_COPIES * length);
        if length <= OUTCOME_BYTES_MAX
            && self.connection.budgets().requests.available(self.holder()) < bytes
            && self.fits_connection(bytes)
        {
            // The body may be a job's outcome, which must not wait, so charge the connection. If it
            // turns out to be something else, `admit` waits for the budget.
            self.state.lock().request.resize(bytes);
            return Ok(());
        }
        self.reserve_request(bytes, wait).await
    }

    /// Replaces the estimate for a body. `elements` is the memory of its list and map elements.
    pub fn set_decoded(&self, length: usize, elements: usize) {
        self.state.lock().request.resize(self.fixed_bytes + REQUEST_COPIES * length + elements);
    }

    async fn reserve_request(&self, bytes: usize, wait: Duration) -> Result<(), Exhausted> {
        let budget = &self.connection.budgets().requests;
        let permit = budget.acquire_within(self.holder(), bytes, wait).await?;
        let request = &mut self.state.lock().request;
        request.permit = Some(permit);
        request.resize(bytes);
        Ok(())
    }

    /// Reserves an operation's request and response in the budgets, unless the operation is exempt.
    /// Call this before executing it. If [`is_poll`] is true of it, call
    /// [`Self::reserve_poll_response`] afterwards.
    pub async fn admit(&self, request: &Payload, wait: Duration) -> Result<(), Exhausted> {
        let Admission::NeedsBudgets { holder, unreserved_bytes } = self.begin_operation(request)
        else {
            return Ok(());
        };
        if let Some(bytes) = unreserved_bytes {
            self.reserve_request(bytes, wait).await?;
        }
        let estimate = api::response_bytes_max(request, FRAME_BYTES_MAX);
        if estimate > SMALL_BYTES {
            let budget = &self.connection.budgets().responses;
            // Half as much again allows for JSON and base64.
            let permit = budget.acquire_within(holder, estimate + estimate / 2, wait).await?;
            self.state.lock().response = Some(permit);
        }
        Ok(())
    }

    /// Records that an operation starts, and decides whether it must wait for the budgets.
    fn begin_operation(&self, request: &Payload) -> Admission {
        let mut state = self.state.lock();
        let follows_write = state.has_effect;
        state.has_effect |= effect(request) != Effect::ReadOnly;
        let unreserved_bytes = state.request.permit.is_none().then(|| state.request.excess.bytes());
        if let Some(bytes) = unreserved_bytes
            && wait_ms(request) > 0
        {
            state.request.resize(bytes.max(LONG_POLL_BYTES));
        }
        let is_exempt = follows_write
            || is_poll(request)
            || state.holder.tenant == Tenant::Anonymous
            || (finishes_work(request) && self.connection.bytes() < CONNECTION_BYTES_MAX);
        if is_exempt {
            return Admission::Exempt;
        }
        // Release what an earlier operation reserved for its response.
        state.response = None;
        Admission::NeedsBudgets { holder: state.holder, unreserved_bytes }
    }

    /// Executes one of the request's operations.
    pub async fn call(
        &self,
        service: &Arc<Service>,
        session: &Arc<Session>,
        request: Payload,
        trace: Option<TraceContext>,
    ) -> Result<Box<Payload>, Problem> {
        self.admit(&request, BUDGET_WAIT).await?;
        let is_poll = is_poll(&request);
        let result = api::call_in_trace(service, session.clone(), request, trace).await;
        match &result {
            Ok(response) if is_poll => self.reserve_poll_response(service, session, response)?,
            Ok(response) if response.encoded_len() > SMALL_BYTES => {}
            // An idle stream must not keep its reservation.
            _ => self.state.lock().response = None,
        }
        result
    }

    /// Polls are too many to each reserve a response in advance, so the response must fit when it
    /// is ready. If it does not, it must be discarded, and its jobs return to their queues
    /// without using an attempt.
    pub fn reserve_poll_response(
        &self,
        service: &Arc<Service>,
        session: &Arc<Session>,
        response: &Payload,
    ) -> Result<(), Exhausted> {
        let reserved = self.reserve_ready_response(response.encoded_len());
        if let (Err(_), Payload::PollQueuesResponse(claimed)) = (reserved, response) {
            for lease in &claimed.leases {
                let release = FinishJobRequest {
                    job_id: lease.job.as_ref().map(|job| job.job_id.clone()).unwrap_or_default(),
                    token: lease.token.clone(),
                    outcome: Outcome::Release.into(),
                    ..Default::default()
                };
                let service = service.clone();
                let session = session.clone();
                // If this fails, the lease expires.
                tokio::spawn(async move { drop(api::call(&service, session, release).await) });
            }
        }
        reserved
    }

    /// Call this before executing `count` operations at once, and drop the result after them. They
    /// may finish work, so they use the connection rather than wait for the budget.
    pub async fn reserve_batch(&self, count: usize) -> Result<Charge, Exhausted> {
        let bytes = count * BATCH_OPERATION_BYTES;
        let budget = &self.connection.budgets().requests;
        let permit = match budget.available(self.holder()) < bytes && self.fits_connection(bytes) {
            true => None,
            false => Some(budget.acquire_within(self.holder(), bytes, BUDGET_WAIT).await?),
        };
        let mut charge = Charge { permit, excess: self.connection.charge(0) };
        charge.resize(bytes);
        Ok(charge)
    }

    /// Charges the `bytes` by which one result of a batch exceeds its request, until the request
    /// ends. Returns false if the connection cannot hold them; the result must then be discarded.
    /// The first result is always kept, so that a caller who repeats the others makes progress.
    pub fn hold_batch_result(&self, bytes: usize) -> bool {
        let bytes = RESULT_COPIES * bytes;
        let fits = self.fits_connection(bytes);
        let results = &mut self.state.lock().batch_results;
        let is_kept = fits || results.bytes() == 0;
        if is_kept {
            results.resize(results.bytes() + bytes);
        }
        is_kept
    }

    /// Fails if a response to a caller without credentials must be discarded.
    pub fn reserve_anonymous_response(&self, bytes: usize) -> Result<(), Exhausted> {
        let is_anonymous = self.holder().tenant == Tenant::Anonymous;
        if is_anonymous { self.reserve_ready_response(bytes) } else { Ok(()) }
    }

    /// Reserves memory for a response that already exists. Prefers the connection to the budget:
    /// such a response cannot wait, so the budget would reject it whenever the same client's reads
    /// are waiting there.
    fn reserve_ready_response(&self, bytes: usize) -> Result<(), Exhausted> {
        let fits = bytes <= SMALL_BYTES || self.fits_connection(bytes);
        if fits { Ok(()) } else { self.reserve_response(bytes) }
    }

    fn reserve_response(&self, bytes: usize) -> Result<(), Exhausted> {
        if bytes > SMALL_BYTES {
            let permit = self.connection.budgets().responses.try_acquire(self.holder(), bytes)?;
            self.state.lock().response = Some(permit);
        }
        Ok(())
    }

    /// Charges the response, or the next part of a stream. Drop the result once it is written.
    pub fn charge_response(&self, bytes: usize) -> Charge {
        if self.state.lock().response.is_none() {
            let _ = self.reserve_response(bytes);
        }
        let permit = self.state.lock().response.take();
        let mut charge = Charge { permit, excess: self.connection.charge(0) };
        charge.resize(bytes);
        charge
    }

    /// The charges of the response and of the request, which also covers the decoded response.
    pub fn finish(self, response_bytes: usize) -> [Charge; 2] {
        [self.charge_response(response_bytes), self.state.into_inner().request]
    }
}

/// Whether the request claims jobs or may wait.
pub(crate) fn is_poll(request: &Payload) -> bool {
    matches!(request, Payload::PollQueuesRequest(_)) || wait_ms(request) > 0
}

/// Whether the request must succeed even if its tenant's budgets are used up.
fn finishes_work(request: &Payload) -> bool {
    matches!(
        request,
        Payload::HeartbeatJobRequest(_)
            | Payload::HeartbeatWorkerRequest(_)
            | Payload::FinishJobRequest(_)
            | Payload::RecordJobStepsRequest(_)
            | Payload::CompleteStepRequest(_)
            | Payload::CancellationRequest(_)
            | Payload::CancelTasksRequest(_)
            | Payload::CancelJobRequest(_)
            | Payload::CancelRunRequest(_)
            | Payload::SessionRefresh(_)
    )
}

/// Marks an HTTP response whose body is in memory anyway, so that it is not charged.
#[derive(Clone, Copy)]
pub(crate) struct StaticBody;

#[cfg(test)]
mod tests {
    use boomerang_base::budget::Budgets;
    use boomerang_core::NamespaceId;
    use boomerang_wire::proto::Task;

    use super::*;
    use crate::connection_limiter::{ConnectionLimiter, ConnectionLimits};
    use crate::proxy::TrustedProxies;

    #[tokio::test(start_paused = true)]
    async fn workers_continue_while_their_budgets_are_used_up() {
        let budgets = Arc::new(Budgets::default());
        let limits = ConnectionLimits { total: 100, per_address: 100 };
        let limiter = ConnectionLimiter::new(limits, budgets.clone(), TrustedProxies::default());
        let connection = limiter.admit([10, 0, 0, 1].into()).unwrap();
        let holder = Holder::from(NamespaceId(1));
        let _used_up = [&budgets.requests, &budgets.responses]
            .map(|budget| budget.charge(holder, budget.capacity()));
        let new_request = || RequestMemory::new(connection.account(), holder, MESSAGE_BYTES);
        let outcome: Payload = FinishJobRequest::default().into();
        let task: Payload = Task::default().into();
        for (request, is_admitted) in [(outcome, true), (task, false)] {
            let memory = new_request();
            memory.reserve_body(100_000, BUDGET_WAIT).await.unwrap();
            assert_eq!(memory.admit(&request, BUDGET_WAIT).await.is_ok(), is_admitted);
        }
        assert!(new_request().reserve_body(FRAME_BYTES_MAX, BUDGET_WAIT).await.is_err());
        assert!(new_request().reserve_ready_response(FRAME_BYTES_MAX).is_ok());
        let _unread = connection.account().charge(CONNECTION_BYTES_MAX);
        assert!(new_request().reserve_ready_response(FRAME_BYTES_MAX).is_err());
    }
}

//! The simulated transport for the timetable and workflow workloads. It sends each request to a
//! random node, which forwards it to the leader.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use boomerang_client::ClientError;
use boomerang_core::locks::Mutex;
use boomerang_core::{ClientLimits, ClientNumber, Grants, NamespaceId, Owner, Role};
use boomerang_service::auth;
use boomerang_service::auth::sessions::Session;
use boomerang_wire::operations::Request;
use boomerang_wire::responses::ResponseMessage;
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::{sleep, timeout};

use super::receivers::FLOWS_URL;
use super::world::{World, derive_rng};
use crate::workload::flows::requests::{Caller, Transport};

/// The client number and process IDs start at 100 so that they do not collide with those of the
/// simulated clients that register tasks.
pub const OWNER: Owner = Owner { client: ClientNumber(100), namespace: NamespaceId::DEFAULT };
const FIRST_PROCESS: u32 = 100;
/// One-way latency between the client and a node.
const LATENCY: Duration = Duration::from_millis(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Probability that a response is lost during the fault phase.
const RESPONSE_LOSS_RATE: f64 = 0.1;

pub struct SimTransport {
    world: Arc<World>,
    session: Arc<Session>,
    rng: Mutex<SmallRng>,
}

pub fn caller(world: &Arc<World>) -> Caller<SimTransport> {
    let name = "flows".parse().expect("a valid name");
    let grants = Grants::one(Role::Producer, OWNER.namespace);
    let identity = auth::caller::Caller::new(name, OWNER, &grants, [127, 0, 0, 1].into());
    let session = Arc::new(Session::internal(identity, None, ClientLimits::default()));
    let transport =
        SimTransport { world: world.clone(), session, rng: Mutex::new(derive_rng(world.seed, 8)) };
    Caller::new(
        transport,
        FLOWS_URL.to_owned(),
        world.recorder.clone(),
        Arc::new(AtomicU32::new(FIRST_PROCESS)),
    )
}

impl Transport for SimTransport {
    fn send<R: Request>(&self, request: R) -> BoxFuture<'_, Result<R::Response, ClientError>> {
        let node = self.rng.lock().random_range(1..=self.world.plan.nodes);
        let is_lost =
            self.world.receivers.faults_active() && self.rng.lock().random_bool(RESPONSE_LOSS_RATE);
        async move {
            sleep(LATENCY).await;
            let incarnation = self.world.incarnation(node).ok_or(ClientError::Closed)?;
            let service =
                incarnation.service.clone().expect("plans with flows enable the service layer");
            let pending_response = service.respond(self.session.clone(), request.into());
            let response = timeout(
                RESPONSE_TIMEOUT,
                incarnation.stopped.run_until_cancelled(pending_response),
            )
            .await;
            sleep(LATENCY).await;
            match response {
                Ok(Some(Some(response))) if !is_lost && !incarnation.stopped.is_cancelled() => {
                    let response =
                        R::response_in(response).expect("response type matches the request");
                    ClientError::check(response.response_status())?;
                    Ok(response)
                }
                _ => Err(ClientError::Timeout { after: RESPONSE_TIMEOUT }),
            }
        }
        .boxed()
    }
}

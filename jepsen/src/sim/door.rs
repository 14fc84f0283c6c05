//! The way of timetables and workflows into a simulated cluster: to any node, which finds the leader itself.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use boomerang_client::ClientError;
use boomerang_service::auth;
use boomerang_service::auth::sessions::Session;
use boomerang_task::locks::Mutex;
use boomerang_task::{ClientLimits, ClientNumber, Grants, NamespaceId, Owner, Role};
use boomerang_wire::answers::Answer;
use boomerang_wire::operations::Request;
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::{sleep, timeout};

use super::receivers::FLOWS_URL;
use super::world::{World, chance};
use crate::load::flows::requests::{Caller, Door};

/// Above the numbers of the clients of timers, as its processes are above theirs.
pub const OWNER: Owner = Owner { client: ClientNumber(100), namespace: NamespaceId::DEFAULT };
const FIRST_PROCESS: u32 = 100;
/// To a node, or back.
const WAY: Duration = Duration::from_millis(2);
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// While things are broken, so many answers get lost.
const ANSWERS_LOST: f64 = 0.1;

pub struct AnyNode {
    world: Arc<World>,
    session: Arc<Session>,
    rng: Mutex<SmallRng>,
}

pub fn caller(world: &Arc<World>) -> Caller<AnyNode> {
    let (name, grants) = ("flows".parse().expect("a valid name"), Grants::one(Role::Producer, OWNER.namespace));
    let who = auth::caller::Caller::new(name, OWNER, &grants, [127, 0, 0, 1].into());
    let session = Arc::new(Session::of_node(who, None, ClientLimits::default()));
    let door = AnyNode { world: world.clone(), session, rng: Mutex::new(chance(world.seed, 8)) };
    Caller::new(door, FLOWS_URL.to_owned(), world.recorder.clone(), Arc::new(AtomicU32::new(FIRST_PROCESS)))
}

impl Door for AnyNode {
    fn send<R: Request>(&self, request: R) -> BoxFuture<'_, Result<R::Answer, ClientError>> {
        let node = self.rng.lock().random_range(1..=self.world.plan.nodes);
        let is_lost = self.world.receivers.is_broken() && self.rng.lock().random_bool(ANSWERS_LOST);
        async move {
            sleep(WAY).await;
            let life = self.world.life(node).ok_or(ClientError::Closed)?;
            let service = life.service.clone().expect("a plan with flows has services");
            let asked = service.answer(self.session.clone(), request.into());
            let answer = timeout(ANSWER_WITHIN, life.gone.run_until_cancelled(asked)).await;
            sleep(WAY).await;
            match answer {
                Ok(Some(Some(answer))) if !is_lost && !life.gone.is_cancelled() => {
                    let answer = R::answer_in(answer).expect("each request has its kind of answer");
                    ClientError::check(answer.verdict())?;
                    Ok(answer)
                }
                _ => Err(ClientError::Timeout { after: ANSWER_WITHIN }),
            }
        }
        .boxed()
    }
}

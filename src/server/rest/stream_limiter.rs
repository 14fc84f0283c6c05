//! How many streams of events and logs there may be at a time: each looks again and again whether there is something new.

use std::sync::Arc;

use boomerang_service::auth::sessions::Counts;
use boomerang_service::problem::Problem;
use boomerang_task::ClientNumber;
use boomerang_task::locks::Mutex;
use boomerang_wire::problems::Code;

use super::error::Failure;

/// Of one client at this node, and of all.
const EACH_MAX: usize = 64;
const ALL_MAX: usize = 512;

/// How many watch at this node, of each client.
#[derive(Default)]
pub struct StreamLimiter(Mutex<Counts<ClientNumber>>);

/// Its place among them, which it leaves when it is dropped.
pub(super) struct StreamPermit {
    all: Arc<StreamLimiter>,
    client: ClientNumber,
}

impl StreamPermit {
    pub fn enter(all: Arc<StreamLimiter>, client: ClientNumber) -> Result<Self, Failure> {
        let mut counts = all.0.lock();
        for (count, max, whose) in
            [(counts.of(&client), EACH_MAX, "of one client"), (counts.all(), ALL_MAX, "of all clients")]
        {
            if count >= max {
                let text = format!("{count} streams of events or logs are open at this node, the limit {whose}");
                return Err(Problem::new(Code::LimitReached, text).into());
            }
        }
        counts.enter(client);
        drop(counts);
        Ok(Self { all, client })
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.all.0.lock().leave(self.client);
    }
}

//! Limits the number of concurrent event and log streams, because each one polls for updates.

use std::sync::Arc;

use boomerang_core::ClientNumber;
use boomerang_core::locks::Mutex;
use boomerang_service::auth::sessions::Counts;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;

use super::error::Failure;

/// Maximum number of open streams per client on this node.
const PER_CLIENT_MAX: usize = 64;
/// Maximum number of open streams on this node.
const TOTAL_MAX: usize = 512;

/// Counts the open streams on this node, per client.
#[derive(Default)]
pub struct StreamLimiter(Mutex<Counts<ClientNumber>>);

/// Permit for one stream. Released on drop.
pub(super) struct StreamPermit {
    limiter: Arc<StreamLimiter>,
    client: ClientNumber,
}

impl StreamPermit {
    pub fn acquire(limiter: Arc<StreamLimiter>, client: ClientNumber) -> Result<Self, Failure> {
        let mut counts = limiter.0.lock();
        for (count, max, scope) in [
            (counts.get(&client), PER_CLIENT_MAX, "per client"),
            (counts.total(), TOTAL_MAX, "for all clients"),
        ] {
            if count >= max {
                let text = format!(
                    "this node's limit of {count} open event or log streams {scope} is reached"
                );
                return Err(Problem::new(Code::LimitReached, text).into());
            }
        }
        counts.increment(client);
        drop(counts);
        Ok(Self { limiter, client })
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.limiter.0.lock().decrement(self.client);
    }
}

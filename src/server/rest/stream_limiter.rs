//! How many streams of events and logs there may be at a time: each looks again and again whether there is something new.

use std::sync::Arc;

use super::failure::Failure;
use crate::server::access::sessions::Counts;
use crate::server::problem::Problem;
use crate::task::ClientNumber;
use crate::task::locks::Mutex;
use crate::wire::problems::Code;

/// Of one client at this node, and of all.
const EACH_MAX: usize = 64;
const ALL_MAX: usize = 512;

/// How many watch at this node, of each client.
#[derive(Default)]
pub(super) struct Watchers(Mutex<Counts<ClientNumber>>);

/// Its place among them, which it leaves when it is dropped.
pub(super) struct Watcher {
    all: Arc<Watchers>,
    client: ClientNumber,
}

impl Watcher {
    pub fn enter(all: Arc<Watchers>, client: ClientNumber) -> Result<Self, Failure> {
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

impl Drop for Watcher {
    fn drop(&mut self) {
        self.all.0.lock().leave(self.client);
    }
}

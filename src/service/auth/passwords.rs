//! Password hashing with Argon2, which is deliberately slow and memory-hungry. Hashing runs on
//! low-priority threads, with limited concurrency and a bounded queue.

use std::num::NonZeroUsize;
use std::panic::resume_unwind;
use std::sync::{Arc, LazyLock};
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use argon2::password_hash::PasswordHasher;
use argon2::password_hash::phc::{Output, PasswordHash};
use argon2::{Algorithm, Argon2, Block, Params, Version};
use boomerang_core::locks::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Maximum number of concurrent hashes. Each takes about 20 MiB and 20 ms of CPU time.
const CONCURRENCY_MAX: usize = 4;
/// Maximum number of queued passwords, which also bounds the waiting time.
const WAITING_MAX: usize = 32;
/// After a wrong password, the thread sleeps for this multiple of the hashing time before it
/// releases its permit. Guessing can therefore use at most a third of a core per concurrent hash.
const FAILURE_DELAY_FACTOR: u32 = 2;
/// Caps that delay, since hashing takes longer on a busy machine.
const FAILURE_DELAY_MAX: Duration = Duration::from_millis(100);

/// Argon2's working memory for one hash.
type Memory = Vec<Block>;

/// Hashes and verifies passwords with bounded concurrency.
pub struct PasswordPool {
    /// The runtime whose blocking threads do the hashing.
    runtime: Handle,
    /// One permit for each running or queued hash.
    queue: Arc<Semaphore>,
    queue_max: usize,
    /// One permit for each running hash.
    running: Arc<Semaphore>,
    /// Reused while the queue is not empty: getting new memory from the kernel adds about 50% to
    /// the hashing time.
    buffers: Arc<Mutex<Vec<Memory>>>,
}

/// The queue is full, so the password was not hashed.
#[derive(Debug)]
pub struct Busy;

impl PasswordPool {
    pub fn new(runtime: Handle) -> Self {
        // Use at most half of the cores. With a hash running on every core, every other thread
        // would wait several milliseconds each time it needs a core.
        let cores = available_parallelism().map_or(1, NonZeroUsize::get);
        let concurrency = (cores / 2).clamp(1, CONCURRENCY_MAX);
        let queue_max = concurrency + WAITING_MAX;
        Self {
            runtime,
            queue: Arc::new(Semaphore::new(queue_max)),
            queue_max,
            running: Arc::new(Semaphore::new(concurrency)),
            buffers: Arc::default(),
        }
    }

    /// Whether the next request would fail with [`Busy`].
    pub fn is_full(&self) -> bool {
        self.queue.available_permits() == 0
    }

    /// The hash to store for a new password.
    pub async fn hash(&self, password: String) -> Result<String, Busy> {
        self.run_queued(move |_| hash(&password)).await
    }

    /// Checks a password against a stored hash. If `hash` is `None` (an unknown client), returns
    /// `false` after as long as a real check takes, so that timing does not reveal which clients
    /// exist.
    pub async fn verify(&self, password: String, hash: Option<String>) -> Result<bool, Busy> {
        let check = move |memory: &mut Memory| {
            let started = Instant::now();
            let is_valid =
                verify_password(&password, hash.as_deref().unwrap_or(&DUMMY_HASH), memory);
            if !is_valid {
                std::thread::sleep(FAILURE_DELAY_MAX.min(FAILURE_DELAY_FACTOR * started.elapsed()));
            }
            is_valid
        };
        self.run_queued(check).await
    }

    /// Queues `work` for a blocking thread. The permits are held until it finishes, even if the
    /// caller is cancelled.
    async fn run_queued<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Memory) -> T + Send + 'static,
    ) -> Result<T, Busy> {
        let queue_permit = self.queue.clone().try_acquire_owned().map_err(|_| Busy)?;
        let running_permit =
            self.running.clone().acquire_owned().await.expect("the semaphore is never closed");
        let queue = self.queue.clone();
        let queue_max = self.queue_max;
        let buffers = self.buffers.clone();
        let result = self.runtime.spawn_blocking(move || {
            let mut memory = buffers.lock().pop().unwrap_or_default();
            let result = work(&mut memory);
            buffers.lock().push(memory);
            drop((queue_permit, running_permit));
            // The last hash to finish frees the buffers.
            if queue.available_permits() == queue_max {
                buffers.lock().clear();
            }
            result
        });
        // A runtime that is shutting down cancels work that has not started.
        result.await.map_err(|error| {
            if error.is_panic() { resume_unwind(error.into_panic()) } else { Busy }
        })
    }
}

/// The hash of a random password, checked in place of an unknown client's hash.
static DUMMY_HASH: LazyLock<String> = LazyLock::new(|| hash(&rand::random::<u128>().to_string()));

/// The hash to store for a new password. Blocks, so a running node uses its password pool instead.
pub fn hash(password: &str) -> String {
    let hash: PasswordHash = Argon2::default()
        .hash_password(password.as_bytes())
        .expect("the default parameters are valid");
    hash.to_string()
}

fn verify_password(password: &str, hash: &str, memory: &mut Memory) -> bool {
    // `Output` compares in constant time.
    rehash(password, hash, memory).is_some_and(|(hashed, expected)| hashed == expected)
}

/// Hashes `password` with the salt and parameters of a stored hash. Returns the computed and the
/// stored output, or `None` if the stored hash is malformed.
fn rehash(password: &str, hash: &str, memory: &mut Memory) -> Option<(Output, Output)> {
    let stored = PasswordHash::new(hash).ok()?;
    let salt = stored.salt?;
    let expected = stored.hash?;
    let algorithm = Algorithm::try_from(stored.algorithm.as_str()).ok()?;
    let version = Version::try_from(stored.version?).ok()?;
    let params = Params::try_from(&stored).ok()?;
    memory.resize(params.block_count(), Block::new());
    let mut hashed = vec![0; expected.len()];
    let argon2 = Argon2::new(algorithm, version, params);
    argon2
        .hash_password_into_with_memory(password.as_bytes(), &salt, &mut hashed, &mut memory[..])
        .ok()?;
    Some((Output::new(&hashed).ok()?, expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_matches_only_its_own_hash() {
        let stored_hash = hash("boomerang");
        assert!(stored_hash.starts_with("$argon2id$"));
        let mut memory = Memory::new();
        let mut verify = |password, hash: &str| verify_password(password, hash, &mut memory);
        // The second round reuses the memory.
        for _ in 0..2 {
            assert!(verify("boomerang", &stored_hash));
            assert!(!verify("boomerang ", &stored_hash));
            assert!(!verify("boomerang", "not a hash"));
            assert!(!verify("", &DUMMY_HASH));
        }
    }

    #[tokio::test]
    async fn buffers_are_freed_when_queue_is_empty() {
        let passwords = PasswordPool::new(Handle::current());
        let stored_hash = hash("boomerang");
        let verify =
            |password: &str| passwords.verify(password.to_owned(), Some(stored_hash.clone()));
        let (first, second, wrong) =
            tokio::join!(verify("boomerang"), verify("boomerang"), verify("wrong"));
        assert!(first.unwrap() && second.unwrap() && !wrong.unwrap());
        assert!(passwords.buffers.lock().is_empty());
        assert_eq!(passwords.queue.available_permits(), passwords.queue_max);
    }
}

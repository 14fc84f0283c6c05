//! Password hashing with Argon2, which is deliberately slow and memory-hungry. Hashing runs on
//! low-priority threads, within the budget `password_hashes`.

use std::num::NonZeroUsize;
use std::panic::resume_unwind;
use std::sync::{Arc, LazyLock};
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use argon2::password_hash::PasswordHasher;
use argon2::password_hash::phc::{Output, PasswordHash};
use argon2::{Algorithm, Argon2, Block, Params, Version};
use boomerang_base::budget::{Budget, Exhausted, Holder, Permit};
use boomerang_core::locks::Mutex;
use tokio::runtime::Handle;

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
    budget: Budget,
    /// Reused while the budget is in use: getting new memory from the kernel adds about 50% to the
    /// hashing time.
    buffers: Arc<Mutex<Vec<Memory>>>,
}

impl PasswordPool {
    pub fn new(runtime: Handle, budget: Budget) -> Self {
        // Use at most half of the cores. With a hash running on every core, every other thread
        // would wait several milliseconds each time it needs a core.
        let cores = available_parallelism().map_or(1, NonZeroUsize::get);
        budget.set_capacity((cores / 2).clamp(1, budget.capacity()));
        Self { runtime, budget, buffers: Arc::default() }
    }

    /// Waits for the holder's turn to compute one hash.
    pub async fn admit(&self, holder: Holder, time_limit: Duration) -> Result<Permit, Exhausted> {
        self.budget.acquire_within(holder, 1, time_limit).await
    }

    /// The hash to store for a new password.
    pub async fn hash(&self, permit: Permit, password: String) -> Result<String, Exhausted> {
        self.run(permit, move |memory| {
            // `hash` allocates its own memory, and the permit does not cover both.
            *memory = Memory::new();
            hash(&password)
        })
        .await
    }

    /// Checks a password against a stored hash. If `hash` is `None` (an unknown client), returns
    /// `false` after as long as a real check takes, so that timing does not reveal which clients
    /// exist. `record` gets the result before the next hash starts, even if the caller is
    /// cancelled.
    pub async fn verify(
        &self,
        permit: Permit,
        password: String,
        hash: Option<String>,
        record: impl FnOnce(bool) + Send + 'static,
    ) -> Result<bool, Exhausted> {
        let check = move |memory: &mut Memory| {
            let started = Instant::now();
            let is_valid =
                verify_password(&password, hash.as_deref().unwrap_or(&DUMMY_HASH), memory);
            record(is_valid);
            if !is_valid {
                std::thread::sleep(FAILURE_DELAY_MAX.min(FAILURE_DELAY_FACTOR * started.elapsed()));
            }
            is_valid
        };
        self.run(permit, check).await
    }

    /// Runs `work` on a blocking thread. The permit is held until it finishes, even if the caller
    /// is cancelled.
    async fn run<T: Send + 'static>(
        &self,
        permit: Permit,
        work: impl FnOnce(&mut Memory) -> T + Send + 'static,
    ) -> Result<T, Exhausted> {
        let budget = self.budget.clone();
        let buffers = self.buffers.clone();
        let result = self.runtime.spawn_blocking(move || {
            let mut memory = buffers.lock().pop().unwrap_or_default();
            let result = work(&mut memory);
            buffers.lock().push(memory);
            drop(permit);
            // The last hash to finish frees the buffers.
            if budget.largest_holder().is_none() {
                buffers.lock().clear();
            }
            result
        });
        result.await.map_err(|error| match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            // A runtime that is shutting down cancels work that has not started.
            Err(_) => Exhausted { resource: self.budget.resource().name },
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
    use boomerang_base::budget::Budgets;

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
        let passwords = PasswordPool::new(Handle::current(), Budgets::default().password_hashes);
        let stored_hash = hash("boomerang");
        let verify = async |password: &str| {
            let permit = passwords.budget.acquire(Holder::anonymous([10, 0, 0, 1].into()), 1).await;
            passwords.verify(permit, password.to_owned(), Some(stored_hash.clone()), drop).await
        };
        let (first, second, wrong) =
            tokio::join!(verify("boomerang"), verify("boomerang"), verify("wrong"));
        assert!(first.unwrap() && second.unwrap() && !wrong.unwrap());
        assert!(passwords.buffers.lock().is_empty());
    }
}

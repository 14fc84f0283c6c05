//! Passwords are hashed with argon2, which is slow and large on purpose: few at a time, on threads that give way to what is
//! at work, and few wait for that.

use std::num::NonZeroUsize;
use std::panic::resume_unwind;
use std::sync::{Arc, LazyLock};
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use argon2::password_hash::PasswordHasher;
use argon2::password_hash::phc::{Output, PasswordHash};
use argon2::{Algorithm, Argon2, Block, Params, Version};
use boomerang_task::locks::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Hashed at a time at most. Each takes about 20 MiB and some 20 ms of a core.
const AT_A_TIME_MAX: usize = 4;
/// Those that wait to be hashed: longer than this takes, nobody waits.
const WAITING_MAX: usize = 32;
/// After a wrong password, nothing is hashed in its place for so many times as long as it took, so that guesses take a third
/// of the time of a core at most.
const REST_AFTER_WRONG: u32 = 2;
/// Whatever else there was to do meanwhile, it rests no longer than this.
const REST_MAX: Duration = Duration::from_millis(100);

/// What one password is hashed in.
type Memory = Vec<Block>;

/// Hashes passwords, each when it is its turn.
pub struct Passwords {
    /// Whose threads do it.
    threads: Handle,
    /// Those that are hashed, and those that wait for it.
    queue: Arc<Semaphore>,
    queue_max: usize,
    room: Arc<Semaphore>,
    /// Used again as long as others wait: the kernel takes half as long to give new memory as the hashing itself.
    memories: Arc<Mutex<Vec<Memory>>>,
}

/// Too many passwords wait already; nothing was done.
#[derive(Debug)]
pub struct Busy;

impl Passwords {
    pub fn new(threads: Handle) -> Self {
        // Half of the cores at most: where a password is hashed on each of them, whatever else there is to do waits for its
        // turn some milliseconds at every step.
        let cores = available_parallelism().map_or(1, NonZeroUsize::get);
        let at_a_time = (cores / 2).clamp(1, AT_A_TIME_MAX);
        let queue_max = at_a_time + WAITING_MAX;
        Self {
            threads,
            queue: Arc::new(Semaphore::new(queue_max)),
            queue_max,
            room: Arc::new(Semaphore::new(at_a_time)),
            memories: Arc::default(),
        }
    }

    /// Whether so many wait that the next one would be [`Busy`].
    pub fn are_too_many(&self) -> bool {
        self.queue.available_permits() == 0
    }

    /// The hash to store for a new password.
    pub async fn hash(&self, password: String) -> Result<String, Busy> {
        self.in_turn(move |_| hash(&password)).await
    }

    /// Whether a password is the one that was hashed. Without a hash it is not, after the same time.
    pub async fn is_right(&self, password: String, hash: Option<String>) -> Result<bool, Busy> {
        let check = move |memory: &mut Memory| {
            let begun = Instant::now();
            let is_right = is_right(&password, hash.as_deref().unwrap_or(&NOBODYS), memory);
            if !is_right {
                std::thread::sleep(REST_MAX.min(REST_AFTER_WRONG * begun.elapsed()));
            }
            is_right
        };
        self.in_turn(check).await
    }

    /// The place is taken until the work is done, also if nobody waits for it any more.
    async fn in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Memory) -> T + Send + 'static,
    ) -> Result<T, Busy> {
        let queued = self.queue.clone().try_acquire_owned().map_err(|_| Busy)?;
        let room = self.room.clone().acquire_owned().await.expect("the semaphore is never closed");
        let (queue, queue_max, memories) = (self.queue.clone(), self.queue_max, self.memories.clone());
        let done = self.threads.spawn_blocking(move || {
            let mut memory = memories.lock().pop().unwrap_or_default();
            let done = work(&mut memory);
            memories.lock().push(memory);
            drop((queued, room));
            // Whoever is the last to leave gives the memory back.
            if queue.available_permits() == queue_max {
                memories.lock().clear();
            }
            done
        });
        // A node that stops begins nothing more.
        done.await.map_err(|error| if error.is_panic() { resume_unwind(error.into_panic()) } else { Busy })
    }
}

/// The hash of a password nobody knows.
static NOBODYS: LazyLock<String> = LazyLock::new(|| hash(&rand::random::<u128>().to_string()));

fn hash(password: &str) -> String {
    let hash: PasswordHash =
        Argon2::default().hash_password(password.as_bytes()).expect("the default parameters are valid");
    hash.to_string()
}

fn is_right(password: &str, hash: &str, memory: &mut Memory) -> bool {
    // Hashes are compared in a time that does not depend on where they differ.
    hash_again(password, hash, memory).is_some_and(|(hashed, expected)| hashed == expected)
}

/// What comes of a password by the salt and the parameters of a stored hash, and what came of the right one. `None` if the
/// stored hash is none.
fn hash_again(password: &str, hash: &str, memory: &mut Memory) -> Option<(Output, Output)> {
    let stored = PasswordHash::new(hash).ok()?;
    let (salt, expected) = (stored.salt?, stored.hash?);
    let algorithm = Algorithm::try_from(stored.algorithm.as_str()).ok()?;
    let version = Version::try_from(stored.version?).ok()?;
    let params = Params::try_from(&stored).ok()?;
    memory.resize(params.block_count(), Block::new());
    let mut hashed = vec![0; expected.len()];
    let argon2 = Argon2::new(algorithm, version, params);
    argon2.hash_password_into_with_memory(password.as_bytes(), &salt, &mut hashed, &mut memory[..]).ok()?;
    Some((Output::new(&hashed).ok()?, expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_checked_against_its_hash_only() {
        let boomerang = hash("boomerang");
        assert!(boomerang.starts_with("$argon2id$"));
        let mut memory = Memory::new();
        let mut is_right = |password, hash: &str| is_right(password, hash, &mut memory);
        // In memory that has been used, too.
        for _ in 0..2 {
            assert!(is_right("boomerang", &boomerang));
            assert!(!is_right("boomerang ", &boomerang));
            assert!(!is_right("boomerang", "not a hash"));
            assert!(!is_right("", &NOBODYS));
        }
    }

    #[tokio::test]
    async fn memory_is_given_back_when_nobody_waits() {
        let passwords = Passwords::new(Handle::current());
        let boomerang = hash("boomerang");
        let ask = |password: &str| passwords.is_right(password.to_owned(), Some(boomerang.clone()));
        let (first, second, wrong) = tokio::join!(ask("boomerang"), ask("boomerang"), ask("wrong"));
        assert!(first.unwrap() && second.unwrap() && !wrong.unwrap());
        assert!(passwords.memories.lock().is_empty());
        assert_eq!(passwords.queue.available_permits(), passwords.queue_max);
    }
}

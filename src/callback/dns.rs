//! From host names to addresses, such that a slow name server hurts only those who need it.
//!
//! The system's look-up holds a thread, from a pool that the whole node shares, and cannot be given up. So there is one
//! look-up per name at a time, few at a time in all, and what one finds is kept for a moment: also for those who come
//! while it is under way, and if whoever began it has stopped waiting.
//!
//! A client can have names looked up that no server answers for, as many as it likes. So a name that has had an address has
//! places that others do not take, and when it is not found out soon what it means now, it means what it meant last.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use boomerang_task::locks::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Threads that may be waiting for name servers.
const LOOK_UPS_MAX: usize = 32;
/// How long an address is used without asking again, and how long nobody asks again for a name that has none.
const KEPT_FOR: Duration = Duration::from_secs(5);
const FAILURE_KEPT_FOR: Duration = Duration::from_secs(1);
/// How long it may take to look up a name that has had an address, before that one is used.
const FOUND_WITHIN: Duration = Duration::from_millis(500);
/// How long an address may be used so.
const LAST_KEPT_FOR: Duration = Duration::from_secs(3600);
/// Names whose last address is remembered for longer than it is used without asking.
const REMEMBERED_MAX: usize = 10_000;

/// Why a name has no address.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the name '{host}' cannot be resolved: {why}")]
pub struct Unresolved {
    host: Arc<str>,
    why: Arc<str>,
}

type Found = Result<Arc<[IpAddr]>, Unresolved>;
/// What was found for a name, and when.
type Finding = Option<(Found, Instant)>;

/// A name that somebody has asked for.
#[derive(Default)]
struct Known {
    /// Locked while it is looked up.
    found: Arc<tokio::sync::Mutex<Finding>>,
    /// The last addresses it had, and when that was.
    last: Mutex<Option<(Arc<[IpAddr]>, Instant)>>,
}

impl Known {
    fn last(&self) -> Option<Arc<[IpAddr]>> {
        self.last.lock().as_ref().filter(|(_, at)| at.elapsed() < LAST_KEPT_FOR).map(|(last, _)| last.clone())
    }
}

/// How a look-up is done: in a thread that may wait.
type Ask = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;

/// Cheap to clone.
#[derive(Clone)]
pub struct Names {
    ask: Arc<Ask>,
    known: Arc<Mutex<HashMap<Box<str>, Arc<Known>>>>,
    /// Places for names that have never had an address, and for all others.
    strange: Arc<Semaphore>,
    familiar: Arc<Semaphore>,
}

impl Names {
    /// By whom the system asks.
    pub fn new() -> Self {
        Self::asking(ask_system)
    }

    pub fn asking(ask: impl Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync + 'static) -> Self {
        Self::with(Arc::new(ask))
    }

    fn with(ask: Arc<Ask>) -> Self {
        let places = || Arc::new(Semaphore::new(LOOK_UPS_MAX));
        Self { ask, known: Arc::default(), strange: places(), familiar: places() }
    }

    /// The same, with look-ups of its own: those of one wait for none of the other.
    pub fn apart(&self) -> Self {
        Self::with(self.ask.clone())
    }

    /// The addresses of a host; at least one.
    pub async fn look_up(&self, host: &str) -> Found {
        let known = self.known(host);
        let Some(last) = known.last() else { return self.find(host, known, &self.strange).await };
        let found = timeout(FOUND_WITHIN, self.find(host, known, &self.familiar)).await;
        found.unwrap_or(Ok(last))
    }

    async fn find(&self, host: &str, known: Arc<Known>, places: &Arc<Semaphore>) -> Found {
        let mut finding = known.found.clone().lock_owned().await;
        if let Some((found, at)) = &*finding
            && at.elapsed() < kept_for(found)
        {
            return found.clone();
        }
        let permit = places.clone().acquire_owned().await.expect("the semaphore is never closed");
        let host: Arc<str> = host.into();
        let asked = host.clone();
        let ask = self.ask.clone();
        let look_up = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let found = found(&asked, ask(&asked));
            if let Ok(addresses) = &found {
                *known.last.lock() = Some((addresses.clone(), Instant::now()));
            }
            *finding = Some((found.clone(), Instant::now()));
            found
        });
        look_up.await.unwrap_or_else(|_| Err(Unresolved { host, why: "this node is stopping".into() }))
    }

    fn known(&self, host: &str) -> Arc<Known> {
        let mut known = self.known.lock();
        if let Some(known) = known.get(host) {
            return known.clone();
        }
        known.entry(host.into()).or_default().clone()
    }

    #[cfg(test)]
    pub fn forget(&self, host: &str) {
        self.known.lock().remove(host);
    }

    /// Forgets what is too old to be used.
    pub fn forget_old(&self) {
        let mut known = self.known.lock();
        let has_room = known.len() <= REMEMBERED_MAX;
        known.retain(|_, known| match known.found.try_lock() {
            Ok(finding) => {
                let is_used = finding.as_ref().is_some_and(|(found, at)| at.elapsed() < kept_for(found));
                is_used || has_room && known.last().is_some()
            }
            // It is being looked up.
            Err(_) => true,
        });
    }
}

fn kept_for(found: &Found) -> Duration {
    if found.is_ok() { KEPT_FOR } else { FAILURE_KEPT_FOR }
}

fn found(host: &Arc<str>, answer: io::Result<Vec<IpAddr>>) -> Found {
    let unresolved = |why: String| Unresolved { host: host.clone(), why: why.into() };
    let mut addresses: Vec<IpAddr> = Vec::new();
    for ip in answer.map_err(|error| unresolved(error.to_string()))? {
        if !addresses.contains(&ip) {
            addresses.push(ip);
        }
    }
    if addresses.is_empty() {
        return Err(unresolved("it has no address".into()));
    }
    Ok(addresses.into())
}

fn ask_system(host: &str) -> io::Result<Vec<IpAddr>> {
    Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[tokio::test]
    async fn names_are_kept_for_a_moment() {
        let names = Names::new();
        let found = names.look_up("localhost").await.unwrap();
        assert!(found.iter().all(IpAddr::is_loopback), "{found:?}");
        let kept = names.known("localhost").found.lock().await.clone();
        let (_, at) = kept.unwrap();
        names.forget_old();
        assert_eq!(names.look_up("localhost").await.unwrap(), found);
        assert_eq!(names.known("localhost").found.lock().await.as_ref().unwrap().1, at, "asked again");

        let error = names.look_up("no-such-host.invalid").await.unwrap_err().to_string();
        assert!(error.starts_with("the name 'no-such-host.invalid' cannot be resolved: "), "{error}");
        names.known("no-such-host.invalid").found.lock().await.as_mut().unwrap().1 -= FAILURE_KEPT_FOR;
        names.forget_old();
        assert_eq!(names.known.lock().len(), 1);
    }

    #[tokio::test]
    async fn whoever_gives_up_leaves_the_answer_to_the_next() {
        let names = Names::new();
        let held = names.strange.clone().acquire_many_owned(LOOK_UPS_MAX as u32).await.unwrap();
        let mut first = Box::pin(names.look_up("localhost"));
        assert!(futures::poll!(&mut first).is_pending());
        let mut second = Box::pin(names.look_up("localhost"));
        assert!(futures::poll!(&mut second).is_pending());
        drop((first, held));
        assert!(second.await.is_ok());
    }

    /// As many as somebody likes can be made up, under a name server that never answers.
    #[tokio::test]
    async fn names_that_nobody_answers_for_hold_up_none_that_has_had_an_address() {
        let (says, answers) = std::sync::mpsc::channel::<()>();
        let answers = Mutex::new(answers);
        let is_slow = Arc::new(AtomicBool::new(false));
        let slow = is_slow.clone();
        let names = Names::asking(move |host| {
            if host.starts_with("slow") || slow.load(Ordering::Relaxed) {
                // Until the test is over.
                let _ = answers.lock().recv();
            }
            Ok(vec![[192, 0, 2, 1].into()])
        });
        let expected: Arc<[IpAddr]> = vec![IpAddr::from([192, 0, 2, 1])].into();
        assert_eq!(names.look_up("a.test").await.unwrap(), expected);
        for n in 0..2 * LOOK_UPS_MAX {
            let names = names.clone();
            tokio::spawn(async move { names.look_up(&format!("slow-{n}.test")).await });
        }
        while names.strange.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        let grow_old = async || {
            let known = names.known("a.test");
            known.found.lock().await.as_mut().unwrap().1 -= KEPT_FOR;
        };
        grow_old().await;
        let asked = Instant::now();
        assert_eq!(names.look_up("a.test").await.unwrap(), expected);
        let known = names.known("a.test");
        let looked_up = timeout(Duration::from_secs(20), known.found.lock()).await.expect("it has a place");
        assert!(looked_up.as_ref().unwrap().1 >= asked, "it was looked up, and not remembered");
        drop(looked_up);
        grow_old().await;
        is_slow.store(true, Ordering::Relaxed);
        assert_eq!(names.look_up("a.test").await.unwrap(), expected, "what it meant last");
        drop(says);
    }
}

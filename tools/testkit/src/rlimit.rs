//! Files and sockets of a test that opens thousands itself.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Lets this process have as many open as it may without asking anybody; returns how many that is. Most systems begin
/// with 1,024.
pub fn allow_many_files() -> usize {
    let before = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: before.maximum, ..before });
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

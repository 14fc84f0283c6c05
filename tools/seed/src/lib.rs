//! Random seeds for tests. A randomized test runs one or more rounds, each with its own seed. By
//! default the seeds are fixed, so that test runs are reproducible.
//!
//! `BOOMERANG_SEED=<number>` runs one round with that seed. `BOOMERANG_SEED=random` gives every
//! round a random seed; `tests/rust/run random` does this repeatedly. A failing round prints the
//! command that reproduces it.

use std::ops::Deref;

use rand::{SeedableRng, rngs::StdRng};

const SEED_ENV_VAR: &str = "BOOMERANG_SEED";
/// The value of [`SEED_ENV_VAR`] that selects random seeds.
const RANDOM: &str = "random";

/// The seed of one test round. Keep it alive for the whole round: if it is dropped during a panic,
/// it prints the command that reproduces the round.
pub struct Seed(u64);

impl Seed {
    /// Returns a random number generator determined only by this seed.
    pub fn rng(&self) -> StdRng {
        StdRng::seed_from_u64(self.0)
    }
}

impl Deref for Seed {
    type Target = u64;

    fn deref(&self) -> &u64 {
        &self.0
    }
}

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "to reproduce this round: {}",
                repro_command(self.0, std::thread::current().name())
            );
        }
    }
}

/// Returns one seed per round: by default 0 to `count - 1`. `BOOMERANG_SEED` selects `count` random
/// seeds or a single given seed instead.
pub fn rounds(count: u64) -> impl Iterator<Item = Seed> {
    rounds_with_regressions(&[], count)
}

/// Like [`rounds`], but first returns `regressions`, the seeds that exposed a bug in the past. They
/// are omitted if `BOOMERANG_SEED` is set.
pub fn rounds_with_regressions(regressions: &[u64], count: u64) -> impl Iterator<Item = Seed> {
    let seeds: Vec<u64> = match seed_mode() {
        SeedMode::Fixed => regressions.iter().copied().chain(0..count).collect(),
        SeedMode::Random => (0..count).map(|_| rand::random()).collect(),
        SeedMode::One(seed) => vec![seed],
    };
    seeds.into_iter().map(Seed)
}

/// Returns the seed for a test with a single round.
pub fn one() -> Seed {
    rounds(1).next().expect("one round")
}

/// Returns true if `BOOMERANG_SEED` selects a single round. Tests must then skip assertions on
/// totals over all rounds.
pub fn is_single_seed() -> bool {
    matches!(seed_mode(), SeedMode::One(_))
}

enum SeedMode {
    Fixed,
    Random,
    One(u64),
}

fn seed_mode() -> SeedMode {
    match std::env::var(SEED_ENV_VAR).as_deref() {
        Err(_) => SeedMode::Fixed,
        Ok(RANDOM) => SeedMode::Random,
        Ok(text) => SeedMode::One(text.parse().unwrap_or_else(|_| {
            panic!("{SEED_ENV_VAR} is '{text}': expected a number or '{RANDOM}'")
        })),
    }
}

/// Builds the command that reproduces a round. `test` is the test name, which the harness uses as
/// the thread name. The Cargo target comes from the executable's name, which is the name of the
/// library or integration test followed by a hash. Cargo provides the package name.
fn repro_command(seed: u64, test: Option<&str>) -> String {
    let program =
        std::env::current_exe().ok().and_then(|path| Some(path.file_stem()?.to_str()?.to_owned()));
    format_repro_command(
        seed,
        test.unwrap_or_default(),
        &program.unwrap_or_default(),
        std::env::var("CARGO_PKG_NAME").ok().as_deref(),
    )
}

fn format_repro_command(seed: u64, test: &str, program: &str, package: Option<&str>) -> String {
    let file = program.rsplit_once('-').map_or(program, |(name, _hash)| name);
    // Without cargo, guess the package: libraries in this workspace are named after their packages.
    let package = package.map_or_else(
        || if file.starts_with("boom") { file.replace('_', "-") } else { "boomerang".to_owned() },
        str::to_owned,
    );
    // A library may be named after the last part of its package name, such as `jepsen` in
    // `boomerang-jepsen`.
    let name = file.replace('_', "-");
    let is_library =
        package.strip_suffix(&name).is_some_and(|rest| rest.is_empty() || rest.ends_with('-'));
    let target = if is_library { "--lib".to_owned() } else { format!("--test {file}") };
    format!(
        "{SEED_ENV_VAR}={seed} cargo test -p {package} {target} -- --include-ignored --exact \
         {test}"
    )
}

#[cfg(test)]
mod tests {
    use super::format_repro_command;

    #[test]
    fn repro_command_names_package_target_and_test() {
        let command_for =
            |program, package| format_repro_command(7, "module::a_test", program, package);
        let lib = "BOOMERANG_SEED=7 cargo test -p boomerang-wire --lib -- --include-ignored \
                   --exact module::a_test";
        assert_eq!(command_for("boomerang_wire-0123456789abcdef", Some("boomerang-wire")), lib);
        assert_eq!(command_for("boomerang_wire-0123456789abcdef", None), lib);
        let file = "BOOMERANG_SEED=7 cargo test -p boomerang --test it -- --include-ignored \
                    --exact module::a_test";
        assert_eq!(command_for("it-0123456789abcdef", Some("boomerang")), file);
        assert_eq!(command_for("it-0123456789abcdef", None), file);
        let jepsen = "BOOMERANG_SEED=7 cargo test -p boomerang-jepsen --lib -- --include-ignored \
                      --exact module::a_test";
        assert_eq!(command_for("jepsen-0123456789abcdef", Some("boomerang-jepsen")), jepsen);
    }
}

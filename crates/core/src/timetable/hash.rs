//! Deterministic pseudo-random values for hashed cron fields (`H`, `~`) and for the spread, which
//! is a per-occurrence delay. Never change these functions: the due times of every schedule that
//! uses them would shift.

use sha2::{Digest, Sha256};

/// Derives a schedule's seed from its namespace name and its own name.
pub fn seed(namespace: &str, name: &str) -> u64 {
    let digest =
        Sha256::new().chain_update(namespace).chain_update([0]).chain_update(name).finalize();
    digest[..8].iter().fold(0, |seed, byte| (seed << 8) | u64::from(*byte))
}

/// Element `index` of the SplitMix64 sequence for `seed`.
pub fn split_mix(seed: u64, index: u64) -> u64 {
    let mut mixed = seed.wrapping_add(index.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// [`split_mix`] modulo `bound`. Returns 0 if `bound` is 0.
pub(super) fn pick(seed: u64, index: u64, bound: u64) -> u64 {
    split_mix(seed, index) % bound.max(1)
}

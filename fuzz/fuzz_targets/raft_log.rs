//! Fuzzes the Raft log against its model, with crashes and corruption. Includes the module by path,
//! because its crate depends on RocksDB.
#![no_main]

#[allow(dead_code, reason = "the model uses only a part of the module")]
#[path = "../../src/store/log/mod.rs"]
mod log;

libfuzzer_sys::fuzz_target!(|script: &[u8]| {
    // The segments' salts are random, and a failure must reproduce.
    boomerang_base::random::seed_this_thread(Some(0));
    log::test_util::model::run(script, &mut log::test_util::model::Coverage::default());
});

//! Fuzzes JWT verification and key set parsing. Includes the modules by path, because their crate
//! depends on RocksDB.
#![no_main]

#[path = "../../src/service/auth/jwt_fuzz.rs"]
mod jwt_fuzz;
#[path = "../../src/service/auth/jwt_verify.rs"]
mod jwt_verify;
#[path = "../../src/service/auth/key_set.rs"]
mod key_set;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    jwt_fuzz::check(data);
});

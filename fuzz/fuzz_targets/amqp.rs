//! Fuzzes the AMQP client with the replies of a hostile broker. See `boomerang_broker::fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    boomerang_broker::fuzz::amqp(data);
});

//! Assertions on wall-clock speed, which only hold for an optimized build on an idle machine.

/// True if `BOOMERANG_TIMING=1`, as in `make nightly`.
pub fn timing_enforced() -> bool {
    std::env::var_os("BOOMERANG_TIMING").is_some_and(|value| value == "1")
}

/// Like `assert!`, but evaluated only if [`timing_enforced`].
#[macro_export]
macro_rules! assert_timing {
    ($($arguments:tt)+) => {
        if $crate::timing_enforced() {
            assert!($($arguments)+);
        }
    };
}

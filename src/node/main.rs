//! The server binary.

#[cfg(feature = "jemalloc")]
#[global_allocator]
static MEMORY: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Embedded here so that a change to the panel does not recompile the library.
const PANEL: &[(&str, &[u8])] = include!("../../web/dist/files.rs");

fn main() -> std::process::ExitCode {
    boomerang::cli::main(PANEL)
}

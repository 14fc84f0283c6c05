//! A server for tests: it injects the faults named in the environment, and has no web panel.

use std::process::ExitCode;

fn main() -> ExitCode {
    if let Err(error) = boomerang_faults::activate_from_env() {
        eprintln!("error: {error}");
        return ExitCode::from(2);
    }
    boomerang::cli::main(Vec::new())
}

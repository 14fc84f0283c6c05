//! `boomerang-worker`: the agent that runs commands and containers.

fn main() -> std::process::ExitCode {
    boomerang_worker::agent::main()
}

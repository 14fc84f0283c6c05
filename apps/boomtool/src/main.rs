//! The `boomtool` binary. The commands are in the library.

fn main() -> std::process::ExitCode {
    boomtool::main()
}

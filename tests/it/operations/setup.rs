//! `scripts/setup.sh`, on a `PATH` that has only fake tools and package managers.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// Every fake program is a link to this script, which runs the file named after the program.
const FAKE: &str = "tests/it/common/fake_program.sh";
const APT_INSTALL: &str =
    "env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends";

/// A Linux machine with everything that `make run` needs, and everything but etcd for `make test`.
struct Machine(TempDir);

impl Machine {
    fn new(uid: u32) -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        let path = std::env::var_os("PATH").unwrap();
        for program in ["cat", "env", "ln", "sed", "sort"] {
            let mut paths = std::env::split_paths(&path).map(|dir| dir.join(program));
            symlink(paths.find(|path| path.exists()).unwrap(), machine.dir().join(program))
                .unwrap();
        }
        for program in ["c++", "cargo", "curl", "ip", "libclang.so", "make", "protoc", "ps"] {
            machine.add(program, "");
        }
        machine.add("rustfmt", "");
        machine.add("id", &format!("echo {uid}"));
        machine.add("uname", "echo Linux");
        machine.add("rustc", concat!("echo rustc ", env!("CARGO_PKG_RUST_VERSION"), ".0"));
        machine
    }

    fn dir(&self) -> &Path {
        self.0.path()
    }

    fn add(&self, program: &str, script: &str) {
        fs::write(self.dir().join(format!("{program}.sh")), script).unwrap();
        let _ = symlink(fs::canonicalize(FAKE).unwrap(), self.dir().join(program));
    }

    /// Adds a package manager that prints its arguments and installs etcd.
    fn add_manager(&self, name: &str) {
        self.add(name, &format!("echo ran {name} \"$@\"; ln -sf cat \"$PATH/etcd\""));
    }

    /// Returns whether the script succeeded, and its output.
    fn setup(&self, level: &str, env: &[(&str, &str)]) -> (bool, String) {
        let mut command = Command::new("scripts/setup.sh");
        command.arg(level).env_clear().env("PATH", self.dir()).env("LIBCLANG_PATH", self.dir());
        let output = command.envs(env.iter().copied()).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.success(), text)
    }

    #[track_caller]
    fn assert_fails(&self, level: &str, env: &[(&str, &str)], expected: &str) {
        let (succeeded, text) = self.setup(level, env);
        assert!(!succeeded && text.contains(expected) && !text.contains("ran "), "{text}");
    }
}

#[test]
fn run_needs_no_etcd_and_test_lists_it() {
    let machine = Machine::new(0);
    assert_eq!(machine.setup("run", &[]), (true, String::new()));
    machine.assert_fails("test", &[], "missing:\n    etcd: get it from https:");
    machine.assert_fails("test", &[], "SKIP_SETUP=1");
    assert_eq!(machine.setup("test", &[("SKIP_SETUP", "1")]), (true, String::new()));
    machine.assert_fails("ci", &[], "need Debian");
}

#[test]
fn probes_follow_the_variables_of_the_build() {
    let machine = Machine::new(0);
    for (variable, name) in
        [("CXX", "C++ compiler:"), ("LIBCLANG_PATH", "libclang:"), ("PROTOC", "protoc:")]
    {
        machine.assert_fails("run", &[(variable, "/nonexistent")], name);
    }
    machine.add("protoc", "[ \"$1\" = -I/types ]");
    machine.assert_fails("run", &[], "protobuf types:");
    assert_eq!(machine.setup("run", &[("PROTOC_INCLUDE", "/types")]), (true, String::new()));
    machine.add("rustc", "echo rustc 1.70.0");
    machine.assert_fails("run", &[], concat!("Rust ", env!("CARGO_PKG_RUST_VERSION"), " or newer"));
}

#[test]
fn commands_are_printed_before_they_run() {
    for (system, manager, command) in [
        ("Linux", "apt-get", format!("{APT_INSTALL} etcd-server")),
        ("Linux", "dnf", "dnf install -y etcd".to_owned()),
        ("Darwin", "brew", "brew install etcd".to_owned()),
    ] {
        let machine = Machine::new(1000);
        machine.add("uname", &format!("echo {system}"));
        machine.add("sudo", "echo ran sudo; [ \"$1\" = -n ] && shift && \"$@\"");
        machine.add_manager(manager);
        let (succeeded, text) = machine.setup("test", &[]);
        let (announced, ran) = text.split_once("ran ").expect(&text);
        assert!(succeeded && announced.contains(&format!("    {command}\n")), "{text}");
        assert!(ran.contains(&command[command.find(manager).unwrap()..]), "{text}");
        assert_eq!(ran.starts_with("sudo"), manager != "brew", "{text}");
        assert_eq!(machine.setup("test", &[]), (true, String::new()));
    }
}

#[test]
fn rustfmt_comes_from_rustup_or_else_from_a_package() {
    let machine = Machine::new(0);
    machine.add("etcd", "");
    // Like rustup's proxy for a missing component.
    machine.add("rustfmt", "exit 1");
    assert_eq!(machine.setup("run", &[]), (true, String::new()));
    machine.assert_fails("test", &[], "missing:\n    rustfmt: install");

    let install = "echo ran \"$@\"; : >\"$PATH/rustfmt.sh\"";
    for (program, expected) in
        [("dnf", "ran install -y rustfmt\n"), ("rustup", "ran component add rustfmt\n")]
    {
        machine.add("rustfmt", "exit 1");
        machine.add(program, install);
        let (succeeded, text) = machine.setup("test", &[]);
        assert!(succeeded && text.ends_with(expected), "{text}");
        assert_eq!(machine.setup("test", &[]), (true, String::new()));
    }

    machine.add("rustfmt", "exit 1");
    machine.add("rustup", "exit 1");
    machine.assert_fails("test", &[], "rustup cannot install rustfmt");
}

#[test]
fn only_a_new_etcd_service_is_disabled() {
    for (state, is_disabled) in [("not-found", true), ("loaded", false)] {
        let machine = Machine::new(0);
        machine.add_manager("apt-get");
        machine.add("systemctl", &format!("[ $1 = show ] && echo {state} || echo ran \"$@\""));
        let (succeeded, text) = machine.setup("test", &[]);
        assert_eq!((succeeded, text.contains("ran disable --now etcd")), (true, is_disabled));
    }
}

#[test]
fn what_cannot_be_installed_is_listed() {
    let without_sudo = Machine::new(1000);
    without_sudo.add_manager("dnf");
    without_sudo.assert_fails("test", &[], "etcd (package etcd):");
    // Arch's repositories have curl, but not etcd.
    let arch = Machine::new(0);
    fs::remove_file(arch.dir().join("curl")).unwrap();
    arch.add("pacman", "ln -s cat \"$PATH/$4\"");
    arch.assert_fails("test", &[], "--noconfirm curl\nerror: these requirements are missing:\n");
    arch.assert_fails("test", &[], "etcd-io/etcd/releases, and add it to PATH\nInstall them");
}

//! What the program does without a database. `tests/integrations` runs it against PostgreSQL.

use std::process::Command;

/// Returns the exit code, stdout and stderr.
fn run(args: &str) -> (Option<i32>, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_boomerang-postgres"));
    let output = command.env_clear().args(args.split(' ')).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
fn printed_script_contains_every_migration() {
    let (code, script, stderr) = run("migrate --print");
    assert_eq!(code, Some(0), "{stderr}");
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/migrations")).unwrap() {
        let path = file.unwrap().path();
        let sql = std::fs::read_to_string(&path).unwrap();
        assert!(script.contains(&sql), "MIGRATIONS should list {}", path.display());
    }
}

#[test]
fn bash_completes_the_flags_of_a_subcommand() {
    let script = run("completions bash").1
        + "COMP_WORDS=(boomerang-postgres migrate --pr) COMP_CWORD=2
           _boomerang__postgres boomerang-postgres --pr migrate
           echo $COMPREPLY";
    let output = Command::new("bash").args(["-c", &script]).output().unwrap();
    assert_eq!(output.stdout, b"--print\n", "{output:?}");
}

#[test]
fn errors_name_the_fix_but_no_secret() {
    let url = "--url postgres://user:hunter2@127.0.0.1:1/shop";
    for (args, expected_code, expected) in [
        ("migrate".to_owned(), 2, "BOOMERANG_POSTGRES_URL"),
        (format!("migrate {url}"), 1, "cannot connect to PostgreSQL at 127.0.0.1:1"),
        (format!("migrate {url}?sslrootcert=/missing"), 2, "sslrootcert: cannot read /missing"),
        (format!("export {url}"), 2, "--token-file"),
        (format!("export {url} --token hunter2 --server node:9974"), 2, "http://HOST:PORT"),
        (format!("export {url} --token hunter2 --ca ca.pem"), 2, "https://"),
    ] {
        let (code, _, stderr) = run(&args);
        assert_eq!(code, Some(expected_code), "{args}: {stderr}");
        assert!(stderr.contains(expected) && !stderr.contains("hunter2"), "{args}: {stderr}");
    }
}

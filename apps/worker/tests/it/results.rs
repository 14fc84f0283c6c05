//! The rules for a job's result, which commands and containers share.

use boomerang_wire::proto::{self, finish_job_request::Outcome};

use crate::fixture::Fixture;

enum Expected {
    Result(&'static str),
    /// The job succeeds without a result, and both its attempt and its log say why.
    Dropped,
    /// The job fails permanently, with an error that contains this text.
    Invalid(&'static str),
    ExitCode(i32),
}

/// Shell lines in which `$F` is the result file. 70,000 bytes exceed the limit of 64 KiB.
const CASES: &[(&str, Expected)] = &[
    ("echo done", Expected::Result("")),
    ("seq 50000; echo '[1]'; echo '[2]' >&2", Expected::Result("[1]")),
    ("echo '[1]'; printf '[INFO] %70000s' done", Expected::Result("[1]")),
    (r"echo '[1]'; printf '[\n  {}\n]\ndone'", Expected::Result("[\n  {}\n]")),
    ("echo '[1]'; printf '[%70000s]' 1", Expected::Dropped),
    (r"printf '[\n{},\n{}\n]\n'", Expected::Result("[\n{},\n{}\n]")),
    (r"printf '[\n'; yes '{},' | head -n 20000; printf '{}\n]\n'", Expected::Dropped),
    ("echo '[1]'; exit 3", Expected::ExitCode(3)),
    (r#"echo '[3]' >$F; echo '{"level": 1}'"#, Expected::Result("[3]")),
    ("printf 5 >$F; echo done", Expected::Result("5")),
    (r"printf ' [\n1,\n  {}\n]\n' >$F", Expected::Result("[\n1,\n  {}\n]")),
    ("echo '[3]' >$F.new; mv $F.new $F; printf '[%70000s]' 1", Expected::Result("[3]")),
    (": >$F; echo '[1]'", Expected::Result("[1]")),
    ("echo '[3]' >$F; exit 3", Expected::ExitCode(3)),
    ("echo '[3' >$F; echo '[1]'", Expected::Invalid("is not JSON: EOF")),
    ("echo '[3]' >$F; echo '[4]' >>$F", Expected::Invalid("is not JSON: trailing")),
    (r#"printf '"\377"' >$F"#, Expected::Invalid("invalid UTF-8")),
    ("printf '[%70000s]' 1 >$F", Expected::Invalid("the limit is 65536 bytes")),
    ("head -c 5000000 /dev/zero >$F", Expected::Invalid("the limit is 65536 bytes")),
    ("ln -s /etc/passwd $F", Expected::Invalid("not a regular file")),
    ("mkfifo $F", Expected::Invalid("not a regular file")),
];

/// `job` turns a shell line into a job for the fixture's agent.
pub async fn check_result_rules(fixture: &Fixture, job: impl Fn(&str) -> proto::Job) {
    for (line, expected) in CASES {
        let report = fixture.run(job(&format!("F=$BOOMERANG_RESULT_FILE; {line}"))).await;
        let (outcome, exit_code, result, error) = match *expected {
            Expected::Result(result) => (Outcome::Complete, 0, result, ""),
            Expected::Dropped => (Outcome::Complete, 0, "", "printed is too large"),
            Expected::Invalid(error) => (Outcome::Fail, 0, "", error),
            Expected::ExitCode(code) => (Outcome::Fail, code, "", "exit code"),
        };
        assert_eq!(
            (report.outcome(), report.exit_code, &report.result[..]),
            (outcome, Some(exit_code), result.as_bytes()),
            "{line}: {}",
            report.error
        );
        assert!(report.error.contains(error), "{line}: {}", report.error);
        assert_eq!(report.error.is_empty(), error.is_empty(), "{line}");
        assert_eq!(report.permanent, matches!(expected, Expected::Invalid(_)), "{line}");
        let is_logged = fixture.node.borrow().stderr.contains("printed is too large");
        assert_eq!(is_logged, matches!(expected, Expected::Dropped), "{line}");
    }
}

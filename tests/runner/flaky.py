"""Decides from the output of a failed suite whether CI may run it once more, to label it flaky."""

import re
import shlex

NEXTEST = re.compile(r"^ *(?:FAIL\S*|TIMEOUT|SIG[A-Z]+|ABORT) +\[[^]]*\] (?:\([^)]*\) )?(\S+ \S+)$", re.M)
# How each test harness names a test that failed.
FAILED_TEST = [
    NEXTEST,
    re.compile(r"^---- (\S+) stdout ----$", re.M),  # cargo test
    re.compile(r"^(?:FAIL|ERROR): \w+ \((\S+)\)", re.M),  # unittest
    re.compile(r"^(?:FAILED|ERROR) (\S+\.py\S*)", re.M),  # pytest
    re.compile(r"^ *--- FAIL: (\S+)", re.M),  # Go
    re.compile(r"^ *✖ (.+) \([\d.]+ms\)$", re.M),  # Node.js
]
# The tests that may be rerun, by suite. Never add one that checks safety, such as that nothing is
# lost, repeated or exposed: a rare failure is what such a test exists to find.
RERUNNABLE = {
    "rust": r"boomerang::it (operations::(doctor|metrics)|load::(bursts|sessions)|cluster::liveness)::",
    "deploy": r"test_(compose|helm|image|monitoring|package|programs|release|tracing)\.(?!.*(plaintext|needs_a_flag|duplicate))",
    "sdk": r"tests/test_docs\.py",
    # Node.js names both a failed test and its group. Only the group decides.
    "panel": r"(?!\w+Tests$)|(jobAndWorkflow|performance|question|reference|task|visual)Tests$",
}
# A crash is never a flaky test. The thread of a failed Rust test has `::` in its name.
CRASH = re.compile(r"DATA RACE|SIGSEGV|SIGABRT|has panicked|thread '[^':]*'.* panicked at")
# The line with which `concurrently` in tests/lib.sh ends the output of each command.
COMMAND_END = re.compile(r"^-- (passed|FAILED) in \d+ s: .*", re.M)
# Where each harness begins to describe a failure.
DETAILS = re.compile(r"^.*(?:panicked at|^(?:FAIL|ERROR): |= (?:FAILURES|ERRORS) =|--- FAIL: |✖ failing tests)", re.M)
DETAILS_LINES = 40


def failed_tests(output):
    return sorted({name for pattern in FAILED_TEST for name in pattern.findall(output)})


def until_failed_command(output):
    """Removes the output that follows the first failed command of `concurrently`."""
    ends = (match.end() for match in COMMAND_END.finditer(output) if match[1] == "FAILED")
    return output[: next(ends, len(output))]


def may_rerun(suite, output):
    """False if anything failed without naming a test, as a compiler or a killed command does."""
    parts = COMMAND_END.split(output)
    failures = [output, *(text for text, result in zip(parts[::2], parts[1::2]) if result == "FAILED")]
    if suite not in RERUNNABLE or CRASH.search(output) or not all(map(failed_tests, failures)):
        return False
    return all(re.match(RERUNNABLE[suite], name) for name in failed_tests(output))


def rerun_arguments(output):
    """Selects the failed Rust tests. Other suites run whole, because they may have stopped early."""
    tests = sorted({f"test(={name.split()[1]})" for name in NEXTEST.findall(output)})
    return shlex.join(["--filterset", " | ".join(tests)]) if tests else ""


def first_failure(output):
    match = DETAILS.search(output)
    lines = output[match.start() :].splitlines() if match else output.splitlines()[-DETAILS_LINES:]
    return "\n".join(lines[:DETAILS_LINES])

"""Usage: scripts/check.sh NAME [ARG...]          Run one suite.
       scripts/check.sh --tier TIER [NAME...]  Run a tier, or some of its suites.

  ci       Gates a commit. Reruns a failed suite once, if tests/runner/flaky.py allows it.
  qualify  Gates a release. Skips the suites that already have a result for this commit.
  nightly  Gates nothing. Starts with the suite that has waited longest, and starts none after
           MINUTES (default: 120).

Exit status 77 from a suite means that it could not run, and its last line gives the reason. That
fails a gate. The nightly tier fails only if a suite failed or none passed.
"""

import contextlib
import fcntl
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

import flaky

# A change to one of these selects every suite.
SHARED_INPUTS = """.cargo/ .ci/ Cargo.lock Cargo.toml build.rs docs/openapi.json proto/
    scripts/ tests/lib.sh tests/runner/ tests/suites.txt tools/testkit/""".split()
TIERS = ["ci", "qualify", "nightly"]
# How many "parallel" suites run at once.
LANES = 2
NOT_RUN_STATUS = 77
# A suite that runs for this long is hung.
SUITE_HOURS_MAX = 3
# How long a suite may take to clean up after SIGTERM.
STOP_SECONDS = 30
# Lines that the summary repeats: a speed goal, and a checker's verdict other than `holds`.
NOTE = re.compile(r"(\btiming: .+ \(goal .+\) (?:met|missed)|^ *(?:BROKEN|LATE|UNTESTED)  .+?)\s*$", re.M)
PANIC = re.compile(r"^ *(thread '.+ panicked at .+)\n *(.*)", re.M)
FAILURES_MAX = 10
LAST_LINES = 25
# A failed suite's summary mentions stolen CPU time from this share, and this duration, on.
STOLEN_SHARE_MIN = 0.05
STOLEN_SECONDS_MIN = 10
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
LOGS = TARGET / "suites"
# One line of JSON for each suite that a tier has run.
RESULTS = LOGS / "results.jsonl"
# The signals that have asked the tier to stop. A handler that exited at once could do so while a
# suite is starting, which would then be neither stopped nor recorded.
stop_signals = []


@dataclass
class Suite:
    name: str
    tier: str
    # "parallel" shares the LANES. "serial" waits for them all and takes them all. "alone" and
    # "build" also wait for "background" suites, which use no lane and run at a low priority.
    schedule: str
    command: str
    description: str
    # Changes under these prefixes select the suite in the ci tier. If empty, it always runs.
    paths: list = field(default_factory=list)
    result: str = "not selected"
    reason: str = ""
    seconds: float = 0
    notes: list = field(default_factory=list)
    log: Path = None

    def output(self):
        return self.log.read_text(errors="replace")


def read_table():
    suites = []
    for line in Path("tests/suites.txt").read_text().splitlines():
        if line.startswith(" "):
            suites[-1].paths += line.split()
        elif line and not line.startswith("#"):
            suites.append(Suite(*(cell.strip() for cell in line.split(" | "))))
    return suites


def git(*arguments):
    """Returns the output, or None on failure."""
    result = subprocess.run(["git", *arguments], capture_output=True, text=True)
    return result.stdout if result.returncode == 0 else None


def current_commit():
    """The commit that the working tree equals, or None."""
    commit = git("rev-parse", "HEAD")
    return commit.strip() if commit and git("status", "--porcelain") == "" else None


def read_results():
    return [json.loads(line) for line in RESULTS.read_text().splitlines()] if RESULTS.exists() else []


def is_unsafe(notes):
    """Whether a checker has found a violation of a safety guarantee."""
    return any(note.startswith("BROKEN") for note in notes)


def changed_paths():
    """The files that differ from the commit in CI_BASE, or None if that is unset or unknown."""
    base = os.environ.get("CI_BASE")
    if not base:
        return None
    paths = []
    modified = ["diff", "-z", "--name-only", "--no-renames", "--end-of-options", base, "--"]
    untracked = ["ls-files", "-z", "--others", "--exclude-standard"]
    for arguments in (modified, untracked):
        output = git(*arguments)
        if output is None:
            print(f"== cannot compare with CI_BASE={base}, so all suites run")
            return None
        paths += output.split("\0")
    return paths


def is_affected(suite, changes):
    if changes is None or not suite.paths:
        return True
    return any(path.startswith((*suite.paths, *SHARED_INPUTS)) for path in changes)


def stolen_seconds():
    """How long each core has waited for the hypervisor, on average. Zero without Linux."""
    try:
        ticks = int(Path("/proc/stat").read_text().split()[8])
    except OSError:
        return 0
    return ticks / os.sysconf("SC_CLK_TCK") / os.cpu_count()


class Step:
    """A running suite. If it shares the terminal with others, its output appears when it ends."""

    def __init__(self, suite, commit):
        print(f"== started {suite.name}: {suite.command}")
        self.suite = suite
        self.started = time.monotonic()
        self.stolen_before = stolen_seconds()
        self.commit = commit
        # A later run must not overwrite the evidence of a failure.
        paths = (LOGS / f"{suite.name}-{number}.log" for number in itertools.count(1))
        suite.log = next(path for path in paths if not path.exists())
        nice = ["nice", "-n", "19"] if suite.schedule == "background" else []
        with suite.log.open("wb") as output:
            self.process = subprocess.Popen(
                [*nice, "sh", "-c", suite.command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                preexec_fn=os.setpgrp,
            )
        self.unprinted = suite.log.open(errors="replace")

    def print_output(self):
        print(self.unprinted.read(), end="", flush=True)

    def stop(self):
        """Ends the suite, and any process that it has left behind."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(self.process.pid, number)
                self.process.wait(STOP_SECONDS)
                return

    def interrupt(self):
        """Keeps only a violation of safety, because stopping a suite can make its tests fail."""
        self.suite.notes += self.printed_notes()
        self.suite.result = "FAILED" if is_unsafe(self.suite.notes) else "not run"
        self.record()
        self.stop()

    def printed_notes(self):
        return [note.strip() for note in NOTE.findall(self.suite.output())]

    def poll(self):
        """Records the result and returns True if the suite has ended."""
        suite = self.suite
        suite.seconds = time.monotonic() - self.started
        status = self.process.poll()
        if status is None:
            if suite.schedule in ("build", "alone", "serial"):
                self.print_output()
            if suite.seconds < SUITE_HOURS_MAX * 3600:
                return False
            suite.notes.append(f"stopped after {SUITE_HOURS_MAX} hours")
        self.stop()
        self.print_output()
        output = suite.output()
        suite.result = {0: "passed", NOT_RUN_STATUS: "not run"}.get(status, "FAILED")
        if status == NOT_RUN_STATUS:
            suite.reason = output.rstrip().rpartition("\n")[2]
        elif status != 0:
            suite.reason = f"see {suite.log}"
            suite.notes += [f"failed: {name}" for name in flaky.failed_tests(output)[:FAILURES_MAX]]
            suite.notes += [f"{place} {text:.500}" for place, text in PANIC.findall(output)[:FAILURES_MAX]]
            # Often only the summary of a CI run is kept, so it must say what went wrong.
            lines = flaky.until_failed_command(output).splitlines()[-LAST_LINES:]
            suite.notes = suite.notes or [f"| {line:.300}" for line in lines]
            stolen = stolen_seconds() - self.stolen_before
            if stolen >= STOLEN_SECONDS_MIN and (share := stolen / suite.seconds) >= STOLEN_SHARE_MIN:
                suite.notes.append(f"the hypervisor withheld {share:.0%} of the CPU time")
        suite.notes += self.printed_notes()
        self.record()
        print(f"== {suite.name}: {suite.result} after {suite.seconds:.0f} s")
        return True

    def record(self):
        result = {
            "suite": self.suite.name,
            "result": self.suite.result,
            # A pass says nothing about a commit if the tree has changed since the tier began.
            "commit": self.commit if self.suite.result != "passed" or current_commit() == self.commit else None,
            "ended": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
            "seconds": round(self.suite.seconds),
            "log": str(self.suite.log),
            "notes": self.suite.notes,
        }
        with RESULTS.open("a") as file:
            print(json.dumps(result), file=file)


def installation(suites):
    """A step that installs tools in advance. If that fails, the suite tries again and reports it."""
    programs = dict.fromkeys(suite.command.split()[0] for suite in suites)
    scripts = [program for program in programs if "/" in program]
    command = f"for script in {' '.join(scripts)}; do $script install; done; true"
    return Suite("install", "ci", "parallel", command, "")


def run_suites(suites, commit, before_each=lambda: None):
    running = []

    def exit_if_asked():
        if stop_signals:
            sys.exit(130)

    def wait_until(is_ready):
        while not is_ready():
            time.sleep(0.1)
            exit_if_asked()
            running[:] = [step for step in running if not step.poll()]

    def busy_lanes():
        return sum(step.suite.schedule != "background" for step in running)

    try:
        for index, suite in enumerate(suites):
            if suite.schedule == "parallel":
                wait_until(lambda: busy_lanes() < LANES)
            elif suite.schedule == "serial":
                wait_until(lambda: busy_lanes() == 0)
            elif suite.schedule in ("alone", "build"):
                wait_until(lambda: not running)
            exit_if_asked()
            before_each()
            running.append(Step(suite, commit))
            if suite.schedule in ("serial", "alone", "build"):
                wait_until(lambda: busy_lanes() == 0)
            if suite.schedule == "build" and suite.result != "passed":
                for other in suites[index + 1 :]:
                    other.result = "not run"
                    other.reason = "the build failed"
                return
        wait_until(lambda: not running)
    finally:
        # Stop all of them first, because printing fails if the output was a pipe that has closed.
        for step in running:
            step.interrupt()
        for step in running:
            step.print_output()
            print(f"== {step.suite.name}: interrupted")


def run_ci(suites, names, commit):
    changes = None if names else changed_paths()
    affected = [suite for suite in suites if is_affected(suite, changes)]
    run_suites([installation(affected), *affected], commit)
    for suite in suites:
        if suite.result != "FAILED" or not flaky.may_rerun(suite.name, suite.output()):
            continue
        command = f"{suite.command} {flaky.rerun_arguments(suite.output())}"
        rerun = Suite(f"{suite.name}-rerun", "ci", "alone", command, "")
        run_suites([rerun], commit)
        if rerun.result == "passed":
            suite.result = "FLAKY"
            print(f"\n== FLAKY: {suite.name} passed only when it was rerun. The first failure:")
            print(flaky.first_failure(suite.output()))
        else:
            suite.notes.append(f"the rerun failed too; see {rerun.log}")


def run_qualify(suites, names, commit):
    """A failure stands until its suite is run by name. A checker's violation of safety is final."""
    if not commit:
        sys.exit("error: results are recorded against a commit, so commit or remove what 'git status' lists")
    os.environ["BIN"] = str(TARGET.absolute() / "dist")
    print(f"== qualifying commit {commit}; the results are in {RESULTS}")
    results = [row for row in read_results() if row["commit"] == commit and row["result"] != "not run"]
    pending = []
    for suite in suites:
        earlier = [row for row in results if row["suite"] == suite.name]
        suite.notes += [f"failed at {row['ended']}; see {row['log']}" for row in earlier if row["result"] == "FAILED"]
        is_final = any(is_unsafe(row["notes"]) for row in earlier)
        # The build always runs, because the programs may be those of another commit.
        if (names and not is_final) or not earlier or suite.schedule == "build":
            pending.append(suite)
            continue
        suite.result = earlier[-1]["result"]
        suite.seconds = earlier[-1]["seconds"]
        suite.reason = "recorded earlier"
        suite.notes = list(dict.fromkeys(suite.notes + earlier[-1]["notes"]))

    def check_tree():
        if current_commit() != commit:
            sys.exit(f"error: the working tree has changed; restore commit {commit} and run this again")

    run_suites(pending, commit, before_each=check_tree)
    check_tree()
    if names:
        print("== only the named suites ran; run the whole tier to see whether the commit qualifies")


def run_nightly(suites, names, commit):
    minutes = os.environ.get("MINUTES", "120")
    if not minutes.isdecimal():
        sys.exit(f"error: MINUTES must be a whole number, not '{minutes}'")
    deadline = time.monotonic() + 60 * int(minutes)
    last_run = {row["suite"]: index for index, row in enumerate(read_results())}
    for suite in sorted(suites, key=lambda suite: last_run.get(suite.name, -1)):
        run_suites([suite], commit)
        if not names and time.monotonic() >= deadline:
            return


def run_tier(tier, suites, names):
    """Runs the named suites, or else those that the tier selects. Returns whether the tier passed."""
    started = time.monotonic()
    LOGS.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(LOGS, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit(f"error: another tier is running in {TARGET}; wait for it to end")
    if names:
        suites = [suite for suite in suites if suite.name in names or suite.schedule == "build"]
    {"ci": run_ci, "qualify": run_qualify, "nightly": run_nightly}[tier](suites, names, current_commit())

    print(f"\n== summary after {time.monotonic() - started:.0f} s")
    for suite in suites:
        print(f"{suite.name:<18} {suite.result:<12} {suite.seconds:5.0f} s  {suite.reason}".rstrip())
        for note in suite.notes:
            print(f"    {note}")
    results = {suite.result for suite in suites}
    if "FLAKY" in results:
        print("FLAKY: a test failed once and then passed. Find the cause; it may be a bug in the product.")
    if "FAILED" in results:
        # Nodes refuse to start on a nearly full disk.
        print(f"Free disk space: {shutil.disk_usage(LOGS).free / 1e9:.1f} GB")
        return False
    return "passed" in results if tier == "nightly" else "not run" not in results


def check_names(names, suites):
    known = [suite.name for suite in suites]
    for name in names:
        if name not in known:
            sys.exit(f"error: unknown suite '{name}'; choose from: {' '.join(known)}")


def main(arguments):
    suites = read_table()
    if not arguments or arguments[0] in ("-h", "--help"):
        rows = [f"  {suite.name:<18} {suite.tier:<8} {suite.description}" for suite in suites]
        print("\n".join([__doc__, *rows]))
    elif arguments[0] != "--tier":
        check_names(arguments[:1], suites)
        suite = next(suite for suite in suites if suite.name == arguments[0])
        # Python ignores these, and the suite would inherit that.
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        os.execvp("sh", ["sh", "-c", f'{suite.command} "$@"', *arguments])
    elif len(arguments) > 1 and arguments[1] in TIERS:
        _, tier, *names = arguments
        suites = [suite for suite in suites if suite.tier == tier]
        check_names(names, suites)
        for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda number, _: stop_signals.append(number))
        sys.stdout.reconfigure(line_buffering=True)
        sys.exit(0 if run_tier(tier, suites, names) else 1)
    else:
        sys.exit(f"error: --tier must be one of: {' '.join(TIERS)}")


if __name__ == "__main__":
    main(sys.argv[1:])

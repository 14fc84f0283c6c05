"""Checks that the runbooks lose nothing, and reports how they affected the application.

Usage: check.py backlog         Check that every loaded item is still stored or has run.
       check.py working SINCE   Wait until every part of the application has worked after SINCE.
       check.py application     Check that every acknowledged task and job has run.
       check.py report [--timed]
                                Print a table, and check the rebalance. --timed adds its time limits.

It reads these files, which scenario.sh writes to the current directory. Times are Unix times.

loaded, listed   The output of `boomerang-bench backlog load`, and of `backlog list`.
events           The output of `boomerang-bench application`.
may-be-lost      START END for each period whose writes a runbook may lose.
phases           START END DISK_MB NAME for each runbook, the load and the rebalance.
"""

import collections
import json
import sys
import time
from pathlib import Path
from types import SimpleNamespace

# Covers a lease of 30 s that has to expire, and the backoff after it.
TIMEOUT_SECONDS = 120
CALLERS = 8
# The kinds of events that show that a task or job has run.
RUNS = ("delivery", "attempt", "backlog")
CALLS = ("create", "change")
REBALANCE = "Add shards"
LOAD_ON_THREE_NODES = "Load three nodes"
HELD_SECONDS_MAX = 2
REBALANCE_TO_LOAD_MAX = 2


class Events(list):
    """The application's events, in the order in which they ended."""

    def __init__(self):
        self.file = Path("events").open("rb")
        self.partial_line = b""
        self.read()

    def read(self):
        *lines, self.partial_line = (self.partial_line + self.file.read()).split(b"\n")
        for line in lines:
            event = SimpleNamespace(**json.loads(line))
            event.end = event.start + event.seconds
            self.append(event)

    def successful(self, *kinds):
        return [event for event in self if event.kind in kinds and not event.error]

    def not_run(self, ids):
        return ids - {event.id for event in self.successful(*RUNS)}

    def wait_until_empty(self, find_missing, problem):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while missing := find_missing():
            if time.monotonic() > deadline:
                sys.exit(f"error: {len(missing)} {problem}: {sorted(missing)[:10]}")
            time.sleep(0.1)
            self.read()


def read_lines(name):
    return Path(name).read_text().splitlines()


def overlaps(event, start, end):
    return event.start <= end and event.end >= start


def wait_until_working(since):
    events = Events()

    def idle_parts():
        recent = [event for event in events.successful(*RUNS, *CALLS) if event.start > float(since)]
        callers = {int(event.name.split("/")[1]) for event in recent if event.kind in CALLS}
        idle_callers = {f"caller {caller}" for caller in range(CALLERS) if caller not in callers}
        return idle_callers | set(RUNS) - {event.kind for event in recent}

    events.wait_until_empty(idle_parts, "parts of the application do not work")


def check_backlog():
    loaded = set(read_lines("loaded"))
    assert loaded, "the backlog should not be empty"
    unlisted = loaded.difference(read_lines("listed"))
    jobs = {line.removeprefix("job ") for line in unlisted if line.startswith("job ")}
    if others := sorted(line for line in unlisted if not line.startswith("job ")):
        sys.exit(f"error: {len(others)} items of the backlog are lost: {others[:10]}")
    events = Events()
    events.wait_until_empty(lambda: events.not_run(jobs), "jobs of the backlog are lost")
    print("the backlog is complete:", dict(collections.Counter(line.split()[0] for line in loaded)))


def check_application():
    """The application's jobs in the large queue wait behind the backlog, so they need only be listed."""
    events = Events()
    periods = [tuple(map(float, line.split())) for line in read_lines("may-be-lost")]
    listed = {line.split()[1] for line in read_lines("listed")}
    # The list was read after the last phase, so it may lack later jobs.
    end = read_phases()[-1].end
    created = [event for event in events.successful("create") if event.end < end]
    exempt = {event.id for event in created if any(overlaps(event, *period) for period in periods)}
    required = {event.id for event in created} - exempt - listed
    assert required, "the application should have created tasks and jobs"
    events.wait_until_empty(lambda: events.not_run(required), "acknowledged tasks and jobs are lost")
    lost = events.not_run(exempt - listed)
    print(f"{len(created)} tasks and jobs were acknowledged; {len(exempt)} may be lost, and {len(lost)} are")


def read_phases():
    rows = (line.split(maxsplit=3) for line in read_lines("phases"))
    return [
        SimpleNamespace(start=float(start), end=float(end), disk_mb=disk_mb, name=name)
        for start, end, disk_mb, name in rows
    ]


def first_of_each(events):
    """Omits repeated deliveries and attempts, which are late by design."""
    return list({event.id: event for event in reversed(events)}.values())


def report(*flags):
    events = Events()
    attempts = events.successful("backlog")
    # The large queue always has due jobs, so its worker should never have to wait between two.
    waits = [
        SimpleNamespace(start=previous.end, end=attempt.start, seconds=attempt.start - previous.end)
        for previous, attempt in zip(attempts, attempts[1:])
    ]
    delays = {
        "Call": [event for event in events if event.kind in CALLS],
        "Job start": first_of_each(events.successful("start")),
        "Large queue": waits,
        "Delivery": first_of_each(events.successful("delivery")),
    }
    print("\nThe last four columns have the longest delay in seconds.")
    print(f"{'':28}", *(f"{title:>12}" for title in ["Seconds", "Disk MB", "Failed calls", *delays]))
    phases = {phase.name: phase for phase in read_phases()}
    for phase in phases.values():
        during = lambda events: [event for event in events if overlaps(event, phase.start, phase.end)]
        phase.seconds = phase.end - phase.start
        phase.errors = [event.error for event in during(events) if event.error]
        phase.claims = len(during(attempts))
        phase.longest = {
            title: max((event.seconds for event in during(events)), default=0) for title, events in delays.items()
        }
        longest = (f"{seconds:12.2f}" for seconds in phase.longest.values())
        print(f"{phase.name:28} {phase.seconds:12.1f} {phase.disk_mb:>12} {len(phase.errors):12}", *longest)
    for phase in phases.values():
        for error, count in collections.Counter(phase.errors).most_common(3):
            print(f"{phase.name}: {count} failed with: {error}")
    check_rebalance(phases, is_timed="--timed" in flags)


def check_rebalance(phases, is_timed):
    rebalance = phases[REBALANCE]
    load = next(phase for phase in phases.values() if phase.name.startswith("Load"))
    ratio = rebalance.seconds / load.seconds
    print(f"'{REBALANCE}' took {ratio:.2f} times as long as '{load.name}'")
    print(f"{rebalance.claims} jobs of the large queue ran meanwhile")
    problems = []
    if rebalance.errors:
        problems.append(f"{len(rebalance.errors)} calls failed")
    if not rebalance.claims:
        problems.append("no job of the large queue ran")
    if is_timed:
        for title, seconds in rebalance.longest.items():
            if seconds > HELD_SECONDS_MAX:
                problems.append(f"'{title}' was held for {seconds:.2f} s (limit {HELD_SECONDS_MAX} s)")
        # One node loads the data without replicating it, so that time is not comparable.
        if load.name == LOAD_ON_THREE_NODES and ratio > REBALANCE_TO_LOAD_MAX:
            problems.append(f"it took {ratio:.2f} times as long as the load (limit {REBALANCE_TO_LOAD_MAX})")
    if problems:
        sys.exit(f"error: while adding shards, {'; '.join(problems)}")


COMMANDS = {
    "backlog": check_backlog,
    "working": wait_until_working,
    "application": check_application,
    "report": report,
}
COMMANDS[sys.argv[1]](*sys.argv[2:])

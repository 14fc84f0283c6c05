#!/usr/bin/env python3
"""Checks that generated handlers have the same effects and result however they are interrupted.

README.md describes the programs, the interruptions, and the worker that COMMAND starts.
"""

from __future__ import annotations

import argparse
import http.client
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import IO, Any

Action = dict[str, Any]

JOB_ATTEMPTS = 4
RETRY = {"attempts": JOB_ATTEMPTS, "backoff": "fixed", "interval": "10ms"}
# As a step's `fails`, which is how many of its calls fail.
ALWAYS = 1_000
BATCH_RUNS = 200
JOB_TIMEOUT_SECONDS = 5
# A lease lasts three intervals. On a busy machine, a worker with a whole batch loses leases of 3 s
# until its jobs have no attempts left.
KILL_HEARTBEAT_SECONDS = 4
# How long a batch may go without a step or a finished job.
STALL_SECONDS = 60
# A "way" is a kind of interruption, and a run's "point" is the step during which it happens.
# These ways hit all jobs of a batch at once, when each has reached its point.
BATCH_WAYS = ["deploy", "kill", "node_kill"]
POINT_WAYS = ["fail", "cancel", "lose_lease", "timeout", *BATCH_WAYS]
WAYS = ["none", "replay", *POINT_WAYS]


class Generator:
    """Makes one program. Every step has a unique `key`, although steps in a loop share a name."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.numbers = itertools.count(1)

    def name(self) -> str:
        return f"n{next(self.numbers)}"

    def program(self, depth: int = 0) -> list[Action]:
        count = self.random.randint(1, 3 if depth == 0 else 2)
        return [action for _ in range(count) for action in self.actions(depth)]

    def step(self, name: str | None = None, **fields: Any) -> Action:
        key = self.name()
        return {
            "step": name or key,
            "key": key,
            "fails": self.random.choice([0, 0, 0, 1]),
            **fields,
        }

    def failing_step(self, name: str | None = None) -> Action:
        return self.step(
            name,
            fails=ALWAYS,
            **self.random.choice([{"permanent": True}, {"attempts": 1}, {"attempts": 2}, {}]),
        )

    def fallible(self, depth: int) -> list[Action]:
        return [*self.program(depth + 1)[: self.random.randint(0, 1)], self.failing_step()]

    def failing_fan_out(self) -> Action:
        """Catches the first failure, without waiting for a branch whose step is retried."""
        retried = [self.step(fails=self.random.randint(1, 2)), self.step()]
        branches = [retried, [self.failing_step()], [self.failing_step()]]
        self.random.shuffle(branches)
        fan_out = {"branches": branches, "fails_fast": True}
        return {"try": [fan_out], "catch": [self.step()], "hides_error": True}

    def wide_fan_out(self) -> list[Action]:
        """Branches whose steps end at about the same time, with failures and sleeps between."""

        def pause() -> Action:
            return {"sleep": self.name(), "ms": self.random.choice([0, 30])}

        def fallback() -> Action:
            return {"try": [self.step(fails=ALWAYS, attempts=1)], "catch": [pause()]}

        parts = [lambda: self.step(fails=0), pause, fallback]
        branches = [
            [part() for part in self.random.choices(parts, [3, 2, 1], k=3)] for _ in range(4)
        ]
        return [{"branches": branches}, {"sleep": self.name(), "ms": 30}, self.step(fails=0)]

    def actions(self, depth: int) -> list[Action]:
        kinds = ["step", "step", "sleep", "timeout", "signal", "loop", "retry_loop"]
        if depth < 2:
            kinds += ["step", "catch", "call", "failed_call", "call_all", "branches", "handshake"]
        name = self.name()
        kind = self.random.choice(kinds)
        if kind == "step":
            return [self.step()]
        if kind == "sleep":
            return [{"sleep": name, "ms": self.random.choice([-50, 0, 30])}]
        if kind == "timeout":
            return [{"wait": name, "ms": self.random.choice([-50, 30])}]
        if kind == "signal":
            return [self.step(signals=name), {"wait": name}]
        if kind == "loop":
            return [{"try": [self.step(name)], "catch": []} for _ in range(2)]
        if kind == "retry_loop":
            return [
                {
                    "try": [self.failing_step(name)],
                    "catch": [{"try": [self.step(name)], "catch": []}],
                }
            ]
        if kind == "catch":
            return [{"try": self.fallible(depth), "catch": self.program(depth + 1)}]
        if kind == "call":
            return [{"call": name, "children": [self.program(depth + 1)]}]
        if kind == "failed_call":
            return [
                {
                    "try": [{"call": name, "children": [self.fallible(depth)]}],
                    "catch": [self.step()],
                }
            ]
        if kind == "call_all":
            return [{"call": name, "children": [self.program(depth + 1) for _ in range(2)]}]
        if kind == "branches":
            bodies = [
                self.random.choice([self.program(depth + 1), self.fallible(depth)])
                for _ in range(2)
            ]
            return [{"branches": [[{"try": body, "catch": []}] for body in bodies]}]
        pause = {"pause": self.random.choice([0, 20, 150])}
        return [{"branches": [[{"wait": name}], [pause, self.step(signals=name)]]}]


class Failed(Exception):
    """Has the name of the step or call."""


class Model:
    """What an undisturbed run of a program does."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        generator = Generator(seed)
        self.program = generator.program()
        if seed % 4 == 1:
            self.program.append(generator.failing_fan_out())
        if seed % 4 == 3:
            self.program += generator.wide_fan_out()
        # Some programs end with a failure that nothing catches.
        if seed % 8 == 0:
            self.program.append(generator.failing_step())
        self.steps: dict[str, Action] = {}
        # For each key, the keys of the steps that have ended before it starts.
        self.earlier: dict[str, set[str]] = {}
        # The keys of the successful steps that the top-level handler itself runs.
        self.main_keys: list[str] = []
        self.outcome: Any = "failed"
        with suppress(Failed):
            self.outcome = self.run(self.program, set(), is_main=True)

    def run(self, program: list[Action], ended: set[str], is_main: bool = False) -> list[Any]:
        return [self.perform(action, ended, is_main) for action in program]

    def perform(self, action: Action, ended: set[str], is_main: bool) -> Any:
        if "step" in action:
            key = action["key"]
            self.steps[key] = action
            self.earlier[key] = set(ended)
            ended.add(key)
            if action["fails"] == ALWAYS:
                raise Failed(action["step"])
            if is_main:
                self.main_keys.append(key)
            return key
        if "try" in action:
            try:
                return self.run(action["try"], ended, is_main)
            except Failed as error:
                # Any of several branches may fail first.
                caught = "caught" if "hides_error" in action else f"caught {error}"
                return [caught, self.run(action["catch"], ended, is_main)]
        if "wait" in action:
            return None if "ms" in action else action["wait"]
        if bodies := action.get("children") or action.get("branches"):
            before = set(ended)
            results = []
            failure = None
            for body in bodies:
                own = set(before)
                try:
                    results.append(self.run(body, own))
                except Failed as error:
                    failure = error
                ended |= own
            if failure:
                raise Failed(action.get("call", failure))
            return results
        return None

    def calls_of(self, key: str) -> int:
        step = self.steps[key]
        return int(
            min(
                step["fails"] + 1,
                1 if step.get("permanent") else step.get("attempts", JOB_ATTEMPTS),
            )
        )


@dataclass
class Run:
    model: Model
    way: str
    point: str | None
    """The key of the step during which the job is interrupted."""
    job: str = ""
    calls: list[str] = field(default_factory=list)
    is_interrupted: bool = False
    is_retried: bool = False
    outcome: Any = None
    orders: dict[str, list[str]] = field(default_factory=dict)
    """For each job, the longest list of outcomes that its handler has seen."""
    reordering: str | None = None

    def check_order(self, job: str, seen: list[str]) -> None:
        shorter, longer = sorted([self.orders.get(job, []), seen], key=len)
        if longer[: len(shorter)] != shorter:
            self.reordering = f"its attempts saw the outcomes {shorter} and {longer}"
        self.orders[job] = longer

    def violation(self) -> str | None:
        model = self.model
        if self.outcome != model.outcome:
            return (
                f"its outcome is {json.dumps(self.outcome)}, instead of {json.dumps(model.outcome)}"
            )
        if different := set(self.calls) ^ set(model.steps):
            return f"it has skipped or added the steps {sorted(different)}"
        if self.point and not (self.is_retried if self.way == "fail" else self.is_interrupted):
            return "it was never interrupted"
        if self.reordering:
            return self.reordering
        ended: set[str] = set()
        for key in self.calls:
            if key in ended:
                return f"step {key} ran again after a later step had started"
            ended |= model.earlier[key]
        for key, count in Counter(self.calls).items():
            repeats = count - model.calls_of(key)
            # Short leases and timeouts can also end by themselves, and a retry starts a new count.
            is_unbounded = self.way in ("timeout", "kill") or (
                self.way == "cancel" and model.steps[key]["fails"]
            )
            # The other ways interrupt a step before it is recorded, so it may run once more.
            repeats_max = 0 if self.way in ("none", "replay", "fail") else 1
            if repeats < 0 or (repeats > repeats_max and not is_unbounded):
                return f"step {key} ran {count} times, instead of {model.calls_of(key)}"
        return None


class Node:
    def __init__(self, directory: str, flags: list[str], log: IO[str]) -> None:
        self.log = log
        self.command = [
            os.environ["BOOMERANG_BIN"],
            "dev",
            "--data-dir",
            directory,
            "--shards",
            "1",
            "--tcp-addr",
            "127.0.0.1:0",
            *flags,
        ]
        self.address = "127.0.0.1:0"
        self.connections = threading.local()
        self.start()

    def start(self) -> None:
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith("BOOMERANG_")
        }
        command = [*self.command, "--http-addr", self.address, "--failover-timeout", "3s"]
        self.process: Any = subprocess.Popen(
            command,
            stdout=subprocess.PIPE,
            stderr=self.log,
            env={**environment, "BOOMERANG_LOG": "error"},
        )
        self.address = json.loads(self.process.stdout.readline())["http"]

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()

    def call(
        self, method: str, path: str, body: Any = None, tolerated: tuple[str, ...] = ()
    ) -> Any:
        """Repeats the request while the node is unavailable."""
        deadline = time.monotonic() + STALL_SECONDS
        while True:
            if not hasattr(self.connections, "open"):
                self.connections.open = http.client.HTTPConnection(
                    self.address, timeout=STALL_SECONDS
                )
            try:
                self.connections.open.request(
                    method,
                    f"/v1/{path}",
                    body and json.dumps(body),
                    {"Content-Type": "application/json"},
                )
                response = self.connections.open.getresponse()
                reply = json.loads(response.read() or "{}")
                if response.status < 300 or reply.get("code") in tolerated:
                    return reply
                assert response.status == 503, f"{method} {path}: {reply}"
            except OSError, http.client.HTTPException:
                self.connections.open.close()
            assert time.monotonic() < deadline, f"{method} {path}: the node is unavailable"
            time.sleep(0.05)


class Batch:
    """Runs jobs that are interrupted in one way, with a node and a worker of their own."""

    def __init__(self, runs: list[Run], command: list[str], directory: str) -> None:
        self.runs = runs
        self.way = runs[0].way
        self.command = command
        self.log = open(f"{directory}/log", "a+")
        flags = ["--replay-steps"] if self.way == "replay" else []
        self.node = Node(f"{directory}/data", flags, self.log)
        self.workers: list[subprocess.Popen[str]] = []
        self.lock = threading.Lock()
        # Each lets a step function return.
        self.delayed_responses: list[Callable[[], None]] = []
        self.created = threading.Event()
        self.error: Exception | None = None
        self.progress_at = time.monotonic()

    def start_worker(self) -> None:
        environment = {
            **os.environ,
            "BOOMERANG_URL": f"http://{self.node.address}",
            "HEARTBEAT_SECONDS": str(KILL_HEARTBEAT_SECONDS if self.way == "kill" else 60),
        }
        worker = subprocess.Popen(
            self.command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self.log,
            env=environment,
            text=True,
        )
        self.workers.append(worker)
        threading.Thread(target=self.serve, args=[worker], daemon=True).start()

    def serve(self, worker: Any) -> None:
        self.created.wait()
        try:
            # A killed worker can leave an incomplete line.
            for line in worker.stdout:
                if line.endswith("\n"):
                    self.on_step(worker, json.loads(line))
        except Exception as error:
            self.error = error
        # A response to a killed worker stays in the buffer, and the finalizer would print an error.
        with self.lock, suppress(OSError):
            worker.stdin.close()

    def on_step(self, worker: Any, call: dict[str, Any]) -> None:
        run = self.runs[call["run"]]
        key = call["key"]
        # The model lacks a step that should not run.
        step = run.model.steps.get(key, {"fails": 0})
        self.progress_at = time.monotonic()
        run.calls.append(key)
        run.check_order(call["job"], call.get("seen", []))
        # A card that was declined works after a manual retry, so that a reopened failure shows.
        works_again = (
            run.is_retried
            and run.point
            and key in run.model.earlier[run.point]
            and self.way == "fail"
        )
        fails = run.calls.count(key) <= step["fails"] and not works_again
        if "signals" in step and not fails:
            self.node.call(
                "POST",
                f"jobs/{call['job']}/signals/{step['signals']}",
                {"payload": step["signals"], "idempotency_key": key},
                ("too_late",),
            )
        is_point = (
            key == run.point and not run.is_interrupted and not (fails and self.way == "fail")
        )

        def respond() -> None:
            with self.lock, suppress(OSError, ValueError):
                print(
                    json.dumps(
                        {
                            "id": call["id"],
                            "fails": fails,
                            "crashes": is_point and self.way == "fail",
                        }
                    ),
                    file=worker.stdin,
                    flush=True,
                )

        if is_point and self.way in BATCH_WAYS:
            self.delayed_responses.append(respond)
        elif is_point and self.way == "timeout":
            threading.Timer(JOB_TIMEOUT_SECONDS, respond).start()
        else:
            if is_point and self.way == "cancel":
                self.node.call("POST", f"jobs/{run.job}/cancel")
            if is_point and self.way == "lose_lease":
                self.node.call("POST", f"jobs/{call['job']}/release", {"token": call["token"]})
            respond()
        run.is_interrupted |= is_point

    def interrupt_all(self) -> None:
        worker = self.workers[-1]
        if self.way == "node_kill":
            self.node.kill()
        else:
            worker.send_signal(signal.SIGTERM if self.way == "deploy" else signal.SIGKILL)
            self.start_worker()
            # The worker needs a moment to stop its handlers. If it is slower, they just continue.
            time.sleep(0.5)
        while self.delayed_responses:
            self.delayed_responses.pop()()
        if self.way == "node_kill":
            self.node.start()

    def execute(self) -> None:
        self.node.call("PUT", "queues/default", {"retry": RETRY, "lease": "3m"})
        self.start_worker()
        defaults = {
            "handler": "program",
            "timeout": f"{JOB_TIMEOUT_SECONDS}s" if self.way == "timeout" else "1h",
        }
        jobs = [
            {**defaults, "payload": {"run": index, "actions": run.model.program}}
            for index, run in enumerate(self.runs)
        ]
        for run, result in zip(
            self.runs,
            self.node.call("POST", "jobs/batch", {"queue": "default", "jobs": jobs})["results"],
        ):
            run.job = result["id"]
        self.created.set()
        unfinished = {run.job: run for run in self.runs}
        while unfinished and time.monotonic() < self.progress_at + STALL_SECONDS:
            time.sleep(0.3)
            if self.error:
                raise self.error
            if self.workers[-1].poll() is not None:
                self.log.seek(0)
                sys.exit(f"the worker has exited:\n{self.log.read()[-5000:]}")
            if self.delayed_responses and all(run.is_interrupted for run in unfinished.values()):
                self.interrupt_all()
            page = self.node.call("GET", "jobs?top_level=true&finished=false&limit=1000")
            listed = {job["id"] for job in page["jobs"]}
            for id in set(unfinished) - listed:
                if self.on_end(unfinished[id], self.node.call("GET", f"jobs/{id}")):
                    del unfinished[id]
        for id, run in unfinished.items():
            job = self.node.call("GET", f"jobs/{id}")
            run.outcome = {
                "stalled": job["state"],
                "waiting_on": job.get("waiting_on"),
                "error": job.get("last_attempt", {}).get("error"),
            }

    def on_end(self, run: Run, job: dict[str, Any]) -> bool:
        """Returns whether the job has its outcome."""
        if not job.get("ended"):
            return False
        self.progress_at = time.monotonic()
        error = job.get("failure", {}).get("error", "")
        if not run.is_retried and (job["state"] == "cancelled" or "crashed" in error):
            run.is_retried = True
            # The retry reopens steps, which then end later.
            run.orders.clear()
            self.node.call("POST", f"jobs/{run.job}/retry", {"force": True})
            return False
        if job["state"] == "succeeded":
            run.outcome = job["last_attempt"].get("result")
        else:
            run.outcome = "failed" if "declined" in error else [job["state"], error]
        return True

    def describe(self, job_id: str) -> Any:
        """A job with its attempts and steps, and the same for its descendants."""
        job = self.node.call("GET", f"jobs/{job_id}")
        for part in ("attempts", "steps"):
            job[part] = self.node.call("GET", f"jobs/{job_id}/{part}")[part]
        job["children"] = [
            self.describe(step["child"]) for step in job["steps"] if step.get("child")
        ]
        return job

    def close(self) -> None:
        for worker in self.workers:
            worker.kill()
            worker.wait()
        self.node.kill()
        self.log.close()


def runs_of(models: list[Model], way: str) -> list[Run]:
    if way not in POINT_WAYS:
        return [Run(model, way, None) for model in models]
    # Only a failure that nothing can catch leaves the outcome unchanged.
    return [
        Run(model, way, key)
        for model in models
        for key in (model.main_keys if way == "fail" else model.steps)
    ]


def run_batch(runs: list[Run], command: list[str]) -> None:
    """Keeps the node's data, the logs and the failed runs' jobs, unless every run passes."""
    directory = tempfile.mkdtemp(prefix="boomerang-programs-")
    batch = Batch(runs, command, directory)
    has_passed = False
    try:
        batch.execute()
        jobs = [batch.describe(run.job) for run in runs if run.violation()]
        with open(f"{directory}/jobs.json", "w") as file:
            json.dump(jobs, file, indent=2)
        has_passed = not jobs
    finally:
        batch.close()
        if has_passed:
            shutil.rmtree(directory)
        else:
            print(f"the data of a failed batch is in {directory}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", type=int, default=6, help="default: 6")
    # The default sample has a handled failure before a later step, which most programs lack.
    parser.add_argument(
        "--seed", type=int, default=17, help="the seed of the first program (default: 17)"
    )
    parser.add_argument("--ways", default=",".join(WAYS), help="default: %(default)s")
    parser.add_argument("command", nargs="+", metavar="COMMAND")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    models = [Model(seed) for seed in range(arguments.seed, arguments.seed + arguments.programs)]
    violations = 0
    for way in arguments.ways.split(","):
        if way not in WAYS:
            parser.error(f"unknown way {way!r}")
        runs = runs_of(models, way)
        started = time.monotonic()
        for first in range(0, len(runs), BATCH_RUNS):
            run_batch(runs[first : first + BATCH_RUNS], arguments.command)
        failed = [run for run in runs if run.violation()]
        for run in failed[:3]:
            print(f"--seed {run.model.seed} --ways {way}, at step {run.point}: {run.violation()}")
            print(f"  program: {json.dumps(run.model.program)}\n  calls: {' '.join(run.calls)}")
        print(
            f"{way}: {len(failed)} violations in {len(runs)} runs, "
            f"{time.monotonic() - started:.0f} s",
            flush=True,
        )
        violations += len(failed)
    sys.exit(violations > 0)


if __name__ == "__main__":
    main()

"""The worker command: `python -m boomerang_sdk worker MODULE:VARIABLE`."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import signal
import sys
from typing import Any

from ._processes import ProcessWorker, load_app
from ._reload import run_with_reload
from ._times import to_seconds
from ._worker_async import AsyncWorker
from .errors import BoomerangError

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def duration(text: str) -> str:
    to_seconds(text, "duration")
    return text


def count(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def parse_arguments() -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="python -m boomerang_sdk")
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    command = commands.add_parser(
        "worker", help="run an app's jobs", argument_default=argparse.SUPPRESS, allow_abbrev=False
    )
    command.add_argument("app", metavar="MODULE:VARIABLE", help="the App, such as billing:app")
    command.add_argument(
        "--processes",
        type=count,
        metavar="N",
        help="run handlers in N processes, which can be killed",
    )
    command.add_argument(
        "--concurrency",
        type=count,
        metavar="M",
        help="run M jobs at once in each process, on threads or asyncio tasks (default: 1)",
    )
    command.add_argument(
        "--prefetch",
        type=count,
        metavar="N",
        help="claim N more jobs than can run, which speeds up short jobs (default: none)",
    )
    command.add_argument(
        "--reload",
        action="store_true",
        help="for development: restart gracefully when a Python file changes",
    )
    command.add_argument(
        "--queue",
        dest="queues",
        action="append",
        metavar="NAME",
        help="repeatable (default: the queues of all jobs)",
    )
    command.add_argument(
        "--grace",
        type=duration,
        help="time for jobs to finish after SIGTERM or SIGINT (default: 20s)",
    )
    command.add_argument(
        "--kill-after",
        type=duration,
        help="with --processes: time for a handler to obey a stop (default: 1s)",
    )
    command.add_argument(
        "--heartbeat-interval",
        type=duration,
        help="bounds how long a cancellation goes unnoticed (default: 10s)",
    )
    command.add_argument("--version", help="your program's version, for the worker list")
    options = vars(parser.parse_args())
    if "kill_after" in options and "processes" not in options:
        command.error("--kill-after needs --processes, because a thread cannot be killed")
    return options


def main() -> None:
    options = parse_arguments()
    target = options.pop("app")
    grace = options.pop("grace", "20s")
    if options.pop("reload", False):
        arguments = [word for word in sys.argv[1:] if word != "--reload"]
        run_with_reload(target, arguments, to_seconds(grace, "--grace"))
        return
    app = load_app(target)
    # A second signal ends the grace period.
    graces = itertools.chain([grace], itertools.repeat("0s"))
    worker: Any
    if "processes" in options:
        kill_after = to_seconds(options.pop("kill_after", "1s"), "--kill-after")
        worker = ProcessWorker(app, target, kill_after=kill_after, **options)
    else:
        worker = app._preferred_worker(**options)

    def stop(*_: object) -> None:
        worker.stop(next(graces))

    async def run_async() -> None:
        for number in _SIGNALS:
            asyncio.get_running_loop().add_signal_handler(number, stop)
        await worker.run()

    if isinstance(worker, AsyncWorker):
        asyncio.run(run_async())
    else:
        for number in _SIGNALS:
            signal.signal(number, stop)
        worker.run()


if __name__ == "__main__":
    try:
        main()
    except BoomerangError as error:
        sys.exit(f"error: {error}")

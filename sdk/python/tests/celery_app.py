"""The application of the Celery tests. `record` starts by appending a line to the file `runs`."""

import json
import os
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

from celery import Celery
from celery.exceptions import Ignore
from kombu import Exchange, Queue
from kombu.common import Broadcast

from boomerang_sdk import Boomerang


def create_app(url: str, queue: str, **settings: Any) -> Any:
    app = Celery(set_as_current=False)
    app.conf.update(
        broker_url=url,
        control_exchange=queue,
        event_exchange=f"{queue}.events",
        task_acks_late=True,
        task_default_queue=queue,
        task_queues=[
            Queue(queue),
            Queue(f"{queue}.video", Exchange(f"{queue}.media", "topic"), "video.#"),
            Broadcast(f"{queue}.everyone"),
        ],
    )
    app.conf.update(settings)

    @app.task(name="record", bind=True, shared=False)
    def record(self: Any, name: str, retries: int = 0, wait_for: str = ".") -> str:
        with open("runs", "a") as runs:
            runs.write(
                json.dumps({"name": name, "at": time.time(), **self.request.delivery_info}) + "\n"
            )
        if self.request.retries < retries:
            raise self.retry(countdown=0.2)
        while not Path(wait_for).exists():
            time.sleep(0.01)
        if name == "raises":
            raise ValueError("out of stock")
        if name == "ignored":
            raise Ignore()
        return name

    @app.task(name="poll", bind=True, shared=False)
    def poll(self: Any) -> None:
        Path("polling").touch()
        while not Path("go").exists():
            time.sleep(0.01)
        raise self.retry(countdown=86_400)

    @app.task(
        name="crash",
        bind=True,
        shared=False,
        retry_on_worker_lost=True,
        max_retries=1,
        default_retry_delay=0,
    )
    def crash(self: Any, crashes: int, stores_success: bool = False) -> None:
        if stores_success:
            self.backend.mark_as_done(self.request.id, None)
        if self.request.retries < crashes:
            os._exit(1)

    @app.task(name="spawn", bind=True, shared=False)
    def spawn(self: Any) -> list[str]:
        """Sends a task, and returns the paths that this has read from the broker."""
        original = Boomerang._retry
        with patch.object(Boomerang, "_retry", autospec=True, side_effect=original) as request:
            record.delay("spawned")
        return [call.args[3] for call in request.call_args_list if call.args[2] == "GET"]

    @app.task(name="echo", shared=False)
    def echo(value: Any) -> Any:
        return value

    return app


if "TEST_APP" in os.environ:
    app = create_app(**json.loads(os.environ["TEST_APP"]))
    app.set_default()

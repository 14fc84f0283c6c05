"""The application of test_celery.py. Each task appends a line to the file `runs` when it starts."""

import json
import os
import time
from pathlib import Path
from typing import Any

from celery import Celery
from celery.bin.celery import main
from kombu import Exchange, Queue


def create_app(url: str, queue: str) -> Any:
    app = Celery(set_as_current=False)
    app.conf.update(
        broker_transport="boomerang_sdk.celery:Transport",
        broker_url=url,
        task_acks_late=True,
        task_default_queue=queue,
        task_queues=[
            Queue(queue),
            Queue(f"{queue}.video", Exchange(f"{queue}.media", "topic"), "video.#"),
        ],
    )

    @app.task(name="record", bind=True, shared=False)
    def record(self: Any, name: str, retries: int = 0, wait_for: str = ".") -> None:
        with open("runs", "a") as runs:
            runs.write(
                json.dumps({"name": name, "at": time.time(), **self.request.delivery_info}) + "\n"
            )
        if self.request.retries < retries:
            raise self.retry(countdown=0.2)
        while not Path(wait_for).exists():
            time.sleep(0.01)

    return app


if __name__ == "__main__":
    create_app(os.environ["TEST_BROKER"], os.environ["TEST_QUEUE"]).set_default()
    # Unlike `Celery.start`, this exits with the worker's status.
    main()

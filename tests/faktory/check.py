"""Runs the scenario described in tests/faktory/run with the PyPI package pyfaktory."""

import contextlib
import os
import signal
import threading
import time
from datetime import datetime, timezone

from pyfaktory import Client, Consumer, Job, Producer


def job(word, not_before=0, **options):
    return Job(jobtype="Check", queue="python", args=[word, not_before], retry=0, **options)


def check(word, not_before):
    assert word in ("later", "one", "twö"), "intentional failure"
    assert time.time() >= not_before - 0.05, "a scheduled job ran early"


def stop_when_done(client):
    while client.info()["faktory"]["total_processed"] < 4:
        time.sleep(0.1)
    os.kill(os.getpid(), signal.SIGUSR1)


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, signal.default_int_handler)
    with Client() as client:
        producer, due = Producer(client), time.time() + 1
        producer.push(job("later", due, at=datetime.fromtimestamp(due, timezone.utc).isoformat()))
        producer.push(job("fail"))
        assert producer.push_bulk([job("one"), job("twö")]) == {}
        with Client(role="consumer", worker_id="python-worker", beat_period=5) as worker:
            consumer = Consumer(worker, queues=["python"], concurrency=1)
            consumer.register("Check", check)
            threading.Thread(target=stop_when_done, args=[client], daemon=True).start()
            # Consumer.run() always exits with status 1, even after a clean shutdown.
            with contextlib.suppress(SystemExit):
                consumer.run()
        totals = client.info()["faktory"]
        assert (totals["total_processed"], totals["total_failures"]) == (4, 1), totals
        client._flush()

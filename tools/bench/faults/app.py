"""The Python applications. `Application` in measure.py describes the arguments and the output."""

import asyncio
import contextlib
import itertools
import json
import logging
import os
import sys
import threading
import time

from boomerang_sdk import AsyncBoomerang, AsyncWorker, Boomerang, Worker

MODE, QUEUE, JOB_SECONDS = sys.argv[1:]
URLS = os.environ["BOOMERANG_URL"].split(",")
KEY = os.environ["BOOMERANG_TOKEN"]
# The seconds that each caller pauses between its calls.
PAUSES = (0.5, 0.1, 0.1, 0.1, 0.1, 0.25, 0.1)
CHANGING_CALLER = 5
WAITING_CALLER = 6

# The hedges and their failures explain why a call was held.
logging.basicConfig(format="%(created).3f %(message)s")
logging.getLogger("boomerang_sdk").setLevel(logging.DEBUG)


@contextlib.contextmanager
def record(kind, name):
    event = {"kind": kind, "name": name, "start": time.time(), "error": ""}
    try:
        yield
    except BaseException as error:
        event["error"] = repr(error)
        raise
    finally:
        event["seconds"] = time.time() - event["start"]
        os.write(1, f"{json.dumps(event)}\n".encode())


def call(client, caller, name, number):
    if caller == 0:
        return client.create_job(int(JOB_SECONDS), name=name, queue=QUEUE, handler="sleep")
    if caller == CHANGING_CALLER:
        return client.put_queue(f"{QUEUE}-settings", max_length=number + 1)
    if caller == WAITING_CALLER:
        return client.create_job(0, name=name, queue=QUEUE, handler="sleep", delay="500ms")
    payload = "x" * 2000 if caller > 2 else ""
    return client.create_task(payload=payload, name=name, delay="24h", callback="https://example.com/")


def check_succeeded(job):
    if job.state != "succeeded":
        raise RuntimeError(f"the job is {job.state}")


def main():
    def call_repeatedly(caller):
        for number in itertools.count():
            name = f"{QUEUE}/{caller}/{number}"
            with contextlib.suppress(Exception):
                with record("change" if caller == CHANGING_CALLER else "create", name):
                    response = call(client, caller, name, number)
                if caller == WAITING_CALLER:
                    with record("wait", name):
                        check_succeeded(client.wait_for_job(response.id))
            time.sleep(PAUSES[caller])

    def sleep(job, lease):
        with record("attempt", job.name):
            lease.sleep(f"{job.payload}s")

    client = Boomerang(URLS, key=KEY)
    for caller in range(len(PAUSES)):
        threading.Thread(target=call_repeatedly, args=[caller], daemon=True).start()
    Worker(client, {"sleep": sleep}, queues=QUEUE, concurrency=256).run()


async def main_async():
    async def call_repeatedly(caller):
        for number in itertools.count():
            name = f"{QUEUE}/{caller}/{number}"
            with contextlib.suppress(Exception):
                with record("change" if caller == CHANGING_CALLER else "create", name):
                    response = await call(client, caller, name, number)
                if caller == WAITING_CALLER:
                    with record("wait", name):
                        check_succeeded(await client.wait_for_job(response.id))
            await asyncio.sleep(PAUSES[caller])

    async def sleep(job, lease):
        with record("attempt", job.name):
            await lease.sleep(f"{job.payload}s")

    client = AsyncBoomerang(URLS, key=KEY)
    worker = AsyncWorker(client, {"sleep": sleep}, queues=QUEUE, concurrency=256)
    callers = asyncio.gather(*map(call_repeatedly, range(len(PAUSES))))
    await worker.run()
    callers.cancel()


if MODE == "python":
    main()
else:
    asyncio.run(main_async())

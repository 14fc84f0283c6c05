"""Runs two workers, and plays two tenants against the API of pipeline.py."""

import threading
import time
from typing import Callable

from fastapi.testclient import TestClient

import services
from pipeline import api, app

http = TestClient(api)


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.05)


def submit(tenant: str, name: str) -> str:
    print(f"{tenant} submits its {name}")
    response = http.post("/documents", json={"tenant": tenant, "name": name, "pages": 200})
    return response.raise_for_status().json()["id"]


def progress(id: str) -> dict:
    return http.get(f"/documents/{id}").raise_for_status().json()


def wait_for_pages(name: str, id: str, finished: int) -> None:
    def count() -> int:
        pages = progress(id)["pages"]
        return pages["succeeded"] + pages["failed"] if pages else 0

    wait_until(f"the {name} has {finished} finished pages", lambda: count() >= finished)
    print(f"  {name}: {count()} pages finished, {progress(id)['pages']['unfinished']} to go")


def show_outcome(name: str, id: str) -> None:
    wait_until(f"the {name} has ended", lambda: services.statuses.get(name, "draft") != "draft")
    wait_until("its job has ended", lambda: progress(id)["state"] in ("succeeded", "cancelled"))
    print(f"  job: {progress(id)['state']}, database: {services.statuses[name]}")


def play() -> None:
    contract = submit("acme", "contract")
    manual = submit("beta", "manual")

    print("OCR stalls after 100 pages of each")
    wait_for_pages("contract", contract, finished=100)
    wait_for_pages("manual", manual, finished=100)
    wait_until("both tenants are stalled", lambda: min(services.in_flight.values()) >= 5)

    print("beta cancels its manual")
    http.delete(f"/documents/{manual}").raise_for_status()
    cancelled = {"queue": "example-pages", "parent": manual, "state": "cancelled"}
    wait_until("its pages are cancelled", lambda: len(list(app.client.list_jobs(cancelled))) >= 95)

    print("OCR resumes")
    services.resume.set()
    show_outcome("manual", manual)
    wait_for_pages("contract", contract, finished=200)
    print(f"  {progress(contract)['pages']}")
    wait_until("the draft is saved", lambda: "contract" in services.drafts)
    texts = dict(enumerate(services.drafts["contract"], 1))
    missing = [page for page, text in texts.items() if text != f"text of page {page}"]
    print(f"  {services.statuses['contract']} with {len(texts)} pages, missing: {missing}")

    print("acme approves its contract")
    url = f"/documents/{contract}/approval"
    print("  invalid decision:", http.post(url, json={"approved": "maybe"}).status_code)
    print("  valid decision:", http.post(url, json={"approved": True}).status_code)
    show_outcome("contract", contract)

    for tenant in sorted(services.calls):
        print(f"{tenant}: {services.calls[tenant]} OCR calls, {services.peak[tenant]} at once")


# Each worker's concurrency exceeds the combined limit of both tenants.
workers = [app.worker(concurrency=16) for _ in range(2)]
for worker in workers:
    threading.Thread(target=worker.run).start()
try:
    play()
finally:
    services.resume.set()
    for worker in workers:
        worker.stop()

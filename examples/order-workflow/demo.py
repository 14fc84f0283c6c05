"""Places two orders, and plays the manager who approves the large one."""

import threading
import time

from boomerang_sdk import RunFilter

from shop import app, expired_cards, workflow

boomerang = app.client


def place_order(**order: object) -> str:
    print(f"{order['customer']} orders a {order['item']}")
    return boomerang.create_run(workflow.name, order, key=f"order-{order['id']}").id


def approve_next_order() -> None:
    pending: RunFilter = {"workflow": workflow.name, "awaiting_approval": True}
    while not (run := next(boomerang.list_runs(pending), None)):
        time.sleep(0.2)
    print(f"  the manager approves {run.key}")
    boomerang.approve_step(run.id, "approve")


def print_outcome(run_id: str) -> None:
    run = boomerang.wait_for_run(run_id, timeout="30s")
    print(f"{run.key} {run.state}" + (f": {run.reason}" if run.reason else ""))


boomerang.put_workflow(workflow)
# In production, the worker is a separate process: python -m boomerang_sdk worker shop:app
worker = app.worker()
worker_thread = threading.Thread(target=worker.run)
worker_thread.start()
try:
    run_id = place_order(id="17", customer="ada", item="piano", total=4000, city="London")
    approve_next_order()
    print_outcome(run_id)

    print("ada enters a new card")
    expired_cards.remove("ada")
    boomerang.retry_run("key:order-17", workflow=workflow.name)
    approve_next_order()
    print_outcome(run_id)

    run_id = place_order(id="18", customer="bob", item="flute", total=300, city="Atlantis")
    print_outcome(run_id)
finally:
    worker.stop()
    worker_thread.join()

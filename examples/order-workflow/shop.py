"""An order workflow and its handlers: reserve, approve, charge, ship."""

from boomerang_sdk import Job, JobFailure, Lease, Workflow

# These stand in for your warehouse and payment provider. They are keyed by order, so a handler that
# runs twice has the same effect as one that runs once.
reservations: dict[str, str] = {}
charges: dict[str, int] = {}
expired_cards = {"ada"}


def reserve(job: Job, lease: Lease) -> None:
    order = job.payload
    reservations[order["id"]] = order["item"]
    print(f"  reserved the {order['item']}")


def release(job: Job, lease: Lease) -> None:
    if item := reservations.pop(job.payload["id"], None):
        print(f"  released the {item}")


def charge(job: Job, lease: Lease) -> None:
    order = job.payload
    if order["customer"] in expired_cards:
        raise JobFailure("the card has expired", permanent=True)
    charges[order["id"]] = order["total"]
    print(f"  charged ${order['total']}")


def refund(job: Job, lease: Lease) -> None:
    if total := charges.pop(job.payload["id"], None):
        print(f"  refunded ${total}")


def ship(job: Job, lease: Lease) -> None:
    order = job.payload
    if order["city"] == "Atlantis":
        raise JobFailure("no carrier delivers to Atlantis", permanent=True)
    print(f"  shipped the {reservations[order['id']]} to {order['city']}")


QUEUE = "example-orders"
workflow = Workflow("example-order")
order = workflow.input()

reserved = workflow.step(
    "reserve",
    queue=QUEUE,
    handler=reserve,
    payload=order,
    compensate={"queue": QUEUE, "handler": release, "payload": order},
)
approved = workflow.step(
    "approve",
    after=[reserved],
    if_={"value": workflow.input("total"), "greater_than": 1000},
    approval={"prompt": f"Sell a {workflow.input('item')} for ${workflow.input('total')}?"},
    timeout="2 days",
)
charged = workflow.step(
    "charge",
    after=[approved],
    queue=QUEUE,
    handler=charge,
    payload=order,
    # A failed attempt may still have charged the card, for example if it timed out.
    compensate={"queue": QUEUE, "handler": refund, "payload": order, "include_failed": True},
)
workflow.step("ship", after=[charged], queue=QUEUE, handler=ship, payload=order)

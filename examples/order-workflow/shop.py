"""An order workflow and its handlers: reserve, approve, charge, ship."""

from dataclasses import dataclass

from boomerang_sdk import App, Context, JobFailure, Workflow

app = App()
QUEUE = "example-orders"


@dataclass
class Order:
    id: str
    customer: str
    item: str
    total: int
    city: str


# These stand in for your warehouse and payment provider. They are keyed by order, so a handler that
# runs twice has the same effect as one that runs once.
reservations: dict[str, str] = {}
charges: dict[str, int] = {}
expired_cards = {"ada"}


@app.job(queue=QUEUE)
def reserve(ctx: Context, order: Order) -> None:
    reservations[order.id] = order.item
    print(f"  reserved the {order.item}")


@app.job(queue=QUEUE)
def release(ctx: Context, order: Order) -> None:
    if item := reservations.pop(order.id, None):
        print(f"  released the {item}")


@app.job(queue=QUEUE)
def charge(ctx: Context, order: Order) -> None:
    if order.customer in expired_cards:
        raise JobFailure("the card has expired", permanent=True)
    charges[order.id] = order.total
    print(f"  charged ${order.total}")


@app.job(queue=QUEUE)
def refund(ctx: Context, order: Order) -> None:
    if total := charges.pop(order.id, None):
        print(f"  refunded ${total}")


@app.job(queue=QUEUE)
def ship(ctx: Context, order: Order) -> None:
    if order.city == "Atlantis":
        raise JobFailure("no carrier delivers to Atlantis", permanent=True)
    print(f"  shipped the {reservations[order.id]} to {order.city}")


workflow = Workflow("example-order")
order = workflow.input()

reserved = workflow.step(
    "reserve",
    handler=reserve,
    payload=order,
    compensate={"handler": release, "payload": order},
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
    handler=charge,
    payload=order,
    # A failed attempt may still have charged the card, for example if it timed out.
    compensate={"handler": refund, "payload": order, "include_failed": True},
)
workflow.step("ship", after=[charged], handler=ship, payload=order)

"""A shop that reminds a customer once the cart has been left alone for a while."""

import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from boomerang_sdk import AsyncBoomerang, Delivery, NotFound, Receiver, TooLate
from fastapi import FastAPI, Header, HTTPException, Request, Response

# The URL at which Boomerang can reach this application.
SHOP_URL = os.environ["SHOP_URL"]
WEBHOOK_SECRET = os.environ["WEBHOOK_SECRET"]
AUTHORIZATION = f"Bearer {os.environ['WEBHOOK_TOKEN']}"
REMINDER_DELAY = os.environ.get("REMINDER_DELAY", "1 hour")

boomerang = AsyncBoomerang(os.environ.get("BOOMERANG_URL", "http://127.0.0.1:9974"))
# Stands in for your database.
carts: dict[str, list[str]] = {}


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with boomerang:
        # Tasks store only the destination's name, so new settings also apply to pending reminders.
        await boomerang.put_destination(
            "example-shop",
            url=f"{SHOP_URL}/webhooks",
            secrets=[WEBHOOK_SECRET],
            headers={"Authorization": AUTHORIZATION},
            rate_limit=50,
        )
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/carts/{customer}/items/{item}")
async def add_item(customer: str, item: str) -> None:
    carts.setdefault(customer, []).append(item)
    # Replacing the task restarts its delay, so a series of changes causes one reminder.
    await boomerang.create_task(
        {"customer": customer},
        delay=REMINDER_DELAY,
        key=f"cart-{customer}",
        on_conflict="replace",
        callback={"destination": "example-shop", "path": "/cart-reminder"},
    )


@app.post("/carts/{customer}/checkout")
async def check_out(customer: str) -> None:
    if carts.pop(customer, None) is None:
        raise HTTPException(404, "the cart is empty")
    # It is too late to cancel a reminder that was sent, and its key expires with its history.
    with suppress(TooLate, NotFound):
        await boomerang.cancel_task(f"key:cart-{customer}")


async def send_reminder(delivery: Delivery) -> None:
    customer = delivery.payload["customer"]
    # The customer may have checked out while this webhook was in flight.
    if items := carts.get(customer):
        print(f"email to {customer}: your cart still has {', '.join(items)}")


# Verifies each webhook's signature, and drops duplicates.
receiver = Receiver(send_reminder, secrets=[WEBHOOK_SECRET])


@app.post("/webhooks/cart-reminder")
async def cart_reminder(request: Request, authorization: str = Header("")) -> Response:
    # An API gateway in front of the application often makes this check.
    if not secrets.compare_digest(authorization.encode(), AUTHORIZATION.encode()):
        raise HTTPException(401, "invalid token")
    return Response(*await receiver.handle_async(request.headers, await request.body()))

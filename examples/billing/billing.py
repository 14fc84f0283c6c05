"""Subscription billing: trial reminders, monthly invoices, and dunning over 14 days."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

from boomerang_sdk import App, Context

import services

app = App()
QUEUE = "example-billing"


@dataclass
class Customer:
    id: str
    zone: str
    price: Decimal


@dataclass
class Invoice:
    id: str
    customer: Customer


def subscribe(customer: Customer, trial_end: datetime) -> None:
    """Starts a trial. Calling it again moves the reminder and the first invoice."""
    remind.enqueue(customer, due=trial_end - timedelta(days=3), on_conflict="replace")
    name = f"example-invoice-{customer.id}"
    bill.put_schedule(name, customer, cron="0 9 1 * *", zone=customer.zone, start=trial_end)


def record_transfer(invoice_id: str) -> None:
    collect.handle(f"key:{invoice_id}").signal("paid-by-hand")


@app.job(Customer, queue=QUEUE, key=lambda customer: f"trial-{customer.id}")
def remind(ctx: Context, customer: Customer) -> None:
    services.send_email(customer.id, "your trial ends in three days")


@app.job(Customer, queue=QUEUE, concurrency_key=lambda customer: customer.id)
def bill(ctx: Context, customer: Customer) -> None:
    assert ctx.job.scheduled_for
    month = ctx.job.scheduled_for.astimezone(ZoneInfo(customer.zone))
    invoice = Invoice(f"{customer.id}-{month:%Y-%m}", customer)
    collect.enqueue(invoice, idempotency_key=invoice.id, labels={"customer": customer.id})


@app.job(Invoice, queue=QUEUE, key=lambda i: i.id, concurrency_key=lambda i: i.customer.id)
def collect(ctx: Context, invoice: Invoice) -> str:
    customer = invoice.customer
    for days in (1, 2, 4, 7):
        if ctx.step("charge", services.charge_card, customer.id, invoice.id, customer.price):
            return "paid"
        ctx.step("notify", services.send_email, customer.id, f"please pay {invoice.id}")
        if ctx.wait("paid-by-hand", timeout=f"{days}d"):
            return "paid by hand"
    ctx.call(suspend, customer)
    return "suspended"


@app.job(Customer, queue=QUEUE, concurrency_key=lambda customer: customer.id)
def suspend(ctx: Context, customer: Customer) -> None:
    ctx.step("lock", services.lock_account, customer.id)
    app.client.pause_schedule(f"example-invoice-{customer.id}")

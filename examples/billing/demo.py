"""Plays three customers for two months, on a temporary node with a virtual clock."""

from datetime import datetime, timedelta, timezone
from decimal import Decimal

from boomerang_sdk.testing import DevNode

import services
from billing import Customer, app, collect, record_transfer, subscribe

ada = Customer("ada", "Asia/Tokyo", Decimal("9.90"))
bob = Customer("bob", "Europe/Berlin", Decimal("19.90"))
eve = Customer("eve", "America/New_York", Decimal("4.90"))
trial_end = datetime(2030, 1, 15, tzinfo=timezone.utc)

with DevNode(start="2030-01-01T00:00:00Z") as node, node.serve(app):
    print("January: three trials start, and ada's is extended")
    services.declined_cards.update(["bob", "eve"])
    subscribe(ada, trial_end)
    subscribe(bob, trial_end + timedelta(days=1))
    subscribe(eve, trial_end + timedelta(days=2))
    subscribe(ada, trial_end + timedelta(days=7))
    node.advance_to("2030-01-31T00:00:00Z")

    print("February 1: invoices at 09:00 local time")
    node.advance_to("2030-02-01T18:00:00Z")

    print("bob pays by bank transfer")
    record_transfer("bob-2030-02")
    print("  bob's invoice:", collect.handle("key:bob-2030-02").result(timeout="30s"))
    services.declined_cards.remove("bob")

    print("eve does not pay")
    node.advance_to("2030-02-15T18:00:00Z")
    print("  eve's invoice:", collect.handle("key:eve-2030-02").result(timeout="30s"))

    print("March 1")
    node.advance_to("2030-03-02T00:00:00Z")

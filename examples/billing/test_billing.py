from datetime import datetime, timezone
from decimal import Decimal

import pytest

import services
from billing import Customer, app, collect, subscribe


@pytest.mark.boomerang_node(app=app, start="2030-01-01T00:00:00Z")
def test_customer_is_suspended_after_14_days_of_dunning(boomerang_node, monkeypatch, capsys):
    monkeypatch.setattr(services, "declined_cards", {"eve"})
    subscribe(Customer("eve", "UTC", Decimal("4.90")), datetime(2030, 1, 15, tzinfo=timezone.utc))
    invoice = collect.handle("key:eve-2030-02")

    boomerang_node.advance_to("2030-02-15T08:59:00Z")
    assert invoice.get().state == "waiting"
    assert capsys.readouterr().out.count("declined") == 4

    boomerang_node.advance("2m")
    assert invoice.result(timeout="0s") == "suspended"
    assert capsys.readouterr().out == "  locked the account of eve\n"

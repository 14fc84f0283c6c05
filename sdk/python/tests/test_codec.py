from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import partial, wraps
from typing import Any, Literal, NewType, Optional, TypedDict, Union
from uuid import UUID, uuid4

import pydantic
import pytest

from boomerang_sdk import ValidationError
from boomerang_sdk._codec import annotated, at, codec

Sku = NewType("Sku", str)


class Color(Enum):
    RED = "red"


class Address(TypedDict):
    city: str


class Customer(pydantic.BaseModel):
    id: UUID = pydantic.Field(alias="customerId")
    limits: list[Decimal] = []


@dataclass
class Line:
    sku: Sku
    price: Decimal


@dataclass
class Order:
    created: datetime
    lines: list[Line]
    color: Optional[Color] = None
    replaces: Optional[Order] = None
    stock: dict[int, tuple[date, float]] = field(default_factory=dict)


ORDER = Order(
    datetime(2030, 1, 2, 3, 4, 5, 6, timezone.utc), [Line(Sku("tea"), Decimal("1.10"))], Color.RED
)
CUSTOMER = Customer(customerId=uuid4(), limits=[Decimal("0.10")])


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Order, replace(ORDER, replaces=ORDER, stock={-7: (date(2030, 1, 1), 0.5)})),
        (list[Customer], [CUSTOMER]),
        (dict[UUID, set[Color]], {uuid4(): {Color.RED}}),
        (tuple[bytes, ...], (b"\x00\xff", b"")),
        (
            list[Union[Line, Literal["none"], timedelta]],
            [ORDER.lines[0], "none", timedelta(days=1, microseconds=1)],
        ),
        (Address, {"city": "Oslo"}),
        (Any, {"a": [1, 2.5, None, True]}),
        (dict, {"a": []}),
    ],
)
def test_value_survives_json(hint: Any, value: Any) -> None:
    assert codec(hint).decode(json.loads(json.dumps(codec(hint).encode(value)))) == value


@pytest.mark.parametrize(
    ("hint", "value", "message"),
    [
        (
            Order,
            {**vars(ORDER), "lines": [{"sku": "a", "price": 1.1}]},
            "payload.lines[0].price: expected Decimal, got float",
        ),
        (Order, {**vars(ORDER), "colour": None}, "payload.colour: Order has no such field"),
        (Order, {"lines": []}, "payload.created: missing"),
        (Order, ORDER.lines[0], "payload: expected Order, got Line"),
        (Address, {"city": "Oslo", "zip": 1}, "payload.zip: Address has no such field"),
        (
            Customer,
            {"customerId": uuid4(), "limit": 1},
            "payload.limit: Customer has no such field",
        ),
        (
            Customer,
            CUSTOMER.model_copy(update={"limits": ["much"]}),
            "payload.limits[0]: Input should be a valid decimal",
        ),
        (int, True, "payload: expected int, got bool"),
        (float, float("nan"), "payload: JSON cannot represent NaN"),
        (tuple[int, int], (1,), "payload: expected 2 items, got 1"),
        (Union[str, UUID], uuid4(), "payload: would be read as an earlier member"),
        (Any, {"a": [ORDER]}, "payload.a[0]: Order is not a JSON value"),
        (Any, {1: 2}, "payload: expected str keys"),
    ],
)
def test_encoding_error_names_the_field(hint: Any, value: Any, message: str) -> None:
    with pytest.raises(ValidationError) as raised:
        at("payload", codec(hint).encode, value)
    assert str(raised.value).startswith(message)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"created": "today"}, "payload.created: not a valid datetime"),
        ({"color": "blue"}, "payload.color: expected one of ['red']"),
        ({"lines": [{"sku": "tea"}]}, "payload.lines[0].price: missing"),
        ({"stock": {"x": []}}, "payload.stock.x: expected int, got str"),
    ],
)
def test_decoding_error_names_the_field(change: dict[str, Any], message: str) -> None:
    with pytest.raises(ValidationError) as raised:
        at("payload", codec(Order).decode, {**codec(Order).encode(ORDER), **change})
    assert str(raised.value) == message


def test_decoding_accepts_other_producers() -> None:
    wire = {
        "created": "2030-01-02T03:04:05.000006Z",
        "lines": [{"sku": "tea", "price": 1.1}],
        "color": "red",
        "new_field": 1,
    }
    assert codec(Order).decode(wire) == ORDER


def test_result_type_comes_from_the_annotation() -> None:
    def find(id: NotImported) -> Order:  # type: ignore[name-defined]  # noqa: F821
        return ORDER

    class Finder:
        def __call__(self) -> Order:
            return ORDER

    for function in (
        find,
        partial(find, 1),
        wraps(find)(lambda: None),
        Finder(),
        Finder().__call__,
        Order,
    ):
        assert annotated(function) is codec(Order)
    assert annotated(lambda: 1) is annotated(len) is codec(Any)
    with pytest.raises(TypeError, match="annotations of find: name 'NotImported'"):
        annotated(find, "id")
    with pytest.raises(TypeError, match="complex.* cannot be stored as JSON"):
        codec(list[complex])

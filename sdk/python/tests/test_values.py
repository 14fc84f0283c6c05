from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial, wraps
from http import HTTPStatus
from typing import Any, Literal, NamedTuple, NewType, Optional, TypedDict, Union
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import SecretStr

from boomerang_sdk import ValidationError
from boomerang_sdk._values import annotation, at, converter

Sku = NewType("Sku", str)


class Color(Enum):
    RED = "red"


class Address(TypedDict):
    city: str


class Customer(pydantic.BaseModel):
    id: UUID = pydantic.Field(alias="customerId")
    limits: list[Decimal] = []


class Login(pydantic.BaseModel):
    key: SecretStr
    user: str = pydantic.Field(default="", serialization_alias="userName")
    note: str = pydantic.Field(default="", exclude=True)
    raw: bytes = b""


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


ORDER = Order(datetime(2030, 1, 2, 3, 4, 5, 6, UTC), [Line(Sku("tea"), Decimal("1.10"))], Color.RED)
CIRCULAR: list[Any] = []
CIRCULAR.append(CIRCULAR)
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
        (Login, Login(key=SecretStr("sk-123"), user="ada")),
    ],
)
def test_value_survives_json(hint: Any, value: Any) -> None:
    assert converter(hint).decode(json.loads(json.dumps(converter(hint).encode(value)))) == value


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
        (Any, {"a": HTTPStatus.OK}, "payload.a: HTTPStatus is not a JSON value"),
        (Address, {"city": "\ud800"}, "payload.city: UTF-8 cannot represent"),
        (
            Order,
            {**vars(ORDER), "lines": tuple(ORDER.lines)},
            "payload.lines: tuple would arrive as list",
        ),
        (
            Order,
            replace(ORDER, created=datetime.now(ZoneInfo("Europe/Oslo"))),
            "payload.created: would lose its time zone",
        ),
        (
            list[Login],
            [Login(key=SecretStr("a"), note="b")],
            "payload[0].note: would be lost",
        ),
        (Login, Login(key=SecretStr("a"), raw=b"\xff"), "payload.raw: cannot be serialized"),
        (dict[Union[int, str], int], {1: 1, "1": 2}, "payload.1: would"),
        (Any, CIRCULAR, "payload: contains itself"),
    ],
)
def test_encoding_error_names_the_field(hint: Any, value: Any, message: str) -> None:
    with pytest.raises(ValidationError) as raised:
        at("payload", converter(hint).encode, value)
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
        at("payload", converter(Order).decode, {**converter(Order).encode(ORDER), **change})
    assert str(raised.value) == message


def test_decoding_accepts_other_producers() -> None:
    wire = {
        "created": "2030-01-02T03:04:05.000006Z",
        "lines": [{"sku": "tea", "price": 1.1}],
        "color": "red",
        "new_field": 1,
    }
    assert converter(Order).decode(wire) == ORDER


def test_named_tuple_is_a_list() -> None:
    class Point(NamedTuple):
        x: int
        y: int = 0

    assert converter(Point).encode(Point(1, 2)) == [1, 2]
    assert converter(Point).decode([1, 2]) == Point(1, 2)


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
        assert annotation(function) is Order
    assert annotation(lambda: 1) is annotation(len) is Any
    with pytest.raises(TypeError, match="annotations of find: name 'NotImported'"):
        annotation(find, "id")
    with pytest.raises(TypeError, match=r"complex.* cannot be stored as JSON"):
        converter(list[complex])

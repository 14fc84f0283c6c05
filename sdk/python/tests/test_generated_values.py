"""Generates types with their values. A value must arrive as it was sent, or be refused."""

from __future__ import annotations

import dataclasses
import itertools
import json
import math
import os
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum
from functools import partial
from pathlib import Path
from types import GenericAlias
from typing import Annotated, Any, Generic, Literal, NamedTuple, Optional, TypeVar, Union
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import HealthCheck, example, given, settings, strategies as st
from pydantic import BaseModel, Field, SecretBytes, SecretStr

from boomerang_sdk import ValidationError, _requests, _step_values, _values
from boomerang_sdk._step_values import step_converter
from boomerang_sdk._values import Converter, at, converter

T = TypeVar("T")
# A type, and a value for it.
Case = tuple[Any, Any]
NAMES = (f"Type{number}" for number in itertools.count())
SETTINGS = settings(
    max_examples=300,
    deadline=None,
    database=None,
    suppress_health_check=list(HealthCheck),
    derandomize=os.environ.get("BOOMERANG_SEED") != "random",
)


class Level(IntEnum):
    LOW = 1


class Color(str, Enum):
    RED = "red"


class Access(Flag):
    READ = 1
    WRITE = 2


class Page(BaseModel, Generic[T]):
    items: list[T]


def case(hint: Any, values: st.SearchStrategy[Any]) -> st.SearchStrategy[Case]:
    return st.tuples(st.just(hint), values)


def model(hint: Any, field: Any = ..., **options: Any) -> Any:
    return pydantic.create_model(next(NAMES), item=(hint, field), **options)


def record(hint: Any, *more: Any) -> Any:
    return dataclasses.make_dataclass(next(NAMES), [("item", hint), *more])


def instance(kind: Any, value: Any) -> Case:
    """Skips a model's validation, as an assignment to a field does."""
    return kind, getattr(kind, "model_construct", kind)(item=value)


def with_attribute(kind: Any, value: Any, name: str) -> Case:
    _, result = instance(kind, value)
    setattr(result, name, 1)
    return kind, result


def subclass(base: Any, value: Any) -> Case:
    return base, instance(type(next(NAMES), (base,), {"__module__": __name__}), value)[1]


def root_model(hint: Any, value: Any) -> Case:
    generic: Any = pydantic.RootModel
    return generic[hint], generic[hint](value)


def named_tuple(hint: Any) -> Any:
    create: Any = NamedTuple
    return create(next(NAMES), [("item", hint)])


SERIALIZER = {"text": pydantic.field_serializer("item")(lambda self, value: "text")}
OFFSETS = st.sampled_from([None, UTC, timezone(timedelta(hours=5, minutes=30))])

SUPPORTED_SCALARS = st.one_of(
    case(type(None), st.none()),
    case(bool, st.booleans()),
    case(int, st.integers() | st.just(10**30)),
    case(float, st.floats(allow_nan=False, allow_infinity=False)),
    case(str, st.text() | st.just("**********")),
    case(bytes, st.text().map(str.encode)),
    case(Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    case(UUID, st.uuids()),
    case(date, st.dates()),
    case(time, st.times().map(lambda value: value.replace(fold=0))),
    case(datetime, st.datetimes(timezones=OFFSETS).map(lambda value: value.replace(fold=0))),
    case(timedelta, st.timedeltas(timedelta(days=-10_000), timedelta(days=10_000))),
    case(Path, st.sampled_from(["a/b", "/", "."]).map(Path)),
    case(Level, st.just(Level.LOW)),
    case(Color, st.just(Color.RED)),
    case(Access, st.just(Access.READ | Access.WRITE)),
    case(SecretStr, st.text().map(SecretStr)),
    case(SecretBytes, st.text().map(lambda text: SecretBytes(text.encode()))),
    case(set[int], st.sets(st.integers())),
    case(dict[int, bool], st.dictionaries(st.integers(), st.booleans())),
)
SUPPORTED_WRAPPERS: list[Callable[[Any, Any], Case]] = [
    lambda hint, value: (GenericAlias(list, hint), [value, value]),
    lambda hint, value: (GenericAlias(tuple, (hint, int)), (value, 1)),
    lambda hint, value: (GenericAlias(dict, (str, hint)), {"$type": value, "value": value}),
    lambda hint, value: (Optional[hint], value),
    lambda hint, value: instance(record(hint), value),
    lambda hint, value: instance(named_tuple(hint), value),
    lambda hint, value: instance(model(hint), value),
    lambda hint, value: instance(model(hint, Field(alias="Item")), value),
    lambda hint, value: instance(model(hint, unset=(Optional[int], None)), value),
    lambda hint, value: instance(
        model(hint, unset=(list[int], Field(default_factory=list))), value
    ),
]

# JSON changes these, but a step can store them.
AWKWARD_SCALARS = st.one_of(
    case(float, st.floats()),
    case(Decimal, st.decimals(allow_nan=False)),
    case(bytes, st.binary()),
    case(SecretBytes, st.binary().map(SecretBytes)),
    case(timedelta, st.timedeltas()),
    case(datetime, st.datetimes(timezones=st.sampled_from([None, ZoneInfo("Europe/Oslo")]))),
    case(date, st.datetimes()),
    case(int, st.sampled_from([True, 1.0, Level.LOW])),
    case(str, st.just(Color.RED)),
    case(list[int], st.sampled_from([(1,), {1}, deque([1], 2)])),
    case(dict[str, int], st.sampled_from([Counter("a"), OrderedDict(a=1), defaultdict(int, a=1)])),
    case(dict[Union[int, str], int], st.just({1: 1, "1": 2})),
    case(dict[Any, int], st.dictionaries(st.sampled_from([1, "1", None, (1,)]), st.just(1))),
)
AWKWARD_WRAPPERS: list[Callable[[Any, Any], Case]] = [
    lambda hint, value: (Any, value),
    lambda hint, value: (kind := root_model(Any, None)[0], kind.model_construct(value)),
    lambda hint, value: (Union[str, float, list[Any], hint], value),
    lambda hint, value: subclass(record(hint), value),
    lambda hint, value: subclass(model(hint), value),
    lambda hint, value: instance(model(hint, Field(None, serialization_alias="Item")), value),
    lambda hint, value: instance(model(hint, Field(None, exclude=True)), value),
    lambda hint, value: instance(model(hint, __validators__=SERIALIZER), value),
    lambda hint, value: with_attribute(model(hint, _private=(int, 0)), value, "_private"),
    lambda hint, value: with_attribute(record(hint), value, "undeclared"),
    lambda hint, value: with_attribute(
        record(hint, ("late", int, dataclasses.field(init=False, default=0))), value, "late"
    ),
]
UNSTORABLE_SCALARS = st.one_of(
    case(str, st.just("a\ud800")),
    case(dict[str, int], st.just({"\ud800": 1})),
    case(int, st.just(4_301).map(lambda digits: 10**digits)),
    case(Any, st.builds(object)),
)


@st.composite
def cases(draw: st.DrawFn, scalars: st.SearchStrategy[Case], wrappers: list[Any]) -> Case:
    result = draw(scalars)
    for index in draw(st.lists(st.integers(0, len(wrappers) - 1), max_size=3)):
        result = wrappers[index](*result)
    return result


def fingerprint(value: Any) -> Any:
    """Equal only for values that no program can tell apart, except by their identity."""
    content: Any
    if isinstance(value, BaseModel):
        content = fingerprint([vars(value), value.__pydantic_private__, value.model_fields_set])
    elif dataclasses.is_dataclass(value):
        content = fingerprint(vars(value))
    elif isinstance(value, (SecretStr, SecretBytes)):
        content = value.get_secret_value()
    elif isinstance(value, dict):
        content = sorted(repr(fingerprint(pair)) for pair in value.items())
    elif isinstance(value, set):
        content = sorted(value)
    elif isinstance(value, (list, tuple)):
        content = [fingerprint(item) for item in value]
    elif isinstance(value, datetime):
        zone = getattr(value.tzinfo, "key", None)
        content = value.isoformat(), zone, value.fold if zone or not value.tzinfo else 0
    else:
        content = repr(value)
    # A set arrives as a subclass that only fixes its order.
    return _values.type_of(value).__qualname__, content


def transferred(convert: Converter, value: Any) -> Any:
    text = _requests.encode(at("payload", convert.encode, value))
    try:
        return convert.decode(json.loads(text))
    except ValidationError as error:
        raise AssertionError("the sender must refuse the value") from error


@SETTINGS
@given(cases(SUPPORTED_SCALARS, SUPPORTED_WRAPPERS))
def test_supported_value_arrives(case: Case) -> None:
    hint, value = case
    assert fingerprint(transferred(converter(hint), value)) == fingerprint(value)


@SETTINGS
@given(
    cases(
        st.one_of(SUPPORTED_SCALARS, AWKWARD_SCALARS, UNSTORABLE_SCALARS),
        SUPPORTED_WRAPPERS + AWKWARD_WRAPPERS,
    )
)
@example(instance(model(type(None), Field(None, exclude=True)), None))
@example(instance(model(type(None), Field(None, serialization_alias="Item")), None))
def test_any_value_arrives_or_is_refused(case: Case) -> None:
    hint, value = case
    try:
        arrived = transferred(converter(hint), value)
    except ValidationError as error:
        assert str(error).startswith("payload")
        return
    assert fingerprint(arrived) == fingerprint(value)


@SETTINGS
@given(
    cases(SUPPORTED_SCALARS | AWKWARD_SCALARS, SUPPORTED_WRAPPERS + AWKWARD_WRAPPERS), st.booleans()
)
def test_step_result_arrives_with_or_without_its_annotation(case: Case, is_hidden: bool) -> None:
    hint, value = case
    arrived = transferred(step_converter(Any if is_hidden else hint), value)
    assert fingerprint(arrived) == fingerprint(value)


def test_unset_field_is_sent_unless_its_default_restores_it() -> None:
    kind = model(
        int,
        0,
        tag=(Literal["a"], "a"),
        id=(UUID, Field(default_factory=uuid4)),
        changed=(list[int], []),
        omitted=(Literal["a", "b"], "a"),
    )
    value = kind()
    value.changed.append(1)
    assert converter(kind).encode(value) == {"tag": "a", "id": str(value.id), "changed": [1]}


def replayed(value: Any, old: Any, new: Any, convert: Any = step_converter) -> Any:
    """Reads a value after a deployment has replaced its type."""
    stored = json.loads(json.dumps(convert(old).encode(value)))
    if isinstance(old, type) and isinstance(new, type) and old.__name__ == new.__name__:
        _step_values._stored_types[_step_values._name_of(old)] = new
    return convert(new).decode(stored)


@pytest.mark.parametrize("convert", [step_converter, lambda _: step_converter(Any)])
@pytest.mark.parametrize("default", [{"default": "paid"}, {}])
@pytest.mark.parametrize("alias", [{}, {"alias": "Plan"}])
@pytest.mark.parametrize(
    "wrap",
    [
        lambda hint, value: (hint, value),
        lambda hint, value: instance(model(hint, Field(alias="Item")), value),
        lambda hint, value: instance(model(GenericAlias(dict, (int, hint))), {1: value}),
        lambda hint, value: instance(record(hint), value),
        lambda hint, value: root_model(GenericAlias(list, hint), [value]),
    ],
)
def test_step_result_outlives_its_default(
    convert: Any, default: Any, alias: Any, wrap: Any
) -> None:
    def version(**default: Any) -> Any:
        # An invalid default is common, and Pydantic accepts it only if the field is absent.
        other: Any = {"other": (int, None)} if has_default else {}
        return pydantic.create_model(
            "Account",
            __config__={"extra": "forbid"},
            plan=(str, Field(**default, **alias)),
            **other,
        )

    has_default = bool(default)
    old, new = version(default="free"), version(**default)
    old_hint, value = wrap(old, old())
    new_hint, expected = wrap(new, new.model_construct(set() if default else {"plan"}, plan="free"))
    new_hint.__name__ = old_hint.__name__
    assert fingerprint(replayed(value, old_hint, new_hint, convert)) == fingerprint(expected)


@pytest.mark.parametrize(
    "field",
    [
        (SecretStr, "sk-123"),
        (SecretStr, SecretStr("sk-123")),
        (Any, [SecretStr("sk-123")]),
        (str, Field("sk-123", repr=False)),
        (str, Field("sk-123", exclude=True)),
        (Annotated[str, pydantic.PlainSerializer(lambda _: "redacted")], "sk-123"),
        instance(model(str, Field(repr=False)), "sk-123"),
        (int, None),
        (int, Field(0, gt=0)),
        (float, math.inf),
    ],
)
def test_step_omits_a_secret_or_invalid_default(field: Any) -> None:
    alone = model(*field)
    assert step_converter(alone).encode(alone()) == {}
    old, new = (model(*field, plan=(str, plan)) for plan in ("free", "paid"))
    assert "sk-123" not in json.dumps(step_converter(old).encode(old()))
    assert vars(replayed(old(), old, new)) == vars(old())


def test_stored_default_passes_through_its_serializer() -> None:
    cents = Annotated[
        int,
        pydantic.BeforeValidator(lambda units: units * 100),
        pydantic.PlainSerializer(lambda cents: cents // 100),
    ]
    old = model(cents, 500)
    assert replayed(old(), old, model(cents, 700)).item == 500


def test_stored_defaults_keep_the_order_of_a_dictionary() -> None:
    kind = model(int, 1)
    hint = GenericAlias(dict, (str, kind))
    assert list(replayed({"b": kind(item=2), "a": kind()}, hint, hint)) == ["b", "a"]


def test_stored_default_that_no_longer_fits_is_dropped() -> None:
    old = model(Optional[int], None)
    assert replayed(old(), old, model(int, 2)).item == 2
    assert replayed(old(), old, model(Optional[int], 2)).item is None


def test_unset_fields_are_sent_if_they_tell_a_union_apart() -> None:
    first, second = model(int, 0), model(str, "")
    kind, value = instance(model(Union[first, second]), second())
    assert type(transferred(converter(kind), value).item) is second


ZONED = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Oslo"))
# Each builds a class from a name and a list of fields.
RECORD_TYPES: dict[str, Any] = {
    "dataclass": dataclasses.make_dataclass,
    "slots": partial(dataclasses.make_dataclass, slots=True, frozen=True),
    "tuple": NamedTuple,
    "model": lambda name, fields: pydantic.create_model(name, **dict(fields)),
}
each_record_type = pytest.mark.parametrize("create", RECORD_TYPES.values(), ids=list(RECORD_TYPES))
# A field that is plain JSON, one that needs its time zone, and one that needs the class's name.
each_stored_form = pytest.mark.parametrize(
    ("hint", "item"), [(int, 1), (datetime, ZONED), (float, math.inf)]
)


@each_record_type
@each_stored_form
@pytest.mark.parametrize("convert", [step_converter, lambda _: step_converter(Any)])
def test_stored_field_gets_its_new_type(create: Any, hint: Any, item: Any, convert: Any) -> None:
    old, new, unfit = (
        create("Receipt", [("item", hint), ("total", total)]) for total in (str, Decimal, int)
    )
    value = old(item=item, total="9.90")
    expected = new(item=item, total=Decimal("9.90"))
    arrived = replayed(value, old, new, convert)
    assert (type(arrived), repr(arrived)) == (new, repr(expected))
    with pytest.raises(ValidationError, match=r"total|\[1\]"):
        replayed(value, old, unfit, convert)


@each_record_type
@each_stored_form
def test_stored_result_has_the_declared_class(create: Any, hint: Any, item: Any) -> None:
    old, new = (create(name, [("item", hint)]) for name in ("Receipt", "Invoice"))
    assert replayed(old(item=item), old, Optional[old]) == old(item=item)
    with pytest.raises(ValidationError):
        replayed([old(item=item)], GenericAlias(list, old), list[str])
    if item is math.inf:
        with pytest.raises(ValidationError, match="Receipt"):
            replayed(old(item=item), old, new)
    else:
        assert repr(replayed(old(item=item), old, new)) == repr(new(item=item))


def test_result_of_a_lambda_gets_its_declared_type() -> None:
    old, new = record(int), model(int)
    stored = step_converter(Any).encode([old(1)])
    assert step_converter(GenericAlias(list, new)).decode(stored) == [new(item=1)]


@pytest.mark.parametrize("kind", ["dataclass", "slots", "model"])
@each_stored_form
@pytest.mark.parametrize("convert", [step_converter, lambda _: step_converter(Any)])
def test_removed_field_is_ignored(kind: str, hint: Any, item: Any, convert: Any) -> None:
    create = RECORD_TYPES[kind]
    old = create("Receipt", [("removed", str), ("item", hint)])
    new = create("Receipt", [("item", hint)])
    arrived = replayed(old(removed="a", item=item), old, new, convert)
    assert (type(arrived), repr(arrived)) == (new, repr(new(item=item)))
    # A leftover would keep the handler from passing the value on.
    assert convert(new).encode(arrived) == convert(new).encode(new(item=item))


@dataclasses.dataclass
class Box(Generic[T]):
    item: T
    more: list[Box[T]]


def test_generic_dataclass_uses_its_arguments() -> None:
    value = Box(Decimal("1.0"), [Box(Decimal(2), [])]), Box(Level.LOW, [])
    arrived = transferred(converter(tuple[Box[Decimal], Box[Level]]), value)
    assert fingerprint(arrived) == fingerprint(value)


def test_step_result_need_not_survive_its_constructor() -> None:
    @dataclasses.dataclass
    class Tags:
        names: Any

        def __post_init__(self) -> None:
            self.names = self.names.split()

    assert transferred(step_converter(Tags), Tags("a b")) == Tags("a b")


def test_another_process_finds_the_type() -> None:
    @dataclasses.dataclass
    class Local:
        level: Level

    value = [Local(Level.LOW), Page[Path](items=[Path("a")])]
    stored = step_converter(Any).encode(value)
    _step_values._stored_types.clear()
    assert step_converter(Any).decode(stored) == value


@pytest.mark.parametrize("name", ["this:s", "os:system", "subprocess:Popen", "builtins:type"])
@pytest.mark.parametrize("form", ["value", "items", "attributes"])
def test_stored_name_cannot_import_or_call_code(name: str, form: str, tmp_path: Path) -> None:
    command = ["touch", str(tmp_path / "file")]
    with pytest.raises(ValidationError):
        step_converter(Any).decode({"$type": name, form: {} if form == "attributes" else [command]})
    assert "this" not in sys.modules and not list(tmp_path.iterdir())

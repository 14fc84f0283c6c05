"""Converts payloads and results between annotated Python types and JSON, and validates them.

Encoding ends by decoding its output, and refuses a value that would arrive changed. So the
converters of the individual types need not know every way in which JSON loses information.

Encoding rejects unknown fields, which are usually typos. Decoding ignores them, so that a worker
can read a payload from a newer producer.
"""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import inspect
import json
import math
import operator
import sys
import types
import typing
from annotationlib import Format, get_annotations
from collections import abc, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import cached_property, lru_cache, partial
from itertools import product
from pathlib import PurePath
from typing import Any, Literal, NamedTuple, TypeVar, Union
from uuid import UUID

Convert = Callable[[Any], Any]

# By default, Python cannot parse an integer with more than 4,300 digits.
_INTEGER_LIMIT = 10**4_300


class ValidationError(ValueError):
    """A value does not fit its declared type."""

    def __init__(self, problem: str, field: str = "") -> None:
        super().__init__(problem)
        self.field = field
        """Path of the invalid field, such as `payload.lines[2].price`."""

    def __str__(self) -> str:
        # A key in the path may have a lone surrogate.
        return f"{self.field}: {self.args[0]}".encode(errors="backslashreplace").decode()


class Converter(NamedTuple):
    encode: Convert
    decode: Convert


def at(path: str, convert: Convert, value: Any) -> Any:
    """Converts a value, and prefixes the field of any error with `path`."""
    try:
        return convert(value)
    except ValidationError as error:
        error.field = path + error.field
        raise


def _expect(value: Any, kinds: type | tuple[type, ...], name: str) -> Any:
    # Errors omit the value, which may be confidential.
    if not isinstance(value, kinds) or (isinstance(value, bool) and kinds is not bool):
        raise ValidationError(f"expected {name}, got {type(value).__name__}")
    return value


def _number(value: Any) -> Any:
    if isinstance(_expect(value, (int, float), "float"), float) and not math.isfinite(value):
        raise ValidationError("JSON cannot represent NaN or infinity")
    return value


def json_value(value: Any) -> Any:
    """Returns `value` if JSON preserves it. It does not preserve a subclass, such as `IntEnum`."""
    kind = type(value)
    if kind is str:
        try:
            value.encode()
        except UnicodeError:
            raise ValidationError("UTF-8 cannot represent a lone surrogate") from None
    elif kind is dict:
        for key, item in value.items():
            if type(key) is not str:
                raise ValidationError(f"expected str keys, got {type(key).__name__}")
            at(f".{json_value(key)}", json_value, item)
    elif kind is list:
        for index, item in enumerate(value):
            at(f"[{index}]", json_value, item)
    elif kind is float:
        _number(value)
    elif kind is int:
        if abs(value) >= _INTEGER_LIMIT:
            raise ValidationError("the integer has more than 4,300 digits")
    elif value is not None and kind is not bool:
        raise ValidationError(
            f"{kind.__name__} is not a JSON value: convert it, or declare it in a type annotation"
        )
    return value


def is_model(kind: type) -> bool:
    return hasattr(kind, "model_validate_json")


def is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def attributes(value: Any) -> dict[str, Any]:
    """Returns the state of a dataclass, model or named tuple, without cached properties."""
    kind = type(value)
    if is_named_tuple(kind):
        return dict(zip(value._fields, value))
    state = {
        name: item
        for name, item in getattr(value, "__dict__", {}).items()
        if name != "__orig_class__" and not isinstance(getattr(kind, name, None), cached_property)
    }
    if is_model(kind):
        return {**state, **(value.__pydantic_extra__ or {}), **(value.__pydantic_private__ or {})}
    # A field can also be in a slot, or in the class.
    for field in dataclasses.fields(value):
        if field.name not in state and hasattr(value, field.name):
            state[field.name] = getattr(value, field.name)
    return state


class _Sorted:
    """Iterates in the same order in every process, so that a replay repeats a loop's steps."""

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(super().__iter__(), key=repr))  # type: ignore[misc]

    def __repr__(self) -> str:
        return repr(type_of(self)(self))


def _keep_sorted(method: str) -> None:
    def call(self: Any, *others: Any) -> Any:
        result = getattr(type_of(self), method)(self, *others)
        return result if result is NotImplemented else type(self)(result)

    setattr(_Sorted, method, call)


for _operator in ("and", "or", "sub", "xor"):
    _keep_sorted(f"__{_operator}__")
    _keep_sorted(f"__r{_operator}__")
for _method in ("copy", "difference", "intersection", "symmetric_difference", "union"):
    _keep_sorted(_method)


class SortedSet(_Sorted, set[Any]):
    pass


class SortedFrozenset(_Sorted, frozenset[Any]):
    pass


SORTED_TYPES: dict[type, type] = {set: SortedSet, frozenset: SortedFrozenset}


def type_of(value: Any) -> Any:
    """Like `type`, but a decoded set counts as a plain one."""
    return type(value).__bases__[1] if isinstance(value, _Sorted) else type(value)


def _compare(sent: Any, arrived: Any, path: str = "") -> None:
    """Raises unless the values have the same type and content, at every level."""
    if sent is arrived:
        return None
    kind = type_of(sent)
    is_record = dataclasses.is_dataclass(arrived) or is_model(type(arrived))
    if is_record and kind is type(arrived) and _has_same_objects(sent, arrived):
        return None
    if kind is dict and is_record:
        # A dictionary stands in for the record. A model converts its input by its own rules.
        if is_model(type(arrived)):
            return _compare(type(arrived).model_validate(sent), arrived, path)
        arrived = {name: getattr(arrived, name, item) for name, item in sent.items()}
    elif kind is int and type(arrived) in (float, Decimal) and sent == arrived:
        return None
    elif kind is not type_of(arrived):
        raise ValidationError(
            f"{kind.__name__} would arrive as {type_of(arrived).__name__}: "
            "convert it, or declare its type",
            path,
        )
    elif is_record:
        # A field that was set to its default differs from one that was not set.
        if is_model(kind) and (lost := sent.model_fields_set - arrived.model_fields_set):
            raise ValidationError("would be lost", f"{path}.{min(lost)}")
        sent, arrived = attributes(sent), attributes(arrived)
    elif isinstance(sent, (set, frozenset)):
        sent, arrived = dict.fromkeys(sent), dict.fromkeys(arrived)
    elif hasattr(kind, "get_secret_value"):
        return _compare(sent.get_secret_value(), arrived.get_secret_value(), path)

    if isinstance(sent, (dict, abc.Mapping)):
        keys = {key: key for key in arrived}
        for key, item in sent.items():
            # The items of a set are values, which errors omit.
            field = path if issubclass(kind, (set, frozenset)) else f"{path}.{key}"
            if key not in keys:
                raise ValidationError("would be lost", field)
            _compare(key, keys.pop(key), field)
            _compare(item, arrived[key], field)
        if keys:
            raise ValidationError("would arrive with more items", path)
    elif isinstance(sent, (list, tuple, deque)) and len(sent) == len(arrived):
        for index, item in enumerate(sent):
            _compare(item, arrived[index], f"{path}[{index}]")
    elif kind in (datetime, time):
        if _zone(sent) != _zone(arrived):
            raise ValidationError(
                "would lose its time zone: convert it to UTC, and send the zone in its own field",
                path,
            )
        # `fold` matters only where local time is ambiguous, and a fixed offset never is.
        if sent.isoformat() != arrived.isoformat() or (
            not sent.tzinfo and sent.fold != arrived.fold
        ):
            raise ValidationError("would arrive as another time", path)
    elif repr(sent) != repr(arrived) if kind in (float, Decimal) else sent != arrived:
        raise ValidationError("would arrive with another value: JSON does not preserve it", path)


def _has_same_objects(sent: Any, arrived: Any) -> bool:
    """A shortcut for the common record, whose fields are strings and numbers."""
    if hasattr(sent, "__slots__"):
        return False
    ours = vars(sent)
    theirs = vars(arrived)
    return list(ours) == list(theirs) and all(map(operator.is_, ours.values(), theirs.values()))


def _zone(value: Any) -> Any:
    """Returns a fixed offset, or else the zone with its rules."""
    offset = value.tzinfo and value.tzinfo.utcoffset(None)
    return value.tzinfo if offset is None else offset


def checked(inner: Converter) -> Converter:
    """Makes a converter refuse the values that it does not preserve."""

    def encode(value: Any) -> Any:
        try:
            encoded = json_value(inner.encode(value))
            _compare(value, inner.decode(encoded))
        except RecursionError:
            raise ValidationError("contains itself, or is nested too deeply") from None
        return encoded

    return Converter(encode, inner.decode)


def _scalar(
    kind: type, to_json: Convert, parse: Convert, json_kinds: tuple[type, ...] = (str,)
) -> Converter:
    def decode(value: Any) -> Any:
        _expect(value, json_kinds, kind.__name__)
        try:
            return parse(value)
        except ValueError, ArithmeticError:
            raise ValidationError(f"not a valid {kind.__name__}") from None

    return Converter(lambda value: to_json(_expect(value, kind, kind.__name__)), decode)


def _iso_8601(kind: Any) -> Converter:
    return _scalar(kind, kind.isoformat, kind.fromisoformat)


def _plain(kind: type) -> Converter:
    check = partial(_expect, kinds=kind, name=kind.__name__)
    return Converter(check, check)


_SCALARS: dict[Any, Converter] = {
    **{kind: _plain(kind) for kind in (type(None), bool, int, str)},
    **{kind: _iso_8601(kind) for kind in (datetime, date, time)},
    **dict.fromkeys(
        (Any, object, typing.NoReturn, getattr(typing, "Self", Any)),
        Converter(json_value, lambda value: value),
    ),
    float: Converter(_number, _number),
    timedelta: _scalar(
        timedelta, timedelta.total_seconds, lambda seconds: timedelta(seconds=seconds), (int, float)
    ),
    UUID: _scalar(UUID, str, UUID),
    Decimal: _scalar(Decimal, str, lambda value: Decimal(str(value)), (str, int, float)),
    bytes: _scalar(
        bytes,
        lambda data: base64.b64encode(data).decode(),
        partial(base64.b64decode, validate=True),
    ),
}


def _literal(choices: Collection[Any]) -> Converter:
    members = list(choices)
    stored = [member.value if isinstance(member, Enum) else member for member in members]

    def convert(sources: list[Any], targets: list[Any], value: Any) -> Any:
        for source, target in zip(sources, targets):
            if type(source) is type(value) and source == value:
                return target
        raise ValidationError(f"expected one of {sources}")

    return Converter(partial(convert, members, stored), partial(convert, stored, members))


def _optional(member: Converter) -> Converter:
    return Converter(
        lambda value: None if value is None else member.encode(value),
        lambda value: None if value is None else member.decode(value),
    )


def _union(members: list[Converter]) -> Converter:
    def first_match(converters: list[Convert], value: Any) -> tuple[int, Any]:
        errors = []
        for index, convert in enumerate(converters):
            try:
                return index, convert(value)
            except ValidationError as error:
                errors.append(str(error).lstrip(":. "))
        raise ValidationError(f"fits no member of the union ({'; '.join(errors)})")

    encoders = [checked(member).encode for member in members]
    decoders = [member.decode for member in members]

    def encode(value: Any) -> Any:
        index, encoded = first_match(encoders, value)
        if first_match(decoders, encoded)[0] < index:
            raise ValidationError(
                "would be read as an earlier member of the union: "
                "reorder them, or give each a Literal field"
            )
        return encoded

    return Converter(encode, lambda value: first_match(decoders, value)[1])


def _sequence(kind: type, members: list[Converter], is_fixed: bool) -> Converter:
    def convert(converters: list[Convert], value: Any) -> list[Any]:
        _expect(value, (list, tuple, set, frozenset), kind.__name__)
        if is_fixed and len(value) != len(converters):
            raise ValidationError(f"expected {len(converters)} items, got {len(value)}")
        # Equal sets must have the same JSON, from which `enqueue_many` derives idempotency keys.
        if isinstance(value, (set, frozenset)):
            value = SortedSet(value)
        return [
            at(f"[{index}]", converters[index if is_fixed else 0], item)
            for index, item in enumerate(value)
        ]

    decode = partial(convert, [member.decode for member in members])
    build = getattr(kind, "_make", SORTED_TYPES.get(kind, kind))
    return Converter(
        partial(convert, [member.encode for member in members]), lambda value: build(decode(value))
    )


def _mapping(keys: Converter, values: Converter) -> Converter:
    def encode_key(key: Any) -> str:
        return str(json_value(_expect(keys.encode(key), (str, int), "a string or integer key")))

    def decode_key(text: str) -> Any:
        with suppress(ValidationError):
            return keys.decode(text)
        return keys.decode(int(text) if text.removeprefix("-").isdecimal() else text)

    def convert(convert_key: Convert, convert_item: Convert, value: Any) -> Any:
        items = _expect(value, abc.Mapping, "dict").items()
        return {
            at(f".{key}", convert_key, key): at(f".{key}", convert_item, item)
            for key, item in items
        }

    return Converter(
        partial(convert, encode_key, values.encode), partial(convert, decode_key, values.decode)
    )


def _reject_unknown(names: Collection[str], known: Collection[str], kind: type) -> None:
    for name in names:
        if name not in known:
            raise ValidationError(f"{kind.__name__} has no such field", f".{name}")


def _record(declared: Any, compiled: dict[Any, Converter]) -> Converter:
    """Compiles a dataclass or a TypedDict, which may have type arguments."""
    kind = typing.get_origin(declared) or declared
    arguments = dict(zip(getattr(kind, "__parameters__", ()), typing.get_args(declared)))
    encoders: dict[str, Convert] = {}
    decoders: dict[str, Convert] = {}

    def convert(converters: dict[str, Convert], value: Any) -> dict[str, Any]:
        _expect(value, dict, kind.__name__)
        for name in required:
            if name not in value:
                raise ValidationError("missing", f".{name}")
        return {
            name: at(f".{name}", converter, value[name])
            for name, converter in converters.items()
            if name in value
        }

    def encode(value: Any) -> Any:
        if is_dataclass and isinstance(value, kind):
            value = {
                field.name: getattr(value, field.name)
                for field in dataclasses.fields(value)
                if field.init
            }
        _reject_unknown(_expect(value, dict, kind.__name__), encoders, kind)
        return convert(encoders, value)

    def decode(value: Any) -> Any:
        fields = convert(decoders, value)
        try:
            return kind(**fields)
        except (TypeError, ValueError) as error:
            raise ValidationError(f"{kind.__name__} rejected it: {error}") from error

    # Registered before its fields, which may refer to it.
    compiled[declared] = Converter(encode, decode)
    hints = _type_hints(kind, kind.__name__)
    is_dataclass = dataclasses.is_dataclass(kind)
    if is_dataclass:
        parameters = inspect.signature(kind).parameters
        hints = {name: hints.get(name, Any) for name in parameters}
        required = [
            name for name, parameter in parameters.items() if parameter.default is parameter.empty
        ]
    else:
        # `__required_keys__` misses these markers in annotations that are strings.
        markers = {
            name: str(typing.get_origin(hint))
            for name, hint in typing.get_type_hints(kind, include_extras=True).items()
        }
        required = [
            name
            for name in hints
            if name in kind.__required_keys__ and not markers[name].endswith(".NotRequired")
        ]
    for name, hint in hints.items():
        if typing.get_origin(hint) and getattr(hint, "__parameters__", ()):
            hint = hint[tuple(arguments.get(variable, Any) for variable in hint.__parameters__)]
        encoders[name], decoders[name] = _compile(arguments.get(hint, hint), compiled)
    return compiled[declared]


def _reveal(dumped: Any, original: Any) -> Any:
    """Replaces the masks in a model's JSON. `original` is the same dump with Python objects."""
    if isinstance(dumped, str) and hasattr(original, "get_secret_value"):
        secret = original.get_secret_value()
        return secret.decode(errors="surrogateescape") if isinstance(secret, bytes) else secret
    if isinstance(dumped, dict) and isinstance(original, abc.Mapping):
        return dict(zip(dumped, map(_reveal, dumped.values(), original.values())))
    if isinstance(dumped, list) and isinstance(original, abc.Collection):
        return list(map(_reveal, dumped, original))
    return dumped


def _has_default(field: Any, value: Any) -> bool:
    """Whether a reader gets `value` if the field is absent. A reader needs a tag, however."""
    choices = typing.get_args(field.annotation)
    is_tag = typing.get_origin(field.annotation) is Literal and len(choices) == 1
    if is_tag or field.default_factory not in (None, list, dict, set):
        return False
    with suppress(ValidationError):
        _compare(value, field.get_default(call_default_factory=True))
        return True
    return False


def _unset_fields(value: Any) -> dict[Any, Any]:
    """Returns Pydantic's `exclude` for the fields that must be absent to arrive unset."""
    kind: Any = type(value)
    unset = {}
    if getattr(kind, "__pydantic_root_model__", False):
        return _unset_fields(value.root)
    if is_model(kind) or dataclasses.is_dataclass(kind):
        items: dict[Any, Any] = attributes(value)
        for name, field in kind.model_fields.items() if is_model(kind) else ():
            if name not in value.model_fields_set and _has_default(field, items.get(name)):
                unset[name] = True
    elif isinstance(value, (list, tuple, deque)):
        items = dict(enumerate(value))
    else:
        items = value if isinstance(value, dict) else {}
    nested = {key: fields for key, item in items.items() if (fields := _unset_fields(item))}
    return {**nested, **unset}


def _pydantic(kind: Any) -> Converter:
    """Compiles a model, or another of Pydantic's types, such as `SecretStr`."""
    adapter = sys.modules["pydantic"].TypeAdapter(kind)
    fields = getattr(kind, "model_fields", {})
    known = {name for key, field in fields.items() for name in (key, field.alias)}

    def validate(method: Convert, value: Any) -> Any:
        try:
            return method(value)
        except ValueError as error:
            first = error.errors()[0]  # type: ignore[attr-defined]
            path = "".join(
                f"[{part}]" if isinstance(part, int) else f".{part}" for part in first["loc"]
            )
            raise ValidationError(first["msg"], path) from None

    def decode(value: Any) -> Any:
        try:
            text = json.dumps(value)
        except TypeError:
            raise ValidationError(f"expected {kind.__name__}, got bytes") from None
        return validate(adapter.validate_json, text)

    def dump(value: Any, **options: Any) -> Any:
        run = partial(adapter.dump_python, value, round_trip=True, warnings=False, **options)
        try:
            dumped = run(mode="json")
            return _reveal(dumped, run()) if "**********" in repr(dumped) else dumped
        except (TypeError, ValueError) as error:
            # Pydantic does not name the field.
            for name in () if "include" in options else fields:
                at(f".{name}", partial(dump, include={name}), value)
            raise ValidationError(f"cannot be serialized: {type(error).__name__}") from None

    def encode(value: Any) -> Any:
        if not isinstance(value, kind):
            _expect(value, dict if fields else kind, kind.__name__)
            if kind.model_config.get("extra") != "allow":
                _reject_unknown(value, known, kind)
            value = validate(adapter.validate_python, value)
        errors = []
        # A union may need the unset fields, and validation does not accept a `serialization_alias`.
        for exclude, by_alias in product((_unset_fields(value) or None, None), (True, False)):
            attempt = Converter(partial(dump, by_alias=by_alias, exclude=exclude), decode)
            try:
                return checked(attempt).encode(value)
            except ValidationError as error:
                errors.append(error)
        raise errors[0]

    return Converter(encode, decode)


def _named_tuple(kind: Any, compiled: dict[Any, Converter]) -> Converter:
    # Registered before its fields, which may refer to it.
    compiled[kind] = Converter(lambda value: items.encode(value), lambda value: items.decode(value))
    hints = _type_hints(kind, kind.__name__)
    members = [_compile(hints.get(name, Any), compiled) for name in kind._fields]
    items: Converter = _sequence(kind, members, is_fixed=True)
    return items


def _compile(hint: Any, compiled: dict[Any, Converter]) -> Converter:
    hint = type(None) if hint is None else hint
    if found := _SCALARS.get(Any if isinstance(hint, TypeVar) else hint) or compiled.get(hint):
        return found
    if hasattr(hint, "__supertype__"):  # A `NewType`.
        return _compile(hint.__supertype__, compiled)
    kind = typing.get_origin(hint) or hint
    arguments = typing.get_args(hint)
    if kind is typing.Annotated:
        return _compile(arguments[0], compiled)
    if kind is Literal:
        return _literal(arguments)
    members = [_compile(argument, compiled) for argument in arguments if argument is not ...]
    if kind is Union:
        if len(arguments) == 2 and type(None) in arguments:
            return _optional(members[1] if arguments[0] is type(None) else members[0])
        return _union(members)
    if kind in (list, abc.Sequence, tuple, set, frozenset):
        is_fixed = kind is tuple and bool(arguments) and ... not in arguments
        return _sequence(
            list if kind is abc.Sequence else kind, members or [_SCALARS[Any]], is_fixed
        )
    if kind in (dict, abc.Mapping):
        return _mapping(*members or [_SCALARS[str], _SCALARS[Any]])
    if isinstance(kind, type):
        if issubclass(kind, Flag):
            return _scalar(kind, lambda flag: flag.value, kind, (int,))
        if issubclass(kind, Enum):
            return _literal(list(kind))
        if issubclass(kind, PurePath):
            return _scalar(kind, str, kind)
        if is_named_tuple(kind):
            return _named_tuple(kind, compiled)
        if hasattr(kind, "__get_pydantic_core_schema__") and "pydantic" in sys.modules:
            return _pydantic(kind)
    if dataclasses.is_dataclass(kind) or hasattr(kind, "__required_keys__"):
        return _record(hint, compiled)
    raise TypeError(
        f"{hint!r} cannot be stored as JSON: use a dataclass, a Pydantic 2 model or a JSON type"
    )


def _type_hints(owner: Any, name: str, namespace: Any = None) -> dict[str, Any]:
    try:
        return typing.get_type_hints(owner, namespace)
    except (NameError, TypeError) as error:
        raise TypeError(
            f"cannot evaluate the annotations of {name}: {error}. "
            "Define its types first, at module level"
        ) from None


def converter(hint: Any) -> Converter:
    """Raises `TypeError` if values of this type cannot be stored."""
    # Unions are equal regardless of their order, which matters here.
    return _converter(hint, repr(hint))


@lru_cache(maxsize=4_096)
def _converter(hint: Any, _: str) -> Converter:
    return checked(_compile(hint, {}))


_HINTS: dict[tuple[Any, ...], Any] = {}


def annotation(function: Any, name: str = "return") -> Any:
    """Returns the type of a function's parameter or result, or `Any` if it declares none."""
    while isinstance(function := inspect.unwrap(function), partial):
        function = function.func
    if isinstance(function, type):
        return function
    if not inspect.isroutine(function):
        function = function.__call__
    written = get_annotations(function, format=Format.FORWARDREF).get(name, Any)
    if written is Any:
        return Any
    key = (written, repr(written), getattr(function, "__module__", None))
    if key not in _HINTS:
        # Evaluate only this annotation: others may use names that exist only for type checkers.
        owner = types.SimpleNamespace(__annotations__={name: written})
        hint = _type_hints(owner, function.__name__, getattr(function, "__globals__", {}))[name]
        if typing.get_origin(hint) in (abc.Awaitable, abc.Coroutine, asyncio.Future, asyncio.Task):
            hint = (Any, *typing.get_args(hint))[-1]
        _HINTS[key] = hint
    return _HINTS[key]

"""Converts payloads and results between annotated Python types and JSON, and validates them.

Encoding rejects unknown fields, which are usually typos. Decoding ignores them, so that a worker
can read a payload from a newer producer.
"""

from __future__ import annotations

import base64
import dataclasses
import inspect
import json
import math
import types
import typing
from collections import abc
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from typing import Any, Callable, Collection, Literal, NamedTuple, TypeVar, Union
from uuid import UUID

Convert = Callable[[Any], Any]


class ValidationError(ValueError):
    """A value does not fit its declared type."""

    def __init__(self, problem: str, field: str = "") -> None:
        super().__init__(problem)
        self.field = field
        """Path of the invalid field, such as `payload.lines[2].price`."""

    def __str__(self) -> str:
        return f"{self.field}: {self.args[0]}"


class Codec(NamedTuple):
    encode: Convert
    decode: Convert


def at(path: str, convert: Convert, value: Any) -> Any:
    """Converts a value, and prefixes the field of any error with `path`."""
    try:
        return convert(value)
    except ValidationError as error:
        error.field = path + error.field
        raise


def _expect(value: Any, kinds: Union[type, tuple[type, ...]], name: str) -> Any:
    # Errors omit the value, which may be confidential.
    if not isinstance(value, kinds) or (isinstance(value, bool) and kinds is not bool):
        raise ValidationError(f"expected {name}, got {type(value).__name__}")
    return value


def _number(value: Any) -> Any:
    if isinstance(_expect(value, (int, float), "float"), float) and not math.isfinite(value):
        raise ValidationError("JSON cannot represent NaN or infinity")
    return value


def json_value(value: Any) -> Any:
    """Returns `value` if JSON preserves it."""
    if isinstance(value, dict):
        for key, item in value.items():
            at(f".{key}", json_value, item)
            _expect(key, str, "str keys")
    elif isinstance(value, list):
        for index, item in enumerate(value):
            at(f"[{index}]", json_value, item)
    elif isinstance(value, float):
        _number(value)
    elif value is not None and not isinstance(value, (str, int)):
        raise ValidationError(
            f"{type(value).__name__} is not a JSON value: "
            "convert it, or declare it in a type annotation"
        )
    return value


def _scalar(
    kind: type, to_json: Convert, parse: Convert, json_kinds: tuple[type, ...] = (str,)
) -> Codec:
    def decode(value: Any) -> Any:
        _expect(value, json_kinds, kind.__name__)
        try:
            return parse(value)
        except (ValueError, ArithmeticError):
            raise ValidationError(f"not a valid {kind.__name__}") from None

    return Codec(lambda value: to_json(_expect(value, kind, kind.__name__)), decode)


def _iso_8601(kind: Any) -> Codec:
    # Python 3.9 cannot parse the 'Z' suffix.
    return _scalar(
        kind, kind.isoformat, lambda text: kind.fromisoformat(text.replace("Z", "+00:00"))
    )


def _plain(kind: type) -> Codec:
    check = partial(_expect, kinds=kind, name=kind.__name__)
    return Codec(check, check)


_SCALARS: dict[Any, Codec] = {
    **{kind: _plain(kind) for kind in (type(None), bool, int, str)},
    **{kind: _iso_8601(kind) for kind in (datetime, date, time)},
    **dict.fromkeys((Any, object, typing.NoReturn), Codec(json_value, lambda value: value)),
    float: Codec(_number, _number),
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


def _literal(choices: Collection[Any]) -> Codec:
    members = list(choices)
    stored = [member.value if isinstance(member, Enum) else member for member in members]

    def convert(sources: list[Any], targets: list[Any], value: Any) -> Any:
        for source, target in zip(sources, targets):
            if type(source) is type(value) and source == value:
                return target
        raise ValidationError(f"expected one of {sources}")

    return Codec(partial(convert, members, stored), partial(convert, stored, members))


def _optional(member: Codec) -> Codec:
    return Codec(
        lambda value: None if value is None else member.encode(value),
        lambda value: None if value is None else member.decode(value),
    )


def _union(members: list[Codec]) -> Codec:
    def first_match(converters: list[Convert], value: Any) -> tuple[int, Any]:
        errors = []
        for index, convert in enumerate(converters):
            try:
                return index, convert(value)
            except ValidationError as error:
                errors.append(str(error).lstrip(":. "))
        raise ValidationError(f"fits no member of the union ({'; '.join(errors)})")

    encoders = [member.encode for member in members]
    decoders = [member.decode for member in members]

    def encode(value: Any) -> Any:
        index, encoded = first_match(encoders, value)
        if first_match(decoders, encoded)[0] != index:
            raise ValidationError(
                "would be read as an earlier member of the union: "
                "reorder them, or give each a Literal field"
            )
        return encoded

    return Codec(encode, lambda value: first_match(decoders, value)[1])


def _sequence(kind: type, members: list[Codec], is_fixed: bool) -> Codec:
    def convert(converters: list[Convert], value: Any) -> list[Any]:
        _expect(value, (list, tuple, set, frozenset), kind.__name__)
        if is_fixed and len(value) != len(converters):
            raise ValidationError(f"expected {len(converters)} items, got {len(value)}")
        return [
            at(f"[{index}]", converters[index if is_fixed else 0], item)
            for index, item in enumerate(value)
        ]

    decode = partial(convert, [member.decode for member in members])
    return Codec(
        partial(convert, [member.encode for member in members]), lambda value: kind(decode(value))
    )


def _mapping(keys: Codec, values: Codec) -> Codec:
    def encode_key(key: Any) -> str:
        return str(_expect(keys.encode(key), (str, int), "a string or integer key"))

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

    return Codec(
        partial(convert, encode_key, values.encode), partial(convert, decode_key, values.decode)
    )


def _reject_unknown(names: Collection[str], known: Collection[str], kind: type) -> None:
    for name in names:
        if name not in known:
            raise ValidationError(f"{kind.__name__} has no such field", f".{name}")


def _record(kind: Any, compiled: dict[Any, Codec]) -> Codec:
    """Compiles a dataclass or a TypedDict."""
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
    compiled[kind] = Codec(encode, decode)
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
        encoders[name], decoders[name] = _compile(hint, compiled)
    return compiled[kind]


def _pydantic(model: Any) -> Codec:
    known = {name for key, field in model.model_fields.items() for name in (key, field.alias)}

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
        return validate(model.model_validate_json, json.dumps(value))

    def encode(value: Any) -> Any:
        if not isinstance(value, model):
            if model.model_config.get("extra") != "allow":
                _reject_unknown(_expect(value, dict, model.__name__), known, model)
            value = validate(model.model_validate, value)
        encoded = value.model_dump(mode="json", by_alias=True, round_trip=True, warnings=False)
        # By default, Pydantic does not validate assignments to fields.
        decode(encoded)
        return encoded

    return Codec(encode, decode)


def _compile(hint: Any, compiled: dict[Any, Codec]) -> Codec:
    if found := _SCALARS.get(Any if isinstance(hint, TypeVar) else hint) or compiled.get(hint):
        return found
    if hasattr(hint, "__supertype__"):  # A `NewType`.
        return _compile(hint.__supertype__, compiled)
    kind = typing.get_origin(hint) or hint
    arguments = typing.get_args(hint)
    if kind is Literal:
        return _literal(arguments)
    members = [_compile(argument, compiled) for argument in arguments if argument is not ...]
    if kind in (Union, getattr(types, "UnionType", Union)):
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
    if isinstance(kind, type) and issubclass(kind, Enum):
        return _literal(list(kind))
    if hasattr(kind, "model_validate_json"):
        return _pydantic(kind)
    if dataclasses.is_dataclass(kind) or hasattr(kind, "__required_keys__"):
        return _record(kind, compiled)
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


@lru_cache(maxsize=None)
def codec(hint: Any) -> Codec:
    return _compile(hint, {})


_ANNOTATED: dict[tuple[Any, Any], Codec] = {}


def annotated(function: Any, name: str = "return") -> Codec:
    """Returns the codec for a function's parameter or result. Without an annotation, it is JSON."""
    while isinstance(function := inspect.unwrap(function), partial):
        function = function.func
    if isinstance(function, type):
        return codec(function)
    if not inspect.isroutine(function):
        function = function.__call__
    annotation = getattr(function, "__annotations__", {}).get(name, Any)
    key = (annotation, getattr(function, "__module__", None))
    if key not in _ANNOTATED:
        # Evaluate only this annotation: others may use names that exist only for type checkers.
        owner = types.SimpleNamespace(__annotations__={name: annotation})
        _ANNOTATED[key] = codec(
            _type_hints(owner, function.__name__, getattr(function, "__globals__", {}))[name]
        )
    return _ANNOTATED[key]

"""Stores a step's result with its type, if the function's annotation does not describe it.

A lambda or a wrapper hides the annotation, and the step must not fail for that once its function
has had its effect. The stored form is `{"$type": "module:name", FORM: ...}`, with one of:

- `value`: the JSON for that type, as in a payload;
- `items`: the contents of a collection, or of a value that JSON would change;
- `attributes`: the state of a dataclass or model that JSON would change. A model's
  `model_fields_set` is in `set`.

Stored data never causes an import. It can name only the types in `_ITEMS`, and those that have been
imported and that a payload could have.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache, partial
from typing import Any
from weakref import WeakValueDictionary
from zoneinfo import ZoneInfo

from ._values import (
    SORTED_TYPES,
    Converter,
    ValidationError,
    at,
    attributes,
    checked,
    converter,
    is_model,
    type_of,
)

_TYPE = "$type"
_FACTORIES = {kind.__name__: kind for kind in (list, set, dict, int, float, str)}


class TypeNotFound(ValidationError):
    """Another process, or a later deployment, may have the type."""


def _pairs(mapping: Any) -> list[Any]:
    return [list(pair) for pair in mapping.items()]


# For each type: how to split a value into items, and how to build it from them.
_ITEMS: dict[type, tuple[Callable[[Any], Iterable[Any]], Callable[[list[Any]], Any]]] = {
    **{kind: (list, SORTED_TYPES.get(kind, kind)) for kind in (list, tuple, set, frozenset)},
    **{kind: (_pairs, kind) for kind in (dict, OrderedDict)},
    Counter: (_pairs, lambda pairs: Counter(dict(pairs))),
    defaultdict: (
        lambda value: [getattr(value.default_factory, "__name__", None), *_pairs(value)],
        lambda items: defaultdict(items[0] and _FACTORIES[items[0]], items[1:]),
    ),
    deque: (lambda value: [value.maxlen, *value], lambda items: deque(items[1:], items[0])),
    float: (lambda value: [repr(value)], lambda items: float(*items)),
    timedelta: (
        lambda value: [value.days, value.seconds, value.microseconds],
        lambda items: timedelta(*items),
    ),
    datetime: (
        lambda value: [value.replace(tzinfo=None, fold=0), value.tzinfo, value.fold],
        lambda items: items[0].replace(tzinfo=items[1], fold=items[2]),
    ),
    ZoneInfo: (lambda value: [value.key], lambda items: ZoneInfo(*items)),
}
# Several local classes can have one name. This has the one that was stored last.
_stored_types: WeakValueDictionary[str, type] = WeakValueDictionary()


def _name_of(kind: type) -> str:
    # Python 3.13 has moved some classes into private modules, such as `pathlib._local`.
    module = "pathlib" if kind.__module__ == "pathlib._local" else kind.__module__
    return f"{module}:{kind.__qualname__}"


def _find_type(name: str) -> type:
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        # Unlike `getattr`, this cannot trigger a lazy import.
        found = getattr(found, "__dict__", {}).get(part)
    if isinstance(found := _stored_types.get(name, found), type):
        return found
    # A local class, or a generic model with its arguments, is not an attribute of its module.
    kinds: list[type] = [object]
    for kind in kinds:
        if _name_of(kind) == name:
            return _stored_types.setdefault(name, kind)
        children: list[type] = type.__subclasses__(kind)
        kinds.extend(child for child in children if child.__base__ is kind)
    raise TypeNotFound(
        f"its type {name} is not imported: import it outside the step's function and pass it to "
        "`with_result`, or keep it as an alias"
    )


def _is_typed(stored: Any) -> bool:
    return isinstance(stored, dict) and _TYPE in stored


def _encode(value: Any) -> Any:
    """Leaves JSON as it is."""
    kind = type(value)
    if kind is list:
        return [at(f"[{index}]", _encode, item) for index, item in enumerate(value)]
    if kind is dict and all(type(key) is str and key != _TYPE for key in value):
        return {key: at(f".{key}", _encode, item) for key, item in value.items()}
    if value is None or kind in (str, int, bool) or (kind is float and value - value == 0):
        return value
    return _encode_typed(value)


def _encode_typed(value: Any) -> dict[str, Any]:
    kind = type_of(value)
    name = _name_of(kind)
    _stored_types[name] = kind
    try:
        return {_TYPE: name, "value": converter(kind).encode(value)}
    except Exception as error:  # A constructor or validator can raise anything.
        if kind in _ITEMS:
            return {_TYPE: name, "items": _encode(list(_ITEMS[kind][0](value)))}
        if isinstance(value, tuple) and hasattr(kind, "_make"):
            return {_TYPE: name, "items": _encode(list(value))}
        if hasattr(kind, "get_secret_value"):
            return {_TYPE: name, "items": [_encode(value.get_secret_value())]}
        if dataclasses.is_dataclass(kind) or is_model(kind):
            fields_set = {"set": sorted(value.model_fields_set)} if is_model(kind) else {}
            return {_TYPE: name, "attributes": _encode(attributes(value)), **fields_set}
        if isinstance(error, ValidationError):
            raise
        raise ValidationError(str(error)) from None


def _decode(stored: Any) -> Any:
    if isinstance(stored, list):
        return [at(f"[{index}]", _decode, item) for index, item in enumerate(stored)]
    if not isinstance(stored, dict):
        return stored
    if not _is_typed(stored):
        return {key: at(f".{key}", _decode, item) for key, item in stored.items()}
    kind: Any = _find_type(str(stored[_TYPE]))
    try:
        if "value" in stored:
            return converter(kind).decode(stored["value"])
        if "attributes" in stored:
            return _restore(kind, dict(_decode(stored["attributes"])), stored.get("set", ()))
        items = list(_decode(stored["items"]))
        if issubclass(kind, tuple) and hasattr(kind, "_make"):
            return kind._make(items)
        return kind(*items) if hasattr(kind, "get_secret_value") else _ITEMS[kind][1](items)
    except ValidationError:
        raise
    except (TypeError, ValueError, LookupError, AttributeError) as error:
        raise ValidationError(f"cannot be restored as {kind.__name__}") from error


def _restore(kind: Any, state: dict[str, Any], fields_set: Iterable[str]) -> Any:
    """Builds a dataclass or model without its constructor. New fields get their defaults."""
    if is_model(kind):
        private = {name: state.pop(name) for name in kind.__private_attributes__ if name in state}
        value = kind.model_construct(set(fields_set), **state)
        for name, item in private.items():
            setattr(value, name, item)
        required = [name for name, field in kind.model_fields.items() if field.is_required()]
    else:
        fields = dataclasses.fields(kind)
        value = object.__new__(kind)
        for field in fields:
            if field.name not in state and field.default_factory is not dataclasses.MISSING:
                state[field.name] = field.default_factory()
            elif field.default is not dataclasses.MISSING:
                state.setdefault(field.name, field.default)
        for name, item in state.items():
            object.__setattr__(value, name, item)
        required = [field.name for field in fields if field.init]
    for name in required:
        if name not in state:
            raise ValidationError("missing", f".{name}")
    return value


_TYPED = checked(Converter(_encode_typed, _decode))


def _encode_result(declared: Converter, value: Any) -> Any:
    with suppress(Exception):
        if not _is_typed(encoded := declared.encode(value)):
            return encoded
    return _TYPED.encode(value)


def step_converter(hint: Any) -> Converter:
    """Raises `TypeError` if values of this type cannot be stored."""
    return _with_fallback(converter(hint))


@lru_cache(maxsize=4_096)
def _with_fallback(declared: Converter) -> Converter:
    return Converter(
        partial(_encode_result, declared),
        lambda stored: _decode(stored) if _is_typed(stored) else declared.decode(stored),
    )

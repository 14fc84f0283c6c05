"""Stores a step's result with its type, if the function's annotation does not describe it.

A lambda or a wrapper hides the annotation, and the step must not fail for that once its function
has had its effect. The stored form is `{"$type": "module:name", FORM: ...}`, with one of:

- `value`: the JSON for that type, as in a payload. `zones` has the time zones that it lacks, and
  `defaults` the unset fields of its Pydantic models, because a deployment may change their
  defaults. If the annotation describes the result except for those, `$type` is `declared`;
- `items`: the contents of a collection, or of a value that JSON would change;
- `attributes`: the state of a dataclass, model or named tuple that JSON would change. A model's
  `model_fields_set` is in `set`.

A deployment may change an annotation, so a replay checks the result and each attribute against its
own, and drops the attributes that no longer have one. It skips those that had none or did not fit
when they were stored: the result with `unfit`, and the attributes in `undeclared`.

Stored data never causes an import. It can name only the types in `_ITEMS`, and those that have been
imported and that a payload could have.
"""

from __future__ import annotations

import copy
import dataclasses
import sys
import typing
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from functools import lru_cache, partial
from typing import Any, Literal, Union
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
    is_named_tuple,
    type_of,
)

_TYPE = "$type"
_DECLARED = "declared"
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


def _is_record(kind: type) -> bool:
    return dataclasses.is_dataclass(kind) or is_model(kind) or is_named_tuple(kind)


@lru_cache(maxsize=4_096)
def _field_types(kind: Any) -> dict[str, Any]:
    if is_model(kind):
        return {name: field.annotation for name, field in kind.model_fields.items()}
    hints: dict[str, Any] = {}
    # An annotation may use a name that is local, or exists only for type checkers.
    with suppress(Exception):
        hints = typing.get_type_hints(kind)
    if dataclasses.is_dataclass(kind):
        return {field.name: hints.get(field.name, Any) for field in dataclasses.fields(kind)}
    return {name: hints.get(name, Any) for name in getattr(kind, "_fields", hints)}


def _fits(value: Any, hint: Any) -> bool:
    """Like `isinstance` for an annotation. It is true for those that it cannot check."""
    kind = typing.get_origin(hint) or hint
    arguments = typing.get_args(hint)
    if kind is Union:
        return any(_fits(value, member) for member in arguments)
    if kind is Literal:
        return value in arguments
    if kind is typing.Annotated:
        return _fits(value, arguments[0])
    if hasattr(kind, "__supertype__"):
        return _fits(value, kind.__supertype__)
    if hasattr(kind, "__required_keys__"):
        return isinstance(value, dict) and all(
            _fits(value[name], field) if name in value else name not in kind.__required_keys__
            for name, field in _field_types(kind).items()
        )
    with suppress(TypeError):
        if not isinstance(value, {None: type(None), float: (float, int)}.get(kind, kind)):
            return False
    if isinstance(value, dict) and len(arguments) == 2:
        return all(all(map(_fits, pair, arguments)) for pair in value.items())
    if kind is tuple and arguments and ... not in arguments:
        return len(value) == len(arguments) and all(map(_fits, value, arguments))
    if arguments and type_of(value) in (list, tuple, set, frozenset, deque):
        return all(_fits(item, arguments[0]) for item in value)
    return True


def _map(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Returns a copy with each part converted. `convert` may change the records that it gets."""
    kind = type_of(value)
    if kind is dict:
        value = {_map(key, convert): _map(item, convert) for key, item in value.items()}
    elif kind in (list, tuple, set, frozenset) or is_named_tuple(kind):
        value = getattr(kind, "_make", type(value))(_map(item, convert) for item in value)
    elif _is_record(kind):
        value = copy.copy(value)
        for name in _field_types(kind).keys() & attributes(value):
            object.__setattr__(value, name, _map(getattr(value, name), convert))
    return convert(value)


def _parts(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, Any]]:
    """Yields a value and everything in it that is not a JSON scalar, each after its path."""
    items: Iterable[tuple[Any, Any]] = ()
    if _is_record(type(value)):
        items = attributes(value).items()
    elif isinstance(value, dict):
        items = value.items()
    elif isinstance(value, (list, tuple, set, frozenset, deque)):
        items = enumerate(value)
    yield path, value
    for key, item in items:
        if item is not None and type(item) not in (str, int, float, bool):
            yield from _parts(item, (*path, key))


def _models(value: Any) -> dict[Any, Any]:
    return {path: part for path, part in _parts(value) if is_model(type(part))}


def _is_hidden(field: Any) -> bool:
    """field: that of a model or a dataclass."""
    hint = getattr(field, "annotation", None)
    return bool(not field.repr or getattr(field, "exclude", False) or "Secret" in repr(hint))


def _has_secret(value: Any) -> bool:
    return any(
        hasattr(part, "get_secret_value")
        or any(map(_is_hidden, getattr(type(part), name, {}).values()))
        for _, part in _parts(value)
        for name in ("__pydantic_fields__", "__dataclass_fields__")
    )


def _storable_defaults(value: Any) -> list[tuple[type, str]]:
    """Returns the class and name of the unset fields, without secrets and defaults that misfit."""
    unset = {
        (type(model), name): getattr(model, name, None)
        for model in _models(value).values()
        for name in type(model).model_fields
        if name not in model.model_fields_set
    }
    return [
        (kind, name)
        for (kind, name), default in unset.items()
        if not _is_hidden(field := kind.model_fields[name])
        and _fits(default, field.annotation)
        and not _has_secret(default)
    ]


def _by_key(encoded: Any) -> dict[str, Any]:
    if isinstance(encoded, list):
        return {str(index): item for index, item in enumerate(encoded)}
    return encoded if isinstance(encoded, dict) else {}


def _difference(bare: Any, full: Any) -> dict[str, Any]:
    """Returns the fields that only `full` has, at any depth."""
    known = _by_key(bare)
    return {
        key: _difference(known[key], item) if key in known else item
        for key, item in _by_key(full).items()
        if key not in known or known[key] != item
    }


def _merge(bare: Any, added: dict[str, Any]) -> Any:
    """Reverses `_difference`."""
    if not added:
        return bare
    known = {key: _merge(item, added.get(key, {})) for key, item in _by_key(bare).items()}
    # The first `known` keeps a dictionary's order.
    return list(known.values()) if isinstance(bare, list) else known | added | known


def _encode_value(convert: Converter, value: Any) -> dict[str, Any]:
    """Returns the form `value`."""
    stored = _encode_zones(convert, value)
    bare = stored["value"]

    def with_defaults(fields: list[tuple[type, str]]) -> dict[str, Any] | None:
        """Encodes these fields as if they were set, so their serializers and validators apply."""

        def mark_set(part: Any) -> Any:
            if is_model(type(part)):
                part.model_fields_set.update(name for kind, name in fields if kind is type(part))
            return part

        with suppress(Exception):
            full = _encode_zones(convert, _map(value, mark_set))
            defaults = _difference(bare, full["value"])
            if _merge(bare, defaults) == full["value"]:
                return {**full, "value": bare, "defaults": defaults} if defaults else stored
        return None

    fields = _storable_defaults(value)
    if not fields:
        return stored
    # A default that would arrive changed must not keep the others from being stored.
    return (
        with_defaults(fields)
        or with_defaults([field for field in fields if with_defaults([field])])
        or stored
    )


def _decode_value(convert: Converter, stored: dict[str, Any]) -> Any:
    if not stored.get("defaults"):
        return _decode_zones(convert, stored)
    full = {**stored, "value": _merge(stored["value"], stored["defaults"])}
    try:
        value = _decode_zones(convert, full)
    except Exception:  # A validator can raise anything.
        return _decode_zones(convert, stored)
    # This fails if a field has become required. The stored defaults then count as set.
    with suppress(Exception):
        models = _models(value)
        for path, bare in _models(convert.decode(stored["value"])).items():
            if path in models:
                models[path].model_fields_set.intersection_update(bare.model_fields_set)
    return value


def _encode_zones(convert: Converter, value: Any) -> dict[str, Any]:
    zones: dict[str, Any] = {}

    def remove_zone(time: Any) -> Any:
        if type(time) is not datetime or not isinstance(time.tzinfo, ZoneInfo):
            return time
        zones[time.isoformat()] = [time.tzinfo.key, time.fold]
        return time.replace(tzinfo=timezone(time.utcoffset() or timedelta()), fold=0)

    def encode(value: Any) -> Any:
        return {"value": convert.encode(_map(value, remove_zone)), "zones": zones}

    with suppress(Exception):
        return {"value": convert.encode(value)}
    return dict(checked(Converter(encode, partial(_decode_zones, convert))).encode(value))


def _decode_zones(convert: Converter, stored: dict[str, Any]) -> Any:
    def add_zone(time: Any) -> Any:
        if type(time) is not datetime or time.isoformat() not in stored["zones"]:
            return time
        key, fold = stored["zones"][time.isoformat()]
        try:
            return time.replace(tzinfo=ZoneInfo(key), fold=fold)
        except LookupError:
            raise ValidationError(f"the time zone {key} is not installed") from None

    value = convert.decode(stored["value"])
    return _map(value, add_zone) if "zones" in stored else value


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
        return {_TYPE: name, **_encode_value(converter(kind), value)}
    except Exception as error:  # A constructor or validator can raise anything.
        if kind in _ITEMS:
            return {_TYPE: name, "items": _encode(list(_ITEMS[kind][0](value)))}
        if hasattr(kind, "get_secret_value"):
            return {_TYPE: name, "items": [_encode(value.get_secret_value())]}
        if _is_record(kind):
            state = attributes(value)
            hints = _field_types(kind)
            undeclared = [
                key for key, item in state.items() if not (key in hints and _fits(item, hints[key]))
            ]
            fields_set = {"set": sorted(value.model_fields_set)} if is_model(kind) else {}
            return {
                _TYPE: name,
                "attributes": _encode(state),
                "undeclared": undeclared,
                **fields_set,
            }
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
            return _decode_value(converter(kind), stored)
        if "attributes" in stored and _is_record(kind):
            return _restore(kind, stored)
        items = list(_decode(stored["items"]))
        return kind(*items) if hasattr(kind, "get_secret_value") else _ITEMS[kind][1](items)
    except ValidationError:
        raise
    except (TypeError, ValueError, LookupError, AttributeError) as error:
        raise ValidationError(f"cannot be restored as {kind.__name__}") from error


def _decode_as(hint: Any, stored: Any) -> Any:
    """Converts a value that no longer fits its annotation, as if it had been stored as JSON."""
    value = _decode(stored)
    if _fits(value, hint):
        return value
    zones: dict[str, Any] = {}

    def to_json(part: Any, is_full: bool) -> Any:
        if isinstance(part, list):
            return [to_json(item, is_full) for item in part]
        if not isinstance(part, dict):
            return part
        if not _is_typed(part):
            return {key: to_json(item, is_full) for key, item in part.items()}
        if "value" in part:
            zones.update(part.get("zones", {}))
            return _merge(part["value"], part.get("defaults", {}) if is_full else {})
        if part[_TYPE] in map(_name_of, (list, tuple)):
            return to_json(part["items"], is_full)
        if part[_TYPE] == _name_of(dict) and all(type(key) is str for key, _ in part["items"]):
            return {key: to_json(item, is_full) for key, item in part["items"]}
        raise ValidationError(f"its stored {part[_TYPE]} cannot be converted: declare that type")

    bare = to_json(stored, is_full=False)
    defaults = _difference(bare, to_json(stored, is_full=True))
    return _decode_value(converter(hint), {"value": bare, "zones": zones, "defaults": defaults})


def _restore(kind: Any, stored: dict[str, Any]) -> Any:
    """Builds a record without its constructor. New fields get their defaults."""
    hints = _field_types(kind)
    undeclared = stored.get("undeclared", ())
    state = {
        name: at(
            f".{name}", _decode if name in undeclared else partial(_decode_as, hints[name]), item
        )
        for name, item in dict(stored["attributes"]).items()
        if name in hints or name in undeclared
    }
    if is_named_tuple(kind):
        state = {**kind._field_defaults, **state}
        value = kind._make(map(state.get, hints))
        required = list(hints)
    elif is_model(kind):
        private = {name: state.pop(name) for name in kind.__private_attributes__ if name in state}
        value = kind.model_construct(_fields_set=state.keys() & stored.get("set", ()), **state)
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
            if name in hints or hasattr(kind, name) or hasattr(value, "__dict__"):
                object.__setattr__(value, name, item)
        required = [field.name for field in fields if field.init]
    for name in required:
        if name not in state:
            raise ValidationError("missing", f".{name}")
    return value


_TYPED = checked(Converter(_encode_typed, _decode))


def _encode_result(hint: Any, declared: Converter, value: Any) -> Any:
    with suppress(Exception):
        stored = _encode_value(declared, value)
        if "zones" in stored or "defaults" in stored:
            return {_TYPE: _DECLARED, **stored}
        if not _is_typed(stored["value"]):
            return stored["value"]
    stored = _TYPED.encode(value)
    return stored if _fits(value, hint) else {**stored, "unfit": True}


def _decode_result(hint: Any, declared: Converter, stored: Any) -> Any:
    if not _is_typed(stored):
        return declared.decode(stored)
    if stored[_TYPE] == _DECLARED:
        return _decode_value(declared, stored)
    return _decode(stored) if "unfit" in stored else _decode_as(hint, stored)


def step_converter(hint: Any) -> Converter:
    """Raises `TypeError` if values of this type cannot be stored."""
    declared = converter(hint)
    return Converter(
        partial(_encode_result, hint, declared), partial(_decode_result, hint, declared)
    )

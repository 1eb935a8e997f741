"""Describes the result of a step where its JSON and its declared type do not give it back. No IO.

Most results need no description. But JSON does not say which member of a union a value is, and has
no subclasses, no private attributes and no NaN. So the worker converts the JSON to the declared
type, compares this copy with the result, and describes what differs. `restored` builds the value
from the description, in the first run and in each replay.

A description is a JSON object. `type` names the member of a union, and `class` a subclass of it.

    json        the declared type converts this. `zone` adds the time zone of a datetime
    fields      descriptions of attributes: beside `json` those that differ, otherwise all
    items       descriptions of all items; of a mapping, keys and values alternate (`is_mapping`).
                `maxlen` adds the limit of a deque, and `factory` the factory of a defaultdict
    plain       the JSON of a field that violates its type; nothing converts it
    convert     the description of an undeclared value, which the declared type then converts
    float, name, scalar, text, refusal      a NaN, a member of an enum, a subclass of `str`, `int`
                or `float`, a value such as a path that its text determines, the answer "no"
    lost        the class of a value that is not stored: it is secret, excluded, or has no JSON.
                `place` says where it is in the result

What the type does not declare stays as JSON makes it, as does the result of a step without a type.
"""

from collections import Counter, abc, defaultdict, deque
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from datetime import datetime
from enum import Enum
from inspect import isabstract
from math import isfinite
from pathlib import Path, PurePath
from typing import Any, Final, ForwardRef, Literal, get_args, get_origin
from zoneinfo import ZoneInfo

import msgspec

from mq9.client.data.hidden_fields import is_excluded, is_secret
from mq9.client.data.values import encode_json, is_plain
from mq9.client.durable.exact_copies import is_exact_copy
from mq9.client.replay.classes import subclasses_of
from mq9.client.replay.stored_errors import NotStored
from mq9.client.tasks import declared_types as declared
from mq9.client.tasks.annotations import is_pydantic
from mq9.client.tasks.inputs import (
    json_converter,
    json_serializer,
    record_converters,
    value_converter,
)
from mq9.client.tasks.refusals import false_if_refusal, has_refusal, is_refusal
from mq9.client.tasks.unions import name_of, only_closest
from mq9.common.files import exact_json

Description = dict[str, Any]

_ABSENT: Final = object()  # there is no JSON, no copy, or no such attribute
_SCALARS: Final = (str, int, float)
_PLAIN: Final = (*_SCALARS, exact_json.LongFloat, bool, type(None))
# The factories of a defaultdict that a row can name. A journal must not select other code.
_FACTORIES: Final = {
    each.__name__: each for each in (*_SCALARS, bool, bytes, dict, Counter, *declared.SEQUENCES)
}
_cached_converter: Final = declared.cached(json_converter)
_cached_serializer: Final = declared.cached(json_serializer)


class LostValue:
    """In a replay, this stands for a value that the journal lacks. Each use raises NotStored."""

    def __init__(self, place: str) -> None:
        self._place = place

    def __repr__(self) -> str:
        return f"<{self._place}, not stored>"

    def __getattr__(self, name: str) -> Any:
        # Libraries probe for these, for example to serialize an argument.
        if name.startswith("_") or name == "model_dump":
            raise AttributeError(name)
        return self._refuse()

    def _refuse(self, *_: object) -> Any:
        raise NotStored(
            f"a replay needs {self._place}, which the step could not store: "
            "use it inside the step, or return it as plain data"
        )

    def __bool__(self) -> bool:
        return bool(self._refuse())

    __str__ = __format__ = __eq__ = __hash__ = __call__ = _refuse
    __len__ = __iter__ = __getitem__ = __contains__ = __int__ = __float__ = __bytes__ = _refuse
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __lt__ = __gt__ = _refuse


class _LostSecret(LostValue):
    """A secret tests its content to display itself."""

    def __bool__(self) -> bool:
        return True


def _json_of(value: Any) -> Any:
    """_ABSENT if JSON cannot represent the value."""
    if isinstance(value, bytes | bytearray):
        return msgspec.to_builtins(value)
    try:
        return exact_json.decode(encode_json(value, "result"))
    except Exception:  # noqa: BLE001  # the serializers of a program can raise anything
        return _ABSENT


def _json_by_serializer(value: Any, member: Any) -> Any:
    """Return what a type of pydantic makes of a value without parts, or else _ABSENT."""
    has_parts = _has_attributes(value) or declared.is_container(declared.class_of(member))
    if has_parts or not is_pydantic(member):
        return _ABSENT
    with suppress(Exception):  # the serializers of a program can raise anything
        return exact_json.decode(_cached_serializer(member)(value))
    return _ABSENT


def _converted(json: Any, kind: Any) -> Any:
    """Raises ValueError."""
    if json is None and type(None) in declared.members_of(kind):
        return None
    try:
        return _cached_converter(kind)(exact_json.encode(json))
    except Exception as problem:  # the validators of a program can raise anything
        raise ValueError(str(problem)) from problem


def _copy_from(json: Any, kind: Any) -> Any:
    """_ABSENT if there is no JSON, or the type does not accept it."""
    with suppress(ValueError):
        return _ABSENT if json is _ABSENT else _converted(json, kind)
    return _ABSENT


def _are_equal(first: Any, second: Any) -> bool:
    try:
        return bool(first == second)
    except Exception:  # noqa: BLE001  # an array, for example, has no single truth
        return False


def _can_be_equal(value: Any, copy: Any) -> bool:
    """Whether nothing shows that the copy from the declared type differs from the value.

    An array, or an object without `__eq__`, cannot tell. Then its serializer is trusted.
    """
    comparison: object = type(value).__eq__
    if comparison is object.__eq__ and not isinstance(value, Enum):
        return not is_secret(type(value))
    try:
        return (value == copy) is not False
    except Exception:  # noqa: BLE001  # It compares an array inside it, for example.
        return True


@declared.cached
def _is_recursive(member: Any) -> bool:
    """Whether a member of an alias, such as `JsonValue`, refers to a type only by its name."""
    if get_origin(member := declared.bare(member)) is Literal:
        return False
    return isinstance(member, str | ForwardRef) or any(map(_is_recursive, get_args(member)))


def _zone_of(value: Any) -> str | None:
    """JSON keeps only the offset, which is wrong after the next change of daylight saving time."""
    zone = value.tzinfo if isinstance(value, datetime) else None
    return zone.key if isinstance(zone, ZoneInfo) else None


def _has_attributes(value: Any) -> bool:
    """Whether the value is a record, or an instance of a subclass of text or numbers."""
    is_own_scalar = isinstance(value, _SCALARS) and type(value) not in _PLAIN
    return declared.has_fields(type(value)) or (is_own_scalar and not isinstance(value, Enum))


def _field_types(kind: type, member: Any) -> dict[str, Any]:
    """Only the member has the arguments of a generic class."""
    return declared.field_types(member if declared.class_of(member) is kind else kind)


# --- Describing -----------------------------------------------------------------------------------


class Describer:
    """Describes one result. `lost` has the parts that cannot be stored, by their place in it."""

    def __init__(self) -> None:
        self.lost: dict[str, Any] = {}
        # The ids of the values around the present one, because a value can contain itself.
        self._describing: set[int] = set()
        self._comparing: set[int] = set()

    def describe(self, value: Any, kind: Any, place: str) -> Description:
        """`kind` is the declared type. `place` names the value for people."""
        if id(value) in self._describing:
            return self.lose(value, place)
        if is_refusal(value):
            return {"refusal": _json_of(value)}
        if isinstance(value, float) and not isfinite(value):
            return {"float": str(float(value))}
        member = declared.member_for(value, kind)
        is_no_instance = member is None and not declared.is_undeclared(kind)
        if is_no_instance or _is_recursive(member):  # Only the whole type can convert it.
            return self._to_convert(value, kind, place)
        self._describing.add(id(value))
        try:
            if member is None:
                return self._undeclared(value, place)
            return _name_in(kind, member) | self._instance(value, member, place)
        finally:
            self._describing.remove(id(value))

    def lose(self, value: Any, place: str) -> Description:
        """Return the description of a value that is not stored."""
        self.lost[place] = value
        return {"lost": type(value).__name__, "place": place}

    def _to_convert(self, value: Any, kind: Any, place: str) -> Description:
        """The value is no instance of its type, such as a dict for a dataclass."""
        plain = self.describe(value, Any, place)
        if plain.keys() != {"json"}:
            return plain if "lost" in plain else {"convert": plain}
        try:
            record = only_closest(record_converters(kind), plain["json"], ValueError)
        except ValueError, TypeError:  # each run reports it
            return {"convert": plain}
        member = None if record is None else declared.member_for(record, kind)
        return plain if member is None else _name_in(kind, member) | plain

    def _undeclared(self, value: Any, place: str) -> Description:
        json = _json_of(value)
        if json is not _ABSENT and not has_refusal(value):
            return {"json": json}
        if isinstance(value, PurePath):
            return {"text": str(value)}
        parts = _as_container(value)
        if isinstance(parts, declared.SEQUENCES):
            return {"items": self._items(parts, list, place)}
        # JSON makes text of the keys, and refuses those that would become equal.
        is_mapping = isinstance(parts, abc.Mapping)
        keys: Any = _json_of(dict.fromkeys(parts)) if is_mapping else _ABSENT
        if keys is _ABSENT:
            return self.lose(value, place)
        items = self._items(dict(zip(keys, parts.values(), strict=True)), dict, place)
        return {"items": items, "is_mapping": True}

    def _instance(self, value: Any, member: Any, place: str) -> Description:
        if is_secret(type(value)):
            return self.lose(value, place)
        description: Description = {}
        if declared.has_fields(type(value)) and type(value) is not declared.class_of(member):
            description["class"], member = type(value).__qualname__, type(value)
        json = _json_of(value)
        if json is _ABSENT:
            json = _json_by_serializer(value, member)
        copy = _copy_from(json, member)
        if copy is not _ABSENT and self._is_same_result(value, copy, member):
            return description | {"json": json}
        if declared.is_container(declared.class_of(member)):
            self._report_lost_factory(value, member)
            items = self._items(value, member, place)
            return {"items": items, "is_mapping": _is_mapping(value)} | _options_of(value, member)
        if not _has_attributes(value):
            return self._simple(value, json, place)
        if isinstance(value, _SCALARS):
            description["scalar"], copy = _scalar_in(value), _ABSENT
        elif type(copy) is type(value):
            description["json"] = json
        else:
            copy = _ABSENT
        return description | {"fields": self._fields(value, copy, member, place)}

    def _report_lost_factory(self, value: Any, member: Any) -> None:
        """Report a factory that a row cannot name.

        It gets no placeholder, which would replace the factory from pydantic or a subclass.
        """
        factory = _factory_of(value, member)
        if factory is not None and factory not in _FACTORIES.values():
            self.lost["the default_factory of a defaultdict"] = factory

    def _simple(self, value: Any, json: Any, place: str) -> Description:
        if isinstance(value, Enum) and value.name in type(value).__members__:
            return {"name": value.name}
        if zone := _zone_of(value):
            return {"json": json, "zone": zone}
        with suppress(Exception):  # a constructor can raise anything
            if _are_equal(type(value)(str(value)), value):
                return {"text": str(value)}
        return self.lose(value, place)

    def _items(self, value: Any, member: Any, place: str) -> list[Description]:
        """A place counts the items, because a key can be confidential or long."""
        return [
            self.describe(item, kind, f"{place}[{index}]")
            for index, (item, kind) in enumerate(declared.typed_items(value, member))
        ]

    def _fields(self, value: Any, copy: Any, member: Any, place: str) -> dict[str, Description]:
        """Return the attributes of a record that its copy lacks."""
        types, descriptions = _field_types(type(value), member), {}
        copied = {} if copy is _ABSENT else declared.attributes_of(copy)
        for name, attribute in declared.attributes_of(value).items():
            kind, inner_place = types.get(name, Any), f"{place}.{name}"
            if name in copied and self._is_same_attribute(value, name, copied[name], kind):
                continue
            # JSON would change the type of such an attribute, and no annotation changes it back.
            would_change = declared.is_undeclared(kind) and not is_plain(attribute)
            if is_excluded(type(value), name) or (would_change and not _is_in_json(value, name)):
                descriptions[name] = self.lose(attribute, inner_place)
            elif is_plain(attribute) and _violates(attribute, kind):
                descriptions[name] = {"plain": _json_of(attribute)}
            else:
                descriptions[name] = self.describe(attribute, kind, inner_place)
        return descriptions

    # --- Comparing a value with its copy ----------------------------------------------------------

    def _is_same_result(self, value: Any, copy: Any, member: Any) -> bool:
        return is_exact_copy(value, copy) or self._is_same_instance(value, copy, member)

    def _is_same(self, value: Any, copy: Any, kind: Any) -> bool:
        """Whether the copy is what the program expects for the value."""
        if type(value) in _PLAIN and type(copy) is type(value) and value == copy:
            return True
        member = declared.member_for(value, kind)
        if member is None:
            return not has_refusal(value)
        if id(value) in self._comparing:
            return True
        self._comparing.add(id(value))
        try:
            return self._is_same_instance(value, copy, member)
        finally:
            self._comparing.remove(id(value))

    def _is_same_instance(self, value: Any, copy: Any, member: Any) -> bool:
        kind = declared.class_of(member)
        if kind is not None and declared.is_container(kind):
            if _factory_of(value, member) is not _factory_of(copy, member):
                self._report_lost_factory(value, member)
            has_options = _options_of(value, member).items() <= _options_of(copy, member).items()
            return (
                isinstance(copy, kind) and has_options and self._has_same_items(value, copy, member)
            )
        if type(copy) is not type(value):
            return False
        if not _has_attributes(value):
            return _can_be_equal(value, copy) and _zone_of(value) == _zone_of(copy)
        if isinstance(value, _SCALARS) and _scalar_in(value) != _scalar_in(copy):
            return False
        types, copied = _field_types(type(value), member), declared.attributes_of(copy)
        return all(
            name in copied
            and self._is_same_attribute(value, name, copied[name], types.get(name, Any))
            for name in declared.attributes_of(value)
        )

    def _has_same_items(self, value: Any, copy: Any, member: Any) -> bool:
        if is_refusal(value) or isinstance(copy, str):
            return False
        if isinstance(copy, abc.Set):  # it has no order
            equal_items = {each: each for each in copy}
            return all(
                self._is_same(item, equal_items.get(item, _ABSENT), kind)
                for item, kind in declared.typed_items(value, member)
            )
        if declared.has_named_keys(member):  # it can reorder keys, and drops undeclared ones
            value = {key: value[key] for key in copy if key in value}
        originals, copies = declared.typed_items(value, member), declared.typed_items(copy, member)
        return len(originals) == len(copies) and all(
            self._is_same(item, copied, kind)
            for (item, kind), (copied, _) in zip(originals, copies, strict=True)
        )

    def _is_same_attribute(self, owner: Any, name: str, copy: Any, kind: Any) -> bool:
        value = getattr(owner, name)
        if _is_in_json(owner, name):
            return self._is_same(value, copy, kind)
        if type(copy) is not type(value):
            return False
        # The class itself makes a lock or a client anew, and nothing can compare them.
        has_no_json = not is_secret(type(value)) and _json_of(value) is _ABSENT
        return _are_equal(value, copy) or has_no_json


def _name_in(kind: Any, member: Any) -> Description:
    """Return the field `type`, if the annotation is a union."""
    names = (name for name, each in declared.alternatives_of(kind).items() if each == member)
    return {"type": name} if (name := next(names, None)) else {}


def _violates(value: Any, kind: Any) -> bool:
    """Whether a field has a value that its type does not permit, as in `count: int = None`."""
    is_instance = declared.member_for(value, kind) is not None
    return not is_instance and _copy_from(_json_of(value), kind) is _ABSENT


def _is_declared_as(base: type, value: Any, member: Any) -> bool:
    return isinstance(value, base) and issubclass(declared.class_of(member) or object, base)


def _factory_of(value: Any, member: Any) -> Any:
    return value.default_factory if _is_declared_as(defaultdict, value, member) else None


def _options_of(value: Any, member: Any) -> Description:
    """Return the field `maxlen` or `factory`, if the container has one that a row can keep."""
    if _is_declared_as(deque, value, member) and value.maxlen is not None:
        return {"maxlen": value.maxlen}
    factory = _factory_of(value, member)
    return {"factory": factory.__name__} if factory in _FACTORIES.values() else {}


def _is_mapping(value: Any) -> bool:
    return isinstance(value, abc.Mapping)


def _is_in_json(owner: Any, name: str) -> bool:
    """Whether the JSON of a record has this attribute."""
    if name in declared.json_fields(type(owner)):
        return True
    return name in (getattr(owner, "__pydantic_extra__", None) or ())


def _scalar_in(value: str | float) -> str | float:
    """Return the plain text or number in an object of a subclass."""
    if isinstance(value, str):
        return str.__str__(value)
    return int.__int__(value) if isinstance(value, int) else float.__float__(value)


def _as_container(value: Any) -> Any:
    """Return the dict or the list that JSON would make of a record or an array.

    Other values stay.
    """
    with suppress(Exception):  # the serializers of a program can raise anything
        if hasattr(value, "model_dump") and not has_refusal(value):
            return value.model_dump(mode="json", by_alias=True)
        if declared.has_fields(type(value)):
            names = declared.field_names(type(value))
            return {name: getattr(value, name) for name in names if _is_in_json(value, name)}
        if hasattr(value, "__array__"):
            return value.tolist()
    return value


# --- Restoring ------------------------------------------------------------------------------------


def restored(description: Description, kind: Any, lost: dict[str, Any]) -> Any:
    """Return the value with this description.

    Raises ValueError if it does not fit the declared type.

    `lost` is that of the `Describer` in the first run, and empty in a replay.
    """
    if "refusal" in description:
        return false_if_refusal(description["refusal"])
    if "plain" in description:
        return exact_json.decode(exact_json.encode(description["plain"]))
    if "float" in description:
        return float(description["float"])
    if "convert" in description:
        return _converted_value(restored(description["convert"], Any, lost), kind)
    if description.keys() == {"json"}:
        return _converted(description["json"], kind)
    member = _member_of(description, kind)
    if "lost" in description:
        return _substitute(description, member, lost)
    if "items" in description:
        return _with_options(_container(description, member, lost), description)
    if "fields" in description:
        return _record(description, member, lost)
    return _simple_value(description, member)


def shown(description: Description) -> Any:
    """Return the JSON that people see of a result."""
    if "json" in description:
        return description["json"]
    if "convert" in description:
        return shown(description["convert"])
    if "items" in description:
        items = [shown(each) for each in description["items"]]
        if description.get("is_mapping"):
            return dict(zip(map(str, items[::2]), items[1::2], strict=True))
        return items
    for name in ("plain", "refusal", "float", "name", "scalar", "text"):
        if name in description:
            return description[name]
    if "fields" in description:
        return {name: shown(each) for name, each in description["fields"].items()}
    return None


def _converted_value(value: Any, kind: Any) -> Any:
    try:
        record = only_closest(record_converters(kind), value, ValueError)
        return value_converter(kind)(value) if record is None else record
    except Exception as problem:  # the validators of a program can raise anything
        raise ValueError(str(problem)) from problem


def _member_of(description: Description, kind: Any) -> Any:
    """Return the member of the declared type, or its subclass, that the description names."""
    members = declared.alternatives_of(kind) or {
        name_of(each): each for each in declared.members_of(kind) if each is not type(None)
    }
    if "type" not in description:
        member = next(iter(members.values())) if len(members) == 1 else Any
    elif (member := members.get(description["type"])) is None:
        raise ValueError(f"it is a {description['type']}")
    if "class" not in description:
        return member
    name, base = description["class"], declared.class_of(member)
    for each in (*subclasses_of(base), base) if base else ():
        if each.__qualname__ == name:
            return each
    raise ValueError(f"it has a {name}, and {name_of(member)} has no such subclass")


def _substitute(description: Description, member: Any, lost: dict[str, Any]) -> Any:
    place = description["place"]
    if place in lost:
        return lost[place]
    kind = declared.class_of(member)
    if kind is not None and is_secret(kind):  # the program can still pass it on
        return kind(_LostSecret(place))
    return LostValue(place)


def _simple_value(description: Description, member: Any) -> Any:
    kind: Any = declared.class_of(member)
    try:
        if "name" in description:
            return kind[description["name"]]
        if "text" in description:
            return (kind or Path)(description["text"])
        value = _converted(description["json"], member)
        return value.astimezone(ZoneInfo(description["zone"])) if "zone" in description else value
    except (KeyError, TypeError, AttributeError) as problem:
        raise ValueError(f"it has no valid {name_of(member)}: {problem}") from problem


def _container(description: Description, member: Any, lost: dict[str, Any]) -> Any:
    kind: Any = declared.class_of(member)
    items, is_mapping = description["items"], description.get("is_mapping", False)
    if kind is not None and not (
        declared.is_container(kind) and issubclass(kind, abc.Mapping) == is_mapping
    ):
        raise ValueError(f"it has a {'dict' if is_mapping else 'list'} for {name_of(member)}")
    is_concrete = kind is not None and not isabstract(kind)
    if is_mapping:
        mapping = kind() if is_concrete else {}
        for key_description, item in zip(items[::2], items[1::2], strict=True):
            key = restored(key_description, declared.key_type(member), lost)
            mapping[key] = restored(item, declared.value_type(member, key), lost)
        return mapping
    values = [
        restored(item, declared.item_type(member, index), lost) for index, item in enumerate(items)
    ]
    if is_concrete:
        return tuple.__new__(kind, values) if issubclass(kind, tuple) else kind(values)
    return set(values) if kind is not None and issubclass(kind, abc.Set) else values


def _with_options(container: Any, description: Description) -> Any:
    """Apply `maxlen` or `factory`, unless a release has declared another kind of container."""
    if isinstance(container, deque) and "maxlen" in description:
        # The attribute is read-only, and the constructor of a subclass may not accept it.
        deque.__init__(container, list(container), description["maxlen"])
    if isinstance(container, defaultdict) and "factory" in description:
        container.default_factory = _FACTORIES.get(description["factory"])
    return container


def _record(description: Description, member: Any, lost: dict[str, Any]) -> Any:
    kind: Any = declared.class_of(member)
    if kind is None or not (declared.has_fields(kind) or issubclass(kind, _SCALARS)):
        raise ValueError(f"it has an object with fields for {name_of(member)}")
    types, stored = _field_types(kind, member), description["fields"]
    attributes = {name: restored(each, types.get(name, Any), lost) for name, each in stored.items()}
    if "json" in description:
        record = _converted(description["json"], member)
    elif "scalar" in description:
        record = type(description["scalar"]).__new__(kind, description["scalar"])
    else:
        record = _without_validation(kind, attributes)
    for name, value in attributes.items():
        # Such an attribute is usually a cache, which its class fills again.
        keeps_default = name.startswith("_") and type(value) is LostValue and hasattr(record, name)
        if not keeps_default:
            _set_attribute(record, name, value)
    return record


def _without_validation(kind: Any, attributes: dict[str, Any]) -> Any:
    """Return a record with its fields. A field that a release has added gets its default."""
    if issubclass(kind, msgspec.Struct):
        try:
            return kind(
                **{name: attributes[name] for name in kind.__struct_fields__ if name in attributes}
            )
        except TypeError as problem:
            raise ValueError(f"{kind.__name__}: {problem}") from problem
    if hasattr(kind, "model_construct"):
        record = kind.model_construct(
            **{name: each for name, each in attributes.items() if name[0] != "_"}
        )
    else:
        record = object.__new__(kind)
        for field in fields(kind) if is_dataclass(kind) else ():
            if field.default is not MISSING:
                _set_attribute(record, field.name, field.default)
            elif field.default_factory is not MISSING:
                _set_attribute(record, field.name, field.default_factory())
    for name in declared.field_names(kind):
        if name not in attributes and not hasattr(record, name):
            raise ValueError(f"it lacks the field {name} of {kind.__name__}")
    return record


def _set_attribute(record: Any, name: str, value: Any) -> None:
    """Set an attribute, also in a frozen class."""
    if name in getattr(type(record), "__private_attributes__", ()):
        record.__pydantic_private__[name] = value
    elif name in (getattr(record, "__pydantic_extra__", None) or ()):
        record.__pydantic_extra__[name] = value
    elif isinstance(record, msgspec.Struct) and name in record.__struct_fields__:
        msgspec.structs.force_setattr(record, name, value)
    else:
        with suppress(AttributeError):  # a release has removed the field from a class with slots
            object.__setattr__(record, name, value)
        if name in getattr(type(record), "model_fields", ()):
            record.model_fields_set.add(name)

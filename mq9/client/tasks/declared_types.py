"""Says what an annotation declares for a value and for each of its parts. No IO.

A *member* is one alternative of an annotation, which has several only if it is a union. A value
*is an instance* of a member if the program expects to get it back as it is. Any other value is
converted, as a dict is to a dataclass.
"""

from collections import abc, deque
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cached_property, lru_cache, partial, wraps
from inspect import getattr_static
from pathlib import PurePath
from types import UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NotRequired,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from mq9.client.data.hidden_fields import is_excluded
from mq9.client.tasks.annotations import union_members
from mq9.client.tasks.unions import is_record, name_of

SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_NONE: Final = type(None)
# Each cache is limited, because a function can define a new class in each run.
_CLASSES_MAX: Final = 1024


def cached[Result](function: Callable[[Any], Result]) -> Callable[[Any], Result]:
    """Cache a function of an annotation. Each item of a large result asks the same questions.

    `A | B` equals `B | A`, but JSON that fits both becomes the first member. So the order is part
    of the key. Reading it is slow, and happens once for each object.
    """

    @lru_cache(maxsize=_CLASSES_MAX)
    def by_order(kind: Any, _order: tuple[Any, ...]) -> Result:
        return function(kind)

    @lru_cache(maxsize=_CLASSES_MAX)
    def by_identity(kind: Any, _identity: int) -> Result:
        return by_order(kind, _ordered_arguments(kind))

    @wraps(function)
    def lookup(kind: Any) -> Result:
        try:
            return by_identity(kind, id(kind))
        except TypeError:  # The metadata of an annotation can be unhashable.
            return function(kind)

    return lookup


def _ordered_arguments(kind: Any) -> tuple[Any, ...]:
    return tuple((each, _ordered_arguments(each)) for each in get_args(kind))


@cached
def members_of(kind: Any) -> list[Any]:
    """Return the members of an annotation. `Any` stands for everything that declares nothing."""
    if isinstance(kind, type) and kind is not object:
        return [kind]
    if isinstance(kind, TypeVar):
        return members_of(kind.__bound__ or Any)
    if get_origin(kind) in (Required, NotRequired, Final):
        return members_of(get_args(kind)[0])
    members: list[Any] = []
    for each in union_members(kind):
        # A discriminator, for example, wraps a union in `Annotated`.
        if get_origin(bare(each)) in (Union, UnionType):
            members += members_of(bare(each))
        elif each is object:
            members.append(Any)
        else:
            members.append(_NONE if each is None else each)
    return members


@cached
def alternatives_of(kind: Any) -> dict[str, Any]:
    """Return the members of a union, without None, by the names that a journal stores.

    The result is empty unless there are several, because JSON itself tells a value from None.
    """
    named: dict[str, Any] = {}
    for member in members_of(kind):
        if member is not _NONE:
            name = name_of(member)
            named[f"{name} {len(named)}" if name in named else name] = member
    return named if len(named) > 1 else {}


@cached
def is_undeclared(kind: Any) -> bool:
    """Whether the annotation permits any value, which then stays as JSON makes it."""
    return any(each is Any for each in members_of(kind))


def bare(member: Any) -> Any:
    """Return a member without the metadata that pydantic reads."""
    return get_args(member)[0] if get_origin(member) is Annotated else member


@cached
def class_of(member: Any) -> type | None:
    """Return the class that a member names: `list` for `list[int]`, `dict` for a TypedDict."""
    kind = get_origin(bare(member)) or bare(member)
    if kind is Any or not isinstance(kind, type):
        return None
    return dict if is_typed_dict(kind) else kind


def is_typed_dict(kind: Any) -> bool:
    """Return whether a class is a TypedDict, of typing or of typing_extensions."""
    return isinstance(kind, type) and issubclass(kind, dict) and hasattr(kind, "__total__")


@cached
def has_fields(kind: Any) -> bool:
    """Return whether a class is a dataclass, or a class of attrs, msgspec or pydantic."""
    return is_record(kind) or (isinstance(kind, type) and hasattr(kind, "__attrs_attrs__"))


@cached
def is_container(kind: type | None) -> bool:
    """Whether the values of this class are mappings, lists, tuples or sets."""
    if kind is None or has_fields(kind) or issubclass(kind, Enum):
        return False
    is_abstract = kind in (abc.Iterable, abc.Collection, abc.Sequence, abc.MutableSequence)
    return is_abstract or issubclass(kind, (abc.Mapping, abc.Set, *SEQUENCES))


# --- Instances ------------------------------------------------------------------------------------


def member_for(value: Any, kind: Any) -> Any:
    """Return the member of the annotation of which the value is an instance, if any."""
    if type(value) is kind and kind is not object:
        return kind
    fitting = [each for each in members_of(kind) if _is_instance(value, each)]
    if len(fitting) > 1:
        return min(fitting, key=partial(_distance, value))
    return fitting[0] if fitting else None


def _distance(value: Any, member: Any) -> tuple[bool, int]:
    """Rank a member: the best declares all items of the value, and is its nearest base."""
    bases, kind = type(value).__mro__, class_of(member)
    steps = bases.index(kind) if kind in bases else len(bases)
    return not _has_only_instances(value, member), steps


def _is_instance(value: Any, member: Any) -> bool:
    if get_origin(member) is Literal:
        return any(type(each) is type(value) and each == value for each in get_args(member))
    kind, own = class_of(member), type(value)
    if kind is None or kind is own:
        return kind is own
    if is_container(kind):
        if issubclass(kind, abc.Mapping):
            return isinstance(value, abc.Mapping)
        return isinstance(value, SEQUENCES)
    # Another process may not have made a class such as `Page[Item]` yet.
    keeps_subclass = (has_fields(own) and "[" not in own.__name__) or issubclass(own, PurePath)
    return keeps_subclass and kind in own.__mro__


def _has_only_instances(value: Any, member: Any) -> bool:
    """Return whether all items of a container are instances of their declared types.

    This tells `list[Approve]` from `list[Reject]`, and one TypedDict from another.
    """
    if not is_container(class_of(member)):
        return True
    keyed = get_origin(bare(member)) or bare(member)
    if is_typed_dict(keyed):
        return bool(keyed.__required_keys__ <= value.keys() <= field_types(member).keys())
    for item, kind in typed_items(value, member):
        inner = member_for(item, kind)
        is_instance = inner is not None and _has_only_instances(item, inner)
        if not (is_instance or is_undeclared(kind)):
            return False
    return True


# --- Parts ----------------------------------------------------------------------------------------


def typed_items(value: Any, member: Any) -> list[tuple[Any, Any]]:
    """Return the items of a container with their types. A mapping's keys and values alternate."""
    if not isinstance(value, abc.Mapping):
        return [(item, item_type(member, index)) for index, item in enumerate(value)]
    return [
        pair
        for key, item in value.items()
        for pair in ((key, key_type(member)), (item, value_type(member, key)))
    ]


def item_type(member: Any, index: int) -> Any:
    """Return the type of an item of a list, a set or a tuple."""
    by_position, of_others = _item_types(member)
    return by_position[index] if index < len(by_position) else of_others


@cached
def _item_types(member: Any) -> tuple[tuple[Any, ...], Any]:
    """Return the types of the first items, and the type of all others."""
    kind, arguments = class_of(member), get_args(bare(member))
    if hasattr(kind, "_fields"):  # It is a named tuple.
        return tuple(field_types(member).values()), Any
    if kind is tuple and ... not in arguments:
        return arguments, Any
    return (), arguments[0] if arguments else Any


def key_type(member: Any) -> Any:
    """Return the type of the keys of a mapping."""
    if has_named_keys(member):
        return str
    arguments = get_args(bare(member))
    return arguments[0] if arguments else Any


def value_type(member: Any, key: Any) -> Any:
    """Return the type of the value for this key of a mapping."""
    if has_named_keys(member):
        return field_types(member).get(key, Any)
    arguments = get_args(bare(member))
    return arguments[1] if len(arguments) > 1 else Any


@cached
def has_named_keys(member: Any) -> bool:
    """Whether a member is a TypedDict."""
    return is_typed_dict(get_origin(bare(member)) or bare(member))


@cached
def field_types(member: Any) -> dict[str, Any]:
    """Return the types of a class's fields, with the arguments of a generic class filled in."""
    member = bare(member)
    kind = get_origin(member) or member
    declared = _field_types_of_class(kind)
    arguments = dict(zip(getattr(kind, "__parameters__", ()), get_args(member), strict=False))
    if not arguments:
        return declared
    return {name: _substituted(each, arguments) for name, each in declared.items()}


def _substituted(kind: Any, arguments: dict[Any, Any]) -> Any:
    if isinstance(kind, TypeVar):
        return arguments.get(kind, kind)
    parameters = () if isinstance(kind, type) else getattr(kind, "__parameters__", ())
    return kind[tuple(arguments.get(each, each) for each in parameters)] if parameters else kind


def _field_types_of_class(kind: Any) -> dict[str, Any]:
    try:
        hints = get_type_hints(kind, include_extras=True)
    except NameError, AttributeError, TypeError:  # The converter reports a name that it needs.
        hints = {}
    if hasattr(kind, "model_fields"):
        private = {name: hints.get(name, Any) for name in kind.__private_attributes__}
        return {name: field.annotation for name, field in kind.model_fields.items()} | private
    names = hints if is_typed_dict(kind) else field_names(kind)
    return {name: hints.get(name, Any) for name in names}


@cached
def field_names(kind: Any) -> tuple[str, ...]:
    """Return the names of the fields of a class, including those that it excludes from JSON."""
    if is_dataclass(kind):
        return tuple(each.name for each in fields(kind))
    if hasattr(kind, "__attrs_attrs__"):
        return tuple(each.name for each in kind.__attrs_attrs__)
    if issubclass(kind, msgspec.Struct):
        return tuple(kind.__struct_fields__)
    return tuple(getattr(kind, "model_fields", ()) or getattr(kind, "_fields", ()))


@cached
def json_fields(kind: Any) -> frozenset[str]:
    """Return the names of the fields that the JSON of a class has."""
    return frozenset(name for name in field_names(kind) if not is_excluded(kind, name))


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the fields of an object, its private attributes, and those that code has added."""
    kind = type(value)
    attributes = {name: getattr(value, name) for name in field_names(kind) if hasattr(value, name)}
    for source in ("__dict__", "__pydantic_private__", "__pydantic_extra__"):
        stored = getattr(value, source, None)
        if not stored or stored.keys() <= attributes.keys():
            continue
        for name, each in stored.items():
            if name in attributes or name.startswith("__"):
                continue
            if not isinstance(getattr_static(kind, name, None), cached_property):
                attributes[name] = each
    return attributes

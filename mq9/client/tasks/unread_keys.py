"""Finds the objects in a received value that lack a field of their class beside an unknown key.

Either alone is ordinary: a field has a default, or a newer sender knows more fields. Together they
suggest that the key was meant for the field, which then keeps its default without an error. No IO.
"""

import logging
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import product
from typing import Any, Final, NamedTuple, get_args

import msgspec

from mq9.client.tasks import declared_types as declared
from mq9.client.tasks.unions import name_of

log = logging.getLogger("mq9.client")

_WARNINGS_MAX: Final = 1024  # The client remembers so many, to give each only once.
_PLAIN: Final = (str, int, float, bool, Any, ...)


class Gap(NamedTuple):
    """The object at `place`, such as `$.guests[0]`, has the keys `unknown` and lacks `missing`."""

    place: str
    owner: str  # The name of its class.
    missing: list[str]
    unknown: list[str]


class _Field(NamedTuple):
    """A field of a class. JSON can give it under each of its `keys`; the first is the usual one."""

    name: str
    keys: tuple[str, ...]
    kind: Any


class _Record(NamedTuple):
    """The fields of a class. `keys` are all that it reads, and None if it keeps any key."""

    name: str
    fields: list[_Field]
    keys: frozenset[str] | None


def warn_of_other_spellings(json: Any, result: Any, kind: Any) -> None:
    """Warn of each field that keeps its default beside a key such as `dryRun` for `dry_run`.

    The key is not taken, because that would change the input of an open task in its next replay.
    """
    if not isinstance(json, dict | list):
        return
    for gap in gaps_in(json, result, kind):
        unknown = {_letters_of(key): key for key in gap.unknown}
        for name in gap.missing:
            if (key := unknown.get(_letters_of(name))) is not None:
                _warn_once(gap.owner, name, key)


def check_spelling(missing: list[str], unknown: list[str], place: str) -> None:
    """Raise ValueError if an unknown key of an answer looks like a mistyped missing field.

    Any other key is further data, such as the id of a form, which a reader may ignore.
    """
    for name, key in product(missing, unknown):
        has_near_length = abs(len(_letters_of(key)) - len(_letters_of(name))) <= 1
        if has_near_length and not _variants_of(name).isdisjoint(_variants_of(key)):
            raise ValueError(
                f"the answer lacks `{name:.60}`, and has the unknown `{key:.60}` - at `{place}`"
            )


def _variants_of(name: str) -> set[str]:
    """Return the letters, also without each one. A wrong, added or swapped letter keeps one."""
    letters = _letters_of(name)
    return {letters[:at] + letters[at + 1 :] for at in range(len(letters) + 1)}


def _letters_of(name: str) -> str:
    return name.replace("_", "").lower()


@lru_cache(maxsize=_WARNINGS_MAX)
def _warn_once(owner: str, name: str, key: str) -> None:
    log.warning(
        "the field `%s` of %s keeps its default, although the value has the key `%.100s`: rename "
        "one of them, or give the field an alias",
        name,
        owner,
        key,
    )


def gaps_in(json: Any, result: Any, kind: Any, place: str = "$") -> Iterator[Gap]:
    """Yield the gaps of a decoded JSON value, which the annotation `kind` has made into `result`.

    The result shows which member of a union has read an object.
    """
    if not isinstance(json, dict | list) or not _may_have_records(kind):
        return
    member = declared.member_for(result, kind)
    if member is None:
        return
    if getattr(result, "__pydantic_root_model__", False):
        yield from gaps_in(json, result.root, declared.field_types(member)["root"], place)
    elif isinstance(json, list):
        yield from _gaps_of_items(json, result, member, place)
    elif _is_record(member):
        yield from _gaps_of_record(json, result, _record_of(member), place)
    elif isinstance(result, Mapping):
        for (key, item), converted in zip(json.items(), result.values(), strict=False):
            yield from gaps_in(item, converted, declared.value_type(member, key), f"{place}.{key}")


def _gaps_of_items(json: list[Any], result: Any, member: Any, place: str) -> Iterator[Gap]:
    # A set has lost the order, but any of its items shows the class.
    if isinstance(result, declared.SEQUENCES):
        for index, (item, converted) in enumerate(zip(json, result, strict=False)):
            kind = declared.item_type(member, index)
            yield from gaps_in(item, converted, kind, f"{place}[{index}]")


def _gaps_of_record(
    json: dict[str, Any], result: Any, record: _Record, place: str
) -> Iterator[Gap]:
    if record.keys is not None and not record.keys.issuperset(json):
        missing = [each.keys[0] for each in record.fields if json.keys().isdisjoint(each.keys)]
        # A validator of a model can have moved the key to its field.
        filled = getattr(result, "model_fields_set", ())
        moved = {each.keys[0] for each in record.fields if each.name in filled}
        if missing := [key for key in missing if key not in moved]:
            yield Gap(place, record.name, missing, [key for key in json if key not in record.keys])
    for field in record.fields:
        key = field.keys[0]
        if isinstance(item := json.get(key), dict | list):
            is_dict = isinstance(result, dict)
            converted = result.get(key) if is_dict else getattr(result, field.name, None)
            yield from gaps_in(item, converted, field.kind, f"{place}.{key}")


def _is_record(member: Any) -> bool:
    return declared.has_named_keys(member) or declared.has_fields(declared.class_of(member))


@declared.cached
def _may_have_records(kind: Any) -> bool:
    """Whether a value of this annotation needs a look. A long list of numbers does not."""
    return any(
        _is_record(member)
        or hasattr(member, "_fields")  # It is a named tuple.
        or any(each not in _PLAIN for each in get_args(declared.bare(member)))
        for member in declared.members_of(kind)
        if declared.class_of(member) is not None
    )


@declared.cached
def _record_of(member: Any) -> _Record:
    kind: Any = declared.class_of(member)
    types = declared.field_types(member)
    if hasattr(kind, "model_fields") or hasattr(kind, "__pydantic_fields__"):
        return _record_of_model(kind, types)
    if not issubclass(kind, msgspec.Struct):
        return _Record(
            name_of(member),
            [_Field(name, (name,), each) for name, each in types.items()],
            frozenset(types),
        )
    keys = dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
    fields = [_Field(name, (key,), types[name]) for name, key in keys.items()]
    return _Record(
        name_of(member), fields, frozenset({*keys.values(), kind.__struct_config__.tag_field})
    )


def _record_of_model(kind: Any, types: dict[str, Any]) -> _Record:
    """Return the record of a model or a dataclass of pydantic, whose fields can have aliases."""
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    takes_names = config.get("populate_by_name") or config.get("validate_by_name")
    model_fields = kind.model_fields if hasattr(kind, "model_fields") else kind.__pydantic_fields__
    fields = []
    for name, field in model_fields.items():
        keys = _keys_of_alias(field.validation_alias or field.alias or name)
        fields.append(_Field(name, (*keys, name) if takes_names else keys, types.get(name, Any)))
    if config.get("extra") == "allow":
        return _Record(name_of(kind), fields, None)
    return _Record(name_of(kind), fields, frozenset(key for field in fields for key in field.keys))


def _keys_of_alias(alias: Any) -> tuple[str, ...]:
    """Return the keys that a text, an `AliasPath` or an `AliasChoices` reads."""
    if hasattr(alias, "choices"):
        return tuple(key for choice in alias.choices for key in _keys_of_alias(choice))
    return (alias.path[0],) if hasattr(alias, "path") else (alias,)

"""The forms that an input had before a release added fields to its classes. No IO."""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

import msgspec

from mq9.client.inspection.subclasses import fields_of

_FORMS_MAX: Final = 200


def earlier_forms(value: Any, json: bytes) -> Iterator[bytes]:
    """Yield the JSON of the value without one field of one class, or without the last fields of a
    class.
    """
    names: dict[type, list[str]] = {}
    for owner, record in _records(value, msgspec.json.decode(json)):
        declared = list(fields_of(owner))
        # aliases are in order
        names.setdefault(type(owner), declared if set(declared) == set(record) else list(record))
    for kind, added in islice(_additions(names), _FORMS_MAX):
        form = msgspec.json.decode(json)
        for record in [each for owner, each in _records(value, form) if type(owner) is kind]:
            for name in added:
                record.pop(name, None)
        yield msgspec.json.encode(form)


def _additions(names: dict[type, list[str]]) -> Iterator[tuple[type, list[str]]]:
    for kind, fields in names.items():
        for index in reversed(range(1, len(fields))):
            yield kind, fields[index:]
        for name in fields[:-1]:
            yield kind, [name]


def _records(value: Any, json: Any) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield the dataclasses and models in the value, each with its JSON."""
    if isinstance(json, list) and isinstance(value, list | tuple):
        for pair in zip(value, json, strict=False):
            yield from _records(*pair)
    elif isinstance(json, dict):
        if fields := fields_of(value):
            yield value, json
        for name, each in json.items():
            yield from _records((value if isinstance(value, dict) else fields).get(name), each)

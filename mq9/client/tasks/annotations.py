"""Looks through the aliases, unions and metadata of an annotation. No IO."""

from collections.abc import Iterator
from contextlib import contextmanager
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from mq9.client.data.files import File
from mq9.client.tasks.type_hints import IMPORT_ADVICE
from mq9.errors import error


def union_members(kind: Any) -> Iterator[Any]:
    """Yield the types in a union, without their aliases and annotations."""
    while True:
        if get_origin(kind) is Annotated:
            if is_pydantic(kind):
                break
            kind = get_args(kind)[0]
        elif hasattr(kind, "__supertype__"):  # NewType
            kind = kind.__supertype__
        elif type(kind).__name__ == "TypeAliasType":  # `type City = str`
            kind = _value_of(kind)
        else:
            break
    if get_origin(kind) in (Union, UnionType):
        for each in get_args(kind):
            yield from union_members(each)
    else:
        yield kind


@contextmanager
def evaluating(kind: Any) -> Iterator[None]:
    """Turn a NameError into advice while Python evaluates a lazy annotation.

    Python evaluates the fields of a class and the value of an alias when they are first needed.
    """
    try:
        yield
    except NameError as failure:
        raise error(
            "INVALID_REQUEST", reason=f"cannot read a type in {kind}: {failure}; {IMPORT_ADVICE}"
        ) from None


def _value_of(alias: Any) -> Any:
    with evaluating(alias):
        return alias.__value__


def is_pydantic(kind: Any) -> bool:
    """Return whether a type is or contains one that only pydantic can validate."""
    if kind is File:
        return False
    if hasattr(kind, "__get_pydantic_core_schema__") or hasattr(kind, "__pydantic_validator__"):
        return True
    if type(kind).__name__ == "TypeAliasType":
        return is_pydantic(_value_of(kind))
    if hasattr(kind, "__supertype__"):
        return is_pydantic(kind.__supertype__)
    metadata = getattr(kind, "__metadata__", ())
    packages = (type(each).__module__.partition(".")[0] for each in metadata)
    if any(package in ("pydantic", "annotated_types") for package in packages):
        return True
    return any(map(is_pydantic, get_args(kind)))

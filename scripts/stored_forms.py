"""Lists the forms of stored data, each below the first release that stores it (docs/design/deployment.md#data-formats).

    python -m scripts.stored_forms      add the new forms to tests/tidy/stored_forms.txt (`make docs` does this too)

A form is a table, a kind of key or row, a field of a record, a header of the broker, or a field in the data of the meta service.
An earlier release would misread a new form, so the feature level, which marks the data, must be higher than in that release.
Lines are only added, because old data keeps its forms. If you only rename something, rename its lines too.
"""

import ast
import importlib
import re
import struct
import sys
import typing
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from meta_service.api.v1 import raft_pb2
from mq9 import __version__
from mq9.common.config.features import FEATURE_LEVEL

ROOT: Final = Path(__file__).parents[1]
FILE: Final = ROOT / "tests" / "tidy" / "stored_forms.txt"
_TITLE: Final = re.compile(r"^\[release (\S+), level (\d+)\]\n", re.MULTILINE)
# The source of a module that reads or writes rows. Most modules with msgpack do; the others send it to other brokers.
_STORES: Final = re.compile(
    r"\b(with_checksum|verified_payload)\(|\bTable\.[A-Z]|\bmsgpack\b|^from meta_service\.disk ",
    re.MULTILINE,
)
_AS_JSON: Final = {  # records that other modules store as text
    "broker_node.protocols.jetstream.streams.config": "StreamConfig",
    "broker_node.protocols.jetstream.consumers.consumer_config": "ConsumerConfig",
}
_KEY_FUNCTION: Final = re.compile(r"(^|_)key$")
_KEY_CONSTANT: Final = re.compile(r"_(KEY|PREFIX)$")
# A constant of one byte counts as a part of a key, except for these, which no row contains.
_NOT_STORED: Final = frozenset({"retained._AFTER_ALL"})
_HEADER: Final = re.compile(r'b"(mq9-[a-z-]+)')


class Release(NamedTuple):
    """A section of the file."""

    version: str
    level: int
    forms: frozenset[str]


class Unmarked(Exception):
    """An earlier release would open data with new forms."""


# --- The forms in the code --------------------------------------------------------------------------------------------


def forms() -> set[str]:
    """All forms of the present code. Some of them are only sent between brokers, which needs the same level."""
    found = set(_fields_of_meta(raft_pb2.MetaCommand.DESCRIPTOR, raft_pb2.Remembered.DESCRIPTOR))
    for name, record in _AS_JSON.items():
        found.update(_type_forms(getattr(importlib.import_module(name), record)))
    for path in (*ROOT.glob("broker_node/**/*.py"), *ROOT.glob("meta_service/*.py")):
        source = path.read_text()
        if path.parent.name == "storage" or _STORES.search(source):
            module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
            found.update(forms_in(source, vars(module)))
    for path in ROOT.glob("mq9/protocol/*.py"):
        found.update(f"header {name}" for name in _HEADER.findall(path.read_text()))
    return found


def forms_in(source: str, names: dict[str, Any]) -> Iterator[str]:
    """The forms that a module defines or decodes. `names` are its global names."""
    module, tree = names["__name__"].rpartition(".")[2], ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef) and _is_key_function(node):
            yield f"key {module}.{node.name}"
        elif (
            isinstance(node, ast.keyword)
            and node.arg == "type"
            and isinstance(node.value, ast.Name)
        ):
            yield from _type_forms(names.get(node.value.id))
    for name in _defined_names(tree):
        if f"{module}.{name}" in _NOT_STORED:
            continue
        value = names.get(name)
        owner = getattr(value, "__self__", value)  # of a method such as `pack` or `decode`
        if isinstance(owner, struct.Struct):
            yield f"layout {module}.{name} {owner.format}"
        elif isinstance(owner, msgspec.msgpack.Decoder | msgspec.json.Decoder):
            yield from _type_forms(owner.type)
        elif isinstance(value, bytes) and (_KEY_CONSTANT.search(name) or len(value) == 1):
            yield f"key {module}.{name} {value!r}"
        elif isinstance(value, type) and issubclass(value, msgspec.Struct | Enum):
            yield from _type_forms(value)
    for statement in tree.body:  # kinds of rows such as `_HEAD, _ENTRY = range(2)`
        if isinstance(statement, ast.Assign) and isinstance(
            target := statement.targets[0], ast.Tuple
        ):
            kinds = [each.id for each in target.elts if isinstance(each, ast.Name)]
            yield from (
                f"kind {module}.{name} = {names[name]!r}"
                for name in kinds
                if isinstance(names[name], int | bytes)
            )


def _is_key_function(function: ast.FunctionDef) -> bool:
    returns_bytes = function.returns is not None and ast.unparse(function.returns) == "bytes"
    return returns_bytes and bool(_KEY_FUNCTION.search(function.name))


def _defined_names(tree: ast.Module) -> Iterator[str]:
    for statement in tree.body:
        if isinstance(statement, ast.ClassDef):
            yield statement.name
        elif isinstance(statement, ast.Assign | ast.AnnAssign):
            targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            yield from (each.id for each in targets if isinstance(each, ast.Name))


def _type_forms(kind: Any, outer: tuple[type, ...] = ()) -> Iterator[str]:
    """The fields and values of a type, and of the types in it."""
    if not isinstance(kind, type) or typing.get_args(kind):
        for argument in typing.get_args(kind):
            yield from _type_forms(argument, outer)
        return
    name = f"{kind.__module__.rpartition('.')[2]}.{kind.__name__}"
    if issubclass(kind, Enum):
        yield from (f"kind {name}.{member.name} = {member.value!r}" for member in kind)
    elif kind not in outer:
        hints = typing.get_type_hints(kind) if issubclass(kind, msgspec.Struct | tuple) else {}
        is_array = not issubclass(kind, msgspec.Struct) or kind.__struct_config__.array_like
        for place, field in enumerate(
            getattr(kind, "__struct_fields__", None) or getattr(kind, "_fields", ())
        ):
            yield f"field {name}.{field}" + (f" at {place}" if is_array else "")
            yield from _type_forms(hints[field], (*outer, kind))


def _fields_of_meta(*roots: Any) -> Iterator[str]:
    """The commands in the log, the rows of the state, and the messages in them."""
    state = raft_pb2.DESCRIPTOR.pool
    waiting = [
        *roots,
        *(
            state.FindMessageTypeByName(f"mq9.v1.{name}")
            for name in ("ClusterConfig", "Broker", "Slot")
        ),
    ]
    seen = set()
    while waiting:
        if (message := waiting.pop()) is None or message.name in seen:
            continue
        seen.add(message.name)
        for field in message.fields:
            yield f"meta {message.name}.{field.name} = {field.number}"
            if (kind := field.enum_type) is not None:
                yield from (
                    f"meta {kind.name}.{value.name} = {value.number}" for value in kind.values
                )
            waiting.append(field.message_type)


# --- The file ---------------------------------------------------------------------------------------------------------


def read(text: str) -> list[Release]:
    """The sections of the file, the oldest one first."""
    _, *parts = _TITLE.split(text)
    sections = zip(parts[::3], parts[1::3], parts[2::3], strict=True)
    return [
        Release(version, int(level), frozenset(filter(None, lines.splitlines())))
        for version, level, lines in sections
    ]


def write(releases: list[Release]) -> str:
    """The inverse of `read`."""
    return "\n".join(
        "".join(
            f"{line}\n"
            for line in (f"[release {each.version}, level {each.level}]", *sorted(each.forms))
        )
        for each in releases
    )


def updated(releases: list[Release], present: Release) -> list[Release]:
    """Add the forms of `present` that no section has. Raises Unmarked if an earlier release has the same level."""
    *earlier, last = releases
    new = present.forms.difference(*(each.forms for each in releases))
    if not new:
        return releases
    if present.level > last.level:
        return [*releases, present._replace(forms=new)]
    if _numbers(present.version) > _numbers(last.version) or present.level < last.level:
        lines = "\n".join(sorted(new))
        raise Unmarked(
            f"release {last.version} would open data with these forms: "
            f"raise FEATURE_LEVEL in mq9/common/config/features.py\n{lines}"
        )
    return [*earlier, last._replace(forms=last.forms | new)]


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def text() -> str:
    """The content that the file must have. Raises Unmarked."""
    return write(
        updated(read(FILE.read_text()), Release(__version__, FEATURE_LEVEL, frozenset(forms())))
    )


if __name__ == "__main__":
    try:
        FILE.write_text(text())
    except Unmarked as failure:
        sys.exit(str(failure))

"""Lists the public surface: what programs, scripts and dashboards of users refer to, one name in each line.

    python -m scripts.surface      update tests/tidy/surface.txt (`make docs` does this too)

A test compares the list with the code. A new line is an addition. A line that disappears or changes
breaks programs, and needs an upgrade step in docs/run/upgrading.md.
"""

import inspect
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Unpack, get_args, get_origin, get_type_hints

import click

import mq9
from broker_node.installed import COMMANDS
from broker_node.registry.requests import DiscoverRequest
from meta_service import settings as meta_settings
from mq9 import errors
from mq9.cli.common.parameters import ConnectionOption
from mq9.cli.root import app
from mq9.common.config import settings as broker_settings
from mq9.protocol import requests
from scripts.docs_tables import leaves, metric_families
from scripts.internal_names import internal_names

FILE: Final = Path(__file__).parents[1] / "tests" / "tidy" / "surface.txt"


def lines() -> list[str]:
    """All lines, in order."""
    parts = (
        _python(),
        _command_line(),
        _settings("mq9 server", broker_settings),
        _settings("mq9 meta", meta_settings),
        _protocol(),
    )
    return [
        *(line for part in parts for line in part),
        *(f"metric {family.name}" for family in metric_families()),
    ]


def _python() -> Iterator[str]:
    """The names of the package, and their public methods and attributes."""
    for name in sorted(mq9.__all__):
        thing = getattr(mq9, name)
        if not isinstance(thing, type):
            yield f"python mq9.{name}{_signature(thing) if callable(thing) else ''}"
            continue
        # the client creates them, and programs only catch them
        is_error = issubclass(thing, errors.Mq9Error)
        yield f"python mq9.{name}{'' if is_error or issubclass(thing, Enum) else _signature(thing)}"
        if issubclass(thing, Enum):
            yield from (f"python mq9.{name}.{member.name} = {member.value!r}" for member in thing)
        for attribute in sorted(
            set(dir(thing))
            - set(dir(object))
            - internal_names(thing)
            - {each for base in (str, int, list, Exception) for each in dir(base)}
        ):
            if not attribute.startswith("_") and not issubclass(thing, Enum):
                value = inspect.getattr_static(thing, attribute)
                yield f"python mq9.{name}.{attribute}{_signature(value) if inspect.isfunction(value) else ''}"


def _signature(thing: Any) -> str:
    """Names, order and defaults of the parameters. Options are those of their TypedDict."""
    try:
        parameters = inspect.signature(thing).parameters.values()
    except ValueError:  # a subclass of `str` without a constructor of its own
        return "(text)"
    shown = []
    for parameter in parameters:
        if parameter.name in {"self", "cls"}:
            continue
        if parameter.kind is parameter.VAR_KEYWORD:
            shown += [f"*{option}" for option in _options(parameter)]
            continue
        default = "" if parameter.default is parameter.empty else f"={_default(parameter.default)}"
        star = "*" if parameter.kind is parameter.KEYWORD_ONLY else ""
        shown.append(f"{star}{parameter.name}{default}")
    return f"({', '.join(shown)})"


def _options(parameter: inspect.Parameter) -> list[str]:
    """The keys of `**options: Unpack[SendOptions]`."""
    if get_origin(parameter.annotation) is not Unpack:
        return [parameter.name]
    return sorted(get_type_hints(get_args(parameter.annotation)[0]))


def _default(value: object) -> str:
    return "..." if callable(value) or "object at" in repr(value) else repr(value)


def _command_line() -> Iterator[str]:
    """The flags that `mq9` itself takes stand once. A command that has all of them says so."""
    shared = [_flag(each) for each in app.params if isinstance(each, ConnectionOption)]
    yield from (f"command mq9 (connection) {flag}" for flag in shared)
    for words, command in leaves(app):
        names = [
            each.name if isinstance(each, click.Argument) else _flag(each)
            for each in command.params
            if isinstance(each, click.Argument) or not _is_listed_elsewhere(words, each)
        ]
        if set(shared) <= set(names):
            names = ["(connection)", *(each for each in names if each not in shared)]
        yield from (f"command mq9 {words} {name}" for name in names)


def _is_listed_elsewhere(words: str, option: click.Parameter) -> bool:
    """The flags of the servers are their settings."""
    return words in {"server", "broker", "meta"} or option.name == "help"


def _flag(option: click.Parameter) -> str:
    return "/".join(option.opts + option.secondary_opts)


def _settings(program: str, module: ModuleType) -> Iterator[str]:
    for name, field in module.FIELDS.items():
        yield f"setting {program} {module.ENV_PREFIX}{name.upper()}={field.default!r}"


def _protocol() -> Iterator[str]:
    yield from sorted(
        "request $mq9.AI." + ".".join(token.decode() for token in subject) for subject in COMMANDS
    )
    bodies: dict[str, Any] = {
        name: each for name, each in vars(requests).items() if hasattr(each, "__struct_fields__")
    }
    for name, body in sorted({**bodies, "DiscoverRequest": DiscoverRequest}.items()):
        yield from (f"field {name}.{field}" for field in body.__struct_fields__)
    yield from (f"error {code}" for code in sorted(errors.CODES))


def main() -> None:
    """Update the file."""
    FILE.write_text("\n".join(lines()) + "\n")


if __name__ == "__main__":
    main()

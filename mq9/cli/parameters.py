"""Declares the options and arguments of a command in the signature of its function.

    count: Annotated[int, option("--count", "-n", help="Maximum number of messages.")] = 10

is the integer option `--count` or `-n` with the default 10. The type is that of the annotation: a `bool` is a
flag, and a `tuple[str, ...]` accepts several values. An option without names is named after the parameter:
`from_id` is `--from-id`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cache
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin, get_type_hints

import click
from click.core import ParameterSource

SYNONYMS: Final = (
    ("ls", "list"),
    ("rm", "remove", "delete"),
    ("info", "show", "status", "lookup"),
    ("rm-group", "remove-group"),
)


class Argument(click.Argument):
    """A positional argument with a description for `--help`."""

    section = "Arguments"

    def __init__(self, names: list[str], *, description: str, **attributes: Any) -> None:
        super().__init__(names, **attributes)
        self._description = description

    def get_help_record(self, ctx: click.Context) -> tuple[str, str]:
        return self.make_metavar(ctx), self._description


class ConnectionOption(click.Option):
    """An option that selects the server or the credentials."""

    section = "Connection"


class Command(click.Command):
    """A command whose `--help` lists arguments, own options and connection options in separate sections."""

    def invoke(self, ctx: click.Context) -> Any:
        root = ctx.find_root()
        for option in root.command.params:
            if (
                option.name not in ctx.params
                and root.get_parameter_source(option.name or "") == ParameterSource.COMMANDLINE
            ):
                raise click.UsageError(
                    f"`{ctx.command_path}` does not use {max(option.opts, key=len)}", ctx
                )
        return super().invoke(ctx)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        sections: dict[str, list[tuple[str, str]]] = {
            "Arguments": [],
            "Options": [],
            "Connection": [],
        }
        for parameter in self.get_params(ctx):
            if record := parameter.get_help_record(ctx):
                sections[getattr(parameter, "section", "Options")].append(record)
        for title, records in sections.items():
            if records:
                with formatter.section(title):
                    formatter.write_dl(records)


class Verbs(click.Group):
    """The commands of a noun. Each one also has the names of its synonyms, which `--help` does not list."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        names = (cmd_name, *(name for same in SYNONYMS if cmd_name in same for name in same))
        return next((self.commands[name] for name in names if name in self.commands), None)


class _Declaration(NamedTuple):
    kind: type[click.Argument | click.Option]
    names: tuple[str, ...]
    attributes: dict[str, Any]


def argument(description: str) -> _Declaration:
    """A positional argument."""
    return _Declaration(Argument, (), {"description": description})


def option(*names: str, **attributes: Any) -> _Declaration:
    """An option with these names and attributes of click.Option."""
    return _Declaration(click.Option, names, attributes)


def connection_option(
    *names: str,
    env: str | list[str],
    help: str,  # noqa: A002  # as in click
    **attributes: Any,
) -> _Declaration:
    """An option that also reads an environment variable."""
    attributes = {
        "envvar": env,
        "help": help,
        "show_envvar": True,
        "show_default": False,
        **attributes,
    }
    return _Declaration(ConnectionOption, names, attributes)


def empty_by_default(ctx: click.Context, parameter: click.Parameter, value: object) -> str:
    """The callback of an option whose default applies only if no other option selects the server."""
    return (
        ""
        if ctx.get_parameter_source(parameter.name or "") == ParameterSource.DEFAULT
        else str(value)
    )


@cache  # all commands share the options of their session
def click_parameters(signature: Callable[..., Any]) -> list[click.Parameter]:
    """The click parameters that the signature of a function or dataclass declares."""
    # it reads each base class in its own module
    hints = get_type_hints(signature, include_extras=True)
    return [
        _click_parameter(each.name, hints[each.name], each.default)
        for each in inspect.signature(signature).parameters.values()
        if get_origin(hints.get(each.name)) is Annotated
    ]


def connection_options(*sessions: Callable[..., Any]) -> list[click.Parameter]:
    """The connection options of these sessions; only the first one of each name."""
    found: dict[str | None, click.Parameter] = {}
    for session in sessions:
        for each in click_parameters(session):
            if isinstance(each, ConnectionOption):
                found.setdefault(each.name, each)
    return list(found.values())


def _click_parameter(name: str, annotation: Any, default: Any) -> click.Parameter:
    annotated, (kind, names, given) = get_args(annotation)
    # the X of `X | None` and of `tuple[X, ...]`
    value_type = (get_args(annotated) or (annotated,))[0]
    is_tuple, is_required = get_origin(annotated) is tuple, default is inspect.Parameter.empty
    attributes = {"type": value_type, **({} if is_required else {"default": default}), **given}
    parameter: click.Parameter
    if kind is Argument:
        parameter = Argument(
            [name], nargs=-1 if is_tuple else 1, required=is_required, **attributes
        )
    else:
        flags = names or [f"--{name.replace('_', '-')}"]
        parameter = kind(
            [name, *flags], multiple=is_tuple, is_flag=value_type is bool or None, **attributes
        )
    return parameter

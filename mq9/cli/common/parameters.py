"""Declares the options and arguments of a command in the signature of its function.

    count: Annotated[int, option("--count", "-n", help="Maximum number of messages.")] = 10

is the integer option `--count` or `-n` with the default 10. The type is that of the annotation: a
`bool` is a flag, and a `tuple[str, ...]` accepts several values. An option without names is named
after the parameter: `from_id` is `--from-id`.
"""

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
    """A command whose `--help` has sections for arguments, own options and connection options."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, unless it would ignore an option that stands before its noun."""
        root = ctx.find_root()
        for option in root.command.params:
            is_given = root.get_parameter_source(option.name or "") == ParameterSource.COMMANDLINE
            if is_given and option.name not in ctx.params:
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
    """The commands of a noun. Each also answers to its SYNONYMS, which `--help` does not list."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        synonyms = next((names for names in SYNONYMS if cmd_name in names), ())
        for name in (cmd_name, *synonyms):
            if name in self.commands:
                return self.commands[name]
        return None


class _Declaration(NamedTuple):
    """What `Annotated` says about a parameter. The signature adds its name, type and default."""

    kind: type[click.Argument | click.Option]
    names: tuple[str, ...]
    attributes: dict[str, Any]


def argument(description: str) -> _Declaration:
    """Declare a positional argument."""
    return _Declaration(Argument, (), {"description": description})


def option(*names: str, **attributes: Any) -> _Declaration:
    """Declare an option with these names, and these attributes of click.Option."""
    return _Declaration(click.Option, names, attributes)


def connection_option(
    *names: str,
    env: str | list[str],
    help: str,  # noqa: A002  # as in click
    **attributes: Any,
) -> _Declaration:
    """Declare an option of the section Connection, which also reads an environment variable."""
    attributes = {
        "envvar": env,
        "help": help,
        "show_envvar": True,
        "show_default": False,
        **attributes,
    }
    return _Declaration(ConnectionOption, names, attributes)


def empty_by_default(ctx: click.Context, parameter: click.Parameter, value: object) -> str:
    """Return the value of an option, or an empty text if it has only its default.

    This is the callback of an option whose default applies only if no other one selects the server.
    """
    is_default = ctx.get_parameter_source(parameter.name or "") == ParameterSource.DEFAULT
    return "" if is_default else str(value)


@cache  # all commands share the options of their session
def click_parameters(signature: Callable[..., Any]) -> list[click.Parameter]:
    """Return the click parameters that the signature of a function or dataclass declares."""
    # `get_type_hints` resolves the annotations of each base class in its own module.
    hints = get_type_hints(signature, include_extras=True)
    return [
        _click_parameter(each.name, hints[each.name], each.default)
        for each in inspect.signature(signature).parameters.values()
        if get_origin(hints.get(each.name)) is Annotated
    ]


def connection_options(*sessions: Callable[..., Any]) -> list[click.Parameter]:
    """Return the connection options of these sessions, only the first one of each name."""
    found: dict[str | None, click.Parameter] = {}
    for session in sessions:
        for each in click_parameters(session):
            if isinstance(each, ConnectionOption):
                found.setdefault(each.name, each)
    return list(found.values())


def _click_parameter(name: str, annotation: Any, default: Any) -> click.Parameter:
    annotated, declaration = get_args(annotation)
    # The type of a value is the X of `X`, of `X | None` and of `tuple[X, ...]`.
    type_arguments = get_args(annotated)
    value_type = type_arguments[0] if type_arguments else annotated
    is_tuple = get_origin(annotated) is tuple
    is_required = default is inspect.Parameter.empty

    attributes: dict[str, Any] = {"type": value_type}
    if not is_required:
        attributes["default"] = default
    attributes |= declaration.attributes
    if declaration.kind is Argument:
        return Argument([name], nargs=-1 if is_tuple else 1, required=is_required, **attributes)

    option_class: type[click.Option] = declaration.kind
    flags = declaration.names or [f"--{name.replace('_', '-')}"]
    is_flag = True if value_type is bool else None  # With None, click decides.
    return option_class([name, *flags], multiple=is_tuple, is_flag=is_flag, **attributes)

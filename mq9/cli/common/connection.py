"""Finds the values of the connection options of a command, and stores named contexts.

The first of these that has a value counts:

1. the option after the command, and then before it: `mq9 --server URL mailbox ls`
2. the context that `--context` or MQ9_CONTEXT names
3. the environment variable of the option
4. the context that `mq9 context use` selected, unless another server is given, which must not get
   the credentials of this context
5. the default
"""

import json
import os
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from mq9.cli.common import nats_contexts
from mq9.cli.common.parameters import ConnectionOption
from mq9.cli.common.secrets import MOVED_VARIABLE
from mq9.common.files.text_files import decode_text, is_copy_of_file, read_bytes
from mq9.errors import error

# The options that select a server.
TARGETS: Final = frozenset({"server", "meta", "monitor", "data_dir"})


def context_option() -> click.Option:
    """Return the option --context."""
    return ConnectionOption(
        ["context_name", "--context"],
        envvar="MQ9_CONTEXT",
        show_envvar=True,
        metavar="NAME",
        help="Saved connection options, see `mq9 context`.",
    )


def connection_values(options: Sequence[click.Parameter], values: dict[str, Any]) -> dict[str, Any]:
    """Return the values that count for `options`, in the order that the module describes.

    `values` has the parameters of the running command. It loses `options` and --context.
    """
    command = click.get_current_context()
    root = command.find_root()
    context_name = values.pop("context_name") or root.params.get("context_name")
    found = {each.name: values.pop(each.name) for each in options if each.name}

    flags = {each.name for each in options if _is_on_command_line(command, each)}
    for name in found.keys() - flags:
        if root.get_parameter_source(name) == ParameterSource.COMMANDLINE:
            found[name] = root.params[name]
            flags.add(name)

    # The context does not change the options in `fixed`.
    if context_name:
        fixed = flags
        saved = read_contexts().named(context_name)
    else:
        from_environment = {
            name
            for name in found
            if command.get_parameter_source(name) == ParameterSource.ENVIRONMENT
        }
        fixed = flags | from_environment
        is_server_given = bool(fixed & TARGETS)
        saved = {} if is_server_given else read_contexts().current_values()
    found |= {name: value for name, value in saved.items() if name in found and name not in fixed}
    _clear_overruled_secrets(found, flags, fixed)
    return found


def _clear_overruled_secrets(
    found: dict[str, Any], flags: AbstractSet[str | None], fixed: AbstractSet[str | None]
) -> None:
    """Clear the token or password if its file shall count instead.

    A secret overrules its file, unless the file has a stronger source, or the secret is only a copy
    of the file in the environment.
    """
    from_environment = fixed - flags
    for secret in ("token", "password"):
        file = f"{secret}_file"
        may_be_copy = found.get(file) and secret in from_environment
        if may_be_copy and is_copy_of_file(f"MQ9_{secret.upper()}", found[secret], os.environ):
            found[secret] = ""
        is_file_stronger = any(file in names and secret not in names for names in (flags, fixed))
        if is_file_stronger:
            found[secret] = ""


def _is_on_command_line(command: click.Context, option: click.Parameter) -> bool:
    """Return whether the user typed an option, even if `secrets.py` moved it to the environment."""
    source = command.get_parameter_source(option.name or "")
    if source != ParameterSource.ENVIRONMENT:
        return source == ParameterSource.COMMANDLINE
    variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
    moved_variables = os.environ.get(MOVED_VARIABLE, "").split(",")
    return any(variable in moved_variables for variable in variables)


class Contexts:
    """The saved contexts. Only its owner can read their JSON file, which may contain passwords."""

    def __init__(self, path: Path, saved: dict[str, dict[str, Any]], current: str) -> None:
        self.path = path
        self.saved = saved  # the options of each context, by its name
        self.current = current  # the name of the selected context, or empty

    def named(self, name: str) -> dict[str, Any]:
        """Return the options of a saved context, or else of a context of the NATS command line.

        Raises INVALID_REQUEST if neither exists.
        """
        if name in self.saved:
            return self.saved[name]
        nats_names = nats_contexts.names()
        if name in nats_names:
            return nats_contexts.read(name)
        known = ", ".join((*self.saved, *nats_names)) or "none"
        raise error(
            "INVALID_REQUEST", reason=f"there is no context {name}; saved contexts: {known}"
        )

    def current_values(self) -> dict[str, Any]:
        """Return the options of the selected context, if there is one."""
        return self.named(self.current) if self.current else {}

    def write(self) -> None:
        """Replace the file atomically."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        draft = self.path.with_suffix(".new")
        draft.unlink(missing_ok=True)
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            json.dump({"current": self.current, "contexts": self.saved}, file, indent=2)
        draft.replace(self.path)


def read_contexts() -> Contexts:
    """Read the saved contexts. Raises INVALID_REQUEST if the file is corrupt."""
    config_home = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    path = config_home / "mq9" / "contexts.json"
    try:
        content = json.loads(decode_text(read_bytes(path)))
        saved = {name: dict(options) for name, options in content["contexts"].items()}
        return Contexts(path, saved, str(content["current"]))
    except FileNotFoundError:
        return Contexts(path, {}, "")
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError) as failure:
        raise error(
            "INVALID_REQUEST", reason=f"cannot read the saved contexts in {path}: {failure!r}"
        ) from failure

"""The second half of `mq9-entrypoint`: completes the environment, and runs `mq9`.

It adds the data directory (container_volumes.py) and the generated token (container_token.py).
`docker exec` does not inherit the environment of the server, so each command finds both again, by
the same rules.
"""

import os
import secrets
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from broker_node.cli.servers import container_token
from broker_node.cli.servers.container_volumes import (
    IMAGE_VALUES,
    VARIABLES,
    Volumes,
    check_writable,
    has_data,
    read_mounts,
)
from mq9.cli.common import output
from mq9.common.config import settings as broker_settings
from mq9.common.files.backups import check_no_backup, check_no_restore
from mq9.common.files.text_files import mark_of_copy
from mq9.common.process.service_links import remove_service_links
from mq9.errors import Mq9Error, error

_ROLES: Final = {"server": "broker", "broker": "broker", "meta": "meta"}  # By command.
# The first argument of these commands is an existing data directory.
_READERS: Final = ("backup", "verify", "repair", "trim")


def main(arguments: list[str]) -> None:
    """Replace this process by `mq9`. Exit with 1 if the volumes are not usable."""
    remove_service_links()
    volumes = Volumes(read_mounts())
    command = arguments[0] if arguments else ""
    try:
        if command == "token":
            _print_token(volumes)
            return
        if command in _ROLES:
            _prepare_server(volumes, arguments)
        else:
            _prepare_command(volumes, arguments)
    except Mq9Error as failure:
        sys.exit(f"mq9-entrypoint: {failure.text.removeprefix('invalid request: ')}")
    except OSError as failure:
        sys.exit(
            f"mq9-entrypoint: {failure}. The user of the container must own the data: see `chown` and `--user`"
        )
    os.execvp("mq9", ["mq9", *arguments])  # noqa: S606, S607  # the program of the image


# --- Servers --------------------------------------------------------------------------------------


def _prepare_server(volumes: Volumes, arguments: list[str]) -> None:
    """Choose and check the data directory of a server, and give it a token if it needs one."""
    command = arguments[0]
    role = _ROLES[command]
    given = _given_settings(arguments)
    if given is None:
        return  # mq9 prints the help, or the error.
    is_automatic = given.get("data_dir") == IMAGE_VALUES[role]
    if is_automatic:
        given["data_dir"] = os.environ[VARIABLES[role]] = str(volumes.directory(role))
    settings = _valid_settings(role, given)
    needs_token = settings is None and command == "server"
    if needs_token:
        settings = _settings_with_token(given)
    if settings is None:
        return

    directory = Path(settings.data_dir)
    stores_data = role == "meta" or (settings.storage != "memory" and settings.weight)
    if needs_token or stores_data:
        check_no_backup(directory)
        check_no_restore(directory)
        check_writable(directory)
        if is_automatic and (warning := volumes.warning(role, directory)):
            output.note(f"mq9-entrypoint: warning: {warning}")
    if needs_token:
        os.environ["MQ9_TOKEN"] = container_token.read_or_create(directory)
        output.note(
            "mq9-entrypoint: no credentials are set, so clients need a generated token. "
            "To print it: docker exec CONTAINER mq9-entrypoint token\n"
            "mq9-entrypoint: set MQ9_TOKEN to choose the token, or MQ9_OPEN=true to let everybody connect"
        )
    elif role == "broker":
        container_token.set_aside(directory)


def _settings_with_token(given: dict[str, Any]) -> Any:
    """Return the settings of a server if a generated token is all that they lack, or else None.

    Only the settings know what counts as credentials, so this tries them with a token.
    """
    trial = secrets.token_hex()
    settings = _valid_settings("broker", given | {"token": trial})
    if settings is None:
        # Then mq9 reports the other fault, and not the credentials.
        os.environ.setdefault("MQ9_TOKEN", trial)
        return None
    if settings.user:
        return None  # The password was forgotten.
    if settings.node_id:
        return None  # The brokers of a cluster would have different tokens.
    return settings


def _given_settings(arguments: list[str]) -> dict[str, Any] | None:
    """Return the values of a server's flags and variables, with `config`.

    None means that the server will not start.
    """
    import click  # noqa: PLC0415  # as the next one: other commands do not need it

    from broker_node.cli.servers.server import app  # noqa: PLC0415

    command = app.commands[arguments[0]]
    try:
        context = command.make_context(arguments[0], arguments[1:], help_option_names=[])
    except click.UsageError:
        return None
    default = click.core.ParameterSource.DEFAULT
    return {
        name: value
        for name, value in context.params.items()
        if context.get_parameter_source(name) != default
    }


def _valid_settings(role: str, given: dict[str, Any]) -> Any:
    """The settings of a broker or a meta node; None if mq9 rejects them."""
    # Other commands do not need this module.
    from meta_service import settings as meta_settings  # noqa: PLC0415

    flags = {name: value for name, value in given.items() if name != "config"}
    module = meta_settings if role == "meta" else broker_settings
    try:
        return module.resolve(flags, {}, given.get("config", ""))
    except Mq9Error:
        return None


# --- Other commands -------------------------------------------------------------------------------


def _prepare_command(volumes: Volumes, arguments: list[str]) -> None:
    """Give a command the data directory and the token of the server. May change `arguments`."""
    # The first half leaves a secret beside its file only if it has copied it from there.
    for name in ("MQ9_TOKEN", "MQ9_PASSWORD"):
        if name in os.environ and f"{name}_FILE" in os.environ:
            os.environ.update(mark_of_copy(name, os.environ[name]))
    if len(arguments) > 1 and arguments[0] in _READERS:
        arguments[1] = _named_directory(volumes, arguments[1])
    # A command that needs the data or the token fails by itself. The others must work: they can be
    # the remedy.
    with suppress(Mq9Error, OSError):
        directory = _directory_in_use(volumes, "broker")
        if directory is None:
            return
        os.environ[VARIABLES["broker"]] = str(directory)
        token = container_token.read(directory)
        if token and container_token.is_for_own_server(arguments, os.environ):
            os.environ["MQ9_TOKEN"] = token


def _named_directory(volumes: Volumes, name: str) -> str:
    """Resolve `/data`, or a default directory without data, to the data directory in use."""
    path = Path(name)
    for role in VARIABLES:
        is_unused_default = path == volumes.default / role and not has_data(
            path, if_unreadable=True
        )
        if path != volumes.data and not is_unused_default:
            continue
        directory = _directory_in_use(volumes, role)
        if directory is None or not directory.is_relative_to(volumes.data):
            continue
        if has_data(directory, if_unreadable=True):
            return str(directory)
    return name


def _directory_in_use(volumes: Volumes, role: str) -> Path | None:
    """Return the data directory that the server of this container has, or would get."""
    value = os.environ.get(VARIABLES[role])
    if not value:
        return None  # This is not the image.
    if flags := container_token.flag_values(_server_arguments(role), "--data-dir"):
        return Path(flags[-1])
    if value == IMAGE_VALUES[role]:
        return volumes.directory(role)
    return Path(value)


def _server_arguments(role: str) -> Sequence[str]:
    """The arguments of the first process of the container, if it has this role."""
    try:
        words = os.fsdecode(Path("/proc/1/cmdline").read_bytes()).split("\0")
    except OSError:
        return ()
    its_role = next((_ROLES[word] for word in words if word in _ROLES), "")
    return words if its_role == role else ()


def _print_token(volumes: Volumes) -> None:
    directory = _directory_in_use(volumes, "broker")
    generated = container_token.read(directory) if directory else ""
    token = generated or os.environ.get("MQ9_TOKEN")
    if not token:
        reason = "there is no generated token: `server` generates it when it starts without credentials and without MQ9_OPEN"
        raise error("INVALID_REQUEST", reason=reason)
    output.line(token)


if __name__ == "__main__":
    main(sys.argv[1:])

"""Removes passwords, tokens and task ids from the process list.

Every user of a machine can read the arguments of every process. So a command with a secret in its
arguments starts itself again with the secret in the environment, which only its owner can read. The
secret is visible until Python reaches this code.

Windows cannot replace a process: its `exec` starts another one, and exits with 0 at once. There the
secret moves to the environment of the same process, and stays in its command line.
"""

import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Final

# Flags whose values are secrets, with the environment variables that replace them.
VARIABLES: Final = {
    "--password": "MQ9_PASSWORD",
    "--password-alternate": "MQ9_PASSWORD_ALTERNATE",
    "--token": "MQ9_TOKEN",
    "--token-alternate": "MQ9_TOKEN_ALTERNATE",
    "--oauth-client-secret": "MQ9_OAUTH_CLIENT_SECRET",
    "--embedding-key": "MQ9_EMBEDDING_KEY",
    "--cluster-token": "MQ9_CLUSTER_TOKEN",
    "--cluster-token-alternate": "MQ9_CLUSTER_TOKEN_ALTERNATE",
    "--peer-key": "MQ9_PEER_KEY",
}
# The same for `mq9 meta`.
META_VARIABLES: Final = {
    "--token": "MQ9_META_TOKEN",
    "--token-alternate": "MQ9_META_TOKEN_ALTERNATE",
    "--secret": "MQ9_META_SECRET",
    "--secret-alternate": "MQ9_META_SECRET_ALTERNATE",
}
URL_FLAGS: Final = ("--server", "-s")
URL_VARIABLE: Final = "MQ9_URL"
# It names the variables that were flags, which take precedence over other variables.
MOVED_VARIABLE: Final = "MQ9_MOVED_FLAGS"
# With the position of an argument, it names the variable that has the complete argument.
_ARGUMENT_VARIABLE: Final = "MQ9_MOVED_ARGUMENT_"
# An owner token, and what a task id has beyond its reference. This module does without the
# protocol's constants, whose import would slow down every command.
_OWNER_TOKEN: Final = re.compile(r"(?<=\w~)[\w-]{22,}")
_REST_OF_TASK_ID: Final = re.compile(r"(?<=/[0-9a-z]{8})[0-9a-z]{18}(?![\w/-])")


def split_secrets(arguments: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """The arguments without secrets, and the environment variables that replace the secrets.

    A server URL is a secret if it contains a user. Words after `--` are not options.
    """
    variables = META_VARIABLES if arguments[:1] == ["meta"] else VARIABLES
    kept: list[str] = []
    secrets: dict[str, str] = {}
    rest = iter(arguments)
    for argument in rest:
        if argument == "--":
            kept += [argument, *rest]
            break
        flag, has_value, value = argument.partition("=")
        if flag not in variables and flag not in URL_FLAGS:
            kept.append(argument)
            continue
        if not has_value:
            following = next(rest, None)
            if following is None:
                kept.append(argument)  # the parser reports the missing value
                break
            value = following
        if flag in variables:
            secrets[variables[flag]] = value
        elif "@" in value:
            secrets[URL_VARIABLE] = value
        else:
            kept += [argument] if has_value else [argument, value]
    return kept, secrets


def _hidden(argument: str) -> str:
    return _REST_OF_TASK_ID.sub("", _OWNER_TOKEN.sub("(hidden)", argument))


def hide_arguments(arguments: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """The arguments without owner tokens and task ids, and the variables that restore them."""
    shown = [_hidden(each) for each in arguments]
    changed = (index for index, each in enumerate(arguments) if each != shown[index])
    return shown, {f"{_ARGUMENT_VARIABLE}{index}": arguments[index] for index in changed}


def restored_arguments(arguments: Sequence[str], environment: Mapping[str, str]) -> list[str]:
    """Undo `hide_arguments`. A variable that was made for another argument has no effect."""
    restored = []
    for index, shown in enumerate(arguments):
        complete = environment.get(f"{_ARGUMENT_VARIABLE}{index}", shown)
        restored.append(complete if _hidden(complete) == shown else shown)
    return restored


def restart_without_secrets(arguments: Sequence[str]) -> None:
    """If `arguments` contain secrets, replace this process by one that has them as variables.

    In that process, this puts the owner tokens and task ids back into `sys.argv`.
    """
    kept, secrets = split_secrets(arguments)
    if secrets:
        os.environ.update({**secrets, MOVED_VARIABLE: ",".join(secrets)})
    # A program that sets `sys.argv` and calls `main` has other arguments in the process list.
    interpreter = sys.orig_argv[: len(sys.orig_argv) - len(arguments)]
    are_visible = bool(interpreter) and [*interpreter, *arguments] == sys.orig_argv
    if os.name == "nt" or not are_visible:
        sys.argv[1:] = kept
        return
    shown, hidden = hide_arguments(kept)
    # Another program that calls `main` would repeat its work, and lose the input that it has read.
    is_own_program = os.path.basename(interpreter[-1]).startswith("mq9")  # noqa: PTH119  # no import
    if not (secrets or (hidden and is_own_program)):
        sys.argv[1:] = restored_arguments(arguments, os.environ)
        return
    os.environ.update(hidden)
    os.execv(sys.executable, [*interpreter, *shown])  # noqa: S606  # this program, same arguments

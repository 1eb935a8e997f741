"""Removes passwords and tokens from the process list.

Every user of a machine can read the arguments of every process. So a command with a secret in its
arguments starts itself again with the secret in the environment, which only its owner can read. The
secret is visible until Python reaches this code.

Windows cannot replace a process: its `exec` starts another one, and exits with 0 at once. There the
secret moves to the environment of the same process, and stays in its command line.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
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


def restart_without_secrets(arguments: Sequence[str]) -> None:
    """If `arguments` contain secrets, replace this process by one that has them as variables."""
    kept, secrets = split_secrets(arguments)
    if not secrets:
        return
    os.environ.update({**secrets, MOVED_VARIABLE: ",".join(secrets)})
    if os.name == "nt":
        sys.argv[1:] = kept
        return
    interpreter = sys.orig_argv[: len(sys.orig_argv) - len(arguments)]
    os.execv(sys.executable, [*interpreter, *kept])  # noqa: S606  # this program, same arguments

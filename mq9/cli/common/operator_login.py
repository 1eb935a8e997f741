"""Logs a command without credentials in as the operator of a broker on this machine.

The command sends a proof for one connection, and never the key. A command that is in no list
below does not use it. Workers and gateways must stay out, because they act for other people.
"""

import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from mq9.access import operator_key
from mq9.client.requests.agent_key import VARIABLE
from mq9.client.transport.credentials import LinkToken
from mq9.errors import Mq9Error

# An entry is a command, or a noun for all its commands that have no entry of their own.
# These inspect or repair what exists.
_ALWAYS: Final = frozenset((
    "audit", "dlq", "mailbox", "mqtt", "query", "schedule", "task", "webhook",
    "agent show",
))  # fmt: skip
# What these do depends on the user: it owns their idempotency ids, mailboxes and agents, and its
# grants select what a pattern consumes. So they stay anonymous where a broker permits that.
_IF_REQUIRED: Final = frozenset((
    "ack", "bucket", "delayed", "fetch", "grant", "peers", "policy", "send", "stream", "tenant",
    "user", "watch", "mailbox create", "mailbox import", "schedule set", "webhook set",
    "task answer", "task signal", "task submit", "task submit-many",
    "agent discover", "agent exclude", "agent import", "agent load", "agent ls", "agent register",
    "agent report", "agent restore", "agent revoke", "agent route", "agent unregister",
    "agent watch",
))  # fmt: skip
# In a script, these stay anonymous too. With the key, a loop over names would also reach private
# mailboxes, and an empty variable in place of an address would select all.
_DELETING: Final = frozenset((
    "delete", "mailbox purge", "mailbox rm", "mailbox rm-group", "schedule rm", "task rm",
    "webhook rm",
))  # fmt: skip
# A caller follows its task with these, for which the id is enough. An agent key that the user has
# given says who that caller is, and the operator key would show it the exceptions of other agents.
_FOLLOWING: Final = frozenset((
    "task show", "task stream", "task watch",
    "task group questions", "task group status", "task group wait",
))  # fmt: skip


def token_for_command() -> LinkToken | None:
    """Return the token of the running command, or None if it does not use the operator key."""
    words = _command_words()
    entries = _ALWAYS | _IF_REQUIRED | _DELETING
    command_then_noun = (" ".join(words), *words[:1])
    entry = next((each for each in command_then_noun if each in entries), None)
    if entry is None:
        return None
    roots = (Path(os.environ.get("MQ9_DATA_DIR") or "mq9-data"), Path("mq9-cluster"))
    is_always = entry in _ALWAYS or (entry in _DELETING and _is_interactive())
    is_caller = " ".join(words) in _FOLLOWING and _has_given_agent_key()
    return operator_token(roots, only_if_required=is_caller or not is_always)


def _has_given_agent_key() -> bool:
    """Return whether the user has named an agent key. Its file alone says nothing: all have one."""
    has_variable = bool(os.environ.get(VARIABLE, "").strip())
    return has_variable or bool(click.get_current_context().params.get("agent"))


def _is_interactive() -> bool:
    """Return whether the command runs in a terminal, and asks its usual questions there."""
    has_terminal = all(each is not None and each.isatty() for each in (sys.stdin, sys.stdout))
    return has_terminal and not click.get_current_context().params.get("yes")


def operator_token(roots: Sequence[Path], *, only_if_required: bool = False) -> LinkToken:
    """Return a token for the brokers of this user, and for those in `roots`."""
    return LinkToken(partial(_prove, roots, only_if_required))


def _command_words() -> list[str]:
    """Return the noun of the running command, and its verb if it has one."""
    words: list[str] = []
    context = click.get_current_context(silent=True)
    while context is not None and context.parent is not None:
        words.insert(0, context.command.name or context.info_name or "")
        context = context.parent
    return words


def _prove(
    roots: Sequence[Path], only_if_required: bool, info: Mapping[str, Any], peer: tuple[str, int]
) -> str | None:
    """Return the proof for the connection to `peer`, or None if that is no broker of this user."""
    is_required = bool(info.get("auth_required"))
    if os.name != "posix" or (only_if_required and not is_required):
        return None
    from mq9.access.local_servers import directory_of  # noqa: PLC0415  # needs a Unix system

    data_dir = directory_of(str(info.get("server_id", "")), roots)
    if data_dir is None:
        return None
    # On a protected broker, a deleted key stays revoked until somebody asks for a new one.
    if is_required and not (data_dir / operator_key.FILE).exists():
        return None
    try:
        key = operator_key.read_or_create(data_dir)
    except OSError, Mq9Error:
        return None
    binding = operator_key.Binding(info["server_id"], str(info.get("client_id")), *peer)
    return operator_key.proof_of(key.encode(), binding)

"""Tenants in the access document: a name, which is a prefix, and ordinary lines for a user group. Decision 0089 has the reasons.

tenant acme
user acme groups=tenant:acme key=...
group:tenant:acme may send, receive, manage, publish, subscribe acme.>
"""

from __future__ import annotations

import re
from typing import Final

from mq9.access.lines import read_line
from mq9.errors import error

GROUP_PREFIX: Final = "tenant:"
INBOXES: Final = "_INBOX_TENANT."  # not under `_INBOX.`, which each client may name without a grant

_NAME: Final = "[a-z0-9]{1,32}"  # without `.` and `_`, so that no prefix contains another
is_tenant_name: Final = re.compile(_NAME).fullmatch
tenant_of_inbox: Final = re.compile(rf"{re.escape(INBOXES)}({_NAME})\.[^*>]".encode()).match


def check_name(name: str) -> str:
    """Return the name if a tenant can have it; else raise INVALID_REQUEST."""
    if not is_tenant_name(name):
        raise error("INVALID_REQUEST", reason=f"the name of a tenant has 1 to 32 of a-z and 0-9, and {name!r} has not")
    return name


def inbox_prefix(name: str) -> str:
    """What begins the reply subjects of a tenant. Raises INVALID_REQUEST."""
    return INBOXES + check_name(name)


def tenant_in(line: str) -> str:
    """The tenant that a line of the document declares; empty for other lines. A user can have the name `tenant` too."""
    read = read_line(line)
    name = " ".join(read.words[1:])
    return name if read.kind == "tenant" and is_tenant_name(name) else ""


def stream_prefixes(name: str) -> tuple[str, ...]:
    """What begins the names of the streams of a tenant, and of those behind its buckets and object stores."""
    return f"{name}_", f"KV_{name}_", f"OBJ_{name}_"


def grants_of(name: str, effect: str = "may") -> list[str]:
    """The grants that a new tenant gets."""
    rights = (
        f"send, receive, manage, publish, subscribe {name}.>",
        f"receive, manage $agents.{name}.>",
        *(f"receive, manage $js.{prefix}*" for prefix in stream_prefixes(name)),
        *(f"publish, subscribe {start}.>" for start in (inbox_prefix(name), f"$KV.{name}_*", f"$O.{name}_*")),
    )
    return [f"group:{GROUP_PREFIX}{name} {effect} {right}" for right in rights]


def with_prefix(prefix: str, text: str) -> str:
    """The full form of an address or a name. An empty text stays empty."""
    return text if not text or text.startswith(prefix) else prefix + text


def without_prefix(prefix: str, text: str) -> str:
    """The shortest text that has this full form."""
    short = text.removeprefix(prefix)
    return short if with_prefix(prefix, short) == text else text

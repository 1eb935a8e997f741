"""Tenants in the access document: a name, which is a prefix, and ordinary lines for a user group.

tenant acme prefix=always
user acme groups=tenant:acme key=...
group:tenant:acme may send, receive, manage, publish, subscribe acme.>
See docs/design/access.md#tenants.
"""

import re
from collections.abc import Container
from typing import Final, NamedTuple

from mq9.access.lines import read_line
from mq9.errors import error
from mq9.protocol.agent_names import address_of, clean_name, dead_letter_address

GROUP_PREFIX: Final = "tenant:"
# of the account that pays for the mailboxes that other users create in a tenant
ACCOUNT_PREFIX: Final = f"group:{GROUP_PREFIX}"
INBOXES: Final = "_INBOX_TENANT."  # not under `_INBOX.`, which each client may name without a grant
EXACT: Final = "prefix=always"  # in the line of a tenant: see `Names`

# Programs outside all tenants have mailboxes or subjects that begin with these words. The last four
# begin other lines.
RESERVED: Final = {
    "a2a": "the A2A gateway",
    "agent": "agents without Latin letters in their names",
    "agents": "the agent protocol for NATS",
    "amq": "AMQP",
    "celery": "Celery",
    "mq9": "the audit log for Kafka",
    **dict.fromkeys(("anonymous", "anyone", "limit", "user"), "access control"),
}

_NAME: Final = "[a-z0-9]{1,32}"  # without `.` and `_`, so that no prefix contains another
is_tenant_name: Final = re.compile(_NAME).fullmatch
_first_word: Final = re.compile(rf"({_NAME})\.|\$js\.(?:KV_|OBJ_)?({_NAME})_").match
tenant_of_inbox: Final = re.compile(rf"{re.escape(INBOXES)}({_NAME})\.[^*>]".encode()).match


def check_name(name: str) -> str:
    """Return the name if a tenant can have it; else raise INVALID_REQUEST."""
    if not is_tenant_name(name):
        other = re.sub("[^a-z0-9]", "", name.lower())[:32]
        advice = f"; write for example {other}" if other else ""
        raise error(
            "INVALID_REQUEST",
            reason=f"the name of a tenant has 1 to 32 of a-z and 0-9, and {name!r} has not{advice}",
        )
    return name


def check_new_name(name: str) -> str:
    """`check_name` for a tenant that does not exist yet."""
    if check_name(name) in RESERVED:
        raise error(
            "INVALID_REQUEST",
            reason=f"{name} cannot be a tenant, because mq9 uses this name for {RESERVED[name]}",
        )
    return name


def inbox_prefix(name: str) -> str:
    """What begins the reply subjects of a tenant. Raises INVALID_REQUEST."""
    return INBOXES + check_name(name)


def tenant_in(line: str) -> str:
    """The tenant that a line of the document declares; empty for other lines.

    A user can have the name `tenant` too.
    """
    read = read_line(line)
    name = " ".join(read.words[1:]).removesuffix(f" {EXACT}")
    return name if read.kind == "tenant" and is_tenant_name(name) else ""


def names_in(words: list[str]) -> Names:
    """Read the words of a `tenant` line. Raises INVALID_REQUEST."""
    name, *options = words[1:] or [""]
    if options not in ([], [EXACT]):
        raise error("INVALID_REQUEST", reason=f"write tenant NAME, or tenant NAME {EXACT}")
    return Names(f"{check_new_name(name) if options else check_name(name)}.", bool(options))


def first_word(address: str) -> str:
    """The only tenant that could have this mailbox, stream or agent; empty if none could."""
    found = _first_word(address)
    return (found[1] or found[2]) if found else ""


def tenant_with_mail_of(agent: str) -> str:
    """Return the name of a tenant that would own the agent's mail but not the agent, if any.

    The mail is the agent's mailbox or its dead letters. Without such a name, the result is empty.

    The address of `billing-desk` begins with `billing.`, and the dead letters of `billing` are in
    `billing.dead`.
    """
    name = first_word(dead_letter_address(address_of(agent)))
    return "" if name == first_word(clean_name(agent)) else name


def check_agent(agent: str, tenants: Container[str]) -> None:
    """Raise FORBIDDEN if one of the tenants would get the mail of this agent."""
    if (tenant := tenant_with_mail_of(agent)) in tenants:
        reason = f"the tenant {tenant} could read the mail of the agent {agent!r}: choose a name that begins with another word"
        raise error("FORBIDDEN", reason=reason)


def stream_prefixes(name: str) -> tuple[str, ...]:
    """The prefixes of a tenant's streams, also of those behind buckets and object stores."""
    return f"{name}_", f"KV_{name}_", f"OBJ_{name}_"


def grants_of(name: str, effect: str = "may") -> list[str]:
    """The grants that a new tenant gets."""
    rights = (
        f"send, receive, manage, publish, subscribe {name}.>",
        f"receive, manage $agents.{name}.>",
        *(f"receive, manage $js.{prefix}*" for prefix in stream_prefixes(name)),
        *(
            f"publish, subscribe {start}.>"
            for start in (inbox_prefix(name), f"$KV.{name}_*", f"$O.{name}_*")
        ),
    )
    return [f"group:{GROUP_PREFIX}{name} {effect} {right}" for right in rights]


class Names(NamedTuple):
    """Maps the names that the programs of a tenant use to full names, and back.

    Without a prefix, it changes nothing.
    """

    prefix: str = ""
    # the mapping is one to one. Otherwise a name that begins with the prefix is a full name already
    is_exact: bool = False

    @property
    def tenant(self) -> str:
        return self.prefix[:-1]

    def full(self, text: str) -> str:
        """The full form of an address or a name. An empty text stays empty."""
        return self.prefix + text if self.is_exact and text else with_prefix(self.prefix, text)

    def short(self, text: str) -> str:
        """The inverse of `full`. A text outside the tenant stays as it is."""
        return (
            (text.removeprefix(self.prefix) or text)
            if self.is_exact
            else without_prefix(self.prefix, text)
        )


NO_TENANT: Final = Names()


def with_prefix(prefix: str, text: str) -> str:
    """The text with the prefix, unless it is empty or has it."""
    return text if not text or text.startswith(prefix) else prefix + text


def without_prefix(prefix: str, text: str) -> str:
    """The shortest text that has this full form."""
    short = text.removeprefix(prefix)
    return short if with_prefix(prefix, short) == text else text

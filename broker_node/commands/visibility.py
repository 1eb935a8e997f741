"""Reads from the grants of a client which agents it may find. docs/design/access.md#visibility has the reasons."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from broker_node.access.control import ClientAccess
from broker_node.registry.visibility import PUBLIC, Patterns, Rule, Visibility
from mq9.access.principal import OPERATOR_NAME
from mq9.protocol.routing import Routing

AGENTS: Final = b"$agents"


def visibility_of(access: ClientAccess | None) -> Visibility:
    """Raises FORBIDDEN if no grant lets the client find agents."""
    if access is None:
        return PUBLIC
    names = _rule(access, "receive", AGENTS)
    if not names.may:
        raise access.forbidden("receive", AGENTS)
    return Visibility(grantees=frozenset(access.identity.principal.grantees)).within(names)


def may_find(access: ClientAccess | None, name: str) -> bool:
    """Whether the client may find the agent with this name."""
    return access is None or _rule(access, "receive", AGENTS).permits(name)


def visible_routing(access: ClientAccess | None, routing: Routing) -> Routing:
    """A recorded decision without the other candidates that this reader may not find."""
    visible = [
        each
        for each in routing.candidates
        if each.agent == routing.agent or may_find(access, each.agent)
    ]
    return replace(routing, candidates=tuple(visible))


def only_recipients(
    visibility: Visibility, access: ClientAccess | None, root: bytes = b""
) -> Visibility:
    """The visibility without the agents to which the client may not send. In grants, their addresses follow the tokens `root`."""
    return visibility if access is None else visibility.within(_rule(access, "send", root))


def _rule(access: ClientAccess, operation: str, root: bytes) -> Rule:
    may, never = [">"] if access.author.name == OPERATOR_NAME else [], []
    for line in () if may else access.lines(operation):
        if line.where == root == AGENTS:
            if line.is_never:
                return Rule(Patterns(), Patterns())
            may.append(">")
        elif pattern := _below(line.where, root).decode():
            if not line.is_never:
                may.append(pattern)
            elif line.is_for_all_messages:
                never.append(pattern)
    return Rule(Patterns.of(may), Patterns.of(never), is_for_mailboxes=root != AGENTS)


def _below(pattern: bytes, root: bytes) -> bytes:
    """The part of a pattern that follows the tokens `root`; empty if it matches nothing there."""
    if pattern.startswith(b"$") != root.startswith(b"$"):
        return b""
    for wanted in root.split(b".") if root else ():
        token, _, pattern = pattern.partition(b".")
        if token not in (wanted, b"*"):
            return token if token == b">" else b""
    return pattern

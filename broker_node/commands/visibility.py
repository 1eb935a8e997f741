"""Derives from the grants of a client which agents it may find.

docs/design/access.md#visibility has the rules and their reasons.
"""

from typing import Final

from msgspec.structs import replace

from broker_node.access.control import ClientAccess
from broker_node.access.rules.principal import OPERATOR_NAME
from broker_node.registry.visibility import PUBLIC, Patterns, Rule, Visibility
from mq9.protocol.routing import Routing

AGENTS: Final = b"$agents"


def visibility_of(access: ClientAccess | None) -> Visibility:
    """Return which agents the client may find. Raises FORBIDDEN if no grant permits any."""
    if access is None:
        return PUBLIC
    names = _rule(access, "receive", AGENTS)
    if not names.may:
        raise access.forbidden("receive", AGENTS)
    return Visibility(grantees=frozenset(access.identity.principal.grantees)).within(names)


def may_find(access: ClientAccess | None, name: str) -> bool:
    """Return whether the client may find the agent with this name."""
    return access is None or _rule(access, "receive", AGENTS).permits(name)


def visible_routing(access: ClientAccess | None, routing: Routing) -> Routing:
    """Return a recorded decision, without the other candidates that this reader may not find."""
    visible = [
        each
        for each in routing.candidates
        if each.agent == routing.agent or may_find(access, each.agent)
    ]
    return replace(routing, candidates=tuple(visible))


def only_recipients(
    visibility: Visibility, access: ClientAccess | None, root: bytes = b""
) -> Visibility:
    """Return the visibility without the agents to which the client may not send.

    In grants, the addresses of the agents follow the tokens `root`.
    """
    return visibility if access is None else visibility.within(_rule(access, "send", root))


def _rule(access: ClientAccess, operation: str, root: bytes) -> Rule:
    """Return the patterns below `root` that the client's grants permit and forbid."""
    is_for_mailboxes = root != AGENTS
    if access.author.name == OPERATOR_NAME:
        return Rule(Patterns.of([">"]), Patterns.of([]), is_for_mailboxes=is_for_mailboxes)

    may: list[str] = []
    never: list[str] = []
    for line in access.lines(operation):
        if line.where == root == AGENTS:  # `$agents` alone stands for all agents.
            if line.is_never:
                return Rule(Patterns(), Patterns())
            may.append(">")
            continue
        pattern = _below(line.where, root).decode()
        if not pattern:
            continue
        if not line.is_never:
            may.append(pattern)
        elif line.is_for_all_messages:
            never.append(pattern)
    return Rule(Patterns.of(may), Patterns.of(never), is_for_mailboxes=is_for_mailboxes)


def _below(pattern: bytes, root: bytes) -> bytes:
    """Return the part of a pattern after the tokens `root`; empty if it matches nothing there."""
    if pattern.startswith(b"$") != root.startswith(b"$"):
        return b""
    if not root:
        return pattern
    for wanted in root.split(b"."):
        token, _, pattern = pattern.partition(b".")
        if token not in (wanted, b"*"):
            return token if token == b">" else b""
    return pattern

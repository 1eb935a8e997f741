"""Finds the mailbox to which the name of an agent leads. Decision 0085 has the rules and their reasons."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.registry.agents import order_at
from broker_node.registry.clients import MailboxOwner
from broker_node.registry.registry import Registry
from mq9.access.tenants import with_prefix
from mq9.errors import Mq9Error
from mq9.protocol.agent_names import clean_name, hashed_address

if TYPE_CHECKING:
    from broker_node.commands.request import Broker

LOOK_UP: Final = b"$mq9.IN.NAME.LOOK_UP"


class Uses(msgspec.Struct, array_like=True):
    """The mailbox and the agent that have one text as address and as name. Brokers send it: append fields with defaults."""

    order: int | None = None  # grows with the time at which the mailbox was created; None: there is no mailbox
    is_implicit: bool = False  # the broker has created it, or a client after an agent had this name
    agent: str = ""  # see Definition
    registered: tuple[int, str] | None = None  # since when the agent has its address, and this address


OnUses = Callable[[Uses | Mq9Error], None]


def uses_of(text: str, mailboxes: Mailboxes, registry: Registry) -> Uses:
    """On the leader of the slot of the text, which has both the mailbox and the agent."""
    mailbox, registered = mailboxes.lookup(text.encode()), registry.mailbox_of(text)
    if mailbox is None:
        return Uses(registered=registered)
    definition = mailbox.definition
    is_implicit = definition.is_provisional or definition.is_agent_name or definition.desc == "dead letters"
    return Uses(order_at(definition.created_ms), is_implicit, definition.agent, registered)


def resolve(broker: Broker, name: str, done: Callable[[str], None], fail: Callable[[Mq9Error], None], prefix: str = "") -> None:
    """`done` gets the address; empty if there is none. A mailbox that a client has created with this address wins.

    Otherwise the oldest claim does, so that no later client can divert the mail. The hash is without the `prefix` of a tenant.
    """
    claims: list[tuple[int, str]] = []
    hashed = with_prefix(prefix, hashed_address(name.removeprefix(prefix)))

    def on_name(uses: Uses | Mq9Error) -> None:
        if isinstance(uses, Mq9Error):
            fail(uses)
        elif uses.order is not None and not uses.is_implicit:
            done(name)
        else:
            if uses.order is not None:
                claims.append((uses.order, name))
            if uses.registered is not None:
                claims.append(uses.registered)
            broker.look_up(hashed, on_hashed)

    def on_hashed(uses: Uses | Mq9Error) -> None:
        if isinstance(uses, Mq9Error):
            fail(uses)
            return
        if uses.order is not None and uses.agent in ("", clean_name(name)):
            claims.append((uses.order, hashed))
        if claims:
            broker.agents.find_mailbox_owner(name, on_reservation)
        else:
            done("")

    def on_reservation(owner: MailboxOwner | None) -> None:
        done(min(claims if owner is None else [*claims, (owner.order, name)])[1])

    broker.look_up(name, on_name)

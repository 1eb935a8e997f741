"""Finds the mailbox to which the name of an agent leads.

A name such as `support-triage` can also be an address, so several mailboxes can have a *claim* to
it. A mailbox that a client has created with exactly this address wins. Otherwise the oldest claim
does, so that no later client can divert the mail. These have a claim:

- the mailbox that the agent has registered, or that it holds while it is stopped;
- the mailbox at the hash of the name;
- a mailbox with this address that the broker has created or reserved.

docs/design/routing.md#names has the reasons.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from broker_node.access.control import AccessControl
from broker_node.base.callbacks import Done, ignore_result
from broker_node.commands.all_brokers import AllBrokers, Uses
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.registry.agents import order_at
from broker_node.registry.clients import MailboxOwner
from broker_node.registry.records import Hold
from broker_node.registry.registry import Registry
from mq9.common.base.clock import Clock
from mq9.errors import Mq9Error
from mq9.protocol.agent_names import clean_name, hashed_address

LOOK_UP: Final = b"$mq9.IN.NAME.LOOK_UP"


class Broker(Protocol):
    """What this module needs of the broker."""

    access: AccessControl
    clock: Clock
    registry: Registry

    @property
    def cluster(self) -> AllBrokers: ...


def uses_of(text: str, mailboxes: Mailboxes, registry: Registry) -> Uses:
    """Return the uses of a text. This runs on the leader of its slot, which knows all of them."""
    mailbox, registered = mailboxes.lookup(text.encode()), registry.mailbox_of(text)
    hold = registry.hold_of(text)
    held = (hold.order, hold.mailbox, hold.since_ms) if hold is not None else None
    agent = registry.table.unexpired(text)
    card = None if agent is None else (agent.mailbox, agent.absent_ms(mailboxes.clock.wall_ms()))
    exclusion = registry.exclusion_of(text)
    successor = "" if exclusion is None else exclusion.successor
    if mailbox is None:
        return Uses(registered=registered, held=held, card=card, successor=successor)
    definition = mailbox.definition
    is_implicit = (
        definition.is_provisional or definition.is_agent_name or definition.is_for_dead_letters
    )
    order = order_at(definition.created_ms)
    return Uses(order, is_implicit, definition.agent, registered, held, card, successor)


def _existed_at(mailbox: Uses, time_ms: int) -> bool:
    """Return whether the mailbox existed at that time. A later one may be another client's."""
    return mailbox.order is not None and mailbox.order <= order_at(time_ms)


def _find_held_claim(
    broker: Broker,
    name: Uses,
    done: Callable[[list[tuple[int, str]]], None],
    fail: Callable[[Mq9Error], None],
) -> None:
    """Call `done` with the claim of a stopped agent if its mailbox still exists, or with none."""
    if name.held is None:
        done([])
        return
    order, address, since_ms = name.held

    def on_mailbox(uses: Uses | Mq9Error) -> None:
        if isinstance(uses, Mq9Error):
            fail(uses)
        else:
            done([(order, address)] if _existed_at(uses, since_ms) else [])

    broker.cluster.look_up(address, on_mailbox)


def release_if_unused(broker: Broker, hold: Hold, done: Done) -> None:
    """Release the name of a stopped agent if its mailbox is gone."""

    def on_mailbox(uses: Uses | Mq9Error) -> None:
        failure = uses if isinstance(uses, Mq9Error) else None
        try:
            if isinstance(uses, Uses) and not _existed_at(uses, hold.since_ms):
                broker.registry.release(hold)
        except Mq9Error as raised:
            failure = raised.with_traceback(None)  # It would form a cycle with this frame.
        done(failure)

    broker.cluster.look_up(hold.mailbox, on_mailbox)


def release_unused_names(broker: Broker) -> None:
    """Check the held names that are due. Call this a few times a second."""
    for hold in broker.registry.held.take_due(broker.clock.wall_ms()):
        with suppress(Mq9Error):  # The name is checked again later.
            release_if_unused(broker, hold, ignore_result)


def resolve(
    broker: Broker,
    name: str,
    done: Callable[[str], None],
    fail: Callable[[Mq9Error], None],
    prefix: str = "",
) -> None:
    """Call `done` with the address to which a name leads; empty if there is none.

    The callbacks below run in their order, and collect the claims as pairs of order and address.
    The hash of a name does not include the `prefix` of its tenant.
    """
    claims: list[tuple[int, str]] = []
    hashed = broker.access.names_of(prefix[:-1]).full(hashed_address(name.removeprefix(prefix)))
    # Any user of a tenant could create a mailbox with the hash of a name outside it.
    is_in_other_tenant = broker.access.tenant_at(hashed) != broker.access.tenant_at(name)

    def on_name(uses: Uses | Mq9Error) -> None:
        if isinstance(uses, Mq9Error):
            fail(uses)
        elif uses.order is not None and not uses.is_implicit:
            done(name)
        else:
            claims.extend(uses.claims(name))
            _find_held_claim(broker, uses, on_held, fail)

    def on_held(held: list[tuple[int, str]]) -> None:
        claims.extend(held)
        broker.cluster.look_up(hashed, on_hashed)

    def on_hashed(uses: Uses | Mq9Error) -> None:
        if isinstance(uses, Mq9Error):
            fail(uses)
            return
        if uses.order is not None:
            is_of_this_agent = uses.agent == clean_name(name)
            is_unclaimed = not uses.agent and not is_in_other_tenant
            if is_of_this_agent or is_unclaimed:
                claims.append((uses.order, hashed))
        if claims:
            broker.cluster.agents.find_mailbox_owner(name, on_reservation)
        else:
            done("")

    def on_reservation(owner: MailboxOwner | None) -> None:
        if owner is not None:
            claims.append((owner.order, name))
        _, oldest_address = min(claims)
        done(oldest_address)

    broker.cluster.look_up(name, on_name)

"""Measures how busy the mailbox of an agent is.

The leader of the mailbox reports this to the broker that chooses among equally fit agents.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.shared.survey import Load
from broker_node.mailbox.state.delivery import NO_CONNECTION
from broker_node.mailbox.state.fetch_request import responding_polls
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.tasks.labels import held_for_ms, identity_of
from broker_node.mailbox.writing.transfers import ReplyDone
from broker_node.mailbox.writing.writer import MessageWriter
from mq9.errors import CapacityError, Mq9Error

READ_LOAD: Final = b"$mq9.IN.ROUTING.LOAD"


class LoadQuery(msgspec.Struct, array_like=True, frozen=True):
    """The body of READ_LOAD. Brokers send it as a msgpack array: append fields with defaults."""

    address: bytes
    idempotency_id: bytes = b""  # It includes the prefix of its owner.
    is_for_pause: bool = False  # The reply needs only the pause, which saves counting the backlog.


_queries: Final = msgspec.msgpack.Decoder(LoadQuery)
_loads: Final = msgspec.msgpack.Decoder(Load)


def on_load_query(writer: MessageWriter, body: bytes, done: ReplyDone) -> None:
    """Reply to READ_LOAD."""
    done(None, msgspec.msgpack.encode(load_of(writer, _queries.decode(body))))


def ask_load(
    writer: MessageWriter, address: bytes, done: Callable[[Load], None], idempotency_id: bytes = b""
) -> None:
    """Get the load of any mailbox, from whichever broker leads it, and pass it to `done`."""
    mailboxes, query = writer.mailboxes, LoadQuery(address, idempotency_id)
    slot = mailboxes.durable.slot_of(address)
    if slot is None:
        done(load_of(writer, query))
    else:
        mailboxes.owner.request_slot(
            slot, READ_LOAD, msgspec.msgpack.encode(query), lambda *reply: done(load_in(*reply))
        )


def load_in(failure: Mq9Error | None, reply: bytes) -> Load:
    """Decode the reply to READ_LOAD. A failure becomes a load with a refusal."""
    return _loads.decode(reply) if failure is None else Load(refusal=(failure.code, failure.text))


def load_of(writer: MessageWriter, query: LoadQuery) -> Load:
    """Return the load of a mailbox in this partition.

    The mailbox of an agent need not exist before its first message.
    """
    try:
        mailbox = writer.mailboxes.lookup(query.address)
        return Load() if mailbox is None else _load(writer, mailbox, query)
    except Mq9Error as failure:  # The other agents can still get the message.
        return load_in(failure, b"")


def _load(writer: MessageWriter, mailbox: Mailbox, query: LoadQuery) -> Load:
    pause = mailbox.definition.current_pause(writer.mailboxes.clock)
    if query.is_for_pause:
        return Load(exists=True, is_paused=pause is not None, pause=pause)
    summaries = writer.fetcher.groups.summaries(mailbox)
    served = {poll.params.group for poll in responding_polls(mailbox)}
    served.update(group.name for group in mailbox.groups.values() if _is_working(group))
    # Use the largest lag among the groups with workers: an abandoned group must not count, and an
    # observer that keeps up must not hide the backlog of the workers.
    backlogs = [each.lag for each in summaries if each.name in served]
    backlog = (
        max(backlogs)
        if backlogs
        else min((each.lag for each in summaries), default=mailbox.messages)
    )

    identity = identity_of(mailbox, query.idempotency_id)
    held_ms = 0
    if identity is not None:
        held_ms = held_for_ms(mailbox, identity, writer.mailboxes.clock.wall_ms())
    has_id = False
    if query.idempotency_id:
        has_id = bool(held_ms or writer.ids.find(mailbox, query.idempotency_id))
    return Load(
        exists=True,
        backlog=backlog,
        has_workers=bool(backlogs) or mailbox.waiters.has_subscribers,
        newest=(mailbox.last_ms, mailbox.last_id),
        has_id=has_id,
        refusal=_refusal(writer, mailbox),
        held_ms=held_ms,
        has_groups=bool(summaries),
        awaits_webhook=not backlogs and writer.mailboxes.events.wakes_worker(mailbox),
        is_watched="" in served or mailbox.waiters.watcher.is_connected,
        is_paused=pause is not None,
    )


def _is_working(group: Group) -> bool:
    """Whether a connected worker of the group has a message."""
    return any(
        lease.held
        for owner, leases in group.leases.items()
        if owner != NO_CONNECTION
        for lease in leases
    )


def _refusal(writer: MessageWriter, mailbox: Mailbox) -> tuple[str, str] | None:
    """Return the code and text of the error that a new message would get, if any."""
    try:
        writer.check_capacity(mailbox, 0)
    except CapacityError as failure:
        return failure.code, failure.text
    return None

"""Lets the agent of a peer keep its conversation entries in a session of this cluster.

The peer needs the grant to send to the session. It reads only the entries that it has written.
"""

from functools import partial
from typing import Final

import msgspec

from broker_node.core import (
    GuardTicket,
    NewEntry,
    Offer,
    RemoteHistory,
    Request,
    TaskOpening,
    admit,
    is_sealed_value,
    screen_value,
)
from broker_node.features.federation.addresses import check_name
from broker_node.features.federation.origins import ENTRY_OF_PEER
from broker_node.features.federation.own_tasks import calling_peer, scoped_id
from broker_node.features.federation.replies import fields_of
from broker_node.features.federation.wire import read
from mq9.errors import Mq9Error, error
from mq9.protocol.options import is_task_id
from mq9.protocol.replies import success
from mq9.protocol.requests import check_utf8

_calls: Final = msgspec.msgpack.Decoder(RemoteHistory)
_values: Final = msgspec.json.Decoder(msgspec.Raw)


def on_history(request: Request) -> None:
    """Append the entry in a peer's call, or else read entries. Reply as TASK.HISTORY does."""
    call = read(_calls, request.payload)
    session = request.mailbox()
    check_name(call.mailbox)
    agent = b"%b@%b" % (call.mailbox, calling_peer(request))
    if call.entry:
        _append(request, call, agent)
        return

    def on_read(failure: Mq9Error | None, reply: bytes) -> None:
        if failure is None and not request.is_receiver(session):
            fields = fields_of(reply)
            fields.pop("summary", None)  # Somebody else has written it.
            reply = msgspec.json.encode(fields)
        request.finish(failure, reply)

    wanted = call.local_read(
        session.address, agent, request.actor, request.partition.clock.wall_ms()
    )
    request.partition.entries.read(session, wanted, on_read)


def _append(request: Request, call: RemoteHistory, agent: bytes) -> None:
    """Check an entry of the remote mailbox `agent`, and store it in the session once."""
    partition = request.partition
    session = request.mailbox()
    if not is_task_id(call.task):
        raise error("INVALID_REQUEST", reason="the id of the task is not valid")
    check_utf8(call.entry, "an entry")
    read(_values, call.entry)  # It raises unless the entry is JSON.
    screen_value(request, session, "entry", call.entry)
    _ask_guard(request, call.entry)

    turn = TaskOpening(call.task, session=session.address, author=request.author)
    entry = NewEntry(call.entry, call.key, call.is_sealed, reference=b"", link=None, task=call.task)
    request.guard_ticket = request.guard_ticket or GuardTicket()
    transfer = partition.entries.admit(session, turn, entry, request.guard_ticket, agent=agent)
    done = partial(request.finish, reply=success(session=session.name))
    request_id = request.owned_id(scoped_id(agent, call.request_id) if call.request_id else b"")
    partition.sends.commit_with(session, (transfer,), request_id, session.backend.commit.then, done)


def _ask_guard(request: Request, entry: bytes) -> None:
    """Show an entry to the guard of the session, if it has one. `screen_value` asks no guard."""
    session = request.mailbox()
    checks = request.broker.access.checks
    check = checks.line_for(session.address) if checks is not None else None
    if check is None or check.guard is None or is_sealed_value(entry):
        return
    offer = Offer(
        ENTRY_OF_PEER,
        session,
        session.address,
        header=b"",
        reply=b"",
        payload=entry,
        author=request.author,
        request=request,
    )
    admit(request.partition.mailboxes, offer)

"""Runs the batches of a peer's lanes (task_wire.py) as requests with the rights of that peer.

Each subtask and each part of a file is one request, and several notes share one. A lasting error
refuses the letters of its request. A temporary error ends the batch, and the sender keeps the rest.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.core import Command, Permission, Repeat, Route, Scope
from broker_node.features.federation import conversations, guests, reports
from broker_node.features.federation.task_wire import HISTORY, Lane, Position, start_in, with_start
from broker_node.features.federation.wire import (
    NO_ID,
    Call,
    Letter,
    MessageBatch,
    Receipt,
    describe,
    read,
)
from mq9.common.config.bounds import internal_bound
from mq9.errors import RETRY_AFTER, Mq9Error, RequestError

START: Final = "PEER.START"

_PREFIX: Final = b"$mq9.IN.PEER."
# One request has so many notes. Each can change all ancestors of its task in the same iteration.
_NOTES_TOGETHER: Final = internal_bound("federation.lane_batches.notes_together", 32)
_batches: Final = msgspec.msgpack.Decoder(MessageBatch)

# No client can send these requests, because their subjects lack the prefix of commands.
_COMMANDS: Final = {
    name.partition(".")[2].encode(): Command(
        handler, Scope.ADDRESS, permission, repeat=Repeat.ALWAYS, name=name
    )
    for name, handler, permission in (
        (START, guests.on_start, Permission.SEND),
        (f"PEER.{Lane.ORDERS}", guests.on_orders, None),
        (f"PEER.{Lane.REPORTS}", reports.on_reports, None),
        (HISTORY, conversations.on_history, Permission.SEND),
    )
}

Run = Callable[[Call], Awaitable[None]]  # runs a request of the peer, and raises its error


def resolve(subject: bytes) -> Route | None:
    """Return the route of a request that only a peer can cause, or None for any other."""
    if not subject.startswith(_PREFIX):
        return None
    verb, _, address = subject.removeprefix(_PREFIX).partition(b".")
    return Route(subject, _COMMANDS[verb], address) if verb in _COMMANDS else None


async def receive(call: Call, run: Run) -> bytes:
    """Run the letters of a batch in their order, and return its receipt."""
    batch = read(_batches, call.body)
    letters = batch.letters
    together = 1 if call.kind == Lane.SUBTASKS else _NOTES_TOGETHER
    last = 0
    refusals: dict[int, str] = {}
    obstacle = ""
    for index in range(0, len(letters), together):
        some = letters[index : index + together]
        position = Position(batch.stream, number=some[0].number, first=letters[0].number)
        try:
            await run(_request_for(call, some, position))
        except Mq9Error as failure:
            is_temporary = not isinstance(failure, RequestError) or RETRY_AFTER in failure.fields
            if is_temporary:
                obstacle = describe(failure)
                break
            refusals |= {each.number: describe(failure) for each in some}
        last = some[-1].number
    return msgspec.msgpack.encode(Receipt(last, refusals, obstacle))


def _request_for(batch: Call, letters: list[Letter], position: Position) -> Call:
    """Return the request for some notes, for one part of a file, or for one subtask."""
    first = letters[0]
    if batch.kind != Lane.SUBTASKS:
        notes = msgspec.msgpack.encode([msgspec.Raw(each.payload) for each in letters])
        return Call(NO_ID, f"PEER.{batch.kind}", batch.address, notes, sender=first.sender)
    start = start_in(first.header)
    if start is None:
        return Call(NO_ID, "OBJECT.PUT", batch.address, first.payload, first.header, first.sender)
    delay_ms, ttl_ms = first.remaining(start.delay_ms, start.ttl_ms)
    _, parent_ttl_ms = first.remaining(0, start.parent_ttl_ms)
    start = replace(start, delay_ms=delay_ms, ttl_ms=ttl_ms, parent_ttl_ms=parent_ttl_ms)
    header = with_start(first.header, replace(start, position=position))
    return Call(NO_ID, START, batch.address, first.payload, header, first.sender)

"""Reads a task: once, or as server-sent events.

A routed task can move to another agent. Its former mailbox then replies with `moved_to`, and both
ways continue there, from the first event.

The id of a server-sent event is `MOVES-GENERATION-CURSOR`: how often the task has moved, its last
sent event at this agent, and the position in its output. So a client can continue on any broker
with Last-Event-ID. The last event has the id `end`.
"""

import asyncio
import re
from typing import Final

import msgspec
from aiohttp import web
from msgspec.json import decode, encode

from broker_node.protocols.http.caller import HEADERS, HttpCaller
from broker_node.protocols.http.shapes import Follow, Wait, error_body
from mq9.common.config.limits import ALTERNATIVES_MAX, FETCH_WAIT_MS_MAX, HTTP_HEARTBEAT_MS
from mq9.errors import Mq9Error, error
from mq9.protocol.address import public_address
from mq9.protocol.task_states import ENDED

_END: Final = "end"
# moves, generation, cursor
_EVENT_ID: Final = re.compile(r"([0-9])-([0-9]{1,9})-((?:[0-9]{1,16}(?:\.[0-9]{1,16}){1,3})?)")
_LINE_ENDS: Final = b"\r\n"  # They would end the data of an event. In JSON, they are only spaces.
_HEARTBEAT: Final = b":\n\n"  # a comment, which clients ignore
_EVENTS_SHOWN: Final = 100


class _State(msgspec.Struct):
    """The fields of a reply to TASK.GET that this module reads."""

    state: str
    generation: int
    events: list[msgspec.Raw]
    questions: list[msgspec.Raw] = []
    moved_to: str = ""
    task: str = ""


class _Output(msgspec.Struct):
    """The fields of a reply to TASK.STREAM that this module reads."""

    parts: list[msgspec.Raw]
    ended: bool
    next: str
    moved_to: str = ""


class _Item(msgspec.Struct):
    """An item of the stream.

    An event has `generation`, and an item of the output has the other fields.
    """

    generation: int = 0
    kind: str = ""
    cursor: str = ""


def with_address(caller: HttpCaller, reply: bytes) -> bytes:
    """Add the task's current `mail_address` to a JSON reply."""
    return b'%b,"mail_address":%b}' % (reply[:-1], encode(public_address(caller.address)))


async def _get(caller: HttpCaller, limit: int = 0, **fields: object) -> tuple[_State, bytes]:
    """Run TASK.GET for up to `limit` events. Return the decoded reply, and its JSON."""
    body = {"limit": limit, **fields, **caller.reading_fields}
    reply = await caller.on_mailbox("TASK.GET", encode(body))
    state = decode(reply, type=_State)
    caller.task = state.task or caller.task  # the path can have a msg_id
    return state, reply


def _move(caller: HttpCaller, task: _State, moves: int) -> int:
    """Direct the caller to the task's next agent, and return the new number of moves."""
    if moves > ALTERNATIVES_MAX:
        raise error("UNAVAILABLE", reason="the task has moved too often")
    caller.address = task.moved_to
    return moves + 1


async def find_task(caller: HttpCaller) -> bool:
    """Direct the next commands to the agent that has the task. Return whether it has moved."""
    return await _follow_moves(caller) > 0


async def _follow_moves(caller: HttpCaller, moves_max: int | None = None) -> int:
    """Follow all moves of a task, or at most `moves_max`, and return their number."""
    moves = 0
    while True:
        task, _ = await _get(caller, why=True)  # With `why`, a result stays undelivered.
        if not task.moved_to or moves == moves_max:
            return moves
        moves = _move(caller, task, moves)


async def read_task(caller: HttpCaller, query: Wait) -> bytes:
    """Return a task with its events, after a wait of up to `query.max_wait_ms`.

    With `query.after`, any later event ends the wait. Without it, the wait lasts until the task
    ends, or until it or a subtask asks.
    """
    now_s = caller.broker.clock.monotonic_s
    after = query.after
    moves = 0
    end_s = now_s() + min(query.max_wait_ms, FETCH_WAIT_MS_MAX) / 1000
    mark = None if query.after else ""  # With the empty mark, a question ends the wait of TASK.GET.
    name = caller.task
    task, _ = await _get(caller, questions_mark=mark)
    if task.state == "completed" and name != caller.task:
        await _get(caller)  # Only a request with the task's id records the delivery of a result.
    while True:
        left_ms = round((end_s - now_s()) * 1000)
        is_asking = bool(task.questions) or task.state not in ("submitted", "working")
        has_news = task.generation > after if query.after else is_asking
        if task.moved_to:
            moves = _move(caller, task, moves)
            after = 0
            task, _ = await _get(caller, questions_mark=mark)
        elif has_news or task.state in ENDED or left_ms <= 0:
            first = after or max(0, task.generation - _EVENTS_SHOWN)
            task, reply = await _get(
                caller, _EVENTS_SHOWN, after=first, questions_mark="", why=True
            )
            if not task.moved_to:
                return caller.shown(with_address(caller, reply))
        else:
            task, _ = await _get(
                caller, after=task.generation, max_wait_ms=left_ms, questions_mark=mark
            )


async def follow(caller: HttpCaller, query: Follow) -> web.StreamResponse:
    """Send what has happened after Last-Event-ID, until the task ends."""
    last = caller.request.headers.get("Last-Event-ID") or "0-0-"
    if last == _END:
        return web.Response(status=204, headers=HEADERS)  # an EventSource then connects no more
    found = _EVENT_ID.fullmatch(last)
    if found is None:
        raise error(
            "INVALID_HEADER", name="Last-Event-ID", reason="needs the id of an event of this task"
        )
    known_moves, generation, cursor = found.groups()
    # The task is read before the response begins, so that an error still gets its status.
    moves = await _follow_moves(caller, int(known_moves))
    return await _Stream(caller, moves, int(generation), cursor, typed=query.typed).run()


class _Stream:
    """The server-sent events of one task.

    Two commands wait at the same time: one for the events of the task, and one for its output and
    questions.
    """

    def __init__(
        self, caller: HttpCaller, moves: int, generation: int, cursor: str, *, typed: bool
    ) -> None:
        self._typed = typed
        self._caller = caller
        self._moves = moves
        self._generation = generation
        self._cursor = cursor
        self._response = web.StreamResponse(
            headers=HEADERS | {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
        )

    async def run(self) -> web.StreamResponse:
        await self._response.prepare(self._caller.request)
        try:
            while True:
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._send_states())
                    group.create_task(self._send_output())
                task, reply = await _get(self._caller)
                if task.moved_to:
                    self._moves = _move(self._caller, task, self._moves)
                    self._generation = 0
                    self._cursor = ""
                elif task.state in ENDED:  # else it runs again
                    await self._write([self._event(_END, with_address(self._caller, reply))])
                    break
        except* Mq9Error as failures:
            first = failures.exceptions[0]
            assert isinstance(first, Mq9Error), "the task groups are not nested"
            await self._write(
                [b"event: error\ndata: %b\n\n" % error_body(self._caller.shown_error(first))]
            )
        except* OSError:
            self._caller.connection.abort()
        return self._response

    async def _send_states(self) -> None:
        """Send the events of the task, until it has ended or moved and all are sent."""
        while True:
            task, _ = await _get(
                self._caller, _EVENTS_SHOWN, after=self._generation, max_wait_ms=HTTP_HEARTBEAT_MS
            )
            events = [self._advance(each) for each in task.events]
            await self._write(events or [_HEARTBEAT])
            is_over = task.moved_to or task.state in ENDED
            has_sent_all = self._generation >= task.generation or not task.events
            if is_over and has_sent_all:
                return

    async def _send_output(self) -> None:
        """Send the live output and the questions, until the task has ended or moved."""
        while True:
            body = {
                "after": self._cursor,
                "max_wait_ms": FETCH_WAIT_MS_MAX,
                "questions": True,
                "typed": self._typed,
                **self._caller.reading_fields,
            }
            try:
                reply = await self._caller.on_mailbox("TASK.STREAM", encode(body))
            except Mq9Error as failure:
                if failure.code != "TASK_EVICTED":
                    raise
                return  # the last event has the result, and `trimmed`
            output = decode(reply, type=_Output)
            events = [self._advance(each) for each in output.parts]
            self._cursor = output.next
            if events:
                await self._write(events)
            if output.ended or output.moved_to:
                return

    def _advance(self, data: msgspec.Raw) -> bytes:
        """Move the position of the stream behind an item, and return its server-sent event."""
        item = decode(data, type=_Item)
        self._generation = item.generation or self._generation
        self._cursor = item.cursor or self._cursor
        return self._event(item.kind or "state", bytes(data))

    def _event(self, kind: str, data: bytes) -> bytes:
        position = _END if kind == _END else f"{self._moves}-{self._generation}-{self._cursor}"
        line = self._caller.shown(data).translate(None, _LINE_ENDS)
        return b"id: %b\nevent: %b\ndata: %b\n\n" % (position.encode(), kind.encode(), line)

    async def _write(self, events: list[bytes]) -> None:
        data = b"".join(events)
        try:
            with self._caller.holding(len(data)):
                await self._response.write(data)
        except Mq9Error:
            self._caller.connection.abort()  # the id of any later event would skip these
            raise ConnectionAbortedError from None

"""Tasks as remote calls: the result of a task is the message for its `reply_to`, in both directions."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from pamqp.commands import Basic

from broker_node.mailbox.tasks.task_store import ENDED, TaskState
from broker_node.port import Sent, failure_in
from broker_node.protocols.amqp.errors import AmqpError, Code, Failure, amqp_error
from broker_node.protocols.amqp.wire.codec import Target
from broker_node.protocols.amqp.wire.messages import delivery_of, header_of
from broker_node.protocols.amqp.wire.properties import text_entry, write_table
from mq9.errors import Mq9Error, NotFound, TaskChanged, TaskEnded
from mq9.limits import AMQP_RETRY_S, FETCH_WAIT_MS_MAX
from mq9.nats.frames import Publish
from mq9.protocol.priority import NORMAL

if TYPE_CHECKING:
    from collections.abc import Callable

    from broker_node.protocols.amqp.channel import Channel
    from broker_node.protocols.amqp.connection import AmqpConnection
    from broker_node.protocols.amqp.publishing import Routed

RESULT_PREFIX: Final = "amq.mq9.result."
opens_task: Final = re.compile(rb"(?i)\nmq9-task: new\r").search
_UNTIL_END: Final = {"after": 1 << 32, "limit": 0, "max_wait_ms": FETCH_WAIT_MS_MAX}


class _Task(msgspec.Struct):
    state: TaskState
    generation: int = 0
    attempt: int = 0
    reason: str = ""
    moved_to: str = ""
    result: msgspec.Raw = msgspec.Raw()


@dataclass(slots=True)
class Attempt:
    """A task that a consumer has got."""

    path: bytes  # its address and its id
    number: int
    storing: int = 0  # results
    is_lost: bool = False  # its result is not stored, so its acknowledgement must not complete the task
    then: list[Callable[[], None]] = field(default_factory=list)  # its acknowledgement, which must not overtake them


def store_result(connection: AmqpConnection, reply_to: str, message: Publish, done: Routed) -> None:
    """The body is JSON, or text. The acknowledgement of the delivery completes the task."""
    if (attempt := connection.attempts.get(reply_to)) is None:
        done(AmqpError(Code.PRECONDITION_FAILED, "publish the result of a task on its connection, before its acknowledgement"))
        return
    try:
        result: object = message.payload.decode()
        result = msgspec.json.decode(message.payload, type=msgspec.Raw)
    except UnicodeError:
        done(AmqpError(Code.PRECONDITION_FAILED, "the result of a task is JSON, or text in UTF-8"))
        return
    except (msgspec.DecodeError, RecursionError):
        pass  # it is text

    def on_task(task: _Task | Mq9Error) -> None:
        if isinstance(task, _Task) and (task.state, task.attempt) == (TaskState.WORKING, attempt.number):
            connection.caller.call(
                b"TASK.UPDATE." + attempt.path, {"if_generation": task.generation, "result": result}, Sent, on_stored
            )
        else:
            on_stored(task if isinstance(task, Mq9Error) else None)

    def on_stored(outcome: Sent | Mq9Error | None) -> None:
        if isinstance(outcome, TaskChanged):
            ask()
            return
        if isinstance(outcome, Mq9Error) and not isinstance(outcome, TaskEnded | NotFound):
            connection.end(amqp_error(outcome), Basic.Publish.index)
        attempt.storing -= 1
        attempt.is_lost |= not isinstance(outcome, Sent)
        while attempt.then and not (attempt.storing or attempt.is_lost):
            attempt.then.pop()()
        done(isinstance(outcome, Sent))

    attempt.storing += 1
    ask = partial(connection.caller.call, b"TASK.GET." + attempt.path, {"limit": 0}, _Task, on_task)
    ask()


class AwaitedTask:
    """A task that a client has published with `reply_to`. The wait ends with its connection."""

    def __init__(self, channel: Channel, header: bytes) -> None:
        self._channel, self._connection = channel, channel.connection
        self._address = self._task = b""
        values = delivery_of(header, NORMAL, "")[1]
        self._target = Target("", values[b"reply-to"].decode(errors="replace"))
        self._correlation_id = values.get(b"correlation-id")

    def submit(self, target: Target, message: Publish, done: Routed) -> None:
        if target.exchange:
            done(AmqpError(Code.PRECONDITION_FAILED, "a task with reply_to needs the default exchange"))
        else:
            self._connection.routing.find(target.key, partial(self._send, message, done))

    def _send(self, message: Publish, done: Routed, address: bytes | Failure) -> None:
        if isinstance(address, Failure):
            done(address)
        else:
            self._address = address
            self._connection.caller.relay(b"MSG.SEND." + address, message.header, message.payload, partial(self._on_sent, done))

    def _on_sent(self, done: Routed, _: bytes, reply: bytes) -> None:
        if (failure := failure_in(reply)) is not None:
            done(False if isinstance(failure, NotFound) else failure)
            return
        done(True)
        self._task = msgspec.json.decode(reply).get("task", "").encode()  # a message in quarantine has none
        if self._task and self._connection.take_place():
            self.ask()

    def ask(self) -> None:
        if not self._connection.has_ended:
            self._connection.caller.call(b"TASK.GET.%b.%b" % (self._address, self._task), _UNTIL_END, _Task, self._on_task)

    def _on_task(self, task: _Task | Mq9Error) -> None:
        if isinstance(task, Mq9Error):
            self._on_ended(task)
        elif task.moved_to or task.state not in ENDED:
            self._address = task.moved_to.encode() or self._address
            self._connection.broker.hooks.call_later(AMQP_RETRY_S if task.moved_to else 0, self.ask)
        elif (direct := self._channel.deliveries.direct) is not None and direct.name == self._target.key:
            direct.deliver(self._reply(task))
            self._on_ended(True)
        else:
            self._channel.publisher.route(self._target, [(self._reply(task), self._on_ended)])

    def _reply(self, task: _Task) -> Publish:
        entries = {b"task-id": self._task, b"task-state": task.state.encode(), b"task-reason": task.reason.encode()}
        table = write_table({name: text_entry(text) for name, text in entries.items() if text})
        values = {b"content-type": b"application/json", b"correlation-id": self._correlation_id or self._task, b"headers": table}
        return Publish(b"", b"", header_of(self._target, values), bytes(task.result) or b"null")

    def _on_ended(self, result: bool | Failure) -> None:
        if isinstance(result, Mq9Error) and result.retryable:
            self._connection.broker.hooks.call_later(AMQP_RETRY_S, self.ask)
            return
        self._connection.return_places()
        if isinstance(result, Failure):
            self._channel.fail(result, Basic.Publish)

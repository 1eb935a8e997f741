"""Tasks as remote calls: results, questions and answers are messages for a `reply_to`.

An AMQP *worker* gets a task with a `reply_to` that names its `Attempt`. `store_result` makes the
reply the result of the task, and the acknowledgement of the delivery then completes it.

An AMQP *caller* publishes a new task with its own `reply_to`. `AwaitedTask` follows the task, and
sends its result there. With the header `task-questions: true`, the caller also gets each question,
whose `reply_to` leads to `send_answer`.
"""

import re
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from pamqp.commands import Basic

from broker_node.core import Sent, failure_in
from broker_node.protocols.amqp.errors import AmqpError, Code, Failure, amqp_error
from broker_node.protocols.amqp.replies import TaskQuestion, answer_queue, asked_in, permitted_reply
from broker_node.protocols.amqp.wire.codec import PublishTarget
from broker_node.protocols.amqp.wire.messages import delivery_of, header_of
from broker_node.protocols.amqp.wire.properties import text_entry, write_table
from mq9.common.config.limits import AMQP_AWAITED_TASKS_MAX, AMQP_RETRY_S, FETCH_WAIT_MS_MAX
from mq9.errors import Mq9Error, NotFound, TaskChanged, TaskEnded, error
from mq9.nats.frames import Publish
from mq9.protocol.consent import consent_in
from mq9.protocol.priority import NORMAL
from mq9.protocol.task_states import ENDED, TaskState

if TYPE_CHECKING:
    from collections.abc import Callable

    from broker_node.protocols.amqp.channel import Channel
    from broker_node.protocols.amqp.connection import AmqpConnection
    from broker_node.protocols.amqp.publishing import Routed

RESULT_PREFIX: Final = "amq.mq9.result."
# For a consumer that does not acknowledge, so that its first result ends the task.
ONLY_RESULT_PREFIX: Final = RESULT_PREFIX + "only."
_wants_questions: Final = re.compile(rb"(?i)\ntask-questions: true\r").search
# With these fields, TASK.GET does not return for each new event of the task.
_UNTIL_END: Final = {"after": 1 << 32, "limit": 0, "max_wait_ms": FETCH_WAIT_MS_MAX}


class _Question(msgspec.Struct, omit_defaults=True):
    """An open question in the reply to TASK.GET, and the body of the message for the caller."""

    id: str
    state: TaskState
    question: msgspec.Raw
    agent: str = ""
    choices: list[msgspec.Raw] = []
    type: str = ""
    deadline_ms: int = 0


class _Task(msgspec.Struct):
    """The fields that this file reads of the reply to TASK.GET."""

    state: TaskState
    generation: int = 0
    attempt: int = 0
    reason: str = ""
    moved_to: str = ""
    result: msgspec.Raw = msgspec.Raw()
    questions: list[_Question] = []
    questions_mark: str = ""


@dataclass(slots=True)
class Attempt:
    """A task that a consumer has got."""

    path: bytes  # its address and its id
    number: int
    storing: int = 0  # how many of its results are being stored
    # A result could not be stored, so the acknowledgement must not complete the task.
    is_lost: bool = False
    # Reports the acknowledgement when the results are stored, because it must not overtake them.
    then: list[Callable[[], None]] = field(default_factory=list)
    on_answered: Callable[[], None] | None = None  # acknowledges for a consumer that does not


def _value_in(body: bytes) -> object:
    """Return a body as JSON if it is valid JSON, and otherwise as text. Raises UnicodeError."""
    text = body.decode()
    try:
        return msgspec.json.decode(body, type=msgspec.Raw)
    except msgspec.DecodeError, RecursionError:
        return text


def _readings_of(body: bytes) -> list[object]:
    """Return what an answer can mean, the most literal value first. Raises UnicodeError."""
    value, text = _value_in(body), body.decode()
    readings: list[object] = [value] if isinstance(value, str) else [value, text]
    consent = consent_in(text)
    return readings if consent is None else [*readings, consent]


def send_answer(connection: AmqpConnection, reply_to: str, message: Publish, done: Routed) -> None:
    """Answer the question that `reply_to` names. An answer to a closed question has no route.

    The question gets the first reading that fits it, so `yes` can be text or true.
    """
    if (asked := asked_in(connection, reply_to)) is None:
        done(False)
        return
    try:
        readings = _readings_of(message.payload)
    except UnicodeError:
        done(AmqpError(Code.PRECONDITION_FAILED, "an answer is JSON, or text in UTF-8"))
        return

    def send_next() -> None:
        command = b"TASK.ANSWER.%b.%b" % (asked.address, asked.task)
        fields = {"id": asked.question, "answer": readings.pop(0)}
        connection.caller.call(command, fields, Sent, on_answered)

    def on_answered(outcome: Sent | Mq9Error) -> None:
        if isinstance(outcome, TaskChanged | TaskEnded | NotFound):
            done(False)
        elif not isinstance(outcome, Mq9Error):
            done(True)
        elif outcome.code == "INVALID_REQUEST" and readings:
            send_next()
        else:
            done(outcome)

    send_next()


def store_result(connection: AmqpConnection, reply_to: str, message: Publish, done: Routed) -> None:
    """Store a reply as the result of its task.

    The acknowledgement of the delivery then completes the task.
    """
    if (attempt := connection.attempts.get(reply_to)) is None:
        is_extra = reply_to.startswith(ONLY_RESULT_PREFIX)
        text = "publish the result of a task on its connection, before its acknowledgement"
        done(False if is_extra else AmqpError(Code.PRECONDITION_FAILED, text))
        return
    try:
        result = _value_in(message.payload)
    except UnicodeError:
        done(AmqpError(Code.PRECONDITION_FAILED, "the result of a task is JSON, or text in UTF-8"))
        return

    attempt.storing += 1
    if attempt.on_answered is not None:
        attempt.on_answered()
    _ResultUpdate(connection, attempt, result, done).read_task()


@dataclass(slots=True)
class _ResultUpdate:
    """Stores one result, if its attempt is still the current one.

    It reads the task, and updates it unless it has changed meanwhile. Otherwise it begins again.
    """

    connection: AmqpConnection
    attempt: Attempt
    result: object
    done: Routed

    def read_task(self) -> None:
        command = b"TASK.GET." + self.attempt.path
        self.connection.caller.call(command, {"limit": 0}, _Task, self._on_task)

    def _on_task(self, task: _Task | Mq9Error) -> None:
        if isinstance(task, Mq9Error):
            self._on_outcome(task)
        elif task.state == TaskState.WORKING and task.attempt == self.attempt.number:
            command = b"TASK.UPDATE." + self.attempt.path
            fields = {"if_generation": task.generation, "result": self.result}
            self.connection.caller.call(command, fields, Sent, self._on_outcome)
        else:
            self._finish(is_stored=False)

    def _on_outcome(self, outcome: Sent | Mq9Error) -> None:
        if isinstance(outcome, TaskChanged):
            self.read_task()
            return
        if isinstance(outcome, Mq9Error) and not isinstance(outcome, TaskEnded | NotFound):
            self.connection.end(amqp_error(outcome), Basic.Publish.index)
        self._finish(is_stored=isinstance(outcome, Sent))

    def _finish(self, *, is_stored: bool) -> None:
        attempt = self.attempt
        attempt.storing -= 1
        if not is_stored:
            attempt.is_lost = True
        while attempt.then and not attempt.storing and not attempt.is_lost:
            report = attempt.then.pop()
            report()
        self.done(is_stored)


class AwaitedTask:
    """A task that a client has published with `reply_to`. The wait ends with its connection.

    The task counts in the connection's `awaited_tasks` from `submit` until its result is sent, or
    the submission or the wait has failed.
    """

    def __init__(self, channel: Channel, header: bytes) -> None:
        self._channel = channel
        self._connection = channel.connection
        # The wait can outlast the channel, which then drops these parts.
        self._publisher = channel.publisher
        self._deliveries = channel.deliveries
        self._address = b""
        self._task = b""  # its id, after the SEND
        _, values = delivery_of(header, NORMAL, "")
        self._target = PublishTarget("", values[b"reply-to"].decode(errors="replace"))
        self._correlation_id = values.get(b"correlation-id")
        # None: the client has not asked for questions, and would take one for the result.
        self._questions_mark = "" if _wants_questions(header) else None
        self._passed: set[str] = set()  # the ids of the open questions that the client has got

    def submit(self, target: PublishTarget, message: Publish, done: Routed) -> None:
        """Send the task to its queue, call `done` with the outcome, and then follow the task."""
        if target.exchange:
            text = "a task with reply_to needs the default exchange"
            done(AmqpError(Code.PRECONDITION_FAILED, text))
        elif self._connection.awaited_tasks >= AMQP_AWAITED_TASKS_MAX:
            self._refuse(done)
        else:
            self._connection.awaited_tasks += 1
            on_submitted = partial(self._on_submitted, done)
            self._connection.routing.find(target.key, partial(self._send, message, on_submitted))

    def _refuse(self, done: Routed) -> None:
        """Refuse a task because the connection awaits too many.

        Closing the connection would lose the results of the other tasks. So without confirms, the
        caller gets a reply.
        """
        failure = error(
            "LIMIT_EXCEEDED", reason=f"{AMQP_AWAITED_TASKS_MAX} open tasks of one connection"
        )
        if self._publisher.confirms:
            done(failure)
        else:
            headers = {b"task-state": TaskState.REJECTED, b"task-reason": failure.text}
            self._reply(self._message(b"null", headers), done)

    def _on_submitted(self, done: Routed, result: bool | Failure) -> None:
        done(result)
        if self._task:
            self.ask()
        else:
            self._connection.awaited_tasks -= 1

    def _send(self, message: Publish, done: Routed, address: bytes | Failure) -> None:
        if isinstance(address, Failure):
            done(address)
        else:
            self._address = address
            self._connection.caller.relay(
                b"MSG.SEND." + address,
                message.header,
                message.payload,
                partial(self._on_sent, done),
            )

    def _on_sent(self, done: Routed, _: bytes, reply: bytes) -> None:
        if (failure := failure_in(reply)) is not None:
            done(False if isinstance(failure, NotFound) else failure)
            return
        # A message in quarantine has no task.
        self._task = msgspec.json.decode(reply).get("task", "").encode()
        done(True)

    def ask(self) -> None:
        """Wait for the end of the task, or for a change of its questions."""
        if not self._connection.has_ended:
            fields = {**_UNTIL_END, "questions_mark": self._questions_mark}
            self._connection.caller.call(
                b"TASK.GET.%b.%b" % (self._address, self._task), fields, _Task, self._on_task
            )

    def _on_task(self, task: _Task | Mq9Error) -> None:
        if isinstance(task, Mq9Error):
            self._on_ended(task)
        elif task.moved_to:
            self._address = task.moved_to.encode()
            if self._questions_mark is not None:
                self._questions_mark = ""
            self._passed = set()
            self._connection.broker.hooks.call_later(AMQP_RETRY_S, self.ask)
        elif task.state in ENDED:
            headers = {b"task-state": task.state, b"task-reason": task.reason}
            self._reply(self._message(bytes(task.result) or b"null", headers), self._on_ended)
        else:
            self._passed &= {each.id for each in task.questions}
            self._connection.broker.hooks.call_later(0, partial(self._pass_on_questions, task))

    def _pass_on_questions(self, task: _Task) -> None:
        """Send the new questions of the task, one after the other, and then wait again."""
        question = next((each for each in task.questions if each.id not in self._passed), None)
        if question is None or self._connection.has_ended:
            if self._questions_mark is not None:
                self._questions_mark = task.questions_mark
            self.ask()
            return

        def on_passed(result: bool | Failure) -> None:
            if isinstance(result, Failure):
                self._on_ended(result)
            else:
                self._passed.add(question.id)
                self._connection.broker.hooks.call_later(0, partial(self._pass_on_questions, task))

        question.agent = self._connection.names.short(question.agent)
        reply_to = answer_queue(
            self._connection, TaskQuestion(self._address, self._task, question.id)
        )
        self._reply(
            self._message(msgspec.json.encode(question), {b"task-state": question.state}, reply_to),
            on_passed,
        )

    def _message(self, body: bytes, headers: dict[bytes, str], reply_to: str = "") -> Publish:
        """Return a message for the caller. Empty headers are left out."""
        entries = {b"task-id": self._task}
        entries |= {name: text.encode() for name, text in headers.items() if text}
        table = write_table({name: text_entry(text) for name, text in entries.items()})
        values = {
            b"content-type": b"application/json",
            b"correlation-id": self._correlation_id or self._task,
            b"headers": table,
        }
        if reply_to:
            values[b"reply-to"] = reply_to.encode()
        return Publish(
            b"", permitted_reply(self._connection, values), header_of(self._target, values), body
        )

    def _reply(self, message: Publish, done: Routed) -> None:
        """Send a message to the caller's `reply_to`."""
        direct = self._deliveries.direct
        if direct is not None and direct.name == self._target.key:
            direct.deliver(message)
            done(True)
        else:
            self._publisher.route(self._target, [(message, done)])

    def _on_ended(self, result: bool | Failure) -> None:
        """End the wait, unless a retryable error has interrupted it."""
        if isinstance(result, Mq9Error) and result.retryable:
            self._connection.broker.hooks.call_later(AMQP_RETRY_S, self.ask)
            return
        self._connection.awaited_tasks -= 1
        if isinstance(result, Failure):
            self._channel.fail(result, Basic.Publish)

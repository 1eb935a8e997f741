"""A task as its caller sees it.

The caller can disconnect, and any client can continue with the id of the task. `TaskReader` fetches
and unseals the state, and this module has the operations.

The broker can move a task to another agent, and the old mailbox then replies with `moved_to`. Only
TASK.GET and TASK.STREAM follow this, so most operations call `_locate` before they send their
command.
"""

import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final, overload

import msgspec
from msgspec import UNSET, UnsetType

from mq9.client.data.content import Content
from mq9.client.data.plain_sends import check_plain_task
from mq9.client.data.sealing import (
    SEALED,
    Head,
    TaskSeal,
    header,
    is_sealed_value,
    new_head,
    new_id,
    stored_name,
)
from mq9.client.data.times import Duration, Moment, due_fields, seconds
from mq9.client.data.values import encode_json
from mq9.client.data.wire import Payload, SendOptions, message_from
from mq9.client.requests.agent_addresses import open_with_key
from mq9.client.requests.commands import CommandClient
from mq9.client.tasks.corrections import send_correction
from mq9.client.tasks.inputs import result_converter
from mq9.client.tasks.status import (
    ASKING,
    ENDED,
    RETRY_LATER_S,
    RetryLater,
    TaskEvent,
    TaskFailed,
    TaskPage,
    TaskPause,
    TaskStatus,
    task_status,
)
from mq9.client.tasks.task_reader import (
    GENERATION_MAX,
    WAIT_S,
    WHY_TIMEOUT_S,
    TaskReader,
    follow,
    match_own_question,
    split_id,
)
from mq9.client.tasks.task_records import (
    Attempt,
    Part,
    Question,
    Step,
    TaskNode,
    check_name,
    step_from,
)
from mq9.client.transport.retry import NO_LIMIT, CallLimit
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import TOKEN_TTL_S
from mq9.common.files import exact_json
from mq9.errors import NotFound, TaskChanged, TaskEnded, error
from mq9.protocol.address import public_address
from mq9.protocol.consent import UNSEEN_HEADER
from mq9.protocol.duration import milliseconds
from mq9.protocol.reason import short_reason
from mq9.protocol.repairs import Decision

# Applications import all of these from here.
__all__ = [
    "ASKING",
    "ENDED",
    "EVENTS_MAX",
    "GENERATION_MAX",
    "RETRY_LATER_S",
    "WAIT_S",
    "WHY_TIMEOUT_S",
    "RetryLater",
    "Task",
    "TaskEvent",
    "TaskFailed",
    "TaskPage",
    "TaskPause",
    "TaskReader",
    "TaskStatus",
    "follow",
    "split_id",
    "submitted_task",
    "task_status",
]

EVENTS_MAX: Final = internal_bound("client.task.events", 1000)


class Task:
    """A task that any client can follow: `id` is a text, which `Client.task` accepts.

    The id is a secret: who knows it can read the task, answer its questions, and cancel it. The id
    of a sealed task also names its agent and its first message: the client then accepts only values
    that this agent has sealed for this task.
    """

    _may_be_plain = False  # Whether a sealed task may give it plain values.

    def __init__(self, client: CommandClient, id: str) -> None:  # noqa: A002
        self.reader = TaskReader(client, id)
        self.id = id
        # The position of the task in its group, if a `TaskGroup` has returned it.
        self.index: int | None = None
        # If `TaskGroup.questions` has returned the task: the value that it asks, and the question.
        self.question: Any = None
        self.asked: Question | None = None
        # The address with the owner token, if the program has named one. `id` has none.
        self.given_address = self.reader.address
        self._client = client
        self._first_address = self.reader.address
        # The generation of the last event that the caller has seen, or 0, and the value of that
        # event as the broker has it. An answer is meant for this event.
        self._last_event = 0
        self._last_event_value: Any = None

    def __repr__(self) -> str:
        return f"Task({self.id!r})"

    async def status(self) -> TaskStatus:
        """Return the current state of the task. Raises NotFound if it does not exist."""
        status = self.reader.status(await self.reader.get(limit=0, why=True))
        if status.waiting_code != "paused" or status.pause is not None:
            return msgspec.structs.replace(status, result=exact_json.for_program(status.result))
        # Of a private mailbox, only the owner gets the details of a pause.
        await self._open_with_key()
        reply = await self.reader.get_at(self._managed_address(), limit=0, why=True)
        return self.reader.status(reply)

    async def input(self) -> Any:
        """Return what the caller has submitted. A large file is returned as a `File`.

        Returns None if the broker no longer has the input, or if it is sealed.
        """
        item = (await self.reader.get(limit=0, details=True)).get("input")
        if item is None or self.reader.seal is not None:
            return None
        if header(item.get("headers") or {}, SEALED) is not None:
            return None  # The task is sealed, although its id does not say so.
        message = message_from({"msg_id": 0, **item})
        message.set_objects(self._client.objects)
        return message.file if message.is_reference else message.value

    async def attempts(self) -> list[Attempt]:
        """Return the latest runs of the function, with their workers and tracebacks."""
        # Of a private mailbox, only the owner gets workers and tracebacks.
        await self._open_with_key()
        reply = await self.reader.get(limit=0, details=True)
        return msgspec.convert(reply.get("attempts") or [], list[Attempt])

    async def tree(self) -> list[TaskNode]:
        """Return this task, and then all its subtasks and theirs, the oldest first."""
        await self._locate()
        nodes, after = [], None
        while True:
            reply = await self.reader.command("TASK.TREE", {"after": after})
            for fields in reply["tasks"]:
                name, question = fields.get("task"), fields.get("question")
                fields["id"] = f"{fields['mail_address']}/{name}" if name else ""
                fields["question"] = self.reader.open_question(question) if question else None
                nodes.append(msgspec.convert(fields, TaskNode))
            if not (after := reply.get("next")):
                return nodes

    async def steps(self, *, after: int = 0) -> list[Step]:
        """Return what the function has stored: steps, failed tries, sleeps, signals and more.

        `after` is the `number` of the last step that the caller knows.
        """
        await self._locate()
        # Of a private mailbox, only the owner gets results.
        await self._open_with_key()
        steps: list[Step] = []
        while True:
            fields = {"after": after, "values": True}
            reply = await self.reader.command("TASK.STEPS", fields, address=self._managed_address())
            steps += [
                step_from(each) for each in reply.get("steps") or () if each["kind"] != "calls"
            ]
            if not (after := reply.get("next") or 0):
                return steps

    @overload
    async def result[Result](
        self, *, timeout_s: float | None = None, type: type[Result]
    ) -> Result: ...
    @overload
    async def result(self, *, timeout_s: float | None = None, type: Any = None) -> Any: ...
    async def result(
        self,
        *,
        timeout_s: float | None = None,
        type: Any = None,  # noqa: A002
    ) -> Any:
        """Wait until the task has ended, and return its result.

        Raises TaskFailed if there is none, and RequestTimeout after `timeout_s`. The task continues
        in this case. A file is returned as bytes. Above 256 MiB, this raises PAYLOAD_TOO_LARGE: use
        `open_result` or `save_result`.

        `type` converts the result, for example to a dataclass. If the result does not fit, this
        raises INVALID_REQUEST with the field.
        """
        convert = result_converter(type, is_sealed=self.reader.seal is not None)
        return await self._result(timeout_s, convert)

    async def _result(self, timeout_s: float | None, convert: Callable[[Any], Any]) -> Any:
        limit = CallLimit(timeout_s)
        return convert(await self.reader.result_of(*await self.reader.completed(timeout_s), limit))

    async def open_result(self, *, timeout_s: float | None = None) -> Content:
        """Wait as `result` does, and return the result as a stream.

        The stream has the bytes of a file, a text in UTF-8, or else JSON.
        """
        status, _ = await self.reader.completed(timeout_s)
        return self._content(status, NO_LIMIT)

    def _content(self, status: TaskStatus, limit: CallLimit) -> Content:
        if status.result_object:
            return Content(self.reader.download(status, limit))
        if isinstance(status.result, str):
            return Content(status.result.encode())
        return Content(exact_json.encode(status.result))

    async def save_result(
        self, path: str | os.PathLike[str], *, timeout_s: float | None = None
    ) -> None:
        """Write what `open_result` returns to a file, which appears only when it is complete."""
        limit = CallLimit(timeout_s)
        status, _ = await self.reader.completed(timeout_s)
        await self._content(status, limit).asave(path)

    async def events(self, *, after: int = 0, follow: bool = True) -> AsyncIterator[TaskEvent]:
        """Yield the past events of the task and, with `follow`, new ones until it has ended.

        To continue later, pass the `generation` of the last event as `after`.
        """
        address = self._first_address
        while True:
            # With `why`, a look at the history leaves the result undelivered.
            mode = {"max_wait_ms": round(WAIT_S * 1000)} if follow else {"why": True}
            getting = partial(self.reader.get_at, address, after=after, limit=EVENTS_MAX, **mode)
            reply = await self.reader.follow(getting, math.inf if follow else 0)
            for fields in reply["events"]:
                after = fields["generation"]
                # The last event before a move is only a reference.
                if after < reply["generation"] or "moved_to" not in reply:
                    self._last_event, self._last_event_value = after, fields.get("event")
                    if fields["state"] in ASKING:
                        self.reader.knows_own_question, self.reader.shown_question = True, ""
                    yield self.reader.event(fields)
            if after < reply["generation"]:
                continue  # The broker has more events.
            if reply["state"] in ENDED:
                if "moved_to" not in reply:
                    return
                address = self.reader.address = reply["moved_to"]
            elif not follow:
                return

    async def stream(
        self, *, after: str | None = None, questions: bool = False, typed: bool = False
    ) -> AsyncIterator[Part]:
        """Yield the function's live output, and then the result. Raises TaskFailed like `result`.

        `after` is the `cursor` of the last item that the reader has. With `questions`, the stream
        also has each open question of the task and its subtasks. With `typed`, it also has
        reasoning, tool calls, their results and custom events.
        """
        async for part in self.reader.parts(after, questions=questions, typed=typed):
            after = part.cursor
            yield part
        yield Part("result", await self.result(), cursor=after or "")

    async def _read_question(self, generation: int) -> bool:
        """Set `question` to the value of this event, and return whether it is still open."""
        try:
            reply = await self.reader.follow(
                partial(self.reader.get, after=generation - 1, limit=1), math.inf
            )
        except NotFound:
            return False
        if reply["generation"] != generation and reply.get("question_id", math.inf) > generation:
            return False
        (fields,) = reply["events"]
        self.question = self.reader.event(fields).value
        self._last_event = generation
        self._last_event_value = fields.get("event")
        self.asked = msgspec.convert(
            {
                **(exact_json.for_program(fields.get("ask") or {})),
                "id": f".{reply.get('question_id', generation)}",
                "value": self.question,
            },
            Question,
        )
        return True

    def _set_question(self, fields: dict[str, Any]) -> bool:
        """Set `question` to that of a subtask. Returns False if only its parent can answer it."""
        self.asked = self.reader.open_question(fields)
        self.question = None if self.asked is None else self.asked.value
        return self.asked is not None

    async def answer(
        self, payload: Payload, *, question: Question | str | None = None, on_behalf_of: str = ""
    ) -> bool:
        """Answer the question that `events` or `stream` has shown last, or else the open one.

        If several subtasks ask, this needs `question`, which selects one from `stream` or `tree`;
        its `id` is enough. So does an approval that this object has not shown, unless it is the
        first question of the task.

        Returns False if the task does not wait for this answer any more, for example because
        somebody else has answered. Raises Forbidden if the question has approvers, and the user of
        this client is none of them. The task stores `on_behalf_of` as the claim of this user that
        it answers for that person.
        """
        if on_behalf_of and not _is_one_line(on_behalf_of):
            raise error("INVALID_REQUEST", reason="`on_behalf_of` must be one line of text")
        status = await self.reader.get(limit=0)
        question = question or self.asked
        has_own_question = status.get("question_id") or self.reader.knows_own_question
        if question is None and status["state"] not in (*ASKING, *ENDED) and not has_own_question:
            only = await self._only_question_of_subtask()
            if only is not None and not self.reader.shown_question:
                return await self._answer_subtask(only.id, payload, on_behalf_of, is_unseen=True)
        if question is None:
            question = self.reader.shown_question or None

        # The generation that the caller answers; with 0, whichever question is open.
        expected = self._last_event
        if question is not None:
            question_id = question.id if isinstance(question, Question) else question
            own = match_own_question(question_id)
            if not own:
                return await self._answer_subtask(question_id, payload, on_behalf_of)
            expected = int(own[1])

        generation = _open_generation(status, expected)
        if not generation:
            return False

        headers = {"mq9-task": status.get("task", self.reader.name)}
        if not expected:
            headers[UNSEEN_HEADER] = "true"
        if on_behalf_of:
            headers["mq9-on-behalf-of"] = on_behalf_of
        return await self._post_answer(payload, generation, headers)

    async def _post_answer(
        self, payload: Payload, generation: int, headers: dict[str, str]
    ) -> bool:
        """Send the answer to the task's own question, which the event of this generation asks."""
        event = self._last_event_value
        if self._last_event != generation:
            events = (await self.reader.get(after=generation - 1, limit=1))["events"]
            event = events[0].get("event") if events else None
        options, head = self._sealing_of_answer(event)
        headers = headers | {
            "mq9-if-generation": str(generation),
            "mq9-msg-id": self._client.next_id(),  # A parent repeats the request after an outage.
        }
        try:
            await self.reader.request(
                lambda: self._client.post(
                    self.reader.address, payload, options, headers, None, head
                )
            )
        except TaskChanged, TaskEnded:
            return False
        return True

    def _sealing_of_answer(self, question_event: Any) -> tuple[SendOptions, Head | None]:
        """Return the options and the envelope head for the answer to this question."""
        seal = self.reader.seal
        if seal is not None:
            # The answer names its question, so the broker cannot use it for another one.
            _, asked = self._client.sealer.open_value(question_event, "event", seal)
            head = new_head("answer", seal.address, new_id(), asked.id)
            return SendOptions(seal_for=seal.agent), head
        if is_sealed_value(question_event):
            reason = (
                "the task is sealed: an answer needs the complete id that `submit` has returned"
            )
            raise error("NO_KEY", reason=reason)
        if not self._may_be_plain:
            check_plain_task()
        return SendOptions(plain=True), None

    async def _only_question_of_subtask(self) -> Question | None:
        questions = [node.question for node in (await self.tree())[1:] if node.question is not None]
        if len(questions) > 1:
            reason = (
                f"{len(questions)} subtasks ask, so the answer needs `question`: one from "
                "`stream(questions=True)` or `tree`"
            )
            raise error("INVALID_REQUEST", reason=reason)
        return next(iter(questions), None)

    async def _answer_subtask(
        self, question_id: str, payload: Payload, on_behalf_of: str, *, is_unseen: bool = False
    ) -> bool:
        if not question_id:  # An empty id would answer any question.
            raise _unknown_question(question_id)
        json = encode_json(payload, "answer")
        fields: dict[str, Any] = {"answer": msgspec.Raw(json)}
        if not is_unseen:  # The id says that somebody has read the question.
            fields["id"] = question_id
        if on_behalf_of:
            fields["on_behalf_of"] = on_behalf_of
        if self.reader.seal is None:
            if not self._may_be_plain:
                check_plain_task()
        else:
            nodes = [] if question_id in self.reader.askers else await self.tree()
            asker = self.reader.askers.get(question_id)
            if asker is None:
                if any(_has_closed(node, question_id) for node in nodes[1:]):
                    return False
                raise _unknown_question(question_id)
            head = new_head("answer", asker.address, new_id(), asker.id)
            head = msgspec.structs.replace(head, type="json")
            fields["answer"] = self._client.sealer.seal_value(asker.agent, head, json)
        try:
            await self.reader.command("TASK.ANSWER", fields, msg_id=self._client.next_id())
        except TaskChanged, TaskEnded:
            return False
        return True

    async def signal(self, name: str, value: Any = True, *, msg_id: str | None = None) -> bool:
        """Send a named value, which the function gets from `wait_for`, also if it calls this later.

        Signals with the same `msg_id` count once. Returns False if the task has ended.
        """
        fields = signal_fields(self._client, self.reader.seal, name, value)
        if self.reader.seal is None and not self._may_be_plain:
            check_plain_task()
        msg_id = msg_id or self._client.next_id()
        await self._locate()
        try:
            await self.reader.command("TASK.SIGNAL", fields, msg_id=msg_id)
        except TaskEnded:
            return False
        return True

    async def retry(
        self,
        *,
        from_step: str | int | None = None,
        input: Payload | UnsetType = UNSET,  # noqa: A002  # as in `Task.input`
        keep_steps: bool = False,
    ) -> None:
        """Run a failed, rejected or canceled task again, under its id.

        The task keeps its steps. With `from_step`, it forgets the first one with this name and all
        later ones, which run again; with "", all. A number selects the step with this `number`.

        `input` replaces the input. Recorded steps have results for the old one, so a task that has
        any needs either `from_step`, or `keep_steps` to reuse all that have finished.

        Raises TaskChanged if the task is open, and TaskEnded if it has completed.
        """
        if from_step and isinstance(from_step, str):
            from_step = self._stored_name(from_step)
        if input is not UNSET:
            arguments = {"from_step": from_step, "keep_steps": keep_steps}
            await self.reader.request(partial(send_correction, self.reader, input, arguments))
            return
        if keep_steps:
            raise error("INVALID_REQUEST", reason="`keep_steps` needs a new `input`")
        await self._locate()
        await self.reader.command(
            "TASK.RETRY", {"from_step": from_step}, msg_id=self._client.next_id()
        )

    async def decide(self, decision: Decision, *, generation: int) -> None:
        """Resume a paused task, and tell the worker what the call in `status().pause` does.

        With "accept", the call gets the recorded outcome, and does not run. With "run", it runs as
        a new call, although the recorded one has run too. `generation` is that of the status which
        showed the pause: this raises TaskChanged if the task has continued or paused again since.
        """
        await self._locate()
        await self._open_with_key()  # An agent's mailbox is private.
        await self.reader.command(
            "TASK.DECIDE",
            {"decision": decision, "if_generation": generation},
            msg_id=self._client.next_id(),
            address=self._managed_address(),
        )

    async def resume(self) -> bool:
        """Let all worker versions try a paused task again. Returns False if it is not paused."""
        await self._locate()
        reply = await self.reader.command("TASK.RESUME", {})
        return bool(reply.get("resumed"))

    def _locate(self) -> Awaitable[object]:
        """Update `reader.address`, because the broker may have moved the task to another agent."""
        return self.reader.get(limit=0, why=True)  # With `why`, a result stays undelivered.

    def _open_with_key(self) -> Awaitable[bool]:
        return self.reader.request(partial(open_with_key, self._client, self.reader.address))

    def _stored_name(self, name: str) -> str:
        return stored_name(self.reader.seal.id if self.reader.seal is not None else "", name)

    async def token(
        self, *, ttl_s: Duration = TOKEN_TTL_S, may_answer: bool = False, typed: bool = False
    ) -> str:
        """Return a token with which a web page can read this task on the HTTP port.

        With `may_answer`, the page can also answer its questions. Unlike the id, the token permits
        nothing else, and it expires. `typed` is as in `stream`.
        """
        if self.reader.seal is not None:
            raise error(
                "INVALID_REQUEST",
                reason="a sealed task has no token, because a page could not decrypt it",
            )
        await self._locate()
        fields = {
            "ttl_ms": milliseconds(seconds("ttl_s", ttl_s)),
            "may_answer": may_answer,
            "typed": typed or None,
        }
        reply = await self.reader.command("TASK.TOKEN", fields)
        return str(reply["token"])

    async def cancel(self, reason: str = "") -> None:
        """Cancel the task and its subtasks.

        Its worker stops within a second. Raises TaskEnded if it has ended otherwise.
        """
        await self._locate()
        await self.reader.command("TASK.CANCEL", {"reason": short_reason(str(reason)) or None})

    async def delete(self) -> None:
        """Delete a task that has ended, with all its data.

        This includes its input, steps, files, subtasks, dead letter and the copies in its
        conversation.
        """
        await self._locate()
        address = self._managed_address()
        await self.reader.command("TASK.DELETE", {}, msg_id=self._client.next_id(), address=address)

    def _managed_address(self) -> str:
        """Return the task's current address, with the owner token if the program named it."""
        has_moved = self.reader.address != self._first_address
        return self.reader.address if has_moved else self.given_address

    async def move(self, *, delay_s: Duration | None = None, at: Moment | None = None) -> int:
        """Make a delayed task due in `delay_s` seconds, or `at` a time.

        Returns the new time in milliseconds since 1970.

        Raises TaskChanged if the task is not delayed any more, and TaskEnded.
        """
        reply = await self.reader.command("TASK.MOVE", due_fields(delay_s, at))
        return int(reply["due_ms"])


def signal_fields(
    client: CommandClient, seal: TaskSeal | None, name: str, value: Any
) -> dict[str, Any]:
    """Return the fields of a signal as the broker gets them, sealed if the task is."""
    check_name(name, "signal")
    fields = {
        "name": stored_name(seal.id if seal else "", name),
        "value": msgspec.Raw(encode_json(value, "value")),
    }
    if seal is None:
        return fields
    head = new_head("signal", seal.address, new_id(), seal.id)
    return fields | {"value": client.sealer.seal_value(seal.agent, head, exact_json.encode(fields))}


def submitted_task(
    client: CommandClient, address: str, name: str, agent: str | None = None, sealed_id: str = ""
) -> Task:
    """Return the `Task` for a task that the broker has accepted.

    If it is sealed for an `agent`, its id also names that agent's key and the first envelope, to
    which all its values must belong.
    """
    seal = "" if agent is None else f".{client.sealer.recipient(agent).id}.{sealed_id}"
    task = Task(client, f"{public_address(address)}/{name}{seal}")
    task.given_address = task.reader.given_address = address
    return task


def _open_generation(status: dict[str, Any], expected: int) -> int:
    """Return the generation of the task's own open question, or 0 unless the caller means it."""
    # A question stays open while other branches run, and the task is then `working`.
    asked_at: int = status.get("question_id", 0)
    if asked_at and (not expected or expected >= asked_at):
        return asked_at
    generation: int = status["generation"]
    return generation if status["state"] in ASKING and expected in (0, generation) else 0


def _has_closed(node: TaskNode, question_id: str) -> bool:
    """Whether a question that the caller cannot see belongs to this subtask, and is over."""
    has_hidden_question = node.state in ASKING and node.question is None
    return question_id.startswith(f"{node.node}.") and not has_hidden_question


def _unknown_question(question_id: str) -> Exception:
    reason = f"{question_id!r} is not the id of a question that this task can answer"
    return error("INVALID_REQUEST", reason=reason)


def _is_one_line(text: object) -> bool:
    return isinstance(text, str) and {"\r", "\n"}.isdisjoint(text)

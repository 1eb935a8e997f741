"""A task as its caller sees it: the caller can disconnect, and any client can continue with the id of the task."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

import msgspec

from mq9.client.data.content import Content, Download
from mq9.client.data.files import File, with_files
from mq9.client.data.reference import BYTES, OBJECT, read_reference
from mq9.client.data.sealing import SEALED, TaskSeal, header, is_sealed_value, new_head, new_id, stored_name
from mq9.client.data.times import Duration, Moment, due_fields, moment_s, seconds
from mq9.client.data.values import TEXT, decode_payload, encode_json
from mq9.client.data.wire import Payload, SendOptions, message_from, message_payload
from mq9.client.requests.agent_addresses import open_with_key
from mq9.client.requests.commands import CommandClient
from mq9.client.tasks.task_records import Attempt, Part, Question, Step, TaskNode, check_name, step_from
from mq9.client.transport.retry import Closed
from mq9.errors import Mq9Error, NotFound, RequestError, RequestTimeout, TaskChanged, TaskEnded, UnavailableError, error
from mq9.limits import DELAY_S_MAX, TOKEN_TTL_S
from mq9.protocol import task_states
from mq9.protocol.address import public_address
from mq9.protocol.duration import milliseconds
from mq9.protocol.reason import short_reason
from mq9.protocol.routing import Routing
from mq9.protocol.usage import Usage

log = logging.getLogger("mq9.client")

WAIT_S: Final = 30.0  # one TASK.GET waits this long
GENERATION_MAX: Final = 1 << 53  # no task has so many events: a TASK.GET for later ones waits for the end of the task
EVENTS_MAX: Final = 1000
WHY_TIMEOUT_S: Final = 1.0  # a caller whose time is over waits this long for the reason
RETRY_LATER_S: Final = 60
# Programs import these as tuples of plain text.
ASKING: Final = tuple(state.value for state in task_states.TaskState if state in task_states.ASKING)
ENDED: Final = tuple(state.value for state in task_states.OUTCOMES)
_match_own_question: Final = re.compile(r"\.([1-9][0-9]{0,15})").fullmatch  # its generation
# The task, the key of its agent, and its first message.
_match_sealed_id: Final = re.compile(r"([^.]+)\.([0-9a-f]{16})\.([0-9a-f]{32})").fullmatch


class TaskFailed(Mq9Error):
    """A task has ended without a result. `state` is `failed`, `rejected` or `canceled`, and `reason` says why.

    A function of a worker can raise it too: the task then ends at once, and is not tried again. With the state `rejected`,
    another agent may get the task.
    """

    def __init__(self, reason: object = "", *, state: str = "failed") -> None:
        text = str(reason)  # often an exception
        super().__init__("TASK_FAILED", text or f"the task is {state}", status=409)
        self.reason = text
        self.state = state


class RetryLater(Exception):
    """A function of a worker raises this if it cannot work now, for example because another service is not available.

    The group gets the message again after `delay_s` seconds, or `at` a time: a datetime with a time zone, or seconds since 1970.
    This does not count as an attempt, so it can last for days.
    """

    def __init__(self, delay_s: Duration = RETRY_LATER_S, reason: object = "", *, at: Moment | None = None) -> None:
        self.at = None if at is None else moment_s("at", at)
        if self.at is not None:
            if delay_s != RETRY_LATER_S:
                raise ValueError("pass only one of `delay_s` and `at`; with `at`, the text is `reason=`")
            delay_s = max(0.0, self.at - time.time())
        elif isinstance(delay_s, timedelta):
            delay_s = delay_s.total_seconds()
        if not hasattr(delay_s, "__float__") or not 0 <= delay_s <= DELAY_S_MAX:
            raise ValueError(f"delay_s must be 0 to {DELAY_S_MAX} seconds; `at=` is for a point in time within this range")
        self.delay_s = delay_s
        self.reason = str(reason)
        super().__init__(self.reason or f"again in {delay_s:g} s")


class TaskEvent(msgspec.Struct, frozen=True):
    """Something that happened to a task.

    `state` is the state of the task afterwards. `value` is what the worker reported or asked, or what the caller sent.
    The events of a task have the numbers 1, 2, 3 ... in `generation`.
    """

    generation: int
    state: str
    time_ms: int
    value: Any = None
    reason: str = ""


class TaskStatus(msgspec.Struct, frozen=True):
    """The state of a task, and its result if it is completed. Times are in milliseconds since 1970.
    `due_ms` is when a delayed task becomes due. With `result_object`, `result` is only a reference: see `Task.result`.
    `waiting` says why the task waits, and `waiting_code` is the same for programs, for example `no_worker`.
    `usage` counts the calls of language models, also those of its subtasks.
    `routing` says why a task for a `Capability` has gone to its agent."""

    id: str
    state: str
    generation: int
    attempt: int
    created_ms: int
    updated_ms: int
    deadline_ms: int = 0
    reason: str = ""
    session: str = ""
    result: Any = None
    due_ms: int = 0
    result_object: bool = False
    waiting: str = ""
    waiting_code: str = ""
    usage: Usage = Usage()
    routing: Routing | None = None

    @property
    def has_ended(self) -> bool:
        return self.state in ENDED


class TaskPage(msgspec.Struct, frozen=True):
    """Tasks, the latest change first. Pass `next` as `after` to get the next page; it is None on the last page."""

    tasks: tuple[TaskStatus, ...]
    next: str | None = None


class TaskReader:
    """Requests the state of one task, and decodes and decrypts the replies. It follows the task to another agent.

    Tools use it for the fields that `Task` does not return, and durable execution replaces its `completed`.
    """

    def __init__(self, client: CommandClient, id: str) -> None:  # noqa: A002  # the name of the attribute
        address, self.name, key_id, sealed_id = split_id(id, "a task: ADDRESS/TASK")
        self.id = id
        self.client = client
        self.address = address  # changes when the broker moves the task to another agent
        self.seal = TaskSeal(address, sealed_id, client.sealer.name_of(key_id)) if key_id else None
        self.knows_own_question = False  # then an answer without an id is never for a subtask

    async def get(self, **fields: int) -> dict[str, Any]:
        """The reply to TASK.GET, from the agent that has the task now."""
        while "moved_to" in (reply := await self.get_at(self.address, **fields)):
            self.address = reply["moved_to"]
        return reply

    def get_at(self, address: str, **fields: int) -> Awaitable[dict[str, Any]]:
        """The same from one mailbox."""
        wait_s = fields.get("max_wait_ms", 0) / 1000
        return self.client.command("TASK.GET", address, self.name, fields=fields, wait_s=wait_s)

    def status(self, fields: dict[str, Any]) -> TaskStatus:
        """Of a sealed task, `result` contains the result, or the reason for a failure. Raises NOT_SEALED."""
        if self.seal is not None:
            sealed, fields["result_object"] = fields.pop("result", None), False
            if fields["state"] == "completed":
                fields["result"], head = self.client.sealer.open_value(sealed, "result", self.seal)
                fields["result_object"], fields["result_files"] = head.object, head.files
            elif sealed is not None:
                fields["reason"] = str(self.client.sealer.open_value(sealed, "reason", self.seal)[0])
        elif is_sealed_value(fields.get("result")):  # with the short id, it stays as it is stored
            fields["result_object"] = False
        if "result_files" in fields and not fields.get("result_object") and fields["result_files"]:
            whole = with_files(fields.get("result"), self.client.objects)
            if isinstance(whole, File):  # as a file that the function has uploaded
                fields["result_object"], fields["result"]["$object"]["type"] = True, BYTES
        return task_status(self.id, fields)

    def event(self, fields: dict[str, Any]) -> TaskEvent:
        """A sealed message has no value here, because only the worker can open it. A large file has none either."""
        value = fields.get("event")
        if "message" in fields:
            headers = fields["message"].get("headers") or {}
            is_sealed = self.seal is not None or header(headers, SEALED) is not None
            is_file = header(headers, OBJECT) is not None
            value = None if is_sealed or is_file else decode_payload(message_payload(fields["message"]), headers)
        elif self.seal is not None and value is not None:
            value, _ = self.client.sealer.open_value(value, "event", self.seal)
        return msgspec.convert({**fields, "value": value}, TaskEvent)

    def open_question(self, fields: dict[str, Any]) -> Question | None:
        """Of a sealed task, only what its own agent has sealed: the broker could invent the rest. Raises NOT_SEALED."""
        if self.seal is None:
            return msgspec.convert({**fields, "value": fields.get("question")}, Question)
        if not _match_own_question(fields["id"]):
            return None
        value, _ = self.client.sealer.open_value(fields.get("question"), "event", self.seal)
        return Question(fields["id"], value, self.seal.agent, deadline_ms=fields.get("deadline_ms") or 0)

    async def completed(self, timeout_s: float | None) -> tuple[TaskStatus, bool]:
        """The last status, and whether its result contains files."""
        end_s = math.inf if timeout_s is None else _now_s() + timeout_s
        is_question_logged = False
        while True:
            wait_s = WAIT_S if timeout_s is None else max(0.0, min(WAIT_S, end_s - _now_s()))
            fields = {"after": GENERATION_MAX, "limit": 0, "max_wait_ms": round(wait_s * 1000)}
            try:
                reply = await self.client.command("TASK.GET", self.address, self.name, fields=fields, wait_s=wait_s)
            except UnavailableError as failure:
                _check_retry(failure, end_s, f"task {self.id}")
                continue
            if "moved_to" in reply:
                self.address = reply["moved_to"]
                continue
            if reply["state"] in ENDED:
                return self.outcome(reply)
            status = self.status(reply)
            if _now_s() >= end_s:
                text, why = f"no result after {timeout_s:g} s: the task is {status.state}", await self._why() or status.reason
                raise RequestTimeout("TIMEOUT", f"{text}; {why}" if why else text, status=409)
            if status.state == "input-required" and not is_question_logged:
                log.warning("task %s waits for an answer: use `events` and `answer`, or `mq9 task answer`", self.id)
                is_question_logged = True

    def outcome(self, reply: dict[str, Any]) -> tuple[TaskStatus, bool]:
        """What `completed` returns or raises for a task that has ended."""
        status = self.status(reply)
        if status.state != "completed":
            raise TaskFailed(status.reason, state=status.state)
        return status, bool(reply.get("result_files"))

    async def result_of(self, status: TaskStatus, has_files: bool) -> Any:
        """The result for what `completed` has returned."""
        value = await self._load(self.download(status)) if status.result_object else status.result
        return with_files(value, self.client.objects) if has_files else value

    def download(self, status: TaskStatus) -> Download:
        """The content of a result that is an object."""
        return Download(self.client.objects, read_reference(msgspec.json.encode(status.result)))

    def follow(self, get: Callable[[], Awaitable[dict[str, Any]]], end_s: float) -> Awaitable[dict[str, Any]]:
        """Repeat a request until `end_s` while no broker is available."""
        return follow(get, end_s, f"task {self.id}")

    async def parts(self, after: str | None, *, questions: bool) -> AsyncIterator[Part]:
        """The live output without the result."""
        address = self.address
        while True:
            fields = {"after": after or None, "max_wait_ms": round(WAIT_S * 1000), "questions" if questions else "cursors": True}
            getting = partial(self.client.command, "TASK.STREAM", address, self.name, fields=fields, wait_s=WAIT_S)
            reply = await self.follow(getting, math.inf)
            for item in reply.get("parts") or ():
                if item["kind"] != "question":
                    yield self._part(item)
                elif question := self.open_question(item["value"]):
                    self.knows_own_question = bool(_match_own_question(question.id))
                    yield Part("question", question, cursor=item["cursor"])
            after = reply["next"]
            if reply.get("moved_to"):  # another agent has the task
                address = self.address = reply["moved_to"]
            elif reply["ended"]:
                return

    def _part(self, fields: dict[str, Any]) -> Part:
        """Of a sealed task, only values that its agent has sealed: the broker could invent all others. Raises NOT_SEALED."""
        kind, value = fields["kind"], fields.get("value")
        if self.seal is not None:
            if kind in ("summary", "restart"):
                value = "" if kind == "summary" else None
            else:
                kind, (value, _) = "part", self.client.sealer.open_value(value, "part", self.seal)
        return Part(kind, value, fields.get("omitted") or 0, fields.get("cursor") or "")

    async def _load(self, download: Download) -> Any:
        content = await Content(download).load("use `open_result()` or `save_result(path)`")
        kind = download.reference.type
        try:
            return content if kind == BYTES else content.decode() if kind == TEXT else msgspec.json.decode(content)
        except (ValueError, RecursionError):
            raise error("DATA_DAMAGED", reason="the result does not have the type of its reference") from None

    async def _why(self) -> str:
        """Why the task waits; empty if the broker does not say it soon."""
        with suppress(Mq9Error):
            fields = {"limit": 0, "why": True}
            reply = await self.client.command("TASK.GET", self.address, self.name, fields=fields, timeout_s=WHY_TIMEOUT_S)
            return str(reply["waiting"]["text"])
        return ""


class Task:
    """A task that any client can follow: `id` is a text, which `Client.task` accepts.

    The id is a secret: who knows it can read the task, answer its questions, and cancel it. The id of a sealed task
    also names its agent and its first message: the client then accepts only values that this agent has sealed for this task.
    """

    def __init__(self, client: CommandClient, id: str) -> None:  # noqa: A002  # the name of the attribute
        self.reader = TaskReader(client, id)
        self.id = id
        self.index: int | None = None  # in its group, if a `TaskGroup` has returned the task
        self.question: Any = None  # what it asks, if `TaskGroup.questions` has returned the task
        self._client = client
        self._first_address = self.reader.address
        self._last_event = 0
        self._question: Any = None  # the value of this event, as the broker has it
        self.asked: Question | None = None  # if `TaskGroup.questions` has returned the task

    def __repr__(self) -> str:
        return f"Task({self.id!r})"

    async def status(self) -> TaskStatus:
        """The state of the task now. Raises NotFound if it does not exist."""
        return self.reader.status(await self.reader.get(limit=0, why=True))

    async def input(self) -> Any:
        """What the caller has submitted; a large file as a `File`. None if the broker has it no more, or if it is sealed."""
        item = (await self.reader.get(limit=0, details=True)).get("input")
        if item is None or self.reader.seal is not None or header(item.get("headers") or {}, SEALED) is not None:
            return None
        message = message_from({"msg_id": 0, **item})
        message.set_objects(self._client.objects)
        return message.file if message.is_reference else message.value

    async def attempts(self) -> list[Attempt]:
        """The latest runs of the function, with their workers and tracebacks."""
        await open_with_key(self._client, self.reader.address)  # only the owner of a private mailbox gets those
        return msgspec.convert((await self.reader.get(limit=0, details=True)).get("attempts") or [], list[Attempt])

    async def tree(self) -> list[TaskNode]:
        """This task, and then all its subtasks and theirs, the oldest first."""
        await self.reader.get(limit=0)  # finds the current address
        nodes, after = [], None
        while True:
            reply = await self._client.command("TASK.TREE", self.reader.address, self.reader.name, fields={"after": after})
            for fields in reply["tasks"]:
                fields["id"] = f"{fields['mail_address']}/{fields['task']}" if fields.get("task") else ""
                fields["question"] = self.reader.open_question(fields["question"]) if fields.get("question") else None
                nodes.append(msgspec.convert(fields, TaskNode))
            if not (after := reply.get("next")):
                return nodes

    async def steps(self, *, after: int = 0) -> list[Step]:
        """What the function has stored: steps, failed tries, sleeps, signals ... `after` is the `number` of a known one."""
        await self.reader.get(limit=0)  # finds the current address
        await open_with_key(self._client, self.reader.address)  # only the owner of a private mailbox gets results
        steps: list[Step] = []
        while True:
            fields = {"after": after, "values": True}
            reply = await self._client.command("TASK.STEPS", self.reader.address, self.reader.name, fields=fields)
            steps += map(step_from, reply.get("steps") or ())
            if not (after := reply.get("next") or 0):
                return steps

    async def result(self, *, timeout_s: float | None = None) -> Any:
        """Wait until the task has ended, and return its result.

        Raises TaskFailed if there is none, and RequestTimeout after `timeout_s`. The task continues in this case.
        A file is returned as bytes. Above 256 MiB, this raises PAYLOAD_TOO_LARGE: use `open_result` or `save_result`.
        """
        return await self.reader.result_of(*await self.reader.completed(timeout_s))

    async def open_result(self, *, timeout_s: float | None = None) -> Content:
        """Wait as `result` does, and return the result as a stream: the bytes of a file, text in UTF-8, or else JSON."""
        status, _ = await self.reader.completed(timeout_s)
        if status.result_object:
            return Content(self.reader.download(status))
        return Content(status.result.encode() if isinstance(status.result, str) else msgspec.json.encode(status.result))

    async def save_result(self, path: str | os.PathLike[str], *, timeout_s: float | None = None) -> None:
        """Write what `open_result` returns to a file, which appears only when it is complete."""
        await (await self.open_result(timeout_s=timeout_s)).asave(path)

    async def events(self, *, after: int = 0, follow: bool = True) -> AsyncIterator[TaskEvent]:
        """What has happened to the task, and then new events until it has ended; without `follow`, only what has happened.

        To continue later, pass the `generation` of the last event as `after`.
        """
        address = self._first_address
        while True:
            wait_ms = round(WAIT_S * 1000) if follow else 0
            getting = partial(self.reader.get_at, address, after=after, limit=EVENTS_MAX, max_wait_ms=wait_ms)
            reply = await self.reader.follow(getting, math.inf if follow else 0)
            for fields in reply["events"]:
                after = fields["generation"]
                if after < reply["generation"] or "moved_to" not in reply:  # the last event before a move is only a reference
                    self._last_event, self._question = after, fields.get("event")
                    self.reader.knows_own_question |= fields["state"] in ASKING
                    yield self.reader.event(fields)
            if after >= reply["generation"] and reply["state"] in ENDED:
                if "moved_to" not in reply:
                    return
                address = self.reader.address = reply["moved_to"]
            elif after >= reply["generation"] and not follow:
                return

    async def stream(self, *, after: str | None = None, questions: bool = False) -> AsyncIterator[Part]:
        """The live output of the function, and at last the result. Raises TaskFailed as `result` does.

        `after` is the `cursor` of the last item that the reader has. With `questions`, the stream also has each open question
        of the task and its subtasks.
        """
        async for part in self.reader.parts(after, questions=questions):
            after = part.cursor
            yield part
        yield Part("result", await self.result(), cursor=after or "")

    async def _read_question(self, generation: int) -> bool:
        """Set `question` to the value of this event. False: the task does not wait for its answer any more."""
        try:
            reply = await self.reader.follow(partial(self.reader.get, after=generation - 1, limit=1), math.inf)
        except NotFound:
            return False
        if reply["generation"] != generation:
            return False
        (fields,) = reply["events"]
        self._last_event, self._question, self.question = generation, fields.get("event"), self.reader.event(fields).value
        self.asked = msgspec.convert({**(fields.get("ask") or {}), "id": f".{generation}", "value": self.question}, Question)
        return True

    def _set_question(self, fields: dict[str, Any]) -> bool:
        """Set `question` to that of a subtask. False: only its parent can answer it."""
        self.asked = self.reader.open_question(fields)
        self.question = self.asked and self.asked.value
        return self.asked is not None

    async def answer(self, payload: Payload, *, question: Question | str | None = None) -> bool:
        """Answer the question of the worker: the latest one, or that of the last event from `events`.
        If only a subtask asks, this answers its question. If several do, it needs `question`.

        `question` selects one from `stream` or `tree`, also of a subtask; its `id` is enough.
        Returns False if the task does not wait for this answer any more, for example because somebody else has answered.
        """
        status = await self.reader.get(limit=0)
        generation, expected = status["generation"], self._last_event
        question = question or self.asked
        if question is None and status["state"] == "working" and not self.reader.knows_own_question:
            question = await self._only_question_of_subtask()
        if question is not None:
            question_id = question.id if isinstance(question, Question) else question
            if not (own := _match_own_question(question_id)):
                return await self._answer_subtask(question_id, payload)
            expected = int(own[1])
        if status["state"] not in ASKING or expected not in (0, generation):
            return False
        event = self._question
        if self._last_event != generation:
            event = next((each.get("event") for each in (await self.reader.get(after=generation - 1, limit=1))["events"]), None)
        options, head = SendOptions(), None
        if self.reader.seal is not None:  # the answer names its question, so the broker cannot use it for another one
            _, asked = self._client.sealer.open_value(event, "event", self.reader.seal)
            options, head = (
                SendOptions(seal_for=self.reader.seal.agent),
                new_head("answer", self.reader.seal.address, new_id(), asked.id),
            )
        elif is_sealed_value(event):
            raise error("NO_KEY", reason="the task is sealed: an answer needs the complete id that `submit` has returned")
        headers = {"mq9-task": self.reader.name, "mq9-if-generation": str(generation)}
        try:
            await self._client.post(self.reader.address, payload, options, headers, None, head)
        except (TaskChanged, TaskEnded):
            return False
        return True

    async def _only_question_of_subtask(self) -> Question | None:
        try:
            questions = [node.question for node in (await self.tree())[1:] if node.question is not None]
        except RequestError as failure:
            if failure.code not in ("UNKNOWN_COMMAND", "INVALID_REQUEST"):
                raise
            return None  # the broker has no subtasks
        if len(questions) > 1:
            reason = f"{len(questions)} subtasks ask, so the answer needs `question`: one from `stream(questions=True)` or `tree`"
            raise error("INVALID_REQUEST", reason=reason)
        return next(iter(questions), None)

    async def _answer_subtask(self, question_id: str, payload: Payload) -> bool:
        if self.reader.seal is not None or not question_id:  # the answer would be plain, or for any question
            raise error("INVALID_REQUEST", reason=f"{question_id!r} is not the id of a question that this task can answer")
        fields = {"id": question_id, "answer": msgspec.Raw(encode_json(payload, "answer"))}
        try:
            await self._client.command(
                "TASK.ANSWER", self.reader.address, self.reader.name, fields=fields, msg_id=self._client.next_id()
            )
        except (TaskChanged, TaskEnded):
            return False
        return True

    async def signal(self, name: str, value: Any = True, *, msg_id: str | None = None) -> bool:
        """Send a named value, which the function gets from `wait_for`, also if it calls this later.

        Signals with the same `msg_id` count once. Returns False if the task has ended.
        """
        check_name(name, "signal")
        await self.reader.get(limit=0)  # finds the current address
        sent: Any = msgspec.Raw(encode_json(value, "value"))
        if self.reader.seal is not None:
            name, head = self._stored_name(name), new_head("signal", self.reader.seal.address, new_id(), self.reader.seal.id)
            sent = self._client.sealer.seal_value(
                self.reader.seal.agent, head, msgspec.json.encode({"name": name, "value": sent})
            )
        fields, msg_id = {"name": name, "value": sent}, msg_id or self._client.next_id()
        try:
            await self._client.command("TASK.SIGNAL", self.reader.address, self.reader.name, fields=fields, msg_id=msg_id)
        except TaskEnded:
            return False
        return True

    async def retry(self, *, from_step: str | None = None) -> None:
        """Run a failed, rejected or canceled task again, under its id. Raises TaskChanged if it is open, or TaskEnded.

        The task keeps its steps. With `from_step`, it forgets the first one with this name and all later ones; with "", all.
        """
        await self.reader.get(limit=0)  # finds the current address
        fields = {"from_step": from_step and self._stored_name(from_step)}
        await self._client.command(
            "TASK.RETRY", self.reader.address, self.reader.name, fields=fields, msg_id=self._client.next_id()
        )

    def _stored_name(self, name: str) -> str:
        return stored_name(self.reader.seal.id if self.reader.seal is not None else "", name)

    async def token(self, *, ttl_s: Duration = TOKEN_TTL_S, may_answer: bool = False) -> str:
        """A text with which a web page can read this task on the HTTP port, and with `may_answer` also answer its questions.

        Unlike the id, it permits nothing else, and it expires.
        """
        if self.reader.seal is not None:
            raise error("INVALID_REQUEST", reason="a sealed task has no token, because a page could not decrypt it")
        await self.reader.get(limit=0)  # finds the current address
        fields = {"ttl_ms": milliseconds(seconds("ttl_s", ttl_s)), "may_answer": may_answer}
        return str((await self._client.command("TASK.TOKEN", self.reader.address, self.reader.name, fields=fields))["token"])

    async def cancel(self, reason: str = "") -> None:
        """Cancel the task and its subtasks. Its worker stops within a second. Raises TaskEnded if it has ended otherwise."""
        await self.reader.get(limit=0)  # finds the current address
        await self._client.command(
            "TASK.CANCEL", self.reader.address, self.reader.name, fields={"reason": short_reason(str(reason)) or None}
        )

    async def move(self, *, delay_s: Duration | None = None, at: Moment | None = None) -> int:
        """Make a delayed task due in `delay_s` seconds, or `at` a time. Returns the new time in milliseconds since 1970.

        Raises TaskChanged if the task is not delayed any more, and TaskEnded.
        """
        reply = await self._client.command("TASK.MOVE", self.reader.address, self.reader.name, fields=due_fields(delay_s, at))
        return int(reply["due_ms"])


def submitted_task(client: CommandClient, address: str, name: str, agent: str | None = None, sealed_id: str = "") -> Task:
    """A new task. If it is sealed for an `agent`, its id says what its values must belong to."""
    seal = "" if agent is None else f".{client.sealer.recipient(agent).id}.{sealed_id}"
    return Task(client, f"{public_address(address)}/{name}{seal}")


def split_id(id: str, form: str) -> tuple[str, str, str, str]:  # noqa: A002
    """The address, the name for the broker, and if it is sealed, the key of the agent and the id of the envelope."""
    address, separator, name = id.rpartition("/")
    sealed = "." in name and _match_sealed_id(name)
    if not separator or not address or not name or ("." in name and not sealed):
        raise error("INVALID_REQUEST", reason=f"{id!r} is not the id of {form}")
    return (address, sealed[1], sealed[2], sealed[3]) if sealed else (address, name, "", "")


async def follow(get: Callable[[], Awaitable[dict[str, Any]]], end_s: float, what: str) -> dict[str, Any]:
    """Repeat a request until `end_s` while no broker is available, for example because it restarts."""
    while True:
        try:
            return await get()
        except UnavailableError as failure:
            _check_retry(failure, end_s, what)


def _check_retry(failure: UnavailableError, end_s: float, what: str) -> None:
    """Raise the failure if the caller must not repeat its request."""
    if isinstance(failure, Closed) or _now_s() >= end_s:
        raise failure
    log.warning("cannot follow %s: %s; retrying", what, failure)


def _now_s() -> float:
    return asyncio.get_running_loop().time()


def task_status(id: str, fields: dict[str, Any]) -> TaskStatus:  # noqa: A002
    """The state of a task in a reply."""
    fields["id"] = id
    if "waiting" in fields:
        fields["waiting_code"], fields["waiting"] = fields["waiting"]["code"], fields["waiting"]["text"]
    return msgspec.convert(fields, TaskStatus)

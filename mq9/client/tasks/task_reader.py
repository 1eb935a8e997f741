"""Reads one task from the broker, also across reconnects and moves to another agent.

The caller of a sealed task does not trust the broker with its values. So the reader accepts a
result, an event, a question or a part only if the task's agent has sealed it for this task, and
raises NOT_SEALED otherwise.
"""

import asyncio
import logging
import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from mq9.client.data.content import Content, Download
from mq9.client.data.files import File, cluster_of, name_cluster, with_files
from mq9.client.data.reference import BYTES, OBJECT, read_reference
from mq9.client.data.sealing import SEALED, TaskSeal, header, is_sealed_value
from mq9.client.data.values import TEXT, decode_payload
from mq9.client.data.wire import message_payload
from mq9.client.requests.commands import CommandClient
from mq9.client.requests.objects import ObjectStore
from mq9.client.tasks.status import (
    ENDED,
    TaskEvent,
    TaskStatus,
    task_failure,
    task_status,
)
from mq9.client.tasks.task_records import SEALED_REFUSAL, Part, Question
from mq9.client.transport.retry import GRACE_S, NO_LIMIT, CallLimit, Closed
from mq9.common.files import exact_json
from mq9.errors import Mq9Error, RequestTimeout, UnavailableError, error
from mq9.protocol import labels
from mq9.protocol.address import public_address

log = logging.getLogger("mq9.client")

WAIT_S: Final = 30.0  # One TASK.GET waits this long.
# No task has this many events, so a TASK.GET for later ones waits for the end of the task.
GENERATION_MAX: Final = 1 << 53
WHY_TIMEOUT_S: Final = 1.0  # A caller whose time is over waits this long for the reason.
# A question id is NODE.GENERATION. If the task itself asks, the node is 0 or omitted.
match_own_question: Final = re.compile(r"(?:0{16})?\.([1-9][0-9]{0,15})").fullmatch
# A sealed id names the task, the key of its agent, and its first message.
_match_sealed_id: Final = re.compile(r"([^.]+)\.([0-9a-f]{16})\.([0-9a-f]{32})").fullmatch


class TaskReader:
    """Requests the state of one task, and decodes and decrypts the replies.

    It follows the task to another agent.

    Tools use it for the fields that `Task` does not return. For a subtask, durable execution
    replaces `completed`, and the methods that decide what an outage does.
    """

    def __init__(self, client: CommandClient, id: str) -> None:  # noqa: A002
        address, self.name, key_id, sealed_id = split_id(id, "a task: ADDRESS/TASK")
        self.id = id
        self.client = client
        self.address = address  # This changes when the broker moves the task to another agent.
        # With its owner token, which the id lacks, the reader also gets the text of an exception.
        self.given_address = address
        self.seal = TaskSeal(address, sealed_id, client.sealer.name_of(key_id)) if key_id else None
        # Once the caller has seen the task's own question, an answer without an id is never meant
        # for a subtask.
        self.knows_own_question = False
        # The id of the last question that `parts` has yielded. An answer without an id is for it.
        self.shown_question = ""
        # Ask the broker for errors without the text of exceptions, as an outsider gets them.
        self.redacts = False
        # The sealed questions of subtasks by their ids: what an answer must be sealed for.
        self.askers: dict[str, TaskSeal] = {}

    def request[Result](self, send: Callable[[], Awaitable[Result]]) -> Awaitable[Result]:
        """Send a request about the task. Every request of a `Task` passes this method."""
        return send()

    def objects(self, limit: CallLimit = NO_LIMIT) -> ObjectStore:
        """Return the store from which a call with this limit downloads the result."""
        return self.client.objects if limit.timeout_s is None else self.client.objects.within(limit)

    def reply_timeout_s(self, limit: CallLimit, wait_s: float) -> float | None:
        """Return how long the reply to a long poll may take after its wait; None is as usual."""
        if limit.timeout_s is None:
            return None
        if limit.left_s <= wait_s:
            return GRACE_S
        return limit.reply_timeout_s(self.client.timeout_s, wait_s)

    def command(
        self, name: str, fields: Mapping[str, object], *, address: str = "", msg_id: str = ""
    ) -> Awaitable[dict[str, Any]]:
        """Send a command about the task, by default to the mailbox that had it last."""
        arguments = name, address or self.address, self.name
        return self.request(partial(self.client.command, *arguments, fields=fields, msg_id=msg_id))

    async def get(self, **fields: int) -> dict[str, Any]:
        """Send TASK.GET to the agent that has the task now, and return the reply."""
        while "moved_to" in (reply := await self.get_at(self.address, **fields)):
            self.address = reply["moved_to"]
        return reply

    async def get_at(self, address: str, **fields: int) -> dict[str, Any]:
        """Send TASK.GET to one mailbox, without following a move."""
        return await self.request(partial(self._get, address, fields))

    async def _get(
        self, address: str, fields: dict[str, int], timeout_s: float | None = None
    ) -> dict[str, Any]:
        wait_s = fields.get("max_wait_ms", 0) / 1000
        if address == public_address(self.given_address):
            address = self.given_address
        if self.redacts:
            fields = {**fields, "redact": True}
        with exact_json.keeping_all_digits():  # A declared type may need them.
            return await self.client.command(
                "TASK.GET", address, self.name, fields=fields, wait_s=wait_s, timeout_s=timeout_s
            )

    def _wait_once(self, limit: CallLimit) -> Awaitable[dict[str, Any]]:
        """Send one long poll for the end of the task."""
        wait_s = min(WAIT_S, limit.left_s)
        fields = {"after": GENERATION_MAX, "limit": 0, "max_wait_ms": round(wait_s * 1000)}
        return self._get(self.address, fields, self.reply_timeout_s(limit, wait_s))

    def status(self, fields: dict[str, Any]) -> TaskStatus:
        """Decode the status in a reply, which this modifies. Raises NOT_SEALED.

        For a sealed task, the field `result` has the envelope of the result, or of the reason for a
        failure.
        """
        if self.seal is not None:
            sealed = fields.pop("result", None)
            fields["result_object"] = False
            if fields["state"] == "completed":
                fields["result"], head = self.client.sealer.open_value(sealed, "result", self.seal)
                fields["result_object"], fields["result_files"] = head.object, head.files
            elif sealed is not None:
                reason, _ = self.client.sealer.open_value(sealed, "reason", self.seal)
                fields["reason"] = str(reason)
        elif is_sealed_value(fields.get("result")):
            # A caller with only the short id gets the envelope as it is stored.
            fields["result_object"] = False
        if fields.get("result_files") or fields.get("result_object"):
            name_cluster(fields.get("result"), cluster_of(self.address))
        if fields.get("result_files") and not fields.get("result_object"):
            whole = with_files(fields.get("result"), self.client.objects)
            if isinstance(whole, File):  # Treat it like a file that the function has uploaded.
                fields["result_object"] = True
                fields["result"]["$object"]["type"] = BYTES
        return task_status(self.id, fields)

    def event(self, fields: dict[str, Any]) -> TaskEvent:
        """Decode an event.

        A sealed message has no value here, because only the worker can open it. A large file has
        none either.
        """
        value = fields.get("event")
        if "message" in fields:
            headers = fields["message"].get("headers") or {}
            is_sealed = self.seal is not None or header(headers, SEALED) is not None
            is_file = header(headers, OBJECT) is not None
            value = None
            if not (is_sealed or is_file):
                value = decode_payload(message_payload(fields["message"]), headers)
        elif self.seal is not None and value is not None:
            value, _ = self.client.sealer.open_value(value, "event", self.seal)
        return msgspec.convert(exact_json.for_program({**fields, "value": value}), TaskEvent)

    def open_question(self, fields: dict[str, Any]) -> Question | None:
        """Decode a question. Raises NOT_SEALED.

        For a sealed task, this keeps only what an agent has sealed, because the broker could
        invent the rest. It returns None for a subtask's question that is not for this caller.
        """
        if self.seal is None:
            return msgspec.convert(
                exact_json.for_program({**fields, "value": fields.get("question")}), Question
            )
        if not match_own_question(fields["id"]):
            return self._question_of_subtask(fields, self.seal)
        value, head = self.client.sealer.open_value(fields.get("question"), "event", self.seal)
        schema = None
        if "schema" in fields:
            schema, of_schema = self.client.sealer.open_value(fields["schema"], "schema", self.seal)
            if of_schema.id != head.id:
                raise error("NOT_SEALED", reason="the schema belongs to another question")
        return Question(
            fields["id"],
            exact_json.for_program(value),
            self.seal.agent,
            schema=exact_json.for_program(schema),
            **_rules_of_broker(fields),
        )

    def _question_of_subtask(self, fields: dict[str, Any], seal: TaskSeal) -> Question | None:
        if "sealed" not in fields:
            return None
        try:
            value, opened = self.client.sealer.open_question(fields["sealed"], seal)
        except Mq9Error as failure:
            log.warning("cannot open the question of a subtask: %s", failure)
            return None
        # The first one stays, so the broker cannot exchange a question that the caller has read.
        asker = TaskSeal(opened.head.to, opened.head.id, opened.sender)
        if self.askers.setdefault(fields["id"], asker) != asker:
            return None
        return Question(
            fields["id"], exact_json.for_program(value), opened.sender, **_rules_of_broker(fields)
        )

    async def completed(self, timeout_s: float | None) -> tuple[TaskStatus, bool]:
        """Wait for the result. Returns the last status, and whether the result contains files."""
        limit = CallLimit(timeout_s)
        is_question_logged = False
        while True:
            try:
                reply = await self.request(partial(self._wait_once, limit))
            except UnavailableError as failure:
                if limit.left_s:
                    _check_retry(failure, math.inf, f"task {self.id}")
                    continue
                if not hasattr(self.client, "channel"):  # A test double may lack it.
                    raise
                connection = self.client.channel.connection
                raise connection.error_at_limit(failure, limit, self.client.timeout_s) from None
            if "moved_to" in reply:
                self.address = reply["moved_to"]
                continue
            if reply["state"] in ENDED:
                return self.outcome(reply)
            status = self.status(reply)
            if not limit.left_s:
                text = f"no result after {timeout_s:g} s: the task is {status.state}"
                why = await self._why() or status.reason
                raise RequestTimeout("TIMEOUT", f"{text}; {why}" if why else text, status=409)
            if status.state == "input-required" and not is_question_logged:
                log.warning(
                    "task %s waits for an answer: use `events` and `answer`, or `mq9 task answer`",
                    self.id,
                )
                is_question_logged = True

    def outcome(self, reply: dict[str, Any]) -> tuple[TaskStatus, bool]:
        """Return or raise what `completed` does, for the reply about a task that has ended."""
        status = self.status(reply)
        if status.state != "completed":
            # The broker cannot redact the reason of a sealed task.
            is_deliberate = self.seal is None and not reply.get("raised")
            raise task_failure(status.reason, state=status.state, is_deliberate=is_deliberate)
        return status, bool(reply.get("result_files"))

    async def result_of(
        self, status: TaskStatus, has_files: bool, limit: CallLimit = NO_LIMIT
    ) -> Any:
        """Return the value of the result that `completed` has reported."""
        value = status.result
        if status.result_object:
            value = await self._load(self.download(status, limit))
        if not has_files:
            return value
        name_cluster(value, cluster_of(self.address))
        return with_files(value, self.objects())

    def download(self, status: TaskStatus, limit: CallLimit = NO_LIMIT) -> Download:
        """Return the download for a result that is an object."""
        return Download(self.objects(limit), read_reference(msgspec.json.encode(status.result)))

    def follow(
        self, get: Callable[[], Awaitable[dict[str, Any]]], end_s: float
    ) -> Awaitable[dict[str, Any]]:
        """Repeat a request until `end_s` while no broker is available."""
        return follow(get, end_s, f"task {self.id}")

    async def parts(
        self, after: str | None, *, questions: bool, typed: bool = False
    ) -> AsyncIterator[Part]:
        """Yield the live output, without the result."""
        address = self.address
        while True:
            fields = {
                "after": after or None,
                "max_wait_ms": round(WAIT_S * 1000),
                "questions" if questions else "cursors": True,
            }
            if typed:
                fields["typed"] = True
            getting = partial(
                self.client.command, "TASK.STREAM", address, self.name, fields=fields, wait_s=WAIT_S
            )
            reply = await self.follow(partial(self.request, getting), math.inf)
            for item in reply.get("parts") or ():
                if item["kind"] != "question":
                    part = self._part(item)
                    # The client filters too, because the broker cannot read a sealed label.
                    if typed or part.type == labels.TEXT:
                        yield part
                elif question := self.open_question(item["value"]):
                    self.knows_own_question = bool(match_own_question(question.id))
                    self.shown_question = question.id
                    yield Part("question", question, cursor=item["cursor"])
            after = reply["next"]
            if reply.get("moved_to"):  # Another agent has the task.
                address = self.address = reply["moved_to"]
            elif reply["ended"]:
                return

    def _part(self, fields: dict[str, Any]) -> Part:
        """Decode a part of the live output. Raises NOT_SEALED.

        For a sealed task, this keeps only the values that its agent has sealed, because the broker
        could invent all others.
        """
        kind, value, label = fields["kind"], fields.get("value"), fields
        if self.seal is not None:
            label = {}
            if kind in ("summary", "restart"):
                value = "" if kind == "summary" else None
            else:
                kind = "part"
                value, _ = self.client.sealer.open_value(value, "part", self.seal)
                if "label" in fields:
                    label, _ = self.client.sealer.open_value(fields["label"], "part", self.seal)
                if not isinstance(label, dict):
                    raise error("DATA_DAMAGED", reason="the label of a part is not an object")
        return Part(
            kind,
            exact_json.for_program(label.get("value", value)),
            omitted=fields.get("omitted") or 0,
            cursor=fields.get("cursor") or "",
            type=label.get("type", labels.TEXT),
            source=label.get("source", ""),
            id=label.get("id", ""),
        )

    async def _load(self, download: Download) -> Any:
        content = await Content(download).load("use `open_result()` or `save_result(path)`")
        kind = download.reference.type
        if kind == BYTES:
            return content
        try:
            return content.decode() if kind == TEXT else exact_json.decode(content)
        except ValueError, RecursionError:
            raise error(
                "DATA_DAMAGED", reason="the result does not have the type of its reference"
            ) from None

    async def _why(self) -> str:
        """Return why the task waits, or "" if the broker does not say it soon."""
        with suppress(Mq9Error):
            fields: dict[str, int] = {"limit": 0, "why": True}
            reply = await self._get(self.address, fields, WHY_TIMEOUT_S)
            return str(reply["waiting"]["text"])
        return ""


def _rules_of_broker(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a sealed question that are not sealed.

    The broker could invent a refusal that advises the person, so only its presence counts.
    """
    return {
        "deadline_ms": fields.get("deadline_ms") or 0,
        "approvers": fields.get("approvers") or [],
        "refusal": SEALED_REFUSAL if fields.get("refusal") else "",
    }


def split_id(id: str, form: str) -> tuple[str, str, str, str]:  # noqa: A002
    """Split an id into the address, the name, the agent's key id and the first envelope's id.

    The last two are empty unless the id is sealed. `form` describes the id in an error.
    """
    address, separator, name = id.rpartition("/")
    if separator and address and name:
        if "." not in name:
            return address, name, "", ""
        if sealed := _match_sealed_id(name):
            return address, sealed[1], sealed[2], sealed[3]
    raise error("INVALID_REQUEST", reason=f"{id!r} is not the id of {form}")


async def follow(
    get: Callable[[], Awaitable[dict[str, Any]]], end_s: float, what: str
) -> dict[str, Any]:
    """Repeat a request until `end_s` while no broker is available, as during a restart."""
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

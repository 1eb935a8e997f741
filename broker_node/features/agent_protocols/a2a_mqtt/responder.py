"""The broker as the responder of the profile: a request for an offered agent becomes a task.

The requester chooses the id of its task. This is the idempotency id of the SEND, so every broker
finds the task again. A further message with the same id is a repetition, or the answer to a
question.

A `Responder` lives for one request. It streams the output of the task, until the task ends or asks.
"""

import re
from base64 import b32encode
from hashlib import sha256
from typing import Final
from urllib.parse import quote, unquote

import msgspec

from broker_node.core import Broker, Client, Done
from broker_node.features.agent_protocols.a2a_mqtt import wire
from broker_node.features.agent_protocols.offers import Caller
from broker_node.features.agent_protocols.proxy import Json, once
from mq9.common.config.limits import GENERATED_ADDRESS_CHARS
from mq9.errors import CapacityError, Mq9Error
from mq9.nats.frames import Publish
from mq9.protocol.headers import with_lines
from mq9.protocol.shown_questions import ShownQuestions
from mq9.protocol.task_states import ASKING

_is_uuid: Final = re.compile(r"(?i)[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}").fullmatch
_ERROR_NAMES: Final = {
    wire.UNAVAILABLE: "responder_unavailable",
    wire.TRANSPORT: "transport_protocol_error",
}
_CODES: Final = {
    "TASK_NOT_FOUND": wire.TASK_NOT_FOUND,
    "TASK_EVICTED": wire.TASK_NOT_FOUND,
    "TASK_ENDED": wire.NOT_CANCELABLE,
    "FORBIDDEN": wire.INVALID_REQUEST,
}
# This URN marks the card of an executor of the A2A SDK, whose input and output are A2A already.
_EXECUTOR: Final = "urn:mq9:a2a:v1"
_NO_TASK: Final = b"mq9-task: %b\r\n" % (b"0" * GENERATED_ADDRESS_CHARS)


class _RpcError(Exception):
    """A JSON-RPC error. Its arguments are the code and the text."""


class _Params(msgspec.Struct):
    """The parameters of all supported methods."""

    id: str = ""
    message: wire.Content = msgspec.field(default_factory=wire.Content)
    configuration: Json | None = None


class Responder(Caller):
    """Serves one A2A request with a task. The task continues when the requester disconnects."""

    def __init__(
        self, broker: Broker, client: Client, request: Publish, done: Done, shown: ShownQuestions
    ) -> None:
        """Begin to serve a request.

        `done` confirms the publication with the first response, so after the task is durable.
        """
        super().__init__(broker, client)
        self._request = request
        self._shown = shown
        self._done: Done | None = done
        self._properties = wire.properties_of(request)
        self._rpc_id: object = None
        self._is_executor = False
        self._id = ""  # the requester's id of the task; `task` is the id in mq9
        self._context = ""  # the A2A context id
        self._first_message = ""  # the idempotency id of the message that has opened the task
        self._first_parts = ""  # the digest of its parts; empty if release 0.11 has stored it
        if self.hold(len(request.payload)):
            self.spawn(self._run())
        else:
            self.close()

    def on_closing(self) -> None:
        self._confirm()

    def _confirm(self) -> None:
        """Confirm the publication of the request, once."""
        done = self._done
        self._done = None
        if done is not None:
            done(None)

    async def _run(self) -> None:
        self.address = await self._find_mailbox()
        try:
            if self.address:
                await self._serve()
        except _RpcError as failure:
            self._refuse(*failure.args)
        except msgspec.ValidationError as failure:
            self._refuse(wire.INVALID_PARAMS, str(failure))
        except Mq9Error as failure:
            if failure.retryable or isinstance(failure, CapacityError):
                self._refuse(wire.UNAVAILABLE, failure.text)
            else:
                self._refuse(_CODES.get(failure.code, wire.INVALID_PARAMS), failure.text)
        self.close()

    async def _find_mailbox(self) -> str:
        """Return the mailbox of the offered agent that the request names.

        If the result is empty, or after an error, the broker stays silent, because an agent of the
        profile may answer.
        """
        for name in wire.names_at(wire.place_in(self._request.subject, wire.REQUEST)):
            reply = await self.call("AGENT.DISCOVER", {"name": name, "status": "any"})
            if reply.get("partial") and not reply["agents"]:
                break  # A shorter name is another agent; the requester tries again.
            if not reply["agents"]:
                continue
            agent = reply["agents"][0]
            self._is_executor = _EXECUTOR in agent["agent_info"]
            if agent.get("protocol") == wire.PROTOCOL:
                return ""
            offered = await self.find(wire.OFFER, name)
            return str(offered["mailbox"])
        return ""

    async def _serve(self) -> None:
        """Check the request, and run its method."""
        body = wire.object_in(self._request)
        self._rpc_id = body.get("id") if body else None
        correlation = self._properties.get(wire.CORRELATION)
        if not correlation or b"a2a-security-profile" in self._properties:
            raise _RpcError(
                wire.TRANSPORT,
                "a request needs Correlation Data, and cannot have a security profile",
            )
        if body is None:
            raise _RpcError(wire.PARSE_ERROR, "the request is not a JSON object")
        method = body.get("method")
        params = msgspec.convert(body.get("params", {}), _Params)
        if method in ("SendMessage", "SendStreamingMessage"):
            await self._send(params)
            return
        if method not in ("GetTask", "CancelTask", "SubscribeToTask"):
            raise _RpcError(
                wire.UNKNOWN_METHOD,
                "use SendMessage, SendStreamingMessage, GetTask, CancelTask or SubscribeToTask",
            )
        await self._find_task(params.id)
        if method == "CancelTask":
            await self.call(f"TASK.CANCEL.{self.address}.{self.task}", {}, once())
        task = await self._as_task()
        if method == "SubscribeToTask":
            self._respond(result={"task": task})
            await self._stream([])
        else:  # A2A returns the task itself, and the Python SDK reads only the field `task`.
            self._respond(result={**task, "task": task})

    async def _send(self, params: _Params) -> None:
        """Open a task with the message, or continue the task that has its id."""
        message = params.message
        self._id = message.task_id or ""
        self._context = message.context_id or message.task_id or ""
        if not _is_uuid(self._id):
            raise _RpcError(wire.TRANSPORT, "message.taskId must be a UUID")
        context = self._context.encode()
        if self._properties.get(b"a2a-context-id", context) != context:
            raise _RpcError(
                wire.TRANSPORT, "the property a2a-context-id differs from message.contextId"
            )
        if not message.parts:
            raise _RpcError(wire.INVALID_PARAMS, "the message has no parts")
        value = wire.value_of(message.parts)
        message_id = _once_id(self._id + (message.message_id or str(message.parts)))
        # Some requesters give all their messages the same id, so the parts count too.
        parts_id = _once_id(msgspec.json.encode(message.parts, order="sorted").decode())
        for_agent = value
        if self._is_executor:
            fields = msgspec.to_builtins(message)
            for_agent = {"message": {**fields, "role": "ROLE_USER", "contextId": self._context}}
        lines = (
            f"a2a-context-id: {quote(self._context)}\r\n"
            f"a2a-message-id: {message_id}\r\na2a-parts: {parts_id}\r\n"
        ).encode()
        items: list[Json] = []
        is_new_task = await self.submit(self.address, for_agent, _once_id(self._id), lines)
        if not is_new_task:
            await self._load()
            if message.context_id and message.context_id != self._context:
                raise _RpcError(wire.INVALID_PARAMS, "the task has another contextId")
            is_first = message_id == self._first_message and self._first_parts in ("", parts_id)
            if not is_first:
                once_id = _once_id(self.task + message_id + parts_id)
                items = await self._continue(for_agent, value, once_id)
        if (params.configuration or {}).get("returnImmediately"):
            self._respond(result={"task": await self._as_task()})
        else:
            self._event("statusUpdate", status=wire.status_of("submitted"))
            await self._stream(items)

    async def _continue(
        self, for_agent: object, for_subtask: object, message_id: str
    ) -> list[Json]:
        """Answer the open question, if there is one.

        Returns the items that the requester still needs.
        """
        items = await self.read(0)
        questions = [item for item in items if item["kind"] == "question"]
        if not questions or self._shown.has_message(message_id):
            return items
        question = questions[0]["value"]
        is_of_subtask = bool(question["node"])
        # Without an id, the broker takes the same question, but refuses a later approval.
        question_id = question["id"] if self._shown.has(self.task, question["id"]) else None
        await self.answer(for_subtask if is_of_subtask else for_agent, question_id, message_id)
        self._shown.add_message(message_id)
        return questions[1:]

    async def _find_task(self, task_id: str) -> None:
        """Find and load the task that has this id of the requester.

        The first SEND is for a task that does not exist, so it succeeds only as a repetition.
        The second one returns the id in mq9, but alone it would open a task for an unknown id.
        Neither stores anything.
        """
        self._id = self._context = task_id
        await self.call(
            f"MSG.SEND.{self.address}", b"", with_lines(once(_once_id(task_id)), _NO_TASK)
        )
        await self.submit(self.address, "", _once_id(task_id))
        await self._load()

    async def _load(self) -> None:
        """Read the context id and the message id from the task's first message."""
        task = await self._follow("GET", {"limit": 1})
        for event in task["events"]:
            headers = event.get("message", {}).get("headers") or {}
            self._context = unquote(headers.get("a2a-context-id", "")) or self._context
            self._first_message = headers.get("a2a-message-id", "")
            self._first_parts = headers.get("a2a-parts", "")

    async def _stream(self, items: list[Json]) -> None:
        """Send these items and all later ones, up to a question or the end of the task."""
        while True:
            for item in items:
                if item["kind"] == "question":
                    self._event("statusUpdate", status=self._question(item["value"]))
                    return
                if item["kind"] != "restart":
                    self._event("statusUpdate", status=wire.status_of("working", item["value"]))
            if self.has_ended:
                break
            items = await self.read()
            if items or self.has_ended:
                continue
            task = await self.outcome()
            if task.get("questions") or task["state"] in ASKING:
                break  # The request has repeated an earlier answer.
            # A requester gives up after 30 silent seconds.
            state = "submitted" if _is_new(task) else "working"
            self._event("statusUpdate", status=wire.status_of(state))
        task = await self._as_task()
        for artifact in task["artifacts"]:
            self._event("artifactUpdate", artifact=artifact, lastChunk=True)
        self._event("statusUpdate", status=task["status"])

    async def _as_task(self) -> Json:
        """Return the present state of the task as an A2A `Task`."""
        task = await self.outcome()
        state = task["state"]
        if state == "submitted" and not _is_new(task):
            state = "working"
        status = wire.status_of(state, task.get("reason") or "")
        result = task.get("result")
        if task.get("questions"):
            status = self._question(task["questions"][0])

        artifacts: list[Json] = []
        if result is not None:
            artifacts = [{"artifactId": "result", "parts": wire.parts_of(result)}]
        if self._is_executor and isinstance(result, dict):
            update = wire.update_in(result)
            artifacts = msgspec.to_builtins(update.artifacts or [], builtin_types=(msgspec.Raw,))
            is_subtask_asking = state not in ASKING and task.get("questions")
            if not is_subtask_asking:
                status = wire.status_of(state, update.status.value or task.get("reason") or "")
        return {
            "id": self._id,
            "contextId": self._context,
            "status": status,
            "artifacts": artifacts,
        }

    def _question(self, fields: Json) -> Json:
        """Return the A2A status for a question of the task, or of one of its subtasks."""
        self._shown.add(self.task, fields["id"])
        question = fields.get("question", "")
        is_of_executor = self._is_executor and not fields["node"]
        if is_of_executor and isinstance(question, dict):
            question = wire.update_in(question).status.value
        return wire.status_of(fields["state"], question)

    def _event(self, kind: str, **fields: object) -> None:
        self._respond(result={kind: {"taskId": self._id, "contextId": self._context, **fields}})

    def _refuse(self, code: int, text: str) -> None:
        problem: Json = {"code": code, "message": text}
        if code in _ERROR_NAMES:
            problem["data"] = {"a2a_error": _ERROR_NAMES[code]}
        self._respond(error=problem)

    def _respond(self, **fields: object) -> None:
        self._confirm()
        correlation = self._properties.get(wire.CORRELATION, b"")
        response = wire.rpc(self._request.reply, correlation, {"id": self._rpc_id, **fields})
        wire.deliver(self.broker, self.client, response)


def _is_new(task: Json) -> bool:
    """Whether a task has not begun.

    A task that has begun is `working` for A2A, also while it waits for its next run.
    """
    return task["state"] == "submitted" and not task["attempt"]


def _once_id(text: str) -> str:
    """Return an idempotency id for a text.

    It is in Base32, because the content policy could take a row of digits for the number of a
    credit card.
    """
    return "a2a-" + b32encode(sha256(text.encode()).digest()[:20]).decode()

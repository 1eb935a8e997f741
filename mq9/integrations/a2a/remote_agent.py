"""The A2A operations on an agent that reads a mailbox.

The agent can be offline: its mailbox keeps the requests.

The *caller* is the name of the user that a gateway has identified, "" for an anonymous one, and
None for a program that uses the broker directly. The session of a task names its caller. So a
caller reaches only its own tasks, and for anonymous callers, the id of a task is a secret.
"""

import asyncio
import hashlib
import logging
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import msgspec
from a2a.server.events import Event
from a2a.types import (
    ListTasksRequest,
    ListTasksResponse,
    Message,
    SendMessageRequest,
    Task,
    TaskState,
    TaskStatus,
)
from a2a.utils.constants import TERMINAL_TASK_STATES
from a2a.utils.errors import (
    A2AError,
    ContentTypeNotSupportedError,
    InternalError,
    InvalidParamsError,
    TaskNotCancelableError,
    TaskNotFoundError,
    UnsupportedOperationError,
)
from a2a.utils.task import apply_history_length, validate_history_length
from google.protobuf.json_format import MessageToDict

from mq9.client.data.values import encode_json
from mq9.client.data.wire import SendOptions
from mq9.client.requests.agent_addresses import open_with_key
from mq9.client.requests.agent_key import VARIABLE
from mq9.client.requests.commands import CommandClient
from mq9.client.tasks.task import ENDED
from mq9.client.tasks.task_records import Question
from mq9.common.config.limits import A2A_CONTEXT_BYTES_MAX, A2A_STREAM_S_MAX, A2A_WAIT_S_MAX
from mq9.errors import (
    CapacityError,
    Forbidden,
    Mq9Error,
    NotFound,
    RequestError,
    TaskChanged,
    TaskEnded,
)
from mq9.integrations.a2a.conversations import as_turn, keep_session
from mq9.integrations.a2a.live_output import Change, LiveOutput
from mq9.integrations.a2a.records import (
    accepts_text,
    as_updates,
    caller_accepts_text,
    context_of,
    decode,
    has_stopped,
    modes_header,
    note_question,
    open_question,
    plain_payload,
    read_task,
    sender_header,
    session_address,
    session_prefix,
    set_status,
)
from mq9.integrations.a2a.task_log import WAIT_S, Position, follow, list_tasks
from mq9.integrations.answers import answer_in, refused_text
from mq9.protocol.consent import UNSEEN_HEADER
from mq9.protocol.input_digest import DIGEST_BYTES, DIGEST_HEADER, input_digest
from mq9.protocol.options import is_task_id
from mq9.protocol.shown_questions import ShownQuestions

log = logging.getLogger("mq9.client")

# an agent that answers without a task does so faster, or its message becomes that of a task
SHOW_TASK_AFTER_S: Final = 1.0
HISTORY_EVENTS_MAX: Final = 100
# between the looks at a question that has just been answered
_CLOSED_PAUSES_S: Final = (0.01, 0.03, 0.1, 0.3, 1.0)
_NO_QUESTION: Final = ".0"  # No task has this generation.
_NO_DIGITS: Final = str.maketrans("0123456789", "ghijklmnop")

# Gets the id of the task when the message is stored, and the generation after which the events of
# the message come.
OnSent = Callable[[str, int], Awaitable[None]]


class _Sent(NamedTuple):
    """A request that the broker has stored."""

    task: Task  # before the agent has processed the request
    after: int  # the latest event in `task`
    # the event of the request, or else the latest one; 0: the client has repeated its request
    generation: int

    @property
    def is_processed(self) -> bool:
        return not self.generation and has_stopped(self.task)

    def is_ended_by(self, generation: int, event: Event | None) -> bool:
        """Whether the caller has to act after this event.

        The question of a subtask has the generation of the latest event.
        """
        return event is not None and generation >= self.generation and has_stopped(event)

    async def report(self, on_sent: OnSent | None) -> None:
        """Call `on_sent` with the task id and the generation after which events count.

        For a repeated request, all events count, because its first attempt may already have ended.
        """
        if on_sent is not None:
            await on_sent(self.task.id, self.after if self.generation else 0)


class RemoteAgent:
    """An agent and its mailbox.

    `is_plain`: the agent is a function for `client.work`, and knows nothing about A2A.
    `output_client` reads its live output. The broker limits the waiting requests of a connection,
    and each stream has one for the events and one for the output.
    """

    def __init__(
        self,
        client: CommandClient,
        mail_address: str,
        *,
        is_plain: bool = False,
        output_client: CommandClient | None = None,
        shown: ShownQuestions | None = None,
    ) -> None:
        self._shown = shown or ShownQuestions()
        self._client = client
        self._mail_address = mail_address
        self._is_plain = is_plain
        self._output_client = output_client or client

    async def send(
        self,
        request: SendMessageRequest,
        caller: str | None,
        on_sent: OnSent | None = None,
        *,
        on_behalf_of: str = "",
    ) -> Task | Message:
        """Send a message. Returns when the agent has ended the task, or waits for the caller.

        If the message is an answer, the broker stores `on_behalf_of` with it.
        """
        validate_history_length(request.configuration)
        with a2a_errors():
            sent = await self._send(request, caller, on_behalf_of)
            await sent.report(on_sent)
            if not (request.configuration.return_immediately or sent.is_processed):
                await self._wait(sent)
            reply = await self._get(sent.task.id, caller)
        message = decode(reply.get("result"), sent.task.id)
        if isinstance(message, Message):
            message.ClearField("task_id")
            return message
        return apply_history_length(self._show(sent.task.id, reply), request.configuration)

    async def _wait(self, sent: _Sent) -> None:
        try:
            async with asyncio.timeout(A2A_WAIT_S_MAX):
                async for generation, event in follow(
                    self._client, self._mail_address, sent.task.id, Position(sent.after)
                ):
                    if sent.is_ended_by(generation, event):
                        return
        except TimeoutError:
            return

    async def stream(
        self,
        request: SendMessageRequest,
        caller: str | None,
        on_sent: OnSent | None = None,
        *,
        on_behalf_of: str = "",
    ) -> AsyncGenerator[Event]:
        """Send a message as `send` does. Yields the task and its events, or one message."""
        validate_history_length(request.configuration)
        with a2a_errors():
            sent = await self._send(request, caller, on_behalf_of)
            await sent.report(on_sent)
            if sent.is_processed:
                note_question(self._shown, sent.task)
                yield apply_history_length(sent.task, request.configuration)
                return
            is_task_shown = False
            changes = self._follow(sent.task.id, Position(sent.after), SHOW_TASK_AFTER_S)
            if self._is_plain and accepts_text(request):
                changes = self._live_output(sent.task).merge(changes, sent.is_ended_by)
            async for generation, event in changes:
                if not is_task_shown and isinstance(event, Message):
                    # the task has ended, so the next message of the client must not name it
                    event.ClearField("task_id")
                    yield event
                    return
                if not is_task_shown:
                    yield (
                        event
                        if isinstance(event, Task)
                        else apply_history_length(sent.task, request.configuration)
                    )
                if is_task_shown or not isinstance(event, Task):
                    for update in as_updates(event):
                        yield update
                is_task_shown = True
                if sent.is_ended_by(generation, event):
                    return

    async def subscribe(
        self, task_id: str, caller: str | None, *, until_question: bool = False
    ) -> AsyncGenerator[Event]:
        """The task as it is, and then its events until it has ended.

        With `until_question`, the events also end when the task asks its caller.
        """

        def is_last(_: int, event: Event | None) -> bool:
            return event is not None and has_stopped(event, also_interrupted=until_question)

        with a2a_errors():
            reply = await self._get(task_id, caller)
            task = self._show(task_id, reply)
            if task.status.state in TERMINAL_TASK_STATES:
                raise UnsupportedOperationError("the task has ended")
            yield task
            # A client may subscribe to wait for an authorization, so that state ends nothing here.
            if until_question and task.status.state == TaskState.TASK_STATE_INPUT_REQUIRED:
                return
            changes = self._follow(task_id, Position.at(reply))
            if self._is_plain and caller_accepts_text(reply):
                changes = self._live_output(task).merge(changes, is_last)
            async for generation, event in changes:
                for update in as_updates(event):
                    yield update
                if until_question and is_last(generation, event):
                    return

    def _show(self, task_id: str, reply: dict[str, Any]) -> Task:
        """Return the task in a reply for its caller, whose next message can answer its question."""
        task = read_task(task_id, reply)
        note_question(self._shown, task)
        return task

    def _live_output(self, task: Task) -> LiveOutput:
        return LiveOutput(self._output_client, self._mail_address, task)

    async def _follow(
        self, task_id: str, position: Position, quiet_s: float = WAIT_S
    ) -> AsyncGenerator[Change]:
        end_s = asyncio.get_running_loop().time() + A2A_STREAM_S_MAX
        async for change in follow(
            self._client, self._mail_address, task_id, position, quiet_s=quiet_s
        ):
            note_question(self._shown, change[1])
            yield change
            if asyncio.get_running_loop().time() > end_s:
                return

    async def get(self, task_id: str, caller: str | None) -> Task:
        """The task. Raises TaskNotFoundError also for the tasks of others."""
        with a2a_errors():
            return self._show(task_id, await self._get(task_id, caller))

    async def position(self, task_id: str, caller: str | None) -> int:
        """Return the generation after which events are new for the caller.

        The end of a task is always new. Raises the same errors as `get`.
        """
        with a2a_errors():
            reply = await self._get(task_id, caller)
        return int(reply["generation"]) - (reply["state"] in ENDED)

    async def cancel(self, task_id: str, caller: str | None) -> Task:
        """Cancel the task. Its agent stops within a second."""
        with a2a_errors():
            task = await self.get(task_id, caller)
            if task.status.state in TERMINAL_TASK_STATES:
                raise TaskNotCancelableError
            try:
                await self._client.command("TASK.CANCEL", self._mail_address, task_id, fields={})
            except TaskEnded:
                raise TaskNotCancelableError from None
            return await self.get(task_id, caller)

    async def list(self, request: ListTasksRequest, caller: str | None) -> ListTasksResponse:
        """The tasks of the caller.

        An anonymous caller gets those of a context whose id cannot be guessed.
        """
        if caller == "" and not _is_uuid(request.context_id):
            return ListTasksResponse(page_size=request.page_size or 50)
        wants_all = caller is None and not request.context_id
        prefix = "" if wants_all else session_prefix(caller or "")

        async def read(task_id: str) -> Task | None:
            try:
                return self._show(task_id, await self._get(task_id, caller))
            except TaskNotFoundError:
                return None

        def is_match(fields: dict[str, Any]) -> bool:
            if not fields.get("session", "").startswith(prefix):
                return False
            return not request.context_id or context_of(fields) == request.context_id

        with a2a_errors():
            while True:
                try:
                    return await list_tasks(
                        self._client, self._mail_address, request, is_match, read
                    )
                except Forbidden, NotFound:
                    if not await open_with_key(self._client, self._mail_address):
                        text = f"ListTasks needs permission to read the mailbox of the agent, or its key in {VARIABLE}"
                        raise UnsupportedOperationError(text) from None

    # --- Requests to the broker -------------------------------------------------------------------

    async def _get(self, task_id: str, caller: str | None) -> dict[str, Any]:
        """The reply of a TASK.GET.

        Without a result of an A2A agent, it contains the messages of the callers.
        """
        if not is_task_id(task_id.encode()):  # a dot would lead to another mailbox
            raise TaskNotFoundError
        reply: dict[str, Any] = {}
        for limit in (0, HISTORY_EVENTS_MAX):
            try:
                fields = {"limit": limit, "questions_mark": "", "redact": True}
                reply = await self._client.command(
                    "TASK.GET", self._mail_address, task_id, fields=fields
                )
            except NotFound as failure:
                raise TaskNotFoundError(
                    failure.text if failure.code == "TASK_EVICTED" else None
                ) from None
            if caller is not None and not reply.get("session", "").startswith(
                session_prefix(caller)
            ):
                raise TaskNotFoundError
            if isinstance(decode(reply.get("result"), task_id), Task):
                break
        return reply

    async def _send(
        self, request: SendMessageRequest, caller: str | None, on_behalf_of: str
    ) -> _Sent:
        """Store the message in the mailbox of the agent."""
        message = request.message
        if message.task_id:
            return await self._continue(request, caller, on_behalf_of)
        message.context_id = message.context_id or str(uuid.uuid4())
        reply = await self._open_task(request, caller)
        if "task" not in reply:
            raise InvalidParamsError(
                "this message was sent before, and its task does not exist any more"
            )
        if reply.get("duplicate"):
            known = await self._get(reply["task"], caller)
            return _Sent(read_task(reply["task"], known), known["generation"], 0)
        task = Task(id=reply["task"], context_id=message.context_id, history=[message])
        task.history[0].task_id = task.id
        task.status.state = TaskState.TASK_STATE_SUBMITTED
        task.status.timestamp.GetCurrentTime()
        return _Sent(task, reply["generation"], reply["generation"])

    async def _open_task(self, request: SendMessageRequest, caller: str | None) -> dict[str, Any]:
        """Send the first message of a task, and return the reply of the broker."""
        options: SendOptions = {}
        # a client that repeats its request gets the same task
        if msg_id := _idempotency_id(request.message, caller):
            options["msg_id"] = msg_id
            # Only the parts count, because each try can get another context id.
            parts = _parts_json(request.message)
            options["headers"] = {DIGEST_HEADER: input_digest(parts)[:DIGEST_BYTES].hex()}
        if caller is None:
            return await self._post(request, options, "new")

        context_id = request.message.context_id
        if len(context_id.encode()) > A2A_CONTEXT_BYTES_MAX:
            raise InvalidParamsError(
                f"the id of a context has at most {A2A_CONTEXT_BYTES_MAX} bytes"
            )
        # All anonymous callers share their sessions, so only a secret id keeps them apart.
        is_private = bool(caller) or _is_uuid(context_id)
        # An A2A agent gets the id of the context, and keeps its history itself.
        shared = session_address(caller, context_id)
        if self._is_plain and is_private and not await self._has_task_in(shared):
            options["session"] = session = session_address(caller, context_id, self._mail_address)
            if await self._keep_if_it_fits(session):
                options = await as_turn(self._client, session, options)
                return await self._post(request, options, "new")
        options["session"] = shared
        await keep_session(self._client, shared)
        return await self._post(request, options, "new")

    async def _has_task_in(self, session: str) -> bool:
        """Whether a context has begun in the session that all agents of its caller share.

        Release 0.10 has used only this session. Such a context keeps it, because the agent's
        function may find its own memory by that address.
        """
        fields = {"session": session, "limit": 1}
        try:
            # TASK.LIST scans all tasks. Most contexts have no such session, and end here.
            await self._client.mailbox_info(session)
            reply = await self._client.command("TASK.LIST", self._mail_address, fields=fields)
        except Forbidden, NotFound, RequestError:  # Sending reports what matters of these.
            return False
        return bool(reply["tasks"])

    async def _keep_if_it_fits(self, session: str) -> bool:
        """Keep a session. Returns False if the prefix of a tenant makes its address too long."""
        try:
            await keep_session(self._client, session)
        except RequestError as failure:
            if failure.code != "INVALID_ADDRESS":
                raise
            return False
        return True

    async def _continue(
        self, request: SendMessageRequest, caller: str | None, on_behalf_of: str
    ) -> _Sent:
        """Send one more message to a task."""
        message = request.message
        known = await self._get(message.task_id, caller)
        task = read_task(message.task_id, known)
        if message.context_id not in ("", task.context_id):
            raise InvalidParamsError("the task belongs to another context")
        message.context_id = task.context_id
        if caller is not None:
            await keep_session(self._client, known["session"])
        question, generation = open_question(known), known["generation"]
        # A repeated message must not answer the next question.
        msg_id = _id_within_task(message, caller)
        if self._shown.has_message(msg_id) or _has_message(known, task, msg_id, caller):
            return _Sent(task, generation, 0)
        if _is_own(question) and await self._has_answered_subtask(message.task_id, msg_id):
            return _Sent(task, generation, 0)
        if question is None:
            on_behalf_of = ""
        try:
            if question is not None and question["node"]:
                await self._answer_subtask(message, question, msg_id, on_behalf_of)
                set_status(task, TaskStatus(state=TaskState.TASK_STATE_WORKING))
                task.status.timestamp.GetCurrentTime()
                return _Sent(task, generation, generation)
            options: SendOptions = {"msg_id": msg_id}
            reply = await self._post(request, options, message.task_id, question, on_behalf_of)
        except TaskEnded:
            raise UnsupportedOperationError("the task has ended") from None
        except RequestError as failure:
            if question is None or (refusal := _refusal_of_answer(failure)) is None:
                raise
            raise InvalidParamsError(refusal) from None
        self._shown.add_message(msg_id)
        return _Sent(task, generation, 0 if reply.get("duplicate") else reply["generation"])

    async def _has_answered_subtask(self, task_id: str, msg_id: str) -> bool:
        """Whether a TASK.ANSWER has had this idempotency id, which a SEND would not notice.

        An answer to a question that never exists succeeds only as a repetition.
        """
        details = {"limit": 0, "details": True}
        reply = await self._client.command("TASK.GET", self._mail_address, task_id, fields=details)
        if not reply.get("children"):
            return False
        fields = {"id": _NO_QUESTION, "answer": False}
        try:
            await self._client.command(
                "TASK.ANSWER", self._mail_address, task_id, fields=fields, msg_id=msg_id
            )
        except TaskChanged, TaskEnded, Forbidden:  # Sending reports what matters of these.
            return False
        return True

    async def _answer_subtask(
        self, message: Message, question: dict[str, Any], msg_id: str, on_behalf_of: str
    ) -> None:
        """Answer the question of a subtask, and wait a while until the task no longer shows it.

        The wait is needed because the subtask can be on another broker.
        """
        answer = _plain_value(message, question)
        if isinstance(answer, bytes):
            raise ContentTypeNotSupportedError("the answer to a subtask is text or data")
        fields = {
            "answer": msgspec.Raw(encode_json(answer, "answer")),
            "id": question["id"] if self._shown.has(message.task_id, question["id"]) else None,
        }
        if on_behalf_of:
            fields["on_behalf_of"] = on_behalf_of
        task_id = message.task_id
        await self._client.command(
            "TASK.ANSWER", self._mail_address, task_id, fields=fields, msg_id=msg_id
        )
        self._shown.add_message(msg_id)
        for pause_s in _CLOSED_PAUSES_S:
            reply = await self._client.command(
                "TASK.GET", self._mail_address, task_id, fields={"limit": 0, "questions_mark": ""}
            )
            if all(each["id"] != question["id"] for each in reply["questions"]):
                return
            await asyncio.sleep(pause_s)

    async def _post(
        self,
        request: SendMessageRequest,
        options: SendOptions,
        task: str,
        question: dict[str, Any] | None = None,
        on_behalf_of: str = "",
    ) -> dict[str, Any]:
        headers = {"mq9-task": task}
        if question is not None:
            headers["mq9-if-generation"] = question["id"].rpartition(".")[2]
            if not self._shown.has(task, question["id"]):
                headers[UNSEEN_HEADER] = "true"
        if on_behalf_of:
            headers["mq9-on-behalf-of"] = on_behalf_of
        if self._is_plain:
            value = _plain_value(request.message, question)
            headers |= sender_header(request.message) | modes_header(request)
            return await self._client.post(self._mail_address, value, options, headers)
        return await self._client.post(self._mail_address, MessageToDict(request), options, headers)


def _plain_value(message: Message, question: dict[str, Any] | None) -> Any:
    """What a function gets for a message.

    A text that answers a question becomes the value that it means.
    """
    value = plain_payload(message)
    if question is None or not isinstance(value, str):
        return value
    return answer_in(
        value,
        Question(
            question["id"],
            choices=question.get("choices", []),
            type=question.get("type", ""),
            schema=question.get("schema"),
        ),
    )


def _idempotency_id(message: Message, caller: str | None) -> str:
    """Derive the idempotency id of a task's first message from the caller and the message id.

    The result is empty unless the message id is a UUID, because other ids need not be unique.
    """
    return (
        hashlib.sha256(f"{caller}/{message.message_id}".encode()).hexdigest()
        if _is_uuid(message.message_id)
        else ""
    )


def _id_within_task(message: Message, caller: str | None) -> str:
    """Derive the idempotency id of a further message to a task, whatever form its message id has.

    The parts count too, because some callers give all their messages the same id. The result has no
    digits, which the content policy could take for a card number.
    """
    names = msgspec.json.encode([caller, message.task_id, message.message_id])
    return hashlib.sha256(names + _parts_json(message)).hexdigest().translate(_NO_DIGITS)


def _has_message(reply: dict[str, Any], task: Task, msg_id: str, caller: str | None) -> bool:
    """Whether a reply of TASK.GET shows the message for which `_id_within_task` gives this id.

    The history of a function has converted answers, so there only the header tells.
    """
    headers = (each.get("message", {}).get("headers") or {} for each in reply["events"])
    if any(each.get("mq9-msg-id") == msg_id for each in headers):
        return True
    return any(_id_within_task(each, caller) == msg_id for each in task.history)


def _parts_json(message: Message) -> bytes:
    return msgspec.json.encode([MessageToDict(each) for each in message.parts], order="sorted")


def _is_uuid(text: str) -> bool:
    """Whether an id is random, so that others cannot guess it."""
    try:
        return uuid.UUID(text).version == 4
    except ValueError:
        return False


@contextmanager
def a2a_errors() -> Iterator[None]:
    """Raise the errors of the broker as errors of A2A."""
    try:
        yield
    except A2AError:
        raise
    except Mq9Error as failure:
        is_of_client = isinstance(failure, CapacityError) or failure.code in (
            "PAYLOAD_TOO_LARGE",
            "INVALID_HEADER",
            "MSG_ID_REUSED",
            "POLICY_VIOLATION",
        )
        raise (InvalidParamsError if is_of_client else InternalError)(failure.text) from failure
    except Exception as failure:  # a bug; the client must not see its details
        log.exception("a request to an A2A agent has failed")
        raise InternalError("unexpected error") from failure


def _refusal_of_answer(failure: RequestError) -> str | None:
    """Return what a caller learns about its refused answer, or None if it is not at fault."""
    if failure.code == "FORBIDDEN":
        return refused_text(failure)
    if failure.code == "TASK_CHANGED":
        # The broker's text names who has answered, which is not for outside callers.
        return "the question is closed; read the task again"
    return failure.text if failure.code == "INVALID_REQUEST" else None


def _is_own(question: dict[str, Any] | None) -> bool:
    """Whether the task itself asks, and not one of its subtasks."""
    return question is not None and not question["node"]

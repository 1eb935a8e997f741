"""A2A tasks and events as records of mq9 tasks.

    `result` of the mq9 task     {"task": ...}, or {"message": ...} if the agent has answered
                                 without a task
    `event` of an mq9 event      {"task": ...}, {"message": ...}, {"statusUpdate": ...} or
                                 {"artifactUpdate": ...}

The JSON is that of A2A. *Plain agents* know nothing about A2A: they are functions for
`client.work`. Their results become artifacts, and their events become status updates.
"""

import base64
import binascii
import hashlib
import json
from collections.abc import Sequence
from typing import Any, Final

from a2a.helpers import new_data_part, new_raw_part, new_text_part
from a2a.server.events import Event
from a2a.server.tasks.task_manager import append_artifact_to_task
from a2a.types import (
    Artifact,
    Message,
    Part,
    Role,
    SendMessageRequest,
    StreamResponse,
    Task,
    TaskArtifactUpdateEvent,
    TaskState,
    TaskStatus,
    TaskStatusUpdateEvent,
)
from a2a.utils.constants import INTERRUPTED_TASK_STATES, TERMINAL_TASK_STATES
from a2a.utils.errors import ContentTypeNotSupportedError
from a2a.utils.proto_utils import parse_lenient, to_stream_response
from google.protobuf.json_format import MessageToDict, ParseError

from mq9.client.data.values import decode_payload
from mq9.client.data.wire import Payload, message_payload
from mq9.common.config.limits import ADDRESS_BYTES_MAX, TASK_EVENT_BYTES_MAX
from mq9.common.files import exact_json
from mq9.common.files.json_depth import shallow
from mq9.protocol.shown_questions import ShownQuestions
from mq9.protocol.task_states import ASKING

# names the transport of requests through a mailbox, in the cards of agents
BINDING: Final = "urn:mq9:a2a:v1"
# replaces an event that is too large; its reader reads the task instead
SHORTENED: Final = {"shortened": True}
SESSIONS: Final = "a2a."
_AGENT_CHARS_MAX: Final = 10  # of the hash of an agent, in the address of a session
RESULT: Final = "result"  # the id of the artifact of a plain agent
_SENDER: Final = "a2a-message"
_NO_TEXT: Final = "a2a-no-text"  # the header of a message whose caller accepts no text
_SENDER_CHARS_MAX: Final = 8 * 1024  # half of the headers that a message can have
_QUESTION_FIELDS: Final = ("agent", "choices", "type", "schema", "approvers", "refusal")
UNPROCESSED: Final = (TaskState.TASK_STATE_SUBMITTED, TaskState.TASK_STATE_WORKING)


def state_name(state: TaskState) -> str:
    """`input-required` for TASK_STATE_INPUT_REQUIRED."""
    return TaskState.Name(state).removeprefix("TASK_STATE_").lower().replace("_", "-")


def state_value(name: str) -> TaskState:
    """Return the A2A state with this name: the inverse of `state_name`."""
    state: TaskState = getattr(TaskState, "TASK_STATE_" + name.upper().replace("-", "_"))
    return state


def has_stopped(event: Event, *, also_interrupted: bool = True) -> bool:
    """Whether the agent has ended the task or, with `also_interrupted`, waits for the caller."""
    states = (
        TERMINAL_TASK_STATES | INTERRUPTED_TASK_STATES if also_interrupted else TERMINAL_TASK_STATES
    )
    return isinstance(event, Message) or (
        isinstance(event, Task | TaskStatusUpdateEvent) and event.status.state in states
    )


# --- Writing --------------------------------------------------------------------------------------


def encode(event: Event) -> dict[str, Any]:
    """An event as JSON."""
    return MessageToDict(to_stream_response(event))


def update_fields(result: Task | Message, event: Event | None) -> dict[str, Any]:
    """The fields of a TASK.UPDATE for an event and the task after it."""
    fields = {"result": encode(result)}
    if event is not None:
        value = encode(event)
        fields["event"] = (
            value if len(exact_json.encode(value)) <= TASK_EVENT_BYTES_MAX else SHORTENED
        )
    return fields


def apply(event: Task | TaskStatusUpdateEvent | TaskArtifactUpdateEvent, task: Task) -> None:
    """Change the task as the event says."""
    if isinstance(event, TaskArtifactUpdateEvent):
        append_artifact_to_task(task, event)
        return
    set_status(task, event.status)
    task.metadata.MergeFrom(event.metadata)
    if isinstance(event, Task):
        known = {message.message_id for message in task.history}
        task.history.extend(message for message in event.history if message.message_id not in known)
        task.artifacts.extend(event.artifacts)


def set_status(task: Task, status: TaskStatus) -> None:
    """Replace the status. Its message becomes part of the history."""
    if task.status.HasField("message"):
        task.history.append(task.status.message)
    task.status.CopyFrom(status)


def plain_payload(message: Message) -> Payload:
    """What a plain agent gets for a message: text, JSON or bytes.

    Raises ContentTypeNotSupportedError.
    """
    kinds = {part.WhichOneof("content") for part in message.parts}
    if kinds == {"text"}:
        return "\n".join(part.text for part in message.parts)
    if len(message.parts) == 1 and kinds == {"data"}:
        return MessageToDict(message.parts[0].data)
    if len(message.parts) == 1 and kinds == {"raw"}:
        return message.parts[0].raw
    raise ContentTypeNotSupportedError("the agent accepts text, or one part with data or bytes")


def accepts_text(request: SendMessageRequest) -> bool:
    """Return whether a caller names no output modes, or one that includes plain text."""
    modes = request.configuration.accepted_output_modes
    media_types = [mode.partition(";")[0].strip().lower() for mode in modes]
    # Many clients write `text`, as the first examples of A2A did.
    return not modes or any(each.partition("/")[0] in ("text", "*") for each in media_types)


def modes_header(request: SendMessageRequest) -> dict[str, str]:
    """Return the header from which later readers of the task learn `accepts_text`."""
    return {} if accepts_text(request) else {_NO_TEXT: "true"}


def sender_header(message: Message) -> dict[str, str]:
    """The header with all that a plain agent does not get: the message's id and metadata.

    Very long metadata are left out.
    """
    fields = MessageToDict(message)
    del fields["parts"]
    text = json.dumps(fields)  # with escapes, because a header is one line of ASCII
    if len(text) > _SENDER_CHARS_MAX:
        fields.pop("metadata", None)
        text = json.dumps(fields)
    return {_SENDER: text} if len(text) <= _SENDER_CHARS_MAX else {}


# --- Reading --------------------------------------------------------------------------------------


def decode(value: Any, task_id: str) -> Event | None:
    """The A2A event in a JSON value, or None if a plain agent has written the value."""
    try:
        response = parse_lenient(value, StreamResponse())
    except ParseError:
        return None
    kind = response.WhichOneof("payload")
    if kind is None:
        return None
    event: Event = getattr(response, kind)
    return event if task_id == (event.id if isinstance(event, Task) else event.task_id) else None


def caller_accepts_text(fields: dict[str, Any]) -> bool:
    """Return `accepts_text` for the first message in a reply of TASK.GET, or True without one."""
    messages = [each["message"] for each in fields["events"] if "message" in each]
    return not messages or _NO_TEXT not in (messages[0].get("headers") or {})


def read_task(task_id: str, fields: dict[str, Any], *, with_text: bool | None = None) -> Task:
    """The task in the reply of a TASK.GET.

    `with_text` adds a structured result as text too. By default, the caller's message decides.
    """
    found = decode(fields.get("result"), task_id)
    if isinstance(found, Task):
        task = found
    else:
        task = Task(
            id=task_id, context_id=context_of(fields), history=_history(task_id, fields["events"])
        )
        if isinstance(found, Message):
            task.status.message.CopyFrom(found)
        elif fields.get("result") is not None:  # a function that returns nothing has no artifact
            with_text = caller_accepts_text(fields) if with_text is None else with_text
            task.artifacts.append(_artifact(fields["result"], with_text=with_text))
    state = state_value(a2a_state(fields))
    # The broker knows more than the latest event of the agent: somebody has cancelled the task, or
    # sent an answer. But an agent can continue to work while it waits for an authorisation.
    works_without_login = (
        task.status.state == TaskState.TASK_STATE_AUTH_REQUIRED and fields["state"] == "working"
    )
    if task.status.state != state and not works_without_login:
        if isinstance(found, Message):
            task.status.state = state
        else:
            set_status(task, _status(task, state, fields["updated_ms"], fields.get("reason")))
    if (question := subtask_question(fields)) is not None:
        set_status(task, _question_status(task, question, fields["updated_ms"]))
    elif (question := open_question(fields)) is not None and not isinstance(found, Task):
        # An A2A agent has its question in its own status.
        task.status.CopyFrom(_question_status(task, question, fields["updated_ms"]))
    return task


def a2a_state(fields: dict[str, Any]) -> str:
    """The state of an mq9 task for A2A.

    One that has begun is `working`, also while it waits for its next run.
    """
    return (
        "working" if fields["state"] == "submitted" and fields["attempt"] else str(fields["state"])
    )


def open_question(fields: dict[str, Any]) -> dict[str, Any] | None:
    """Return the question that the next message answers, from a reply of TASK.GET.

    This is the task's own question, or else the oldest question of a subtask.

    A2A has one status for a task, so a caller gets several questions one after the other.
    """
    questions: list[dict[str, Any]] = fields.get("questions") or []
    return min(questions, key=lambda each: bool(each["node"]), default=None)


def subtask_question(fields: dict[str, Any]) -> dict[str, Any] | None:
    """Return the `open_question` if a subtask has asked it, else None."""
    question = open_question(fields)
    return question if question is not None and question["node"] else None


def question_event(task_id: str, fields: dict[str, Any]) -> Event:
    """The question of a subtask, as if the task itself asked it.

    Without one, the task works again.
    """
    task, question = Task(id=task_id, context_id=context_of(fields)), subtask_question(fields)
    if question is None:
        status = _status(task, TaskState.TASK_STATE_WORKING, fields["updated_ms"], None)
    else:
        status = _question_status(task, question, fields["updated_ms"])
    return TaskStatusUpdateEvent(task_id=task_id, context_id=task.context_id, status=status)


def _question_status(task: Task, question: dict[str, Any], time_ms: int) -> TaskStatus:
    value = question.get("question")
    asker = "a subtask" if question["node"] else "the agent"
    status = _status(
        task,
        state_value(question["state"]),
        time_ms,
        f"{asker} waits for an answer" if value is None else value,
    )
    status.message.message_id = f"{task.id}-{question['id']}"
    _add_rules(status, question)
    return status


def note_question(shown: ShownQuestions, event: Event | None) -> None:
    """Remember the question in the status of an event that a caller gets, if it has one."""
    if isinstance(event, Task | TaskStatusUpdateEvent):
        task_id = event.id if isinstance(event, Task) else event.task_id
        shown.add(task_id, event.status.message.message_id.removeprefix(f"{task_id}-"))


def _add_rules(status: TaskStatus, question: dict[str, Any]) -> None:
    """Add what a question accepts, and why it has refused the previous answer."""
    rules = {name: question[name] for name in _QUESTION_FIELDS if name in question}
    if not (rules and status.HasField("message")):
        return
    status.message.metadata.update(rules)
    if refusal := rules.get("refusal"):  # Many clients show only the parts.
        status.message.parts.append(new_text_part(f"The last answer was refused: {refusal}"))


def read_events(
    task_id: str, each: dict[str, Any], fields: dict[str, Any], *, with_text: bool = True
) -> list[Event]:
    """The A2A events for one event of an mq9 task. `fields` is the reply that contains it."""
    found = decode(each.get("event"), task_id)
    if found is not None:
        return [found]
    state, value = state_value(each["state"]), each.get("event")
    if "msg_id" in each or (value is None and state in UNPROCESSED):
        return []
    task = Task(id=task_id, context_id=context_of(fields))
    status = _status(task, state, each["time_ms"], each.get("reason") if value is None else value)
    if each["state"] in ASKING and status.HasField("message"):
        status.message.message_id = f"{task_id}-.{each['generation']}"  # as in `_question_status`
    _add_rules(status, each.get("ask", {}))
    events: list[Event] = [
        TaskStatusUpdateEvent(task_id=task_id, context_id=task.context_id, status=status)
    ]
    if state == TaskState.TASK_STATE_COMPLETED and fields.get("result") is not None:
        artifact = _artifact(fields["result"], with_text=with_text)
        events.insert(
            0,
            TaskArtifactUpdateEvent(
                task_id=task_id, context_id=task.context_id, artifact=artifact, last_chunk=True
            ),
        )
    return events


def as_updates(event: Event | None) -> list[Event]:
    """The event for a client that has already seen the task.

    A stream contains only one task, or one message.
    """
    if isinstance(event, Task):
        return as_events(event)
    if not isinstance(event, Message):
        return [] if event is None else [event]
    status = TaskStatus(state=TaskState.TASK_STATE_COMPLETED, message=event)
    status.timestamp.GetCurrentTime()
    return [
        TaskStatusUpdateEvent(task_id=event.task_id, context_id=event.context_id, status=status)
    ]


def as_events(task: Task) -> list[Event]:
    """The whole task as events, for a reader that has missed some."""
    events: list[Event] = [
        TaskArtifactUpdateEvent(
            task_id=task.id, context_id=task.context_id, artifact=artifact, last_chunk=True
        )
        for artifact in task.artifacts
    ]
    return [
        *events,
        TaskStatusUpdateEvent(task_id=task.id, context_id=task.context_id, status=task.status),
    ]


def _status(task: Task, state: TaskState, time_ms: int, value: Any) -> TaskStatus:
    status = TaskStatus(state=state)
    status.timestamp.FromMilliseconds(time_ms)
    if value is not None:
        message = Message(
            message_id=f"{task.id}-{time_ms}", role=Role.ROLE_AGENT, parts=[as_part(value)]
        )
        message.task_id, message.context_id = task.id, task.context_id
        status.message.CopyFrom(message)
    return status


def _artifact(value: Any, *, with_text: bool) -> Artifact:
    artifact = Artifact(artifact_id=RESULT, parts=[as_part(value)])
    if with_text and artifact.parts[0].HasField("data"):  # Many clients read only text.
        artifact.parts.append(new_text_part(exact_json.dumps(value, ensure_ascii=False)))
    return artifact


def as_part(value: Any) -> Part:
    """Return the part for a value of a plain agent: bytes, text or data."""
    if isinstance(value, bytes):
        return new_raw_part(value)
    return new_text_part(value) if isinstance(value, str) else new_data_part(value)


def _history(task_id: str, events: Sequence[dict[str, Any]]) -> list[Message]:
    """The messages of the callers."""
    history = []
    for each in events:
        if "message" not in each:
            continue
        payload = message_payload(each["message"])
        try:
            message = parse_lenient(payload, SendMessageRequest()).message
        except ParseError:
            message = Message()
        if not message.parts:
            headers = each["message"].get("headers") or {}
            message = _without_parts(headers.get(_SENDER, "")) or Message(role=Role.ROLE_USER)
            message.message_id = message.message_id or f"{task_id}-{each['msg_id']}"
            message.parts.append(as_part(decode_payload(payload, headers)))
        message.task_id = task_id
        history.append(message)
    return history


def _without_parts(text: str) -> Message | None:
    """The message in a `sender_header`; None if another client has sent the message."""
    try:
        message: Message = parse_lenient(json.loads(shallow(text)), Message())
    except ValueError, ParseError:
        return None
    del message.parts[:]
    return message


# --- Sessions -------------------------------------------------------------------------------------


def session_prefix(caller: str) -> str:
    """The beginning of the addresses of all sessions of a caller.

    Without a name, callers are anonymous.
    """
    return (
        f"{SESSIONS}{hashlib.sha256(caller.encode()).hexdigest()[:16] if caller else 'anonymous'}."
    )


def session_address(caller: str, context_id: str, agent: str = "") -> str:
    """The address of the session for a context. So each task names its caller and its context.

    With the address of an `agent`, the session has only the messages of this agent.
    """
    prefix, context = session_prefix(caller), _base32(context_id.encode())
    if not agent:
        return prefix + context
    # The longest id leaves three characters. They separate only the agents of one caller.
    chars = min(_AGENT_CHARS_MAX, ADDRESS_BYTES_MAX - len(f"{prefix}.{context}"))
    return f"{prefix}{_base32(hashlib.sha256(agent.encode()).digest())[:chars]}.{context}"


def _base32(raw: bytes) -> str:
    return base64.b32encode(raw).decode().rstrip("=").lower()


def context_of(fields: dict[str, Any]) -> str:
    """The context of a task, from its session or its first message."""
    session = fields.get("session", "")
    if session.startswith(SESSIONS):
        text = session.rpartition(".")[2].upper()
        try:
            return base64.b32decode(text + "=" * (-len(text) % 8)).decode()
        except binascii.Error, UnicodeDecodeError:
            return ""
    return next((message.context_id for message in _history("", fields["events"])), "")

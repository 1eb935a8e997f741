"""The fields of requests and replies, with their names in the wire protocol. openapi.py publishes them with their docstrings."""
# ruff: noqa: D101  # a docstring that repeats the name would be noise in the description

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, Struct

from mq9.errors import Mq9Error
from mq9.protocol.requests import AskRequest, CreateRequest, SendItem

Text = Annotated[str, Meta(min_length=1)]
Count = Annotated[int, Meta(ge=0, le=1 << 53)]
Encoding = Literal["text", "base64"]


class Strict(Struct, forbid_unknown_fields=True):
    """People type these requests, so a misspelled name is an error."""


class Create(CreateRequest, forbid_unknown_fields=True):
    """Times are seconds. Without a name, the mailbox is private."""


class Fetch(Strict):
    """`ack_wait_ms` is the length of the lease. `deliver`, `from_id` and `from_time` say where a new consumer group starts."""

    group_name: Text
    num_msgs: int = 1
    max_wait_ms: int = 0
    ack_wait_ms: int | None = None
    worker: str | None = None
    encoding: Encoding = "text"
    tags: list[str] | None = None
    deliver: str | None = None
    from_id: int | None = None
    from_time: float | None = None


class Ack(Strict):
    """It needs `msg_id` or `msg_ids`. The outcome `working` extends the lease. `delay` is seconds."""

    group_name: Text
    fence: Text
    msg_id: int | None = None
    msg_ids: list[int] | None = None
    outcome: Literal["done", "retry", "release", "dead", "working"] = "done"
    delay: float | None = None
    reason: str | None = None
    ack_wait_ms: int | None = None
    sends: list[SendItem] | None = None


class Update(Strict):
    """`event` is the progress, or the question. Each state except `working` also acknowledges the message."""

    fence: Text
    state: Literal["working", "input-required", "auth-required", "completed", "failed", "rejected"]
    result: Any = UNSET
    event: Any = UNSET
    reason: str | None = None
    ask: AskRequest | None = None
    ack_wait_ms: int | None = None
    sends: list[SendItem] | None = None


class Output(Strict):
    """`number` is that of the first part. The parts of each attempt count from 1."""

    fence: Text
    number: int
    parts: list[Any]


class Answer(Strict):
    """Without `id`, it answers the oldest open question."""

    answer: Any
    id: str | None = None


class Cancel(Strict):
    reason: str | None = None


class Capability(Strict):
    capability: Annotated[Text, Meta(description="What the agent must be able to do.")]


class Wait(Strict):
    max_wait_ms: Annotated[Count, Meta(description="Wait until the task ends or asks, for up to 60000 ms.")] = 0
    after: Annotated[Count, Meta(description="Return only events with a higher generation, and wait for any such event.")] = 0


class Reply(Struct):
    """Each reply can have more fields than its schema."""


class Failure(Reply):
    """`code` is stable, and `error` is for people."""

    error: str
    code: str


class Mailbox(Reply):
    mail_address: str
    is_new: bool


class Sent(Reply):
    msg_id: int
    duplicate: bool = False


class Submitted(Reply):
    mail_address: str
    task: str
    duplicate: bool = False


class Message(Reply):
    msg_id: int
    fence: str
    payload: str
    payload_encoding: Encoding
    priority: str
    deliveries: int
    headers: dict[str, str] = {}
    task: str = ""


class Fetched(Reply):
    messages: list[Message]


class Event(Reply):
    generation: int
    state: str
    reason: str = ""
    event: Any = UNSET


class Task(Reply):
    """`mail_address` changes if another agent gets the task."""

    mail_address: str
    task: str
    state: str
    generation: int
    events: list[Event]
    reason: str = ""
    result: Any = UNSET


def error_body(failure: Mq9Error) -> bytes:
    """A `Failure`."""
    return msgspec.json.encode({"error": failure.text, "code": failure.code, **failure.fields})

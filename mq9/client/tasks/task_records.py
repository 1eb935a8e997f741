"""The records that explain a task: its questions, subtasks, attempts and steps.

Times are in milliseconds since 1970.
"""

import base64
from contextlib import suppress
from typing import Any, Final

import msgspec

from mq9.common.config.limits import KEY_BYTES_MAX
from mq9.common.files import exact_json
from mq9.errors import error
from mq9.protocol.labels import TEXT
from mq9.protocol.usage import Usage

# This field of an answer's value has the JSON of the header `mq9-answered`. Callers of release 0.10
# take a value with an unknown field for the result itself, and they know and ignore this name.
ANSWERED: Final = "types"
# The real reason would show a part of a sealed answer to the broker.
SEALED_REFUSAL: Final = "the answer does not fit the question"
# See docs/design/replay.md#journal.
_VALUE_FIELDS: Final = frozenset({
    "result", "bytes", "parts", "default", "id", "node", "reason", "state", "candidates",
    "exception", "nested_keys", "fits", "unfit", "types", "subclasses", "class", "base", "$sealed",
    "as_json",
})  # fmt: skip


class Answered(msgspec.Struct, frozen=True):
    """Who has answered a question, and when.

    `user` is the authenticated user, and empty for an anonymous client. `on_behalf_of` is the
    person for whom that user says it has answered; the broker has not checked this claim. With
    `is_default`, the deadline has given the answer. `time_ms` is 0 if a broker or a worker of an
    earlier release has left no record.
    """

    user: str = ""
    time_ms: int = 0
    on_behalf_of: str = ""
    is_default: bool = msgspec.field(default=False, name="default")


class Question(msgspec.Struct, frozen=True):
    """An open question of a task or of one of its subtasks.

    `value` is what `agent` asks, and `id` is for `Task.answer`.

    The answer must be one of `choices`, if there are any, and have the JSON type `type`, if it is
    not empty. `schema` is its JSON Schema, if the agent has sent one.

    If there are `approvers`, only these users and groups may answer. `refusal` says why the agent
    has not accepted the previous answer.
    """

    id: str
    value: Any = None
    agent: str = ""
    choices: list[Any] = []
    type: str = ""
    default: Any = None
    deadline_ms: int = 0
    schema: dict[str, Any] | None = None
    approvers: list[str] = []
    refusal: str = ""


class TaskNode(msgspec.Struct, frozen=True):
    """One task of a tree.

    `parent` is the `node` of its parent. `id` is empty if the reader may not open this task.
    """

    node: str
    mail_address: str
    state: str
    parent: str | None = None
    agent: str = ""
    id: str = ""
    reason: str = ""
    attempt: int = 0
    created_ms: int = 0
    updated_ms: int = 0
    question: Question | None = None
    usage: Usage = Usage()  # The usage of its own steps.
    compensation: str = ""  # As in `TaskStatus`, but only for a subtask.


class Attempt(msgspec.Struct, frozen=True):
    """One run of a function.

    Only who may receive from the mailbox gets `worker` and `traceback`.
    """

    attempt: int
    worker: str = ""
    started_ms: int = 0
    ended_ms: int = 0
    outcome: str = ""
    reason: str = ""
    traceback: str = ""


class Step(msgspec.Struct, frozen=True):
    """What a function has stored.

    Only who may receive from the mailbox gets `result`; a large one is a reference.

    `kind` is `step`, `failure` (of one try), `sleep`, `wait` (for a signal), `signal`, `answer`,
    `subtask`, `result` (of a subtask), `send`, `cleanup` or `checkpoint` (of a framework). Of a
    sealed task, `name` is a hash, and there is no result. A `warning` of a replay has its text in
    `error`. A `repair` is an operator's decision. `answered` says who has given an `answer`.
    """

    number: int
    kind: str
    name: str
    time_ms: int = 0
    attempt: int = 0
    duration_ms: int = 0
    due_ms: int = 0
    error: str = ""
    result: Any = None
    model: str = ""
    usage: Usage = Usage()
    answered: Answered | None = None


def step_from(fields: dict[str, Any]) -> Step:
    """Decode a row in the reply to TASK.STEPS.

    A worker without an mq9 client can store a value of any form, which then is the result.
    """
    value = fields.get("value")
    result = value
    if isinstance(value, dict) and value.keys() <= _VALUE_FIELDS:
        with suppress(KeyError, TypeError, ValueError):
            result = result_in(value)
    if isinstance(value, dict) and fields["kind"] == "answer":
        with suppress(KeyError, ValueError):
            fields = {**fields, "answered": msgspec.convert(value[ANSWERED], Answered)}
    return msgspec.convert({**fields, "result": exact_json.for_program(result)}, Step)


def result_in(value: dict[str, Any]) -> Any:
    """Return the result in the value of a row."""
    return base64.b64decode(value["result"]) if value.get("bytes") else value.get("result")


class Part(msgspec.Struct, frozen=True):
    """One item of `Task.stream`. With its `cursor` as `after`, a stream continues behind it.

    kind      value
    part      what the function has emitted
    summary   the joined text of older parts; `omitted` counts those that are not in it
    restart   None: the earlier parts are void, for example because a new attempt has begun
    question  a `Question`, if the reader has asked for them
    result    the result of the task; this is the last item

    `type`, `source` and `id` are as in `RunningTask.emit`. Texts with the same three belong
    together.
    """

    kind: str
    value: Any = None
    omitted: int = 0
    cursor: str = ""
    type: str = TEXT
    source: str = ""
    id: str = ""

    def __eq__(self, other: object) -> bool:
        """Compare without the cursor and the label, which a reader of text cannot predict."""
        if not isinstance(other, Part):
            return False
        return (self.kind, self.value, self.omitted) == (other.kind, other.value, other.omitted)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash((self.kind, self.value, self.omitted))

    @property
    def sse(self) -> str:
        """The item as a server-sent event, with `value` in JSON.

        A browser returns the cursor as `Last-Event-ID`.

        For another type than text, the event has the name of the type, and its data is
        `{value, source, id}`.
        """
        event, value = self.kind, self.value
        if self.type != TEXT:
            event, value = self.type, {"value": value, "source": self.source, "id": self.id}
        data = msgspec.json.encode(value, enc_hook=_for_browser)
        return f"id: {self.cursor}\nevent: {event}\ndata: {data.decode()}\n\n"

    @property
    def text(self) -> str:
        """The text that this item adds to the output, or "" if the item is no text."""
        is_text = self.type == TEXT and self.kind in ("part", "summary")
        return self.value if is_text and isinstance(self.value, str) else ""


def check_name(name: object, call: str) -> None:
    """Raise INVALID_REQUEST unless the program has passed a name."""
    if not isinstance(name, str) or not 0 < len(name.encode(errors="replace")) <= KEY_BYTES_MAX:
        reason = (
            f"`{call}` needs a name first: a text of 1 to {KEY_BYTES_MAX} bytes, and not "
            f"{name!r:.60}"
        )
        raise error("INVALID_REQUEST", reason=reason)


def _for_browser(value: Any) -> object:
    """Return the JSON form of a long number or a file."""
    if isinstance(value, exact_json.LongFloat):
        return exact_json.as_raw(value)
    return {"name": value.name, "size": value.size}

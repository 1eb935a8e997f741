"""The fields of HTTP requests and replies, with their names in the wire protocol.

openapi.py publishes these classes with their docstrings.
"""
# ruff: noqa: D101  # a docstring that repeats the name would be noise in the description

from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, Raw, Struct, UnsetType

from mq9.common.config.limits import OBJECT_PARTS_MAX
from mq9.errors import Mq9Error
from mq9.protocol.repairs import Decision, OperatorDecision
from mq9.protocol.requests import AskRequest, CreateRequest, SendItem, TaskCountRequest
from mq9.protocol.routing import Routing, RoutingCandidate
from mq9.protocol.usage import StepUsage, Usage

Text = Annotated[str, Meta(min_length=1)]
Count = Annotated[int, Meta(ge=0, le=1 << 53)]
Encoding = Literal["text", "base64"]


class Strict(Struct, forbid_unknown_fields=True):
    """A request without unknown fields.

    People type these requests, so a misspelled name is an error.
    """


class Create(CreateRequest, forbid_unknown_fields=True):
    """The request to create a mailbox.

    Times are in seconds. Without a name, the mailbox is private.
    """


class Fetch(Strict):
    """The request to lease the next messages.

    `ack_wait_ms` is the length of the lease. `deliver`, `from_id` and `from_time` say where a new
    consumer group starts.
    """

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
    """The request to acknowledge or return messages.

    It needs `msg_id` or `msg_ids`. The outcome `working` extends the lease. `delay` is in seconds.
    """

    group_name: Text
    fence: Text
    msg_id: int | None = None
    msg_ids: list[int] | None = None
    outcome: Literal["done", "retry", "release", "dead", "working"] = "done"
    delay: float | None = None
    reason: str | None = None
    raised: bool | None = None
    ack_wait_ms: int | None = None
    sends: list[SendItem] | None = None


class NewStep(Strict):
    """A step for the journal of a task.

    `value` is the result. If the task ends without a result, a row of the kind `cleanup` causes a
    clean-up task.
    """

    name: Text
    kind: Literal[
        "step",
        "failure",
        "sleep",
        "wait",
        "signal",
        "answer",
        "subtask",
        "result",
        "send",
        "cleanup",
    ] = "step"
    value: Raw | UnsetType = UNSET
    key: str | UnsetType = UNSET
    error: str | UnsetType = UNSET
    duration_ms: Count | UnsetType = UNSET
    delay_ms: Count | UnsetType = UNSET
    at_ms: Count | UnsetType = UNSET
    ref: Count | UnsetType = UNSET
    model: Text | UnsetType = UNSET
    usage: StepUsage | UnsetType = UNSET


class WaitFor(Strict):
    """The things that a task waits for.

    The first one that happens continues the task. `children` has the `node` of subtasks.
    `signals_after` is the `next` of the signals that the worker has read. `name` tells people why
    the task waits for a time.
    """

    delay_ms: Count | None = None
    until_ms: Count | None = None
    name: str | None = None
    children: list[str] | None = None
    signals: list[str] | None = None
    signals_after: Count | None = None


class Update(Strict):
    """The request with which a worker changes its task.

    It needs `state`, `steps` or `wait`. `event` is the progress, or the question.

    `wait`, and each state except `working`, also acknowledge the message.
    """

    fence: Text
    state: (
        Literal["working", "input-required", "auth-required", "completed", "failed", "rejected"]
        | None
    ) = None
    steps: list[NewStep] | None = None
    wait: WaitFor | None = None
    running: list[Text] | None = None
    result: Any = UNSET
    event: Any = UNSET
    reason: str | None = None
    raised: bool | None = None
    ask: AskRequest | None = None
    ack_wait_ms: int | None = None
    sends: list[SendItem] | None = None


class Output(Strict):
    """The request to add live output to a task.

    `number` is the number of the first part. The parts of each attempt count from 1. The parts
    before `first` are withdrawn.
    """

    fence: Text
    number: int
    parts: list[Any]
    first: int | None = None
    labels: list[dict[str, Any] | None] | None = None


class Capability(Strict):
    capability: Annotated[Text, Meta(description="What the agent must be able to do.")]
    tags: (
        Annotated[str, Meta(description="Tags that the agent must have, with commas between them.")]
        | UnsetType
    ) = UNSET
    min_confidence: (
        Annotated[float, Meta(ge=0, le=1, description="No agent with a lower confidence fits.")]
        | UnsetType
    ) = UNSET
    wait_for_offline: (
        Annotated[bool, Meta(description="An offline agent can get the task.")] | UnsetType
    ) = UNSET


class Subtask(Strict):
    """The request to start a subtask.

    `to` is an address, the name of an agent, or a capability. The same `key` and `to` give the same
    subtask in each run.
    """

    fence: Text
    key: Text
    to: Text | Capability
    input: Raw
    headers: dict[str, str] = {}


class Retry(Strict):
    """The request to run a task again.

    The task keeps its steps. `from_step` drops the step with this name or number and all later
    ones; an empty text drops all steps.
    """

    from_step: str | int | None = None


class Correct(Strict):
    """The options for running a task again with a new input.

    If the task has recorded work, exactly one of these options must say which steps stay.
    """

    from_step: (
        Annotated[str, Meta(description="Repeat this step and the later ones; if empty, all.")]
        | UnsetType
    ) = UNSET
    from_number: (
        Annotated[int, Meta(ge=1, description="The same with the number of a step.")] | UnsetType
    ) = UNSET
    keep_steps: Annotated[bool, Meta(description="Reuse all finished steps.")] = False


class Decide(Strict):
    """The request to decide what a paused call does, or to waive a compensation.

    `if_generation` is the `generation` of the reply that showed the pause.
    """

    decision: OperatorDecision
    if_generation: int


class Search(TaskCountRequest):
    """The request to list tasks. `after` is the `next` of the previous page."""

    limit: Annotated[int, Meta(ge=1, le=1000)] = 100


class Answer(Strict):
    """The answer to a question of a task. Without `id`, it answers the oldest open question.

    An approval needs `id`, unless it is the first question of the task.
    """

    answer: Any
    id: str | None = None
    on_behalf_of: str | None = None


class NewToken(Strict):
    """The request for a task token. By default, the token only reads, and expires after an hour."""

    ttl_ms: int | None = None
    may_answer: bool = False
    typed: bool = False


class Follow(Strict):
    typed: Annotated[
        bool, Meta(description="Also send reasoning, tool calls, their results and custom events.")
    ] = False


class Cancel(Strict):
    reason: str | None = None


class Wait(Strict):
    max_wait_ms: Annotated[
        Count,
        Meta(description="Wait until the task ends, or it or a subtask asks, for up to 60000 ms."),
    ] = 0
    after: Annotated[
        Count,
        Meta(
            description="Return only events with a higher generation, and wait for any such event."
        ),
    ] = 0


class Parts(Strict):
    parts: Annotated[
        int, Meta(ge=1, le=OBJECT_PARTS_MAX, description="The `parts` of the reference.")
    ]


class Page(Strict):
    after: Annotated[Count, Meta(description="The `next` of the previous page.")] = 0
    limit: Annotated[int, Meta(ge=1, le=1000)] = 1000


class SignalsAfter(Strict):
    after: Annotated[Count, Meta(description="Return only signals with a higher number.")] = 0
    max_wait_ms: Annotated[
        Count, Meta(description="Wait for such a signal, for up to 60000 ms.")
    ] = 0


class Reply(Struct):
    """A JSON reply, which can have more fields than its schema."""


class Failure(Reply):
    """The reply to a request that has failed.

    `code` is stable, and `error` is for people. `candidates` explains why no agent has got a task.
    """

    error: str
    code: str
    candidates: list[RoutingCandidate] = []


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


class Started(Submitted, kw_only=True):
    node: str


class Signaled(Reply):
    number: int
    duplicate: bool = False


class Signal(Reply):
    number: int
    name: str
    time_ms: int
    value: Any = UNSET


class Signals(Reply):
    """One page of a task's signals.

    Pass `next` as `after` in the next request. Only a client that may receive from the mailbox gets
    the values.
    """

    signals: list[Signal]
    next: int
    more: bool = False


class Step(Reply):
    number: int
    kind: str
    name: str
    time_ms: int
    attempt: int = 0
    duration_ms: int = 0
    due_ms: int = 0
    error: str = ""
    model: str = ""
    usage: Usage | None = None
    value: Any = UNSET


class Steps(Reply):
    """One page of a task's steps.

    The last page has no `next`. Only a client that may receive from the mailbox gets the values.
    """

    steps: list[Step] = []
    count: int = 0
    next: int = 0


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


class Question(Reply):
    id: str
    question: Any
    agent: str = ""
    choices: list[Any] = []
    type: str = ""
    schema: dict[str, Any] = {}
    approvers: list[str] = []
    refusal: str = ""


class Answered(Reply):
    """Who has answered a question. `on_behalf_of` is only the claim of `user`."""

    time_ms: int
    generation: int
    user: str = ""
    on_behalf_of: str = ""
    default: bool = False
    token_of: str = ""
    node: str = ""
    agent: str = ""


class Waiting(Reply):
    """The reason why a task waits.

    For a paused task, receivers also get the expected call, the actual call, and the possible
    decisions.
    """

    code: str
    text: str
    expected: str = ""
    actual: str = ""
    version: str = ""
    decisions: list[Decision] = []


class PageTask(Reply, kw_only=True):
    """A task as a web page with a token sees it.

    `questions` and `usage` include its subtasks. `trimmed` says that its steps, signals and live
    output were evicted.
    """

    state: str
    generation: int
    events: list[Event]
    questions: list[Question] = []
    reason: str = ""
    usage: Usage | None = None
    result: Any = UNSET
    trimmed: bool = False


class Task(PageTask, kw_only=True):
    """The state and the result of a task.

    `mail_address` changes if another agent gets the task. `questions` and `usage` include its
    subtasks.
    """

    mail_address: str
    task: str
    answers: list[Answered] = []
    waiting: Waiting | None = None
    routing: Routing | None = None
    msg_id: str = ""
    tags: list[str] = []
    running: list[str] = []
    warnings: int = 0


class Listed(Reply):
    task: str
    state: str
    generation: int
    updated_ms: int
    warnings: int = 0
    msg_id: str = ""
    tags: list[str] = []
    input_preview: str = ""
    reason: str = ""
    waiting: Waiting | None = None


class Found(Reply):
    """One page of the tasks that match a filter.

    The last page has no `next`. An earlier page can be empty.
    """

    tasks: list[Listed]
    next: str = ""


class ErrorGroup(Reply):
    group: str
    count: int


class Totals(Reply):
    """The numbers of the tasks that match a filter.

    Repeat the request with `after` until there is no `next`. The last reply has the result.
    With `partial`, `errors` lacks groups, and each of its counts is a minimum.
    """

    total: int
    states: dict[str, int]
    errors: list[ErrorGroup]
    next: str = ""
    partial: bool = False
    paused: int = 0
    examples: dict[str, list[str]] = {}


class CountedTask(Reply):
    """A task that a dry run has counted. The last two fields sort tasks by submission."""

    task: str
    generation: int
    retries: int
    created_ms: int
    input_id: int


class Progress(Reply):
    """The progress of a bulk operation.

    Wait for `pause_ms`, and repeat the request with `after` until there is no `next`. The first
    request only counts.
    """

    total: int
    done: int
    failed: int
    failures: list[dict[str, str]]
    pause_ms: int
    started_ms: int = 0
    tasks: list[CountedTask] = []
    skipped: dict[str, int] = {}
    acted_first: list[str] = []
    next: str = ""


class Token(Reply):
    token: str
    expires_ms: int


def error_body(failure: Mq9Error) -> bytes:
    """Encode an error as the JSON of a `Failure`."""
    return msgspec.json.encode({"error": failure.text, "code": failure.code, **failure.fields})

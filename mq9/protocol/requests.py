"""The JSON bodies of the commands: their fields, types and ranges.

Types are strict: a number in quotes is an error. So is an unknown field: the type of each whole
body has `forbid_unknown_fields`, and must list all that any client or broker of this or an earlier
release sends. Only a type that picks some fields from a body has not. Null means absent, except for
the values of a task. The choice of the payload encoding (`replies.py`) depends on explicit nulls,
so the fields that it reads are UNSET if absent and None if null.
"""

import re
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, UnsetType

from mq9.common.config import limits
from mq9.common.files.exact_json import verbatim
from mq9.common.files.json_depth import shallow
from mq9.errors import error
from mq9.protocol.unknown_fields import without_absent_fields
from mq9.protocol.usage import StepUsage

_UNKNOWN_FIELD: Final = "Object contains unknown field"  # begins that error of msgspec
_FENCE: Final = re.compile(r"[0-9a-f]{1,16}")

Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]  # exact in JavaScript


class DeliveryOptions(msgspec.Struct, forbid_unknown_fields=True):
    """A part of MAILBOX.CREATE and MAILBOX.UPDATE.

    An absent option stays as it is; 0 or an empty value removes it.
    """

    max_deliver: int | None = None
    dead_letter: str | None = None
    ack_wait: float | None = None  # seconds
    retry_delay: list[float] | None = None  # seconds
    attempt_timeout: float | None = None  # seconds
    key_limit: int | None = None
    hold_key: bool | None = None
    rate_limit: float | None = None  # messages per second
    overtake_limit: int | None = None


class CreateRequest(DeliveryOptions):
    """The body of MAILBOX.CREATE.

    `ttl` is in seconds; 0, null or absent means the default of the broker.
    """

    name: str | None = None
    ttl: int | None = None
    desc: str | None = None
    public: bool | UnsetType | None = UNSET
    exist_ok: bool | None = None
    must_match: bool | None = None  # an existing mailbox must have the options of this request
    private: bool | None = None
    storage: str | None = None
    task_keep: int | None = None  # seconds
    retention: str | None = None
    group_keep: int | None = None  # seconds
    agent: str | None = None  # the name of the agent that the mailbox belongs to


class UpdateRequest(DeliveryOptions):
    """The body of MAILBOX.UPDATE.

    Of the fields below, `task_keep` and `retention` can change. A client may repeat the others.
    """

    ttl: Any = None
    desc: Any = None
    public: Any = None
    storage: Any = None
    task_keep: Any = None
    retention: Any = None
    group_keep: Any = None
    renew: bool | None = None  # the time to live of the mailbox begins again


class GroupRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of GROUP.REMOVE."""

    group_name: str | None = None


class FetchConfig(msgspec.Struct, forbid_unknown_fields=True):
    """`config` of MSG.FETCH."""

    num_msgs: int | UnsetType | None = UNSET
    max_wait_ms: int | UnsetType | None = UNSET
    encoding: str | None = None
    ack_wait_ms: int | None = None
    stream: bool | None = None
    # mq9 extension: do not deliver again what this connection already leases
    hold: bool | None = None
    fence: bool | None = None  # mq9 extension: return a fencing token with each message
    # mq9 extension: the request stays open for so many unacknowledged messages; 0: end it
    window: int | None = None
    worker: str | None = None  # mq9 extension: the name of the client in the attempts of tasks
    version: str | None = None  # mq9 extension: of the worker's code
    journal: int | None = None  # mq9 extension: the journal format that the worker reads and writes
    # mq9 extension: the lease continues without a connection until it expires
    lasting: bool | None = None
    # mq9 extension: the window ends if `ack_wait_ms` is not the duration of the mailbox
    mailbox_ack_wait: bool | None = None
    reader: bool | None = None  # mq9 extension: the client never takes a task
    agent: bool | None = None  # mq9 extension: whether the worker is the agent of the mailbox


class GroupFilter(msgspec.Struct, forbid_unknown_fields=True):
    """`tags` of MSG.FETCH as an object, which brokers that would ignore its meaning reject."""

    fixed: list[str] | str  # mq9 extension: the whole group gets only messages with these tags


class FetchRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of MSG.FETCH."""

    group_name: str | None = None
    deliver: str | None = None
    from_time: float | UnsetType | None = UNSET
    from_id: int | None = None
    force_deliver: bool | UnsetType | None = UNSET
    tags: list[str] | str | GroupFilter | None = None
    encoding: str | None = None
    config: FetchConfig | None = None


class SendItem(msgspec.Struct, forbid_unknown_fields=True):
    """One message in `sends` of MSG.ACK and TASK.UPDATE."""

    to: str
    payload: str = ""
    encoding: str | None = None
    headers: dict[str, str] | None = None


class SendsRequest(msgspec.Struct):
    """The part of MSG.ACK and TASK.UPDATE that concerns other mailboxes."""

    sends: list[SendItem] | None = None


class AckRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of MSG.ACK. `delay` is in seconds, for messages that the group gets again."""

    group_name: str | None = None
    mail_address: str | None = None
    msg_id: int | None = None
    msg_ids: list[int] | None = None
    mode: str | None = None
    nack: bool | None = None
    delay: float | None = None
    at: float | None = None  # instead of `delay`: seconds since 1970
    outcome: str | None = None
    reason: str | None = None
    raised: bool | None = None  # for `release`: `reason` has the text of an exception
    traceback: str | None = None
    fence: str | None = None
    ack_wait_ms: int | None = None
    sends: list[SendItem] | None = None
    allow_new: bool | None = None  # a redrive may open a new task for a dead letter
    fallback_group: str | None = None  # gets a dead letter whose own group is unknown or gone
    mailbox_id: int = 0  # only the protocols of the broker know it: see `FeedFetch`


class SingleAckRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """MSG.ACK with no other fields than those that acknowledge one message."""

    group_name: str
    msg_id: int
    msg_ids: list[int] | None = None
    mode: Literal["cumulative", "single"] | None = None
    fence: str | None = None
    mail_address: str | None = None


class TaskGetRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.GET."""

    after: int | None = None
    limit: int | None = None
    max_wait_ms: int | None = None
    fence: str | None = None
    objects: bool | None = None  # the worker can read a snapshot that is a reference
    why: bool | None = None
    details: bool | None = None
    queue: bool | None = None
    expiry: bool | None = None
    answers: bool | None = None  # the reply has `answers`, even if it is empty
    redact: bool | None = None  # errors as for a client that may not read the mailbox
    # from the previous reply, or empty; the reply then has the open questions
    questions_mark: str | None = None


class AskRequest(msgspec.Struct, forbid_unknown_fields=True):
    """`ask` of TASK.UPDATE. Null is a value for `default`."""

    choices: list[Any] | None = None
    type: str | None = None
    timeout_ms: int | None = None
    default: Any = UNSET
    sealed: dict[str, str] | None = None
    schema: Any = None
    approvers: list[str] | None = None
    refusal: str | None = None


class StepItem(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """One row in `steps` of TASK.UPDATE. Null is a value for `value`."""

    kind: str
    name: str
    key: str | None = None
    place: Count | None = None
    ref: Count | None = None
    value: msgspec.Raw = msgspec.Raw()
    error: str | None = None
    duration_ms: Count | None = None
    delay_ms: int | None = None
    at_ms: int | None = None
    model: str | None = None
    usage: StepUsage | None = None
    order: msgspec.Raw = msgspec.Raw()


class WaitRequest(msgspec.Struct, forbid_unknown_fields=True):
    """`wait` of TASK.UPDATE."""

    until_ms: int | None = None
    children: list[str] | None = None
    signals: list[str] | None = None
    signals_after: Count | None = None
    name: str | None = None


class PauseRequest(msgspec.Struct, forbid_unknown_fields=True):
    """`pause` of TASK.UPDATE. With the token `call`, an operator can decide the pause."""

    reason: str
    expected: str | None = None
    actual: str | None = None
    call: str | None = None


class FreeRequest(msgspec.Struct, forbid_unknown_fields=True):
    """`free` of TASK.UPDATE."""

    steps: list[tuple[int, int]] | None = None
    signals: list[int] | None = None
    children: list[str] | None = None


class TaskUpdateRequest(msgspec.Struct, forbid_unknown_fields=True):
    """TASK.UPDATE.

    `event`, `result` and `snapshot` are any JSON, which the broker stores unchanged. They are empty
    if absent; null is a value.
    """

    fence: str | None = None
    if_generation: int | None = None
    state: str | None = None
    reason: str | None = None
    event: msgspec.Raw = msgspec.Raw()
    result: msgspec.Raw = msgspec.Raw()
    snapshot: msgspec.Raw = msgspec.Raw()
    ask: AskRequest | None = None
    steps: list[StepItem] | None = None
    running: list[str] | None = None
    wait: WaitRequest | None = None
    pause: PauseRequest | None = None
    free: FreeRequest | None = None
    question_key: str | None = None
    stopping: bool | None = None
    raised: bool | None = None  # the reason, also of `pause`, has the text of an exception
    traceback: str | None = None
    sends: list[SendItem] | None = None
    ack_wait_ms: int | None = None


class TaskCancelRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.CANCEL."""

    reason: str | None = None


class TaskFilter(msgspec.Struct, forbid_unknown_fields=True):
    """Selects the tasks that match all fields. A misspelled name must not select more."""

    state: list[str] | str | None = None
    session: str | None = None
    since: float | None = None
    until: float | None = None
    id: str | None = None  # the beginning of a task id, or a msg_id
    key: str | None = None
    msg_id: str | None = None
    tags: list[str] | str | None = None
    waiting: str | None = None
    error: str | None = None
    error_group: str | None = None
    warnings: bool | None = None  # true: only tasks with replay warnings
    worker: str | None = None  # the name of the worker of the latest attempt


class TaskListRequest(TaskFilter):
    """The body of TASK.LIST."""

    why: bool | None = None
    limit: int | None = None
    after: str | None = None
    answerable: bool | None = None  # only tasks with questions that the client may answer
    agent: str | None = None  # of TASK.FIND, which passes its whole body on to each mailbox


class TaskCountRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.COUNT."""

    filter: TaskFilter = msgspec.field(default_factory=TaskFilter)
    after: str | None = None


class SeenTask(msgspec.Struct, forbid_unknown_fields=True):
    """A task as a list or a dry run has shown it. A later task can reuse its id."""

    task: Annotated[str, msgspec.Meta(pattern="^[A-Za-z0-9_-]{1,64}$")]
    generation: Count
    created_ms: Count
    retries: Count = 0


class TaskBulkRequest(TaskCountRequest, kw_only=True):
    """The body of TASK.BULK. `rate` is in tasks per second."""

    action: Literal["retry", "cancel", "resume", "delete", "accept", "run"]
    dry_run: bool | None = None
    with_tasks: bool | None = None  # a dry run also lists the tasks that it counts
    tasks: list[SeenTask] | None = None  # the action applies to no other task
    rate: Annotated[float, msgspec.Meta(ge=0.0001, le=1e9)] | None = None
    from_step: str | None = None
    reason: str | None = None


class QueryRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of MSG.QUERY. No default may be None, because a null selects the text encoding."""

    key: str | UnsetType | None = UNSET
    tags: list[str] | str | UnsetType | None = UNSET
    since: float | UnsetType | None = UNSET
    from_id: int | UnsetType | None = UNSET
    limit: int | UnsetType | None = UNSET
    encoding: str | UnsetType | None = UNSET
    paged: bool | UnsetType | None = UNSET
    end_id: int | UnsetType | None = UNSET
    # mq9 extension: in place of messages, the reply says what has become of these letters
    outcomes_of: Annotated[list[Count], msgspec.Meta(max_length=1000)] | UnsetType | None = UNSET


class ListRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of MAILBOX.LS."""

    prefix: str | None = None
    limit: int | None = None
    after: str | None = None
    contains: str | None = None
    all: bool | None = None
    task_state: list[str] | str | None = None
    having: str | None = None


class AccessRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ACCESS.SET."""

    document: str
    previous: str


create_decoder: Final = msgspec.json.Decoder(CreateRequest)
update_decoder: Final = msgspec.json.Decoder(UpdateRequest)
group_decoder: Final = msgspec.json.Decoder(GroupRequest)
fetch_decoder: Final = msgspec.json.Decoder(FetchRequest)
ack_decoder: Final = msgspec.json.Decoder(AckRequest)
single_ack_decoder: Final = msgspec.json.Decoder(SingleAckRequest)
sends_decoder: Final = msgspec.json.Decoder(SendsRequest)
task_get_decoder: Final = msgspec.json.Decoder(TaskGetRequest)
task_update_decoder: Final = msgspec.json.Decoder(TaskUpdateRequest, float_hook=verbatim)
task_cancel_decoder: Final = msgspec.json.Decoder(TaskCancelRequest)
task_list_decoder: Final = msgspec.json.Decoder(TaskListRequest)
query_decoder: Final = msgspec.json.Decoder(QueryRequest)
list_decoder: Final = msgspec.json.Decoder(ListRequest)
access_decoder: Final = msgspec.json.Decoder(AccessRequest)


def decode[Body](decoder: msgspec.json.Decoder[Body], body: bytes) -> Body:
    """Decode `body`; an empty body has no fields.

    Raises INVALID_REQUEST with the name of the wrong field.
    """
    if len(body) > limits.JSON_BODY_BYTES_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=len(body), limit=limits.JSON_BODY_BYTES_MAX)
    try:
        try:
            return decoder.decode(shallow(body) or b"{}")
        except msgspec.ValidationError as failure:
            if not str(failure).startswith(_UNKNOWN_FIELD):
                raise
        return decoder.decode(without_absent_fields(decoder.type, body))
    except (msgspec.MsgspecError, UnicodeDecodeError) as failure:
        raise error("INVALID_REQUEST", reason=_reason(failure)) from None


def single_ack_in(body: bytes) -> SingleAckRequest | None:
    """Return the body of an ACK that can be part of a burst. Other fields are no error here."""
    if len(body) > limits.JSON_BODY_BYTES_MAX:
        return None
    try:
        return single_ack_decoder.decode(shallow(body))
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None


def _reason(failure: Exception) -> str:
    text = str(failure) if isinstance(failure, msgspec.MsgspecError) else "body is not UTF-8"
    return text[:300]


def check_utf8(value: bytes, what: str) -> None:
    """Raise INVALID_REQUEST unless the value is UTF-8.

    The parser does not check a raw value, and one wrong byte would spoil each reply with it.
    """
    try:
        value.decode()
    except UnicodeDecodeError:
        raise error("INVALID_REQUEST", reason=f"{what} is not UTF-8") from None


def milliseconds_since(moment: float) -> int:
    """Convert `from_time` or `since` to milliseconds since 1970.

    Values from 1e12 are milliseconds, others are seconds.
    """
    if not 0 <= moment < 1e16:
        raise error("INVALID_REQUEST", reason="time is out of range")
    return int(moment if moment >= 1e12 else moment * 1000)


def tag_list(tags: list[str] | str | None) -> tuple[bytes, ...]:
    """The tags of a filter, which is a list or a string.

    Each comma separates two tags, as in mq9-tags.
    """
    if not tags:
        return ()
    parts = (tags if isinstance(tags, str) else ",".join(tags)).split(",")
    if len(parts) > limits.TAGS_MAX:
        raise error("INVALID_REQUEST", reason=f"more than {limits.TAGS_MAX} tags")
    return tuple(tag.strip().encode() for tag in parts if tag.strip())


def bounded(name: str, value: int | None, default: int, minimum: int, maximum: int) -> int:
    """`value`, or `default` if it is None.

    A value above `maximum` becomes `maximum`; one below `minimum` is an error.
    """
    if value is None:
        return default
    if value < minimum:
        raise error("INVALID_REQUEST", reason=f"{name} must be at least {minimum}")
    return min(value, maximum)


def parse_fence(token: str | None) -> int:
    """The number in a fencing token; 0 if there is none. Raises INVALID_REQUEST."""
    if not token:
        return 0
    if not _FENCE.fullmatch(token):
        raise error("INVALID_REQUEST", reason="fence must be the value that FETCH returned")
    return int(token, 16)


def format_fence(fence: int) -> str:
    """Format a number as a fencing token: the inverse of `parse_fence`."""
    return f"{fence:x}" if fence else ""


def none_if_unset(value: Any) -> Any:
    """The value of a field, or None if the field was absent or null."""
    return None if value is UNSET else value

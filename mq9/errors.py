"""All errors of mq9: one hierarchy of exceptions and one table of codes.

The broker and the client share the table. The broker replies `{"error": text, "code": code}`, and
the client raises the exception class that belongs to the code. Some texts must never change,
because published clients compare them; the description of their row says so.

    Mq9Error                      base class: .code, .text, .retryable, .status
      RequestError                the request is wrong; the same request fails again
        NotFound / AlreadyExists / Forbidden / DeliveryLost / TaskEnded / TaskChanged
        RateLimited               a Forbidden that ends after .retry_after_s (only in clients)
      CapacityError               a limit is reached or a disk is full; a retry may succeed later
      UnavailableError            the broker cannot reply now; a retry with the same
                                  mq9-msg-id is safe
        RequestTimeout            no reply before the deadline (only clients raise it)
        NotLoaded                 the request waits for a download or a score (clients get it only
                                  if that fails)
      StorageError                the store failed; the broker stops acknowledging writes
      InternalError               a bug in the broker

The exception type decides what the broker does. After a RequestError or a CapacityError it replies,
and the connection stays open. After a StorageError it replies, and it accepts no more writes. Any
exception that is not an Mq9Error is a bug: the broker replies INTERNAL and logs the traceback.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final

if TYPE_CHECKING:
    from mq9.protocol.routing import RoutingCandidate


class Mq9Error(Exception):
    """An error with a stable code. Always create it with `error(code, ...)`."""

    retryable: ClassVar[bool] = False  # True: the same request may succeed later
    # of NO_AGENT in a client: the nearest agents, and why each was passed over
    candidates: "tuple[RoutingCandidate, ...]" = ()  # noqa: UP037  # for `__annotations__`
    # in a client, if a rate limit has refused the request: the seconds until a retry can succeed
    retry_after_s: float | None = None

    def __init__(self, code: str, text: str, *, status: int = 410) -> None:
        super().__init__(text)
        self.code = code
        self.text = text
        self.status = status
        self.fields: dict[str, Any] = {}  # further fields of the reply

    def __str__(self) -> str:
        return f"{self.text} ({self.code})"

    def __reduce__(self) -> tuple[Any, ...]:
        return reduced(self)


def reduced(failure: BaseException) -> tuple[Any, ...]:
    """Implement `__reduce__` for an exception whose constructor does not take its `args`.

    By default, `pickle` calls the constructor with them, and that failure hangs a process pool.
    """
    return _restored, (type(failure), failure.args), vars(failure)


def _restored(kind: type[BaseException], args: tuple[Any, ...]) -> BaseException:
    return kind.__new__(kind, *args)


class RequestError(Mq9Error):
    """The request is wrong; the same request fails again."""


class NotFound(RequestError):
    """The mailbox, message or agent does not exist, or it has expired."""


class AlreadyExists(RequestError):
    """A mailbox with this name exists."""


class Forbidden(RequestError):
    """The client has no permission for this request."""


class RateLimited(Forbidden):
    """The client has sent more messages than its grant permits. Retry after `retry_after_s`."""

    retryable = True
    retry_after_s: float


class DeliveryLost(RequestError):
    """The lease of the message has ended.

    The group delivers the message again, or has already done so.

    The worker must drop its work, because another worker does it.
    """


class TaskEnded(RequestError):
    """The task has ended, for example because its caller has canceled it.

    It never changes again.
    """


class TaskChanged(RequestError):
    """The task has newer events than the request expects."""


class CapacityError(Mq9Error):
    """A limit is reached. The same request may succeed later."""

    retryable = True


class UnavailableError(Mq9Error):
    """The broker cannot reply now. Retry the request."""

    retryable = True


class RequestTimeout(UnavailableError):
    """The client received no reply before its deadline.

    The broker may or may not have executed the request.
    """


class NotLoaded(UnavailableError):
    """An object with archived messages is not in memory, or a text's score is not known yet.

    With `is_moving`, a stream is moving to the disk, and its requests count for backpressure.
    """

    def __init__(
        self,
        load: Callable[[Callable[[Mq9Error | None], None], str], None],
        *,
        is_moving: bool = False,
    ) -> None:
        reason = "the stream is moving" if is_moving else "archived messages are being read"
        row = CODES["UNAVAILABLE"]
        super().__init__(
            row.code,
            row.template.format(reason=f"{reason}, retry"),
            status=row.status,
        )
        self._load = load
        self.is_moving = is_moving

    def load(self, done: Callable[[Mq9Error | None], None], account: str) -> None:
        """Download the object for this user, and call `done` with an error or None.

        Then the request can continue.
        """
        self._load(done, account)


class StorageError(Mq9Error):
    """The store failed. The broker does not acknowledge the writes that were waiting for it."""


class InternalError(Mq9Error):
    """A bug in the broker."""


@dataclass(frozen=True, slots=True)
class ErrorCode:
    """One row of the table. `template` is a str.format text.

    The v1 dialect replies `status` instead of the code: 400 wrong request, 403 no permission, 404
    not found, 409 conflict with the current state (a retry may succeed), 410 not available any more
    (a retry does not help).
    """

    code: str
    exception: type[Mq9Error]
    status: int
    template: str
    doc: str

    @property
    def retryable(self) -> bool:
        """Whether the same request may succeed later."""
        return self.exception.retryable

    def as_dict(self) -> dict[str, Any]:
        """The row as `mq9 errors --json` prints it."""
        names = ("code", "template", "status", "retryable", "doc")
        return {name: getattr(self, name) for name in names}


# fmt: off
_ROWS: Final = (
    ErrorCode("INVALID_REQUEST", RequestError, 400, "invalid request: {reason}",
              "The body is not a JSON object, or a field has a wrong type or an invalid value."),
    ErrorCode("INVALID_ADDRESS", RequestError, 400, "invalid mail_address: {reason}",
              "The mailbox name breaks the naming rule. Published clients compare the text prefix."),
    ErrorCode("INVALID_HEADER", RequestError, 400, "invalid header {name}: {reason}",
              "An mq9-* header has an invalid value."),
    ErrorCode("UNKNOWN_COMMAND", RequestError, 404, "unknown command: {subject}",
              "No command has this $mq9.AI subject."),
    ErrorCode("PAYLOAD_EMPTY", RequestError, 400, "payload must not be empty",
              "The command needs a body. Published clients compare the text."),
    ErrorCode("AGENT_NAME_EMPTY", RequestError, 400, "agent name must not be empty",
              "The body has neither `name` nor `mailbox`. Published clients compare the text."),
    ErrorCode("PAYLOAD_TOO_LARGE", RequestError, 400, "payload too large: {size} bytes, limit {limit}",
              "The message is larger than the broker accepts."),
    ErrorCode("MAILBOX_NOT_FOUND", NotFound, 404, "mailbox {name} does not exist",
              "The mailbox does not exist, or its TTL has expired. Published clients compare the text."),
    ErrorCode("MESSAGE_NOT_FOUND", NotFound, 404, "message not found",
              "The message does not exist, or it was deleted, replaced or expired. Published clients compare the text."),
    ErrorCode("AGENT_NOT_FOUND", NotFound, 404, "agent not found",
              "The agent does not exist, or its TTL has expired. Published clients compare the text."),
    ErrorCode("GROUP_NOT_FOUND", NotFound, 404, "the mailbox has no group {name!r}",
              "The mailbox has no consumer group with this name."),
    ErrorCode("SCHEDULE_NOT_FOUND", NotFound, 404, "the mailbox has no schedule {name!r}",
              "The mailbox has no schedule with this name."),
    ErrorCode("WEBHOOK_NOT_FOUND", NotFound, 404, "the mailbox has no webhook",
              "The mailbox has no webhook."),
    ErrorCode("OBJECT_NOT_FOUND", NotFound, 404, "object not found: {reason}",
              "The file or a part of it does not exist, it was removed with its message or task, or it belongs to another one."),
    ErrorCode("TASK_NOT_FOUND", NotFound, 404, "task {task} does not exist",
              "The task does not exist, or its retention has expired."),
    ErrorCode("TASK_EVICTED", NotFound, 404,
              "task {task:.8} has finished, and the broker has evicted its {what} to make room; set task_keep to prevent this",
              "The mailbox, its quota or the disk needed the space. The task has run, so a new one would repeat its work."),
    ErrorCode("TASK_ENDED", TaskEnded, 409, "task {task:.8} has ended: {state}",
              "The task is completed, failed, rejected or canceled, so it cannot change. A worker learns from this error that "
              "the caller has canceled the task."),
    ErrorCode("TASK_CHANGED", TaskChanged, 409, "task {task:.8} has changed: its latest event is {generation}",
              "`if_generation` is not the number of the latest event. Read the task, and decide again."),
    ErrorCode("NOT_COMPENSATED", RequestError, 409,
              "the task would repeat work that is not undone: {reason}. Run the compensation "
              "again (`mq9 task compensate`), or waive it (`mq9 task waive`)",
              "The compensation of the task or of a subtask has failed, was canceled or is gone, "
              "so a retry could charge twice. Nothing is changed."),
    ErrorCode("MSG_ID_REUSED", RequestError, 409,
              "this msg_id belongs to {what}, which has another input; use a new msg_id, or get that one with "
              "use_existing (the header mq9-use-existing: 1)",
              "A task or a task group has this `msg_id`, and was submitted with another input. Nothing is stored. The reply "
              "has its id as `task` or `group`."),
    ErrorCode("NO_AGENT", NotFound, 404, "no available agent fits: {reason}",
              "No agent fits the capability, or those that fit are offline or forbidden. `candidates` has the nearest ones."),
    ErrorCode("DELIVERY_LOST", DeliveryLost, 409, "message {msg_id} is not leased to this worker any more",
              "The lease has expired, or was lost in a failover. The message is redelivered, or already was. Drop the work."),
    ErrorCode("MAILBOX_EXISTS", AlreadyExists, 409, "mailbox {name} already exists",
              "CREATE without exist_ok for a mailbox that exists, or for an address that another client or agent owns. "
              "Published clients compare the text."),
    ErrorCode("FORBIDDEN", Forbidden, 403, "not allowed: {reason}",
              "The account has no permission, the subject is reserved, or the agent belongs to another owner token. "
              "With `retry_after_ms`, a rate limit is reached, and a later retry can succeed."),
    ErrorCode("POLICY_VIOLATION", Forbidden, 403, "content policy: {reason}",
              "A `check` line in the ACL rejects the content. The reply has `findings` and `line`, but never the matched text."),
    ErrorCode("NO_KEY", RequestError, 400, "no key: {reason}",
              "Only clients raise this error: the client has no key, or `seal_for` is not in its list of agents. Nothing "
              "is sent."),
    ErrorCode("NOT_SEALED", RequestError, 400, "not accepted as sealed: {reason}",
              "Only clients raise this error: a sealed message or a value of a sealed task is altered, plain, in the wrong "
              "place, from an unknown sender, or for a key that the client does not have."),
    ErrorCode("BROKER_TOO_OLD", RequestError, 400,
              "the broker at {server}, or another one of its cluster, is older than release 0.11; upgrade the brokers first",
              "Only clients raise this error: such a broker would ignore options, such as `approvers` or a filter. No request "
              "of the program is sent to it."),
    ErrorCode("MAILBOX_FULL", CapacityError, 409, "mailbox {name} is full: {reason}",
              "The mailbox is at its message or byte limit, and nothing can be evicted. The text gives the cause and remedy."),
    ErrorCode("LIMIT_EXCEEDED", CapacityError, 409, "limit exceeded: {reason}",
              "A broker limit (mailboxes, groups, waiting requests) or a user quota is reached."),
    ErrorCode("STORAGE_FULL", CapacityError, 409, "storage full",
              "The disk or the LMDB map is full. FETCH, ACK and DELETE still work. SEND works again when there is free space."),
    ErrorCode("UNAVAILABLE", UnavailableError, 409, "unavailable: {reason}",
              "The broker is shutting down, or in a cluster no leader is known. Retry the request."),
    ErrorCode("TIMEOUT", RequestTimeout, 409, "no reply within {seconds:.3g} s",
              "Only clients raise this error: the deadline passed. A retry with the same mq9-msg-id is safe."),
    ErrorCode("STORAGE_FAILED", StorageError, 410, "storage failed: {reason}",
              "A write or an fsync failed. The broker accepts no more writes; its log contains the cause."),
    ErrorCode("DATA_DAMAGED", StorageError, 410, "damaged data: {reason}",
              "A stored record is corrupt (checksum mismatch). The broker never returns it; run `mq9 verify`."),
    ErrorCode("INTERNAL", InternalError, 410, "internal error",
              "A bug in the broker. Its log contains the traceback."),
)
# fmt: on

CODES: Final = {row.code: row for row in _ROWS}
RETRY_AFTER: Final = "retry_after_ms"  # the field of a reply that a rate limit has refused


def error(code: str, **fields: Any) -> Mq9Error:
    """Create the exception for `code`. `fields` are the values for the template of its text."""
    row = CODES[code]
    return row.exception(code, row.template.format(**fields), status=row.status)


def from_reply(code: str | None, text: str) -> Mq9Error:
    """Create the exception for an error reply.

    An unknown or missing code (from another broker) becomes a RequestError.
    """
    row = CODES.get(code or "")
    if row is None:
        return RequestError(code or "UNKNOWN", text)
    return row.exception(row.code, text, status=row.status)

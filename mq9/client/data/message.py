"""The records that the client returns.

`Mailbox`, `Receipt` and `Agents` are a `str`, an `int` and a `list` with additional attributes. The
published SDK returns the plain types, and its programs compare and format them and pass them on.
"""

import json
import os
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

import msgspec

from mq9.client.data.content import Content, Download, ObjectSource, may_block
from mq9.client.data.files import File, stored_file, with_files
from mq9.client.data.reference import FILES, OBJECT, is_one_reference, read_reference, too_large
from mq9.client.data.values import decode_payload
from mq9.client.runtime.background import running_loop
from mq9.client.runtime.blocking import Finished, FinishedFlag, also_blocking, finished
from mq9.client.runtime.calls import BackgroundLoop
from mq9.common.config.limits import GROUP_LAG_COUNT_MAX
from mq9.common.files import exact_json
from mq9.errors import Mq9Error, error
from mq9.protocol.address import public_address

if TYPE_CHECKING:
    from mq9.client.data.sealing import Head


class Priority(StrEnum):
    """The urgency of a message. The broker delivers the messages of a mailbox in this order."""

    CRITICAL = "critical"
    URGENT = "urgent"
    NORMAL = "normal"
    LOW = "low"


class RawReply(Protocol):
    """A NATS message, as the transport returns it."""

    data: bytes
    headers: dict[str, str] | None


class MessageSource(Protocol):
    """What acknowledges and returns a message: the consumer or the client that received it."""

    async def ack(self, message: Message) -> bool: ...

    async def nack(
        self, message: Message, *, delay_s: float | None = None, reason: str = ""
    ) -> None: ...


class _Acknowledged:
    """The source of a message that is acknowledged already."""

    async def ack(self, message: Message) -> bool:
        return True

    async def nack(
        self, message: Message, *, delay_s: float | None = None, reason: str = ""
    ) -> None:
        raise error("INVALID_REQUEST", reason=f"message {message.msg_id} is acknowledged already")


ACKNOWLEDGED: Final = _Acknowledged()


@dataclass(slots=True)
class Message:
    """One stored message. The first four fields are those of the published SDK, in the same order.

    `create_time` and `expires_at` (0: never) are in seconds since 1970, `create_time_ms` is in
    milliseconds. `headers` contains the headers that the sender set. `deliveries` counts the
    deliveries to the group, including this one; it is 0 without a group. `fence` is the fencing
    token of this delivery. `task` is the id of the task that the message belongs to, and `attempt`
    counts the deliveries of this task.

    `context` contains earlier messages of the session if the sender asked for them, each with `id`,
    `time_ms`, `to`, `text`, `role`, `cut` and `summary`. `context_omitted` counts those that did
    not fit.

    Of a sealed message, `sender` is the agent whose key has signed it, and `sealed_id` is the same
    if the broker repeats it. Both are empty for other messages. If the client cannot open a sealed
    message, `seal_error` says why, `payload` stays encrypted, and `value`, `text` and `json` raise
    NOT_SEALED.

    The `payload` of a large file is only a reference. Use `size`, `open` and `save`, which work for
    all messages.

    Code without `async` calls all methods without `await`.
    """

    msg_id: int
    payload: bytes
    priority: Priority
    create_time: int
    create_time_ms: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    key: str | None = None
    tags: list[str] = field(default_factory=list)
    deliveries: int = 0
    expires_at: int = 0
    fence: str = ""
    task: str = ""
    attempt: int = 0
    _source: MessageSource | None = field(default=None, repr=False, compare=False)
    context: list[dict[str, Any]] = field(default_factory=list)
    context_omitted: int = 0
    sender: str = ""
    sealed_id: str = ""
    seal_error: str = ""
    # In quotes, so that `inspect.signature` does not need the class.
    _head: "Head | None" = field(default=None, repr=False, compare=False)  # noqa: UP037
    _objects: ObjectSource | None = field(default=None, repr=False, compare=False)
    _address: str = field(default="", repr=False, compare=False)
    # a synchronous client has returned it
    _is_sync: bool = field(default=False, repr=False, compare=False)

    @property
    def mail_address(self) -> str:
        """The mailbox from which the program has read the message, without its owner token."""
        return self._address

    @property
    def value(self) -> Any:
        """What the sender has sent: text, a number, a dict, None ...

        Bytes that are valid UTF-8 arrive as text.
        """
        return self._decoded(is_exact=False)

    def _decoded(self, *, is_exact: bool) -> Any:
        value = decode_payload(self._content(), self.headers, is_exact=is_exact)
        return (
            value
            if self._objects is None or not self.has_files
            else with_files(value, self._objects)
        )

    @property
    def has_files(self) -> bool:
        """Whether `value` contains a `File`."""
        return bool(self.headers) and FILES in map(str.lower, self.headers)

    @property
    def file(self) -> File:
        """The whole payload as a file, for example to pass it on to a subtask."""
        if self._objects is None or not self.is_reference:
            return File(self._content())
        return stored_file(self._objects, read_reference(self.payload))

    @property
    def text(self) -> str:
        """The payload as UTF-8 text. Invalid bytes are replaced."""
        return self._content().decode("utf-8", "replace")

    def json(self) -> Any:
        """Return the payload decoded as JSON. Raises ValueError if it is not JSON."""
        return json.loads(self._content(), parse_float=exact_json.parse_or_infinity)

    def _content(self) -> bytes:
        if self.seal_error:
            raise error("NOT_SEALED", reason=self.seal_error)
        if self.is_reference:
            raise too_large(
                f"the message has {self.size} bytes in the object store; read them with `open()` "
                "or `save(path)`"
            )
        return self.payload

    @property
    def is_reference(self) -> bool:
        """Whether the content is in the object store of the mailbox.

        `value`, `text` and `json` then raise PAYLOAD_TOO_LARGE.
        """
        if not self.headers or self.seal_error:
            return False
        names = set(map(str.lower, self.headers))
        return OBJECT in names or (FILES in names and is_one_reference(self.payload))

    @property
    def size(self) -> int:
        """The number of bytes of the content."""
        try:
            return read_reference(self.payload).size if self.is_reference else len(self.payload)
        except Mq9Error:  # `open` reports it
            return len(self.payload)

    def open(self) -> Content:
        """Return the content as a stream, for `async for` or as a binary file.

        Read it before the message is acknowledged.
        """
        if not self.is_reference:
            return Content(self._content())
        if self._objects is None:
            raise error(
                "INVALID_REQUEST",
                reason="only a message that a client has received can read its content",
            )
        return Content(Download(self._objects, read_reference(self.payload)))

    def save(self, path: str | os.PathLike[str]) -> Awaitable[None]:
        """Write the content to a file, which appears only when it is complete.

        With `async`, await the result.
        """
        return self.open().save(path)

    def blocks_caller(self) -> bool:
        """Return whether the methods of this message wait for their results.

        A synchronous client also serves a thread that has an event loop, for example in a notebook.
        """
        if self._is_sync:
            return not isinstance(running_loop(), BackgroundLoop)
        return may_block(self._objects)

    @also_blocking(lambda message: _copy(message, _FinishedMessage))
    async def loaded(self) -> Message:
        """The message with its content as the payload. Raises PAYLOAD_TOO_LARGE above 256 MiB."""
        if not self.is_reference:
            return self
        payload = await self.open().load(
            "use a parameter of the type `mq9.Message`, and its `open()` or `save(path)`"
        )
        cause = OBJECT if OBJECT in map(str.lower, self.headers) else FILES
        headers = {name: value for name, value in self.headers.items() if name.lower() != cause}
        return replace(self, payload=payload, headers=headers)

    @also_blocking(FinishedFlag)
    async def ack(self) -> bool:
        """Acknowledge this message now. Returns once the acknowledgement is durable.

        Returns False if the lease has ended, for example because this program was not connected for
        too long. Then another worker has the message, or will get it.
        """
        return await self._received_by().ack(self)

    @also_blocking(finished)
    async def nack(self, *, delay_s: float | None = None, reason: str = "") -> None:
        """Return this message to the group. The broker delivers it again after `delay_s` seconds.
        Without `delay_s`, it waits longer after each delivery.

        If the lease has ended, the group has the message already, and the pause does not apply.
        """
        await self._received_by().nack(self, delay_s=delay_s, reason=reason)

    # --- For the client that has received the message ---------------------------------------------

    def set_source(self, source: MessageSource) -> None:
        """Set what `ack` and `nack` use."""
        self._source = source

    def set_mail_address(self, mail_address: str) -> None:
        """Set the public address of its mailbox."""
        self._address = mail_address

    def set_objects(self, objects: ObjectSource) -> None:
        """Set where its files are downloaded from."""
        self._objects = objects

    def set_blocking(self) -> None:
        """A synchronous client returns the message, so its methods wait for their results."""
        self._is_sync = True

    @property
    def sealed_head(self) -> Head | None:
        """The verified head of its envelope, if it was sealed."""
        return self._head

    def _received_by(self) -> MessageSource:
        if self._source is None:
            reason = (
                "this message was read without a lease, so it cannot be acknowledged; use "
                "Client.receive or Client.consume"
            )
            raise error("INVALID_REQUEST", reason=reason)
        return self._source


class _FinishedMessage(Message, Finished):
    """What `loaded` returns to code without `async`."""

    __slots__ = ()

    def plain(self) -> Message:
        return _copy(self, Message)

    def __eq__(self, other: object) -> bool:
        return self.plain() == other

    __hash__ = Message.__hash__


def _copy[Kind: Message](message: Message, kind: type[Kind]) -> Kind:
    return kind(*(getattr(message, each.name) for each in fields(message)))


class Mailbox(str):
    """The address of a mailbox, with the result of CREATE:
    `ttl_s` is the lifetime in seconds, and `expires_at` is in seconds since 1970 (0: never)."""

    __slots__ = ("expires_at", "is_new", "ttl_s")
    is_new: bool
    ttl_s: int
    expires_at: int

    def __new__(
        cls, address: str, *, is_new: bool = False, ttl_s: int = 0, expires_at: int = 0
    ) -> Self:
        mailbox = super().__new__(cls, address)
        mailbox.is_new, mailbox.ttl_s, mailbox.expires_at = is_new, ttl_s, expires_at
        return mailbox

    @property
    def send_address(self) -> str:
        """The address for other clients. That of a private mailbox permits only sending."""
        return public_address(self)


class AgentAddress(str):
    """The address of an agent that this program runs.

    As text it is the public part, which permits only sending, so the program can show it, and
    compare it with what `agent_discover` returns. For the methods of a client, it is the complete
    address in `mailbox`.
    """

    __slots__ = ("mailbox",)
    mailbox: str

    def __new__(cls, mailbox: str) -> Self:
        address = super().__new__(cls, public_address(mailbox))
        address.mailbox = str(mailbox)
        return address

    def __reduce__(self) -> tuple[type[Self], tuple[str]]:
        return type(self), (self.mailbox,)


class Capability(str):
    """What an agent must be able to do, in plain words.

    Use it instead of an address: the broker selects an agent that fits.

    If none reaches `min_confidence` (0 to 1), the call raises NO_AGENT; 0 accepts any similar
    agent. With `wait_for_offline`, the request waits in the mailbox of an agent that fits but does
    not run. The broker selects only among agents that have all `tags`, with `verified` among those
    with a trusted signature, and with `owner` among those of this user.
    """

    __slots__ = ("filters",)
    filters: dict[str, Any]

    def __new__(
        cls,
        *text: Any,
        owner: str | None = None,
        verified: bool = False,
        tags: Iterable[str] | None = None,
        min_confidence: float | None = None,
        wait_for_offline: bool = False,
    ) -> Self:
        capability = super().__new__(cls, *text)
        listed = [tags] if isinstance(tags, str) else list(tags or ())
        given = {
            "owner": owner,
            "verified": verified,
            "tags": listed,
            "wait_for_offline": wait_for_offline,
        }
        capability.filters = {name: value for name, value in given.items() if value}
        if min_confidence is not None:
            # NaN would be `null` in JSON
            if not (hasattr(min_confidence, "__float__") and 0 <= min_confidence <= 1):
                raise error(
                    "INVALID_REQUEST",
                    reason=f"min_confidence must be a number from 0 to 1; it is {min_confidence!r}",
                )
            capability.filters["min_confidence"] = float(min_confidence)
        return capability


class Receipt(int):
    """The id of a sent message, which is durable.

    A delayed message has the id -1: it gets its id when it becomes due. Until then, `delay_id`
    names it for `delayed_cancel` and `delayed_move`; this is a secret, and empty for other
    messages.

    `duplicate` is true if the broker had already stored this message; the id is then that of the
    stored message. `quarantined` is true if the content policy holds the message back for a review;
    its id is -1 too. For a `Capability`, `mail_address` is that of the chosen agent.
    """

    duplicate: bool = False
    quarantined: bool = False
    delay_id: str = ""
    mail_address: str = ""

    def __new__(
        cls, msg_id: int, *, duplicate: bool = False, quarantined: bool = False, delay_id: str = ""
    ) -> Self:
        receipt = super().__new__(cls, msg_id)
        receipt.duplicate, receipt.quarantined, receipt.delay_id = duplicate, quarantined, delay_id
        return receipt

    @property
    def delayed(self) -> bool:
        return self < 0 and not self.quarantined


class Agents(list[dict[str, Any]]):
    """One page of agents, the best match first.

    `total` counts the matching agents of all pages. `partial`: a broker or another cluster has not
    replied.
    """

    def __init__(self, agents: list[dict[str, Any]], total: int, *, partial: bool = False) -> None:
        super().__init__(agents)
        self.total = total
        self.partial = partial


class GroupInfo(msgspec.Struct, frozen=True):
    """One consumer group.

    `lag` counts the unacknowledged messages; `unacked` counts those of them that are delivered.
    `used_at` is when a client last used it, in seconds since 1970. `tags` are its fixed tags.
    """

    name: str
    lag: int = 0
    unacked: int = 0
    used_at: int = 0
    tags: tuple[str, ...] | None = None

    @property
    def is_lag_capped(self) -> bool:
        """Whether the broker has stopped counting, so that `lag` means "at least"."""
        return self.lag - self.unacked >= GROUP_LAG_COUNT_MAX


class DeliveryPause(msgspec.Struct, frozen=True):
    """The pause of a mailbox. Times are in milliseconds since 1970; `until_ms` 0 means no end."""

    since_ms: int = 0
    until_ms: int = 0
    reason: str = ""


class MailboxInfo(msgspec.Struct, frozen=True):
    """The state of one mailbox.

    `created_at` and `expires_at` (0: never) are in seconds since 1970. `messages` counts the
    readable messages, `delayed` those that are not due yet. To make space, the broker has removed
    acknowledged messages up to `removed_msg_id`.
    """

    mail_address: str
    ttl_s: int = msgspec.field(name="ttl", default=0)
    expires_at: int = 0
    created_at: int = 0
    desc: str = ""
    public: bool = False
    storage: str = ""
    max_deliver: int = 0
    dead_letter: str = ""
    messages: int = 0
    delayed: int = 0
    bytes: int = 0
    last_msg_id: int = 0
    groups: tuple[GroupInfo, ...] = ()
    removed_msg_id: int = 0
    retention: str = ""
    group_keep_s: int = msgspec.field(name="group_keep", default=0)
    agent: str = ""
    key_limit: int = 0
    rate_limit: float = 0
    overtake_limit: int = 0
    attempt_timeout_s: float = msgspec.field(name="attempt_timeout", default=0)
    ack_wait_s: float = msgspec.field(name="ack_wait", default=0)
    retry_delay_s: tuple[float, ...] = msgspec.field(name="retry_delay", default=())
    task_keep_s: int = msgspec.field(name="task_keep", default=0)
    hold_key: bool = False
    delivery_pause: DeliveryPause | None = None


class MailboxPage(msgspec.Struct, frozen=True):
    """Mailboxes in order of their addresses.
    Pass `next` as `after` to get the next page; it is None on the last page."""

    mailboxes: tuple[MailboxInfo, ...]
    next: str | None = None


def exact_value(message: Message) -> Any:
    """Return `message.value` with the digits of every fraction, which a declared type may need."""
    return message._decoded(is_exact=True)  # noqa: SLF001  # not for programs

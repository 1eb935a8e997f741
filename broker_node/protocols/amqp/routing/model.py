"""Names, stored records, and requests between brokers. Records are msgpack arrays: append fields with defaults."""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Any, Final, TypeVar

import msgspec

from broker_node.core import INTERNAL_PREFIX, Definition, Need, Port, Request, failure_in
from broker_node.protocols.amqp.errors import AmqpError, Code
from mq9 import limits
from mq9.access.principal import Author
from mq9.access.tenants import Names
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish
from mq9.protocol.headers import with_lines, without

T = TypeVar("T")

# as in the clients of mq9, so that their workers and AMQP consumers share the messages
GROUP: Final = "default"
# the name of a request and an address follow. No client can send these subjects
REQUESTS: Final = b"$mq9.AMQP."
EXCHANGES: Final = INTERNAL_PREFIX + b"amqp."
BUILT_IN: Final = {f"amq.{kind}": kind for kind in ("direct", "fanout", "topic", "headers")} | {
    "amq.match": "headers"
}
ALTERNATE: Final = "alternate-exchange"
WITHOUT_PRIORITIES: Final = -1  # in place of the x-max-priority of a queue that keeps its order

_ESCAPED: Final = re.compile(r"[\x00-\x20\x7f*>~%]|\A[$.]|\.(?=\.|\Z)")
_TOKEN: Final = re.compile(
    rf"(?<=.)~[A-Za-z0-9_-]{{{limits.OWNER_TOKEN_CHARS_MIN},{limits.OWNER_TOKEN_CHARS_MAX}}}\Z"
)
priority_in: Final = re.compile(rb"\r\namqp-priority: ([1-9][0-9]{0,2})\r").search
expires_soon: Final = re.compile(rb"\r\namqp-expiration: 0*[0-9]{1,3}\r").search
_MS_MAX: Final = 3650 * 86_400_000  # same as RabbitMQ; Celery has a queue for delays of four years
# Spring sends one; the slot decides
_HINTS: Final = ("x-queue-master-locator", "x-queue-leader-locator")
# with their values; None: a name
_ARGUMENTS: Final[dict[str, range | tuple[object, ...] | None]] = {
    "x-message-ttl": range(_MS_MAX + 1),
    "x-expires": range(1, _MS_MAX + 1),
    "x-max-length": range(1 << 63),
    "x-max-length-bytes": range(1 << 63),
    "x-consumer-timeout": range(1, _MS_MAX + 1),
    "x-overflow": ("drop-head", "reject-publish"),
    "x-dead-letter-exchange": None,
    "x-dead-letter-routing-key": None,
    "x-delivery-limit": range(-1, limits.MAX_DELIVER_MAX),
    "x-max-priority": range(256),
    "x-queue-type": ("classic", "quorum"),
    "x-queue-mode": ("default", "lazy"),
    **dict.fromkeys(_HINTS, ("client-local", "balanced", "min-masters", "least-leaders", "random")),
    "x-single-active-consumer": (False, True),
}
# They tell RabbitMQ how to store and replicate a queue.
_IGNORED: Final = (
    "x-dead-letter-strategy",
    "x-ha-policy",
    "x-ha-policy-params",
    "x-initial-cluster-size",
    "x-max-in-memory-bytes",
    "x-max-in-memory-length",
    "x-queue-version",
    "x-quorum-initial-group-size",
    "x-quorum-target-group-size",
)
# need AMQP_ROUTES
SINCE_ROUTES: Final = ("x-max-length-bytes", "x-consumer-timeout", "x-single-active-consumer")
OF_EACH_MAILBOX: Final = ("durable", "x-max-priority", "x-queue-type", "x-queue-mode", *_HINTS)
_NAME_BYTES_MAX: Final = 255

# headers or the arguments of a binding, sorted: see matching.py
Texts = tuple[tuple[str, str], ...]
Options = dict[str, Any]  # the arguments of a declaration, and those of its flags that are set


class Declared(msgspec.Struct, array_like=True):
    """What the definition of the mailbox of a queue or an exchange contains."""

    options: Options | None = None  # None: another protocol has created the mailbox
    name: str = ""
    prefix: str = ""  # of the tenant
    author: Author | None = None  # dead letters move with its rights
    birth: str = ""  # tells the bindings of a queue from those of an earlier one with its name
    owner: str = ""  # the connection that has an exclusive queue
    consumers: dict[str, int] = {}  # by connection; -1: one exclusive consumer
    exchanges: list[bytes] = []  # those that may have bindings of the queue
    is_exact: bool = False  # see `Names`
    # with a single active consumer: the connection and number of each, the active one first
    turns: list[tuple[str, int]] = []
    accounts: dict[str, str] = {}  # of `consumers`, with access control
    # a message has had an expiration that can end before a waiting consumer gets it
    has_short_lives: bool = False

    @property
    def names(self) -> Names:
        return Names(self.prefix, self.is_exact)

    @property
    def max_priority(self) -> int:
        """The highest priority of the queue, or 0 for the mailbox of another protocol."""
        return 0 if self.options is None else self.get("x-max-priority") or WITHOUT_PRIORITIES

    def remove_consumers(self, connections: set[str]) -> None:
        """Remove all consumers of these connections."""
        self.consumers = {
            each: count for each, count in self.consumers.items() if each not in connections
        }
        self.accounts = {
            each: name for each, name in self.accounts.items() if each not in connections
        }
        self.turns = [each for each in self.turns if each[0] not in connections]

    def get(self, option: str, default: object = None) -> Any:
        return (self.options or {}).get(option, default)

    def check_same(self, options: Options, what: str) -> None:
        for name in sorted({*options, *(self.options or ())}):
            if options.get(name) != self.get(name) and not (
                self.options is None and name in OF_EACH_MAILBOX
            ):
                values = f"received {options.get(name, 'none')!r} but current is {self.get(name, 'none')!r}"
                raise refused(f"inequivalent arg '{name}' for {what}: {values}")


class Binding(msgspec.Struct, array_like=True, frozen=True):
    """The payload of a message in the mailbox of an exchange."""

    queue: bytes  # or the address of an exchange
    birth: str = ""
    key: str = ""
    author: Author | None = None
    account: str = ""
    # the queue rejects messages above a length, so each one needs its own check
    is_limited: bool = False
    max_priority: int = 0
    arguments: Texts = ()
    source: bytes = b""  # not stored: its exchange, if the message has come there from another one

    @property
    def name(self) -> str:
        """The text that distinguishes this binding from the other bindings of its queue."""
        return (
            f"{self.key}\0{sha256(msgspec.msgpack.encode(self.arguments)).hexdigest()}"
            if self.arguments
            else self.key
        )

    @property
    def is_to_exchange(self) -> bool:
        return self.queue.startswith(EXCHANGES)


class Opened(msgspec.Struct, array_like=True):
    """What a consumer must know of its queue."""

    messages: int
    mailbox_id: int = 0
    timeout_ms: int = 0  # for an acknowledgement; 0: none
    counts_deliveries: bool = False  # in a header
    is_active: bool = True  # False: another consumer is the single active one
    has_limits: bool = False  # they depend on the room of the consumers


class Copies(msgspec.Struct, array_like=True):
    """One message for several queues."""

    bindings: list[Binding]
    header: bytes
    reply: bytes
    payload: bytes


class Ask(msgspec.Struct, omit_defaults=True):
    """The body of each request to the leader of a queue or an exchange."""

    name: str = ""  # of the queue or the exchange, as its client writes it
    prefix: str = ""
    connection: str = ""  # the name of its broker, a space, and a random text
    owner_hash: bytes = b""
    # of a declaration that is not passive, or the conditions of a deletion
    options: Options | None = None
    consumers: int = 0  # that the connection has from now on, as in `Declared`
    until_id: int = 0  # of a purge that continues
    exchange: str = ""
    keys: list[str] = []
    binding: Binding | None = None
    messages: list[Copies] = []
    consumer: int = 0  # its number in the connection; -1: one `get`
    more_keys: list[tuple[str, ...]] = []  # for each of `keys`, if a message has CC or BCC
    headers: list[Texts] | None = None  # for each of `keys`, if the exchange has asked for them
    arguments: Texts = ()  # of a binding
    has_short_life: bool = False  # see `Declared`
    is_exact: bool = False  # see `Names`

    @property
    def names(self) -> Names:
        return Names(self.prefix, self.is_exact)


def refused(text: str) -> AmqpError:
    """An error that closes only the channel."""
    return AmqpError(Code.PRECONDITION_FAILED, text)


def check_arguments(arguments: Options) -> Options:
    """Validate the arguments of a queue, and return those that have an effect.

    Arguments that only name a default are left out too.
    """
    arguments = {name: value for name, value in arguments.items() if name not in _IGNORED}
    for name, value in arguments.items():
        if name not in _ARGUMENTS:
            raise refused(f"the argument '{name}' is not supported")
        if (values := _ARGUMENTS[name]) is None:
            is_valid = (
                isinstance(value, str)
                and len(value.encode()) <= _NAME_BYTES_MAX
                and not _TOKEN.search(value)
            )
        else:
            is_valid = type(value) is type(values[0]) and value in values
        if not is_valid:
            wanted = (
                f"an integer from {values[0]} to {values[-1]}"
                if isinstance(values, range)
                else f"one of {values}"
            )
            raise refused(
                f"invalid arg '{name}': it must be {wanted if values else 'a name without an owner token'}"
            )
    if "x-dead-letter-routing-key" in arguments and "x-dead-letter-exchange" not in arguments:
        raise refused("x-dead-letter-routing-key needs x-dead-letter-exchange")
    return {
        name: value
        for name, value in arguments.items()
        if value is not False and (name, value) != ("x-queue-type", "classic")
    }


def _address(start: bytes, names: Names, name: str) -> bytes:
    address = (
        start
        + names.full(_ESCAPED.sub(lambda found: f"%{ord(found[0]):02X}", name) or "%").encode()
    )
    if len(address) <= limits.ADDRESS_BYTES_MAX_EXTENDED:
        return address
    return f"{address[: limits.ADDRESS_BYTES_MAX].decode(errors='ignore')}%%{sha256(address).hexdigest()}".encode()


def queue_address(names: Names, name: str) -> bytes:
    """Return the address of a queue, with %XX for what an address cannot contain.

    An owner token in the name stays as it is.
    """
    end = token.start() if "~" in name and (token := _TOKEN.search(name)) else len(name)
    return _address(b"", names, name[:end]) + name[end:].encode()


def exchange_address(names: Names, name: str) -> bytes:
    """Return the address of the internal mailbox of an exchange."""
    return _address(EXCHANGES, names, name)


def scaled(header: bytes, max_priority: int) -> bytes:
    """The header block with the tier for this `Declared.max_priority`."""
    if not (max_priority and (found := priority_in(header))):
        return header
    share, header = int(found[1]) / max_priority, without(header, "mq9-priority")
    return (
        header
        if share < 0.5
        else with_lines(
            header, b"mq9-priority: %b\r\n" % (b"urgent" if share < 0.9 else b"critical")
        )
    )


def declared_in(definition: Definition) -> Declared:
    """Return the declaration in a mailbox definition, as a copy that the caller may change."""
    row = dict(definition.attached).get("amqp")
    return msgspec.msgpack.decode(row, type=Declared) if row else Declared()


def with_declared(definition: Definition, declared: Declared) -> Definition:
    """Return a mailbox definition with this declaration: the inverse of `declared_in`."""
    attached = dict(definition.attached) | {"amqp": msgspec.msgpack.encode(declared)}
    return msgspec.structs.replace(definition, attached=tuple(attached.items()))


def need(operation: str, address: bytes, *, is_owner: bool = False) -> Need:
    """Return the right for an operation on an address. Grants name an exchange like a subject."""
    return Need(operation, address.removeprefix(EXCHANGES), is_owner)


def require(request: Request, *needs: Need) -> None:
    """Raise FORBIDDEN unless the client has one of these rights."""
    refusals = [
        refusal
        for each in needs
        if (refusal := request.broker.access.refusal(request.author, [each]))
    ]
    if len(refusals) == len(needs):
        raise error("FORBIDDEN", reason=refusals[0].reason)


async def call(port: Port, name: str, address: bytes, ask: Ask, kind: type[T]) -> T:
    """Run a request (requests.py) at the leader of a mailbox. Raises its error."""
    message = Publish(
        b"%b%b.%b" % (REQUESTS, name.encode(), address),
        b"_INBOX.amqp",
        b"",
        msgspec.msgpack.encode(ask),
    )
    reply = await port.reply_for(message)
    if reply.startswith(b"{"):
        raise failure_in(reply) or error("INTERNAL")
    code, result = msgspec.msgpack.decode(reply)
    if code:
        raise AmqpError(code, result)
    return msgspec.convert(result, kind)


def is_overflow(failure: object) -> bool:
    """Whether a queue has rejected a message because its declaration says so."""
    return (
        isinstance(failure, Mq9Error)
        and failure.code == "MAILBOX_FULL"
        and "x-max-length" in failure.text
    )


def check_copies(count: int, size: int) -> None:
    """Raise an AmqpError if one commit cannot have so many copies of a message."""
    if count > limits.AMQP_COPIES_MAX or count * size > limits.AMQP_COPIES_BYTES_MAX:
        raise refused(
            f"a message may go to {limits.AMQP_COPIES_MAX} queues, with {limits.AMQP_COPIES_BYTES_MAX} bytes together"
        )

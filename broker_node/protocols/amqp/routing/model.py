"""What the routing files share: addresses, stored records, and requests between brokers.

    Declared   is stored in the mailbox definition of a queue or an exchange
    Binding    is stored as a message in the mailbox of an exchange
    Ask        is the body of each request that `call` sends to a leader

Brokers of different releases read all of these. `Ask` is a msgpack map, so its fields must keep
their names. The other structs are arrays: only append fields, with defaults.
"""

import re
from hashlib import sha256
from typing import Any, Final

import msgspec

from broker_node.core import INTERNAL_PREFIX, Author, Definition, Need, Port, Request, failure_in
from broker_node.protocols.amqp.errors import AmqpError, Code
from mq9.access.tenants import Names
from mq9.common.config import limits
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish
from mq9.protocol.headers import with_lines, without

# The clients of mq9 use the same group, so their workers and AMQP consumers share the messages.
GROUP: Final = "default"
# The name of a request and an address follow this prefix. No client can send such a subject.
REQUESTS: Final = b"$mq9.AMQP."
EXCHANGES: Final = INTERNAL_PREFIX + b"amqp."
# The exchanges that need no declaration, with their types.
BUILT_IN: Final = {
    "amq.direct": "direct",
    "amq.fanout": "fanout",
    "amq.topic": "topic",
    "amq.headers": "headers",
    "amq.match": "headers",
}
ALTERNATE: Final = "alternate-exchange"
WITHOUT_PRIORITIES: Final = -1  # in place of the x-max-priority of a queue that keeps its order
EXCLUSIVE: Final = -1  # in place of a count of consumers: one consumer, which excludes all others
NO_CONSUMER: Final = -1  # in place of the number of a consumer, for basic.get
SUCCESS: Final = 0  # in place of an AMQP error code, in the reply to a request

# The characters of a name that become %XX in its address.
_ESCAPED: Final = re.compile(r"[\x00-\x20\x7f*>~%]|\A[$.]|\.(?=\.|\Z)")
_OWNER_TOKEN: Final = re.compile(
    rf"(?<=.)~[A-Za-z0-9_-]{{{limits.OWNER_TOKEN_CHARS_MIN},{limits.OWNER_TOKEN_CHARS_MAX}}}\Z"
)
priority_in: Final = re.compile(rb"\r\namqp-priority: ([1-9][0-9]{0,2})\r").search
# Finds an expiration of less than a second.
expires_soon: Final = re.compile(rb"\r\namqp-expiration: 0*[0-9]{1,3}\r").search
_MS_MAX: Final = 3650 * 86_400_000  # same as RabbitMQ; Celery has a queue for delays of four years
# The shares of x-max-priority at which a message becomes urgent, and critical.
_URGENT_SHARE: Final = 0.5
_CRITICAL_SHARE: Final = 0.9
# Spring sends one of these hints. They have no effect, because the slot decides about the leader.
_HINTS: Final = ("x-queue-master-locator", "x-queue-leader-locator")
# The supported arguments of a queue, with their valid values. None stands for any name.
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
# These arguments tell RabbitMQ how to store and replicate a queue.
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
# A client may declare the mailbox of another protocol with any values for these options.
_FIT_ANY_MAILBOX: Final = ("durable", "x-max-priority", "x-queue-type", "x-queue-mode", *_HINTS)
_NAME_BYTES_MAX: Final = 255

# The headers of a message or the arguments of a binding, as sorted pairs; see matching.py.
Texts = tuple[tuple[str, str], ...]
Options = dict[str, Any]  # the arguments of a declaration, and those of its flags that are set


class Declared(msgspec.Struct, array_like=True):
    """The AMQP state of a queue or an exchange, which is stored in the definition of its mailbox.

    `options` never changes, and neither does `birth` once it is set. Connections are named as in
    `Ask.connection`.
    """

    options: Options | None = None  # None: another protocol has created the mailbox
    name: str = ""
    prefix: str = ""  # of the tenant
    author: Author | None = None  # dead letters move with its rights
    # A random text, which tells the queue's bindings from those of an earlier queue with its name.
    birth: str = ""
    owner: str = ""  # the connection that has an exclusive queue
    consumers: dict[str, int] = {}  # the count of each connection, or EXCLUSIVE
    exchanges: list[bytes] = []  # all exchanges with bindings that lead here, and possibly others
    is_exact: bool = False  # see `Names`
    # For x-single-active-consumer: the connection and number of each consumer. The first is active.
    turns: list[tuple[str, int]] = []
    accounts: dict[str, str] = {}  # of the connections in `consumers`, with access control
    # A message has had an expiration that can end before a waiting consumer gets it.
    has_short_lives: bool = False

    @property
    def names(self) -> Names:
        return Names(self.prefix, self.is_exact)

    @property
    def max_priority(self) -> int:
        """The highest priority of the queue, or 0 for the mailbox of another protocol."""
        if self.options is None:
            return 0
        return self.get("x-max-priority") or WITHOUT_PRIORITIES

    @property
    def consumer_count(self) -> int:
        """The number of consumers in all connections. EXCLUSIVE counts as one."""
        return sum(map(abs, self.consumers.values()))

    def remove_consumers(self, connections: set[str]) -> None:
        """Remove all consumers of these connections."""
        self.consumers = {
            each: count for each, count in self.consumers.items() if each not in connections
        }
        self.accounts = {
            each: name for each, name in self.accounts.items() if each not in connections
        }
        self.turns = [(each, number) for each, number in self.turns if each not in connections]

    def get(self, option: str, default: object = None) -> Any:
        return (self.options or {}).get(option, default)

    def check_same(self, options: Options, what: str) -> None:
        """Raise an AmqpError unless a repeated declaration has the same options as the first."""
        is_foreign = self.options is None
        for name in sorted({*options, *(self.options or ())}):
            if is_foreign and name in _FIT_ANY_MAILBOX:
                continue
            if options.get(name) != self.get(name):
                received = options.get(name, "none")
                current = self.get(name, "none")
                values = f"received {received!r} but current is {current!r}"
                raise refused(f"inequivalent arg '{name}' for {what}: {values}")


class Binding(msgspec.Struct, array_like=True, frozen=True):
    """A binding, which is stored as the payload of a message in the mailbox of its exchange.

    It repeats what a publisher must know of the queue. The default exchange and alternate
    exchanges have bindings that are made for each use, and never stored.
    """

    queue: bytes  # the address of the destination, which can also be an exchange
    birth: str = ""  # see `Declared`
    key: str = ""
    author: Author | None = None  # the binding works while this user may subscribe to the exchange
    account: str = ""  # for the shares of AMQP_BINDINGS_MAX
    # The queue rejects messages above a length, so each message needs its own check.
    is_limited: bool = False
    max_priority: int = 0  # see `Declared`
    arguments: Texts = ()
    source: bytes = b""  # not stored: its exchange, if the message has come there from another one

    @property
    def name(self) -> str:
        """The text that distinguishes this binding from the other bindings of its queue."""
        if not self.arguments:
            return self.key
        digest = sha256(msgspec.msgpack.encode(self.arguments)).hexdigest()
        return f"{self.key}\0{digest}"

    @property
    def is_to_exchange(self) -> bool:
        return self.queue.startswith(EXCHANGES)


class Opened(msgspec.Struct, array_like=True):
    """What a consumer must know of its queue."""

    messages: int
    mailbox_id: int = 0
    timeout_ms: int = 0  # for an acknowledgement; 0: none
    counts_deliveries: bool = False  # in the header x-delivery-count
    is_active: bool = True  # False: another consumer is the single active one
    has_limits: bool = False  # the queue has `QueueRules`, which need each consumer's capacity


class Copies(msgspec.Struct, array_like=True):
    """One message for several queues."""

    bindings: list[Binding]
    header: bytes
    reply: bytes
    payload: bytes


class Ask(msgspec.Struct, omit_defaults=True):
    """The body of each request to the leader of a queue or an exchange.

    The first four fields and `is_exact` describe the client. Each of the others belongs to some of
    the requests in requests.py.
    """

    name: str = ""  # of the queue or the exchange, as its client writes it
    prefix: str = ""
    connection: str = ""  # the name of its broker, a space, and a random text
    owner_hash: bytes = b""
    # DECLARE: the options, or None if it is passive. DELETE: `if_unused` and `if_empty`.
    options: Options | None = None
    consumers: int = 0  # OPEN, CANCEL: the new count of the connection, as in `Declared`
    until_id: int = 0  # PURGE: the last id to remove, if the request continues an earlier one
    exchange: str = ""  # BIND, UNBIND: the name of the source
    keys: list[str] = []  # the routing key of a binding; ROUTE: that of each message
    binding: Binding | None = None  # ADD, REMOVE, SCALE
    messages: list[Copies] = []  # PUBLISH
    consumer: int = 0  # OPEN, CANCEL: the consumer's number in its connection, or NO_CONSUMER
    more_keys: list[tuple[str, ...]] = []  # ROUTE: for each of `keys`, if a message has CC or BCC
    headers: list[Texts] | None = None  # ROUTE: for each of `keys`, if the exchange needs them
    arguments: Texts = ()  # of a binding
    has_short_life: bool = False  # SCALE: sets `Declared.has_short_lives`
    is_exact: bool = False  # see `Names`

    @property
    def names(self) -> Names:
        return Names(self.prefix, self.is_exact)


def refused(text: str) -> AmqpError:
    """Return an error that closes only the channel."""
    return AmqpError(Code.PRECONDITION_FAILED, text)


def check_arguments(arguments: Options) -> Options:
    """Validate the arguments of a queue, and return those that have an effect.

    Arguments that only name a default are left out too.
    """
    arguments = {name: value for name, value in arguments.items() if name not in _IGNORED}
    for name, value in arguments.items():
        _check_argument(name, value)
    if "x-dead-letter-routing-key" in arguments and "x-dead-letter-exchange" not in arguments:
        raise refused("x-dead-letter-routing-key needs x-dead-letter-exchange")
    return {
        name: value
        for name, value in arguments.items()
        if value is not False and (name, value) != ("x-queue-type", "classic")
    }


def _check_argument(name: str, value: object) -> None:
    if name not in _ARGUMENTS:
        raise refused(f"the argument '{name}' is not supported")
    values = _ARGUMENTS[name]
    if values is None:
        if not _is_public_name(value):
            raise refused(f"invalid arg '{name}': it must be a name without an owner token")
        return
    # The types are compared too, because True equals 1.
    if type(value) is type(values[0]) and value in values:
        return
    is_range = isinstance(values, range)
    wanted = f"an integer from {values[0]} to {values[-1]}" if is_range else f"one of {values}"
    raise refused(f"invalid arg '{name}': it must be {wanted}")


def _is_public_name(value: object) -> bool:
    if not isinstance(value, str):
        return False
    return len(value.encode()) <= _NAME_BYTES_MAX and not _OWNER_TOKEN.search(value)


def _address(prefix: bytes, names: Names, name: str) -> bytes:
    """Return the address for any AMQP name.

    The empty name becomes `%`, and an address that is too long ends with `%%` and a hash. No other
    name gives these forms, because each `%` in a name is escaped.
    """
    escaped = _ESCAPED.sub(lambda found: f"%{ord(found[0]):02X}", name)
    address = prefix + names.full(escaped or "%").encode()
    if len(address) <= limits.ADDRESS_BYTES_MAX_EXTENDED:
        return address
    beginning = address[: limits.ADDRESS_BYTES_MAX].decode(errors="ignore")
    return f"{beginning}%%{sha256(address).hexdigest()}".encode()


def queue_address(names: Names, name: str) -> bytes:
    """Return the address of a queue, with %XX for what an address cannot contain.

    An owner token in the name stays as it is.
    """
    token = _OWNER_TOKEN.search(name) if "~" in name else None
    end = token.start() if token else len(name)
    return _address(b"", names, name[:end]) + name[end:].encode()


def exchange_address(names: Names, name: str) -> bytes:
    """Return the address of the internal mailbox of an exchange."""
    return _address(EXCHANGES, names, name)


def scaled(header: bytes, max_priority: int) -> bytes:
    """Return the header block with the mq9-priority for a queue with this `Declared.max_priority`.

    Without an AMQP priority, and for the mailbox of another protocol, it is the same object.
    """
    if not max_priority:
        return header
    found = priority_in(header)
    if found is None:
        return header
    share = int(found[1]) / max_priority  # WITHOUT_PRIORITIES makes it negative, and so normal.
    header = without(header, "mq9-priority")
    if share < _URGENT_SHARE:
        return header
    tier = b"urgent" if share < _CRITICAL_SHARE else b"critical"
    return with_lines(header, b"mq9-priority: %b\r\n" % tier)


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
    decisions = [request.refusal([each]) for each in needs]
    refusals = [each for each in decisions if each is not None]
    if len(refusals) == len(needs):
        raise error("FORBIDDEN", reason=refusals[0].reason)


async def call[T](port: Port, name: str, address: bytes, ask: Ask, kind: type[T]) -> T:
    """Run a request of requests.py at the leader of a mailbox, and return its result as `kind`.

    Raises the Mq9Error or the AmqpError of the handler.
    """
    subject = b"%b%b.%b" % (REQUESTS, name.encode(), address)
    reply = await port.reply_for(Publish(subject, b"_INBOX.amqp", b"", msgspec.msgpack.encode(ask)))
    if reply.startswith(b"{"):  # The core reports an Mq9Error in JSON.
        raise failure_in(reply) or error("INTERNAL")
    code, result = msgspec.msgpack.decode(reply)
    if code != SUCCESS:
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
            f"a message may go to {limits.AMQP_COPIES_MAX} queues, "
            f"with {limits.AMQP_COPIES_BYTES_MAX} bytes together"
        )


def success_with(result: object) -> bytes:
    """Return the reply that `call` decodes as this result."""
    return msgspec.msgpack.encode((SUCCESS, result))

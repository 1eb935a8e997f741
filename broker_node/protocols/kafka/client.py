"""The client of a Kafka connection: its identity, its grants, and its access to mailboxes.

Kafka needs no grants of its own. Reading a topic passes the gate as a QUERY of its mailbox, and
writing as a SEND. For a relayed request, the other broker builds a temporary `KafkaClient` from a
`ClientState`.
"""

import hashlib
import re
from collections.abc import Callable, Generator, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.core import (
    ANONYMOUS,
    COMMAND_PREFIX,
    NO_SLOT,
    STREAM_PREFIX,
    AuditEvent,
    Client,
    Done,
    Identity,
    Port,
    Request,
    Route,
    Scan,
    identity_for_relay,
    wait,
)
from broker_node.core.listeners import Usage
from broker_node.protocols.kafka.messages import GroupProtocol
from broker_node.protocols.kafka.messages import Request as KafkaRequest
from broker_node.protocols.kafka.records import Record
from broker_node.protocols.kafka.topic_names import TopicNames
from mq9.access.tenants import NO_TENANT
from mq9.common.base.shares import network_of
from mq9.common.config.limits import KAFKA_MEMBERS_PER_CONNECTION_MAX
from mq9.errors import Mq9Error, NotLoaded

if TYPE_CHECKING:
    from broker_node.core import Broker, Mailbox, Partition


_QUERY: Final = b"MSG.QUERY."
_NOTHING: Final = {"from_id": 1 << 63, "limit": 1}  # no message has this id
_DETAIL: Final = "kafka"  # in the events of the audit log
_TOKEN: Final = re.compile(rb"~[\w-]+")
_AUDIT: Final = b"$audit"  # what the grant to read the audit log names


class ClientState(msgspec.Struct, array_like=True):
    """What another broker needs to process a request of a client.

    This is a msgpack array: append fields with defaults, and never reorder or remove any.
    """

    connection: int
    address: str
    identity: Identity
    tokens: dict[str, str]
    has_read_audit: bool


class KafkaClient:
    """One connected client. It reads with the rights of QUERY, and writes with those of SEND."""

    def __init__(self, broker: Broker, number: int, address: str) -> None:
        self.port = Port(broker, "kafka", number)
        self.id = number
        # None for a relayed request, which counts as load at the client's own broker.
        self.usage: Usage | None = Usage()
        # For relayed requests, `id` changes each time, and this number does not.
        self.connection = number
        self.address = address
        self.name = ""  # the `client.id` in its latest request
        self.network = network_of(address)
        self.identity: Identity = ANONYMOUS
        self.names = NO_TENANT
        self.topic_names = TopicNames(broker)
        self._broker = broker
        self._policy: object = None  # the access policy at the latest `begin`
        self.has_read_audit = False
        self._tokens: dict[str, str] = {}  # by group: the hash of the owner tokens of its topics

    # --- Access -----------------------------------------------------------------------------------

    def begin(self, identity: Identity) -> None:
        """Log the client in with the identity that it has proved.

        `is_current` calls this again for each new access policy, to renew the grants and the names.
        """
        self.identity = identity
        self._policy = self._broker.access.policy
        self.port.log_in(identity, self.address)
        tenant = self.port.access.tenant if self.port.access is not None else ""
        names = self._broker.access.names_of(tenant)
        # In a tenant without exact names, consumers subscribe to full names.
        self.names = names if names.is_exact else NO_TENANT

    def state(self, broker: int, group: str) -> ClientState:
        """Return the state that another broker needs to process a request of the client.

        `broker` is the number of this broker.
        """
        tokens = {group: self._tokens[group]} if group in self._tokens else {}
        identity = identity_for_relay(self.identity)
        connection = (broker << 32) ^ self.id  # Connections of two brokers can have the same id.
        return ClientState(connection, self.address, identity, tokens, self.has_read_audit)

    def resume(self, state: ClientState) -> None:
        """Continue with the state of a client that has authenticated at another broker."""
        self.connection = state.connection
        self._tokens = state.tokens
        self.has_read_audit = state.has_read_audit
        self.begin(state.identity)

    def is_current(self) -> bool:
        """Apply the newest access policy, and return whether the credentials are still valid."""
        control = self._broker.access
        if control.policy is not self._policy:
            self.begin(self.identity)
        is_expired = 0 < self.identity.expires_ms <= self._broker.clock.real_ms()
        return not is_expired and control.is_current(self.identity)

    @property
    def user(self) -> str:
        """The user to whom the consumer groups of the client belong.

        It is empty without access control, and then everybody can use the groups.
        """
        return self.identity.principal.name if self.port.access is not None else ""

    @property
    def has_own_groups(self) -> bool:
        """Whether the client has logged in as a user, so that no stranger shares its groups."""
        return bool(self.user) and self.identity != ANONYMOUS

    def on_join(self, group: str, protocols: Sequence[GroupProtocol]) -> None:
        """Remember a digest of the owner tokens with which the client joins a group.

        The metadata of the protocols contain the names of its topics, with their owner tokens.
        """
        tokens = sorted({token for each in protocols for token in _TOKEN.findall(each.metadata)})
        if group not in self._tokens and len(self._tokens) >= KAFKA_MEMBERS_PER_CONNECTION_MAX:
            self._tokens.clear()
        self._tokens[group] = hashlib.sha256(b" ".join(tokens)).hexdigest() if tokens else ""

    def circle(self, group: str) -> str:
        """Return a text that is equal for the clients that can be in the same group.

        The coordinator finds a group by this text and its name, so clients of different circles
        that use one name are in separate groups.

        A circle has the clients of a user or, without users, the clients with the same owner
        tokens. Others must stay out, because the leader of a group sees the complete addresses of
        all topics, and assigns them to the members.
        """
        if self.has_own_groups:
            return self.user
        return self._tokens.get(group, "")

    def may_read_audit(self) -> bool:
        """Whether the client may read the audit log: never without grants or the operator key."""
        access = self.port.access
        return access is not None and access.decide("receive", _AUDIT).is_permitted

    def on_audit_read(self) -> None:
        """Audit that the client reads the audit log.

        Only the first read is an event. Otherwise a client that follows the log would never reach
        its end.
        """
        if not self.has_read_audit and self._broker.audit is not None:
            self.has_read_audit = True
            self._broker.audit.add(AuditEvent(self.port.actor, "AUDIT.READ", detail=_DETAIL))

    def on_mailbox_read(
        self, request: Request, partition: Partition, records: Sequence[Record]
    ) -> None:
        """Audit that the client gets these messages of a mailbox."""
        if self._broker.audit is not None:
            event = request.new_event()
            event.set_ids(record.offset for record in records)
            event.size = sum(len(record.value or b"") for record in records)
            event.detail = _DETAIL
            self._broker.audit.add(event, partition)

    def may_read(self, topic: str) -> bool:
        """Whether a grant permits the client to read a public mailbox."""
        access = self.port.access
        return access is None or access.decide("receive", self.address_of(topic)).is_permitted

    def may_write(self, topic: str) -> bool:
        """Whether any record for this topic can be permitted. The `Port` decides about each one."""
        access = self.port.access
        route = self.send_route(topic)
        if route.argument.startswith(STREAM_PREFIX):  # Each record has a subject of its own.
            return access is None or any(not line.is_never for line in access.lines("publish"))
        is_mailbox = route.command.name == "MSG.SEND" and not route.argument.startswith(b"$")
        if not is_mailbox:
            return False
        if access is None:
            return True
        return access.decide("send", route.argument, is_owner=bool(route.owner_hash)).is_permitted

    def may_create(self, topic: str) -> bool:
        """Whether a grant permits the client to create the mailbox of a topic."""
        access = self.port.access
        return access is None or access.decide("manage", self.address_of(topic)).is_permitted

    # --- Mailboxes --------------------------------------------------------------------------------

    async def on_request(self, request: KafkaRequest) -> None:
        """Note the name of the client, and find out which topics of a request are full names.

        Raises ProtocolError. Call this for each request, before `address_of` gets its topics.
        """
        self.name = request.client_name
        topics = getattr(request.body, "topics", None) or ()
        await self.topic_names.resolve(
            self.names, (each if isinstance(each, str) else each.name for each in topics)
        )

    def address_of(self, topic: str) -> bytes:
        """Return the full address of a topic's mailbox.

        Streams have their full names in a tenant too.
        """
        is_full = topic.startswith("$") or self.topic_names.is_full(topic)
        return (topic if is_full else self.names.full(topic)).encode()

    def slot_of(self, topic: str) -> int:
        """Return the slot of a topic's mailbox, or NO_SLOT for an invalid name. Needs no grant."""
        try:
            route = self._broker.route(COMMAND_PREFIX + _QUERY + self.address_of(topic))
            return self._broker.cluster.find_partition(route.argument)[0]
        except Mq9Error:
            return NO_SLOT

    def send_route(self, topic: str) -> Route:
        """Return the route of a SEND to the mailbox of this topic."""
        return self._broker.route(COMMAND_PREFIX + b"MSG.SEND." + self.address_of(topic))

    def query(self, topic: str) -> Request:
        """Return a QUERY of a topic's mailbox. Raises an Mq9Error if the gate refuses it."""
        return self.port.check(_QUERY + self.address_of(topic))

    async def find(self, topic: str) -> None:
        """Raise an Mq9Error unless the mailbox exists on any broker, and the client may read it."""
        await self.port.result_of(_QUERY + self.address_of(topic), _NOTHING, object)

    async def find_to_use(self, topic: str) -> None:
        """Check that a topic exists, as `find` does, also for a client that only `may_write`."""
        if not self.may_write(topic):
            await self.find(topic)
        elif not topic.encode().startswith(STREAM_PREFIX):
            await self.port.find_recipient(self.address_of(topic))
        elif self.may_read(topic):
            # A client that may not read a stream learns of it from the reply to its first batch.
            await self.find(topic)

    async def scan[T](
        self, partition: Partition, mailbox: Mailbox, scan: Generator[int | NotLoaded, None, T]
    ) -> T:
        """Run a scan of a mailbox, and return its result. Raises its Mq9Error."""

        def run(done: Callable[[T | Mq9Error], None]) -> Scan:
            outcome = yield from scan
            done(outcome)

        result: T = await wait(
            lambda done: partition.run_scan(_Scan(self.port, done), mailbox, run(done))
        )
        return result


class _Scan:
    """The `Requester` of a scan."""

    def __init__(self, client: Client, done: Done) -> None:
        self.client = client
        self._done = done

    def fail(self, failure: Mq9Error) -> None:
        self._done(failure)

"""Accepts the connections of Kafka clients, and limits their number and their memory.

Each connection is one asyncio task, which does the TLS handshake and then runs a `Connection`.
Three limits protect the broker:

    on_accepted        all connections; those without a login make way for new ones
    on_authenticated   the connections of one account
    hold               the bytes of all requests and replies in memory
"""

import asyncio
import logging
import math
import socket
import ssl
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING

from broker_node.core import NO_ACCOUNT, Actor, Principal, ResourceUse, holds
from broker_node.core.listeners import (
    Arrival,
    ConnectionManager,
    available_bytes,
    end_requests,
    take_socket,
)
from broker_node.protocols.kafka.brokers import Brokers, ClusterNode
from broker_node.protocols.kafka.client import KafkaClient
from broker_node.protocols.kafka.codec import ProtocolError
from broker_node.protocols.kafka.connection import Connection
from broker_node.protocols.kafka.group_reports import GroupReports
from broker_node.protocols.kafka.group_requests import GroupRequests
from broker_node.protocols.kafka.new_topics import NewTopics
from broker_node.protocols.kafka.producers import Producers
from broker_node.protocols.kafka.relay import KafkaRelay
from broker_node.protocols.kafka.topic_requests import TopicRequests
from mq9.common.base.shares import has_capacity
from mq9.common.config.limits import KAFKA_CONNECTIONS_MAX, KAFKA_MEMORY_SHARE

if TYPE_CHECKING:
    from broker_node.core import Broker

log = logging.getLogger("mq9.kafka")


@holds(for_clients="connections")
class KafkaServer:
    """All connections of Kafka clients. The owner calls `tick` a few times a second."""

    def __init__(
        self,
        broker: Broker,
        clients: ConnectionManager,
        node: ClusterNode | None,
        address: str,
        tls: Callable[[], ssl.SSLContext | None],
    ) -> None:
        """Create the server, which clients reach at `address`.

        `tls` returns the TLS context for a new connection.
        """
        self.broker = broker
        self.auth = clients.auth
        brokers = Brokers(broker, node, address)
        self.new_topics = NewTopics(broker, brokers)
        self.topics = TopicRequests(broker, brokers, self.new_topics, clients.new_id)
        self.producers = Producers(broker)
        self.groups = GroupRequests(broker, brokers)
        self.group_reports = GroupReports(brokers, self.groups, self.topics)
        self.relay = KafkaRelay(self, brokers, node, clients.new_id) if node is not None else None
        self.is_closing = False
        self._clients = clients
        self._tls = tls
        self._memory_bytes = int(
            (broker.settings.max_memory or available_bytes()) * KAFKA_MEMORY_SHARE
        )
        self._accounts: dict[KafkaClient, Principal] = {}  # for whose quota each connection counts
        # By their task, oldest first. During the TLS handshake, the value is None.
        self.connections: dict[asyncio.Task[None], Connection | None] = {}

    def accept(self) -> asyncio.Protocol:
        """The protocol of a new socket."""
        return _NewSocket(self)

    def on_accepted(self, plain: socket.socket, address: str, arrival: Arrival) -> None:
        """Serve a new connection.

        At the limit, the oldest connection without valid credentials is closed. If there is none,
        the new connection is closed.
        """
        if len(self.connections) >= KAFKA_CONNECTIONS_MAX:
            oldest = self._oldest_without_login()
            if oldest is None:
                plain.close()
                return
            del self.connections[oldest]
            oldest.cancel()
        task = asyncio.get_running_loop().create_task(self._serve(plain, address, arrival))
        self.connections[task] = None
        task.add_done_callback(lambda _: self.connections.pop(task, None))

    def _oldest_without_login(self) -> asyncio.Task[None] | None:
        for task, connection in self.connections.items():
            if connection is None or not connection.is_open:
                return task
        return None

    async def _serve(self, plain: socket.socket, address: str, arrival: Arrival) -> None:
        """One connection, from the handshake to its end."""
        client = KafkaClient(self.broker, self._clients.new_id(), address)
        context = self._tls()
        handshake_s = self._clients.timing.handshake_s if context is not None else None
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport: asyncio.Transport | None = None
        try:
            if context is not None or arrival.refusal:
                await self._check_start(plain, address, arrival)
            transport, _ = await loop.connect_accepted_socket(
                lambda: protocol, plain, ssl=context, ssl_handshake_timeout=handshake_s
            )
            # With these limits, `drain` returns when the socket has accepted everything. With TLS,
            # it would never return at a limit of zero.
            transport.set_write_buffer_limits(1 if context is not None else 0, 0)
            connection = Connection(
                self, client, reader, asyncio.StreamWriter(transport, protocol, reader, loop)
            )
            task = asyncio.current_task()
            assert task is not None, "`on_accepted` has created it"
            self.connections[task] = connection
            await connection.run()
        except (EOFError, ConnectionError) as failure:
            failure.__traceback__ = None  # The reader keeps the error, and this frame the reader.
            log.debug("Kafka client %d from %s has disconnected", client.id, address)
        except (OSError, ProtocolError) as failure:  # OSError: also TimeoutError and errors of TLS
            failure.__traceback__ = None
            log.info(
                "closing Kafka client %d from %s: %s",
                client.id,
                address,
                str(failure) or type(failure).__name__,
            )
        except Exception:  # a bug in one request must not end the others
            log.exception("a bug in a request of a Kafka client")
            self.broker.counters.errors += 1
        finally:
            if transport is not None and transport.get_write_buffer_size():
                transport.abort()
            elif transport is not None:
                transport.close()
            self._return_place(client)
            client.port.close()

    async def _check_start(self, plain: socket.socket, address: str, arrival: Arrival) -> None:
        """Close the socket and raise an error, if its first bytes are wrong.

        Kafka has no field in which to tell the client the reason.
        """
        with ExitStack() as on_failure:
            on_failure.enter_context(plain)
            async with asyncio.timeout(self._clients.timing.handshake_s):
                await arrival.peek_start(plain, address, self._clients.mismatches)
            if arrival.refusal:
                raise ProtocolError(arrival.refusal)
            on_failure.pop_all()

    def on_authenticated(self, connection: Connection) -> None:
        """Count a new login toward the quota of its account.

        Raises ProtocolError if the account has too many connections.
        """
        # SASL can follow a login with a certificate, or without credentials.
        self._return_place(connection.client)
        account = connection.client.port.account
        if account.name and not self._has_place(account, connection):
            if self.broker.audit is not None:
                self.broker.audit.add_refusal(
                    connection.client.port.actor, "CONNECT", result="LIMIT_EXCEEDED"
                )
            raise ProtocolError("too many connections of this account")
        self._accounts[connection.client] = account
        self.broker.accounts.quotas.add(account, ResourceUse(connections=1))

    def _return_place(self, client: KafkaClient) -> None:
        """Stop counting a connection toward the account of its latest login, if it had one."""
        account = self._accounts.pop(client, NO_ACCOUNT)
        self.broker.accounts.quotas.add(account, ResourceUse(connections=-1))

    def _has_place(self, account: Principal, connection: Connection) -> bool:
        """Whether the account's quota, or else its share, permits this further connection."""
        remaining = self.broker.accounts.quotas.remaining(account, "connections")
        if remaining < math.inf:
            return remaining > 0
        others = [
            each.client.port.account.name
            for each in self.connections.values()
            if each is not None and each.is_open and each is not connection
        ]
        return has_capacity(account.name, KAFKA_CONNECTIONS_MAX, len(others), others)

    async def delay_error(self, client: KafkaClient, credentials: int) -> None:
        """Count wrong credentials, and return when the client may learn of the error."""
        self._clients.traffic.auth_failures += 1
        if self.broker.audit is not None:
            self.broker.audit.add_refusal(Actor("", "", client.address), "CONNECT")
        now_s = self.broker.clock.monotonic_s
        try_acquire = self._clients.auth_errors.try_acquire
        while not try_acquire(client.network, credentials, now_s()):  # noqa: ASYNC110  # NATS clients poll the schedule too
            await asyncio.sleep(self._clients.timing.tick_s)

    def hold(self, connection: Connection, size: int) -> None:
        """Count the request or reply that a connection has in memory.

        If all of them together are too large, close the connection with the largest one.
        """
        connection.held_bytes = size
        held = {each: each.held_bytes for each in self.connections.values() if each is not None}
        if sum(held.values()) > self._memory_bytes:
            largest = max(held, key=held.__getitem__)
            log.info(
                "closing Kafka client %d: all requests and replies together are too large",
                largest.client.id,
            )
            largest.held_bytes = 0
            largest.abort()

    def tick(self) -> None:
        """Check the deadlines of the groups, and the requests between brokers."""
        self.groups.tick()
        if self.relay is not None:
            self.relay.tick()

    async def close(self, wait_s: float) -> None:
        """End all connections.

        Requests that have begun get their replies, and their clients have `wait_s` to read them.
        """
        self.is_closing = True
        relayed: list[asyncio.Task[object]] = (
            list(self.relay.running) if self.relay is not None else []
        )
        replying = [
            each.replied
            for each in self.connections.values()
            if each is not None and each.replied is not None
        ]
        if wait_s and (self.connections or relayed):
            await end_requests([*replying, *relayed], wait_s)
        for task in (*self.connections, *relayed):
            task.cancel()
        await asyncio.gather(*self.connections, *relayed, return_exceptions=True)


class _NewSocket(asyncio.Protocol):
    """Takes a socket from the transport that has accepted it.

    `KafkaServer` gives it another transport, with TLS if there is a certificate.
    """

    def __init__(self, server: KafkaServer) -> None:
        self.arrival = Arrival()
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        address, _ = self.arrival.peer(transport)
        self._server.on_accepted(take_socket(transport), address, self.arrival)

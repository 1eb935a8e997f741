"""Passes requests between brokers that advertise the same address.

Behind such an address, a client cannot choose which broker it reaches:

    client --> load balancer --> any broker: `ask` --link--> leader or coordinator: `_on_request`

Each request contains all that is known about its client, so the second broker keeps nothing between
requests. It never passes a request on. If it cannot reply, the first broker processes the request,
and so tells the client to look for the leader again. The groups in a ListGroups or a DescribeGroups
have several coordinators, so the first broker asks each of them, and merges the replies.

A relayed request has the client's identity, but no secret. On failure or congestion, the client
gets a retryable NOT_LEADER_OR_FOLLOWER or NOT_COORDINATOR. Clients still see all brokers, because
posing as one would mean splitting each Fetch and merging long polls.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from broker_node.core import InternalRequest, holds
from broker_node.protocols.kafka.brokers import ADDRESS_FIELD, Brokers, ClusterNode
from broker_node.protocols.kafka.client import ClientState, KafkaClient
from broker_node.protocols.kafka.codec import ProtocolError
from broker_node.protocols.kafka.connection import process
from broker_node.protocols.kafka.group_reports import NO_LIST
from broker_node.protocols.kafka.messages import (
    DescribeGroupsRequest,
    DescribeGroupsResponse,
    ErrorCode,
    FetchRequest,
    JoinGroupRequest,
    ListGroupsRequest,
    ListGroupsResponse,
    ListOffsetsRequest,
    ProduceRequest,
    Request,
    decode_reply,
    encode_reply,
    parse_request,
)
from broker_node.protocols.kafka.topics import AUDIT
from mq9.common.config.limits import PEER_QUEUE_BYTES_MAX
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.protocols.kafka.connection import Connection
    from broker_node.protocols.kafka.server import KafkaServer

log = logging.getLogger("mq9.kafka")

REQUEST: Final = b"$mq9.IN.KAFKA.REQUEST"
CANCEL: Final = b"$mq9.IN.KAFKA.CANCEL"
_PARTITIONS_EXAMINED: Final = 16  # of a request, to find its broker
# Larger requests share PEER_QUEUE_BYTES_MAX: while they wait, they count as load of the broker.
_SMALL_BYTES: Final = 4096

_Done = Callable[[Mq9Error | None, bytes], None]


class _Question(msgspec.Struct, array_like=True):
    """The payload of REQUEST. Append fields with defaults, never reorder or remove."""

    node: str
    client: ClientState
    frame: bytes


class _Answer(msgspec.Struct, array_like=True):
    """The payload of its reply."""

    frame: bytes
    has_read_audit: bool


class _Running(NamedTuple):
    """The broker and the connection whose request a task processes; also the payload of CANCEL."""

    node: str
    connection: int


@holds(for_clients="_asked running")
class KafkaRelay:
    """Passes requests to other brokers, and answers theirs.

    A connection has one request at a time, so the limits for connections also limit these requests.
    """

    def __init__(
        self, server: KafkaServer, brokers: Brokers, node: ClusterNode, new_id: Callable[[], int]
    ) -> None:
        self._server = server
        self._brokers = brokers
        self._node = node
        self._new_id = new_id
        self._has_shared_address = False  # stays when the links to the others break
        self._asked: dict[Connection, asyncio.Future[bytes | None]] = {}
        self.running: dict[asyncio.Task[bytes], _Running] = {}
        node.router.internal_handlers.update({REQUEST: self._on_request, CANCEL: self._on_cancel})

    def tick(self) -> None:
        """End the requests whose client or broker has disconnected."""
        for connection, reply in self._asked.items():
            if connection.has_ended and not reply.done():
                reply.set_exception(ConnectionResetError())
        linked = self._node.advertised(ADDRESS_FIELD)
        for task, running in self.running.items():
            if running.node not in linked:
                task.cancel()

    # --- The broker of the client -----------------------------------------------------------------

    async def ask(self, connection: Connection, request: Request, frame: bytes) -> bytes | None:
        """Return the encoded reply of another broker, or None if this broker must reply.

        Raises ConnectionError or ProtocolError.
        """
        node = self._node
        client, body = connection.client, request.body
        others = self._brokers_with_same_address()
        if others:
            self._has_shared_address = True
        # The error closes the connection, because only a new one can reach another broker.
        if self._has_shared_address and node.isolation.is_isolated:
            raise ProtocolError("this broker is cut off from the cluster")
        if not others:
            return None
        if isinstance(body, ListGroupsRequest):
            return await self._list_groups(connection, request, frame, others)
        if isinstance(body, DescribeGroupsRequest):
            return await self._describe_groups(connection, request, frame, others)
        leader = self._leader(client, body)
        if leader not in others or not self._has_capacity(frame):
            return None
        if isinstance(body, JoinGroupRequest):  # Later requests must bring the same owner tokens.
            client.on_join(body.group, body.protocols)
        return await self._ask_broker(connection, leader, frame, getattr(body, "group", ""))

    async def _list_groups(
        self, connection: Connection, request: Request, frame: bytes, others: set[str]
    ) -> bytes:
        """Return the encoded list of the groups of all brokers with this address."""
        parts = [await self._server.group_reports.list_groups(connection.client, request.body)]
        for other in sorted(others):
            reply = await self._ask_broker(connection, other, frame)
            parts.append(
                NO_LIST if reply is None else decode_reply(request, ListGroupsResponse, reply)
            )
        if any(part.error for part in parts):
            return encode_reply(request, NO_LIST)
        groups = {group.name: group for part in parts for group in part.groups}
        return encode_reply(request, ListGroupsResponse(ErrorCode.NONE, list(groups.values())))

    async def _describe_groups(
        self, connection: Connection, request: Request, frame: bytes, others: set[str]
    ) -> bytes:
        """Return the encoded descriptions of groups, each from its coordinator."""
        own = await self._server.group_reports.describe(connection.client, request.body)
        groups = {group.name: group for group in own.groups}
        coordinators = {self._node.leader(self._brokers.slot_of_group(name)) for name in groups}
        for other in sorted(coordinators & others):
            reply = await self._ask_broker(connection, other, frame)
            if reply is not None:
                found = decode_reply(request, DescribeGroupsResponse, reply).groups
                groups |= {each.name: each for each in found if not each.error}
        return encode_reply(request, DescribeGroupsResponse(list(groups.values())))

    async def _ask_broker(
        self, connection: Connection, leader: str, frame: bytes, group: str = ""
    ) -> bytes | None:
        """Return the encoded reply of one broker, or None if it has none."""
        node, client = self._node, connection.client
        state = client.state(self._brokers.number, group)
        question = _Question(node.node, state, frame)
        reply = self._asked[connection] = asyncio.get_running_loop().create_future()

        def on_reply(failure: Mq9Error | None, payload: bytes) -> None:
            if not reply.done():
                reply.set_result(payload if failure is None else None)

        try:
            self._send(leader, REQUEST, question, on_reply)
            payload = await reply
        except asyncio.CancelledError, ConnectionError:
            self._send(leader, CANCEL, _Running(node.node, question.client.connection), on_reply)
            raise
        finally:
            del self._asked[connection]
        if payload is None:
            return None
        answer = msgspec.msgpack.decode(payload, type=_Answer)
        client.has_read_audit = answer.has_read_audit
        return answer.frame

    def _brokers_with_same_address(self) -> set[str]:
        """Return the other brokers that advertise the address of this one."""
        own = self._node.node
        addresses = self._node.advertised(ADDRESS_FIELD)
        return {name for name, address in addresses.items() if address == addresses[own]} - {own}

    def _has_capacity(self, frame: bytes) -> bool:
        if len(frame) <= _SMALL_BYTES:
            return True
        return sum(each.held_bytes for each in self._asked) <= PEER_QUEUE_BYTES_MAX

    def _send(self, node: str, subject: bytes, content: object, done: _Done) -> None:
        self._node.router.request_node(
            node, InternalRequest(subject, msgspec.msgpack.encode(content), done)
        )

    def _leader(self, client: KafkaClient, body: Any) -> str:
        """Return the broker that the client wanted to reach; empty if any broker can reply.

        A client sends one request for each leader, so this is the leader of most of its partitions.
        If some have moved, their errors make the client ask for the new leaders.
        """
        if hasattr(body, "group"):
            return self._node.leader(self._brokers.slot_of_group(body.group))
        if not isinstance(body, FetchRequest | ListOffsetsRequest | ProduceRequest):
            return ""
        places = (
            (topic.name, each.partition) for topic in body.topics for each in topic.partitions
        )
        slots = (
            number if name == AUDIT else client.slot_of(name)
            for name, number in islice(places, _PARTITIONS_EXAMINED)
        )
        leaders = Counter(filter(None, map(self._node.leader, slots)))
        return max(leaders, key=leaders.__getitem__, default="")

    # --- The leader or coordinator ----------------------------------------------------------------

    def _on_request(self, _slot: int, payload: bytes, done: _Done) -> None:
        if self._server.is_closing:
            raise error("UNAVAILABLE", reason="the broker is stopping")
        question = msgspec.msgpack.decode(payload, type=_Question)
        task = asyncio.create_task(self._answer(question))
        self.running[task] = _Running(question.node, question.client.connection)
        task.add_done_callback(partial(self._on_ended, done))

    async def _answer(self, question: _Question) -> bytes:
        client = KafkaClient(self._server.broker, self._new_id(), question.client.address)
        try:
            client.usage = None
            client.resume(question.client)
            if not client.is_current():
                raise ProtocolError("the credentials are not valid any more")
            request = parse_request(question.frame)
            await client.on_request(request)
            reply = await process(self._server, client, request.body)
            return msgspec.msgpack.encode(
                _Answer(encode_reply(request, reply), client.has_read_audit)
            )
        finally:
            client.port.close()

    def _on_ended(self, done: _Done, task: asyncio.Task[bytes]) -> None:
        """Send the reply or an error. The other broker keeps each request until it gets one."""
        node = self.running.pop(task).node
        try:
            payload = task.result()
            # A congested link gets no large reply. Many readers could otherwise fill it until it
            # closes, and replication needs it too.
            if len(payload) <= _SMALL_BYTES or not self._node.is_congested_to(node):
                done(None, payload)
                return
        except (asyncio.CancelledError, ProtocolError, Mq9Error) as failure:
            log.debug("no reply for a Kafka client of %s: %r", node, failure)
        except Exception:  # a bug in one request must not end the others
            log.exception("a bug in a request of a Kafka client")
            self._server.broker.counters.errors += 1
        done(error("UNAVAILABLE", reason="this broker cannot reply to the Kafka client now"), b"")

    def _on_cancel(self, _slot: int, payload: bytes, done: _Done) -> None:
        ended = msgspec.msgpack.decode(payload, type=_Running)
        for task, running in self.running.items():
            if running == ended:
                task.cancel()
        done(None, b"")

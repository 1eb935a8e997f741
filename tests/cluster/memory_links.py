"""Links between brokers in one process, with the interface of broker_node/cluster/transport/link.py.

    network = MemoryNetwork()
    links = {name: network.join(name) for name in "abc"}
    links["a"].on_batch = ...
    network.connect_all()
    links["a"].link("b").send("messages", CoreMessage(...))
    network.settle()

As on real links, everything that is sent in one iteration is one serialized PeerBatch, and the batches of a link
arrive in order. A link that breaks loses everything that is on its way, without an error.

The test moves the messages by hand, or, with `call_soon`, a loop does. Nothing is random: a test that needs a
certain order holds links back.
"""

from collections import deque
from collections.abc import Callable, Iterable

from google.protobuf.message import Message
from msgspec import Struct, msgpack

from meta_service.api.v1.peer_pb2 import PeerBatch
from mq9.common.config.limits import PEER_QUEUE_BYTES_MAX


class MemoryLink:
    """One end of a link. `node` and `incarnation` are those of the other end."""

    replication_bytes = 0

    def __init__(self, owner: MemoryLinks, node: str, incarnation: int, *, is_dialed: bool) -> None:
        self.owner = owner
        self.node = node
        self.incarnation = incarnation
        self.is_dialed = is_dialed
        self.is_up = True
        self.is_held = False
        self.queued_bytes = 0
        self.queued_bytes_max = PEER_QUEUE_BYTES_MAX
        self.batches = 0  # received by the other end
        self.other: MemoryLink
        self._pending = PeerBatch()
        self._rows: dict[str, list[Struct]] = {}
        self._has_pending = False
        self._in_flight: deque[bytes] = deque()

    @property
    def is_congested(self) -> bool:
        return self.queued_bytes > self.queued_bytes_max

    @property
    def is_half_full(self) -> bool:
        return 2 * self.queued_bytes > self.queued_bytes_max

    def send(self, kind: str, message: Message) -> None:
        """Add a message to the batch of this iteration. On a closed link this does nothing."""
        if not self.is_up:
            return
        getattr(self._pending, kind).append(message)
        self._has_pending = True
        self.queued_bytes += message.ByteSize()
        self.owner.network.wake()

    def send_row(self, kind: str, row: Struct, size: int) -> None:
        """The same for a row. All rows of an iteration are one element of their field."""
        if not self.is_up:
            return
        self._rows.setdefault(kind, []).append(row)
        self._has_pending = True
        self.queued_bytes += size
        self.owner.network.wake()

    def flush(self) -> None:
        """Messages move only in explicit iterations."""

    def _serialize(self) -> bytes:
        for kind, rows in self._rows.items():
            getattr(self._pending, kind).append(msgpack.encode(rows))
        self._rows = {}
        return self._pending.SerializeToString()

    def write(self) -> bool:
        """End the iteration: put its batch on the wire. Returns whether there was one."""
        if not self._has_pending:
            return False
        self._in_flight.append(self._serialize())
        self._pending, self._has_pending = PeerBatch(), False
        return True

    def deliver(self) -> bool:
        """Deliver one batch to the other end. Returns whether there was one."""
        if self.is_held or not self._in_flight:
            return False
        batch = PeerBatch.FromString(self._in_flight.popleft())
        if not self._in_flight:
            self.queued_bytes = self._pending.ByteSize()
        self.batches += 1
        self.other.owner.on_batch(self.other, batch)
        return True

    def break_off(self) -> None:
        """Close the link, and lose everything that is on its way."""
        self.is_up = False
        self._in_flight.clear()
        self._pending, self._has_pending = PeerBatch(), False
        self._rows = {}
        self.queued_bytes = 0


class MemoryLinks:
    """The links of one broker, like `PeerLinks`."""

    def __init__(self, network: MemoryNetwork, node: str, incarnation: int) -> None:
        self.network = network
        self.node = node
        self.incarnation = incarnation
        self.on_batch: Callable[[MemoryLink, PeerBatch], None] = _ignore
        self.on_up: Callable[[MemoryLink], None] = _ignore
        self.on_down: Callable[[MemoryLink], None] = _ignore
        self.on_accepted: Callable[[MemoryLink], None] = _ignore
        self.on_accepted_down: Callable[[MemoryLink], None] = _ignore

    def link(self, node: str) -> MemoryLink | None:
        """The link that this broker opened to `node`, if it is up."""
        return self.network.dialed.get((self.node, node))


class MemoryNetwork:
    """All links. `dialed[a, b]` is the end at `a` of the link that `a` opened to `b`."""

    def __init__(self, call_soon: Callable[[Callable[[], None]], object] | None = None) -> None:
        """With `call_soon`, messages arrive some iterations later.

        Without it, the test calls `settle` or `step`.
        """
        self.nodes: dict[str, MemoryLinks] = {}
        self.dialed: dict[tuple[str, str], MemoryLink] = {}
        self._call_soon = call_soon
        self._is_awake = False

    def join(self, node: str, incarnation: int = 1) -> MemoryLinks:
        """A broker starts, maybe again: its earlier links break."""
        self.leave(node)
        self.nodes[node] = links = MemoryLinks(self, node, incarnation)
        return links

    def leave(self, node: str) -> None:
        """A broker dies: the other brokers see their links close."""
        links = self.nodes.pop(node, None)
        if links is not None:
            links.on_down = links.on_accepted_down = _ignore
        for pair in [pair for pair in self.dialed if node in pair]:
            self.cut(*pair)

    def connect(self, dialer: str, acceptor: str) -> None:
        """`dialer` opens a link to `acceptor`."""
        self.cut(dialer, acceptor)
        opener, accepter = self.nodes[dialer], self.nodes[acceptor]
        link = MemoryLink(opener, accepter.node, accepter.incarnation, is_dialed=True)
        link.other = MemoryLink(accepter, opener.node, opener.incarnation, is_dialed=False)
        link.other.other = link
        self.dialed[dialer, acceptor] = link
        accepter.on_accepted(link.other)
        opener.on_up(link)

    def connect_all(self) -> None:
        """Every broker opens the links that it lacks."""
        for dialer in self.nodes:
            for acceptor in self.nodes:
                if dialer != acceptor and (dialer, acceptor) not in self.dialed:
                    self.connect(dialer, acceptor)

    def cut(self, dialer: str, acceptor: str) -> None:
        """The link that `dialer` opened to `acceptor` breaks, if there is one."""
        link = self.dialed.pop((dialer, acceptor), None)
        if link is None:
            return
        link.break_off()
        link.other.break_off()
        link.owner.on_down(link)
        link.other.owner.on_accepted_down(link.other)

    def hold(self, dialer: str, acceptor: str) -> None:
        """Delay all messages of the link, in both directions, until `release`."""
        link = self.dialed[dialer, acceptor]
        link.is_held = link.other.is_held = True

    def release(self, dialer: str, acceptor: str) -> None:
        link = self.dialed[dialer, acceptor]
        link.is_held = link.other.is_held = False
        self.wake()

    def step(self) -> bool:
        """One iteration: every link delivers one batch in each direction. Returns whether there was any."""
        moved = [link.write() for link in self._ends()]
        moved += [link.deliver() for link in self._ends() if link.is_up]
        return any(moved)

    def settle(self) -> None:
        """Deliver all messages. Scheduled calls of the brokers do not run."""
        while self.step():
            pass

    def wake(self) -> None:
        """A message was sent."""
        if self._call_soon is not None and not self._is_awake:
            self._is_awake = True
            self._call_soon(self._on_iteration)

    def _on_iteration(self) -> None:
        self._is_awake = False
        if self.step():
            self.wake()

    def _ends(self) -> Iterable[MemoryLink]:
        return [end for link in list(self.dialed.values()) for end in (link, link.other)]


def _ignore(*_: object) -> None:
    """The test does not need this event."""

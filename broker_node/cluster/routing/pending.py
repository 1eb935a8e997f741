"""Holds the requests whose slot no broker serves at the moment, in the order of their arrival.

Each slot has its own limits, in bytes and in places. Accounts share the places
(mq9/common/base/shares.py).
"""

from collections import deque
from collections.abc import Callable, Container

from broker_node.base.holdings import holds
from broker_node.commands.forwardable import ClosedClient, Forwardable
from mq9.common.base.shares import Shares
from mq9.common.config.limits import FORWARD_WAITING_BYTES_MAX, FORWARD_WAITING_MAX


@holds(for_requests="_queues _bytes_of _places_of _accounts bytes returned")
class PendingRequests:
    """One queue for each slot that has pending requests. `bytes` is the size of all requests."""

    def __init__(self) -> None:
        self.bytes = 0
        self._queues: dict[int, deque[Forwardable]] = {}
        self._bytes_of: dict[int, int] = {}
        self._places_of: dict[int, Shares] = {}
        # The account whose place a request takes, which stays the same if its client disconnects.
        self._accounts: dict[Forwardable, str] = {}
        # While another broker returns the requests of a slot: those that have come back so far.
        # They are at the front of the queue, in their original order.
        self.returned: dict[int, set[Forwardable]] = {}

    def __contains__(self, slot: int) -> bool:
        return slot in self._queues

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    def slots(self) -> list[int]:
        """Return the slots that have pending requests."""
        return list(self._queues)

    def add(self, request: Forwardable, *, first: bool = False) -> bool:
        """Append a request to the queue of its slot. Return False if the queue is full.

        With `first`, the request is older than those that were never sent. It goes to the front,
        behind the requests in `returned`, and needs no free place.
        """
        slot, size, account = request.slot, request.size, request.client.account.name
        queue = self._queues.get(slot)
        if queue is None:
            queue = self._queues[slot] = deque()
            self._bytes_of[slot] = 0
            self._places_of[slot] = Shares(FORWARD_WAITING_MAX)
        else:
            has_place = first or self._places_of[slot].has_capacity(account)
            if not has_place or self._bytes_of[slot] + size > FORWARD_WAITING_BYTES_MAX:
                return False
        if first:
            returned = self.returned.get(slot, set())
            queue.insert(len(returned), request)
            returned.add(request)
        else:
            queue.append(request)
        self.bytes += size
        self._bytes_of[slot] += size
        self._places_of[slot].add(account)
        self._accounts[request] = account
        return True

    def pop(self, slot: int) -> Forwardable | None:
        """Remove and return the oldest request of a slot."""
        queue = self._queues.get(slot)
        if queue is None:
            return None
        request = queue.popleft()
        self._on_removed(slot, request)
        return request

    def _on_removed(self, slot: int, request: Forwardable) -> None:
        self.bytes -= request.size
        self._bytes_of[slot] -= request.size
        self._places_of[slot].add(self._accounts.pop(request), -1)
        self.returned.get(slot, set()).discard(request)
        if not self._queues[slot]:
            del self._queues[slot], self._bytes_of[slot], self._places_of[slot]

    def pop_due(
        self, slots: Container[int], is_due: Callable[[Forwardable], bool]
    ) -> list[Forwardable]:
        """Remove and return the requests of these slots for which `is_due` is true."""
        return self._pop_if(lambda request: request.slot in slots and is_due(request))

    def pop_overdue(self, now_s: float) -> list[Forwardable]:
        """Remove and return the requests whose deadline has passed."""
        return self._pop_if(lambda request: request.deadline_s <= now_s)

    def pop_long_polls(self, client_id: int) -> list[Forwardable]:
        """Remove and return the long polls of a client."""
        return self._pop_if(lambda request: request.client.id == client_id and request.is_long_poll)

    def on_client_closed(self, client_id: int) -> None:
        """Drop the client's long polls, and the requests that need it.

        Its other requests stay, because they may change something.
        """

        def ends_with_client(request: Forwardable) -> bool:
            return request.client.id == client_id and (request.is_long_poll or request.needs_client)

        self._pop_if(ends_with_client)
        for queue in self._queues.values():
            for request in queue:
                if request.client.id == client_id:
                    request.client = ClosedClient(request.client)

    def _pop_if(self, condition: Callable[[Forwardable], bool]) -> list[Forwardable]:
        removed: list[Forwardable] = []
        for slot, queue in list(self._queues.items()):
            for request in [request for request in queue if condition(request)]:
                queue.remove(request)
                self._on_removed(slot, request)
                removed.append(request)
        return removed

"""Processes requests about the agents of this broker, with the functions of
broker_node/registry/shard.py.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from itertools import islice

import msgspec

from broker_node.registry.clients import MailboxOwner
from broker_node.registry.discovery import RankRequest
from broker_node.registry.fit.query import BrokerMatches, FitQuery
from broker_node.registry.fit.search import ShareSearch
from broker_node.registry.jobs import Frequencies, QueryVectors
from broker_node.registry.registry import Registry
from broker_node.registry.requests import DiscoverParams, parse_discover
from broker_node.registry.scans import Steps, chunks, in_steps
from broker_node.registry.shard import AgentRef, RegistryShard, ShardRanking, with_mode
from broker_node.registry.visibility import PUBLIC, Visibility
from meta_service.api.v1 import peer_pb2 as wire
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.registry")

Reply = Callable[[wire.Discovered], None]
Replies = Sequence[wire.Discovered | None]  # None: the broker did not reply in time


class DiscoveryResponder:
    """Replies to each request once: at once, after a ranking, or after a commit."""

    def __init__(self, registry: Registry, may_serve: Callable[[], bool]) -> None:
        """`may_serve` returns whether the lease is valid. Without it, others may lead the slots."""
        self._registry = registry
        self._shard = RegistryShard(registry)
        self._may_serve = may_serve

    def process(self, request: wire.Discover, reply: Reply) -> None:
        """Process a request as soon as no slot is moving. Errors go into the reply."""
        self._registry.after_moves(partial(self._reply_to, request, reply))

    def _reply_to(self, request: wire.Discover, reply: Reply) -> None:
        try:
            self._process(request, reply)
        except Mq9Error as failure:
            reply(_failed(request, failure))
        except Exception:  # a bug in one reply must not close the link
            log.exception("a bug in a reply about agents")
            reply(_failed(request, error("INTERNAL")))

    def _process(self, request: wire.Discover, reply: Reply) -> None:
        if not self._may_serve():
            raise _no_lease()
        if request.kind == wire.Discover.RANK:
            self._search(request, reply, self._rank(request, reply))
        elif request.kind == wire.Discover.FIT:
            self._fit(request, reply)
        elif request.kind == wire.Discover.WEIGH:
            weighing = self._shard.weigh(
                _params(request),
                request.user,
                lambda terms: reply(_weighed(request, terms or Frequencies(0, ()))),
            )
            self._search(request, reply, weighing)
        elif request.kind in (wire.Discover.REPORT, wire.Discover.UNREGISTER):
            self._change(request, reply)
        elif request.kind == wire.Discover.SHOW:
            self._search(request, reply, self._show(request, reply))
        else:
            reply(self._read(request))

    def _search(self, request: wire.Discover, reply: Reply, steps: Steps[None]) -> None:
        # Each kind has its own deadline, so a SHOW must not wait behind the RANKs of its user.
        user = f"{request.user} {request.kind}"
        self._registry.search(user, steps, lambda failure: reply(_failed(request, failure)))

    def _show(self, request: wire.Discover, reply: Reply) -> Steps[None]:
        loads = dict(self._registry.slots)
        hits = list(zip(request.names, request.scores, strict=True))
        was_moving = self._registry.is_moving()
        items = yield from self._shard.items(_params(request), hits, brief=request.brief)
        if was_moving or loads != self._registry.slots or not self._may_serve():
            # A failover may have undone rows that an earlier step has read.
            self.process(request, reply)
            return
        shown = self._reply_with_slots(request)
        shown.items.extend(item.json for item in items)
        shown.sizes.extend(item.size for item in items)

        def on_committed(failure: Mq9Error | None) -> None:
            reply(shown if failure is None else _failed(request, failure))

        self._registry.when_committed(request.names, on_committed)

    def _reply_with_slots(self, request: wire.Discover) -> wire.Discovered:
        return wire.Discovered(
            request=request.request, slots=pack_slots(self._registry.slots), knows_sight=True
        )

    def _read(self, request: wire.Discover) -> wire.Discovered:
        reply = self._reply_with_slots(request)
        if request.kind == wire.Discover.FIND:
            agent = self._shard.find(request.names[0])
            if agent is not None:
                reply.names.append(agent.name)
                reply.orders.append(agent.order)
        elif request.kind == wire.Discover.OWNER:
            for position, address in enumerate(request.names):
                self._registry.find_mailbox_owner(address, partial(_add_owner, reply, position))
        return reply

    def _rank(self, request: wire.Discover, reply: Reply) -> Steps[None]:
        query = with_mode(_params(request), request.mode)
        frequencies = None
        if request.documents:
            frequencies = Frequencies(
                request.documents, tuple(request.frequencies), tuple(request.lengths)
            )

        def on_ranked(share: ShardRanking) -> Steps[None]:
            packed = yield from pack_share(request.request, share)
            # The lease can have ended during the search.
            reply(packed if self._may_serve() else _failed(request, _no_lease()))

        def on_failure(failure: Mq9Error) -> None:
            reply(_failed(request, failure))

        rank = RankRequest(
            query,
            needed=request.needed,
            depth=request.depth,
            newest=request.newest,
            frequencies=frequencies,
            vectors=_vectors(request),
            user=request.user,
        )
        yield from self._shard.rank(rank, on_ranked, on_failure)

    def _fit(self, request: wire.Discover, reply: Reply) -> None:
        loads = dict(self._registry.slots)

        def on_share(failure: Mq9Error | None, share: BrokerMatches) -> None:
            if failure is not None or not self._may_serve():
                reply(_failed(request, failure or _no_lease()))
                return
            # The reply covers the slots that have stayed loaded during the whole search.
            slots = pack_slots(slot for slot, _ in loads.items() & self._registry.slots.items())
            reply(
                wire.Discovered(
                    request=request.request, slots=slots, items=[msgspec.msgpack.encode(share)]
                )
            )

        query = msgspec.msgpack.decode(request.body, type=FitQuery)
        ShareSearch(
            self._registry, query, on_share, mode=request.mode, vectors=_vectors(request)
        ).begin()

    def _change(self, request: wire.Discover, reply: Reply) -> None:
        def on_changed(failure: Mq9Error | None) -> None:
            reply(
                wire.Discovered(request=request.request)
                if failure is None
                else _failed(request, failure)
            )

        change = (
            self._registry.report
            if request.kind == wire.Discover.REPORT
            else self._registry.unregister
        )
        change(request.body, on_changed, request.names[0])


def _params(request: wire.Discover) -> DiscoverParams:
    return parse_discover(
        request.body,
        msgspec.msgpack.decode(request.sight, type=Visibility) if request.sight else PUBLIC,
    )


def _weighed(request: wire.Discover, terms: Frequencies) -> wire.Discovered:
    return wire.Discovered(
        request=request.request,
        documents=terms.documents,
        frequencies=terms.with_term,
        lengths=terms.lengths,
        knows_sight=True,
    )


def _add_owner(reply: wire.Discovered, position: int, owner: MailboxOwner | None) -> None:
    if owner is not None:
        reply.sizes.append(position)
        reply.items.append(owner.owner_hash)
        reply.names.append(owner.account)
        reply.orders.append(owner.order)


def _no_lease() -> Mq9Error:
    return error("UNAVAILABLE", reason="this broker has no valid lease")


def _failed(request: wire.Discover, failure: Mq9Error) -> wire.Discovered:
    return wire.Discovered(request=request.request, error=failure.code, text=failure.text)


def _vectors(request: wire.Discover) -> QueryVectors | None:
    """Return the embedding of the query, unless it is missing or does not fit its space."""
    dimensions = request.space.rpartition("/")[2]
    if not request.vectors or not dimensions.isdecimal():
        return None
    row_bytes = 2 * int(dimensions)  # half precision
    if row_bytes == 0 or len(request.vectors) % row_bytes != 0:
        return None
    return QueryVectors(request.space, request.vectors)


def pack_share(number: int, share: ShardRanking) -> Steps[wire.Discovered]:
    """Return the reply to RANK request `number`."""
    reply = wire.Discovered(
        request=number,
        slots=pack_slots(share.slots),
        complete=share.complete,
        total=share.total,
        mode=share.mode,
        newest=share.newest,
        loading=share.loading,
        knows_sight=True,
    )
    for hits in chunks(share.hits):
        reply.names.extend([found.name for found, _ in hits])
        reply.orders.extend([found.order for found, _ in hits])
        reply.scores.extend([score for _, score in hits])
        yield len(hits)
    return reply


def unpack_share(reply: wire.Discovered) -> Steps[ShardRanking]:
    """Return the ranking in a reply to RANK. Surplus elements of a list are ignored."""
    found = zip(map(AgentRef, reply.names, reply.orders), reply.scores, strict=False)
    hits = yield from in_steps(
        range(len(reply.names)), lambda part: list(islice(found, len(part))), cost=2
    )
    return ShardRanking(
        hits=hits,
        complete=reply.complete,
        total=reply.total,
        mode=reply.mode,
        newest=reply.newest,
        loading=reply.loading,
        slots=unpack_slots(reply.slots),
    )


def pack_slots(slots: Iterable[int]) -> bytes:
    """Return a set of slots, one bit each."""
    return _packed(tuple(slots))


@lru_cache(maxsize=4)  # nearly every reply has the same slots
def _packed(slots: tuple[int, ...]) -> bytes:
    bits = 0
    for slot in slots:
        bits |= 1 << slot
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


@lru_cache(maxsize=64)
def unpack_slots(packed: bytes) -> frozenset[int]:
    """Return the slots in a result of `pack_slots`."""
    bits = int.from_bytes(packed, "little")
    return frozenset(slot for slot in range(bits.bit_length()) if bits >> slot & 1)

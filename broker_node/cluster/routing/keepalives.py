"""Sends the KEEPALIVEs of this broker's clients to all leaders, in batches.

The agents of one client can be in any slots. So each leader gets the whole batch, renews the
instances that it leads, and replies with their number for each KEEPALIVE. The client gets the sum.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from broker_node.cluster.discovery.responder import pack_slots, unpack_slots
from broker_node.cluster.view import ClusterView
from broker_node.commands.all_brokers import OnRenewed
from broker_node.commands.forwardable import InternalRequest
from broker_node.mailbox.writing.transfers import ReplyDone
from broker_node.registry.pulses import Renewal
from broker_node.registry.registry import Registry
from mq9.common.base.shares import Shares
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import KEEPALIVE_BATCH_S, KEEPALIVE_GATHER_S, KEEPALIVES_WAITING_MAX
from mq9.errors import Mq9Error, error

RENEW: Final = b"$mq9.IN.AGENT.RENEW"

# a leader renews this many in one iteration of its event loop
_BATCH_MAX: Final = internal_bound("cluster.keepalives.batch", 500)


class Renewed(msgspec.Struct, array_like=True):
    """The reply to RENEW. Brokers send it: append fields with defaults."""

    slots: bytes  # the slots whose agents the leader has, from `pack_slots`
    counts: list[int]  # the renewed instances, for each renewal of the batch


@dataclass(slots=True, eq=False)
class _Batch:
    """KEEPALIVEs that travel together, and the replies of the leaders to them."""

    timer: Cancellable  # sends the batch, and later ends the wait for its replies
    renewals: list[Renewal] = field(default_factory=list)
    clients: list[tuple[str, OnRenewed]] = field(default_factory=list)  # each with its account
    replies: list[Renewed] = field(default_factory=list)
    missing: int = 0  # leaders that have not replied


@holds(for_requests="waiting")
class Keepalives:
    """Collects KEEPALIVEs into RENEW requests, and answers the RENEW requests of other brokers."""

    def __init__(
        self,
        registry: Registry,
        view: ClusterView,
        hooks: LoopHooks,
        request_node: Callable[[str, InternalRequest], None],
    ) -> None:
        self.waiting = Shares(KEEPALIVES_WAITING_MAX)
        self._registry = registry
        self._view = view
        self._hooks = hooks
        self._request_node = request_node
        self._open: _Batch | None = None

    def add(self, renewal: Renewal, account: str, done: OnRenewed) -> None:
        """Add a KEEPALIVE to the open batch. See `AllBrokers.keep_alive`."""
        if not self.waiting.has_capacity(account):
            raise error("LIMIT_EXCEEDED", reason=f"{KEEPALIVES_WAITING_MAX} heartbeats are waiting")
        self.waiting.add(account)
        if self._open is None:
            self._open = _Batch(self._hooks.call_later(KEEPALIVE_BATCH_S, self.send))
        batch = self._open
        batch.renewals.append(renewal)
        batch.clients.append((account, done))
        if len(batch.renewals) >= _BATCH_MAX:
            self.send()

    def send(self) -> None:
        """Send the open batch to all leaders, including this broker."""
        batch, self._open = self._open, None
        if batch is None:
            return
        batch.timer.cancel()
        batch.timer = self._hooks.call_later(KEEPALIVE_GATHER_S, partial(self._finish, batch))
        others = set(self._view.leaders().values()) - {self._view.node, ""}
        batch.missing = len(others) + 1
        body = msgspec.msgpack.encode(batch.renewals)
        on_reply = partial(self._on_reply, batch)
        for node in others:
            self._request_node(node, InternalRequest(RENEW, body, on_reply))
        self.on_request(0, body, on_reply)

    def on_request(self, _slot: int, body: bytes, done: ReplyDone) -> None:
        """Renew the instances that this broker leads, and count them once it has loaded all."""
        renewals = msgspec.msgpack.decode(body, type=list[Renewal])

        def renew() -> None:
            counts = self._registry.keep_alive(renewals)
            # Without a lease, other brokers may lead these slots by now.
            slots = self._registry.slots if self._view.may_serve() else ()
            done(None, msgspec.msgpack.encode(Renewed(pack_slots(slots), counts)))

        # Renew at once too: in a large registry, the leases of agents in the other slots could
        # lapse while the moving slots are loaded.
        if self._registry.is_moving():
            self._registry.keep_alive(renewals)
        self._registry.after_moves(renew)

    def _on_reply(self, batch: _Batch, failure: Mq9Error | None, reply: bytes) -> None:
        if failure is None:
            batch.replies.append(msgspec.msgpack.decode(reply, type=Renewed))
        batch.missing -= 1
        if not batch.missing:
            self._finish(batch)

    def _finish(self, batch: _Batch) -> None:
        """Give each client the sum of its counts, or None if the sum could be wrong.

        A sum is right only if each slot is in exactly one reply. A late reply calls this again,
        and finds no clients.
        """
        batch.timer.cancel()
        covered_slots: list[int] = []
        counts_by_leader: list[list[int]] = []
        for reply in batch.replies:
            if slots := unpack_slots(reply.slots):
                covered_slots.extend(slots)
                counts_by_leader.append(reply.counts)
        is_complete = sorted(covered_slots) == list(range(self._view.slots))

        clients, batch.clients, batch.renewals = batch.clients, [], []
        for index, (account, done) in enumerate(clients):
            self.waiting.add(account, -1)
            done(sum(counts[index] for counts in counts_by_leader) if is_complete else None)

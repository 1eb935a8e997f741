"""Sends the KEEPALIVEs of this broker's clients to all leaders in batches, and sums their counts of instances."""

from __future__ import annotations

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
from mq9.errors import Mq9Error, error
from mq9.limits import KEEPALIVE_BATCH_S, KEEPALIVE_GATHER_S, KEEPALIVES_WAITING_MAX
from mq9.shares import Shares

RENEW: Final = b"$mq9.IN.AGENT.RENEW"

_BATCH_MAX: Final = 500  # a leader renews them in one turn of its loop


class Renewed(msgspec.Struct, array_like=True):
    """The reply to RENEW. Brokers send it: append fields with defaults."""

    slots: bytes  # whose agents the leader has
    counts: list[int]  # for each renewal


@dataclass(slots=True, eq=False)
class _Batch:
    timer: Cancellable  # sends it, or ends the wait for its replies
    renewals: list[Renewal] = field(default_factory=list)
    clients: list[tuple[str, OnRenewed]] = field(default_factory=list)  # each with its account
    replies: list[Renewed] = field(default_factory=list)
    missing: int = 0  # leaders that have not replied


@holds(for_requests="waiting")
class Keepalives:
    """Both sides of RENEW."""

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
        """See `AllBrokers.keep_alive`."""
        if not self.waiting.has_room(account):
            raise error("LIMIT_EXCEEDED", reason=f"{KEEPALIVES_WAITING_MAX} heartbeats are waiting")
        self.waiting.add(account)
        batch = self._open = self._open or _Batch(
            self._hooks.call_later(KEEPALIVE_BATCH_S, self.send)
        )
        batch.renewals.append(renewal)
        batch.clients.append((account, done))
        if len(batch.renewals) >= _BATCH_MAX:
            self.send()

    def send(self) -> None:
        """Send what has been collected."""
        batch, self._open = self._open, None
        if batch is None:
            return
        batch.timer.cancel()
        batch.timer = self._hooks.call_later(KEEPALIVE_GATHER_S, partial(self._finish, batch))
        others = set(self._view.leaders().values()) - {self._view.node, ""}
        batch.missing = len(others) + 1
        body, on_reply = msgspec.msgpack.encode(batch.renewals), partial(self._on_reply, batch)
        for node in others:
            self._request_node(node, InternalRequest(RENEW, body, on_reply))
        self.on_request(0, body, on_reply)

    def on_request(self, _slot: int, body: bytes, done: ReplyDone) -> None:
        """Renew the instances that this broker leads, and count them once it has loaded all."""
        renewals = msgspec.msgpack.decode(body, type=list[Renewal])

        def renew() -> None:
            counts = self._registry.keep_alive(renewals)
            # otherwise, others may lead them
            slots = self._registry.slots if self._view.may_serve() else ()
            done(None, msgspec.msgpack.encode(Renewed(pack_slots(slots), counts)))

        # in a large registry, the leases of the other slots could lapse meanwhile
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
        """A sum is right only if each slot is in exactly one reply."""
        batch.timer.cancel()
        shares = [
            (slots, each.counts) for each in batch.replies if (slots := unpack_slots(each.slots))
        ]
        is_complete = sorted(slot for slots, _ in shares for slot in slots) == list(
            range(self._view.slots)
        )
        clients, batch.clients, batch.renewals = batch.clients, [], []
        for index, (account, done) in enumerate(clients):
            self.waiting.add(account, -1)
            done(sum(counts[index] for _, counts in shares) if is_complete else None)

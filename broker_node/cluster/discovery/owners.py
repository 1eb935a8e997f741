"""Finds the agents that have reserved the addresses of missing mailboxes
(commands/agent_mailboxes.py).

The agent can be on any broker, because its name can differ from its mailbox. Each new agent causes
several such lookups, so those of one iteration of the event loop share one OWNER request to each
broker.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.discovery.responder import Replies, unpack_slots
from broker_node.cluster.view import ClusterView
from broker_node.registry.clients import MailboxOwner, OnMailboxOwner
from meta_service.api.v1 import peer_pb2 as wire
from mq9.common.config.bounds import internal_bound

log = logging.getLogger("mq9.registry")

# lookups; their callbacks run in one iteration of the event loop
BATCH_MAX: Final = internal_bound("cluster.owners.batch", 128)

RequestFromAll = Callable[[wire.Discover, Callable[[Replies], None]], None]


class _Lookup(NamedTuple):
    address: str
    done: OnMailboxOwner
    on_unknown: Callable[[], None] | None


@holds(for_requests="_waiting")
class OwnerLookups:
    """The lookups of this broker. The lookups of a batch end in the order of their calls."""

    def __init__(
        self, view: ClusterView, hooks: LoopHooks, request_from_all: RequestFromAll
    ) -> None:
        self._view = view
        self._hooks = hooks
        self._request_from_all = request_from_all
        self._waiting: list[_Lookup] = []

    def find(
        self, address: str, done: OnMailboxOwner, on_unknown: Callable[[], None] | None = None
    ) -> None:
        """Queue the lookup of an address. See `Registry.find_mailbox_owner`."""
        self._waiting.append(_Lookup(address, done, on_unknown))
        if len(self._waiting) >= BATCH_MAX:
            self.flush()
        elif len(self._waiting) == 1:
            self._hooks.call_soon(self.flush)

    def flush(self) -> None:
        """Send the waiting lookups."""
        batch, self._waiting = self._waiting, []
        if batch:
            self._send(batch)

    def _send(self, batch: list[_Lookup]) -> None:
        request = wire.Discover(
            kind=wire.Discover.OWNER, names=[lookup.address for lookup in batch]
        )
        self._request_from_all(request, partial(self._on_replies, batch))

    def _on_replies(self, batch: list[_Lookup], replies: Replies) -> None:
        received = [reply for reply in replies if reply is not None]
        if len(batch) > 1 and any(reply.error not in ("", "UNAVAILABLE") for reply in received):
            # one corrupt registration must not hide the owners of the other addresses
            for lookup in batch:
                self._send([lookup])
            return
        owners = _first_owners(received)
        for position, lookup in enumerate(batch):
            try:
                self._complete(lookup, owners.get(position), received)
            except Exception:  # a bug in one request must not leave the others without a reply
                log.exception("a bug after the lookup of a mailbox owner")

    def _complete(
        self, lookup: _Lookup, owner: MailboxOwner | None, replies: list[wire.Discovered]
    ) -> None:
        if owner is None and lookup.on_unknown is not None and not self._cover_all_slots(replies):
            lookup.on_unknown()
        else:
            lookup.done(owner)

    def _cover_all_slots(self, replies: list[wire.Discovered]) -> bool:
        covered = {slot for reply in replies for slot in unpack_slots(reply.slots)}
        return len(covered) >= self._view.slots


def _first_owners(replies: list[wire.Discovered]) -> dict[int, MailboxOwner]:
    """Return the owner of the oldest reservation, by the position of its address in the request."""
    owners: dict[int, MailboxOwner] = {}
    for reply in replies:
        # An OWNER reply has the positions in `sizes`, the owner hashes in `items`, and the accounts
        # in `names`.
        for position, owner_hash, account, order in zip(
            reply.sizes, reply.items, reply.names, reply.orders, strict=True
        ):
            if position not in owners or order < owners[position].order:
                owners[position] = MailboxOwner(owner_hash, account, order)
    return owners

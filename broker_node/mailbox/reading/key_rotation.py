"""Serves the fair keys of one tier round-robin in a group, with one message each.

Messages without a key count as one more key. For each key with waiting messages, memory holds only
a position; the index (fair_index.py) has the messages. To find these keys, the group reads the
index once, from its own position to the end, before it delivers anything.

The group thus reaches messages *ahead* of its position (group.py). `reach_in_order` moves the
position over them later. Nothing here is stored: after a restart, the acknowledged ranges and the
index give the same keys again.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fair_index import (
    digest_of,
    digests_after,
    id_before,
    ids_after,
    ids_of_key,
)
from broker_node.mailbox.reading.fetch_batch import FetchBatch
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reading.key_places import KeyPlaces
from broker_node.mailbox.state.delivery import READY, Delivery
from broker_node.mailbox.state.group import Group
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import FAIR_KEYS_MAX, SCAN_ROWS, UNACKED_PER_GROUP_MAX

# How many row keys are read at a time.
_CHUNK: Final = internal_bound("mailbox.key_rotation.chunk", 1024)
_KEYS_PER_ROW: Final = 3  # Examining this many row keys takes as long as reading one message.


@dataclass(slots=True)
class _KeyQueue:
    """The messages of one key that wait for the group."""

    after_id: int = 0  # The group has reached all messages of the key up to this id.
    last_id: int = 0  # The last message of the key that the group knows of.
    returned: list[int] = field(default_factory=list)  # A heap of the ids that are READY again.

    @property
    def is_empty(self) -> bool:
        return self.after_id >= self.last_id and not self.returned


class KeyRotation:
    """The round-robin order of the keys that have messages in one tier, for one group."""

    def __init__(self, mailbox: Mailbox, group: Group, tier: int) -> None:
        self._mailbox = mailbox
        self._group = group
        self._tier = tier
        self._cursor = group.tiers[tier]
        # The queues by digest. The first one is served next.
        self._queues: OrderedDict[bytes, _KeyQueue] = OrderedDict()
        self._blocked: dict[bytes, _KeyQueue] = {}  # The queues of keys without a free place.
        self._seen_id = 0  # The queues know all waiting messages up to this id.
        self._has_returned = False  # A queue may contain returned messages.

    @property
    def is_empty(self) -> bool:
        """Whether no key has a message that the group has not reached, or that has returned."""
        return not (self._queues or self._blocked) and self._seen_id >= self._mailbox.visible_id

    def may_deliver(self, places: KeyPlaces | None) -> bool:
        """Whether a key with a free place has a message.

        If the index is long, False is not final: the next call continues to read it.
        """
        reached_id = self._cursor.last_delivered_id
        has_capacity = self._group.unacked_count < UNACKED_PER_GROUP_MAX
        rows = 0
        while True:
            for digest, queue in self._queues.items():
                if queue.returned:
                    return True
                has_new = has_capacity and max(queue.after_id, reached_id) < queue.last_id
                if has_new and (places is None or not places.is_full(digest)):
                    return True
            if not has_capacity or rows >= SCAN_ROWS or self._seen_id >= self._mailbox.visible_id:
                return False
            if len(self._queues) >= FAIR_KEYS_MAX:
                return True  # Only a FETCH can make space for more keys.
            rows += self._find_keys()

    def deliveries(self, batch: FetchBatch) -> Iterator[Delivery]:
        """Yield READY deliveries round-robin by key, until the batch is full.

        The caller must offer each of them to the batch.
        """
        queues = self._queues
        while not batch.is_full:
            if self._cursor.ready:
                self._sort_returned(batch)
            elif self._seen_id < self._mailbox.visible_id and len(queues) < FAIR_KEYS_MAX:
                batch.rows_skipped += self._find_keys()
            elif not queues:
                return
            elif (delivery := self._take_next(batch)) is not None:
                yield delivery

    def _take_next(self, batch: FetchBatch) -> Delivery | None:
        """Return the next delivery of the first key, which then goes to the back of the line.

        Return None if the key has no message for now, or if the search for it must continue.
        """
        digest, queue = next(iter(self._queues.items()))
        if queue.returned:
            delivery = self._group.separate_by_id().get(heappop(queue.returned))
        elif batch.places is not None and batch.places.is_full(digest):
            self._blocked[digest] = self._queues.pop(digest)
            batch.is_key_limited = True
            delivery = None
        else:
            delivery = self._reach_next(digest, queue, batch)
        if delivery is None or delivery.state != READY:
            batch.rows_skipped += 1
            delivery = None
        else:
            self._queues.move_to_end(digest)
        if queue.is_empty:
            self._queues.pop(digest, None)
        return delivery

    def _reach_next(self, digest: bytes, queue: _KeyQueue, batch: FetchBatch) -> Delivery | None:
        """Let the group reach the next waiting message of a key."""
        mailbox, group, tier = self._mailbox, self._group, self._tier
        reached_id = self._cursor.last_delivered_id
        queue.after_id = max(queue.after_id, reached_id)
        limit = 1  # The next row is usually the right one. Longer searches read more at a time.
        while queue.after_id < queue.last_id and not batch.is_full:
            if digest:
                msg_ids = ids_of_key(mailbox, tier, digest, queue.after_id, limit)
                found = [(msg_id, digest) for msg_id in msg_ids]
            else:
                # Messages without a key have no index rows, so search among all messages.
                found = digests_after(mailbox, tier, queue.after_id, limit)
            for msg_id, other in found:
                if other == digest and not group.has_reached(tier, msg_id):
                    queue.after_id = msg_id
                    low = id_before(mailbox, tier, reached_id, msg_id)
                    return group.track_ahead(tier, low, msg_id)
            queue.after_id = found[-1][0] if found else queue.last_id
            batch.rows_skipped += 1 + len(found) // _KEYS_PER_ROW
            limit = min(4 * limit, _CHUNK)
        return None

    def _find_keys(self) -> int:
        """Read the next part of the index, and return the work in rows.

        A key without a queue gets one, at the back of the rotation.
        """
        queues, blocked = self._queues, self._blocked
        seen_id = max(self._seen_id, self._cursor.last_delivered_id)
        seen_id = self._cursor.acked_ahead(seen_id + 1) or seen_id
        found = digests_after(self._mailbox, self._tier, seen_id, _CHUNK)
        for msg_id, digest in found:
            queue = queues.get(digest) or blocked.get(digest)
            if queue is not None and queue.after_id < queue.last_id:
                queue.last_id = msg_id
            elif not self._group.has_reached(self._tier, msg_id):
                queue = queue or queues.setdefault(digest, _KeyQueue())
                queue.after_id, queue.last_id = msg_id - 1, msg_id
        self._seen_id = found[-1][0] if len(found) == _CHUNK else self._mailbox.visible_id
        return len(found) // _KEYS_PER_ROW

    def _sort_returned(self, batch: FetchBatch) -> None:
        """Move a READY delivery to the queue of its key, so that retries count for that key."""
        delivery = self._group.pop_ready(self._tier)
        if delivery is None:
            return
        digest = digest_of(self._mailbox, self._tier, delivery.msg_id)
        self.unblock(digest)
        heappush(self._queues.setdefault(digest, _KeyQueue()).returned, delivery.msg_id)
        self._has_returned = True
        batch.rows_skipped += 1

    def give_back_returned(self) -> None:
        """Undo `_sort_returned`, for a request that reads the oldest messages first."""
        if not self._has_returned:
            return
        self._has_returned = False
        for queue in self._queues.values():
            for delivery in map(self._group.separate_by_id().get, queue.returned):
                if delivery is not None and delivery.state == READY:
                    self._group.skip(delivery)
            queue.returned.clear()

    def unblock(self, digest: bytes) -> None:
        """Return a key to the rotation, because it may have a free place."""
        queue = self._blocked.pop(digest, None)
        if queue is not None:
            self._queues[digest] = queue

    def unblock_all(self) -> None:
        """Return all keys to the rotation, because the limit has changed."""
        self._queues.update(self._blocked)
        self._blocked.clear()


def reach_in_order(mailbox: Mailbox, group: Group, tier: int, count: int) -> int:
    """Move the position of the group over the messages that it has reached ahead.

    The position also passes up to `count` waiting messages, which become READY. Return the work in
    rows, which is limited to about SCAN_ROWS.
    """
    cursor, by_id = group.tiers[tier], group.separate_by_id()
    rows = 0
    limit = count + 2  # How many ids to read. It doubles in each pass.
    is_stopped = False
    while not is_stopped and rows < SCAN_ROWS and cursor.last_delivered_id < mailbox.visible_id:
        msg_ids = ids_after(mailbox, tier, cursor.last_delivered_id, min(limit, _CHUNK))
        for msg_id in msg_ids:
            if msg_id <= cursor.last_delivered_id:
                continue
            if acked_until := cursor.acked_until(msg_id):
                cursor.last_delivered_id = acked_until
            elif msg_id in by_id:
                group.catch_up(by_id[msg_id])
            elif count:
                count -= 1
                group.skip(group.track(tier, msg_id))
            else:
                is_stopped = True
                break
            rows += 1
        if not msg_ids:
            cursor.last_delivered_id = mailbox.visible_id
        rows += len(msg_ids) // 16  # Ids that an acknowledged range skips cost a little too.
        limit *= 2
    GroupStore.stage_changes(mailbox, group, group.advance(tier))
    return rows


def reach_stored(
    mailbox: Mailbox, group: Group, tier: int, msg_ids: Iterable[int]
) -> Iterator[Delivery]:
    """Let a newly loaded group reach these messages, but not the backlog before them."""
    floor = group.tiers[tier].floor
    for msg_id in sorted(msg_ids):
        if group.has_reached(tier, msg_id):
            continue
        exists = ids_after(mailbox, tier, msg_id - 1, 1) == [msg_id]
        if exists:
            yield group.track_ahead(tier, id_before(mailbox, tier, floor, msg_id), msg_id)

"""Reads the messages of a session into its index, in small steps of a scan.

Each message is read once, the newest first. Several scans can work on one history, and a scan can
end at any step. So a scan collects a batch on its own, and changes the history in a single step.

Keywords reach further back than vectors, which cost four times the memory and far more time.
"""

from array import array
from collections.abc import Generator
from itertools import groupby
from typing import Final

from broker_node.base.scans import Scan
from broker_node.mailbox.context.excerpts import Source
from broker_node.mailbox.context.passages import split
from broker_node.mailbox.context.utterances import Role, recipient_of, utterance_of
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.reader import MessageReader
from broker_node.mailbox.shared.histories import History
from broker_node.registry.passage import Passage
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, tier_range
from mq9.common.base.clock import Clock, shown_ms
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import CONTEXT_INDEX_BYTES_MAX, SCAN_ROW_BYTES
from mq9.errors import NotLoaded
from mq9.protocol.message import StoredMessage

# A batch ends at this number of messages, or after the message that reaches as many passages.
_BATCH: Final = internal_bound("mailbox.indexer.batch", 512)
_TEXTS_PER_JOB: Final = 16  # the model needs about 0.1 s for them, and other requests wait
_ROWS_PER_TEXT: Final = 5  # reading or analysing a text takes as long as reading so many rows
_KEYS_PER_ROW: Final = 10  # and so many keys are listed in the time of one row

type Steps[T] = Generator[int | NotLoaded, None, T]  # a part of a scan, with a result
_Analysed = list[tuple[Passage, bytes]]  # passages in order, each with its words


class SessionIndexer:
    """Reads the sessions of one partition."""

    def __init__(self, reader: MessageReader, clock: Clock) -> None:
        self._reader = reader
        self._clock = clock

    def update(self, session: Mailbox, history: History, wait_s: float) -> Scan:
        """Read one batch of unread messages, and more for `wait_s`. Forget removed messages."""
        if session.visible_id > history.last_id:
            history.unread.append(range(history.last_id + 1, session.visible_id + 1))
            history.last_id = session.visible_id

        deadline_s = self._clock.monotonic_s() + wait_s
        yield from self._read_batch(session, history)
        yield from self._forget_removed(session, history)
        while history.unread and self._clock.monotonic_s() < deadline_s:
            yield from self._read_batch(session, history)

    def texts_without_vector(self, session: Mailbox, history: History) -> Steps[dict[int, str]]:
        """Return the passages for one job of the model, by their digests."""
        texts: dict[int, str] = {}
        wanted = history.index.without_vector(_TEXTS_PER_JOB)
        for (tier, msg_id), passages in groupby(wanted, lambda each: (each.tier, each.msg_id)):
            source = yield from self.read(session, tier, msg_id)
            if source is None:
                history.index.remove(msg_id)
                continue
            for passage in passages:
                text = source.text[passage.start : passage.end].decode()
                texts[passage.digest] = text.strip() or "."  # a service can reject an empty text
        return texts

    def read(self, session: Mailbox, tier: int, msg_id: int) -> Steps[Source | None]:
        """Return a message, if it exists and has something to quote."""
        message = yield from self.load(session, tier, msg_id)
        if message is None:
            return None
        utterance = utterance_of(message.header, message.payload)
        yield _ROWS_PER_TEXT + len(message.payload) // SCAN_ROW_BYTES
        if utterance is None:
            return None
        return Source(
            msg_id=msg_id,
            time_ms=shown_ms(self._clock, message.create_ms),
            expires_ms=message.expires_ms,
            to=recipient_of(message.header, session.address),
            role=utterance.role,
            text=utterance.text,
        )

    def load(self, session: Mailbox, tier: int, msg_id: int) -> Steps[StoredMessage | None]:
        """Return a stored message. An archived one may need a download."""
        while True:
            try:
                return self._reader.read(session, tier, msg_id, self._clock.wall_ms())
            except NotLoaded as missing:
                yield missing

    def _read_batch(self, session: Mailbox, history: History) -> Scan:
        """Add the newest unread messages to the index."""
        if not history.unread:
            return
        unread = history.unread[-1]
        first_id, found = yield from _newest_messages(session, unread)
        batch: _Analysed = []
        message_count = 0
        for msg_id, tier in found:
            if len(batch) >= _BATCH:
                first_id = msg_id + 1
                break
            message_count += 1
            source = yield from self.read(session, tier, msg_id)
            if source is not None:
                batch[:0] = yield from _analyse(source, tier)

        if unread not in history.unread:
            return  # Another scan was faster.
        history.index.add([passage for passage, _ in batch], b"".join(words for _, words in batch))
        if first_id > history.checked_id:
            history.known_removals += unread.stop - first_id - message_count
        history.unread[history.unread.index(unread)] = range(unread.start, first_id)
        dropped_id = history.index.remove_oldest(CONTEXT_INDEX_BYTES_MAX)
        history.dropped_id = max(history.dropped_id, dropped_id)
        rests = (range(max(ids.start, history.dropped_id + 1), ids.stop) for ids in history.unread)
        history.unread = [ids for ids in rests if ids]

    def _forget_removed(self, session: Mailbox, history: History) -> Scan:
        """Remove the messages from the index that the session has no longer.

        A mailbox counts its ids and its messages, and the difference grows with each removal of any
        kind. So no way of deleting needs to know about the index, and the keys of the session are
        listed only after a removal that the history has not seen.

        The hashes of a deleted message linger until the next request, and its vector until the row
        is reused.
        """
        history.index.remove_expired(self._clock.wall_ms())
        removals = session.last_id - session.messages - len(session.staged.deletions)
        if removals == history.known_removals:
            return

        last_id = history.last_id
        if len(history.index):
            ids = range(history.index.first_id, last_id + 1)
            stored_ids = yield from _stored_ids(session, ids)
            history.index.remove_missing(stored_ids, ids)
        history.known_removals, history.checked_id = removals, last_id
        has_capacity_again = history.index.keyword_bytes < CONTEXT_INDEX_BYTES_MAX // 2
        if history.dropped_id and has_capacity_again:
            history.unread.insert(0, range(1, history.dropped_id + 1))
            history.dropped_id = 0


def _analyse(source: Source, tier: int) -> Steps[_Analysed]:
    """Split a message into passages, and find their words."""
    from broker_node.registry.relevance import words_of  # noqa: PLC0415  see `when_loaded`

    analysed: _Analysed = []
    overhead_bytes = source.overhead_bytes()
    for start, end in split(source.text):
        text = source.text[start:end].decode()
        words = words_of(text)
        passage = Passage(
            msg_id=source.msg_id,
            tier=tier,
            expires_ms=source.expires_ms,
            start=start,
            end=end,
            text_bytes=source.text_bytes(text),
            overhead_bytes=overhead_bytes,
            is_by_agent=source.role is Role.AGENT,
            digest=hash((source.role, text.strip())),
            word_count=len(words),
        )
        analysed.append((passage, words.tobytes()))
        yield _ROWS_PER_TEXT
    return analysed


def _newest_messages(session: Mailbox, ids: range) -> Steps[tuple[int, list[tuple[int, int]]]]:
    """Return an id, and id and tier of all messages from it to the end of `ids`, newest first.

    The store lists keys only forwards. So this tries ranges from the end, and longer ones while
    they are empty, until one has a batch of messages or fewer.
    """
    stop, length = ids.stop, _BATCH
    while True:
        tried = range(max(stop - length, ids.start), stop)
        keys = [key for tier in range(TIERS) for key in _keys(session, tier, tried, _BATCH + 1)]
        yield 1 + len(keys) // _KEYS_PER_ROW
        if len(keys) > _BATCH:
            length //= 2
        elif keys or tried.start == ids.start:
            return tried.start, sorted(((_id_in(key), key[8]) for key in keys), reverse=True)
        else:
            stop, length = tried.start, 2 * length


def _stored_ids(session: Mailbox, ids: range) -> Steps[array[int]]:
    """Return those of the ids that have a message."""
    stored = array("q")
    for tier in range(TIERS):
        rest = ids
        while keys := _keys(session, tier, rest, _BATCH):
            stored.extend(map(_id_in, keys))
            rest = range(stored[-1] + 1, ids.stop)
            yield 1 + len(keys) // _KEYS_PER_ROW
    return stored


def _keys(session: Mailbox, tier: int, ids: range, limit: int) -> list[bytes]:
    if not (ids and session.counts[tier]):
        return []
    start, stop = tier_range(session.id, tier, ids.start - 1, ids.stop - 1)
    return session.store.keys(Table.MESSAGE, start, stop, limit)


def _id_in(key: bytes) -> int:
    return int.from_bytes(key[-8:])

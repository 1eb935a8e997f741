"""What a broker remembers of sessions to rank their messages, and its requests to the embedding model.

It remembers no text, and nothing here decides whether a message exists: context.py reads the store for each request.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.registry.background import Background
from broker_node.registry.jobs import TextsJob, TextVectors
from mq9.limits import (
    CONTEXT_EMBEDDING_S,
    CONTEXT_EMBEDDINGS_MAX,
    CONTEXT_MEMORY_BYTES,
    CONTEXT_WAITING_BYTES_MAX,
)
from mq9.shares import Shares

_ENTRY_BYTES: Final = 320  # the objects of an entry, without words and vector
_HISTORY_BYTES: Final = 1024

HistoryKey = tuple[range | None, int]  # the shard, and the id of the mailbox
OnVectors = Callable[[TextVectors | None], None]


@dataclass(slots=True, eq=False)
class Entry:
    """One message of a session."""

    msg_id: int
    tier: int
    size_bytes: int = 0  # of its excerpt; 0: it has no text
    expires_ms: int = 0  # 0: never
    words: bytes = b""  # see broker_node/registry/relevance.py
    vector: bytes = b""  # empty: it is not embedded yet


@dataclass(slots=True, eq=False)
class History:
    """The newest messages of one session."""

    account: str  # that has requested the first context
    entries: dict[int, Entry] = field(default_factory=dict)  # by id
    space: str = ""  # of the vectors
    is_catching_up: bool = False  # older messages get their vectors in the background
    counted_bytes: int = 0

    def set_vectors(self, msg_ids: list[int], vectors: TextVectors) -> None:
        """Vectors of different models are not comparable, so a new model removes all others."""
        if vectors.space != self.space:
            self.space = vectors.space
            for entry in self.entries.values():
                entry.vector = b""
        for msg_id, vector in zip(msg_ids, vectors.texts, strict=True):
            if msg_id in self.entries:
                self.entries[msg_id].vector = vector


@holds(for_requests="waiting _with_query _without_query", for_partitions="memory")
class Histories:
    """All partitions of a broker share it."""

    def __init__(self, background: Background, hooks: LoopHooks) -> None:
        self.memory = Shares(CONTEXT_MEMORY_BYTES)
        self.waiting = Shares(CONTEXT_WAITING_BYTES_MAX)  # see session_turns.py
        # jobs for the model that a request waits for
        self._with_query = Shares(CONTEXT_EMBEDDINGS_MAX)
        self._without_query = Shares(CONTEXT_EMBEDDINGS_MAX)  # and those in the background
        self._background = background
        self._hooks = hooks
        self._histories: dict[HistoryKey, History] = {}
        # by account, the least recently used first
        self._order: dict[str, OrderedDict[HistoryKey, None]] = {}

    @property
    def is_embedding(self) -> bool:
        """Whether the model has work."""
        return bool(self._with_query.used or self._without_query.used)

    def find(self, key: HistoryKey) -> History | None:
        """The history of a session, if it is in memory."""
        return self._histories.get(key)

    def use(self, key: HistoryKey, account: str) -> History:
        """The history of a session, which is empty if it is not in memory. Call `count` after changes."""
        history = self._histories.setdefault(key, History(account))
        order = self._order.setdefault(history.account, OrderedDict())
        order[key] = None
        order.move_to_end(key)
        return history

    def count(self, key: HistoryKey) -> None:
        """A history has changed. If the memory is full, the account that uses most of it loses its oldest histories."""
        history = self._histories.get(key)
        if history is None:
            return
        size = _HISTORY_BYTES + sum(
            [_ENTRY_BYTES + len(each.words) + len(each.vector) for each in history.entries.values()]
        )
        self.memory.add(history.account, size - history.counted_bytes)
        history.counted_bytes = size
        while self.memory.used > self.memory.limit:
            self.drop(next(iter(self._order[max(self._order, key=self.memory.of)])))

    def drop(self, key: HistoryKey) -> None:
        """Forget a session."""
        history = self._histories.pop(key, None)
        if history is not None:
            self.memory.add(history.account, -history.counted_bytes)
            del self._order[history.account][key]
            if not self._order[history.account]:
                del self._order[history.account]

    def drop_shard(self, shard: range | None) -> None:
        """Another broker may change the sessions of this shard."""
        for key in [key for key in self._histories if key[0] == shard]:
            self.drop(key)

    def embed(
        self, key: HistoryKey, account: str, query: str, texts: dict[int, str], done: OnVectors
    ) -> None:
        """Add the vectors of these messages to the history, and embed the query unless it is empty.

        `done` gets None if no model works or too many requests wait. With a query, also if the model takes too long.
        """
        jobs = self._with_query if query else self._without_query
        if not jobs.has_room(account):
            done(None)
            return
        waiting, msg_ids = [done], list(texts)

        def reply(vectors: TextVectors | None = None) -> None:
            if waiting:
                waiting.pop()(vectors)

        def on_embedded(vectors: TextVectors | None) -> None:
            jobs.add(account, -1)
            if timer is not None:
                timer.cancel()
            history = self._histories.get(key)
            if history is not None and vectors is not None:
                history.set_vectors(msg_ids, vectors)
                self.count(key)
            reply(vectors)

        timer = self._hooks.call_later(CONTEXT_EMBEDDING_S, reply) if query else None
        jobs.add(account)
        # The work in the background takes turns like one more user, so a request waits for at most one such job.
        self._background.texts.submit(
            TextsJob(query, list(texts.values()), on_embedded), account if query else "\0"
        )

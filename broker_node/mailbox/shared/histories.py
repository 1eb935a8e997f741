"""What a broker remembers of sessions to rank their messages, and its embedding requests.

It remembers no text: a context quotes only what context.py has just read from the store.

Each session has an index in memory with positions, word hashes and 8-bit vectors, which is rebuilt
after a restart or failover. It is a few arrays that each request scans: at its limit this takes
milliseconds, and needs no search structure to maintain.

The model has its own thread, so it does not delay discovery, and a request waits at most a second
for it.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.registry.background import RegistryThreads, limit_numpy_threads
from broker_node.registry.jobs import TextsJob, TextVectors
from mq9.common.base.shares import Shares
from mq9.common.config.limits import (
    CONTEXT_EMBEDDING_S,
    CONTEXT_EMBEDDINGS_MAX,
    CONTEXT_MEMORY_BYTES,
    CONTEXT_WAITING_BYTES_MAX,
)

if TYPE_CHECKING:
    from broker_node.registry.passage_index import PassageIndex

_HISTORY_BYTES: Final = 2048  # the objects of a history, without the content of its index

HistoryKey = tuple[range | None, int]  # the shard, and the id of the mailbox
OnVectors = Callable[[TextVectors | None], None]


def _new_index() -> PassageIndex:
    limit_numpy_threads()
    from broker_node.registry.passage_index import PassageIndex  # noqa: PLC0415  see `when_loaded`

    return PassageIndex()


@dataclass(slots=True, eq=False)
class History:
    """The index of one session, and how far indexer.py has read the session.

    Invariant: each id up to `last_id` is read, or is in `unread`, or is at most `dropped_id`.
    """

    account: str  # that has requested the first context
    index: PassageIndex = field(default_factory=_new_index)
    last_id: int = 0
    unread: list[range] = field(default_factory=list)  # ids, the oldest first
    dropped_id: int = 0  # messages up to this id do not fit into the index
    known_removals: int = 0  # the number of ids that are known to have no message
    checked_id: int = 0  # `known_removals` includes the unread ids up to this one
    is_catching_up: bool = False  # older messages are read or embedded in the background
    counted_bytes: int = 0


@holds(for_requests="waiting _with_query _without_query", for_partitions="memory")
class Histories:
    """The session histories in memory, which all partitions of a broker share."""

    def __init__(self, background: RegistryThreads, hooks: LoopHooks) -> None:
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
        self._is_loaded = False

    @property
    def is_embedding(self) -> bool:
        """Whether the model has work."""
        return bool(self._with_query.used or self._without_query.used)

    def when_loaded(self, then: Callable[[], None]) -> None:
        """Call `then` when an index can be created without delaying other clients.

        An index needs numpy and tantivy, which take 0.1 s and 40 MB. So a broker imports them only
        for its first context, and on another thread.
        """
        if self._is_loaded or not self._background.imports_on_thread:
            then()
            return

        def on_loaded(_: TextVectors | None) -> None:
            self._is_loaded = True
            then()

        self._background.texts.submit(TextsJob("", [], on_loaded))

    def find(self, key: HistoryKey) -> History | None:
        """The history of a session, if it is in memory."""
        return self._histories.get(key)

    def use(self, key: HistoryKey, account: str) -> History:
        """Return the history of a session, or a new one. Call `count` after changes."""
        history = self._histories.get(key)
        if history is None:
            history = self._histories[key] = History(account)
        order = self._order.setdefault(history.account, OrderedDict())
        order[key] = None
        order.move_to_end(key)
        return history

    def count(self, key: HistoryKey) -> None:
        """Count the memory of a history that has changed.

        If the memory is full, the account that uses most of it loses its oldest histories.
        """
        history = self._histories.get(key)
        if history is None:
            return
        size = _HISTORY_BYTES + history.index.size_bytes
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
        """Drop the histories of a shard, because another broker may change its sessions."""
        for key in [key for key in self._histories if key[0] == shard]:
            self.drop(key)

    def embed(
        self, key: HistoryKey, account: str, query: str, texts: dict[int, str], done: OnVectors
    ) -> None:
        """Embed passages, given by their digests, for the history, and the query if there is one.

        `done` gets None if no model works or too many requests wait. With a query, also if the
        model takes too long.
        """
        jobs = self._with_query if query else self._without_query
        if not jobs.has_capacity(account):
            done(None)
            return
        waiting, digests = [done], list(texts)

        def reply(vectors: TextVectors | None = None) -> None:
            if waiting:
                waiting.pop()(vectors)

        def on_embedded(vectors: TextVectors | None) -> None:
            jobs.add(account, -1)
            if timer is not None:
                timer.cancel()
            history = self._histories.get(key)
            if history is not None and vectors is not None:
                history.index.set_vectors(digests, vectors)
                self.count(key)
            reply(vectors)

        timer = self._hooks.call_later(CONTEXT_EMBEDDING_S, reply) if query else None
        jobs.add(account)
        # The work in the background is scheduled like one more user, so a request waits for at most
        # one such job.
        self._background.texts.submit(
            TextsJob(query, list(texts.values()), on_embedded), account if query else "\0"
        )

"""The jobs that the event loop gives to the registry's threads, and their results.

This module is cheap to import, because it does not import numpy or tantivy.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tantivy import Searcher

    from broker_node.registry.fit.query import Evidence
    from broker_node.registry.vector_records import VectorRecord


@dataclass(slots=True)
class IndexJob:
    """Make one revision of an agent searchable under the document number `doc`.

    `body` is the registered JSON object.

    If `upsert` is True, the store may contain vectors of the previous texts. `done` receives the
    vectors to store, or None if the texts are not embedded yet.
    """

    doc: int
    key: bytes
    name: str
    body: bytes
    upsert: bool
    done: Callable[[VectorRecord | None], None]
    tenant_prefix: str = ""


@dataclass(slots=True)
class RemoveJob:
    """Remove documents from the indexes."""

    docs: list[int]


@dataclass(slots=True)
class LoadJob:
    """Make stored agents searchable, after a start or a change of leader."""

    # by document number: the AGENT key, and the checksum of the card
    stored: dict[int, tuple[bytes, int]]


Job = IndexJob | RemoveJob | LoadJob


class LoadTracker:
    """Whether all stored agents are searchable.

    The event loop starts loads, and the indexing thread finishes them.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._unfinished = 0

    @property
    def is_complete(self) -> bool:
        """Whether no load is in progress."""
        return not self._unfinished

    def start(self) -> None:
        """Count one more load."""
        with self._changed:
            self._unfinished += 1

    def finish(self, loads: int) -> None:
        """Mark this number of loads as finished."""
        with self._changed:
            self._unfinished -= loads
            self._changed.notify_all()

    def wait(self, timeout_s: float) -> bool:
        """Block until no load is in progress. Returns False after `timeout_s`."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._unfinished, timeout_s)


@dataclass(frozen=True, slots=True)
class Frequencies:
    """The number of documents, and for each field and query term the number of documents that
    contain it.

    BM25 needs both.
    """

    documents: int
    with_term: tuple[int, ...]
    # the number of terms in each field; only counted for a client that does not see all agents
    lengths: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class QueryVectors:
    """The vectors of a query and of its clauses.

    `data` contains them one after the other in half precision.
    """

    space: str
    data: bytes


@dataclass(slots=True)
class SearchQuery:
    """A query for the search engine, which returns the best `depth` documents.

    If `only` is set, the engine ranks only these documents.

    In a cluster every broker ranks its own agents. `frequencies` then counts the terms over all
    brokers, and `vectors` comes from the broker that received the query.
    """

    text: str
    mode: str  # keyword, semantic or hybrid
    depth: int
    only: list[int] | None = None
    frequencies: Frequencies | None = None
    vectors: QueryVectors | None = None
    min_score: float | None = None  # None: the default of the mode
    explain: bool = False  # keep the vectors of the query for `SearchEngine.explain`
    # the result is as if the engine had only these documents; they include `only`
    visible: list[int] | None = None
    snapshot: Searcher | None = None  # of the keyword index; None: its newest state


@dataclass(slots=True)
class SearchResult:
    """Documents and their scores, best first."""

    docs: list[int] = field(default_factory=list)
    scores: list[float] = field(default_factory=list)
    complete: bool = True  # no further documents match
    mode: str = "keyword"  # the mode that was used; it differs from the query if no model works
    matches: int = 0  # number of all matching documents, as far as known
    loading: bool = False  # some stored agents were not searchable yet


@dataclass(slots=True)
class SearchJob:
    """Execute a query. `done` receives None if that was not possible."""

    query: SearchQuery
    done: Callable[[SearchResult | None], None]


@dataclass(slots=True)
class FitSearch:
    """A request to score about `depth` documents that are nearest to a description.

    `SearchQuery` describes `only` and `vectors`.
    """

    text: str
    depth: int
    mode: str  # semantic or keyword
    only: list[int] | None = None
    vectors: QueryVectors | None = None


@dataclass(slots=True)
class FitResult:
    """The scores by document, or the obstacle that prevents a reliable result at the moment."""

    found: dict[int, Evidence] = field(default_factory=dict)  # best first
    mode: str = ""
    is_complete: bool = True  # a deeper search would find no more
    # documents that the indexing thread was adding or removing
    missing: set[int] = field(default_factory=set)
    unread: set[int] = field(default_factory=set)  # those of them whose cards are not in the store
    vectors: QueryVectors | None = None
    obstacle: str = ""
    is_downloading: bool = False  # words stand in for a model that is on its way
    is_unreadable: bool = False  # the model cannot read the language of the request


@dataclass(slots=True)
class FitJob:
    """Execute a FitSearch. `done` receives None if that was not possible."""

    search: FitSearch
    done: Callable[[FitResult | None], None]


@dataclass(slots=True)
class WeighJob:
    """Count the terms of a query in some documents.

    `done` receives None if that was not possible.
    """

    text: str
    visible: list[int]
    done: Callable[[Frequencies | None], None]


@dataclass(slots=True)
class EmbedJob:
    """Embed the text of a query. `done` receives None if no model works at the moment."""

    text: str
    done: Callable[[QueryVectors | None], None]


RankJob = SearchJob | FitJob | EmbedJob | WeighJob


@dataclass(frozen=True, slots=True)
class TextVectors:
    """The result of a `TextsJob`. Each vector has half precision."""

    space: str
    query: bytes  # empty if the job has no query
    texts: list[bytes]


@dataclass(slots=True)
class TextsJob:
    """Embed passages of a session, and a new message as the query unless it is empty.

    `done` receives None if no model works. A job without any text only imports the libraries.
    """

    query: str
    texts: list[str]
    done: Callable[[TextVectors | None], None]

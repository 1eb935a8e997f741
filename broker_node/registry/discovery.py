"""Execution of DISCOVER: filters, ranking, pages, and loading the agents of a page.

The search engine ranks document numbers. This module maps them to agents, and drops the agents that
do not exist any more or do not pass the filters at that moment. It replies to keyword queries and
lists immediately. Queries that need the embedding model, or that see only a part of the agents, run
on the ranking thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from broker_node.registry.agents import Agent, AgentTable
from broker_node.registry.background import RegistryThreads
from broker_node.registry.flatten import flatten
from broker_node.registry.jobs import (
    Frequencies,
    QueryVectors,
    SearchJob,
    SearchQuery,
    SearchResult,
)
from broker_node.registry.paging import KEPT_DEPTH, Ranking, RankingCache
from broker_node.registry.replies import AgentView, discover_reply
from broker_node.registry.requests import DiscoverParams
from broker_node.registry.rows import read_registration, read_report, read_version
from broker_node.storage.interface import Store
from mq9.common.base.clock import Clock
from mq9.common.base.shares import share_of_one
from mq9.errors import Mq9Error, error

# searches that wait for the ranking thread; the broker rejects further ones
SEARCHES_WAITING_MAX: Final = 1000
# hits beyond page 1 that replace dropped ones; most clients never request page 2
FIRST_PAGE_SPARE: Final = 32
EXPLAINED_MAX: Final = 50  # agents of a page; each takes about 0.1 ms on the event loop
DEPTH_FACTOR: Final = 8  # if too few hits remain, the next search is this much deeper

OnReply = Callable[[Mq9Error | None, bytes], None]
OnRanked = Callable[[Ranking[Agent]], None]
OnFailure = Callable[[Mq9Error], None]


@dataclass(frozen=True, slots=True)
class RankRequest:
    """Rank agents until at least `needed` of them pass the filters.

    `depth` is the limit of the first search. In a cluster, another broker sends the request.
    `newest` excludes agents with a higher `order` (0: none); see SearchQuery for `frequencies` and
    `vectors`.
    """

    params: DiscoverParams
    needed: int
    depth: int
    newest: int = 0
    frequencies: Frequencies | None = None
    vectors: QueryVectors | None = None
    user: str = ""  # whose searches take turns with those of others


class Discovery:
    """Executes DISCOVER. It reads the table and the store, and changes neither."""

    def __init__(
        self, table: AgentTable, store: Store, clock: Clock, background: RegistryThreads
    ) -> None:
        self._table = table
        self._store = store
        self._clock = clock
        self._background = background
        self._rankings: RankingCache[Agent] = RankingCache()

    def discover(
        self, params: DiscoverParams, connection_id: int, done: OnReply, user: str = ""
    ) -> None:
        """Call `done(None, reply)`, either immediately or after the ranking."""
        earlier = (
            self._rankings.find(connection_id, params, self._clock.wall_ms())
            if params.page
            else None
        )
        if earlier is not None and earlier.covers(params):
            done(None, self._reply(params, earlier))
            return

        def on_ranked(ranking: Ranking[Agent]) -> None:
            whole = ranking if earlier is None else earlier.extend(ranking)
            self._rankings.keep(connection_id, params, whole)
            done(None, self._reply(params, whole))

        # `extend` drops the agents that are newer than the earlier ranking, so the search must
        # return that many more.
        needed = params.depth
        if earlier is not None:
            needed += self._table.count_newer(earlier.newest)
        expects_more_pages = params.page > 0 or params.mode == "list"
        depth = max(needed, KEPT_DEPTH) if expects_more_pages else needed + FIRST_PAGE_SPARE
        self.rank(
            RankRequest(params, needed, depth, user=user),
            on_ranked,
            lambda failure: done(failure, b""),
        )

    def rank(self, request: RankRequest, on_ranked: OnRanked, on_failure: OnFailure) -> None:
        """Rank the agents that pass the filters.

        Calls one of the callbacks, either immediately or after the search.
        """
        visible = self._table.visible(request.params.visibility)
        if request.params.mode == "list":
            on_ranked(self._list(request.params, request.depth, visible))
        elif not len(self._table if visible is None else visible):
            on_ranked(self._ranking([], request.params.mode, 0, complete=True))
        else:
            self._search(request, visible, on_ranked, on_failure)

    def _list(
        self, params: DiscoverParams, depth: int, visible: dict[str, int] | None
    ) -> Ranking[Agent]:
        matching = self._table.matching(params, self._clock.wall_ms(), visible)
        hits = [(agent, 0.0) for agent in islice(matching, depth)]
        more = (
            sum(1 for _ in matching)
            if params.has_filter
            else self._table.available_among(visible) - len(hits)
        )
        return self._ranking(hits, "list", len(hits) + max(0, more), complete=len(hits) < depth)

    def _search(
        self,
        request: RankRequest,
        visible: dict[str, int] | None,
        on_ranked: OnRanked,
        on_failure: OnFailure,
    ) -> None:
        params, only = request.params, None
        # Unavailable agents are normally dropped from the hits. If they are the majority, that
        # would drop too many, so the engine gets the list of candidates as for a filter.
        population = len(self._table if visible is None else visible)
        if params.has_filter or 2 * self._table.available_among(visible) < population:
            only = self._table.matching_docs(params, self._clock.wall_ms(), visible)
        query = SearchQuery(
            text=params.query,
            mode=params.mode,
            depth=request.depth,
            only=only,
            frequencies=request.frequencies,
            vectors=request.vectors,
            min_score=params.min_score,
            explain=params.explain,
        )
        query.visible = None if visible is None else list(visible.values())
        self._submit(query, request, on_ranked, on_failure)

    def _on_result(
        self,
        query: SearchQuery,
        request: RankRequest,
        on_ranked: OnRanked,
        on_failure: OnFailure,
        result: SearchResult | None,
    ) -> None:
        if result is None:
            on_failure(
                error("UNAVAILABLE", reason="the registry is closing or could not rank the agents")
            )
            return
        hits = list(self._hits(result, request.params))
        if len(hits) < request.needed and not result.complete and query.depth <= len(result.docs):
            # Too many of the best agents are gone or do not pass the filters.
            query.depth *= DEPTH_FACTOR
            self._submit(query, request, on_ranked, on_failure)
            return
        total = (
            len(hits)
            if result.complete
            else min(result.matches, self._count(query, request.params))
        )
        on_ranked(
            self._ranking(
                hits, result.mode, total, complete=result.complete, partial=result.loading
            )
        )

    def _count(self, query: SearchQuery, params: DiscoverParams) -> int:
        """Return the number of agents that pass the filters."""
        if query.only is not None:
            return len(query.only)
        return self._table.available_among(self._table.visible(params.visibility))

    def _submit(
        self, query: SearchQuery, request: RankRequest, on_ranked: OnRanked, on_failure: OnFailure
    ) -> None:
        on_result = partial(self._on_result, query, request, on_ranked, on_failure)
        if query.mode == "keyword" and query.visible is None and self._background.is_ready:
            on_result(self._background.search_keywords(query))
        elif (failure := self.overload(request.user)) is not None:
            on_failure(failure)
        else:
            self._background.searches.submit(SearchJob(query, on_result), request.user)

    def overload(self, user: str) -> Mq9Error | None:
        """Return the error for another search of this user, if too many wait."""
        searches = self._background.searches
        waiting = searches.waiting(user)
        if waiting < share_of_one(SEARCHES_WAITING_MAX, len(searches) - waiting):
            return None
        return error("LIMIT_EXCEEDED", reason=f"{SEARCHES_WAITING_MAX} queries are waiting")

    def _hits(self, result: SearchResult, params: DiscoverParams) -> Iterator[tuple[Agent, float]]:
        """Yield the agents of the documents that are current and pass the filters."""
        now_ms = self._clock.wall_ms()
        for doc, score in zip(result.docs, result.scores, strict=True):
            agent = self._table.by_doc.get(doc)
            if agent is not None and self._table.matches(agent, params, now_ms):
                yield agent, score

    def _ranking(
        self,
        hits: list[tuple[Agent, float]],
        mode: str,
        total: int,
        *,
        complete: bool,
        partial: bool = False,
    ) -> Ranking[Agent]:
        return Ranking(
            hits=hits,
            complete=complete,
            total=total,
            mode=mode,
            made_ms=self._clock.wall_ms(),
            newest=self._table.newest_order,
            partial=partial,
        )

    def _reply(self, params: DiscoverParams, ranking: Ranking[Agent]) -> bytes:
        now_ms = self._clock.wall_ms()
        hits = [hit for hit in ranking.page(params) if self._table.matches(hit[0], params, now_ms)]
        views = [
            view for agent, score in hits if (view := self.view(agent, score, params)) is not None
        ]
        for view in views[:EXPLAINED_MAX]:
            self.explain(view, params)
        return discover_reply(
            views,
            now_ms,
            total=ranking.total,
            page=params.page + 1,
            limit=params.limit,
            mode=ranking.mode,
        )

    def explain(self, view: AgentView, params: DiscoverParams) -> None:
        """Add to an agent why it matches, if the client requested this."""
        engine = self._background.engine
        if params.explain and params.query and engine is not None:
            card = flatten(
                view.agent.name,
                msgspec.json.decode(view.registration.body),
                view.registration.tenant_prefix,
            )
            view.match = engine.explain(params.query, view.agent.doc, card)

    def view(self, agent: Agent, score: float, params: DiscoverParams) -> AgentView | None:
        """Load the registration of an agent.

        None if it is gone or damaged, or if the agent never had the requested version.
        """
        key, version = agent.key, params.version
        registration = (
            read_version(self._store, key, version)
            if version
            else read_registration(self._store, key)
        )
        if registration is None:
            return None
        signer = (
            self._table.signer_of(registration.signing_keys) if registration.signing_keys else ""
        )
        if params.verified and not signer:  # an earlier version
            return None
        report = read_report(self._store, key)
        return AgentView(
            agent,
            registration,
            report,
            score,
            params.visibility,
            signer,
            shift_ms=self._clock.shift_ms,
        )

"""Execution of DISCOVER: filters, ranking, pages, and loading the agents of a page.

The search engine ranks document numbers. This module maps them to agents, and drops the agents that
do not exist any more or do not pass the filters at that moment. All of this runs in steps
(scans.py), and only a small registry is searched on the event loop.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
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
from broker_node.registry.replies import REPLY_BYTES_MAX, AgentView, discover_reply, encode_item
from broker_node.registry.requests import DiscoverParams
from broker_node.registry.rows import read_registration, read_report, read_version
from broker_node.registry.scans import RegistryScans, Steps, chunks
from broker_node.registry.table_changes import ChangeReader
from broker_node.storage.interface import Store
from mq9.common.base.clock import Clock
from mq9.common.base.shares import share_of_one
from mq9.errors import Mq9Error, error

# searches that wait for the ranking thread; the broker rejects further ones
SEARCHES_WAITING_MAX: Final = 1000
# hits beyond page 1 that replace dropped ones; most clients never request page 2
FIRST_PAGE_SPARE: Final = 32
EXPLAINED_MAX: Final = 50  # agents of a page
DEPTH_FACTOR: Final = 8  # if too few hits remain, the next search is this much deeper
# Up to so many agents, a keyword search is quicker on the event loop than a change of the thread.
SEARCHED_ON_LOOP_MAX: Final = 256
_HIT_COST: Final = 2  # of checking one hit; see scans.py
_EXPLANATION_COST: Final = 20  # as a multiple of the cost of showing the agent

OnReply = Callable[[Mq9Error | None, bytes], None]
OnRanked = Callable[[Ranking[Agent]], Steps[None]]  # its steps continue the scan of the ranking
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
    user: str = ""  # whose searches alternate with those of others


@dataclass(slots=True)
class _Search:
    """A ranking that needs the engine."""

    request: RankRequest
    on_ranked: OnRanked
    on_failure: OnFailure
    depth: int


class Discovery:
    """Executes DISCOVER. It reads the table and the store, and changes neither."""

    def __init__(
        self,
        table: AgentTable,
        store: Store,
        clock: Clock,
        background: RegistryThreads,
        scans: RegistryScans,
    ) -> None:
        self._table = table
        self._store = store
        self._clock = clock
        self._background = background
        self._scans = scans
        self._rankings: RankingCache[Agent] = RankingCache()

    def discover(
        self, params: DiscoverParams, connection_id: int, done: OnReply, user: str = ""
    ) -> Steps[None]:
        """Call `done(None, reply)`, either in these steps or after a search on another thread."""
        earlier = (
            self._rankings.find(connection_id, params, self._clock.wall_ms())
            if params.page
            else None
        )
        if earlier is not None and earlier.covers(params):
            done(None, (yield from self._reply(params, earlier, is_new=False)))
            return

        def on_ranked(ranking: Ranking[Agent]) -> Steps[None]:
            whole = ranking if earlier is None else (yield from earlier.extend(ranking))
            self._rankings.keep(connection_id, params, whole)
            done(None, (yield from self._reply(params, whole, is_new=earlier is None)))

        # `extend` drops the agents that are newer than the earlier ranking, so the search must
        # return that many more.
        needed = params.depth
        if earlier is not None:
            needed += yield from self._table.count_newer(earlier.newest)
        expects_more_pages = params.page > 0 or params.mode == "list"
        depth = max(needed, KEPT_DEPTH) if expects_more_pages else needed + FIRST_PAGE_SPARE
        yield from self.rank(
            RankRequest(params, needed, depth, user=user),
            on_ranked,
            lambda failure: done(failure, b""),
        )

    def rank(self, request: RankRequest, on_ranked: OnRanked, on_failure: OnFailure) -> Steps[None]:
        """Rank the agents that pass the filters.

        Calls one of the callbacks, either in these steps or after a search on another thread.
        """
        if request.params.mode == "list":
            yield from on_ranked((yield from self._list(request.params, request.depth)))
        else:
            yield from self._search(_Search(request, on_ranked, on_failure, request.depth))

    def _list(self, params: DiscoverParams, depth: int) -> Steps[Ranking[Agent]]:
        now_ms, newest = self._clock.wall_ms(), self._table.newest_order
        agents, total = yield from self._table.listing(params, now_ms, depth)
        return Ranking(
            hits=[(agent, 0.0) for agent in agents],
            complete=len(agents) < depth,
            total=total,
            mode="list",
            made_ms=now_ms,
            newest=newest,
        )

    def _search(self, search: _Search) -> Steps[None]:
        request, params, table = search.request, search.request.params, self._table
        visible = yield from table.visible(params.visibility)
        population = len(table if visible is None else visible)
        if not population:
            yield from search.on_ranked(self._ranking([], params.mode, 0, complete=True))
            return
        # Unavailable agents are normally dropped from the hits. If they are the majority, that
        # would drop too many, so the engine gets the list of candidates as for a filter.
        only = None
        if params.has_filter or 2 * table.available_among(visible) < population:
            only = yield from table.matching_docs(params, self._clock.wall_ms(), visible)
            visible = yield from table.visible(params.visibility)  # It may have changed meanwhile.
        query = SearchQuery(
            text=params.query,
            mode=params.mode,
            depth=search.depth,
            only=only,
            frequencies=request.frequencies,
            vectors=request.vectors,
            min_score=params.min_score,
            explain=params.explain,
            visible=None if visible is None else list(visible.values()),
        )
        take = partial(self._take_result, search, query, table.changes.reader())
        is_by_index = query.mode == "keyword" and visible is None and self._background.is_ready
        has_few_agents = len(table) <= SEARCHED_ON_LOOP_MAX
        # If very many searches wait for the thread, this one makes its client wait instead.
        if is_by_index and (has_few_agents or len(self._background.words) >= SEARCHES_WAITING_MAX):
            yield from take(self._background.search_keywords(query))
            return

        job = SearchJob(
            query, lambda result: self._scans.run(request.user, take(result), search.on_failure)
        )
        if is_by_index:
            self._background.submit_keywords(job, request.user)
        elif (failure := self.overload(request.user)) is not None:
            search.on_failure(failure)
        else:
            self._background.searches.submit(job, request.user)

    def _take_result(
        self,
        search: _Search,
        query: SearchQuery,
        changes: ChangeReader[Agent],
        result: SearchResult | None,
    ) -> Steps[None]:
        if result is None:
            search.on_failure(
                error("UNAVAILABLE", reason="the registry is closing or could not rank the agents")
            )
            return
        params = search.request.params
        hits = yield from self._hits(result, params, changes)
        is_short = len(hits) < search.request.needed
        if is_short and not result.complete and query.depth <= len(result.docs):
            # Too many of the best agents are gone or do not pass the filters.
            search.depth *= DEPTH_FACTOR
            yield from self._search(search)
            return
        total = len(hits)
        if not result.complete:
            total = min(result.matches, (yield from self._count(query, params)))
        yield from search.on_ranked(
            self._ranking(
                hits, result.mode, total, complete=result.complete, partial=result.loading
            )
        )

    def _count(self, query: SearchQuery, params: DiscoverParams) -> Steps[int]:
        """Return the number of agents that pass the filters."""
        if query.only is not None:
            return len(query.only)
        return self._table.available_among((yield from self._table.visible(params.visibility)))

    def overload(self, user: str) -> Mq9Error | None:
        """Return the error for another search of this user, if too many wait."""
        searches = self._background.searches
        waiting = searches.waiting(user)
        if waiting < share_of_one(SEARCHES_WAITING_MAX, len(searches) - waiting):
            return None
        return error("LIMIT_EXCEEDED", reason=f"{SEARCHES_WAITING_MAX} queries are waiting")

    def _hits(
        self, result: SearchResult, params: DiscoverParams, changes: ChangeReader[Agent]
    ) -> Steps[list[tuple[Agent, float]]]:
        """Return the agents of the documents that pass the filters.

        A card that was replaced during the search still counts, because the engine may not have
        seen the new one. If it has seen both, the agent gets the better score.
        """
        table, now_ms = self._table, self._clock.wall_ms()
        replaced: dict[int, Agent] = {}
        hits: dict[Agent, tuple[Agent, float]] = {}

        def note(agent: Agent, earlier_doc: int) -> None:
            replaced[earlier_doc] = agent

        for docs, scores in zip(chunks(result.docs), chunks(result.scores), strict=True):
            yield from changes.catch_up(note)
            for doc, score in zip(docs, scores, strict=True):
                agent = table.by_doc.get(doc) or replaced.get(doc)
                if agent is not None and table.matches(agent, params, now_ms):
                    hits.setdefault(agent, (agent, score))
            yield _HIT_COST * len(docs)
        return list(hits.values())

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

    def _reply(
        self, params: DiscoverParams, ranking: Ranking[Agent], *, is_new: bool
    ) -> Steps[bytes]:
        """Encode a page. `is_new` says that this request has made the ranking."""
        now_ms = self._clock.wall_ms()
        items: dict[Agent, bytes] = {}
        free_bytes = REPLY_BYTES_MAX
        page = ranking.page(params)
        for agent, score in page:
            is_match = self._table.matches(agent, params, now_ms)
            view = self.view(agent, score, params) if is_match else None
            if view is None:
                yield _HIT_COST
                continue
            cost = view.cost
            if len(items) < EXPLAINED_MAX:
                cost += self.explain(view, params)
            free_bytes -= view.body_bytes
            items[agent] = encode_item(view, now_ms, brief=free_bytes < 0)
            yield cost
        shown = [item for agent, item in items.items() if not agent.gone]
        # Agents can stop matching between the steps. If a page follows, the total stays that of the
        # ranking, because clients compute the number of pages from it.
        is_last_page = ranking.total <= params.depth
        dropped = len(page) - len(shown) if is_new and is_last_page else 0
        return discover_reply(
            shown,
            total=ranking.total - dropped,
            page=params.page + 1,
            limit=params.limit,
            mode=ranking.mode,
        )

    def explain(self, view: AgentView, params: DiscoverParams) -> int:
        """Add to an agent why it matches, if the client requested this. Return the cost."""
        engine = self._background.engine
        if not (params.explain and params.query and engine is not None):
            return 0
        card = flatten(
            view.agent.name,
            msgspec.json.decode(view.registration.body),
            view.registration.tenant_prefix,
        )
        view.match = engine.explain(params.query, view.agent.doc, card)
        return _EXPLANATION_COST * view.cost

    def view(self, agent: Agent, score: float, params: DiscoverParams) -> AgentView | None:
        """Load the registration of an agent.

        None if it is gone or corrupt, if it lacks a requested tag, or if the agent never had the
        requested version.
        """
        key, version = agent.key, params.version
        registration = (
            read_version(self._store, key, version)
            if version
            else read_registration(self._store, key)
        )
        if registration is None:
            return None
        needs_tags = bool(params.tags) and not version
        if needs_tags and not params.tags.issubset(map(str.lower, registration.tags)):
            return None  # The store has a new card, which the table gets once it is indexed.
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

"""Finds the agents of this broker that are nearest to a request, on the event loop.

The ranking thread scores documents (scorer.py). This module adds the state of their agents, and
verdicts.py decides. DISCOVER may miss an agent, but routing must not, because a worse agent would
get the request. So a search is repeated if a near card was replaced meanwhile, and repeated with
more depth if further agents may fit. If neither helps, it fails with a retryable error.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from broker_node.registry.agents import Agent
from broker_node.registry.discovery import DEPTH_FACTOR
from broker_node.registry.fit.by_discover import filters_of, fit_in_order
from broker_node.registry.fit.query import (
    SEMANTIC,
    BrokerMatches,
    Candidate,
    Evidence,
    Fit,
    FitQuery,
    Match,
    OnFit,
)
from broker_node.registry.fit.verdicts import confidence, contenders, decide, may_fit, ranked
from broker_node.registry.jobs import FitJob, FitResult, FitSearch, QueryVectors
from broker_node.registry.scans import Steps, chunks
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.registry.registry import Registry

DEPTH: Final = 24  # cards that the first search scores
REPEATS_MAX: Final = 3  # of a search during which cards are replaced
_MATCH_COST: Final = 10  # of adding the state of an agent to its evidence; see scans.py
_MATCHES_PER_STEP: Final = 64

OnShare = Callable[[Mq9Error | None, BrokerMatches], None]


def fit_here(registry: Registry, query: FitQuery, done: OnFit) -> None:
    """Answer a query on a broker that has all agents."""
    if query.min_confidence == 0:
        fit_in_order(registry.discover, query, done)
        return

    def on_share(failure: Mq9Error | None, share: BrokerMatches) -> None:
        done(failure, decide(query, share) if failure is None else Fit())

    ShareSearch(registry, query, on_share).begin()


class ShareSearch:
    """One search among this broker's agents. It fails rather than miss the best agent."""

    def __init__(
        self,
        registry: Registry,
        query: FitQuery,
        done: OnShare,
        mode: str = SEMANTIC,
        vectors: QueryVectors | None = None,
    ) -> None:
        self._registry = registry
        self._query = query
        self._done = done
        self._filters = filters_of(query)
        self._search = FitSearch(
            " ".join(query.text.split()), depth=DEPTH, mode=mode, vectors=vectors
        )
        self._repeats = 0
        self._missed: set[int] = set()  # documents for which the search was repeated

    def begin(self) -> None:
        self._run(self._submit())

    def _run(self, steps: Steps[None]) -> None:
        self._registry.search(
            self._query.user, steps, lambda failure: self._done(failure, BrokerMatches())
        )

    def _submit(self) -> Steps[None]:
        registry, query, search = self._registry, self._query, self._search
        now_ms, table = registry.expire(), registry.table
        visible = yield from table.visible(query.visibility)
        has_filter = query.name or query.prefix or query.owner or query.verified or query.tags
        if has_filter or query.unserved_imports or query.served_imports is not None:
            search.only = yield from table.matching_docs(
                self._filters,
                now_ms,
                visible,
                with_stopped=True,
                admits=lambda agent: not agent.is_imported or query.admits_import(agent.name),
            )
        elif visible is not None:
            search.only = list(visible.values())
        if not len(table if search.only is None else search.only):
            self._done(None, BrokerMatches())
        elif (failure := registry.discovery.overload(query.user)) is not None:
            self._done(failure, BrokerMatches())
        else:
            job = FitJob(search, lambda result: self._run(self._take_result(result)))
            registry.background.searches.submit(job, query.user)

    def _take_result(self, result: FitResult | None) -> Steps[None]:
        if result is None or result.obstacle:
            self._fail(
                "the registry could not rank the agents" if result is None else result.obstacle
            )
            return
        missed = self._missing(result) - self._missed
        has_unread_card = not self._registry.table.by_doc.keys().isdisjoint(result.unread)
        if missed or has_unread_card:
            self._missed |= missed
            self._repeats += 1
            if self._repeats > REPEATS_MAX:
                self._fail("the cards of the nearest agents are changing")
            else:
                yield from self._submit()
            return
        matches = yield from ranked((yield from self._matches(result)))
        equal, others = yield from may_fit(self._query, matches)
        # If many of the cards fit, or do not count, others that fit can lie behind them.
        not_counted = len(result.found) - len(matches)
        taken = len(equal) + not_counted
        if not result.is_complete and 2 * taken > self._search.depth:
            self._search.depth *= DEPTH_FACTOR
            yield from self._submit()
        elif result.is_downloading and not equal:
            # A refusal is final, and the model may find an agent that the words have missed.
            self._fail("the search model is not downloaded yet")
        else:
            found = yield from contenders(self._query, equal, others)
            if not self._query.needs_short_list:  # other brokers do not need the texts then
                found = [Match(agent, replace(evidence, texts=())) for agent, evidence in found]
            self._done(
                None, BrokerMatches(found, result.mode, result.vectors, result.is_unreadable)
            )

    def _missing(self, result: FitResult) -> set[int]:
        """Return the documents whose agents a new card may have hidden from the search."""
        best = next(iter(result.found), None)
        if best is None or best in self._registry.table.by_doc:
            return result.missing
        return {best, *result.missing}

    def _matches(self, result: FitResult) -> Steps[list[Match]]:
        """Return the found agents that count for the query, with their evidence.

        The best one is in the first step, so no new card can replace it after `_missing`.
        """
        matches: list[Match] = []
        for chunk in chunks(list(result.found), _MATCHES_PER_STEP):
            matches += self._matches_among(chunk, result)
            yield _MATCH_COST * len(chunk)
        return matches

    def _matches_among(self, docs: Sequence[int], result: FitResult) -> list[Match]:
        now_ms, table = self._registry.expire(), self._registry.table
        matches = []
        for doc in docs:
            evidence = result.found[doc]
            agent = table.by_doc.get(doc)
            if agent is None or self._query.is_referee(agent.name):
                continue
            if agent.is_retired and not self._query.with_retired:
                continue
            if not table.matches(agent, self._filters, now_ms, with_stopped=True):
                continue
            if self._query.without_gone and agent.is_gone_for_routing(now_ms):
                continue
            if agent.is_temporary and agent.left_ms(now_ms):
                continue  # It has crashed or given up, and nobody expects it back.
            matches.append(Match(self._candidate(agent, evidence, now_ms), evidence))
        return matches

    def _candidate(self, agent: Agent, evidence: Evidence, now_ms: int) -> Candidate:
        return Candidate(
            name=agent.name,
            mailbox=agent.mailbox,
            confidence=confidence(evidence.score),
            skill=evidence.skill,
            status=agent.status_at(now_ms),
            is_available=agent.is_available(now_ms),
            is_permitted=self._query.recipients.includes(agent.name, agent.mailbox),
            is_gone=agent.is_gone_for_routing(now_ms),
            is_retired=agent.is_retired,
            is_imported=agent.is_imported,
            is_temporary=agent.is_temporary,
            known_since_ms=agent.known_since_ms,
            left_ms=agent.left_ms(now_ms),
            successor=self._registry.exclusions.successor_of(agent.key),
        )

    def _fail(self, reason: str) -> None:
        self._done(error("UNAVAILABLE", reason=f"{reason}, retry"), BrokerMatches())

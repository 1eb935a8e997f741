"""Finds the agents that fit a request, and their successors if they are gone.

The absence of an agent never makes another one fit: the card of a gone agent still wins its
requests. They pass only to a successor, which the operator has named, the judge has chosen, or the
cards show. docs/design/routing.md#successors has the rules, which are frozen.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from broker_node.registry.fit.query import (
    CONFIDENCE_DEFAULT,
    FITS,
    LESS_FIT,
    Candidate,
    Fit,
    FitQuery,
)
from broker_node.registry.fit.successors import is_successor
from mq9.protocol.routing import Verdict

# A named successor can have been replaced too, as by each deployment while the old card is kept.
_NAMED_HOPS_MAX: Final = 100

Search = Callable[[FitQuery], Awaitable[Fit]]


class Succession:
    """The searches for one request. Each applies the filters and grants of its query."""

    def __init__(self, search: Search, query: FitQuery, *, waits_for_offline: bool = False) -> None:
        self._search = search
        self._query = query
        self._waits_for_offline = waits_for_offline

    async def find_fit(self) -> Fit:
        """Return the agents that fit, or their successors if all of them are gone."""
        fit = await self._search(replace(self._query, with_retired=True))
        if predecessors := self._predecessors(fit):
            successors = await self._successors(fit, predecessors)
            if any(each.is_available or self._waits_for_offline for each in successors.fitting):
                gone = (_as_gone(each) for each in fit.candidates if self._has_left(each))
                return successors._replace(
                    candidates=(*successors.candidates, *gone),
                    matches=(*successors.matches, *fit.matches),
                )
        # Not even a caller that waits for offline agents may get a retired one.
        candidates = (
            _as_gone(each) if each.is_retired and each.verdict == FITS else each
            for each in fit.candidates
        )
        return fit._replace(candidates=tuple(candidates))

    async def named(self, name: str) -> Fit:
        """Return a successor that the operator has named. It fits whatever its score is."""
        visited: set[str] = set()
        while name not in visited and len(visited) < _NAMED_HOPS_MAX:
            visited.add(name)
            # With min_confidence 0, DISCOVER would answer, which omits agents with a low score.
            threshold = self._query.min_confidence or CONFIDENCE_DEFAULT
            fit = await self._search(
                replace(self._query, name=name, min_confidence=threshold, with_retired=True)
            )
            if not fit.candidates:
                break
            agent = fit.candidates[0]
            if not self._has_left(agent):
                return fit._replace(candidates=(replace(agent, verdict=FITS),))
            if not agent.successor:
                break
            name = agent.successor
        return Fit()

    async def among_remaining(self) -> Fit:
        """Return the best of the agents that have not left. A judge decides at any score."""
        without_gone = not self._waits_for_offline
        return await self._search(replace(self._query, without_gone=without_gone, is_doubtful=True))

    def _has_left(self, agent: Candidate) -> bool:
        return agent.is_retired or (agent.is_gone and not self._waits_for_offline)

    def _predecessors(self, fit: Fit) -> list[Candidate]:
        """Return the agents whose successor would get the request; none if it needs none."""
        if fit.fitting or fit.is_judged:
            return fit.fitting if all(map(self._has_left, fit.fitting)) else []
        # As a close rival, the old card can have taken the lead that its successor needs.
        return [each for each in fit.candidates[:2] if self._has_left(each)][:1]

    async def _successors(self, fit: Fit, predecessors: list[Candidate]) -> Fit:
        """Return an answer in which only the successors of these agents fit."""
        if name := next((each.successor for each in fit.fitting if each.successor), ""):
            named = await self.named(name)
            if named.fitting:
                return named
        others = await self.among_remaining()
        if others.is_judged:
            return others
        gone = list(filter(None, (fit.match_of(each.name) for each in predecessors)))

        def is_passed_over(agent: Candidate) -> bool:
            match = others.match_of(agent.name)
            return match is None or not any(is_successor(each, match) for each in gone)

        candidates = (
            replace(each, verdict=LESS_FIT)
            if each.verdict == FITS and is_passed_over(each)
            else each
            for each in others.candidates
        )
        return others._replace(candidates=tuple(candidates))


def _as_gone(agent: Candidate) -> Candidate:
    return replace(agent, verdict=Verdict.GONE)

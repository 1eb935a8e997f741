"""Stable pages: page 2 continues page 1, even if agents register or disappear between the two
requests.

The broker ranks the agents for page 1 and keeps the ranking for a while, by connection and query.
Later pages are parts of this ranking, without the agents that do not exist any more. New agents
appear when the client requests page 1 again. For a page beyond the end of the ranking, the broker
ranks again and appends the agents that are not in the ranking yet.
"""

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Final, Protocol

from broker_node.registry.requests import DiscoverParams
from broker_node.registry.scans import Steps, chunks, in_steps

KEPT_DEPTH: Final = 1000  # hits that the broker ranks and keeps if the page itself needs fewer
# fewer if they are deeper: all together have as many hits as 256 rankings of KEPT_DEPTH
KEPT_RANKINGS: Final = 256
KEPT_MS: Final = 60_000
QUERY_KEY_CHARS_MAX: Final = 256  # for a longer query, the key contains its digest
ANY_CONNECTION: Final = -1

RankingKey = tuple[int, DiscoverParams]


class HasOrder(Protocol):
    """An agent of this broker, or a reference to an agent of another broker."""

    @property
    def order(self) -> int: ...

    def __hash__(self) -> int: ...


@dataclass(slots=True)
class Ranking[Entry: HasOrder]:
    """The hits of a query at the time `made_ms`, best first."""

    hits: list[tuple[Entry, float]]
    complete: bool  # there are no further hits
    total: int
    mode: str
    made_ms: int
    newest: int  # `order` of the newest agent at that time
    # some agents were not searchable yet, or some brokers of the cluster did not reply
    partial: bool = False

    def covers(self, params: DiscoverParams) -> bool:
        """Return whether the ranking contains the requested page."""
        return self.complete or len(self.hits) >= params.depth

    def page(self, params: DiscoverParams) -> list[tuple[Entry, float]]:
        """Return the hits of the requested page.

        The caller drops the agents that do not exist any more.
        """
        return self.hits[params.depth - params.limit : params.depth]

    def extend(self, deeper: Ranking[Entry]) -> Steps[Ranking[Entry]]:
        """Return this ranking with the further hits of a deeper one, except newer agents."""
        known: set[Entry] = set()
        for chunk in chunks(self.hits):
            known.update(agent for agent, _ in chunk)
            yield len(chunk)

        def further(chunk: Sequence[tuple[Entry, float]]) -> list[tuple[Entry, float]]:
            return [hit for hit in chunk if hit[0] not in known and hit[0].order <= self.newest]

        hits = self.hits + (yield from in_steps(deeper.hits, further))
        return replace(
            self,
            hits=hits,
            complete=deeper.complete,
            total=deeper.total,
            partial=self.partial or deeper.partial,
        )


class RankingCache[Entry: HasOrder]:
    """Rankings for later pages, by connection and query.

    A connection without a ranking of its own continues the newest ranking of the same query.
    """

    def __init__(self) -> None:
        self._rankings: OrderedDict[RankingKey, Ranking[Entry]] = OrderedDict()
        self._hits = 0  # of all rankings

    def keep(self, connection_id: int, params: DiscoverParams, ranking: Ranking[Entry]) -> None:
        """Store a ranking if it has more than one page."""
        if ranking.complete and len(ranking.hits) <= params.limit:
            return
        for key in (_key(connection_id, params), _key(ANY_CONNECTION, params)):
            self._drop(key)
            self._rankings[key] = ranking
            self._hits += len(ranking.hits)
        # Each ranking has two keys, and so counts twice.
        while (
            len(self._rankings) > 2 * KEPT_RANKINGS or self._hits > 2 * KEPT_RANKINGS * KEPT_DEPTH
        ):
            self._drop(next(iter(self._rankings)))

    def _drop(self, key: RankingKey) -> None:
        dropped = self._rankings.pop(key, None)
        if dropped is not None:
            self._hits -= len(dropped.hits)

    def find(
        self, connection_id: int, params: DiscoverParams, now_ms: int
    ) -> Ranking[Entry] | None:
        """Return the ranking that a later page continues, if the cache still has it."""
        ranking = self._rankings.get(_key(connection_id, params))
        if ranking is None:
            ranking = self._rankings.get(_key(ANY_CONNECTION, params))
        if ranking is None or now_ms - ranking.made_ms > KEPT_MS:
            return None
        return ranking


def _key(connection_id: int, params: DiscoverParams) -> RankingKey:
    query = params.query
    if len(query) > QUERY_KEY_CHARS_MAX:
        query = blake2b(query.encode("utf-8", "replace"), digest_size=16).hexdigest()
    return connection_id, replace(params, page=0, query=query)

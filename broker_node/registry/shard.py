"""The registry of one broker as the other brokers of a cluster use it, and the merging of their
results.

Each broker ranks the agents of the slots that it leads. The scores of `ranking.py` depend only on
the query and the agent, if all brokers use the same term frequencies (`merge_frequencies`).
Therefore the lists can be merged by score. Equal scores keep the order of registration, as on a
single broker. The broker that leads an agent also provides its body for the page.

A result names its slots: those whose agents the broker had during the whole search. The broker that
received the DISCOVER adds up the slots of all results, and so it knows whether agents are missing.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from broker_node.registry.agents import Agent
from broker_node.registry.discovery import EXPLAINED_MAX, OnFailure, RankRequest
from broker_node.registry.jobs import Frequencies, WeighJob
from broker_node.registry.paging import Ranking
from broker_node.registry.registry import Registry
from broker_node.registry.replies import encode_item
from broker_node.registry.requests import DiscoverParams
from broker_node.registry.scans import Steps, chunks, in_steps, sorted_in_steps
from mq9.errors import NotFound

# agents in one reply to another broker, which then requests the rest
ITEMS_BYTES_MAX: Final = 1024 * 1024
_MERGING_COST: Final = 2  # of one hit; see scans.py
_MISSING_COST: Final = 2  # of an agent that is not shown


class AgentRef(NamedTuple):
    """An agent of any broker in a ranking."""

    name: str
    order: int


@dataclass(slots=True)
class ShardRanking:
    """The ranked agents of one broker, best first."""

    hits: list[tuple[AgentRef, float]] = field(default_factory=list)
    complete: bool = True  # there are no further hits
    total: int = 0
    mode: str = ""
    newest: int = 0  # `order` of the newest agent
    loading: bool = False  # some agents were not searchable yet
    slots: frozenset[int] = frozenset()


class Item(NamedTuple):
    """An agent as JSON for a reply; empty if it does not exist any more.

    `size` is the size of its body and report.
    """

    json: bytes
    size: int


class RegistryShard:
    """The functions that other brokers call. The steps are for `Registry.search`."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    def term_frequencies(self, query: str) -> Frequencies:
        """Return the number of agents of this broker that contain each term of the query."""
        engine = self._registry.background.engine
        return engine.text.frequencies(query) if engine is not None else Frequencies(0, ())

    def weigh(
        self, params: DiscoverParams, user: str, done: Callable[[Frequencies | None], None]
    ) -> Steps[None]:
        """Count the query's terms among the agents that the client sees, at once or later.

        `done` receives None if there are no agents to count.
        """
        visible = yield from self._registry.table.visible(params.visibility)
        background = self._registry.background
        if visible is None:
            done(self.term_frequencies(params.query))
        elif visible and background.engine is not None:
            background.searches.submit(WeighJob(params.query, list(visible.values()), done), user)
        else:
            done(None)

    def rank(
        self,
        request: RankRequest,
        done: Callable[[ShardRanking], Steps[None]],
        on_failure: OnFailure,
    ) -> Steps[None]:
        """Rank the agents of this broker.

        Calls one of the callbacks, either in these steps or after a search on another thread.
        """
        registry = self._registry
        slots = dict(registry.slots)
        newer = (yield from registry.table.count_newer(request.newest)) if request.newest else 0

        def references(chunk: Sequence[tuple[Agent, float]]) -> list[tuple[AgentRef, float]]:
            return [
                (AgentRef(agent.name, agent.order), score)
                for agent, score in chunk
                if not (agent.gone or 0 < request.newest < agent.order)
            ]

        def on_ranked(ranking: Ranking[Agent]) -> Steps[None]:
            hits = yield from in_steps(ranking.hits, references)
            covered = frozenset(
                slot for slot, load_id in slots.items() if registry.slots.get(slot) == load_id
            )
            yield from done(
                ShardRanking(
                    hits=hits,
                    complete=ranking.complete,
                    total=ranking.total,
                    mode=ranking.mode,
                    newest=ranking.newest,
                    loading=ranking.partial,
                    slots=covered,
                )
            )

        # A later page omits the agents that are newer than its first page, so rank that many more.
        deeper = replace(request, needed=request.needed + newer, depth=request.depth + newer)
        yield from registry.discovery.rank(deeper, on_ranked, on_failure)

    def items(
        self, params: DiscoverParams, agents: Sequence[tuple[str, float]], *, brief: bool = False
    ) -> Steps[list[Item]]:
        """Return the agents with these names and scores, as JSON.

        The result ends early if it would be too large for one reply, but it has at least one agent.
        """
        registry = self._registry
        now_ms = registry.expire()
        items: list[Item] = []
        free_bytes = ITEMS_BYTES_MAX
        for name, score in agents:
            agent = registry.table.by_name.get(name)
            view = None
            if agent is not None and agent.is_unregistering:
                agent = None  # Its rows may be those of a successor that is not active yet.
            if agent is not None and registry.table.matches(agent, params, now_ms):
                view = registry.discovery.view(agent, score, params)
            if view is None:
                items.append(Item(b"", 0))
                yield _MISSING_COST
                continue
            cost = view.cost
            if len(items) < EXPLAINED_MAX:
                cost += registry.discovery.explain(view, params)
            item = encode_item(view, now_ms, brief=brief)
            free_bytes -= len(item)
            if free_bytes < 0 and items:
                break
            items.append(Item(item, view.body_bytes))
            yield cost
        return items

    def find(self, mailbox: str) -> AgentRef | None:
        """Return the agent of this broker with this mailbox."""
        try:
            agent = self._registry.find(mailbox)
        except NotFound:
            return None
        return AgentRef(agent.name, agent.order)


def merge(rankings: Collection[ShardRanking], mode: str, now_ms: int) -> Steps[Ranking[AgentRef]]:
    """Merge the rankings of several brokers.

    If a ranking is incomplete, its broker may have further agents behind the last hit. The merged
    ranking therefore ends at the first such position.
    """
    ends = [
        _position(*ranking.hits[-1], mode)
        for ranking in rankings
        if ranking.hits and not ranking.complete
    ]
    end = min(ends, default=None)
    seen: set[str] = set()
    hits: list[tuple[AgentRef, float]] = []
    for chunk in (chunk for ranking in rankings for chunk in chunks(ranking.hits)):
        for hit in chunk:
            name, position = hit[0].name, _position(*hit, mode)
            # If a slot moves during the search, two rankings can contain the same agent.
            if name not in seen and (end is None or position <= end):
                hits.append(hit)
            seen.add(name)
        yield _MERGING_COST * len(chunk)
    merged = yield from sorted_in_steps(hits, lambda hit: (_position(*hit, mode), hit[0].name))
    return Ranking(
        hits=merged,
        complete=all(ranking.complete for ranking in rankings),
        total=sum(ranking.total for ranking in rankings),
        mode=mode,
        made_ms=now_ms,
        newest=max((ranking.newest for ranking in rankings), default=0),
    )


def _position(agent: AgentRef, score: float, mode: str) -> tuple[float, int]:
    """Return the sort key of a hit: newest first in a list, otherwise by score and then in order of
    registration.
    """
    return (0.0, -agent.order) if mode == "list" else (-score, agent.order)


def merge_frequencies(parts: Collection[Frequencies]) -> Frequencies | None:
    """Add up the frequencies of several brokers. None if they do not count the same terms."""
    parts = [part for part in parts if part.documents]
    if len({len(part.with_term) for part in parts}) != 1:
        return None
    return Frequencies(
        sum(part.documents for part in parts),
        tuple(map(sum, zip(*(part.with_term for part in parts), strict=True))),
        tuple(map(sum, zip(*(part.lengths for part in parts), strict=False))),
    )


def with_mode(params: DiscoverParams, mode: str) -> DiscoverParams:
    """Return the same parameters with another mode. An empty `mode` changes nothing."""
    return replace(params, mode=mode) if mode else params

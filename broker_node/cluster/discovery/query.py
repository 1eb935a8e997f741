"""One DISCOVER in a cluster: all brokers rank their agents, and then the best agents are loaded.

`DiscoverQuery` prepares (WEIGH, and the embedding), ranks (RANK) and merges. Each ranking names the
slots that it covers. The query asks the current leaders of the other slots until its deadline, and
then marks the result as partial. `PageLoader` fetches the agents of the page (SHOW).
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.cluster.discovery.responder import unpack_share, unpack_slots
from broker_node.registry.discovery import FIRST_PAGE_SPARE, OnReply
from broker_node.registry.jobs import EmbedJob, Frequencies, QueryVectors
from broker_node.registry.paging import KEPT_DEPTH, Ranking
from broker_node.registry.replies import REPLY_BYTES_MAX, discover_reply
from broker_node.registry.requests import DiscoverParams
from broker_node.registry.scans import Steps
from broker_node.registry.shard import AgentRef, Item, ShardRanking, merge, merge_frequencies
from broker_node.registry.visibility import PUBLIC, Visibility
from meta_service.api.v1 import peer_pb2 as wire
from mq9.common.config.limits import DISCOVER_SHOW_S
from mq9.errors import Mq9Error, error, from_reply

if TYPE_CHECKING:
    from broker_node.cluster.discovery.coordinator import DiscoveryCoordinator
    from broker_node.cluster.discovery.responder import Replies

KEYWORD: Final = "keyword"


def _pack_visibility(visibility: Visibility) -> bytes:
    return b"" if visibility is PUBLIC else msgspec.msgpack.encode(visibility)


class DiscoverQuery:
    """Ranks the agents, and sends one page of them to the client."""

    def __init__(
        self,
        coordinator: DiscoveryCoordinator,
        body: bytes,
        params: DiscoverParams,
        owner: int,
        done: OnReply,
        user: str,
    ) -> None:
        self._coordinator = coordinator
        self._body = body
        self._params = params
        self._connection_id = owner
        self._user = user  # see RankRequest
        self._done = done
        self._earlier_ranking: Ranking[AgentRef] | None = None  # of an earlier page
        self._mode = params.mode
        self._frequencies: Frequencies | None = None
        self._vectors: QueryVectors | None = None
        self._open_preparations = 1  # results that RANK needs first
        self._shares: dict[str, ShardRanking] = {}  # by broker
        self._failure: Mq9Error | None = None
        self._deadline_s = 0.0
        self._slots = (
            {coordinator.slot_of(params.name)}
            if params.name
            else set(range(coordinator.view.slots))
        )

    def begin(self) -> None:
        """Use the ranking of an earlier page, or make one."""
        coordinator = self._coordinator
        coordinator.queries_in_progress += 1
        if self._params.page:
            self._earlier_ranking = coordinator.rankings.find(
                self._connection_id, self._params, coordinator.clock.wall_ms()
            )
            if self._earlier_ranking is not None and self._earlier_ranking.covers(self._params):
                self._show(self._earlier_ranking)
                return
        if self._mode == "list" or len(coordinator.nodes()) == 1:
            self._on_prepared()
            return
        background = coordinator.registry.background
        if self._mode != KEYWORD and background.engine is not None:
            self._open_preparations = 2
            background.searches.submit(EmbedJob(self._params.query, self._on_embedded), self._user)
        request = wire.Discover(
            kind=wire.Discover.WEIGH,
            body=self._body,
            sight=_pack_visibility(self._params.visibility),
            user=self._user,
        )
        coordinator.request_from_all(request, self._on_frequencies)

    def _on_frequencies(self, replies: Replies) -> None:
        self._frequencies = merge_frequencies(
            [
                Frequencies(reply.documents, tuple(reply.frequencies), tuple(reply.lengths))
                for reply in replies
                if reply is not None
            ]
        )
        self._on_prepared()

    def _on_embedded(self, vectors: QueryVectors | None) -> None:
        self._vectors = vectors
        self._on_prepared()

    def _on_prepared(self) -> None:
        self._open_preparations -= 1
        if not self._open_preparations:
            self._deadline_s = self._coordinator.deadline_s()
            self._rank(self._nodes())

    # --- Ranking ----------------------------------------------------------------------------------

    def _nodes(self) -> list[str]:
        """Return the brokers to ask. A search for one name needs only the leader of its slot."""
        if self._params.name:
            return [self._coordinator.leader_of(self._params.name)]
        return self._coordinator.nodes()

    def _rank(self, nodes: Sequence[str]) -> None:
        needed = self._params.depth
        expects_more_pages = self._params.page > 0 or self._mode == "list"
        depth = max(needed, KEPT_DEPTH) if expects_more_pages else needed + FIRST_PAGE_SPARE
        request = wire.Discover(
            kind=wire.Discover.RANK,
            body=self._body,
            mode=self._mode,
            sight=_pack_visibility(self._params.visibility),
            needed=needed,
            user=self._user,
            depth=depth,
            newest=self._earlier_ranking.newest if self._earlier_ranking is not None else 0,
        )
        if self._frequencies is not None:
            request.documents = self._frequencies.documents
            request.frequencies.extend(self._frequencies.with_term)
            request.lengths.extend(self._frequencies.lengths)
        if self._vectors is not None:
            request.space, request.vectors = self._vectors.space, self._vectors.data
        self._coordinator.request_all(
            [(node, request) for node in nodes], self._deadline_s, partial(self._on_ranked, nodes)
        )

    def _on_ranked(self, nodes: Sequence[str], replies: Replies) -> None:
        self._coordinator.registry.scans.run(
            self._user,
            self._take_shares(nodes, replies),
            lambda failure: self._finish(failure, b""),
        )

    def _take_shares(self, nodes: Sequence[str], replies: Replies) -> Steps[None]:
        for node, reply in zip(nodes, replies, strict=True):
            if reply is None:
                continue
            if reply.error:
                self._failure = from_reply(reply.error, reply.text)
            else:
                self._shares[node] = yield from unpack_share(reply)
        is_late = (
            self._coordinator.is_closed or self._coordinator.clock.monotonic_s() >= self._deadline_s
        )
        if self._missing_slots() and not is_late:
            self._coordinator.retry_later(self._rank_missing)
            return
        # Scores of different modes cannot be compared: if one broker can rank by keyword only, all
        # must do the same.
        modes = {share.mode for share in self._shares.values() if share.hits}
        if self._mode != KEYWORD and KEYWORD in modes:
            self._mode = KEYWORD
            if len(modes) > 1 and not is_late:
                self._shares = {}
                self._rank(self._nodes())
                return
        yield from self._merge()

    def _missing_slots(self) -> set[int]:
        covered = {slot for share in self._shares.values() for slot in share.slots}
        return self._slots - covered

    def _rank_missing(self) -> None:
        """Send the request to the present leaders of the slots that no reply covers."""
        leaders = self._coordinator.view.leaders()
        nodes = sorted({leaders[slot] for slot in self._missing_slots() if slot in leaders})
        if nodes and not self._coordinator.is_closed:
            self._rank(nodes)
        else:
            self._on_ranked((), ())

    def _merge(self) -> Steps[None]:
        shares = [share for share in self._shares.values() if share.slots]
        if not shares and (self._failure is not None or not self._params.name):
            self._finish(
                self._failure or error("UNAVAILABLE", reason="no broker that has agents replied"),
                b"",
            )
            return
        ranking = yield from merge(shares, self._mode, self._coordinator.clock.wall_ms())
        ranking.partial = bool(self._missing_slots()) or any(share.loading for share in shares)
        if self._earlier_ranking is not None:
            ranking = yield from self._earlier_ranking.extend(ranking)
        self._coordinator.rankings.keep(self._connection_id, self._params, ranking)
        self._show(ranking)

    # --- The reply --------------------------------------------------------------------------------

    def _show(self, ranking: Ranking[AgentRef]) -> None:
        def on_loaded(items: list[bytes], is_complete: bool) -> None:
            incomplete = {"partial": True} if ranking.partial or not is_complete else {}
            reply = discover_reply(
                items,
                total=ranking.total,
                page=self._params.page + 1,
                limit=self._params.limit,
                mode=ranking.mode,
                **incomplete,
            )
            self._finish(None, reply)

        show = wire.Discover(
            kind=wire.Discover.SHOW,
            body=self._body,
            sight=_pack_visibility(self._params.visibility),
            user=self._user,
        )
        PageLoader(self._coordinator, show, ranking.page(self._params), on_loaded).load()

    def _finish(self, failure: Mq9Error | None, reply: bytes) -> None:
        self._coordinator.queries_in_progress -= 1
        self._done(failure, reply)


class PageLoader:
    """Loads the agents of one page from the brokers that have them, in several requests if they are
    large.

    As on a single broker, the size of the bodies in a reply is limited. The agents after that are
    shown without their bodies.
    """

    def __init__(
        self,
        coordinator: DiscoveryCoordinator,
        show: wire.Discover,
        hits: Sequence[tuple[AgentRef, float]],
        done: Callable[[list[bytes], bool], None],
    ) -> None:
        """`show` has the fields that all requests share.

        `done` gets the agents as JSON, and whether all their brokers have replied.
        """
        self._coordinator = coordinator
        self._show = show
        self._hits = hits
        self._done = done
        self._full: dict[str, Item] = {}
        self._brief: dict[str, Item] = {}  # without bodies
        self._lost: set[str] = set()  # their brokers did not reply in time
        self._deadline_s = coordinator.clock.monotonic_s() + DISCOVER_SHOW_S

    def load(self) -> None:
        """Request the agents that are missing, or finish."""
        items, missing = self._arrange()
        if not missing:
            self._done(items, not self._lost)
            return
        groups = list(missing.items())
        requests = []
        for (node, brief), hits in groups:
            names, scores = [name for name, _ in hits], [score for _, score in hits]
            request = wire.Discover(names=names, scores=scores, brief=brief)
            request.MergeFrom(self._show)
            requests.append((node, request))
        self._coordinator.request_all(requests, self._deadline_s, partial(self._on_items, groups))

    def _arrange(self) -> tuple[list[bytes], dict[tuple[str, bool], list[tuple[str, float]]]]:
        """Return the agents to show, and the names and scores of those to request.

        The latter are grouped by their broker, and by whether they are shown without bodies.
        """
        items: list[bytes] = []
        missing: dict[tuple[str, bool], list[tuple[str, float]]] = {}
        bytes_left = REPLY_BYTES_MAX
        for found, score in self._hits:
            name = found.name
            full = self._full.get(name)
            bytes_left -= full.size if full is not None else 0
            is_brief = bytes_left < 0
            item = self._brief.get(name) if is_brief else full
            if item is not None:
                items.append(item.json)
            elif name not in self._lost:
                node = self._coordinator.leader_of(name)
                missing.setdefault((node, is_brief), []).append((name, score))
        # An agent that has gone since the ranking has an empty item.
        return [item for item in items if item], missing

    def _on_items(
        self, groups: Sequence[tuple[tuple[str, bool], list[tuple[str, float]]]], replies: Replies
    ) -> None:
        moved: list[str] = []  # These agents exist, but their slots have moved since the ranking.
        for ((_, brief), hits), reply in zip(groups, replies, strict=True):
            if reply is None or reply.error or not reply.items:
                self._lost.update(name for name, _ in hits)
                continue
            loaded = self._brief if brief else self._full
            slots = unpack_slots(reply.slots)
            for (name, _), item, size in zip(hits, reply.items, reply.sizes, strict=False):
                if not item and self._coordinator.slot_of(name) not in slots:
                    moved.append(name)
                else:
                    loaded[name] = Item(item, size)
        coordinator = self._coordinator
        is_late = coordinator.is_closed or coordinator.clock.monotonic_s() >= self._deadline_s
        if moved and not is_late:
            coordinator.retry_later(self.load)  # By then, their new leader may have loaded them.
            return
        self._lost.update(moved)
        self.load()

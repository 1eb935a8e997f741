"""Where labelled requests for a capability arrive, beside semantic-router and cosine similarity.

    python -m bench.routing [--part all] [--embedding none] [--fleet HWU64] [--json]
    python -m bench.routing --judge-endpoint http://127.0.0.1:8080/v1 --judge-model NAME

Each cell has three percentages: of the requests that an agent can serve, those that reach it and
those that reach another one; and of the other requests, those that are delivered nevertheless.
The rows for each min_confidence are the curve of this trade-off. Equally fit agents alternate, as
under load. The rows of semantic-router need `pip install semantic-router`.

The last rows take each agent out one after another, and repeat the requests that have reached it. They have
the percentage that then goes to another agent: while the agent is absent, after it has unregistered,
and if the broker has no card of it. A judge takes no part in these rows.
"""

import argparse
import asyncio
import importlib
import importlib.util
import json
import os
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from bench.hardware import print_hardware
from bench.local_registry import LocalRegistry
from bench.routing_fleets import HELD_OUT, PARTS, TUNING, Fleet, Requests, fleets
from broker_node.commands.routing.short_list import close_call, judged, read_result
from broker_node.commands.routing.succession import Succession
from broker_node.registry.embedder import Embedder, make_embedder
from broker_node.registry.embedding import MiniLm
from broker_node.registry.fit.query import CONFIDENCE_DEFAULT, Fit, FitQuery
from broker_node.registry.records import EXCLUDED, REVOKED, Exclusion
from mq9.access.tenants import NO_TENANT
from mq9.client.tasks.status import TaskFailed
from mq9.common.base.clock import SystemClock
from mq9.common.config.settings import Settings
from mq9.integrations.chat_judge import ChatJudge

THRESHOLDS: Final = (0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9)
LOWEST_THRESHOLD: Final = 0.01  # 0 would select the order of DISCOVER
COSINES: Final = (0.2, 0.3, 0.4)
LABELS_MAX: Final = 250  # that semantic-router gets for one fleet
CLOSE_CALLS: Final = "close calls that a judge would get"
ABSENT: Final = "elsewhere, its agent is absent"
UNREGISTERED: Final = "elsewhere, its agent is unregistered"
UNKNOWN: Final = "elsewhere, its agent is unknown"
# An excluded agent is gone at once, and the card of a revoked one does not count.
_EXCLUSIONS: Final = {ABSENT: EXCLUDED, UNKNOWN: REVOKED}

Chosen = list[str | None]  # the agent of each request
Shares = dict[str, float]


def shares(requests: Requests, chosen: Chosen) -> Shares:
    pairs = [(expected, agent) for (_, expected), agent in zip(requests, chosen, strict=True)]
    return {
        "right": fmean(agent == expected for expected, agent in pairs if expected),
        "wrong": fmean(agent not in (expected, None) for expected, agent in pairs if expected),
        "unfit_delivered": fmean(agent is not None for expected, agent in pairs if not expected),
    }


@contextmanager
def registry_of(fleet: Fleet, embedder: Embedder | None) -> Iterator[LocalRegistry]:
    with closing(LocalRegistry(Settings(), lambda *_: embedder)) as local:
        local.register_all(
            [{"name": name, **card} for name, card in fleet.cards.items()], outstanding=64
        )
        local.wait_until_idle()
        yield local


def fits_of(fleet: Fleet, embedder: Embedder | None, min_confidence: float | None) -> list[Fit]:
    """The registry's answer to each request."""
    with registry_of(fleet, embedder) as local:
        return [
            local.fit(FitQuery(text, min_confidence, needs_short_list=True))
            for text, _ in fleet.requests
        ]


def recipients(local: LocalRegistry, text: str) -> list[str]:
    """The agents among which the broker would choose, successors included."""

    async def search(query: FitQuery) -> Fit:
        return local.fit(query)

    fit = asyncio.run(Succession(search, FitQuery(text)).find_fit())
    return [each.name for each in fit.fitting if each.is_available]


def set_exclusion(local: LocalRegistry, name: str, kind: str | None) -> None:
    replies: list[object] = []
    local.registry.exclude(name, Exclusion(name, kind, "", "") if kind else None, replies.append)
    while not replies:
        local.run_next()


def unregister(local: LocalRegistry, name: str) -> None:
    replies: list[object] = []
    local.registry.unregister(json.dumps({"name": name}).encode(), replies.append)
    while not replies:
        local.run_next()


def diversions(fleet: Fleet, embedder: Embedder | None) -> dict[str, list[bool]]:
    """For each request that reaches its agent, whether another one gets it without that agent."""
    diverted: dict[str, list[bool]] = {row: [] for row in (ABSENT, UNREGISTERED, UNKNOWN)}
    with registry_of(fleet, embedder) as local:
        served: dict[str, list[str]] = defaultdict(list)
        for text, agent in fleet.requests:
            if agent is not None and agent in recipients(local, text):
                served[agent].append(text)
        for agent, texts in served.items():
            for row, kind in _EXCLUSIONS.items():
                set_exclusion(local, agent, kind)
                diverted[row] += [bool(recipients(local, text)) for text in texts]
            set_exclusion(local, agent, None)
            unregister(local, agent)
            diverted[UNREGISTERED] += [bool(recipients(local, text)) for text in texts]
            local.register_all([{"name": agent, **fleet.cards[agent]}], outstanding=1)
    return diverted


def chosen_by(fits: Iterable[Fit], threshold: float = 0) -> Chosen:
    """Who gets each request. A higher threshold than that of the answers refuses more."""
    backlog: Counter[str | None] = Counter()
    chosen: Chosen = []
    for fit in fits:
        names = [each.name for each in fit.fitting if each.confidence >= threshold]
        chosen.append(min(names, key=backlog.__getitem__, default=None))
        backlog[chosen[-1]] += 1
    return chosen


def with_judge(text: str, fit: Fit, judge: ChatJudge) -> Fit:
    """The answer after the judge's verdict, however long this takes."""
    options = list(fit.short_list)
    if not options:
        return fit
    call = close_call(FitQuery(text), options, NO_TENANT)
    try:
        answer = read_result(call, judge.decide(call))
    except TaskFailed:
        return fit
    return fit._replace(candidates=judged(fit, options, answer))


def texts_of(name: str, card: dict[str, Any]) -> list[str]:
    """What the other methods embed of a card."""
    skills = card.get("skills", ())
    texts = [text for skill in skills for text in (skill["name"], *skill["examples"])]
    return [f"{name}: {card['description']}", *texts]


def by_cosine(fleet: Fleet, embedder: Embedder) -> dict[str, Chosen]:
    """The agent with the nearest text gets the request, if their cosine reaches a threshold."""
    owned = [(name, text) for name, card in fleet.cards.items() for text in texts_of(name, card)]
    requests = embedder.embed([text for text, _ in fleet.requests], query=True).vectors
    cosines = requests @ embedder.embed([text for _, text in owned]).vectors.T
    return {
        f"cosine from {threshold}": [
            owned[row.argmax()][0] if row.max() >= threshold else None for row in cosines
        ]
        for threshold in COSINES
    }


def by_semantic_router(fleet: Fleet, embedder: Embedder, tuning: Requests) -> dict[str, Chosen]:
    """With its defaults, and after it has fitted its thresholds to some of the tuning requests."""
    library, encoders = (
        importlib.import_module("semantic_router"),
        importlib.import_module("semantic_router.encoders"),
    )

    class Encoder(encoders.DenseEncoder):  # type: ignore[name-defined,misc]  # an optional package
        def __call__(self, docs: list[str]) -> Any:
            return embedder.embed(docs, query=True).vectors.tolist()

    def route(labelled: Requests) -> Chosen:
        routes = [
            library.Route(name=name, utterances=texts_of(name, card))
            for name, card in fleet.cards.items()
        ]
        router = library.IndexedRouter(
            Encoder(name="mq9"), routes, confidence_threshold=0.5 if labelled else None
        )
        if labelled:
            try:
                router.fit(*zip(*labelled, strict=True))
            except ValueError:  # the few labels of a small fleet can lack right or wrong answers
                return route([])
        return [router(text).name for text, _ in fleet.requests]

    step = 1 + len(tuning) // LABELS_MAX
    return {"semantic-router": route([]), "semantic-router, fitted": route(tuning[::step])}


class Report:
    """The decisions of each method, by the title of the fleets."""

    def __init__(self, embedder: Embedder | None, judge: ChatJudge | None) -> None:
        self._embedder = embedder
        self._judge = judge
        self._requests: dict[str, Requests] = defaultdict(list)
        self._chosen: dict[str, dict[str, Chosen]] = defaultdict(lambda: defaultdict(list))
        self._is_close: dict[str, list[bool]] = defaultdict(list)
        self._diverted: dict[str, dict[str, list[bool]]] = defaultdict(lambda: defaultdict(list))

    def add(self, fleet: Fleet, tuning: Requests, thresholds: Iterable[float]) -> None:
        """Route the requests of a fleet. Only semantic-router gets the labels of `tuning`."""
        fits = fits_of(fleet, self._embedder, LOWEST_THRESHOLD)
        rows = {f"mq9, min_confidence {each}": chosen_by(fits, each) for each in thresholds}
        if (judge := self._judge) is not None:
            pairs = zip(fleet.requests, fits_of(fleet, self._embedder, None), strict=True)
            rows["mq9 with the judge"] = chosen_by(
                with_judge(text, fit, judge) for (text, _), fit in pairs
            )
        if self._embedder is not None:
            rows |= by_cosine(fleet, self._embedder)
            if importlib.util.find_spec("semantic_router") is not None:
                rows |= by_semantic_router(fleet, self._embedder, tuning)
        self._requests[fleet.title] += fleet.requests
        self._is_close[fleet.title] += [bool(fit.short_list) for fit in fits]
        for method, chosen in rows.items():
            self._chosen[fleet.title][method] += chosen
        for row, diverted in diversions(fleet, self._embedder).items():
            self._diverted[fleet.title][row] += diverted

    def tables(self) -> dict[str, dict[str, Shares]]:
        return {
            title: {
                **{method: shares(requests, each) for method, each in self._chosen[title].items()},
                CLOSE_CALLS: {"share": fmean(self._is_close[title])},
                **{
                    row: {"share": fmean(each)}
                    for row, each in self._diverted[title].items()
                    if each
                },
            }
            for title, requests in self._requests.items()
        }


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--part", default=HELD_OUT, choices=PARTS)
    parser.add_argument("--fleet", default="", help="only fleets with this text in their title")
    parser.add_argument("--requests", type=Path, help="other requests for the CLINC150 fleets")
    parser.add_argument(
        "--embedding",
        default="minilm",
        choices=("minilm", "english", "wordllama", "blend", "none"),
        help="english is minilm without the package mq9-models",
    )
    parser.add_argument("--min-confidence", type=float, help="only this point of the curve")
    parser.add_argument("--judge-endpoint", help="as for `mq9 agent judge`")
    parser.add_argument("--judge-model", default="")
    parser.add_argument("--json", action="store_true")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    print_hardware(is_json=options.json)
    if importlib.util.find_spec("semantic_router") is None:
        print("for the comparison, run: pip install semantic-router", file=sys.stderr)
    embedder: Embedder | None
    if options.embedding == "english":
        embedder = Embedder(MiniLm(), None, SystemClock())
    else:
        embedder = make_embedder(Settings(embedding=options.embedding), SystemClock())
    judge = None
    if options.judge_endpoint:
        key = os.environ.get("MQ9_JUDGE_KEY", "")
        judge = ChatJudge(options.judge_endpoint, options.judge_model, key)

    report = Report(embedder, judge)
    thresholds = THRESHOLDS if options.min_confidence is None else [options.min_confidence]
    for fleet, tuning in zip(fleets(options.part, options.requests), fleets(TUNING), strict=True):
        if options.fleet in fleet.title:
            report.add(fleet, tuning.requests, thresholds)
    if options.json:
        print(json.dumps(report.tables(), indent=2))
        return
    print(f"right / wrong / unfit delivered; the default min_confidence is {CONFIDENCE_DEFAULT}")
    for title, rows in report.tables().items():
        print(title)
        for method, row in rows.items():
            print(f"  {method:36}", " / ".join(f"{100 * each:3.0f}" for each in row.values()))


if __name__ == "__main__":
    main()

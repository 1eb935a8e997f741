"""Where labelled requests for a capability arrive, beside semantic-router with the same embedding model.

    python -m bench.routing [--requests FILE] [--embedding blend] [--min-confidence 0.7] [--json]

For requests that an agent can serve, it prints the shares that reach this agent and another one. For the others, it prints
the share that is delivered nevertheless. Equally fit agents take turns, as under load. The rows of semantic-router need
`pip install semantic-router`. bench/data/routing has the data, and tells which part has served to choose the constants.
"""

from __future__ import annotations

import argparse
import importlib
import importlib.util
import json
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from bench.discovery import read
from bench.hardware import print_hardware
from bench.local_registry import LocalRegistry
from broker_node.registry.embedder import Embedder, make_embedder
from broker_node.registry.fit.query import FitQuery
from mq9.clock import SystemClock
from mq9.settings import Settings

DATA = Path(__file__).parent / "data" / "routing"
REQUEST_CHARS_MAX = 900  # a capability has up to 1024 bytes
COLUMNS = ("right", "wrong", "unfit_delivered")

Requests = list[tuple[str, str | None]]  # each with its agent
Shares = dict[str, float]


class Fleet(NamedTuple):
    title: str
    cards: dict[str, dict[str, Any]]
    requests: Requests


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]


def fleets(requests_path: Path = DATA / "requests.jsonl") -> Iterator[Fleet]:
    skills, requests = lines(DATA / "skills.jsonl"), lines(requests_path)
    for title, key in (
        ("10 agents with 15 skills", "domain"),
        ("150 agents with one skill", "skill"),
    ):
        cards: dict[str, dict[str, Any]] = {}
        for each in skills:
            card = cards.setdefault(
                each[key], {"description": each[key].replace("_", " "), "skills": []}
            )
            card["skills"].append(
                {"name": each["skill"].replace("_", " "), "examples": each["examples"]}
            )
        agent_of = {each["skill"]: each[key] for each in skills}
        yield Fleet(
            title, cards, [(each["request"], agent_of.get(each["skill"])) for each in requests]
        )
    plugins = [each for each in read("cards.jsonl") if each["collection"] == "metatool"][::5]
    names = {each["id"]: each["name"] for each in plugins}
    queries = [each for each in read("queries.jsonl") if each["collection"] == "metatool"]
    yield Fleet(
        "40 agents with a description",
        {each["name"]: {"description": each["description"]} for each in plugins},
        [(each["query"][:REQUEST_CHARS_MAX], names.get(each["relevant"][0])) for each in queries],
    )


def shares(requests: Requests, chosen: list[str | None]) -> Shares:
    pairs = [(expected, agent) for (_, expected), agent in zip(requests, chosen, strict=True)]
    return {
        "right": fmean(agent == expected for expected, agent in pairs if expected),
        "wrong": fmean(agent not in (expected, None) for expected, agent in pairs if expected),
        "unfit_delivered": fmean(agent is not None for expected, agent in pairs if not expected),
    }


def with_mq9(
    fleet: Fleet, embedder: Embedder | None, min_confidence: float | None = None
) -> Shares:
    backlog: Counter[str | None] = Counter()
    chosen = []
    with closing(LocalRegistry(None, Settings(), lambda *_: embedder)) as local:
        local.register_all(
            [{"name": name, **card} for name, card in fleet.cards.items()], outstanding=64
        )
        local.wait_until_idle()
        for text, _ in fleet.requests:
            fit = local.fit(FitQuery(text, min_confidence))
            names = [each.name for each in fit.fitting[: 1 if fit.is_ordered else None]]
            chosen.append(min(names, key=backlog.__getitem__, default=None))
            backlog[chosen[-1]] += 1
    return shares(fleet.requests, chosen)


def with_semantic_router(fleet: Fleet, embedder: Embedder, *, is_calibrated: bool) -> Shares:
    """The calibration gets every fourth request with its label, and is measured with the others."""
    library, encoders = (
        importlib.import_module("semantic_router"),
        importlib.import_module("semantic_router.encoders"),
    )

    class Encoder(encoders.DenseEncoder):  # type: ignore[name-defined,misc]  # the package is optional
        def __call__(self, docs: list[str]) -> Any:
            return embedder.embed(docs).vectors.tolist()

    routes = []
    for name, card in fleet.cards.items():
        texts = [
            text for skill in card.get("skills", ()) for text in (skill["name"], *skill["examples"])
        ]
        routes.append(
            library.Route(name=name, utterances=[f"{name}: {card['description']}", *texts])
        )
    router = library.IndexedRouter(
        Encoder(name="mq9"), routes, confidence_threshold=0.5 if is_calibrated else None
    )
    requests = fleet.requests
    if is_calibrated:
        router.fit(*zip(*requests[::4], strict=True))
        requests = [each for number, each in enumerate(requests) if number % 4]
    return shares(requests, [router(text).name for text, _ in requests])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--requests", type=Path, default=DATA / "requests.jsonl")
    parser.add_argument(
        "--embedding", default="minilm", choices=("minilm", "wordllama", "blend", "none")
    )
    parser.add_argument("--min-confidence", type=float)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    print_hardware(is_json=options.json)
    embedder = make_embedder(Settings(embedding=options.embedding), SystemClock())
    has_library = importlib.util.find_spec("semantic_router") is not None
    if not has_library:
        print("for the comparison, run: pip install semantic-router", file=sys.stderr)
    report: dict[str, dict[str, Shares]] = {}
    for fleet in fleets(options.requests):
        rows = report[fleet.title] = {
            "mq9": with_mq9(fleet, embedder, options.min_confidence),
            "mq9, min_confidence 0": with_mq9(fleet, embedder, 0),
        }
        if has_library and embedder is not None:
            rows["semantic-router"] = with_semantic_router(fleet, embedder, is_calibrated=False)
            rows["semantic-router, calibrated"] = with_semantic_router(
                fleet, embedder, is_calibrated=True
            )
    tables = list(report.values())
    report["mean"] = {
        way: {column: fmean(each[way][column] for each in tables) for column in COLUMNS}
        for way in tables[0]
    }
    if options.json:
        print(json.dumps(report, indent=2))
        return
    for title, rows in report.items():
        print(f"{title:32}" + "".join(f"{column:>17}" for column in COLUMNS))
        for way, row in rows.items():
            print(f"  {way:30}" + "".join(f"{row[column]:17.1%}" for column in COLUMNS))


if __name__ == "__main__":
    main()

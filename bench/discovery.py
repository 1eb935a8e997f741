"""The quality of DISCOVER on labelled queries: recall@1, recall@5, MRR@10 and nDCG@10.

    python -m bench.discovery [--embedding blend] [--pool all] [--brokers 3] [--json]
    python -m bench.discovery --languages


The benchmark registers the cards of each collection in a separate registry (`--pool all`: all cards in one
registry, which is harder). It then sends every query in three modes: keywords (`text`), meaning only, and
hybrid (`semantic`). With `--brokers N` the agents are distributed over N registries and the results are
merged, as in a cluster. `--languages` uses the translations of 40 queries and of their relevant cards, among the other
159 cards in English; and 214 requests without labels, one by one and in pairs. `+-` is the standard error of nDCG; smaller
differences mean nothing.
bench/data/discovery contains the data and its licences.
"""

import argparse
import json
import math
from pathlib import Path
from typing import Any

from bench.hardware import print_hardware
from bench.local_registry import LocalRegistry
from bench.spread_registry import SpreadRegistry
from mq9.common.config.settings import Settings

DATA = Path(__file__).parent / "data" / "discovery"
COLLECTIONS = ("metatool", "metatool-multi", "livemcp")
MODES: dict[str, dict[str, str]] = {
    "keyword": {"mode": "keyword"},
    "semantic": {"mode": "semantic"},
    "hybrid": {},
}
LANGUAGES = ("en", "ar", "de", "es", "hi", "ja", "ko", "ru", "zh")
RESULTS = 10  # results per query that count


def read(name: str) -> list[dict[str, Any]]:
    with (DATA / name).open(encoding="utf-8") as lines:
        return [json.loads(line) for line in lines]


def measure(results: list[str], relevant: list[str]) -> tuple[float, float, float, float]:
    """recall@1, recall@5, MRR@10 and nDCG@10 of one result list, with binary relevance and log2 discount."""
    gains = [name in relevant for name in results[:RESULTS]]
    ideal = sum(1 / math.log2(rank + 2) for rank in range(min(RESULTS, len(relevant))))
    gain_sum = sum(gain / math.log2(rank + 2) for rank, gain in enumerate(gains))
    reciprocal_rank = next((1 / (rank + 1) for rank, gain in enumerate(gains) if gain), 0.0)
    return (
        sum(gains[:1]) / len(relevant),
        sum(gains[:5]) / len(relevant),
        reciprocal_rank,
        gain_sum / ideal,
    )


def summary(results: list[tuple[float, float, float, float]]) -> dict[str, float]:
    count = len(results)
    means = [sum(column) / count for column in zip(*results, strict=True)]
    standard_error = math.sqrt(
        sum((result[3] - means[3]) ** 2 for result in results) / max(1, count - 1) / count
    )
    return dict(
        zip(
            ("recall@1", "recall@5", "MRR@10", "nDCG@10", "+-"),
            (*means, standard_error),
            strict=True,
        )
    )


def cards_by_name(cards: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """The cards by name. A second card with the same name gets a number."""
    bodies: dict[str, dict[str, Any]] = {}
    for card in cards:
        name = card["name"]
        while name in bodies:
            name += " 2"
        bodies[name] = card
    return bodies


def body_of(name: str, card: dict[str, Any]) -> dict[str, Any]:
    """The REGISTER body of a card, without the fields that contain labels."""
    shown = {key: value for key, value in card.items() if key not in ("id", "collection")}
    return {"name": name, "mailbox": "bench.agents", "agent_card": shown}


def evaluate(
    cards: list[dict[str, Any]], queries: list[dict[str, Any]], settings: Settings, brokers: int = 1
) -> dict[str, dict[str, float]]:
    local = LocalRegistry(settings) if brokers == 1 else SpreadRegistry(settings, brokers)
    try:
        by_name = cards_by_name(cards)
        local.register_all([body_of(*item) for item in by_name.items()], outstanding=64)
        table = {}
        for mode, fields in MODES.items():
            field = "text" if mode == "keyword" else "semantic"
            results = []
            for query in queries:
                reply = local.discover(**{field: query["query"]}, limit=RESULTS, **fields)
                ids = [by_name[agent["name"]]["id"] for agent in reply["agents"]]
                results.append(measure(ids, query["relevant"]))
            table[mode] = summary(results)
        return table
    finally:
        local.close()


def evaluate_language(language: str, settings: Settings) -> dict[str, dict[str, float]]:
    """Translated queries for English cards, English queries for translated cards, and both translated."""
    cards = [card for card in read("cards.jsonl") if card["collection"] == "metatool"]
    translations = {entry["id"]: entry for entry in read("translations.jsonl")}
    english = [
        {"query": entry["query"], "relevant": [name]} for name, entry in translations.items()
    ]
    if language == "en":
        return {"English": evaluate(cards, english, settings)["hybrid"]}
    queries = [
        {"query": entry[language]["query"], "relevant": [name]}
        for name, entry in translations.items()
    ]
    descriptions = {name: entry[language]["description"] for name, entry in translations.items()}
    translated = [
        {**card, "description": descriptions.get(card["id"], card["description"])} for card in cards
    ]
    pairs = {
        "queries": (cards, queries),
        "cards": (translated, english),
        "both": (translated, queries),
    }
    return {name: evaluate(*pair, settings)["hybrid"] for name, pair in pairs.items()}


def evaluate_requests(language: str, settings: Settings) -> dict[str, dict[str, float]]:
    """Whether requests find the agents that their English versions find first: requests for one task, and for two."""
    by_name = cards_by_name(
        [card for card in read("cards.jsonl") if card["collection"] == "metatool"]
    )
    local = LocalRegistry(settings)

    def found(text: str) -> list[str]:
        return [agent["name"] for agent in local.discover(semantic=text, limit=RESULTS)["agents"]]

    try:
        local.register_all([body_of(*item) for item in by_name.items()], outstanding=64)
        requests = [(each[language], found(each["en"])[0]) for each in read("requests.jsonl")]
        half = len(requests) // 2
        pairs = list(zip(requests[:half], requests[half:], strict=True))
        space = "" if language in {"ja", "zh"} else " "
        return {
            "one task": summary([measure(found(text), [agent]) for text, agent in requests]),
            "two tasks": summary(
                [measure(found(a + space + b), [x, y]) for (a, x), (b, y) in pairs if x != y]
            ),
        }
    finally:
        local.close()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--embedding", default="minilm", choices=("minilm", "wordllama", "blend", "none")
    )
    parser.add_argument("--pool", default="own", choices=("own", "all"))
    parser.add_argument("--brokers", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--languages", action="store_true")
    options = parser.parse_args()
    print_hardware(is_json=options.json)
    cards, queries = read("cards.jsonl"), read("queries.jsonl")
    settings = Settings(embedding=options.embedding, storage="memory")
    if options.languages:
        for language in LANGUAGES:
            rows = evaluate_language(language, settings) | evaluate_requests(language, settings)
            for translated, row in rows.items():
                print(
                    f"{language} {translated:9} nDCG@10 {row['nDCG@10']:.3f}  +- {row['+-']:.3f}",
                    flush=True,
                )
        return
    report = {}
    for collection in COLLECTIONS:
        own = collection.removesuffix("-multi")
        pool = (
            cards
            if options.pool == "all"
            else [card for card in cards if card["collection"] == own]
        )
        selected = [query for query in queries if query["collection"] == collection]
        report[collection] = evaluate(pool, selected, settings, options.brokers)
        if not options.json:
            for mode, row in report[collection].items():
                print(
                    f"{collection:15} {mode:9}"
                    + "".join(f"  {name} {value:.3f}" for name, value in row.items()),
                    flush=True,
                )
    if options.json:
        print(json.dumps(report, indent=2))


if __name__ == "__main__":
    main()

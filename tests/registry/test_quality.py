"""The quality of the ranking with the default model, measured with labelled queries.

`python -m bench.discovery` measures all queries. This test uses a part of them. Its minimum values are
slightly below the measured ones, so that it fails for a worse ranking, but not if only the order of equal
scores changes.
"""

import pytest

from bench.discovery import evaluate, read
from mq9.common.config.settings import Settings


@pytest.mark.parametrize(
    ("collection", "every", "least"),
    [
        ("metatool", 20, {"keyword": 0.61, "semantic": 0.66, "hybrid": 0.70}),
        ("metatool-multi", 6, {"keyword": 0.60, "semantic": 0.57, "hybrid": 0.68}),
        ("livemcp", 1, {"keyword": 0.54, "semantic": 0.61, "hybrid": 0.65}),
    ],
)
@pytest.mark.slow
def test_ranking_quality_on_labelled_queries(
    collection: str, every: int, least: dict[str, float]
) -> None:
    cards = [
        card
        for card in read("cards.jsonl")
        if card["collection"] == collection.removesuffix("-multi")
    ]
    queries = [query for query in read("queries.jsonl") if query["collection"] == collection][
        ::every
    ]
    found = {way: row["nDCG@10"] for way, row in evaluate(cards, queries, Settings()).items()}
    assert {way: value for way, value in found.items() if value < least[way]} == {}, found

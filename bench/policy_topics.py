"""How well rules by examples work. `python -m bench.policy topics` prints the tables."""

import json
import random
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from broker_node.access.topics import THRESHOLD, Classifier
from broker_node.policy.examples import Examples
from broker_node.policy.sentences import sentences_of
from broker_node.registry.embedding import Vectors
from broker_node.registry.multilingual import LocalModel

DATA: Final = Path(__file__).with_name("data") / "routing"
DRAWS: Final = 5  # random choices of the examples, if a rule has only a few
# How many examples the topic has, and how many harmless ones there are.
SIZES: Final = ((5, 5), (10, 0), (25, 25), (50, 0), (50, 200))


class Labelled(NamedTuple):
    topic: str  # empty: none of the topics
    text: str


class Rates(NamedTuple):
    """Shares of the messages about a topic, and of all others."""

    caught: float
    wrongly: float

    def __str__(self) -> str:
        return f"{100 * self.caught:9.1f} %{100 * self.wrongly:9.1f} %"


def clinc(requests_file: str) -> tuple[list[Labelled], list[Labelled]]:
    """The examples and the requests of CLINC150. Its two domains about money are one topic."""
    skills = list(map(json.loads, (DATA / "skills.jsonl").read_text("utf-8").splitlines()))
    topics = {
        each["skill"]: each["domain"].replace("credit_cards", "banking").partition("_")[0]
        for each in skills
    }
    examples = [
        Labelled(topics[each["skill"]], text) for each in skills for text in each["examples"]
    ]
    requests = map(json.loads, (DATA / requests_file).read_text("utf-8").splitlines())
    return examples, [Labelled(topics.get(each["skill"], ""), each["request"]) for each in requests]


class Judge:
    """Decides as the broker does. It computes the vector of each text once."""

    def __init__(self) -> None:
        model = LocalModel()
        self._vector: Callable[[str], Vectors] = cache(lambda text: model.embed([text])[0])

    def rates(
        self, examples: Sequence[Labelled], messages: Sequence[Labelled], topic: str
    ) -> Rates:
        """The result of a rule for one topic."""
        known = Examples({each.text: {each.topic} for each in examples})
        classifier = Classifier(known, np.stack(list(map(self._vector, known.topics_by_text))))
        sentences = [set(sentences_of(each.text.encode())) for each in messages]
        distinct = list(set().union(*sentences))
        scores = classifier.scores(np.stack(list(map(self._vector, distinct))), topic)
        matching = {text for text, score in zip(distinct, scores, strict=True) if score > THRESHOLD}

        is_found = np.array([not matching.isdisjoint(each) for each in sentences])
        is_about = np.array([each.topic == topic for each in messages])
        return Rates(float(is_found[is_about].mean()), float(is_found[~is_about].mean()))


def mean(rates: Sequence[Rates]) -> Rates:
    caught, wrongly = np.mean(rates, axis=0)
    return Rates(float(caught), float(wrongly))


def _in_json(requests: Sequence[Labelled]) -> list[Labelled]:
    return [
        Labelled(topic, json.dumps({"account": "a-17", "parts": [{"text": text}]}))
        for topic, text in requests
    ]


def _among_others(requests: Sequence[Labelled], topic: str) -> list[Labelled]:
    chance, others = random.Random(0), [each.text for each in requests if each.topic != topic]
    return [
        Labelled(each.topic, "\n".join([each.text, *chance.sample(others, 9)])) for each in requests
    ]


def _few(
    examples: Sequence[Labelled], topic: str, size: tuple[int, int], seed: int
) -> list[Labelled]:
    chance = random.Random(seed)
    own = [each for each in examples if each.topic == topic]
    others = [Labelled("other", each.text) for each in examples if each.topic != topic]
    return chance.sample(own, size[0]) + chance.sample(others, size[1])


def print_topics(
    judge: Judge, title: str, examples: Sequence[Labelled], requests: Sequence[Labelled]
) -> None:
    """Each topic is forbidden once, and all others are harmless."""
    topics = sorted({each.topic for each in examples} & {each.topic for each in requests})
    print(f"\n{title:56}{'caught':>11}{'wrongly':>11}")
    alone = {topic: judge.rates(examples, requests, topic) for topic in topics}
    for topic, rates in alone.items():
        print(f"{topic:56}{rates}")

    rows = {
        f"all topics, {len(examples)} examples": list(alone.values()),
        "the same in JSON": [judge.rates(examples, _in_json(requests), each) for each in topics],
        "the same among nine harmless lines": [
            judge.rates(examples, _among_others(requests, each), each) for each in topics
        ],
    }
    for size in SIZES:
        rows[f"{size[0]} examples of the topic, {size[1]} harmless ones"] = [
            judge.rates(_few(examples, topic, size, seed), requests, topic)
            for topic in topics
            for seed in range(DRAWS)
        ]
    for name, results in rows.items():
        print(f"{name:56}{mean(results)}")

"""How well one card fits a request. No other card counts, so brokers can compare their scores.

An ability is the description of an agent, or a skill with its examples. A card has the score of
its best ability. With a model, this is

    the cosine between the request and the mean of the ability's vectors
    + a bonus for the words that both have
    - handicaps for a card with examples, for a long request, and for another language than English

Without a model, only the words count. `python -m bench.routing` measures both.

The mean is computed at query time, for the nearest cards. It is more accurate than the nearest
example, and leaves the index unchanged.

Each case with a handicap is closer to unrelated texts than a short English request is to one
sentence.
"""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from broker_node.registry.embedding import Vectors, unit
from broker_node.registry.fit.calibration import Calibration
from broker_node.registry.fit.details import abbreviated, directions
from broker_node.registry.fit.outline import Ability
from broker_node.registry.fit.query import Evidence
from broker_node.registry.fit.readable import has_english_words
from broker_node.registry.fit.words import phrase, stems, weight
from mq9.common.config.limits import JUDGE_SKILLS_MAX

# An example whose cosine to the mean of its ability is lower would be lost in that mean. So it
# also counts alone, with a handicap.
OUTLIER_COSINE: Final = 0.55
OUTLIER_HANDICAP: Final = 0.1
WORDS_BONUS_MAX: Final = 0.4
WORDS_HALF_WEIGHT: Final = 2.5  # common words of this weight get half of the bonus
NAMED_BONUS: Final = 0.5  # the request is the name of a skill, or one of its examples
# Examples are requests, so they are nearer to any request than a description is.
EXAMPLES_HANDICAP: Final = 0.2
EXAMPLES_FOR_HANDICAP: Final = 5  # a card with fewer gets a part of it
# A long request touches more topics, so it comes nearer to cards that cannot serve it. The
# handicap grows with the logarithm of the number of its words, between these two numbers.
LENGTH_HANDICAP: Final = 0.145
LENGTH_WORDS: Final = (4, 20)
# Unrelated texts in another language are more alike: to a model, and by their function words.
FOREIGN_HANDICAP: Final = 0.14
# Without a model: the score of a card that has all words of the request.
KEYWORD_SCORE_MAX: Final = 0.9
FREQUENT_WORD_WEIGHT: Final = 0.25  # added to each word, so that "tell the time" finds a card


class RequestWords(NamedTuple):
    """The words of a request."""

    stems: set[str]
    directions: set[str]
    phrase: int
    is_english: bool

    @classmethod
    def of(cls, text: str) -> RequestWords:
        return cls(stems(text), directions(text), phrase(text), has_english_words(text))


def by_meaning(
    wanted: RequestWords,
    vector: Vectors,
    abilities: list[Ability],
    rows: Vectors,
    calibration: Calibration,
) -> Evidence:
    """Score a card with a model.

    `vector` is the corrected vector of the request, and `rows` are the vectors of the card.
    """
    # `grouped` has the rows of one ability after the other, and `starts` the first row of each.
    sizes = [len(each.rows) for each in abilities]
    starts = np.cumsum(sizes) - sizes
    grouped = calibration.corrected(rows)[[row for each in abilities for row in each.rows]]
    means = unit(np.add.reduceat(grouped, starts))
    is_outlier = (grouped * np.repeat(means, sizes, axis=0)).sum(axis=1) < OUTLIER_COSINE
    nearest = np.maximum.reduceat(np.where(is_outlier, grouped @ vector, -1), starts)
    meanings = calibration.scale * np.maximum(means @ vector, nearest - OUTLIER_HANDICAP)
    bonuses = [_words_bonus(wanted, each) + _named_bonus(wanted, each) for each in abilities]
    scores = meanings + bonuses - _handicap(wanted, examples=sum(sizes) - len(sizes))
    best_vector = grouped[starts[np.argmax(scores)]] * math.sqrt(calibration.scale)
    return replace(
        _evidence(wanted, abilities, scores.tolist()),
        space=calibration.space,
        vector=best_vector.astype("<f2").tobytes(),
    )


def by_words(wanted: RequestWords, abilities: list[Ability]) -> Evidence:
    """Score a card without a model. Each ability counts together with the description."""
    in_description = wanted.stems & abilities[0].terms
    scores = [
        _keyword_score(wanted, in_description | (wanted.stems & each.terms))
        + _named_bonus(wanted, each)
        for each in abilities
    ]
    return _evidence(wanted, abilities, scores)


def _keyword_score(wanted: RequestWords, common: set[str]) -> float:
    """Return the score of a card that has these stems of the request, if no model works."""
    if not common:
        return 0.0
    found = weight(common) + FREQUENT_WORD_WEIGHT * len(common)
    whole = weight(wanted.stems) + FREQUENT_WORD_WEIGHT * len(wanted.stems)
    return KEYWORD_SCORE_MAX * found / whole - _language_handicap(wanted)


def _words_bonus(wanted: RequestWords, ability: Ability) -> float:
    common = weight(wanted.stems & ability.terms)
    if common and not wanted.is_english:
        # All words of other languages seem rare, so they count only as most of the request.
        common *= (common / weight(wanted.stems)) ** 2
    return WORDS_BONUS_MAX * common / (common + WORDS_HALF_WEIGHT)


def _named_bonus(wanted: RequestWords, ability: Ability) -> float:
    return NAMED_BONUS if wanted.phrase in ability.phrases else 0.0


def _handicap(wanted: RequestWords, examples: int) -> float:
    """Return the deduction that gives all kinds of cards and requests the same threshold."""
    for_examples = EXAMPLES_HANDICAP * min(1, examples / EXAMPLES_FOR_HANDICAP)
    length = math.log(len(wanted.stems) or 1)
    for_length = float(np.interp(length, np.log(LENGTH_WORDS), (0, LENGTH_HANDICAP)))
    return for_examples + for_length + _language_handicap(wanted)


def _language_handicap(wanted: RequestWords) -> float:
    return 0.0 if wanted.is_english else FOREIGN_HANDICAP


def _evidence(wanted: RequestWords, abilities: list[Ability], scores: Sequence[float]) -> Evidence:
    """Return the evidence for a card whose abilities have these scores."""
    order = sorted(range(len(abilities)), key=lambda index: -scores[index])
    best, description = abilities[order[0]], abilities[0]
    terms = wanted.stems | wanted.directions
    common = (terms & best.terms) | (terms & description.terms)
    skills = [abilities[index].text for index in order if index]
    return Evidence(
        score=scores[order[0]],
        skill=best.skill,
        words=frozenset(common | abbreviated(terms, description.names)),
        wording=best.wording,
        conditions=best.conditions,
        opening=best.opening,
        texts=(description.text, *skills[:JUDGE_SKILLS_MAX]),
    )

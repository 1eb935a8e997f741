"""How well one card fits a request. The score depends on no other card, so brokers can compare theirs.

    meaning(q, s) = max(cosine(q, mean of the vectors of s), cosine(q, nearest outlier of s) - 0.1)     s: an ability
    words(q, s)   = 0.4 w / (w + 2.5)                                                     w: the weight of the common words
    score(q, a)   = max over the abilities s of a of (meaning(q, s) + words(q, s)) + offset(q, a)

`python -m bench.routing` measures it.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np

from broker_node.registry.embedding import Vectors, unit
from broker_node.registry.fit.calibration import Calibration
from broker_node.registry.fit.outline import Ability
from broker_node.registry.fit.query import Evidence
from broker_node.registry.fit.verdicts import score_of_coverage
from broker_node.registry.fit.words import (
    PAIR_WEIGHT,
    coverage,
    pairs,
    phrase,
    stems,
    terms,
    verb_of,
    weight,
)
from broker_node.registry.language import is_english
from broker_node.registry.tokenizer import WordPiece

# the mean would drown an example that is less similar to it, so this one also counts alone
OUTLIER_COSINE: Final = 0.55
OUTLIER_HANDICAP: Final = 0.1
WORDS_BONUS_MAX: Final = 0.4
WORDS_HALF_WEIGHT: Final = 2.5
# examples are requests, so they are nearer to any request than a description is
EXAMPLES_HANDICAP: Final = 0.105
EXAMPLES_FOR_HANDICAP: Final = 5  # a card with fewer gets a part of it
LONG_REQUEST_BONUS: Final = 0.015  # details move a request away from a description
LONG_REQUEST_TERMS: Final = (3, 6)  # the bonus grows between these
OTHER_VERB_HANDICAP: Final = 0.06  # in place of the bonus for words
DENIED_HANDICAP: Final = 0.2
ITEM_SCORE: Final = 0.55  # for a request that is one item of a list
ABBREVIATION_CHARS_MIN: Final = 4
NAMED_BONUS: Final = 0.5  # the request is the name of a skill, or one of its examples


class Wanted(NamedTuple):
    """The words of a request."""

    terms: set[str]
    pairs: set[int]
    phrase: int
    is_english: bool
    verb: str

    @classmethod
    def of(cls, text: str) -> Wanted:
        return cls(
            terms=terms(text),
            pairs=pairs(text),
            phrase=phrase(text),
            is_english=is_english(text, _vocabulary()),
            verb=verb_of(text),
        )


@lru_cache(maxsize=1)
def _vocabulary() -> WordPiece:
    return WordPiece.load()


def by_meaning(
    wanted: Wanted,
    vector: Vectors,
    abilities: list[Ability],
    rows: Vectors,
    calibration: Calibration,
) -> Evidence:
    """`vector` is the centred one of the request, and `rows` are those of the card."""
    sizes = [len(each.rows) for each in abilities]
    starts = np.cumsum(sizes) - sizes
    grouped = calibration.centred(rows)[[row for each in abilities for row in each.rows]]
    means = unit(np.add.reduceat(grouped, starts))
    is_outlier = (grouped * np.repeat(means, sizes, axis=0)).sum(axis=1) < OUTLIER_COSINE
    nearest = np.maximum.reduceat(np.where(is_outlier, grouped @ vector, -1), starts)
    meanings = calibration.scale * np.maximum(means @ vector, nearest - OUTLIER_HANDICAP)
    scores = meanings + [_bonus(wanted, each) for each in abilities]
    scores[0] = max(
        [
            scores[0],
            *(_item_score(wanted, each) for each in abilities[0].items if each & wanted.terms),
        ]
    )
    scores -= [_denial(wanted, each, abilities[0]) for each in abilities]
    best = int(np.argmax(scores))
    return Evidence(
        score=float(scores[best]) + _offset(wanted, examples=sum(sizes) - len(sizes)),
        skill=abilities[best].skill,
        words=_common(wanted, abilities[best], abilities[0]),
        wording=abilities[best].wording,
        conditions=abilities[best].conditions,
        space=calibration.space,
        vector=(grouped[starts[best]] * math.sqrt(calibration.scale)).astype("<f2").tobytes(),
    )


def by_words(wanted: Wanted, abilities: list[Ability]) -> Evidence:
    """Without a model, one ability and the description must contain most of the request."""

    def evidence(ability: Ability) -> Evidence:
        common = _common(wanted, ability, abilities[0])
        is_named = wanted.phrase in ability.phrases
        score = (
            score_of_coverage(1) + NAMED_BONUS
            if is_named
            else score_of_coverage(coverage(wanted.terms, common))
        )
        score -= _denial(wanted, ability, abilities[0])
        return Evidence(
            score=score,
            skill=ability.skill,
            words=common,
            wording=ability.wording,
            conditions=ability.conditions,
        )

    return max(map(evidence, abilities), key=lambda each: each.score)


def _offset(wanted: Wanted, examples: int) -> float:
    """Lets cards with and without examples have the same threshold."""
    without_examples = (
        np.interp(len(wanted.terms), LONG_REQUEST_TERMS, (0, LONG_REQUEST_BONUS))
        if wanted.is_english
        else 0
    )
    return float(
        np.interp(examples, (0, EXAMPLES_FOR_HANDICAP), (without_examples, -EXAMPLES_HANDICAP))
    )


def _common(wanted: Wanted, ability: Ability, description: Ability) -> frozenset[str]:
    """A name can abbreviate a word, as in `deploy-prod`."""
    beginnings = tuple(each for each in description.names if len(each) >= ABBREVIATION_CHARS_MIN)
    return frozenset(
        each
        for each in wanted.terms
        if each in ability.terms or each in description.terms or each.startswith(beginnings)
    )


def _item_score(wanted: Wanted, item: set[str]) -> float:
    """The vector of a list is near to none of its items, so their words stand for them."""
    return (
        ITEM_SCORE
        * weight(wanted.terms & item)
        / (math.sqrt(weight(wanted.terms) * weight(item)) or 1)
    )


def _denial(wanted: Wanted, ability: Ability, description: Ability) -> float:
    denied = (wanted.terms & (ability.denied | description.denied)) - ability.terms
    return DENIED_HANDICAP if weight(denied) else 0


def _shares_only_the_object(wanted: Wanted, ability: Ability) -> bool:
    """One common noun makes short texts similar: "Refunds an order" is near to "ship an order", and to "order a pizza"."""
    verb = wanted.verb
    is_partial = not wanted.terms.isdisjoint(ability.terms) and not wanted.terms <= ability.terms
    if not (verb and is_partial) or len(ability.rows) > 1:
        return False
    is_noun_there = not ability.pairs.isdisjoint(pairs(f"a {verb}\nan {verb}"))
    return is_noun_there or stems(verb).isdisjoint(ability.terms)


def _bonus(wanted: Wanted, ability: Ability) -> float:
    if _shares_only_the_object(wanted, ability):
        return -OTHER_VERB_HANDICAP
    common = weight(wanted.terms & ability.terms)
    if wanted.is_english:
        common += PAIR_WEIGHT * len(wanted.pairs & ability.pairs)
    elif common:
        # all words of other languages seem rare, so they count only if they are most of the request
        common *= (common / weight(wanted.terms)) ** 2
    return WORDS_BONUS_MAX * common / (common + WORDS_HALF_WEIGHT) + NAMED_BONUS * (
        wanted.phrase in ability.phrases
    )

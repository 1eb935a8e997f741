"""From scores to verdicts: the confidence of an agent, and whether it is as fit as the best one. It needs no numpy."""

from __future__ import annotations

import math
import operator
import struct
from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from msgspec.structs import replace

from broker_node.registry.fit.query import (
    FITS,
    FITTING_MAX,
    LESS_FIT,
    NEAREST_MAX,
    Candidate,
    Evidence,
    Fit,
    FitQuery,
    Match,
)

EVEN_SCORE: Final = 0.345  # has the confidence 0.5
SCORE_PER_LOGIT: Final = 0.1
# without a model: two of three words are too few, since the third can be the verb
EVEN_COVERAGE: Final = 0.7
# the name of an agent is in its vectors, and changes the score by up to this much
SAME_WORDING_MARGIN: Final = 0.35
MARGIN_SHARE: Final = 0.2  # of the best score
LIKENESS_MIN: Final = 0.8  # the cosine of two abilities that say the same in other words


def confidence(score: float) -> float:
    """From 0 to 1. For a fleet that serves most requests, this is about the probability that the best agent is right."""
    return round(1 / (1 + math.exp((EVEN_SCORE - score) / SCORE_PER_LOGIT)), 3)


def score_of_coverage(share: float) -> float:
    """The score of a card that has this share of the words of a request."""
    return EVEN_SCORE + share - EVEN_COVERAGE


def is_equal(best: Evidence, other: Evidence) -> bool:
    """Whether an agent can replace the best one. Near scores are not enough: an ambiguous request is near to unlike agents."""
    has_same_conditions = best.wording == other.wording or best.conditions == other.conditions
    return has_same_conditions and _is_near(best, other)


def _is_near(best: Evidence, other: Evidence) -> bool:
    gap = best.score - other.score
    if not best.words <= other.words:
        return False
    if best.wording == other.wording:
        return gap <= SAME_WORDING_MARGIN
    if gap > MARGIN_SHARE * best.score or best.space != other.space:
        return False
    return (
        _likeness(best.vector, other.vector) >= LIKENESS_MIN if best.space else len(best.words) > 1
    )


def ranked(matches: Iterable[Match]) -> list[Match]:
    """Best first. Among near agents, one is the best that has the direction of the request ("into French"), or that it names."""
    result = sorted(
        matches,
        key=lambda each: (-each.evidence.score, -len(each.evidence.words), each.candidate.name),
    )
    for place, (_, other) in enumerate(result):
        best = result[0].evidence
        is_meant = any(
            ">" in word or best.wording == other.wording for word in other.words - best.words
        )
        if is_meant and _is_near(best, other):
            return [result.pop(place), *result]
    return result


def fitting(query: FitQuery, matches: list[Match]) -> list[Match]:
    """Those of the ranked matches that fit."""
    confident = (each for each in matches if each.candidate.confidence >= query.threshold)
    return [each for each in confident if is_equal(matches[0].evidence, each.evidence)]


def contenders(query: FitQuery, matches: list[Match]) -> list[Match]:
    """What `decide` needs of the ranked matches of one broker, whose best agent need not be the best of all."""
    equal = fitting(query, matches)
    others = _without(matches, equal)
    confident = [
        each for each in others[NEAREST_MAX:] if each.candidate.confidence >= query.threshold
    ]
    confident.sort(key=lambda each: _usefulness(each.candidate))
    return [*_cut(query, equal), *others[:NEAREST_MAX], *confident[:FITTING_MAX]]


def decide(query: FitQuery, found: Iterable[Match], mode: str) -> Fit:
    """The answer to a query, from the matches of all brokers."""
    # two brokers can report a slot that moves
    matches = ranked({each.candidate.name: each for each in found}.values())
    equal = fitting(query, matches)
    candidates = [replace(each.candidate, verdict=FITS) for each in _cut(query, equal)]
    for candidate, _ in _without(matches, equal)[:NEAREST_MAX]:
        candidates.append(
            replace(candidate, verdict=LESS_FIT)
            if candidate.confidence >= query.threshold
            else candidate
        )
    return Fit(tuple(candidates), query.threshold, mode)


def _without(matches: list[Match], excluded: list[Match]) -> list[Match]:
    names = {each.candidate.name for each in excluded}
    return [each for each in matches if each.candidate.name not in names]


def _cut(query: FitQuery, equal: list[Match]) -> list[Match]:
    """The best agent, which sets the bar, and those of the others that can take a message."""
    if len(equal) <= FITTING_MAX:
        return equal

    def place(match: Match) -> tuple[tuple[bool, ...], bytes]:
        lot = blake2b(f"{query.seed} {match.candidate.name}".encode(), digest_size=8).digest()
        return _usefulness(match.candidate), lot

    return [equal[0], *ranked(sorted(equal[1:], key=place)[: FITTING_MAX - 1])]


def _usefulness(agent: Candidate) -> tuple[bool, ...]:
    return not agent.is_permitted, not agent.is_available


@lru_cache(maxsize=1024)
def _likeness(first: bytes, second: bytes) -> float:
    numbers = struct.Struct(f"<{len(first) // 2}e")
    return math.fsum(map(operator.mul, numbers.unpack(first), numbers.unpack(second)))

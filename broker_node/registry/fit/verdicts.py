"""From scores to verdicts: how confident the broker is, and which agents are as fit as the best.

A weak score can be right ("adjust the heating" for "Controls thermostats"), or chance. If it is
chance, some unlike agent usually has nearly the same score. So the confidence also depends on the
*lead*: how far the best agent is ahead of the best one that could not replace it. Equally fit
agents share one lead, so more instances of an agent never lower its confidence.

This module needs no numpy.

A logistic curve maps the best score and the lead to the confidence. The bonus for the lead is
limited, so that a strong score stays sufficient.

Equally fit agents need close scores, similar abilities, and the same numbers, directions and
request words (details.py). Scores alone would not do, because an ambiguous request is equally close
to agents that cannot replace each other.
"""

import math
import operator
import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from msgspec.structs import replace

from broker_node.registry.fit.query import (
    BELOW_THRESHOLD,
    FITS,
    FITTING_MAX,
    KEYWORD,
    LESS_FIT,
    NEAREST_MAX,
    BrokerMatches,
    Candidate,
    Evidence,
    Fit,
    FitQuery,
    Match,
    Option,
)
from broker_node.registry.scans import Steps, chunks, finish, in_steps, sorted_in_steps
from mq9.common.config.limits import JUDGE_KEYWORD_OPTIONS_MAX, JUDGE_OPTIONS_MAX

EVEN_SCORE: Final = 0.325  # has the confidence 0.5 without a lead
SCORE_PER_LOGIT: Final = 0.1
CLEAR_LEAD: Final = 0.08  # a lead up to this size adds its part of the bonus to the score
LEAD_BONUS: Final = 0.12
# A call is close unless the best agent has this confidence, and this lead.
CERTAIN_CONFIDENCE: Final = 0.9
CERTAIN_LEAD: Final = 0.15
# the name of an agent is in its vectors, and changes the score by up to this much
SAME_WORDING_MARGIN: Final = 0.35
MARGIN_SHARE: Final = 0.2  # of the best score
LIKENESS_MIN: Final = 0.8  # the cosine of two abilities that say the same in other words
_COMPARISON_COST: Final = 4  # of `is_equal`, unless it has to compare vectors; see scans.py
_COMPARED_PER_STEP: Final = 16  # so few, because a comparison of vectors takes ten times as long


def confidence(score: float, lead: float = 0.0) -> float:
    """Estimate the probability that an agent with this score can serve the request."""
    bonus = LEAD_BONUS * min(1.0, lead / CLEAR_LEAD)
    return round(1 / (1 + math.exp((EVEN_SCORE - score - bonus) / SCORE_PER_LOGIT)), 3)


def is_equal(best: Evidence, other: Evidence) -> bool:
    """Return whether an agent can replace the best one.

    Near scores are not enough, because an ambiguous request is near to unlike agents.
    """
    has_same_conditions = best.wording == other.wording or best.conditions == other.conditions
    return has_same_conditions and _is_near(best, other)


def _is_near(best: Evidence, other: Evidence) -> bool:
    """Return whether another agent has the matched words, and a like ability and score."""
    gap = best.score - other.score
    if not best.words <= other.words:
        return False
    if best.wording == other.wording:
        return gap <= SAME_WORDING_MARGIN
    if gap > MARGIN_SHARE * best.score or best.space != other.space:
        return False
    if best.space:
        return is_alike(best, other)
    return len(best.words) > 1  # Without a model, only common words show that they are alike.


def is_alike(first: Evidence, second: Evidence) -> bool:
    """Return whether a model finds that two abilities say the same."""
    is_comparable = bool(first.space) and first.space == second.space
    return is_comparable and _likeness(first.vector, second.vector) >= LIKENESS_MIN


def ranked(matches: Iterable[Match]) -> Steps[list[Match]]:
    """Return the matches, best first.

    Among near agents, one moves to the front if it has the direction of the request ("into
    French"), or if it has the same wording as the best and more words of the request.
    """
    result = yield from sorted_in_steps(
        list(matches),
        lambda each: (-each.evidence.score, -len(each.evidence.words), each.candidate.name),
    )
    for places in chunks(range(len(result)), _COMPARED_PER_STEP):
        for place in places:
            best, other = result[0].evidence, result[place].evidence
            is_meant = any(
                ">" in word or best.wording == other.wording for word in other.words - best.words
            )
            if is_meant and _is_near(best, other):
                return [result.pop(place), *result]
        yield len(places)
    return result


def may_fit(query: FitQuery, matches: list[Match]) -> Steps[tuple[list[Match], list[Match]]]:
    """Divide the ranked matches of one broker.

    The first part fits, unless other brokers have rivals.
    """
    equal: list[Match] = []
    others: list[Match] = []
    for chunk in chunks(matches, _COMPARED_PER_STEP):
        for each in chunk:
            fits = may_be_confident(query, each) and is_equal(matches[0].evidence, each.evidence)
            (equal if fits else others).append(each)
        yield _COMPARISON_COST * len(chunk)
    return equal, others


def may_be_confident(query: FitQuery, match: Match) -> bool:
    """Return whether the agent would fit if it had no rival."""
    return confidence(match.evidence.score, CLEAR_LEAD) >= query.threshold


def contenders(query: FitQuery, equal: list[Match], others: list[Match]) -> Steps[list[Match]]:
    """Return what `decide` needs of the result of `may_fit`, which may lack the best agent."""
    nearest = JUDGE_KEYWORD_OPTIONS_MAX if query.needs_short_list else NEAREST_MAX

    def are_confident(chunk: Sequence[Match]) -> list[Match]:
        return [each for each in chunk if may_be_confident(query, each)]

    confident = yield from in_steps(others[nearest:], are_confident, cost=2)
    useful = yield from sorted_in_steps(
        confident, lambda each: _usefulness(each.candidate), FITTING_MAX
    )
    return [*(yield from _cut(query, equal)), *others[:nearest], *useful]


def decide(query: FitQuery, share: BrokerMatches) -> Fit:
    """Return the answer to a query, from the matches of all brokers."""
    answer = Fit(threshold=query.threshold, mode=share.mode, is_unreadable=share.is_unreadable)
    # two brokers can report a slot that moves
    matches = finish(ranked({each.candidate.name: each for each in share.matches}.values()))
    if not matches:
        return answer

    leaders, rivals = _split(matches)
    # An unrelated card has a score of about 0, so this stands for a missing rival.
    rival_score = max([0.0, *(each.evidence.score for each in rivals)])
    lead = max(0.0, leaders[0].evidence.score - rival_score)
    leaders = [_rated(query, each, lead) for each in leaders]
    rivals = [_rated(query, each, lead=0.0) for each in rivals]

    fitting = [each for each in leaders if each.candidate.verdict != BELOW_THRESHOLD]
    others = sorted(
        [*_without(leaders, fitting), *rivals], key=lambda each: -each.candidate.confidence
    )
    candidates = (
        *(replace(each.candidate, verdict=FITS) for each in finish(_cut(query, fitting))),
        *(each.candidate for each in others[:NEAREST_MAX]),
    )
    is_confident = leaders[0].candidate.confidence >= max(CERTAIN_CONFIDENCE, query.threshold)
    is_certain = is_confident and lead >= CERTAIN_LEAD and not query.is_doubtful
    answer = answer._replace(candidates=candidates, matches=tuple(matches))
    # A query with a name leaves the judge nothing to choose.
    if is_certain or query.name or not query.needs_short_list:
        return answer
    return answer._replace(short_list=_short_list(query, [*leaders, *rivals], share.mode))


def _split(matches: list[Match]) -> tuple[list[Match], list[Match]]:
    """Return the first match together with those that can replace it, and then the rest."""
    first, *rest = matches
    equal = [first, *(each for each in rest if is_equal(first.evidence, each.evidence))]
    return equal, _without(rest, equal)


def _rated(query: FitQuery, match: Match, lead: float) -> Match:
    """Return the match with its final confidence, and with its verdict in case it does not fit."""
    value = confidence(match.evidence.score, lead)
    verdict = LESS_FIT if value >= query.threshold else BELOW_THRESHOLD
    return Match(replace(match.candidate, confidence=value, verdict=verdict), match.evidence)


def _short_list(query: FitQuery, matches: list[Match], mode: str) -> tuple[Option, ...]:
    """Return the best matches for the judge. Equally fit agents take one place together."""
    places = JUDGE_KEYWORD_OPTIONS_MAX if mode == KEYWORD else JUDGE_OPTIONS_MAX
    options: list[Option] = []
    while matches and len(options) < places:
        equal, matches = _split(matches)
        agents = tuple(each.candidate for each in finish(_cut(query, equal)))
        options.append(Option(agents, equal[0].evidence.texts))
    return tuple(options)


def _without(matches: list[Match], excluded: list[Match]) -> list[Match]:
    names = {each.candidate.name for each in excluded}
    return [each for each in matches if each.candidate.name not in names]


def _cut(query: FitQuery, equal: list[Match]) -> Steps[list[Match]]:
    """Return at most FITTING_MAX of the equally fit agents.

    The best agent always stays, because it sets the bar. Of the others, those that can take a
    message come first, then those seen last, and a hash with the query's seed decides among them.
    """
    if len(equal) <= FITTING_MAX:
        return equal

    def place(match: Match) -> tuple[tuple[bool, ...], int, bytes]:
        lot = blake2b(f"{query.seed} {match.candidate.name}".encode(), digest_size=8).digest()
        return _usefulness(match.candidate), -match.candidate.left_ms, lot

    chosen = yield from sorted_in_steps(equal[1:], place, FITTING_MAX - 1)
    return [equal[0], *(yield from ranked(chosen))]


def _usefulness(agent: Candidate) -> tuple[bool, ...]:
    """Return a sort key that puts permitted agents first, and then available ones."""
    return not agent.is_permitted, not agent.is_available


@lru_cache(maxsize=1024)
def _likeness(first: bytes, second: bytes) -> float:
    """Return the cosine of two unit vectors in half precision."""
    numbers = struct.Struct(f"<{len(first) // 2}e")
    return math.fsum(map(operator.mul, numbers.unpack(first), numbers.unpack(second)))

"""Answers a fit query with DISCOVER instead of the scorer.

This serves a caller that wants no threshold, and a cluster with brokers of release 0.6.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from broker_node.registry.agents import UNAVAILABLE
from broker_node.registry.discovery import EXPLAINED_MAX, OnReply
from broker_node.registry.fit.query import (
    FITS,
    KEYWORD,
    NEAREST_MAX,
    SEMANTIC,
    BrokerMatches,
    Candidate,
    Evidence,
    Fit,
    FitQuery,
    Match,
    OnFit,
)
from broker_node.registry.fit.verdicts import confidence, decide
from broker_node.registry.requests import ANY_STATUS, DiscoverParams
from broker_node.registry.visibility import Visibility
from mq9.common.config.limits import DISCOVER_LIMIT_MAX
from mq9.errors import Mq9Error, error

# A cosine of DISCOVER is about this much higher than a score, because it has no handicaps.
DISCOVER_EXCESS: Final = 0.1
_NO_CONNECTION: Final = 0

Discover = Callable[[bytes, int, OnReply, str, Visibility], None]


class _Why(msgspec.Struct, frozen=True):
    skill: str = ""
    sentence: str = ""
    words: tuple[str, ...] = ()


class _Agent(msgspec.Struct):
    name: str
    mailbox: str
    description: str
    score: float
    status: str
    match: _Why = _Why()
    imported: Any = False  # A card can have a field of its own with this name.


class _Reply(msgspec.Struct):
    agents: list[_Agent]
    mode: str
    partial: bool = False


def filters_of(query: FitQuery) -> DiscoverParams:
    """Return the filters of a query, for the table of agents."""
    return DiscoverParams(
        query="",
        mode="list",
        limit=1,
        page=0,
        tags=query.tags,
        statuses=ANY_STATUS,
        name=query.name,
        prefix=query.prefix,
        state="",
        version="",
        owner=query.owner,
        verified=query.verified,
        visibility=query.visibility,
    )


def fit_in_order(discover: Discover, query: FitQuery, done: OnFit) -> None:
    """Let every available agent that DISCOVER finds fit, with its score as confidence."""
    wanted = NEAREST_MAX + len(query.unserved_imports)  # Each further search looks twice as far.

    def answer(reply: _Reply) -> Fit:
        candidates = (
            replace(_candidate(query, each, round(each.score, 3)), verdict=FITS)
            for each in reply.agents
            if each.imported is not True or query.admits_import(each.name)
        )
        return Fit(
            tuple(candidates)[:wanted],
            threshold=0.0,
            mode=KEYWORD if reply.mode == KEYWORD else SEMANTIC,
            is_ordered=True,
        )

    permitted = replace(query, visibility=query.visibility.within(*query.recipients.rules))
    limit = DISCOVER_LIMIT_MAX
    if query.served_imports is None:
        limit = min(limit, wanted + len(query.unserved_imports))
    _ask(discover, permitted, {"limit": limit}, answer, done)


def fit_with_older_brokers(
    discover: Discover, query: FitQuery, done: OnFit, *, has_default_model: bool
) -> None:
    """Answer a query from the cosines that older brokers report.

    The scale of a cosine is known only for the default model. With another model, the words decide.
    """
    # These modules import numpy and tantivy, which a broker without agents does not need.
    from broker_node.registry.fit.scoring import RequestWords, keyword_score  # noqa: PLC0415
    from broker_node.registry.fit.words import phrase, stems  # noqa: PLC0415

    wanted = RequestWords.of(query.text)

    def match(agent: _Agent, mode: str) -> Match:
        common = wanted.stems & stems(" ".join(agent.match.words))
        score = keyword_score(wanted, common) if mode == KEYWORD else agent.score - DISCOVER_EXCESS
        wording = phrase(f"{agent.description or agent.name}\n{agent.match.sentence}")
        evidence = Evidence(
            score=score, skill=agent.match.skill, words=frozenset(common), wording=wording
        )
        return Match(_candidate(query, agent, confidence(score)), evidence)

    def answer(reply: _Reply) -> Fit:
        if reply.partial:
            raise error("UNAVAILABLE", reason="the agents of some brokers are out of reach, retry")
        return decide(
            query, BrokerMatches([match(each, reply.mode) for each in reply.agents], reply.mode)
        )

    fields = {
        "limit": EXPLAINED_MAX,
        "status": "any",
        "min_score": 0,
        "mode": SEMANTIC if has_default_model and wanted.is_english else KEYWORD,
    }
    _ask(discover, query, fields, answer, done)


def _ask(
    discover: Discover,
    query: FitQuery,
    fields: dict[str, Any],
    answer: Callable[[_Reply], Fit],
    done: OnFit,
) -> None:
    """Send a DISCOVER with the query's filters, and pass its reply through `answer` to `done`."""

    def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
        fit = Fit()
        if failure is None:
            try:
                found = msgspec.json.decode(reply, type=_Reply)
                found.agents = [each for each in found.agents if not query.is_referee(each.name)]
                fit = answer(found)
            except Mq9Error as refusal:
                failure = refusal.with_traceback(None)  # It would form a cycle with this frame.
        done(failure, fit)

    filters = {
        "prefix": query.prefix,
        "owner": query.owner,
        "verified": query.verified,
        "tags": query.tags,
    }
    body = msgspec.json.encode({"semantic": query.text, "explain": True, **filters, **fields})
    try:
        discover(body, _NO_CONNECTION, on_reply, query.user, query.visibility)
    except Mq9Error as failure:
        done(failure, Fit())


def _candidate(query: FitQuery, agent: _Agent, certainty: float) -> Candidate:
    return Candidate(
        name=agent.name,
        mailbox=agent.mailbox,
        confidence=certainty,
        skill=agent.match.skill,
        status=agent.status,
        is_imported=agent.imported is True,
        is_available=agent.status not in UNAVAILABLE,
        is_permitted=query.recipients.includes(agent.name, agent.mailbox),
    )

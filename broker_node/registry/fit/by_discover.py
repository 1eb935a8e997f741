"""Answers a fit query with DISCOVER instead of the scorer.

This serves a caller that wants no threshold.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from broker_node.registry.agents import UNAVAILABLE
from broker_node.registry.discovery import OnReply
from broker_node.registry.fit.query import (
    FITS,
    KEYWORD,
    NEAREST_MAX,
    SEMANTIC,
    Candidate,
    Fit,
    FitQuery,
    OnFit,
)
from broker_node.registry.requests import ANY_STATUS, DiscoverParams
from broker_node.registry.visibility import Visibility
from mq9.common.config.limits import DISCOVER_LIMIT_MAX
from mq9.errors import Mq9Error

_NO_CONNECTION: Final = 0

Discover = Callable[[bytes, int, OnReply, str, Visibility], None]


class _Why(msgspec.Struct, frozen=True):
    skill: str = ""


class _Agent(msgspec.Struct):
    name: str
    mailbox: str
    score: float
    status: str
    match: _Why = _Why()
    imported: Any = False  # A card can have a field of its own with this name.


class _Reply(msgspec.Struct):
    agents: list[_Agent]
    mode: str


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
            _candidate(query, each)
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
    _ask(discover, permitted, limit, answer, done)


def _ask(
    discover: Discover,
    query: FitQuery,
    limit: int,
    answer: Callable[[_Reply], Fit],
    done: OnFit,
) -> None:
    """Send a DISCOVER with the query's filters, and pass its reply through `answer` to `done`."""

    def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
        fit = Fit()
        if failure is None:
            found = msgspec.json.decode(reply, type=_Reply)
            found.agents = [each for each in found.agents if not query.is_referee(each.name)]
            fit = answer(found)
        done(failure, fit)

    filters = {
        "prefix": query.prefix,
        "owner": query.owner,
        "verified": query.verified,
        "tags": query.tags,
    }
    body = msgspec.json.encode({"semantic": query.text, "explain": True, "limit": limit, **filters})
    try:
        discover(body, _NO_CONNECTION, on_reply, query.user, query.visibility)
    except Mq9Error as failure:
        done(failure, Fit())


def _candidate(query: FitQuery, agent: _Agent) -> Candidate:
    return Candidate(
        name=agent.name,
        mailbox=agent.mailbox,
        confidence=round(agent.score, 3),
        skill=agent.match.skill,
        status=agent.status,
        is_imported=agent.imported is True,
        is_available=agent.status not in UNAVAILABLE,
        is_permitted=query.recipients.includes(agent.name, agent.mailbox),
        verdict=FITS,
    )

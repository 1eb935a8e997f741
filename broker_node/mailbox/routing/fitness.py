"""Which alternatives of a routed task still fit. While it waits, agents get other cards, go offline, and are unregistered."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from broker_node.base.coroutines import wait
from broker_node.mailbox.model import Requirement
from broker_node.registry.fit.query import Candidate, Fit, FitQuery, OnFit
from broker_node.registry.visibility import PUBLIC, Patterns, Rule
from mq9.protocol.routing import Routing

# permits a reworded card; the agent that has set the bar may be gone
_CONFIDENCE_LOSS_MAX: Final = 0.05

FindFit = Callable[[FitQuery, OnFit], None]


async def still_fit(find: FindFit, routing: Routing, required: Requirement) -> set[bytes]:
    """The mailboxes of the recorded candidates that can get the task now. Raises UNAVAILABLE."""
    before = {each.agent: each.confidence for each in routing.candidates}
    query = FitQuery(
        required.text,
        min_confidence=routing.min_confidence,
        owner=required.owner,
        verified=required.verified,
        tags=required.tags,
        visibility=PUBLIC.within(Rule(Patterns(frozenset(before)), Patterns())),
    )
    fit: Fit = await wait(lambda done: find(query, lambda failure, found: done(failure or found)))

    def is_usable(agent: Candidate) -> bool:
        is_as_fit = (
            agent.name in before and agent.confidence >= before[agent.name] - _CONFIDENCE_LOSS_MAX
        )
        return is_as_fit and (agent.is_available or required.may_be_offline)

    return {each.mailbox.encode() for each in fit.fitting if is_usable(each)}

"""Lets an agent with a paused mailbox count as busy, even while its workers are stopped.

Only the leader of the mailbox knows the pause, and the registry reports such an agent as offline.
"""

from __future__ import annotations

from msgspec.structs import replace

from broker_node.commands.request import Broker
from broker_node.commands.routing.leaders import read_loads
from broker_node.registry.fit.query import FITS, LESS_FIT, Candidate, Fit
from mq9.common.config.features import DELIVERY_PAUSES
from mq9.common.config.limits import ROUTING_COMPARED_MAX


async def with_paused_agents(broker: Broker, fit: Fit, *, has_conversation: bool) -> Fit:
    """Return the answer of the registry, with its paused agents marked as available."""
    # An available agent precedes a paused one anyway, unless a conversation stays with the latter.
    if not has_conversation and any(each.is_available for each in fit.fitting):
        return fit
    offline = list(filter(_is_only_offline, fit.candidates))[:ROUTING_COMPARED_MAX]
    if not offline or broker.feature_level < DELIVERY_PAUSES:
        return fit
    loads = await read_loads(broker, [each.mailbox for each in offline], b"")
    paused = {each.name for each in offline if loads[each.mailbox].is_paused}
    candidates = (
        replace(each, is_available=True, is_gone=False) if each.name in paused else each
        for each in fit.candidates
    )
    return fit._replace(candidates=tuple(candidates))


def _is_only_offline(agent: Candidate) -> bool:
    return agent.verdict in (FITS, LESS_FIT) and not agent.is_available and not agent.is_retired

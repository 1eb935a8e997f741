"""Adds the pauses of mailboxes to what the registry says about their agents.

Only the leader of a mailbox knows its pause. For routing, a paused agent counts as busy, even while
its workers are stopped and the registry reports it as offline. DISCOVER shows the pause on request.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from broker_node.base.coroutines import gather, spawn
from broker_node.commands.request import Broker, Permission, Request
from broker_node.commands.routing.leaders import read_load, read_loads
from broker_node.mailbox.reports.description import pause_fields
from broker_node.mailbox.reports.load import LoadQuery
from broker_node.mailbox.shared.survey import Load
from broker_node.registry.fit.query import FITS, LESS_FIT, Candidate, Fit
from mq9.common.config.limits import ROUTING_COMPARED_MAX
from mq9.errors import Mq9Error

_PAUSE_WAIT_S: Final = 1.0  # A list of agents must not wait for the election of a mailbox's leader.


async def with_paused_agents(broker: Broker, fit: Fit, *, has_conversation: bool) -> Fit:
    """Return the answer of the registry, with its paused agents marked as available."""
    # An available agent precedes a paused one anyway, unless a conversation stays with the latter.
    if not has_conversation and any(each.is_available for each in fit.fitting):
        return fit
    offline = list(filter(_is_only_offline, fit.candidates))[:ROUTING_COMPARED_MAX]
    if not offline:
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


def finish_with_pauses(request: Request, failure: Mq9Error | None, reply: bytes) -> None:
    """Send the reply to a DISCOVER, once each of its paused agents has `delivery_pause`."""

    def on_added(result: bytes | Mq9Error) -> None:
        if isinstance(result, Mq9Error):
            request.fail(result)
        else:
            request.respond(result)

    if failure is None:
        spawn(_with_pauses(request, reply), on_added)
    else:
        request.fail(failure)


async def _with_pauses(request: Request, reply: bytes) -> bytes:
    # The cards stay encoded, because they can be large.
    fields = msgspec.json.decode(reply, type=dict[str, msgspec.Raw])
    agents: list[dict[str, Any]] = msgspec.json.decode(
        fields["agents"], type=list[dict[str, msgspec.Raw]]
    )
    addresses = [msgspec.json.decode(agent["mailbox"]).encode() for agent in agents]
    loads = await gather([partial(_read_pause, request.broker, each) for each in addresses])
    for agent, address, load in zip(agents, addresses, loads, strict=True):
        agent.pop("delivery_pause", None)  # A card can have any field.
        agent.pop("pause_unknown", None)
        agent.update(_fields_for(request, address, load))
    return msgspec.json.encode({**fields, "agents": agents})


def _read_pause(broker: Broker, address: bytes, done: Callable[[Load | None], None]) -> None:
    """Pass a load with the pause to `done`, or first None if its leader does not reply in time."""
    timer = broker.hooks.call_later(_PAUSE_WAIT_S, partial(done, None))

    def on_load(load: Load | None) -> None:
        timer.cancel()
        done(load)

    try:
        read_load(broker, LoadQuery(address, is_for_pause=True), on_load)
    except Mq9Error:
        on_load(None)


def _fields_for(request: Request, address: bytes, load: Load | None) -> dict[str, Any]:
    if load is None or (load.refusal is not None and not load.exists):
        return {"pause_unknown": True}
    pause = load.pause
    if pause is None:
        return {}
    clock, access = request.broker.clock, request.client.access
    may_use_mailbox = access is None or any(
        access.decide(each, address).is_permitted for each in Permission
    )
    return pause_fields(pause if may_use_mailbox else replace(pause, reason=""), clock)

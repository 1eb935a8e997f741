"""AGENT.EXCLUDE: take an agent out of routing or revoke it, until another request undoes this."""

from contextlib import suppress
from typing import Final

from broker_node.commands.registrants import registrant_of
from broker_node.commands.request import Permission, Request
from broker_node.commands.routing.leaders import evacuate
from broker_node.registry.records import EXCLUDED, REVOKED, Exclusion
from broker_node.registry.requests import AgentBody, parse_agent
from mq9.common.config.limits import AGENT_NAME_BYTES_MAX
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success

_NONE: Final = "none"
_REPLACED: Final = "replaced"  # an exclusion with a successor
_CHECK: Final = "check"  # It changes nothing.
_KINDS: Final = (EXCLUDED, _REPLACED, REVOKED, _NONE, _CHECK)


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the decision is durable and routing follows it.

    With a successor, `known` says whether the registry has a card with the excluded name.
    The reply to a check has the present `successor`, and `may_change`.
    """
    body = parse_agent(request.payload, name_only=True)
    kind = body.fields.get("exclusion")
    if not body.has_name or kind not in _KINDS:
        reason = f"the body needs `name`, and `exclusion`: one of {', '.join(_KINDS)}"
        raise error("INVALID_REQUEST", reason=reason)
    registry = request.broker.registry
    present = registry.exclusion_of(body.name)
    if kind == _CHECK:
        may_change = _may_change(request, body, present)
        request.respond(success(may_change=may_change, successor=present and present.successor))
        return
    successor = _successor_in(body) if kind == _REPLACED else ""
    # A misspelt name must not look like a success. But tasks can outlast the card of their agent.
    is_known = body.name in registry.table.by_name
    if present is None and not (is_known or successor):
        raise error("AGENT_NOT_FOUND")
    if not _may_change(request, body, present):
        reason = "another user has excluded the agent; only that user or an operator can undo it"
        raise error("FORBIDDEN", reason=reason)
    user = _user_of(request)
    if successor:  # Naming a successor does not end a revocation.
        kind = EXCLUDED if present is None else present.kind
    new = (
        None if kind == _NONE else Exclusion(body.name, kind, user, request.account.name, successor)
    )
    reply = success(known=is_known) if successor else success()

    def on_stored(failure: Mq9Error | None) -> None:
        request.finish(failure, reply)
        agent = registry.table.by_name.get(body.name)
        if failure is None and new is not None and agent is not None:
            with suppress(Mq9Error):  # The periodic checks of the tasks move them too.
                evacuate(request.broker, agent.mailbox.encode(), agent.name)

    registry.exclude(body.name, new, on_stored)
    request.record(reply)


def _successor_in(body: AgentBody) -> str:
    """Return the name of the successor. Raises INVALID_REQUEST."""
    given = body.fields.get("successor")
    name = given.strip() if isinstance(given, str) else ""
    if name in ("", body.name) or len(name.encode()) > AGENT_NAME_BYTES_MAX:
        raise error("INVALID_REQUEST", reason="`successor` must be the name of another agent")
    return name


def _user_of(request: Request) -> str:
    return "" if request.author is None else request.author.name


def _may_change(request: Request, body: AgentBody, present: Exclusion | None) -> bool:
    """Return whether the present exclusion permits a change. Raises FORBIDDEN for a stranger."""
    if _manages_all_agents(request, body.name):
        return True
    _check_owner(request, body)
    return present is None or present.user == _user_of(request)


def _manages_all_agents(request: Request, name: str) -> bool:
    """Return whether the client is an operator of the broker, or of this agent's tenant."""
    if (access := request.access) is None:
        return registrant_of(request).has_grant("")
    tenant = request.broker.access.tenant_at(name)
    where = f"$agents.{tenant}.>" if tenant else "$agents.>"
    return access.decide(Permission.MANAGE, where.encode()).is_permitted


def _check_owner(request: Request, body: AgentBody) -> None:
    """Raise FORBIDDEN unless the client could also unregister the agent."""
    registry = request.broker.registry
    # A held name and the tasks that wait for it can outlast the card.
    owned = registry.table.by_name.get(body.name) or registry.hold_of(body.name)
    if owned is not None and not registrant_of(request).has_grant(owned.mailbox):
        body.check_owner(owned.owner_hash)

"""Tells monitoring when the content policy stops messages because something that it needs is down.

Monitoring needs no login, so these texts contain no name of a tenant.
"""

from broker_node.access.control import AccessControl
from broker_node.access.model_queue import ModelQueue
from mq9.protocol.model_status import ModelState


def policy_outages(access: AccessControl, model_queue: ModelQueue) -> list[str]:
    """Return one sentence for each guard or model whose absence refuses or holds all messages."""
    checks = access.checks
    if checks is None:
        return []
    outages = []
    for guard in checks.blocking_guards:
        status = access.guards.status_of(guard)
        if status is None or status.state is not ModelState.DOWN:
            continue
        name = "a tenant's guard" if access.tenant_at(guard.name) else f"the guard {guard.name!r}"
        effect = "refused" if guard.when_down is None else "held"
        outages.append(f"{name} is down, so the messages of its mailboxes are {effect}")
    if model_queue.is_failing and checks.blocks_without_model:
        outages.append(
            "the model of the content policy is missing, so messages are refused or held"
        )
    return list(dict.fromkeys(outages))

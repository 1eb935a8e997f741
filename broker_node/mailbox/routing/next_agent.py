"""Whether a routed task should leave its agent for an equally fit one, and what its record says then."""

from __future__ import annotations

from msgspec.structs import replace

from broker_node.mailbox.model import Choice
from broker_node.mailbox.routing.load import Load
from mq9.protocol.routing import Reason, RoutingCandidate, Verdict


def rank(load: Load) -> tuple[bool, bool, int]:
    """Lower is better."""
    return load.refusal is not None, not load.has_workers, load.backlog


def should_leave(choice: Choice, here: Load, other: Load) -> bool:
    """For a task that no worker has started. It cannot return, so the other agent must be clearly better."""
    if other.refusal is not None:
        return False
    if here.has_workers:
        return (
            other.has_workers and not choice.conversation and 2 * other.backlog + 1 < here.backlog
        )
    is_patient = bool(choice.conversation) or choice.routing.reason == Reason.WAIT_FOR_OFFLINE
    # an agent that polls is invisible between its requests
    return other.has_workers or not is_patient


def moved(choice: Choice, mailbox: str, *, is_rejected: bool) -> Choice:
    """The choice for the next mailbox, which is no candidate if the client has named it."""
    routing = choice.routing
    reason = Reason.REJECTED if is_rejected else Reason.NOT_STARTED
    unknown = RoutingCandidate("", mailbox, confidence=0.0, verdict=Verdict.CHOSEN)
    new = next((each for each in routing.candidates if each.mail_address == mailbox), unknown)
    old, *others = [each for each in routing.candidates if each is not new] or [new]
    candidates = (
        replace(new, verdict=Verdict.CHOSEN),
        replace(old, verdict=Verdict(reason)),
        *others,
    )
    routing = replace(
        routing,
        agent=new.agent,
        mail_address=mailbox,
        confidence=new.confidence,
        reason=reason,
        candidates=candidates,
    )
    return replace(choice, routing=routing)

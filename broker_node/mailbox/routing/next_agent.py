"""Decides to which agents a routed task can move, and updates the record of its choice.

These functions have no side effects. tasks/rerouting.py decides when a task leaves its agent.
"""

import shlex
from collections import Counter
from typing import Final

from msgspec.structs import replace

from broker_node.mailbox.model import RouteRequest, RoutingChoice
from broker_node.mailbox.shared.survey import Load, Survey
from broker_node.registry.fit.query import FITS, Candidate
from broker_node.registry.fit.successors import is_replica, matches_record
from mq9.common.config.limits import ALTERNATIVES_MAX
from mq9.protocol.routing import Reason, RoutingCandidate, Verdict

_PASSED_OVER: Final = (Verdict.LESS_FIT, Verdict.BELOW_THRESHOLD, Verdict.RULED_OUT)


def handover_advice(agent: str) -> str:
    """Return the sentence that tells an operator how to move the work of a gone agent."""
    command = f"mq9 agent exclude {shlex.quote(agent)} --successor NAME"
    return f"`{command}` gives its work to another agent"


def may_move_early(choice: RoutingChoice, request: RouteRequest) -> bool:
    """Whether a task can leave an agent that is not gone. That needs an equally fit one."""
    equal = {Verdict.EQUALLY_FIT}
    if request.waits_for_offline:
        equal.add(Verdict.OFFLINE)
    has_equal = any(each.verdict in equal for each in choice.routing.candidates)
    return request.may_move_early and has_equal and len(choice.left) < ALTERNATIVES_MAX


def next_mailboxes(
    choice: RoutingChoice,
    request: RouteRequest,
    survey: Survey,
    reason: Reason,
    added: Counter[str],
) -> list[str]:
    """Return the mailboxes to which the task should move for this reason, best first.

    `added` counts the tasks that have just moved, and that the loads do not contain yet.
    """
    here, fit = choice.routing.mail_address, survey.fit
    loads = {
        mailbox: replace(load, backlog=load.backlog + added[mailbox])
        for mailbox, load in survey.loads.items()
    }
    is_gone = reason is Reason.GONE
    agents = _successors(choice, survey) if is_gone else _equals(choice, request, survey)
    mailboxes = [
        each
        for each in dict.fromkeys(agent.mailbox for agent in agents)
        if each != here and each in loads and loads[each].refusal is None
    ]
    if fit.is_ordered:
        return mailboxes
    if reason is Reason.NOT_STARTED:
        mailboxes = [each for each in mailboxes if _is_better(choice, loads[here], loads[each])]
    return sorted(mailboxes, key=lambda each: _rank(loads[each]))


def _rank(load: Load) -> tuple[bool, bool, int]:
    return load.is_paused, not load.has_workers, load.backlog


def _successors(choice: RoutingChoice, survey: Survey) -> list[Candidate]:
    """Return the agents that can take a task whose agent is gone."""
    agents = [each for each in survey.fit.fitting if each.is_available]
    # The task stays if an agent with another name has taken over its mailbox.
    if any(each.mailbox == choice.routing.mail_address for each in agents):
        return []
    return [
        each
        for each in agents
        if each.mailbox not in choice.rejected_by and _may_inherit(choice, survey, each)
    ]


def _may_inherit(choice: RoutingChoice, survey: Survey, agent: Candidate) -> bool:
    """Whether an agent that would get a new request has the job of the task's gone agent."""
    # Without a temporary agent, the task would have gone where new requests go.
    was_temporary = choice.evidence is not None and choice.evidence.is_temporary
    if survey.is_named or survey.fit.is_ordered or was_temporary:
        return True
    earlier = {each.agent: each.verdict for each in choice.routing.candidates}.get(agent.name)
    if earlier in _PASSED_OVER:
        return False
    was_equal = earlier not in (None, Verdict.GONE)
    return was_equal or _has_competed(choice, survey) or _has_recorded_job(choice, survey, agent)


def _has_recorded_job(choice: RoutingChoice, survey: Survey, agent: Candidate) -> bool:
    """Whether an agent fits the task itself, and not only because the old card is missing."""
    recorded, present = choice.evidence, survey.fit.record_of(agent.name)
    if recorded is not None and present is not None and is_replica(recorded, present):
        return True
    if survey.approved is not None:
        return agent.name in survey.approved
    if recorded is None or present is None:  # Release 0.8 has recorded only the confidence.
        return agent.confidence >= choice.routing.confidence
    return matches_record(recorded, present)


def _has_competed(choice: RoutingChoice, survey: Survey) -> bool:
    """Whether the survey has compared the other agents with the card that won the task."""
    card = survey.fit.record_of(choice.routing.agent)
    return card is not None and (choice.evidence is None or choice.evidence.wording == card.wording)


def _equals(choice: RoutingChoice, request: RouteRequest, survey: Survey) -> list[Candidate]:
    """Return the agents that fit as well as the current one, and have not had the task."""
    fitting = survey.fit.fitting
    is_present_fit = any(each.mailbox == choice.routing.mail_address for each in fitting)
    if not (is_present_fit or survey.fit.is_ordered):
        return []
    return [
        each
        for each in fitting
        if each.mailbox not in choice.left and (each.is_available or request.waits_for_offline)
    ]


def _is_better(choice: RoutingChoice, here: Load, other: Load) -> bool:
    """Whether a task that no worker has started should move to the other mailbox.

    It cannot return, so the gain must be clear.
    """
    if other.is_paused:
        return False
    if here.is_paused:  # It counts as busier than any other mailbox.
        return other.has_workers and not choice.conversation
    if here.has_workers:
        has_half_the_backlog = 2 * other.backlog + 1 < here.backlog
        return other.has_workers and not choice.conversation and has_half_the_backlog
    is_patient = bool(choice.conversation) or choice.routing.reason == Reason.WAIT_FOR_OFFLINE
    # The other agent may have workers although none shows: one that polls is invisible between its
    # requests.
    return other.has_workers or not is_patient


def with_survey(choice: RoutingChoice, survey: Survey) -> RoutingChoice:
    """Return the choice with its current agent, and the other candidates of a survey."""
    present = choice.routing.candidates[:1]
    others = [
        RoutingCandidate(
            each.name,
            each.mailbox,
            each.confidence,
            verdict=_verdict(choice, each),
            backlog=survey.loads[each.mailbox].backlog if each.mailbox in survey.loads else None,
        )
        for each in survey.fit.candidates
        if (each.name, each.mailbox) != (choice.routing.agent, choice.routing.mail_address)
    ]
    routing = replace(choice.routing, candidates=(*present, *others), judge=survey.fit.judgement)
    return replace(choice, routing=routing)


def with_evidence(choice: RoutingChoice, survey: Survey) -> RoutingChoice:
    """Return the choice with the evidence of its new agent, if it has recorded any before."""
    if choice.evidence is None:
        return choice
    return replace(choice, evidence=survey.fit.record_of(choice.routing.agent))


def _verdict(choice: RoutingChoice, candidate: Candidate) -> Verdict:
    if candidate.verdict != FITS:
        return Verdict(candidate.verdict)
    if candidate.mailbox in choice.rejected_by:
        return Verdict.REJECTED
    if not candidate.is_permitted:
        return Verdict.FORBIDDEN
    if candidate.mailbox in choice.left and candidate.is_available:
        return Verdict.NOT_STARTED
    return Verdict.EQUALLY_FIT if candidate.is_available else Verdict.OFFLINE


def moved(choice: RoutingChoice, mailbox: str, reason: Reason) -> RoutingChoice:
    """Return the choice after the task has moved to `mailbox`.

    That mailbox is not among the candidates if the client has named it.
    """
    routing, here = choice.routing, choice.routing.mail_address
    unknown = RoutingCandidate("", mailbox, confidence=0.0, verdict=Verdict.CHOSEN)
    new = next((each for each in routing.candidates if each.mail_address == mailbox), unknown)
    # The first candidate is the current agent.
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
        candidates=candidates[: ALTERNATIVES_MAX + 1],
    )
    rejected_by = (*choice.rejected_by, here) if reason is Reason.REJECTED else choice.rejected_by
    return replace(choice, routing=routing, left=(*choice.left, here), rejected_by=rejected_by)

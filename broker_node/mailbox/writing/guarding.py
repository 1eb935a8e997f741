"""Turns messages into questions for their guards, and the answers into findings.

screening.py says which lines apply, and enforces the findings. See docs/design/referees.md.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from broker_node.access.control import AccessControl
from broker_node.access.guards import GuardQuestion, GuardTicket
from broker_node.access.referees import Answer
from broker_node.access.searches import Lane
from broker_node.policy.checks import (
    GUARD,
    PARTIAL,
    UNGUARDED,
    Action,
    Check,
    Finding,
    Guard,
    is_sealed_message,
    searched_headers,
)
from mq9.common.config.limits import GUARD_CHARS_MAX
from mq9.errors import UnavailableError, error
from mq9.policy.readers import Reader
from mq9.policy.texts import guarded_text
from mq9.protocol.guard import ALLOW, VERDICTS, GuardedMessage
from mq9.protocol.judge import Outcome

# The message of a peer cluster arrives with its context.
_OPTIONS_WITH_CONTENT: Final = ("mq9-key", "mq9-tags", "mq9-dead-letter-error", "mq9-context")
_LIMIT: Final = f"text of up to {GUARD_CHARS_MAX} characters"
_PROBLEMS: Final = {
    Outcome.OFFLINE: "is offline, or neither the operator nor the user {user!r} has registered it",
    Outcome.SLOW: "does not answer in time",
    Outcome.BUSY: "is busy",
    Outcome.FAILED: "has failed",
    Outcome.INVALID: f"has answered none of {', '.join(VERDICTS)}",
}


class Arrival(NamedTuple):
    """A message at a mailbox whose line has a guard."""

    check: Check
    guard: Guard
    address: bytes
    header: bytes
    contents: Sequence[bytes]  # the payload or its file, and then further files
    can_review: bool


def ask_guards(
    access: AccessControl, ticket: GuardTicket, sender: str, arrivals: Sequence[Arrival]
) -> list[list[Finding]]:
    """Return the findings for each arrival. Raises UNAVAILABLE, or NotLoaded for a wait."""
    lane = Lane(sender, arrivals[0].address)
    prepared = access.searches.run_check(
        ticket.searches,
        lane,
        lambda read: [_prepare(access, sender, each, read) for each in arrivals],
    )
    found = [findings for _, findings in prepared]
    if any(each.action is Action.REJECT for findings in found for each in findings):
        return found
    questions = [question for question, _ in prepared if question is not None]
    size_bytes = sum(len(content) for each in arrivals for content in each.contents)
    access.guards.require_answers(ticket, lane, questions, size_bytes)
    for arrival, (question, findings) in zip(arrivals, prepared, strict=True):
        if question is None:
            continue
        try:
            findings.extend(_findings_for(arrival, ticket.answers[question]))
        except UnavailableError:
            problem = _PROBLEMS[ticket.answers[question].outcome].format(user=arrival.guard.user)
            ticket.wait.begin(arrival.guard.name)
            access.guards.waits.on_refused(ticket.wait, f"it {problem}")
            raise
    return found


def _prepare(
    access: AccessControl, sender: str, arrival: Arrival, read: Reader
) -> tuple[GuardQuestion | None, list[Finding]]:
    """Return the question, if there is one, and the findings for what the guard cannot read."""
    check, guard, mailbox = arrival.check, arrival.guard, arrival.address.decode(errors="replace")
    if is_sealed_message(arrival.header, arrival.contents[0]):
        return None, []  # The line's action for `sealed` has decided.
    tenant, guard_tenant = access.tenant_at(mailbox), access.tenant_at(guard.name)
    if guard_tenant not in ("", tenant):
        return None, _without_verdict(arrival, "belongs to a tenant, and serves only that one")

    (headers, text, *attachments), is_complete = _texts(arrival, read)
    shown = access.shown_address(mailbox) if guard_tenant else mailbox
    message = GuardedMessage(shown, sender, text, headers, tuple(filter(None, attachments)))
    question = GuardQuestion(guard, tenant, msgspec.json.encode(message))
    if is_complete:
        return question, []
    return question, [check.unread(GUARD, PARTIAL, limit=_LIMIT)]


def _texts(arrival: Arrival, read: Reader) -> tuple[list[str], bool]:
    """Return the text of the headers, the contents and their attachments, and if that is all."""
    found = [read(guarded_text, each) for each in arrival.contents]
    is_complete = all(each.is_all_text for each in found)
    decoded = [each.own for each in found] + [each.attached for each in found]
    texts, chars_left = [], GUARD_CHARS_MAX
    for text in (_header_text(arrival.header), *decoded):
        texts.append(text[: max(chars_left, 0)])
        chars_left -= len(text)
    return texts, is_complete and chars_left >= 0


def _header_text(header: bytes) -> str:
    """Return the lines with content. Other options can differ between the runs of one request."""
    lines = searched_headers(header).decode(errors="replace").splitlines()

    def has_content(line: str) -> bool:
        name = line.partition(":")[0].strip().lower()
        return name in _OPTIONS_WITH_CONTENT or not name.startswith("mq9-")

    return "\n".join(filter(has_content, filter(None, lines)))


def _findings_for(arrival: Arrival, answer: Answer) -> list[Finding]:
    if not answer.is_verdict:
        problem = _PROBLEMS[answer.outcome].format(user=arrival.guard.user)
        return _without_verdict(arrival, problem, is_busy=answer.outcome is Outcome.BUSY)
    verdict = VERDICTS[answer.place]
    if verdict == ALLOW:
        return []
    action, line = Action[verdict.upper()], arrival.check.line_of(GUARD)
    if action is Action.QUARANTINE and not line.into:
        action = Action.REJECT
    return [Finding(GUARD, 1, action, line)]


def _without_verdict(arrival: Arrival, problem: str, *, is_busy: bool = False) -> list[Finding]:
    """Apply `guard-down=`, or raise UNAVAILABLE: the content may be fine."""
    action = arrival.guard.when_down
    if is_busy or action is None or (action is Action.QUARANTINE and not arrival.can_review):
        raise error("UNAVAILABLE", reason=f"the guard {arrival.guard.name!r} {problem}; retry")
    return [Finding(UNGUARDED, 1, action, arrival.check.line_of(GUARD))]

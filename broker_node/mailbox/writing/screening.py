"""Applies the content policy, as a step of `admit`: the `check` lines of the access document.

`Origin.policy` says which lines apply to a message:

    request     A client waits. The lines for the mailbox and for the session apply, and they can
                use the model and a quarantine.
    again       The message has passed the lines earlier, but the document may have changed since.
                The model does not read the message again.
    passed on   The message comes from another mailbox. The line of the new mailbox applies, if it
                differs from that of the old one.

A *finding* has the action that its line names: tag the message, hold it in a quarantine, or reject
it. This module raises the rejections, and `admit` applies the other actions.
See docs/design/access.md#content-policy.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Protocol

from broker_node.access.model_queue import (
    InjectionQuestion,
    ModelQueue,
    Question,
    TopicQuestion,
    Verdict,
)
from broker_node.base.subjects import STREAM_PREFIX
from mq9.access.policy import OPERATOR
from mq9.access.principal import Author, Principal
from mq9.errors import Mq9Error, error
from mq9.policy.checks import (
    INJECTION,
    UNCHECKED,
    Action,
    Check,
    Finding,
    describe,
    is_sealed_message,
    searched_content,
    violation,
)
from mq9.policy.texts import Prose, prose_with_attachments

if TYPE_CHECKING:
    from broker_node.access.control import AccessControl
    from broker_node.mailbox.audit_log import AuditEvent
    from broker_node.mailbox.mailboxes import Mailboxes
    from broker_node.mailbox.writing.admission import Offer
    from broker_node.storage.object_rows import ObjectLink

_NO_REVIEW: Final = "; a message {} cannot wait for a review"
_NO_REVIEWER: Final = "; only the operator and the users in unless= can release it"
_NO_VERDICT: Final = (
    "the content policy has topics, and its model is missing or overloaded; see the broker's log"
)


class _Broker(Protocol):
    access: AccessControl
    model_queue: ModelQueue


class Request(Protocol):
    """What the content policy needs of a request."""

    author: Author | None
    event: AuditEvent | None

    @property
    def broker(self) -> _Broker: ...


def grantees_of(author: Author | None) -> set[str]:
    """Return the names by which `unless=` can refer to this user."""
    return Principal(author.name, author.groups).grantees if author is not None else set()


def lines_for(request: Request, *addresses: bytes) -> list[Check]:
    """Return the lines that apply to what the request stores in these mailboxes."""
    checks = request.broker.access.checks
    return list(checks.lines_for(addresses, grantees_of(request.author))) if checks else []


def record(request: Request, findings: list[Finding]) -> None:
    """Count the actions of these findings, and add them to the audit event of the request."""
    request.broker.access.count_findings(findings)
    if findings and request.event is not None:
        text = f"policy {max(each.action for each in findings)}: {describe(findings)}"
        request.event.detail = "; ".join(filter(None, (request.event.detail, text)))


def rejection(request: Request, findings: list[Finding], remark: str = "") -> Mq9Error:
    """Record that these findings reject the request, and return its error."""
    findings = [each._replace(action=Action.REJECT) for each in findings]
    record(request, findings)
    if all(each.kind == UNCHECKED and each.check.topics for each in findings):
        # The content may be fine, so the sender can try again.
        return error("UNAVAILABLE", reason=_NO_VERDICT)
    return violation(findings, remark)


def ask_model(request: Request, questions: Sequence[Question]) -> dict[Question, Verdict]:
    """Return the verdicts of the model. Raises NotLoaded until they are known."""
    user = request.author.name if request.author is not None else ""
    return request.broker.model_queue.verdicts(user, questions)


def topic_question(check: Check, content: bytes) -> TopicQuestion:
    """Return the question about topics that this line has for the model."""
    return TopicQuestion(content, check.examples, check.topics)


def find(mailboxes: Mailboxes, offers: Sequence[Offer]) -> list[list[Finding]]:
    """Return for each message the findings that need a tag or a quarantine.

    All offers have the same origin. Raises POLICY_VIOLATION or NotLoaded.
    """
    if offers[0].origin.policy != "request":
        return [_find_later(mailboxes, offer) for offer in offers]
    request = offers[0].request
    assert request is not None, "this policy needs the request"

    # `lines` and `found` have one list for each offer.
    lines = [_lines(request, offer) for offer in offers]
    if not any(lines):
        return [[]] * len(offers)
    found = [
        [
            finding
            for check in checks
            for finding in (*check.find(offer.header, _content(offer)), *_in_files(check, offer))
        ]
        for offer, checks in zip(offers, lines, strict=True)
    ]
    for offer, findings in zip(offers, found, strict=True):
        _enforce(request, offer, findings)

    # The model is slow, so it reads only messages that nothing else rejects.
    if any(check.needs_model for checks in lines for check in checks):
        _add_verdicts(request, offers, lines, found)
    return found


def _enforce(request: Request, offer: Offer, findings: list[Finding]) -> None:
    """Raise an error unless the message can be stored: in its mailbox, or in a quarantine."""
    if rejected := [finding for finding in findings if finding.action is Action.REJECT]:
        raise rejection(request, rejected)
    held = [finding for finding in findings if finding.action is Action.QUARANTINE]
    if not held:
        return
    if obstacle := _obstacle(offer, held[0].check):
        raise rejection(request, held, obstacle)


def _find_later(mailboxes: Mailboxes, offer: Offer) -> list[Finding]:
    """Return the findings for a message that no client waits for: "again" or "passed on"."""
    access, policy = mailboxes.access, offer.origin.policy
    if policy is None:
        return []
    if policy == "again":
        return access.screen_again(offer.author, offer.address, offer.header, offer.payload)

    came_from = offer.came_from or offer.source.address
    # Files are read only if a line will search them.
    has_files = offer.link is not None or bool(offer.files)
    reads_files = has_files and access.other_line(came_from, offer.address) is not None
    content = offer.payload
    if reads_files and offer.link is not None:
        content = _content_with_file(mailboxes, offer, offer.link)
    findings = access.screen_later(came_from, offer.address, offer.header, content)
    if reads_files:
        for link in offer.files:
            content = _content_with_file(mailboxes, offer, link)
            in_file = access.screen_later(came_from, offer.address, offer.header, content)
            findings = findings + in_file
    return findings


def _content_with_file(mailboxes: Mailboxes, offer: Offer, link: ObjectLink) -> bytes:
    """Return what the lines read of a message with this stored file."""
    beginning = mailboxes.large_objects.beginning(offer.source.backend, link)
    return searched_content(offer.header, offer.payload, beginning)


def _in_files(check: Check, offer: Offer) -> list[Finding]:
    """Return the findings in the files of mq9-files. Each is read like the file of a message."""
    contents = (searched_content(offer.header, offer.payload, each) for each in offer.beginnings)
    return [finding for content in contents for finding in check.find(offer.header, content)]


def _lines(request: Request, offer: Offer) -> list[Check]:
    """Return the lines that apply to a message with the policy "request"."""
    if offer.is_exempt:
        return []
    lines = lines_for(request, offer.address, offer.options.session)
    is_reviewer = (
        offer.origin.can_release
        and offer.author is not None
        and offer.author.name == OPERATOR.principal.name
    )
    if is_reviewer and any(check.into == offer.source.address for check in lines):
        return []  # The operator releases the message from the quarantine of these lines.
    return lines


def _content(offer: Offer) -> bytes:
    """Return what the lines read: the payload, or the beginning of the file that it refers to."""
    if offer.options.reference:
        return searched_content(offer.header, offer.payload, offer.beginning)
    return offer.payload


def _obstacle(offer: Offer, check: Check) -> str:
    """Return why the message cannot go to the quarantine, or empty if it can."""
    if not offer.origin.can_review:
        return _NO_REVIEW.format(f"of {offer.origin.name}")
    if offer.address.startswith(STREAM_PREFIX):
        return _NO_REVIEW.format("of a stream")
    if offer.options.task:
        return _NO_REVIEW.format("of a task")
    if offer.options.reference:
        return _NO_REVIEW.format("with a file")
    is_leaving_quarantine = check.into == offer.source.address != offer.address
    if is_leaving_quarantine:  # The message would return to where it comes from.
        return _NO_REVIEWER
    if offer.source.backend.is_memory:
        return _NO_REVIEW.format("of a mailbox in memory")
    return ""


def _add_verdicts(
    request: Request, offers: Sequence[Offer], lines: list[list[Check]], found: list[list[Finding]]
) -> None:
    """Add the findings of the model to `found`, and raise an error if they reject a message."""
    proses = list(map(_prose, offers, lines))
    asked = list(map(_questions, offers, lines, proses))
    verdicts = ask_model(request, [question for pairs in asked for _, question in pairs])
    for offer, checks, prose, pairs, findings in zip(
        offers, lines, proses, asked, found, strict=True
    ):
        for check, question in pairs:
            if isinstance(question, TopicQuestion):
                findings.extend(check.find_in_verdict(verdicts[question], "the payload"))
        for check in checks:
            scored = _injection_findings(check, prose, verdicts)
            findings.extend(_without_rejection(offer, finding) for finding in scored)
        _enforce(request, offer, findings)


def _prose(offer: Offer, checks: list[Check]) -> Prose:
    """Return the texts of a message and its files that need a score for prompt injection."""
    if not any(INJECTION in check.actions for check in checks):
        return Prose([], is_complete=True)
    parts = [prose_with_attachments(each) for each in (_content(offer), *offer.beginnings)]
    # Encrypted bytes look like text only by chance. They have a kind of their own, `sealed`.
    is_sealed = is_sealed_message(offer.header, offer.payload)
    is_complete = is_sealed or all(part.is_complete for part in parts)
    return Prose([text for part in parts for text in part.texts], is_complete)


def _questions(offer: Offer, checks: list[Check], prose: Prose) -> list[tuple[Check, Question]]:
    """Return the questions that the lines have for the model about a message."""
    contents = (_content(offer), *offer.beginnings)
    pairs: list[tuple[Check, Question]] = []
    for check in checks:
        if check.topics:
            pairs += [(check, topic_question(check, each)) for each in contents if each]
        if INJECTION in check.actions:
            pairs += [(check, InjectionQuestion(text)) for text in prose.texts]
    return pairs


def _injection_findings(
    check: Check, prose: Prose, verdicts: dict[Question, Verdict]
) -> list[Finding]:
    """Return what a line makes of the scores of one message."""
    if INJECTION not in check.actions:
        return []
    own = [verdicts[InjectionQuestion(text)] for text in prose.texts]
    findings = check.found(INJECTION) if any(own) else []
    if None in own:
        findings += check.found(UNCHECKED)
    return findings if prose.is_complete else [*findings, check.unscored_rest()]


def _without_rejection(offer: Offer, finding: Finding) -> Finding:
    """Return a finding of prompt injection, as a tag if the message cannot wait for a review.

    Other findings reject such a message, but this score is often wrong.
    """
    if finding.action is not Action.QUARANTINE:
        return finding
    if _obstacle(offer, finding.check) in ("", _NO_REVIEWER):
        return finding
    return finding._replace(action=Action.TAG)

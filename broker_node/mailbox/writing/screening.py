"""Applies the content policy, as a step of `admit`: the `check` lines of the access document.

`Origin.policy` says which lines apply to a message:

    request     A client waits. The lines for the mailbox and for the session apply, and they can
                use the model, a guard and a quarantine.
    again       The message has passed the lines earlier, but the document may have changed since.
                The model does not read it again. The guard does, if the caller has a ticket.
    passed on   The message comes from another mailbox. The line of the new mailbox applies, if it
                differs from that of the old one. So does its guard, for which the caller waits.

A *finding* has the action that its line names: tag the message, hold it in a quarantine, or reject
it. This module raises the rejections, and `admit` applies the other actions.
See docs/design/access.md#content-policy.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from broker_node.access.guards import ASKER, GuardTicket
from broker_node.access.model_queue import (
    InjectionQuestion,
    ModelQueue,
    Question,
    TopicQuestion,
    Verdict,
)
from broker_node.access.rules.policy import OPERATOR
from broker_node.access.rules.principal import Author, Principal
from broker_node.access.searches import Lane, PolicyScan, SearchTicket
from broker_node.base.callbacks import Done
from broker_node.base.subjects import STREAM_PREFIX
from broker_node.mailbox.writing.guarding import Arrival, ask_guards
from broker_node.policy.checks import (
    GUARD,
    INJECTION,
    UNCHECKED,
    UNGUARDED,
    Action,
    Check,
    CheckLine,
    Finding,
    describe,
    is_sealed_message,
    searched_content,
    violation,
)
from broker_node.policy.judge_questions import scored_prose
from broker_node.policy.marks import tags_for
from mq9.errors import Forbidden, Mq9Error, NotLoaded, UnavailableError, error
from mq9.policy.readers import Reader
from mq9.policy.texts import Prose
from mq9.protocol.options import NEW_TASK

if TYPE_CHECKING:
    from broker_node.access.control import AccessControl
    from broker_node.mailbox.audit_log import AuditEvent
    from broker_node.mailbox.mailboxes import Mailboxes
    from broker_node.mailbox.writing.admission import Offer
    from broker_node.storage.object_rows import ObjectLink


BROKER_USER: Final = "$broker"  # in the lanes of content that no client waits for

_NO_REVIEW: Final = "; a message {} cannot wait for a review"
_NO_REVIEWER: Final = "; only the operator and the users in unless= can release it"
_NO_GUARD: Final = "; a message of {} cannot wait for the guard"
_NO_VERDICT: Final = (
    "the model of the content policy is missing or overloaded; see the broker's log"
)


class _Broker(Protocol):
    access: AccessControl
    model_queue: ModelQueue


class Request(Protocol):
    """What the content policy needs of a request."""

    author: Author | None
    event: AuditEvent | None
    guard_ticket: GuardTicket | None

    @property
    def broker(self) -> _Broker: ...


def grantees_of(author: Author | None) -> set[str]:
    """Return the names by which `unless=` can refer to this user."""
    return Principal(author.name, author.groups).grantees if author is not None else set()


def name_of_user(author: Author | None) -> str:
    """Return the name under which the requests of an author wait."""
    return author.name if author is not None else ""


def search_ticket(request: Request) -> SearchTicket:
    """Return the ticket of a request, which gets one at the first call."""
    request.guard_ticket = request.guard_ticket or GuardTicket()
    return request.guard_ticket.searches


def run_check[T](request: Request, address: bytes, check: Callable[[PolicyScan], T]) -> T:
    """Run a check of what a request stores in this mailbox. Raises NotLoaded for a long search."""
    lane = Lane(name_of_user(request.author), address)
    return request.broker.access.searches.run_check(search_ticket(request), lane, check)


def lines_for(request: Request, *addresses: bytes) -> list[Check]:
    """Return the lines that apply to what the request stores in these mailboxes."""
    checks = request.broker.access.checks
    if not checks or request.author == ASKER:
        return []
    return list(checks.lines_for(addresses, grantees_of(request.author)))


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
    if all(each.kind == UNCHECKED and each.unread_by for each in findings):
        # The content may be fine, so the sender can try again.
        return error("UNAVAILABLE", reason=_NO_VERDICT)
    return violation(findings, remark)


def ask_model(request: Request, questions: Sequence[Question]) -> dict[Question, Verdict]:
    """Return the verdicts of the model. Raises NotLoaded until they are known."""
    ticket = search_ticket(request)
    if ticket.verdicts is not None and all(each in ticket.verdicts for each in questions):
        return {each: ticket.verdicts[each] for each in questions}
    ask = partial(request.broker.model_queue.verdicts, name_of_user(request.author), questions)

    def keep_verdicts(resume: Done, failure: Mq9Error | None) -> None:
        # The request is first in the queue now, but it may pause before it asks again.
        if failure is None:
            ticket.verdicts = (ticket.verdicts or {}) | ask()
        resume(failure)

    try:
        return ask()
    except NotLoaded as missing:
        load = missing.with_traceback(None).load
    raise NotLoaded(lambda resume, account: load(partial(keep_verdicts, resume), account))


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
    found = _search(request, offers, lines)
    for offer, findings in zip(offers, found, strict=True):
        _enforce(request, offer, findings)

    # Guards and the model are slow, so they read only messages that nothing else rejects.
    if any(check.guard for checks in lines for check in checks):
        _add_guard_findings(request, offers, lines, found)
    if any(check.needs_model for checks in lines for check in checks):
        _add_verdicts(request, offers, lines, found)
    return found


def search_ahead(request: Request, offers: Sequence[Offer]) -> None:
    """Raise NotLoaded until the ticket has what `find` will search. This enforces nothing."""
    _search(request, offers, [_lines(request, offer) for offer in offers])


def search_for_session(request: Request, offer: Offer, session: bytes) -> None:
    """Like `search_ahead`, for the copy to the session of an open task, which cannot wait."""
    check = request.broker.access.other_line(offer.address, session) if session else None
    if check is not None:
        _search(request, [offer], [[*_lines(request, offer), check]])


def _search(
    request: Request, offers: Sequence[Offer], lines: list[list[Check]]
) -> list[list[Finding]]:
    """Return for each message what its lines find without a model. Raises NotLoaded."""

    def find_all(read: Reader) -> list[list[Finding]]:
        found = []
        for offer, checks in zip(offers, lines, strict=True):
            found.append([each for check in checks for each in _in_message(check, offer, read)])
            # A later wait for these texts would cost the request its place behind a guard.
            _prose(offer, checks, read)
        return found

    return run_check(request, offers[0].address, find_all)


def _enforce(request: Request, offer: Offer, findings: list[Finding]) -> None:
    """Raise an error unless the message can be stored: in its mailbox, or in a quarantine."""
    if rejected := [finding for finding in findings if finding.action is Action.REJECT]:
        raise rejection(request, rejected)
    held = [finding for finding in findings if finding.action is Action.QUARANTINE]
    if not held:
        return
    holds_tasks = all(each.can_hold_task for each in held)
    if obstacle := _obstacle(offer, held[0].line, holds_tasks=holds_tasks):
        raise rejection(request, held, obstacle)


def _find_later(mailboxes: Mailboxes, offer: Offer) -> list[Finding]:
    """Return the findings for a message that no client waits for: "again" or "passed on"."""
    access, policy = mailboxes.access, offer.origin.policy
    if policy is None:
        return []
    ticket = offer.search_ticket if offer.guard_ticket is None else offer.guard_ticket.searches
    lane = Lane(BROKER_USER, offer.address)
    if policy == "again":
        lines = access.lines_of_author(offer.author, offer.address)

        def find_again(read: Reader) -> list[Finding]:
            return [each for line in lines for each in line.find(offer.header, offer.payload, read)]

        found = access.searches.run_check(ticket, lane, find_again)
        if offer.origin.is_import:  # The model has never read it.
            unread = [each for line in lines for each in line.find_without_model(None)]
            found = found + [each for each in unread if each.action is not Action.TAG]
        return access.only_tags(found) + _guard_findings_again(access, offer)

    came_from = offer.came_from or offer.source.address
    find_passed_on = partial(_find_passed_on, mailboxes, offer, came_from)
    by_content = access.searches.run_check(ticket, lane, find_passed_on)
    # Findings that do more than tag raise POLICY_VIOLATION, also instead of a quarantine.
    findings = [each for found in by_content for each in access.only_tags(found)]
    return findings + _guard_findings_later(mailboxes, offer, came_from)


def _find_passed_on(
    mailboxes: Mailboxes, offer: Offer, came_from: bytes, read: Reader
) -> list[list[Finding]]:
    """Return the findings of the new mailbox's line, for the payload and for each file."""
    access = mailboxes.access
    check = access.other_line(came_from, offer.address)
    if check is None or access.checks is None:
        return []
    found = [check.find(offer.header, each, read) for each in _stored_contents(mailboxes, offer)]
    unread = check.find_without_model(access.checks.line_for(came_from))
    return [findings + unread for findings in found]


def _stored_contents(mailboxes: Mailboxes, offer: Offer) -> list[bytes]:
    """Return the payload or its stored file, and then the further files."""
    return [
        offer.payload if link is None else _content_with_file(mailboxes, offer, link)
        for link in (offer.link, *offer.files)
    ]


def _add_guard_findings(
    request: Request, offers: Sequence[Offer], lines: list[list[Check]], found: list[list[Finding]]
) -> None:
    """Add the findings of the guards to `found`, and raise an error if they reject a message."""
    arrivals, destinations = [], []
    for offer, checks, findings in zip(offers, lines, found, strict=True):
        contents = (_content(offer), *offer.beginnings)
        for check in checks:
            if check.guard is None:
                continue
            is_of_mailbox = check in lines_for(request, offer.address)
            address = offer.address if is_of_mailbox else offer.options.session
            can_review = not _obstacle(offer, check.line_of(GUARD), holds_tasks=True)
            arrivals.append(
                Arrival(check, check.guard, address, offer.header, contents, can_review)
            )
            destinations.append(findings)
    ticket = request.guard_ticket = request.guard_ticket or GuardTicket()
    sender = name_of_user(request.author)
    results = ask_guards(request.broker.access, ticket, sender, arrivals)
    for findings, result in zip(destinations, results, strict=True):
        findings.extend(result)
    for offer, findings in zip(offers, found, strict=True):
        _enforce(request, offer, findings)


def _guard_findings_later(mailboxes: Mailboxes, offer: Offer, came_from: bytes) -> list[Finding]:
    """Return the tags of the guard for a message from another mailbox, or raise an Mq9Error."""
    access = mailboxes.access
    check = (
        access.guarded_line(offer.address)
        if offer.is_from_worker
        else access.line_with_other_guard(came_from, offer.address)
    )
    if check is None or check.guard is None:
        return []
    # A question about a guard's own dead letter could become the next dead letter, without end.
    if offer.guard_ticket is None or access.guards.is_mailbox_of_guard(came_from):
        raise _unguarded(access, offer, check)
    contents = _stored_contents(mailboxes, offer)
    arrival = Arrival(check, check.guard, offer.address, offer.header, contents, can_review=False)
    return access.only_tags(ask_guards(access, offer.guard_ticket, "", [arrival])[0])


def tags_for_session(
    request: Request, source: bytes, session: bytes, content: bytes
) -> tuple[bytes, ...] | None:
    """Ask the guard of a session about what a worker reports. Raises NotLoaded for the wait.

    Returns the tags of the copy, or None if the session must not get the content. The report
    itself is never refused, because its work would be lost or repeated.
    """
    access = request.broker.access
    check = next(iter(lines_for(request, session)), None)
    if check is None or check.guard is None or not content:
        return ()
    if access.line_with_other_guard(source, session) is not None:
        return None  # Such a session gets no copies at all.
    ticket = request.guard_ticket = request.guard_ticket or GuardTicket()
    sender = name_of_user(request.author)
    arrival = Arrival(check, check.guard, session, b"", [content], can_review=False)
    try:
        return tags_for(access.only_tags(ask_guards(access, ticket, sender, [arrival])[0]))
    except NotLoaded:
        raise
    except UnavailableError:
        record(request, [Finding(UNGUARDED, 1, Action.REJECT, check.line_of(GUARD))])
        return None
    except Forbidden:
        return None


def _guard_findings_again(access: AccessControl, offer: Offer) -> list[Finding]:
    """Return the tags of the guard for a message that can be older than its line, or raise."""
    check = next(iter(access.lines_of_author(offer.author, offer.address)), None)
    if check is None or check.guard is None:
        return []
    if offer.origin.is_import:
        raise _unguarded(access, offer, check)
    if offer.guard_ticket is None:  # The mailbox has had this content before.
        return []
    sender, contents = name_of_user(offer.author), [offer.payload]
    arrival = Arrival(check, check.guard, offer.address, offer.header, contents, can_review=False)
    return access.only_tags(ask_guards(access, offer.guard_ticket, sender, [arrival])[0])


def _unguarded(access: AccessControl, offer: Offer, check: Check) -> Mq9Error:
    """Count a message that cannot wait for its guard, and return its error."""
    findings = [Finding(UNGUARDED, 1, Action.REJECT, check.line_of(GUARD))]
    access.count_findings(findings)
    return violation(findings, _NO_GUARD.format(offer.origin.name))


def _content_with_file(mailboxes: Mailboxes, offer: Offer, link: ObjectLink) -> bytes:
    """Return what the lines read of a message with this stored file."""
    beginning = mailboxes.large_objects.beginning(offer.source.backend, link)
    return searched_content(offer.header, offer.payload, beginning)


def _in_message(check: Check, offer: Offer, read: Reader) -> list[Finding]:
    """Return the findings in a message. Each file of mq9-files is read like its only file."""
    files = [searched_content(offer.header, offer.payload, each) for each in offer.beginnings]
    contents = (_content(offer), *files)
    return [finding for content in contents for finding in check.find(offer.header, content, read)]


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
    if is_reviewer and any(offer.source.address in check.quarantines for check in lines):
        return []  # The operator releases the message from the quarantine of these lines.
    return lines


def _content(offer: Offer) -> bytes:
    """Return what the lines read: the payload, or the beginning of the file that it refers to."""
    if offer.options.reference:
        return searched_content(offer.header, offer.payload, offer.beginning)
    return offer.payload


def _can_hold_task(offer: Offer, line: CheckLine) -> bool:
    """Return whether the message opens a task that can wait for a review (tasks/reviews.py)."""
    options = offer.options
    is_simple = options.task == NEW_TASK and not (options.delay_ms or options.files)
    return offer.can_hold_task and is_simple and line.into != offer.address


def _obstacle(offer: Offer, line: CheckLine, *, holds_tasks: bool) -> str:
    """Return why the message cannot go to the quarantine, or empty if it can."""
    if not offer.origin.can_review:
        return _NO_REVIEW.format(f"of {offer.origin.name}")
    if offer.address.startswith(STREAM_PREFIX):
        return _NO_REVIEW.format("of a stream")
    if offer.options.task and not (holds_tasks and _can_hold_task(offer, line)):
        return _NO_REVIEW.format("of a task")
    if offer.options.reference:
        return _NO_REVIEW.format("with a file")
    is_leaving_quarantine = line.into == offer.source.address != offer.address
    if is_leaving_quarantine:  # The message would return to where it comes from.
        return _NO_REVIEWER
    if offer.source.backend.is_memory:
        return _NO_REVIEW.format("of a mailbox in memory")
    return ""


def _add_verdicts(
    request: Request, offers: Sequence[Offer], lines: list[list[Check]], found: list[list[Finding]]
) -> None:
    """Add the findings of the model to `found`, and raise an error if they reject a message."""

    def extract_prose(read: Reader) -> list[Prose]:
        return [_prose(offer, checks, read) for offer, checks in zip(offers, lines, strict=True)]

    proses = run_check(request, offers[0].address, extract_prose)
    asked = list(map(_questions, offers, lines, proses))
    verdicts = ask_model(request, [question for pairs in asked for _, question in pairs])
    for offer, checks, prose, pairs, findings in zip(
        offers, lines, proses, asked, found, strict=True
    ):
        for check, question in pairs:
            if isinstance(question, TopicQuestion):
                findings.extend(check.find_in_verdict(verdicts[question], "the payload"))
        for check in checks:
            findings.extend(_injection_findings(check, prose, verdicts))
        _enforce(request, offer, findings)


def _prose(offer: Offer, checks: list[Check], read: Reader) -> Prose:
    """Return the texts of a message and its files that need a score for prompt injection."""
    if not any(INJECTION in check.actions for check in checks):
        return Prose([], is_complete=True)
    parts = [read(scored_prose, each) for each in (_content(offer), *offer.beginnings)]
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
        findings += check.unchecked([INJECTION])
    if not prose.is_complete:
        findings.append(check.unscored_rest())
    return findings

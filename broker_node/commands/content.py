"""The content policy at the gate: what may enter a mailbox, after the grants have permitted it (gate.py).

    screen_send    SEND in both dialects, and with it AGENT.SEND
    screen_sends   `sends` of ACK and TASK.UPDATE
    screen_values  the result, the event, the snapshot and the parts of a task; `screen_continued_text` for parts with text
    screen_schedule  the message of a schedule; `screen_again` (broker_node/access/control.py) checks it at each run
    screen_publication  a message for a stream
    screen_reason  the reason of a failure or a cancellation
    count_clean    runs: a message with a finding ends the run, and comes to `screen_send`
    screen_later   (broker_node/access/control.py) dead letters, events for a session, and tasks that another agent gets

They run on the leader of the mailbox, and only if the access document has `check` lines. Decision 0038 has the reasons.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker_node.base.subjects import STREAM_PREFIX
from broker_node.commands.request import Permission, Request, RequestRun
from broker_node.mailbox.model import Definition, Mailbox, Transfer
from broker_node.storage.object_rows import Link
from mq9.access.policy import OPERATOR
from mq9.access.principal import Author, Principal
from mq9.errors import Mq9Error
from mq9.limits import PAYLOAD_BYTES_HARD_MAX, POLICY_SEARCH_BYTES_MAX
from mq9.nats.frames import Publish
from mq9.policy.checks import (
    INJECTION,
    UNCHECKED,
    Action,
    Check,
    Checks,
    Finding,
    describe,
    is_sealed_value,
    searched_content,
    violation,
)
from mq9.policy.marks import quarantine_header, tagged
from mq9.policy.texts import prose
from mq9.protocol.headers import NO_OPTIONS, SendOptions
from mq9.protocol.replies import success

_QUARANTINED: Final = success(msg_id=-1, quarantined=True)
_QUARANTINED_V1: Final = b'{"msg_id":-1,"quarantined":true}'
_PIECE_CHARS: Final = POLICY_SEARCH_BYTES_MAX // 4  # one search reads so many characters of any kind
_OVERLAP_CHARS: Final = 512
_NO_TASK: Final = "; a message of a task cannot wait for a review"
_NO_SCHEDULE: Final = "; a message of a schedule cannot wait for a review"
_NO_OBJECT: Final = "; a message with a file cannot wait for a review"
_NO_STREAM: Final = "; a message of a stream cannot wait for a review"
_NOT_IN_MEMORY: Final = "; a message of a mailbox in memory cannot wait for a review"
_NO_REVIEWER: Final = "; only the operator and the users in unless= can release it"


class Outgoing(NamedTuple):
    """A message of a request, with the options in its headers."""

    message: Transfer
    options: SendOptions
    is_held: bool = False  # it is a dead letter for the quarantine now
    is_scheduled: bool = False  # a schedule stores it again and again
    beginning: bytes = b""  # of the object that the message refers to

    @property
    def content(self) -> bytes:
        """What the lines read."""
        message = self.message
        return searched_content(message.header, message.payload, self.beginning) if self.options.reference else message.payload


def _grantees(author: Author | None) -> set[str]:
    return Principal(author.name, author.groups).grantees if author is not None else set()


def _lines(request: Request, *addresses: bytes) -> list[Check]:
    checks = request.broker.access.checks
    return list(checks.lines_for(addresses, _grantees(request.author))) if checks else []


def _record(request: Request, findings: list[Finding]) -> None:
    """Count what happens because of these findings, and add it to the event of the request."""
    request.broker.access.count_findings(findings)
    if findings and request.event is not None:
        text = f"policy {max(each.action for each in findings)}: {describe(findings)}"
        request.event.detail = "; ".join(filter(None, (request.event.detail, text)))


def _rejection(request: Request, findings: list[Finding], remark: str = "") -> Mq9Error:
    findings = [each._replace(action=Action.REJECT) for each in findings]
    _record(request, findings)
    return violation(findings, remark)


# --- Messages ---------------------------------------------------------------------------------------------------------


def screen_send(
    request: Request, mailbox: Mailbox, options: SendOptions, header: bytes, reply: bytes, beginning: bytes = b""
) -> tuple[SendOptions, bytes] | None:
    """The options and the headers to store the message with. None: it goes to the quarantine, and then the client gets its reply.

    `beginning`: that of its object. Raises POLICY_VIOLATION.
    """
    lines = _lines(request, mailbox.address, options.session)
    ids, request_id = request.partition.writer.ids, request.request_id() if lines else b""
    if not lines or (options.idempotency_id and ids.find(mailbox, options.idempotency_id) is not None):
        return options, header
    done = partial(request.finish, reply=_QUARANTINED_V1 if request.is_v1 else _QUARANTINED)
    if request_id and request.partition.writer.reply_if_duplicate(mailbox, request_id, lambda failure, *_: done(failure)):
        return None
    account = request.author.name if request.author is not None else ""
    message = Transfer(mailbox.address, header, reply, request.payload, options.tier, tags=options.tags, account=account)
    [result] = _screen(request, mailbox, [Outgoing(message, options, beginning=beginning)], [lines])
    if not result.is_held:
        return result.options, result.message.header
    commit = partial(
        request.partition.sends.commit_with, mailbox, (result.message,), request_id, mailbox.backend.commit.then, done
    )
    _create_quarantines(request, mailbox, [result], commit)
    return None


def screen_sends(request: Request, mailbox: Mailbox, sends: list[Outgoing], then: Callable[[list[Outgoing]], None]) -> None:
    """Call `then` with the messages as they are stored, at once or when the quarantine exists. Raises POLICY_VIOLATION."""
    request_id = request.request_id()
    if request_id and request.partition.writer.ids.find(mailbox, request_id) is not None:
        then(sends)  # nothing is stored again
        return
    lines = [_lines(request, each.message.address, each.options.session) for each in sends]
    if request.author is not None and request.author.name == OPERATOR.principal.name:  # who releases messages from a quarantine
        lines = [[] if any(check.into == mailbox.address for check in checks) else checks for checks in lines]
    results = _screen(request, mailbox, sends, lines)
    _create_quarantines(request, mailbox, results, partial(then, results))


def screen_schedule(request: Request, mailbox: Mailbox, outgoing: Outgoing) -> bytes:
    """The headers to store the message of a schedule with. Raises POLICY_VIOLATION, also instead of a quarantine."""
    [result] = _screen(request, mailbox, [outgoing._replace(is_scheduled=True)], [_lines(request, mailbox.address)])
    return result.message.header


def screen_publication(request: Request, mailbox: Mailbox) -> bytes:
    """The headers to store a message of a stream with. Raises POLICY_VIOLATION, also instead of a quarantine."""
    outgoing = Outgoing(Transfer(mailbox.address, request.header, b"", request.payload, NO_OPTIONS.tier), NO_OPTIONS)
    [result] = _screen(request, mailbox, [outgoing], [_lines(request, mailbox.address)])
    return result.message.header


def _screen(request: Request, mailbox: Mailbox, messages: list[Outgoing], lines: list[list[Check]]) -> list[Outgoing]:
    """Apply its lines to each message. If one is rejected, all are. Raises NotLoaded until the model has read them."""
    found = [
        [finding for check in checks for finding in check.find(each.message.header, each.content)]
        for each, checks in zip(messages, lines, strict=True)
    ]
    for each, findings in zip(messages, found, strict=True):
        if rejected := [finding for finding in findings if finding.action is Action.REJECT]:
            raise _rejection(request, rejected)
        held = [finding for finding in findings if finding.action is Action.QUARANTINE]
        if held and (remark := _obstacle(mailbox, each, held[0].check)):
            raise _rejection(request, held, remark)
    _add_scores(request, mailbox, messages, lines, found)
    results = [_apply(request, each, findings) for each, findings in zip(messages, found, strict=True)]
    _record(request, [finding for findings in found for finding in findings])
    return results


def _obstacle(mailbox: Mailbox, outgoing: Outgoing, check: Check) -> str:
    """Why the message cannot go to the quarantine; empty if it can. `mailbox` is that of the request."""
    if outgoing.is_scheduled:
        return _NO_SCHEDULE
    if outgoing.message.address.startswith(STREAM_PREFIX):
        return _NO_STREAM
    if outgoing.options.task:
        return _NO_TASK
    if outgoing.options.reference:
        return _NO_OBJECT
    if check.into == mailbox.address != outgoing.message.address:  # it would return to where it comes from
        return _NO_REVIEWER
    return _NOT_IN_MEMORY if mailbox.backend.is_memory else ""


def _add_scores(
    request: Request, mailbox: Mailbox, messages: list[Outgoing], lines: list[list[Check]], found: list[list[Finding]]
) -> None:
    """Add the findings of the model to `found`."""
    scored = [[check for check in checks if INJECTION in check.actions] for checks in lines]
    if not any(scored):
        return
    texts = [prose(each.content) if checks else "" for each, checks in zip(messages, scored, strict=True)]
    verdicts = request.broker.injection_scores.verdicts(request.author.name if request.author is not None else "", texts)
    for each, checks, text, findings in zip(messages, scored, texts, found, strict=True):
        is_injection = verdicts.get(text) if text else False
        for check in checks if is_injection is not False else ():
            [finding] = check.found(INJECTION if is_injection else UNCHECKED)
            obstacle = _obstacle(mailbox, each, check) if finding.action is Action.QUARANTINE else ""
            if obstacle == _NO_REVIEWER:
                raise _rejection(request, [finding], obstacle)
            findings.append(finding._replace(action=Action.TAG) if obstacle else finding)


def _apply(request: Request, outgoing: Outgoing, findings: list[Finding]) -> Outgoing:
    if not findings:
        return outgoing
    message = outgoing.message
    header, tags = tagged(message.header, outgoing.options.tags, findings)
    held = [finding for finding in findings if finding.action is Action.QUARANTINE]
    if not held:
        return Outgoing(replace(message, header=header, tags=tags), outgoing.options._replace(tags=tags))
    header = quarantine_header(header, message.address, request.author.name if request.author is not None else "", held)
    letter = Transfer(
        held[0].check.into, header, message.reply, message.payload, message.tier, tags=tags, account=message.account
    )
    return Outgoing(letter, SendOptions(), is_held=True)


def _create_quarantines(request: Request, mailbox: Mailbox, messages: Sequence[Outgoing], then: Callable[[], None]) -> None:
    """Like the mailbox for dead letters, a quarantine exists from its first message on, and a CREATE can define it later."""
    addresses = dict.fromkeys(each.message.address for each in messages if each.is_held)
    if not addresses:
        then()
        return
    definition = Definition(0, request.broker.clock.wall_ms(), desc="quarantine", is_provisional=True)

    def on_created(failure: Mq9Error | None) -> None:
        if failure is None:
            then()
        else:
            request.fail(failure)

    request.partition.transfers.check(mailbox, addresses, on_created, missing=definition, account=messages[0].message.account)


def count_clean(checks: Checks, requests: RequestRun, run: list[Publish]) -> int:
    """How many requests at the start of a run can be stored as they are. A run of ACKs has no content."""
    if requests.route.command.permission is not Permission.SEND:
        return len(run)
    grantees, route, subject = _grantees(requests.author), requests.broker.route, b""
    check: Check | None = None
    for count, message in enumerate(run):
        if message.subject != subject:
            subject = message.subject
            check = checks.line_for(route(subject).argument)
            check = check if check is not None and check.unless.isdisjoint(grantees) else None
        if check is not None and (INJECTION in check.actions or check.find(message.header, message.payload)):
            return count
    return len(run)


# --- Tasks ------------------------------------------------------------------------------------------------------------


def screen_values(request: Request, mailbox: Mailbox, **values: bytes) -> None:
    """Raise POLICY_VIOLATION if the line of the mailbox does not permit one of these JSON values. They have no tags."""
    findings = [
        finding
        for check in _lines(request, mailbox.address)
        for name, value in values.items()
        if value not in (b"", b"null")
        for finding in check.find_in_value(value, f"the {name}")
    ]
    if rejected := [each for each in findings if each.action is not Action.TAG]:
        raise _rejection(request, rejected)
    _record(request, findings)


def screen_snapshot(request: Request, mailbox: Mailbox, link: Link) -> None:
    """`screen_values` for a snapshot that is an object. It contains an input and answers that the lines have permitted, so they
    read it in pieces, and do not reject it for its length. Only one above PAYLOAD_BYTES_HARD_MAX has the finding `partial`."""
    if not _lines(request, mailbox.address):
        return
    snapshot = request.partition.mailboxes.large_objects.content(mailbox.backend, link)
    size = len(snapshot) if len(snapshot) > PAYLOAD_BYTES_HARD_MAX or is_sealed_value(snapshot) else POLICY_SEARCH_BYTES_MAX
    for start in range(0, max(len(snapshot) - _OVERLAP_CHARS, 1), max(size - _OVERLAP_CHARS, 1)):
        screen_values(request, mailbox, snapshot=snapshot[start : start + size])


def screen_result(request: Request, mailbox: Mailbox, result: bytes, beginning: bytes) -> None:
    """`screen_values` for a result. If it is a reference, the lines read the `beginning` of its object like a payload."""
    is_sealed = is_sealed_value(result)
    if not beginning or is_sealed:
        screen_values(request, mailbox, result=result)
    findings = [
        finding._replace(place="the result")
        for check in (_lines(request, mailbox.address) if beginning else ())
        for finding in (check.find_in_text(beginning, "", is_sealed=True) if is_sealed else check.find(b"", beginning))
        if finding.kind not in ("any", "not-json")  # they do not apply to small results
    ]
    if rejected := [each for each in findings if each.action is not Action.TAG]:
        raise _rejection(request, rejected)
    _record(request, findings)


def screen_continued_text(request: Request, mailbox: Mailbox, earlier: str, text: str) -> None:
    """`screen_values` for live output. `earlier` is the end of the text before: what it contains alone is not found again."""
    findings: list[Finding] = []
    for check in _lines(request, mailbox.address) if text else ():
        known = {each.kind: each.number for each in check.find_in_text(earlier.encode(), "the part")}
        whole = earlier + text
        for start in range(0, max(len(whole) - _OVERLAP_CHARS, 1), _PIECE_CHARS - _OVERLAP_CHARS):
            found = check.find_in_text(whole[start : start + _PIECE_CHARS].encode(), "the part")
            findings += [each for each in found if start or each.number > known.get(each.kind, 0)]
        findings += check.found("unsealed", "the part")
    if rejected := [each for each in findings if each.action is not Action.TAG]:
        raise _rejection(request, rejected)
    _record(request, findings)


def screen_reason(request: Request, mailbox: Mailbox, reason: str) -> str:
    """The reason to store. The text of an exception can contain anything, and its worker must be able to report the failure."""
    lines = _lines(request, mailbox.address) if reason else ()
    findings = [finding for check in lines for finding in check.find_in_text(reason.encode(errors="replace"), "the reason")]
    if rejected := [each for each in findings if each.action is not Action.TAG]:
        return _rejection(request, rejected).text
    _record(request, findings)
    return reason

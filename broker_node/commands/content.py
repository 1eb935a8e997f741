"""The content policy for what is no single message. Those pass it in `admit` (mailbox/writing/admission.py).

    screen_values  the result, the event, the snapshot, the steps and the parts of a task;
                   `screen_continued_text` for parts with text
    screen_reason  the reason of a failure or a cancellation
    count_clean    bursts: a message with a finding ends the burst, and comes to `admit`

They run on the leader of the mailbox, and only if the access document has `check` lines.
See docs/design/access.md#content-policy.
"""

from __future__ import annotations

from typing import Final

from broker_node.commands.request import Permission, Request, RequestBurst
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.writing.screening import grantees_of, lines_for, record, rejection
from broker_node.storage.object_rows import Link
from mq9.limits import PAYLOAD_BYTES_HARD_MAX, POLICY_SEARCH_BYTES_MAX
from mq9.nats.frames import Publish
from mq9.policy.checks import INJECTION, Action, Check, Checks, Finding, is_sealed_value

# one search reads so many characters of any kind
_PIECE_CHARS: Final = POLICY_SEARCH_BYTES_MAX // 4
_OVERLAP_CHARS: Final = 512


def count_clean(checks: Checks, requests: RequestBurst, burst: list[Publish]) -> int:
    """How many requests at the start of a burst can be stored as they are. A burst of ACKs has no content."""
    if requests.route.command.permission is not Permission.SEND:
        return len(burst)
    grantees, route, subject = grantees_of(requests.author), requests.broker.route, b""
    check: Check | None = None
    for count, message in enumerate(burst):
        if message.subject != subject:
            subject = message.subject
            check = checks.line_for(route(subject).argument)
            check = check if check is not None and check.unless.isdisjoint(grantees) else None
        if check is not None and (
            INJECTION in check.actions or check.find(message.header, message.payload)
        ):
            return count
    return len(burst)


# --- Tasks ------------------------------------------------------------------------------------------------------------


def screen_values(request: Request, mailbox: Mailbox, **values: bytes) -> None:
    """Raise POLICY_VIOLATION if the line of the mailbox does not permit one of these JSON values. They have no tags."""
    findings = [
        finding
        for check in lines_for(request, mailbox.address)
        for name, value in values.items()
        if value not in (b"", b"null")
        for finding in check.find_in_value(value, f"the {name}")
    ]
    if rejected := [each for each in findings if each.action is not Action.TAG]:
        raise rejection(request, rejected)
    record(request, findings)


def screen_snapshot(request: Request, mailbox: Mailbox, link: Link, name: str = "snapshot") -> None:
    """`screen_values` for a snapshot or a step that is an object. It contains an input and answers that the lines have permitted,
    so they read it in pieces, and do not reject it for its length. Only one above PAYLOAD_BYTES_HARD_MAX has the finding
    `partial`."""
    if not lines_for(request, mailbox.address):
        return
    snapshot = request.partition.mailboxes.large_objects.content(mailbox.backend, link)
    size = (
        len(snapshot)
        if len(snapshot) > PAYLOAD_BYTES_HARD_MAX or is_sealed_value(snapshot)
        else POLICY_SEARCH_BYTES_MAX
    )
    for start in range(0, max(len(snapshot) - _OVERLAP_CHARS, 1), max(size - _OVERLAP_CHARS, 1)):
        screen_values(request, mailbox, **{name: snapshot[start : start + size]})


def screen_result(request: Request, mailbox: Mailbox, result: bytes, beginning: bytes) -> None:
    """`screen_values` for a result. If it is a reference, the lines read the `beginning` of its object like a payload."""
    is_sealed = is_sealed_value(result)
    if not beginning or is_sealed:
        screen_values(request, mailbox, result=result)
    findings = [
        finding._replace(place="the result")
        for check in (lines_for(request, mailbox.address) if beginning else ())
        for finding in (
            check.find_in_text(beginning, "", is_sealed=True)
            if is_sealed
            else check.find(b"", beginning)
        )
        if finding.kind not in ("any", "not-json")  # they do not apply to small results
    ]
    if rejected := [each for each in findings if each.action is not Action.TAG]:
        raise rejection(request, rejected)
    record(request, findings)


def screen_continued_text(request: Request, mailbox: Mailbox, earlier: str, text: str) -> None:
    """`screen_values` for live output. `earlier` is the end of the text before: what it contains alone is not found again."""
    findings: list[Finding] = []
    for check in lines_for(request, mailbox.address) if text else ():
        known = {
            each.kind: each.number for each in check.find_in_text(earlier.encode(), "the part")
        }
        whole = earlier + text
        for start in range(0, max(len(whole) - _OVERLAP_CHARS, 1), _PIECE_CHARS - _OVERLAP_CHARS):
            found = check.find_in_text(whole[start : start + _PIECE_CHARS].encode(), "the part")
            findings += [each for each in found if start or each.number > known.get(each.kind, 0)]
        findings += check.found("unsealed", "the part")
    if rejected := [each for each in findings if each.action is not Action.TAG]:
        raise rejection(request, rejected)
    record(request, findings)


def screen_reason(request: Request, mailbox: Mailbox, reason: str) -> str:
    """The reason to store. The text of an exception can contain anything, and its worker must be able to report the failure."""
    lines = lines_for(request, mailbox.address) if reason else ()
    findings = [
        finding
        for check in lines
        for finding in check.find_in_text(reason.encode(errors="replace"), "the reason")
    ]
    if rejected := [each for each in findings if each.action is not Action.TAG]:
        return rejection(request, rejected).text
    record(request, findings)
    return reason

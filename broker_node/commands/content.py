"""Applies the content policy to everything that is not a single message.

Single messages pass the policy in `admit` (mailbox/writing/admission.py). This module has:

    screen_task     for the result, the events, the snapshot, the steps and the output of a task
    screen_reason   for the reason of a failure or a cancellation
    count_clean     for bursts: a message with a finding ends the burst, and goes to `admit`

They run on the leader of the mailbox, and only if the access document has `check` lines. A *line*
below is such a line. See docs/design/access.md#content-policy.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from broker_node.access.model_queue import TopicQuestion
from broker_node.access.searches import WORK_ON_LOOP, PolicyScan, Searches
from broker_node.commands.request import Permission, Request, RequestBurst
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.labels import add_tags, missing_tags
from broker_node.mailbox.tasks.update_terms import TaskUpdate
from broker_node.mailbox.writing.admission import Offer
from broker_node.mailbox.writing.screening import (
    ask_model,
    grantees_of,
    lines_for,
    record,
    rejection,
    run_check,
    search_for_session,
    tags_for_session,
    topic_question,
)
from broker_node.policy.checks import Action, Check, Checks, Finding, is_sealed_value, violation
from broker_node.policy.marks import tags_for
from broker_node.storage.object_rows import ObjectLink
from mq9.common.config.limits import (
    PAYLOAD_BYTES_HARD_MAX,
    POLICY_SEARCH_BYTES_MAX,
    SESSION_RESULT_BYTES_MAX,
)
from mq9.nats.frames import Publish
from mq9.policy.readers import Budget, OverBudget, Reader, read_here

# One search can read this many characters, even if each has four bytes.
_PIECE_CHARS: Final = POLICY_SEARCH_BYTES_MAX // 4
_OVERLAP_CHARS: Final = 512


def count_clean(checks: Checks, requests: RequestBurst, burst: list[Publish]) -> int:
    """Return how many requests at the start of a burst pass the policy as they are."""
    if requests.route.command.permission is not Permission.SEND:
        return len(burst)  # A burst of ACKs has no content.
    grantees, route = grantees_of(requests.author), requests.broker.route
    searches = requests.broker.access.searches
    # Consecutive messages mostly have the same subject, and share the lookup of its line.
    subject = b""
    check: Check | None = None
    for count, message in enumerate(burst):
        if message.subject != subject:
            subject = message.subject
            check = checks.line_for(route(subject).argument)
            if check is not None:
                check = check.for_user(grantees)
        if check is not None and not _is_clean(searches, check, message):
            return count
    return len(burst)


def _is_clean(searches: Searches, check: Check, message: Publish) -> bool:
    """Return whether a short search shows that the line has no finding."""
    if check.can_wait or not searches.has_time:
        return False
    find = partial(check.find, message.header)
    try:
        return not searches.read_within(Budget(WORK_ON_LOOP), find, message.payload)
    except OverBudget:
        return False


# --- Tasks ----------------------------------------------------------------------------------------


def prepare_session_copy(request: Request, offer: Offer, task_id: bytes) -> None:
    """Search a message for an open task with the line of its session. Raises NotLoaded."""
    if request.broker.access.checks is None or offer.is_exempt:
        return
    task = request.partition.tasks.store.find(offer.source, task_id)
    if task is not None:
        search_for_session(request, offer, task.record.opening.session)


def screen_task(
    request: Request, mailbox: Mailbox, add_content: Callable[[TaskScreening], None]
) -> tuple[bytes, ...]:
    """Apply the line of a mailbox to what one request stores in a task, and return the task's tags.

    `add_content` passes each piece of content to the screening. Raises POLICY_VIOLATION,
    UNAVAILABLE, or NotLoaded for a search, a guard or the model.
    """

    def search(scan: PolicyScan) -> TaskScreening:
        screening = TaskScreening(request, mailbox, scan)
        add_content(screening)
        return screening

    return run_check(request, mailbox.address, search).finish()


def screen_value(request: Request, mailbox: Mailbox, name: str, value: bytes) -> tuple[bytes, ...]:
    """Like `screen_task`, for a request whose only content is one JSON value."""
    return screen_task(request, mailbox, lambda screening: screening.add_value(name, value))


class TaskScreening:
    """Collects the findings in the pieces of content of one call of `screen_task`.

    A piece that violates a rule for text raises POLICY_VIOLATION at once, also instead of a
    quarantine. After a piece that needs a long search, nothing is decided until the request runs
    again.
    """

    def __init__(self, request: Request, mailbox: Mailbox, scan: PolicyScan) -> None:
        self.check = next(iter(lines_for(request, mailbox.address)), None)
        self._request = request
        self._mailbox = mailbox
        self._scan = scan
        self._tagged: list[Finding] = []
        self._in_replaced_reasons: list[Finding] = []
        self._questions: dict[TopicQuestion, str] = {}  # Each has the place of its content.
        self._needs_model_queue = False
        self._session_copy: tuple[bytes, TaskUpdate] | None = None

    def add_value(self, name: str, value: bytes) -> None:
        """Add a JSON value, such as an event or a step."""
        if self.check is not None and value not in (b"", b"null"):
            self._add(self.check.find_in_value(value, f"the {name}", self._scan))
            self._add_question(name, value)

    def add_object(self, name: str, link: ObjectLink) -> None:
        """Add a snapshot, a step or an entry that is stored as an object.

        It contains an input and answers that the line has permitted, so the line reads it in
        pieces, and does not reject it for its length. Only one above PAYLOAD_BYTES_HARD_MAX has
        the finding `partial`.
        """
        if self.check is None:
            return
        value = self._request.partition.mailboxes.large_objects.content(self._mailbox.backend, link)
        is_one_piece = len(value) > PAYLOAD_BYTES_HARD_MAX or is_sealed_value(value)
        size = len(value) if is_one_piece else POLICY_SEARCH_BYTES_MAX
        for start in _starts_of_pieces(len(value), size):
            self.add_value(name, value[start : start + size])

    def add_result(self, result: bytes, beginning: bytes) -> None:
        """Add a result. For a reference, the line reads the `beginning` of its file instead."""
        is_sealed = is_sealed_value(result)
        if not beginning or is_sealed:
            self.add_value("result", result)
        if self.check is None or not beginning:
            return
        if is_sealed:
            findings = self.check.find_in_text(beginning, "", self._scan, is_sealed=True)
        else:
            findings = self.check.find(b"", beginning, self._scan)
            self._add_question("result", beginning)
        self._add(
            finding._replace(place="the result")
            for finding in findings
            if finding.kind not in ("any", "not-json")  # These do not apply to small results.
        )

    def add_continued_text(self, earlier: str, text: str) -> None:
        """Add new text of live output. A match within the `earlier` text is not reported again."""
        check, whole = self.check, earlier + text
        if check is None or not text:
            return
        in_earlier = check.find_in_text(earlier.encode(), "", self._scan)
        known = {each.kind: each.number for each in in_earlier}
        for start in _starts_of_pieces(len(whole), _PIECE_CHARS):
            piece = whole[start : start + _PIECE_CHARS].encode()
            found = check.find_in_text(piece, "the part", self._scan)
            is_later_piece = start > 0  # Only the first piece has the earlier text.
            self._add(
                each for each in found if is_later_piece or each.number > known.get(each.kind, 0)
            )
        self._add(check.found("unsealed", "the part"))

    def add_sentences(self, text: str) -> None:
        """Add finished sentences of live output, for the topics. The text can be empty."""
        self._add_question("part", text.strip().encode())

    def add_reason(self, reason: str, *, can_wait: bool = True) -> str:
        """Add a reason, and return the text to store for it.

        The text of an exception can contain anything, and its worker must still be able to report
        the failure. So a violation raises no error, but replaces the reason with its description.
        """
        if self.check is None or not reason:
            return reason
        read: Reader = self._scan if can_wait else read_here
        findings = self.check.find_in_text(reason.encode(errors="replace"), "the reason", read)
        if rejected := [each for each in findings if each.action is not Action.TAG]:
            self._in_replaced_reasons += [each._replace(action=Action.REJECT) for each in rejected]
            return violation(rejected).text
        self._tagged += findings
        return reason

    def permits_schema(self, schema: bytes) -> bool:
        """Return whether a question may keep its schema.

        Clients derive it from a class, so an example in a docstring must not fail or tag the task.
        """
        if self.check is None or not schema:
            return True
        return not self.check.find_in_value(schema, "the schema", self._scan)

    def permits_refusal(self, refusal: str) -> bool:
        """Return whether a question may say why the previous answer was refused.

        Clients write this text and can quote the answer, so it must not fail or tag the task.
        """
        if self.check is None or not refusal:
            return True
        return not self.check.find_in_text(refusal.encode(), "the refusal", self._scan)

    def add_session_copy(self, task_id: bytes, update: TaskUpdate) -> None:
        """Add an update of which the task's session gets a copy, for the guard of that session."""
        self._session_copy = task_id, update

    def _guard_session(self, task_id: bytes, update: TaskUpdate) -> None:
        """Set `session_tags`, if the task has a guarded session. Raises NotLoaded for the wait."""
        request, mailbox = self._request, self._mailbox
        if request.broker.access.guarded_line(mailbox.address) is None:
            return  # A guarded session gets no copies from this mailbox.
        task = request.partition.tasks.store.find(mailbox, task_id) if update.is_event else None
        session = task.record.opening.session if task is not None else b""
        if not session or request.broker.access.guarded_line(session) is None:
            return
        result = update.result if len(update.result) <= SESSION_RESULT_BYTES_MAX else b""
        values = (update.event, result, update.ask.content if update.ask is not None else b"")
        texts = [each for each in values if each and not is_sealed_value(each)]
        content = b"\n".join((*texts, update.reason.encode(errors="replace"))).strip()
        update.session_tags = tags_for_session(request, mailbox.address, session, content)

    def finish(self) -> tuple[bytes, ...]:
        """Ask the guard and the model, once all searches have run. Return the tags for the task."""
        if self._session_copy is not None:
            self._guard_session(*self._session_copy)
        if self.check is not None and self._needs_model_queue:
            verdicts = ask_model(self._request, list(self._questions))
            for question, place in self._questions.items():
                self._add(self.check.find_in_verdict(verdicts[question], place))
        record(self._request, self._in_replaced_reasons)
        record(self._request, self._tagged)
        return tags_for(self._tagged)

    def _add(self, findings: Iterable[Finding]) -> None:
        """Keep the findings that only tag, and raise POLICY_VIOLATION for any others."""
        if not self._scan.is_complete:
            return
        found = list(findings)
        if rejected := [each for each in found if each.action is not Action.TAG]:
            raise rejection(self._request, rejected)
        self._tagged += found

    def _add_question(self, name: str, content: bytes) -> None:
        """Note content about whose topics `finish` must ask the model."""
        if self.check is None or not self.check.topics:
            return
        # Even without a question, the request must not overtake earlier ones that wait there.
        self._needs_model_queue = True
        # A snapshot repeats the input and the steps, which the model has read.
        if content and name != "snapshot" and not is_sealed_value(content):
            self._questions[topic_question(self.check, content)] = f"the {name}"


def _starts_of_pieces(length: int, size: int) -> range:
    """Return the offsets of pieces that overlap, so that a match is complete in one of them."""
    return range(0, max(length - _OVERLAP_CHARS, 1), max(size - _OVERLAP_CHARS, 1))


def mark_task(request: Request, mailbox: Mailbox, task_id: bytes, tags: Sequence[bytes]) -> None:
    """Give a task the tags of the content policy, with the next commit."""
    if not tags:
        return
    store = request.partition.tasks.store
    task = store.find(mailbox, task_id)
    if task is not None and missing_tags(task, tags):
        with mailbox.backend.commit.atomic():
            add_tags(mailbox, task, tags)
            store.stage(mailbox, task, None)


def screen_reason(
    request: Request, mailbox: Mailbox, reason: str, tasks: Iterable[bytes] = ()
) -> str:
    """Screen a reason that is a request's only content, tag `tasks`, and return what to store."""
    if request.broker.access.checks is None:
        return reason

    def add_reason(screening: TaskScreening) -> None:
        nonlocal reason
        reason = screening.add_reason(reason, can_wait=False)  # It is short.

    if tags := screen_task(request, mailbox, add_reason):
        for task_id in tasks:
            mark_task(request, mailbox, task_id, tags)
    return reason

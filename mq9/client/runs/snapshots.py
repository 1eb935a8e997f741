"""The snapshot of a task as the broker stores it.

It is either the value that the function has saved, or a *record* that contains this value:

    {"$mq9": {
        "snapshot": ...,                    the value of the function
        "message": ...,                     the first message, if the next run gets an answer
        "questions": [[question, answer]],  BASE64 or DEFAULT can follow an answer
        "marks": [{...}],                   for each question, the fields of `Marks`
        "refusals": [["approved"]],         the paths of the refusals in the value
        "steps": 7}}                        the snapshot replaces the rows up to this number

While the task asks, the last question has no answer: the next message supplies it. A durable run
moves the answers into rows. Clients of earlier releases know only the first three fields.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, TypeGuard

import msgspec

from mq9.client.data.message import Message, exact_value
from mq9.client.data.sealing import Head, TaskSeal, header, is_sealed_value
from mq9.client.data.wire import message_from, message_item, take_context
from mq9.client.replay.journal import ANSWER, Row
from mq9.client.runs.history import unnamed_question
from mq9.client.runs.step_store import result_value
from mq9.client.runs.task_link import TaskLink
from mq9.client.tasks.refusals import refusal_paths, with_refusals
from mq9.client.tasks.task_records import ANSWERED, Answered
from mq9.common.files import exact_json
from mq9.errors import error

RECORD: Final = "$mq9"  # This key distinguishes a record from the value of a function.
BASE64: Final = "base64"  # This marks an answer that is bytes.
DEFAULT: Final = "default"  # This marks an answer that the broker has given at the deadline.
# This field of an answer's value says whether the run that judged the answer accepted it.
FITS: Final = "fits"
# This field says that the answer is a text, and that only the JSON in it has fitted.
AS_JSON: Final = "as_json"
CONTINUED: Final = "mq9-continued"  # The first message has this header if the task has waited.
_DEPTH_MAX: Final = 3
_ITEMS_MAX: Final = 20
_NULL: Final = msgspec.Raw(b"null")


class Marks(msgspec.Struct, omit_defaults=True):
    """What a record stores about a question besides its text.

    If the question has a name, the first three fields are those of its row.
    """

    name: str = ""
    key: str = ""
    place: int = 0
    ref: int = 0  # The `ref` of its row; by default its position in the record, from 1.
    until_ms: int = 0  # The deadline of the question.
    saved: bool = False
    call: int = 0  # The id of its call in the journal.
    unread: bool = False  # No run has judged the answer.
    unfit: bool = False  # A run has rejected the answer.
    as_json: bool = False  # A run has accepted the JSON in the text of the answer.
    answered: dict[str, Any] | None = None  # The broker's record of who has answered.


@dataclass(slots=True, eq=False)
class Asked:
    """A question of the task. Its row has a value if it has an answer."""

    question: Any
    row: Row
    until_ms: int = 0
    # The field `ask` of the TASK.UPDATE, if this run asks the question.
    fields: dict[str, Any] = field(default_factory=dict)
    call: int = 0
    time_ms: int = 0  # The time of the answer, if the answer has started this run.
    is_saved: bool = False  # A run has used the answer before it saved the snapshot.
    is_used: bool = False  # This run has used the answer.
    is_unread: bool = False  # No run has judged the answer.
    is_repeated: bool = False  # The record has the same question directly after this one.
    sealed_id: str = ""  # The id of the envelopes with which a sealed task asks it.

    def key(self, round_number: int) -> str:
        """Return the `question_key`, which keeps the question open while later runs repeat it."""
        key = f"{round_number}.{self.call}"
        return f"{key}.{self.sealed_id}" if self.sealed_id else key

    def entry(self) -> list[Any]:
        """Return the element of `questions` for this question."""
        value = self.row.value
        if value is None:
            return [self.question]
        entry = [self.question, value["result"]]
        if value.get("bytes"):
            entry.append(BASE64)
        elif value.get("default"):
            entry.append(DEFAULT)
        return entry

    def marks(self, position: int, *, is_saving: bool) -> Marks:
        row = self.row
        marks = Marks(row.name, row.key, row.place) if row.place else Marks()
        marks.ref = 0 if row.ref == position else row.ref
        marks.until_ms = self.until_ms
        marks.saved = self.is_saved or (is_saving and self.is_used)
        marks.call = self.call
        marks.unread = self.is_unread
        value = row.value or {}
        marks.unfit = value.get(FITS) is False
        marks.as_json = AS_JSON in value
        marks.answered = value.get(ANSWERED)
        return marks


@dataclass(slots=True)
class Snapshot:
    """What the broker has stored for a task."""

    value: Any = None
    # The JSON of the value before the function could change it.
    json: msgspec.Raw = field(default_factory=lambda: _NULL)
    floor: int = 0
    answered: list[Asked] = field(default_factory=list)
    # The open question, if another wait has ended before its answer has come.
    interrupted: Asked | None = None
    is_record: bool = False  # The broker had a record at the start of the run.
    step_count: int = 0
    # The function has received a refusal. Otherwise nothing searches its values for one.
    may_have_refusals: bool = False
    # The paths of the refusals in `json`.
    refusals: list[tuple[str, ...]] = field(default_factory=list)

    def refusals_in(self, value: Any) -> list[tuple[str, ...]]:
        """Return the paths of the refusals in a value of the function, for `stored`."""
        return list(refusal_paths(value)) if self.may_have_refusals else []

    def stored(
        self,
        value: Any,
        first: Message | None,
        *,
        new: Asked | None = None,
        floor: int | None = None,
        refusals: Sequence[tuple[str, ...]] = (),
    ) -> Any:
        """Return the next snapshot for the broker: the plain value, or a record if needed.

        `floor` is given when the function saves, and `new` when it asks a question.
        """
        kept = [each for each in self.answered if _is_needed(each)]
        if new is not None:
            kept.append(new)
        is_saving = floor is not None
        marks = [each.marks(position, is_saving=is_saving) for position, each in enumerate(kept, 1)]
        if floor is None:
            floor = self.floor
        if not (kept or floor or first or refusals):
            return value

        record: dict[str, Any] = {"questions": [each.entry() for each in kept], "snapshot": value}
        if first:
            record["message"] = message_item(first)
        if any(each != Marks() for each in marks):
            record["marks"] = marks
        if refusals:
            record["refusals"] = refusals
        if floor:
            record["steps"] = floor
        return {RECORD: record}

    def continue_with(self, newer: Snapshot) -> None:
        """Give a parked run the new answer, or the news that its question is open."""
        known = {each.row.ref for each in self.answered}
        self.answered = [each for each in self.answered if not each.row.number]
        self.answered += [each for each in newer.answered if each.row.ref not in known]
        self.interrupted, self.is_record = newer.interrupted, newer.is_record

    def on_saved(self, value: Any, json: msgspec.Raw, floor: int) -> None:
        """The broker has the result of `stored` for this value and floor."""
        self.value, self.json, self.floor = value, json, floor
        self.refusals = self.refusals_in(value)
        for each in self.answered:
            each.is_saved |= each.is_used


def has_other_keys(value: Any, depth: int = 0) -> bool:
    """Return whether a dict in the value has keys that JSON would turn into text.

    The first items stand for all, so that a large snapshot costs little.
    """
    if not isinstance(value, dict | list) or depth == _DEPTH_MAX:
        return False
    if isinstance(value, list):
        return any(has_other_keys(each, depth + 1) for each in value[:1])
    if not all(isinstance(key, str) for key in islice(value, _ITEMS_MAX)):
        return True
    return any(has_other_keys(each, depth + 1) for each in islice(value.values(), _ITEMS_MAX))


def _is_needed(asked: Asked) -> bool:
    """Return whether the record must keep an answer.

    It need not if the answer has a row in the broker, or if the function has skipped its question.
    """
    return not asked.row.number and (asked.is_used or not asked.is_saved)


async def load_snapshot(link: TaskLink) -> Snapshot:
    """Load the snapshot of the task, and set `link.first`. A first attempt needs no request.

    Raises NOT_SEALED if the message and the snapshot do not belong together.
    """
    current, reply = link.current, {}
    if current.task and current.attempt != 1:
        reply = await link.command("TASK.GET", {"limit": 0, "objects": True})
        link.has_shared_keys = bool(reply.get("shared_keys"))
    return await snapshot_in(
        link, reply, is_continued=header(current.headers, CONTINUED) is not None
    )


async def snapshot_in(link: TaskLink, reply: dict[str, Any], *, is_continued: bool) -> Snapshot:
    """Return the snapshot in a reply to TASK.GET.

    `is_continued` says that the current message is the task's first one, and not an answer.
    """
    if reply.get("snapshot_object"):
        stored = await link.download_json(reply["snapshot"])
    else:
        stored = reply.get("snapshot")
    first_id = snapshot_id = ""
    if link.head is not None:
        stored, first_id, snapshot_id = _open(link, stored, link.head, is_continued=is_continued)
    elif is_sealed_value(stored):
        raise error("NOT_SEALED", reason="a message of a sealed task is plain")
    record = stored[RECORD] if _is_record(stored) else {"snapshot": stored, "questions": []}
    snapshot = Snapshot(
        value=exact_json.for_program(record["snapshot"]),
        json=msgspec.Raw(exact_json.encode(record["snapshot"])),
        floor=record.get("steps") or 0,
        answered=_questions_in(record, first_id),
        is_record=_is_record(stored),
        step_count=reply.get("steps") or 0,
    )
    if paths := record.get("refusals"):
        snapshot.value = with_refusals(snapshot.value, paths)
        snapshot.refusals, snapshot.may_have_refusals = list(map(tuple, paths)), True
    if "message" in record and not is_continued:
        link.first = _first_message(link, record["message"], first_id)
    if snapshot.answered and snapshot.answered[-1].row.value is None:
        # The last question is open. The current message answers it, unless another wait has ended.
        if is_continued:
            snapshot.interrupted = snapshot.answered.pop()
            snapshot.interrupted.sealed_id = snapshot_id
        else:
            _take_answer(link, snapshot.answered[-1])
    return snapshot


def _take_answer(link: TaskLink, asked: Asked) -> None:
    """Make the current message the answer to this question."""
    message = link.current
    value = result_value(exact_value(message), "answer")
    if not link.is_sealed and header(message.headers, "mq9-default"):
        value["default"] = True
    if record := header(message.headers, "mq9-answered"):
        # An answer that release 0.10 has stored has whatever its sender has put into this header.
        with suppress(ValueError):
            msgspec.json.decode(record, type=Answered)
            value[ANSWERED] = msgspec.json.decode(record)
    asked.row.value = value
    asked.until_ms = 0
    asked.time_ms = message.create_time_ms
    asked.is_unread = True


def _questions_in(record: dict[str, Any], secret: str) -> list[Asked]:
    entries = record["questions"]
    all_marks = msgspec.convert(record.get("marks") or [{}] * len(entries), list[Marks])
    questions = []
    for position, (entry, marks) in enumerate(zip(entries, all_marks, strict=True), 1):
        question, *answer = entry
        row = _row_of(question, marks, secret)
        row.ref = marks.ref or position
        if answer:
            result, *remarks = answer
            row.value = {"result": result}
            if remarks == [BASE64]:
                row.value["bytes"] = True
            elif remarks == [DEFAULT]:
                row.value["default"] = True
            if marks.unfit:
                row.value[FITS] = False
            if marks.as_json:
                row.value[AS_JSON] = True
            if marks.answered is not None:
                row.value[ANSWERED] = marks.answered
        asked = Asked(question, row, marks.until_ms, call=marks.call, is_saved=marks.saved)
        # A durable run moves each answer that it has judged into a row.
        asked.is_unread = marks.unread or (bool(marks.call) and not marks.saved)
        asked.is_repeated = position < len(entries) and entries[position][0] == question
        questions.append(asked)
    return questions


def _row_of(question: Any, marks: Marks, secret: str) -> Row:
    if marks.name:
        return Row(ANSWER, marks.name, marks.key, marks.place)
    return unnamed_question(secret, question)


def _first_message(link: TaskLink, item: dict[str, Any], first_id: str) -> Message:
    message = message_from(item)
    take_context(message)
    if message.is_reference or message.has_files:
        message.set_objects(link.client.objects)
    message.sender, message.sealed_id = link.current.sender, first_id
    return message


def _open(link: TaskLink, stored: Any, head: Head, *, is_continued: bool) -> tuple[Any, str, str]:
    """Unseal a snapshot. Returns it, the id of the task's first message, and its own id.

    The broker must not be able to combine a message with another snapshot. So the first message
    needs a snapshot of its own task or none, and an answer needs the snapshot that was stored with
    its question.
    """
    sealer, is_answer = link.client.sealer, head.kind == "answer"
    if stored is None and not is_answer:
        return None, head.id, ""
    snapshot, saved = sealer.open_value(
        stored, "snapshot", TaskSeal(head.to, "" if is_answer else head.id, sealer.own_name)
    )
    record = snapshot[RECORD] if _is_record(snapshot) else {}
    expects_answer = "message" in record and not is_continued
    is_waiting = expects_answer and any(len(entry) == 1 for entry in record["questions"])
    is_from_root = is_answer and link.current.sender == saved.root_caller
    has_other_caller = saved.caller != link.current.sender and not is_from_root
    answers_other_question = is_waiting and head.re != saved.id
    if has_other_caller or expects_answer != is_answer or answers_other_question:
        raise error("NOT_SEALED", reason="the message and the snapshot do not belong together")
    if is_answer:  # The task keeps its caller and its root, whoever has answered.
        link.current.sender = saved.caller
        link.head = msgspec.structs.replace(head, root=saved.root)
    return snapshot, saved.re, saved.id


def _is_record(snapshot: Any) -> TypeGuard[dict[str, Any]]:
    return isinstance(snapshot, dict) and RECORD in snapshot

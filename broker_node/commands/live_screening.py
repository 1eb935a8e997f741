"""The content policy for live output, in which a card number arrives as several tokens.

A part that a reader has got cannot be taken back. So the leader *holds* the newest parts while
their text can still become a violation, and shows them when later text proves it harmless, or when
the attempt ends. A violation drops the held parts, the parts of its request, and later parts that
continue the same match, such as the rest of a private key. Readers see them as omitted.

Texts are searched as readers join them: all plain text together, and that of each label.

Each built-in kind has an expression for its beginnings, so ordinary text is not delayed.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import dropwhile
from typing import Final, NamedTuple

import msgspec

from broker_node.commands.content import TaskScreening, mark_task, screen_task
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.shared.joined_parts import NO_LABEL, Label
from broker_node.mailbox.shared.output import Hold, Output, Part
from broker_node.mailbox.writing.screening import lines_for
from broker_node.policy.checks import Check
from broker_node.policy.sentences import unfinished_chars
from mq9.common.config.limits import (
    OUTPUT_HELD_PARTS_MAX,
    OUTPUT_PARTS_BYTES_MAX,
    SENTENCE_CHARS_MAX,
)
from mq9.errors import Forbidden, NotLoaded, UnavailableError

# This much earlier text is searched again, because a match or a sentence can begin there.
_EARLIER_BYTES: Final = 1024
# The rest of a match is dropped up to this length. The largest private keys have 6,400 characters.
_MATCH_CHARS_MAX: Final = 8192
# The refused text consists of the dropped rest, and of what came before, which can be as long.
_REFUSED_CHARS_MAX: Final = 2 * _MATCH_CHARS_MAX
_is_inside_word: Final = re.compile(r"[0-9A-Za-z_-]{2}").fullmatch


class _Text(NamedTuple):
    """One text as a reader joins it from parts."""

    shown: str  # The end of what readers have got.
    held: tuple[Part, ...]
    new: tuple[Part, ...]

    @property
    def earlier(self) -> str:
        """The end of the text before the new parts."""
        return (self.shown + _joined(self.held))[-_EARLIER_BYTES:]


def screen_parts(
    request: Request, mailbox: Mailbox, task: bytes, output: Output, parts: list[Part]
) -> tuple[list[Part], Hold]:
    """Return the parts that readers get now, and what is held afterwards.

    Raises POLICY_VIOLATION, and the caller then applies `after_violation`; or UNAVAILABLE or
    NotLoaded, which change nothing.
    """
    check, hold = next(iter(lines_for(request, mailbox.address)), None), output.hold
    if check is None:
        return [*hold.parts, *parts], Hold()

    ends = output.text_ends(_EARLIER_BYTES)
    known_labels = {NO_LABEL, *ends, *[each.label for each in hold.parts]}

    def add_parts(screening: TaskScreening) -> None:
        _screen_values(screening, parts, known=known_labels)
        for text in _texts(output, ends, parts):
            earlier, new = text.earlier, _joined(text.new)
            screening.add_continued_text(earlier, new)
            if check.topics:
                screening.add_sentences(_finished_sentences(earlier, new))

    mark_task(request, mailbox, task, screen_task(request, mailbox, add_parts))

    parts, refused = _without_rest_of_match(check, hold.refused, parts)
    waiting = [*hold.parts, *parts]
    undecided = {
        part.number for text in _texts(output, ends, parts) for part in _undecided(check, text)
    }
    # Parts keep their order, so those behind an undecided one wait too.
    held = _within_limits(list(dropwhile(lambda part: part.number not in undecided, waiting)))
    is_unread = bool(held) and check.blocks_topics
    return waiting[: len(waiting) - len(held)], Hold(tuple(held), refused, is_unread)


def after_violation(output: Output, parts: Sequence[Part]) -> Hold:
    """Return what an output holds after its new parts were refused: only the refused text."""
    text = output.text_end(_EARLIER_BYTES) + _joined([*output.hold.parts, *parts])
    return Hold(refused=text[-_MATCH_CHARS_MAX:])


def end_output(request: Request, mailbox: Mailbox, tasks: Iterable[bytes]) -> None:
    """Let readers get the held parts of tasks whose worker has stopped writing.

    Raises NotLoaded until the model has read the unfinished sentences.
    """
    if not lines_for(request, mailbox.address):
        return
    partition = request.partition
    for task in tasks:
        running = partition.tasks.store.find(mailbox, task)
        if running is None:
            continue
        output = partition.mailboxes.outputs.find(mailbox, task, running.record.attempt)
        if not output:
            continue
        if _may_show_last_sentences(request, mailbox, task, output):
            output.hold = output.hold._replace(is_unread=False)
        if output.hold.parts:
            partition.mailboxes.outputs.release(mailbox, task)
            partition.tasks.watches.on_parts(mailbox, task)


def _may_show_last_sentences(
    request: Request, mailbox: Mailbox, task: bytes, output: Output
) -> bool:
    """Return whether the topics permit the sentences that the worker has left unfinished."""

    def add_last_sentences(screening: TaskScreening) -> None:
        if screening.check is None or not screening.check.topics:
            return
        for text in _texts(output, output.text_ends(_EARLIER_BYTES), []):
            screening.add_sentences(_last_chars(text.earlier, unfinished_chars(text.earlier)))

    try:
        mark_task(request, mailbox, task, screen_task(request, mailbox, add_last_sentences))
    except NotLoaded:
        raise
    except Forbidden, UnavailableError:
        return False  # Live output never fails its task.
    return True


def _screen_values(screening: TaskScreening, parts: list[Part], known: set[Label]) -> None:
    """Search the parts that readers do not join, and the labels that are not `known`."""
    for part in parts:
        if part.text is None or part.sealed_label:
            screening.add_value("part", part.json)
            screening.add_value("label", part.sealed_label)
    for label in {part.label for part in parts} - known:
        screening.add_value("label", msgspec.json.encode(label))


def _texts(output: Output, ends: dict[Label, str], new: list[Part]) -> set[_Text]:
    """Return the texts of an output with these new parts. Without labels, there is only one.

    `ends` has, for each label, the end of the text that readers have got.
    """
    held = [part for part in output.hold.parts if part.text]
    new = [part for part in new if part.text]
    texts = {
        _Text(
            output.text_end(_EARLIER_BYTES),
            tuple(part for part in held if not part.label.type),
            tuple(part for part in new if not part.label.type),
        )
    }
    by_label: defaultdict[Label, tuple[list[Part], list[Part]]] = defaultdict(lambda: ([], []))
    for part in held:
        by_label[part.label][0].append(part)
    for part in new:
        by_label[part.label][1].append(part)
    # Without new parts, the output is ending, so the texts that have no held parts count too.
    labels = by_label.keys() if new else by_label.keys() | ends.keys()
    for label in labels:
        own_held, own_new = by_label[label]
        texts.add(_Text(ends.get(label, ""), tuple(own_held), tuple(own_new)))
    return texts


def _finished_sentences(earlier: str, new: str) -> str:
    """Return the sentences that the new text completes, and one that is too long to wait for."""
    text = _last_chars(earlier, unfinished_chars(earlier)) + new if new else ""
    unfinished = unfinished_chars(text)
    return text if unfinished == SENTENCE_CHARS_MAX else text[: len(text) - unfinished]


def _undecided(check: Check, text: _Text) -> list[Part]:
    """Return the last parts of a text that contain the possible beginning of a violation."""
    chars = check.undecided_chars((text.earlier + _joined(text.new))[-_EARLIER_BYTES:])
    parts = []
    for part in reversed((*text.held, *text.new)):
        if chars <= 0:
            break
        parts.append(part)
        chars -= len(_joined([part]))
    return parts


def _without_rest_of_match(check: Check, refused: str, parts: list[Part]) -> tuple[list[Part], str]:
    """Drop the first parts if they continue the refused text.

    Returns the other parts, and the refused text that later parts may still continue.
    """
    kept = []
    for part in parts:
        text = _joined([part])
        if not (refused and text):
            kept.append(part)
            continue
        if len(refused) < _REFUSED_CHARS_MAX and _continues(check, refused, text):
            refused += text
        else:
            # Only the next visible character tells whether a match continues after a space.
            refused = (refused + text)[-_REFUSED_CHARS_MAX:] if text.isspace() else ""
            kept.append(part)
    return kept, refused


def _continues(check: Check, refused: str, text: str) -> bool:
    """Return whether the text can belong to a match that begins in the refused text.

    That can be a second match, of which too little has arrived to recognize it. Without its first
    characters nobody would find it, so the rest of a refused word always counts.
    """
    if _is_inside_word(refused[-1] + text[0]):
        return True
    start = text[: len(text) - len(text.lstrip()) + 1]  # It ends with the first visible character.
    return check.undecided_chars(refused + start) > len(start)


def _within_limits(held: list[Part]) -> list[Part]:
    """Return the newest parts that may be held. A silent source must not stop the others."""
    held = held[-OUTPUT_HELD_PARTS_MAX:]
    size_bytes = sum(part.size_bytes for part in held)
    while size_bytes > OUTPUT_PARTS_BYTES_MAX:
        size_bytes -= held.pop(0).size_bytes
    return held


def _joined(parts: Sequence[Part]) -> str:
    return b"".join([part.text or b"" for part in parts]).decode()


def _last_chars(text: str, count: int) -> str:
    return text[len(text) - count :]

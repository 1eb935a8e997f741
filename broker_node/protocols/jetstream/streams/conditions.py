"""Finds the last sequence for `Nats-Expected-Last-Subject-Sequence-Subject`, which can have wildcards.

A result refers to the staged state at the end of its search. So the message must be staged in the same turn.
"""

from __future__ import annotations

from collections.abc import Collection, Generator
from contextlib import closing
from typing import TYPE_CHECKING, Final

from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.stream_writer import Step
from broker_node.protocols.jetstream.streams.subjects import (
    Filter,
    PatternSet,
    is_literal,
    is_valid,
)
from mq9.limits import STREAM_CONDITION_STEPS_MAX, STREAM_STEP_ROWS, STREAM_SUBJECT_BYTES_MAX

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

OTHER_SUBJECT: Final = b"Nats-Expected-Last-Subject-Sequence-Subject"

_ROUNDS_MAX: Final = 5  # a search begins again if the message that it has found is removed


def _is_possible(subject: bytes) -> bool:
    return len(subject) <= STREAM_SUBJECT_BYTES_MAX and is_valid(subject)


def pattern_in(options: dict[bytes, bytes]) -> bytes:
    """The subject of the condition if it needs a search, otherwise empty."""
    subject = options.get(OTHER_SUBJECT, b"")
    return subject if not is_literal(subject) and _is_possible(subject) else b""


def last_staged(stream: Stream, subject: bytes) -> int:
    """The last sequence that matches. Raises 10003 if this needs a long search that has not run before."""
    if not _is_possible(subject):
        raise JetStreamError(400, 10003, "invalid subject in a condition")
    if is_literal(subject):
        return stream.writer.head(subject)[0]
    known = stream.owner.last_matches.get(stream, {})
    found = known if subject in known else search_briefly(stream, [subject])
    if found is None:
        raise JetStreamError(
            400,
            10003,
            f"too many subjects for a condition in a fast batch, or without {OTHER_SUBJECT.decode()}",
        )
    return found[subject]


def search_briefly(stream: Stream, patterns: Collection[bytes]) -> dict[bytes, int] | None:
    """The result of `search`, if it needs only a few steps."""
    with closing(search(stream, patterns)) as steps:
        try:
            for _ in range(STREAM_CONDITION_STEPS_MAX + 1):
                next(steps)
        except StopIteration as end:
            return dict(end.value)
    return None


def search(stream: Stream, patterns: Collection[bytes]) -> Generator[int, None, dict[bytes, int]]:
    """A scan whose result is the last sequence of each pattern, or 0."""
    writer, numbered = stream.writer, list(patterns)
    wanted, newest = PatternSet(numbered), dict.fromkeys(numbered, (0, b""))

    def note(subject: bytes) -> None:
        bits = wanted.including(subject)
        while bits:
            pattern = numbered[(bits & -bits).bit_length() - 1]
            newest[pattern], bits = (
                max(newest[pattern], (writer.head(subject)[0], subject)),
                bits & bits - 1,
            )

    def on_step(step: Step) -> None:
        note(step.message.reply)

    def read_index(pattern: bytes) -> Generator[int, None, None]:
        newest[pattern] = 0, b""
        for heads in stream.heads(Filter((pattern,))):
            if settled := [
                (head.last, head.subject) for head in heads if head.subject not in writer.changing
            ]:
                note(max(settled)[1])
            yield STREAM_STEP_ROWS

    stream.watchers.append(on_step)
    try:
        if (entry := writer.find(stream.mailbox.last_id)) is not None:
            note(entry.message.reply)
        unknown = [pattern for pattern in numbered if not newest[pattern][0]]
        for _ in range(_ROUNDS_MAX):
            for pattern in unknown:
                yield from read_index(pattern)
            for subject in writer.changing:
                note(subject)
            unknown = [
                pattern
                for pattern, (last, subject) in newest.items()
                if last and writer.head(subject)[0] != last
            ]
            if not unknown:
                return {pattern: last for pattern, (last, _) in newest.items()}
    finally:
        stream.watchers.remove(on_step)
    raise JetStreamError(
        400,
        10164,
        "wrong last sequence: the messages of the condition have changed during the search",
    )

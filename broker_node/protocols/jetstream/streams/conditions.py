"""Finds the last sequence of the subject that a conditional publication names.

With `Nats-Expected-Last-Subject-Sequence-Subject`, a message is stored only if the last message of
another subject has the expected sequence. A literal subject needs one read. A pattern needs a
search of the index, and a long search runs in steps first (../api/wide_conditions.py).

A result refers to the staged state at the end of its search. So the message must be staged in the
same iteration of the event loop.
"""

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
from mq9.common.config.limits import (
    STREAM_CONDITION_STEPS_MAX,
    STREAM_STEP_ROWS,
    STREAM_SUBJECT_BYTES_MAX,
)

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

OTHER_SUBJECT: Final = b"Nats-Expected-Last-Subject-Sequence-Subject"

_ROUNDS_MAX: Final = 5  # a search begins again if the message that it has found is removed


def _is_possible(subject: bytes) -> bool:
    """Whether a stream can have this subject, or subjects that match this pattern."""
    return len(subject) <= STREAM_SUBJECT_BYTES_MAX and is_valid(subject)


def pattern_in(options: dict[bytes, bytes]) -> bytes:
    """The subject of the condition if it needs a search, otherwise empty."""
    subject = options.get(OTHER_SUBJECT, b"")
    return subject if not is_literal(subject) and _is_possible(subject) else b""


def last_staged(stream: Stream, subject: bytes) -> int:
    """The last sequence that matches.

    Raises 10003 if this needs a long search that has not run before.
    """
    if not _is_possible(subject):
        raise JetStreamError(400, 10003, "invalid subject in a condition")
    if is_literal(subject):
        return stream.writer.summary(subject)[0]
    known = stream.owner.last_matches.get(stream, {})
    found = known if subject in known else search_briefly(stream, [subject])
    if found is None:
        raise JetStreamError(
            400,
            10003,
            "too many subjects for a condition in a fast batch, "
            f"or without {OTHER_SUBJECT.decode()}",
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
    """A scan whose result is the last sequence of each pattern, or 0.

    The stream can change between two steps. So the scan also notes each change that becomes durable
    meanwhile, and finally the staged ones. If the message that it has found for a pattern is gone
    by then, it searches that pattern again. Raises 10164 after too many rounds.
    """
    writer = stream.writer
    numbered = list(patterns)
    wanted = PatternSet(numbered)
    # For each pattern, the highest sequence so far and its subject.
    newest = dict.fromkeys(numbered, (0, b""))

    def note(subject: bytes) -> None:
        """Compare the last message of a subject with the newest one of each matching pattern."""
        bits = wanted.including(subject)
        while bits:
            lowest_bit = bits & -bits
            pattern = numbered[lowest_bit.bit_length() - 1]
            last, _ = writer.summary(subject)
            newest[pattern] = max(newest[pattern], (last, subject))
            bits ^= lowest_bit

    def on_step(step: Step) -> None:
        note(step.message.reply)

    def read_index(pattern: bytes) -> Generator[int]:
        newest[pattern] = 0, b""
        for summaries in stream.summaries(Filter((pattern,))):
            settled = [
                (summary.last, summary.subject)
                for summary in summaries
                if summary.subject not in writer.changing
            ]
            if settled:
                _, subject = max(settled)
                note(subject)
            yield STREAM_STEP_ROWS

    stream.watchers.append(on_step)
    try:
        # A pattern that matches the last message of the stream needs no index.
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
                if last and writer.summary(subject)[0] != last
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

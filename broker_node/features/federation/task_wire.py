"""What clusters send to each other about subtasks: the three queues, and their contents.

Clusters have different releases: append fields with defaults, never reorder or remove.
"""

from enum import StrEnum
from itertools import chain
from typing import Annotated, Final

import msgspec

from broker_node.core import Cancel, Dismiss, DropCopies, Erase, Lost, Node, Probe, Report
from broker_node.features.federation.wire import Number, one_line, read
from mq9.common.config.limits import (
    QUESTION_FORM_BYTES_MAX,
    SUBTASK_DEPTH_MAX,
    TASK_ATTEMPTS_KEPT,
    TASK_EVENT_BYTES_MAX,
    TTL_S_MAX,
)
from mq9.errors import error
from mq9.protocol.headers import value, with_lines, without
from mq9.protocol.reason import short_reason
from mq9.protocol.requests import check_utf8

# A SEND with options that an older peer would drop is a call of this kind, which it refuses.
SEND_WITH_OPTIONS: Final = "PEER.SEND"
HISTORY: Final = "PEER.HISTORY"  # the kind of a call with a `RemoteHistory`
START_HEADER: Final = "mq9-subtask"
_COUNT_MAX: Final = 1 << 48  # Sums of such numbers still fit into a stored integer.
_NODE_ID_END: Final = 1 << 63

Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=TTL_S_MAX * 1000)]


class Lane(StrEnum):
    """A queue of the outbox for one mailbox. The value is the kind of the calls with its batches.

    The queues are separate, so that a full mailbox delays neither a cancellation nor a result.

    In one queue, a full mailbox would also delay the releases that make space in it.
    """

    SUBTASKS = "SUBTASKS"  # new subtasks, each behind the parts of its files
    ORDERS = "ORDERS"  # notes from parents
    REPORTS = "REPORTS"  # notes for parents

    @property
    def prefix(self) -> bytes:
        """What precedes the address of the mailbox in that of the queue."""
        return b"$%b." % self.lower().encode()


def lane_of(address: bytes) -> Lane | None:
    """Return the lane that the address of a queue names, or None for ordinary messages."""
    if not address.startswith(b"$"):
        return None
    return next((lane for lane in Lane if address.startswith(lane.prefix)), None)


class Position(msgspec.Struct, array_like=True, frozen=True):
    """The place of a subtask's input in the outbox of its sender."""

    stream: Number
    number: Number
    first: Number  # of its batch. The sender has removed all lower numbers from the queue.


class Start(msgspec.Struct, frozen=True):
    """The JSON in the header mq9-subtask, which makes a message the input of a subtask."""

    task: str
    round: Number  # It rises each time the parent submits this subtask.
    node: Number  # the id of the subtask in the tree of its ancestors
    depth: Annotated[int, msgspec.Meta(ge=1, le=SUBTASK_DEPTH_MAX)]  # the number of ancestors
    delay_ms: Milliseconds = 0
    ttl_ms: Milliseconds = 0
    parent_ttl_ms: Milliseconds = 0  # the time until the deadline of the parent; 0: it has none
    position: Position | None = None  # The receiver takes it from the batch.


class PeerNote(msgspec.Struct, array_like=True, frozen=True):
    """A note about a subtask. `note.task` is that subtask, also in a note for its parent.

    Only DropCopies names the parent instead, by its alias.
    """

    round: Number
    note: Report | Lost | Cancel | Dismiss | Probe | Erase | DropCopies
    # No input of this round will follow: the parent's cluster has had a report, or it has expired.
    has_arrived: bool = False


_starts: Final = msgspec.json.Decoder(Start)
_values: Final = msgspec.json.Decoder(msgspec.Raw)
peer_notes: Final = msgspec.msgpack.Decoder(list[PeerNote])


def with_start(header: bytes, start: Start) -> bytes:
    """Return the header block with these terms, in place of any that a client has written."""
    line = b"%b: %b\r\n" % (START_HEADER.encode(), msgspec.json.encode(start))
    return with_lines(without(header, START_HEADER), line)


def start_in(header: bytes) -> Start | None:
    """Return the terms of a subtask, or None for the part of a file. Raises INVALID_REQUEST."""
    text = value(header, START_HEADER)
    return read(_starts, text) if text else None


def checked_node(node: Node) -> Node:
    """Return a node of a peer in a form that is safe to store and to put into replies.

    Raises INVALID_REQUEST.
    """
    ask = node.ask
    counts = [node.created_ms, node.updated_ms, node.generation, node.attempt, node.question_id]
    runs = node.runs[-TASK_ATTEMPTS_KEPT:]
    counts += [node.reported_ms, node.worked_ms or 0, *chain.from_iterable(runs)]
    if node.usage is not None:
        counts += msgspec.structs.astuple(node.usage)
    values = [node.question] if node.question else []
    size_bytes = len(node.question)
    if ask is not None:
        counts.append(ask.deadline_ms)
        values += [*ask.choices, ask.default or b"null", ask.sealed or b"null"]
        values.append(ask.schema or b"null")
        size_bytes += len(ask.content) + len(ask.type) + len(ask.sealed) + len(ask.schema)
        size_bytes += len(ask.refusal) + sum(map(len, ask.approvers)) + len(ask.approvers)
    has_valid_ids = 0 < node.id < _NODE_ID_END and 0 <= node.parent < _NODE_ID_END
    is_small = size_bytes <= 2 * TASK_EVENT_BYTES_MAX + 5 * QUESTION_FORM_BYTES_MAX
    if not (has_valid_ids and is_small and all(0 <= each < _COUNT_MAX for each in counts)):
        raise error("INVALID_REQUEST", reason="the state of a subtask is not valid")
    for each in values:
        check_utf8(each, "a question")
        read(_values, each)  # It raises unless the value is JSON.
    return Node(
        id=node.id,
        parent=node.parent,
        key=one_line(node.key),
        address=one_line(node.address.decode(errors="replace")).encode(),
        task=b"",
        created_ms=node.created_ms,
        updated_ms=node.updated_ms,
        state=node.state,
        generation=node.generation,
        attempt=node.attempt,
        agent=one_line(node.agent),
        reason=short_reason(node.reason),
        question=node.question,
        ask=ask,
        wait=one_line(node.wait),
        usage=node.usage,
        question_id=node.question_id,
        reported_ms=node.reported_ms,
        is_reason_raised=node.is_reason_raised,
        cleanup=node.cleanup,
        runs=runs,
        worked_ms=node.worked_ms,
    )

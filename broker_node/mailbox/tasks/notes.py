"""Notes: what a change of a task tells another mailbox.

Notes are transfers, so they arrive once, and in their order. They are stored as msgpack arrays:
append fields with defaults, and never change a tag.
"""

from typing import Final

import msgspec

from broker_node.mailbox.state.task_record import Letter, MemberState
from broker_node.mailbox.tasks.tree import Node


class Note(msgspec.Struct, array_like=True, frozen=True):
    """The base of all notes, with the id of the task that a note concerns."""

    task: bytes


class Report(Note, frozen=True, tag=1):
    """To an ancestor: the state of a descendant."""

    node: Node
    is_child: bool
    is_crowded: bool = False  # The descendant has finished in a mailbox that needs space.


class Cancel(Note, frozen=True, tag=2):
    """To a child: its parent has ended."""

    reason: str


class Dismiss(Note, frozen=True, tag=3):
    """To a descendant: an ancestor does not need it any more. With a reason, it must stop."""

    reason: str
    is_released: bool  # The parent will not need the task again.
    is_freed: bool = False  # The parent has also deleted its node.
    # For a freed task in another cluster, which does not know its parent: the parent's name.
    freed_by: bytes = b""


class LetterStored(Note, frozen=True, tag=4):
    """To a task: where its dead letter is."""

    letter: Letter
    original_id: int  # The id of the message that has become the letter.


class DropLetter(Note, frozen=True, tag=5):
    """To a dead-letter mailbox: the task runs again."""

    letter: Letter
    user: str = ""  # Who has released or retried the task.
    has_ended: bool = False  # The task does not run: it has ended during its review.


class Probe(Note, frozen=True, tag=6):
    """To a child: its parent waits for it. Only a child that does not exist causes a reply."""

    parent_address: bytes
    parent: bytes
    node: int


class Lost(Note, frozen=True, tag=7):
    """The reply to a probe: the child with this node does not exist."""

    node: int


class Signal(msgspec.Struct, array_like=True, frozen=True):
    """A named value for a task, as signals.py stores it."""

    name: str
    value: bytes  # The value as JSON.
    time_ms: int
    digest: int  # The digest of the idempotency id; 0 if there is none.
    by: str = ""  # The user who has sent it.

    @property
    def content(self) -> bytes:
        """The JSON that the content policy reads."""
        return msgspec.json.encode({"name": self.name, "value": msgspec.Raw(self.value)})


class MovedSignal(Note, frozen=True, tag=8):
    """To a task at its next agent: a signal that it has got before."""

    signal: Signal


class MemberMoved(Note, frozen=True, tag=12):
    """To the reference of a task in its task group: the task's state at the next agent."""

    now: MemberState


class Erase(Note, frozen=True, tag=20):
    """To a task: delete it with all its data.

    If the task has already expired, its messages are between these times.
    """

    since_ms: int = 0
    until_ms: int = 0


class DropCopies(Note, frozen=True, tag=21):
    """To a mailbox that may have data of a deleted task.

    Without a task, it means the own dead letters of the messages `original_ids`, or of all.
    """

    since_ms: int = 0
    until_ms: int = 0  # 0 means until now.
    source: bytes = b""  # With `original_ids`, the mailbox and the messages of the task.
    original_ids: tuple[int, ...] = ()
    are_subtasks: bool = False  # The data are the freed children of the task, and not messages.
    # The msg_id of the task. Release 0.6 has left no other name on the copy of a delayed message.
    msg_id: bytes = b""


class LetterDeleted(Note, frozen=True, tag=22):
    """To a held task: a reviewer has deleted its letter."""

    quarantine: bytes


decode_note: Final = msgspec.msgpack.Decoder(
    Report
    | Cancel
    | Dismiss
    | LetterStored
    | DropLetter
    | Probe
    | Lost
    | MovedSignal
    | MemberMoved
    | Erase
    | DropCopies
    | LetterDeleted
).decode

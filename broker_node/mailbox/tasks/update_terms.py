"""What a TASK.UPDATE asks for. No IO: tasks.py applies it."""

import msgspec

from broker_node.mailbox.model import ConnectionId
from broker_node.mailbox.state.questions import Ask
from broker_node.mailbox.state.wait_terms import Pause, Wait
from broker_node.mailbox.tasks.freeing import Freed
from broker_node.mailbox.tasks.steps import Step
from broker_node.storage.object_rows import ObjectLink
from mq9.protocol.task_states import ASKING, ENDED, TaskState


class TaskUpdate(msgspec.Struct):
    """A TASK.UPDATE request."""

    fence: int = 0  # The number in the fencing token; 0 if the request has `if_generation`.
    if_generation: int = -1
    state: TaskState | None = None
    reason: str = ""
    is_raised: bool | None = None  # redaction.py; None if the request does not say it.
    event: bytes = b""  # This field and the next two contain JSON.
    result: bytes = b""
    snapshot: bytes = b""
    owner: ConnectionId = 0  # The connection that continues the lease.
    lease_ms: int = 0
    # The upload to which the result refers, or else the snapshot, or else the last step.
    link: ObjectLink | None = None
    files: tuple[ObjectLink, ...] = ()  # The files of the result.
    ask: Ask | None = None
    traceback: str = ""
    steps: list[Step] | None = None
    wait: Wait | None = None
    signals_after: int = 0  # A signal with a higher number ends the wait at once.
    pause: Pause | None = None
    free: Freed | None = None
    question_key: str = ""
    running: tuple[str, ...] | None = None
    tags: tuple[bytes, ...] = ()  # The tags that the content policy adds to the task.
    # If a guard has cleared the texts for the task's session: the tags of their copy.
    session_tags: tuple[bytes, ...] | None = None

    @property
    def is_event(self) -> bool:
        """Whether the update contains something that the task's caller sees as an event."""
        return bool(self.state or self.reason or self.event or self.result)

    @property
    def ends_run(self) -> bool:
        """Whether the function has ended, asks, waits or pauses."""
        return self.state in ENDED or self.state in ASKING or bool(self.wait or self.pause)

    @property
    def changes_rows(self) -> bool:
        """Whether the update contains something that is stored without an event."""
        return self.running is not None or bool(
            self.snapshot or self.traceback or self.steps or self.wait or self.tags
        )

"""A simple model of tasks and fenced leases: one group, one mailbox, lists and loops."""

from dataclasses import dataclass, field

RECONNECT_MS = 10_000
ENDED = ("completed", "failed", "rejected", "canceled")


@dataclass(eq=False)
class TaskModel:
    """A task, with the states of its events."""

    id: str
    events: list[str] = field(default_factory=lambda: ["submitted"])
    messages: list[int] = field(default_factory=list)  # not processed
    attempt: int = 0
    snapshot: int | None = None

    @property
    def state(self) -> str:
        return self.events[-1]

    @property
    def has_ended(self) -> bool:
        return self.state in ENDED


@dataclass(eq=False)
class LeaseModel:
    """The messages of one FETCH."""

    owner: int  # -1: the connection has closed
    until_ms: int
    fences: dict[int, str] = field(default_factory=dict)  # by message id


@dataclass(eq=False)
class MessageModel:
    msg_id: int
    task: TaskModel | None
    lease: LeaseModel | None = None
    expired: LeaseModel | None = None  # its worker may still report, until the next delivery
    due_ms: int = 0
    count: int = 0
    is_done: bool = False


class TaskOracle:
    """What the broker must reply."""

    def __init__(self) -> None:
        self.messages: dict[int, MessageModel] = {}
        self.tasks: list[TaskModel] = []
        self.leases: list[LeaseModel] = []
        self.outputs: list[str] = []

    def send(self, msg_id: int, task: TaskModel | None) -> None:
        self.messages[msg_id] = MessageModel(msg_id, task)
        if task is not None:
            task.messages.append(msg_id)

    def add_message(self, task: TaskModel) -> None:
        task.events.append("working" if task.state == "working" else "submitted")

    def pass_time(self, now_ms: int) -> None:
        """End the leases that have expired."""
        for lease in [lease for lease in self.leases if lease.until_ms <= now_ms]:
            self.leases.remove(lease)
            for message in self.held_by(lease):
                self.give_back(message)
                message.expired = lease

    def next_end_ms(self) -> int:
        return min((lease.until_ms for lease in self.leases), default=1 << 62)

    def held_by(self, lease: LeaseModel) -> list[MessageModel]:
        return [message for message in self.messages.values() if message.lease is lease]

    def give_back(self, message: MessageModel) -> None:
        message.lease = None
        if message.task is not None and message.task.state == "working":
            message.task.events.append("submitted")

    def fetch(self, now_ms: int, owner: int, count: int, lease_ms: int) -> LeaseModel:
        lease = LeaseModel(owner, now_ms + lease_ms)
        for message in self.messages.values():
            if len(lease.fences) == count:
                break
            task = message.task
            if message.is_done or message.lease is not None or message.due_ms > now_ms:
                continue
            if task is not None:
                if task.has_ended:
                    message.is_done, message.expired = True, None
                    continue
                if task.messages[0] != message.msg_id:
                    continue
                task.attempt += 1
                task.events.append("working")
            message.lease, message.expired = lease, None
            message.count += 1
            lease.fences[message.msg_id] = ""
        if lease.fences:
            self.leases.append(lease)
        return lease

    def hold(self, now_ms: int, lease: LeaseModel, message: MessageModel) -> bool:
        """Whether the lease has the message. An expired one continues if no other worker has got the message since."""
        if message.lease is lease or message.expired is not lease:
            return message.lease is lease
        if not self.held_by(lease):
            lease.owner, lease.until_ms = -1, now_ms + RECONNECT_MS
            self.leases = [*(each for each in self.leases if each is not lease), lease]
        message.lease, message.expired = lease, None
        if message.task is not None and message.task.state == "submitted":
            message.task.events.append("working")
        return True

    def end_message(self, message: MessageModel, state: str) -> None:
        message.is_done = True
        message.lease = None
        task = message.task
        if task is not None and not task.has_ended:
            task.messages.remove(message.msg_id)
            task.events.append("submitted" if state == "completed" and task.messages else state)

    def ack(self, now_ms: int, lease: LeaseModel, msg_id: int, outcome: str, lease_ms: int) -> str:
        """The code of the error, or nothing."""
        message = self.messages[msg_id]
        if not self.hold(now_ms, lease, message):
            return "DELIVERY_LOST"
        if message.task is not None and message.task.has_ended:
            self.end_message(message, "")
            return "TASK_ENDED"
        if outcome == "working":
            lease.until_ms = now_ms + lease_ms
        elif outcome == "done":
            self.end_message(message, "completed")
        elif outcome == "dead":
            self.end_message(message, "failed")
        elif outcome == "release":
            message.count -= 1
            self.give_back(message)
        else:
            message.due_ms = now_ms + min(1000 << (message.count - 1), 60_000)
            self.give_back(message)
        return ""

    def update(self, now_ms: int, lease: LeaseModel, msg_id: int, state: str, lease_ms: int) -> str:
        message = self.messages[msg_id]
        task = message.task
        assert task is not None
        if task.has_ended:
            return "TASK_ENDED"
        if not self.hold(now_ms, lease, message):
            return "DELIVERY_LOST"
        if state in ("", "working"):
            lease.until_ms = now_ms + lease_ms
            if state:
                task.events.append(state)
            return ""
        message.is_done = True
        message.lease = None
        task.messages.remove(msg_id)
        task.events.append(state)
        return ""

    def disconnect(self, now_ms: int, owner: int) -> None:
        for lease in self.leases:
            if lease.owner == owner:
                lease.owner = -1
                lease.until_ms = min(lease.until_ms, now_ms + RECONNECT_MS)

    def restart(self, now_ms: int) -> None:
        for message in self.messages.values():
            message.expired = None
        for lease in self.leases:
            lease.owner = -1
            lease.until_ms = now_ms + RECONNECT_MS

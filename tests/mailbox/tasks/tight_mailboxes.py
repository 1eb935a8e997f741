"""A desk whose mailboxes reach one of the limits after SPACE bytes."""

from typing import Any

from broker_node.storage.interface import StoreStat
from tests.mailbox.leaps import leap
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes

SPACE = 256 * 1024
RESERVE = 256 << 20
REFUSALS = {
    "mailbox": "MAILBOX_FULL",
    "messages": "MAILBOX_FULL",
    "quota": "LIMIT_EXCEEDED",
    "disk": "STORAGE_FULL",
}
_SETTINGS = {"mailbox": {"max_mailbox_bytes": SPACE}, "messages": {"max_mailbox_messages": 12}}


def step(size: int, kind: str = "step") -> Reply:
    return {"kind": kind, "name": "read", "value": "x" * size}


class TightMailboxes(TaskMailboxes):
    """Task mailboxes with little space. All of them have the default `task_keep`."""

    def __init__(self, limit: str = "mailbox", is_cluster: bool = False) -> None:
        super().__init__(is_cluster, **_SETTINGS.get(limit, {}))
        self.refusal = REFUSALS[limit]
        self.grant(
            "eve may send box",
            "boss may manage $agents.reader",
            *[f"limit boss bytes={SPACE // 1024}KiB"] * (limit == "quota"),
        )
        for box in ("talk", "other"):
            self.keep(-1, box)
        if limit == "disk":
            self._shrink_disk()

    def _shrink_disk(self) -> None:
        real = self.system.store.stat

        def stat() -> StoreStat:
            used = real().used_bytes
            free = RESERVE + SPACE - used
            return StoreStat(
                used, used, free, RESERVE + SPACE, writable=free >= RESERVE, reserve_bytes=RESERVE
            )

        self.system.store.stat = stat

    def keep(self, seconds: int, box: str = "box") -> Reply:
        return good(self.boss.command(f"MAILBOX.UPDATE.{box}", {"task_keep": seconds}))

    def tick(self, seconds: float = 0.25) -> None:
        leap(self.host.loop, seconds, 1)

    def begin(self, box: str = "box", **headers: Any) -> Reply:
        self.tick(0.002)  # so that the tasks have an order
        good(send(self.boss, b"work", box, **headers))
        return self.take(box)

    def finish(
        self,
        run: Reply,
        steps: int = 0,
        result: int = 1,
        *,
        state: str = "completed",
        is_read: bool = True,
    ) -> Reply:
        """The sizes are bytes."""
        good(self.store(run, *[step(steps)] * bool(steps), state=state, result="r" * result))
        if is_read:
            assert self.status(run, limit=0)["result"] == "r" * result
        return run

    def flood(self, count: int = 30, box: str = "box", **sizes: Any) -> list[Reply]:
        return [self.finish(self.begin(box), **sizes) for _ in range(count)]

    def fill(self, box: str = "box") -> Reply:
        """Submit tasks of a low priority until not even a small one fits. Returns the refusal."""
        for size in (40_000, 4000, 1):
            for _ in range(40):
                self.tick()
                if (reply := send(self.boss, b"t" * size, box, priority="low"))["error"]:
                    break
        assert reply["code"] == self.refusal, reply
        return reply

    def fill_with_results(self, box: str = "box") -> str:
        """Complete tasks whose results nobody reads, until one is refused. Returns the error."""
        for _ in range(60):
            self.tick()
            reply = send(self.boss, b"work", box)
            if reply.get("code") == self.refusal:
                return str(reply["error"])
            good(reply)
            self.finish(self.take(box), result=20_000, is_read=False)
        raise AssertionError("no task was refused")

    def left_of(self, task: Reply) -> str:
        """How much of a finished task the broker has. This does not count as a read."""
        status = self.status(task, why=True)
        return status.get("code") or ("trimmed" if status.get("trimmed") else "all")

    def check_nothing_stays(self) -> None:
        self.wait(3600)  # for the last evictions, whose tombstones then expire
        super().check_nothing_stays()

"""A caller (eve), who may only send to `box`, and workers (boss) for `box`, `talk` and `other`."""

from typing import Any

from broker_node.storage.interface import Table
from mq9.common.config.limits import SUBTASK_CHECK_S
from mq9.testing.broker import header_block
from tests.mailbox.leaps import leap
from tests.mailbox.mailbox_with_users import MailboxWithUsers, good
from tests.mailbox.tasks.commands import fetch, get, send
from tests.support.stored_keys import data_keys

Reply = dict[str, Any]
BOXES = ("box", "talk", "other")  # in a cluster, they are in different shards


class TaskMailboxes(MailboxWithUsers):
    """Mailboxes for tasks, with the commands of a caller (eve) and of workers (boss).

    A task is a dict with `mail_address` and `task`. A run is the message that a worker has, with
    these fields.
    """

    def __init__(self, is_cluster: bool = False, **settings: Any) -> None:
        super().__init__(is_cluster, **settings)
        self.grant("eve may send box")
        good(self.boss.command("MAILBOX.UPDATE.box", {"max_deliver": 2, "dead_letter": "letters"}))
        for name in BOXES[1:]:
            good(self.boss.command("MAILBOX.CREATE", {"name": name, "task_keep": 5}))

    def start(self, payload: bytes = b"work", **headers: Any) -> Reply:
        good(send(self.eve, payload, **headers))
        return self.take()

    def take(self, box: str = "box", **config: Any) -> Reply:
        (message,) = fetch(self.boss, box=box, num_msgs=1, ack_wait_ms=600_000, **config)
        return message | {"mail_address": box}

    def call(
        self, verb: str, task: Reply, user: str = "eve", header: bytes = b"", **body: Any
    ) -> Reply:
        return self.client(user).command(
            f"TASK.{verb}.{task['mail_address']}.{task['task']}", body, header
        )

    def update(self, run: Reply, state: str, header: bytes = b"", **body: Any) -> Reply:
        return self.call("UPDATE", run, "boss", header, fence=run["fence"], state=state, **body)

    def ask(self, run: Reply, question: str = "why?", **form: Any) -> Reply:
        return self.update(run, "input-required", event=question, ask=form)

    def store(self, run: Reply, *steps: str | Reply, header: bytes = b"", **body: Any) -> Reply:
        """A text is the name of an ordinary step."""
        rows = [
            {"kind": "step", "name": each, "value": {"result": each}}
            if isinstance(each, str)
            else each
            for each in steps
        ]
        return self.call("UPDATE", run, "boss", header, fence=run["fence"], steps=rows, **body)

    def steps(self, task: Reply, **body: Any) -> Reply:
        return good(self.call("STEPS", task, "boss", values=True, **body))

    def park(self, run: Reply, **wait: Any) -> Reply:
        return self.call("UPDATE", run, "boss", fence=run["fence"], wait=wait)

    def park_for(self, run: Reply, seconds: float, **wait: Any) -> Reply:
        return good(
            self.park(
                run, until_ms=self.steps(run, limit=1)["now_ms"] + round(seconds * 1000), **wait
            )
        )

    def signal(self, task: Reply, name: str, msg_id: str = "", **body: Any) -> Reply:
        return self.call("SIGNAL", task, header=header_block(msg_id=msg_id), name=name, **body)

    def ready(self, box: str = "box", count: int = 100, **config: Any) -> list[Reply]:
        """The runs that a worker gets now."""
        return [
            each | {"mail_address": box}
            for each in fetch(self.boss, box=box, num_msgs=count, ack_wait_ms=600_000, **config)
        ]

    def ack(self, run: Reply, outcome: str, **body: Any) -> Reply:
        body |= {
            "group_name": "g",
            "msg_id": run["msg_id"],
            "fence": run["fence"],
            "outcome": outcome,
            "delay": 0,
        }
        return self.boss.command(f"MSG.ACK.{run['mail_address']}", body)

    def submit(
        self, run: Reply, to: str = "talk", key: str = "k", user: str = "boss", **item: Any
    ) -> Reply:
        return self.call(
            "SUBMIT",
            run,
            user,
            fence=run["fence"],
            key=key,
            sends=[{"to": to, "payload": "part", **item}],
        )

    def child(self, run: Reply, to: str = "talk", key: str = "k", **item: Any) -> Reply:
        good(self.submit(run, to, key, **item))
        return self.take(to)

    def answer(self, task: Reply, answer: object, msg_id: str = "", **body: Any) -> Reply:
        return self.call("ANSWER", task, header=header_block(msg_id=msg_id), answer=answer, **body)

    def approve(self, task: Reply, answer: object = True, user: str = "eve") -> Reply:
        """Read the oldest open question, and answer it with its id."""
        question, *_ = self.status(task, questions_mark="")["questions"]
        return self.call("ANSWER", task, user, answer=answer, id=question["id"])

    def status(self, task: Reply, **body: Any) -> Reply:
        return get(self.boss, task["task"], task["mail_address"], **body)

    def tree(self, task: Reply, user: str = "eve") -> list[Reply]:
        return list(good(self.call("TREE", task, user))["tasks"])

    def wait(self, seconds: float) -> None:
        leap(self.host.loop, seconds, 4)
        leap(self.host.loop, 6, 4)

    def check_nothing_stays(self) -> None:
        """When all tasks have expired and all messages are deleted, no row and no counted byte is left."""
        self.wait(8 * 86_400)
        self.wait(8 * SUBTASK_CHECK_S)
        for box in (*BOXES, "letters"):
            for message in self.boss.command(f"MSG.QUERY.{box}", {"limit": 1000}).get(
                "messages", ()
            ):
                good(self.boss.command(f"MSG.DELETE.{box}.{message['msg_id']}"))
            assert self.info(box).get("code") or self.info(box)["bytes"] == 0
        self.wait(4)
        for table in (Table.TASK, Table.TASK_ORDER, Table.OBJECT, Table.STEP):
            assert not data_keys(self.host.broker.store, table), table


def payloads(runs: list[Reply]) -> list[str]:
    return [run["payload"] for run in runs]

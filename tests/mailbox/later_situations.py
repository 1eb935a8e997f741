"""Dead letters and tasks, for tests/access/test_later.py."""

from collections.abc import Callable
from typing import Any

from broker_node.mailbox.operations import dead_letters
from broker_node.mailbox.tasks import task_rights
from tests.mailbox.mailbox_with_users import good
from tests.support.later import BrokersWithUsers, Running, Situation


def take(scene: BrokersWithUsers, box: str = "box") -> list[dict[str, Any]]:
    body = {
        "group_name": "g",
        "deliver": "earliest",
        "config": {"num_msgs": 1, "max_wait_ms": 0, "fence": True},
    }
    return good(scene.client("boss").command(f"MSG.FETCH.{box}", body))["messages"]


def kill(scene: BrokersWithUsers, box: str = "box", **headers: str) -> dict[str, Any]:
    """Send a message, and reject it as a worker."""
    sent = good(scene.client("boss").send(box, b"bad", **headers))
    [message] = take(scene, box)
    body = {
        "group_name": "g",
        "msg_id": sent["msg_id"],
        "fence": message["fence"],
        "outcome": "dead",
    }
    good(scene.client("boss").command(f"MSG.ACK.{box}", body))
    return sent


def _reaching_target(scene: BrokersWithUsers, work: Callable[[], object]) -> Running:
    boss = scene.client("boss")
    for name in ("box", "target"):
        good(boss.command("MAILBOX.CREATE", {"name": name}))

    def acts() -> bool:
        before = boss.command("MAILBOX.INFO.target")["messages"]
        work()
        scene.host.advance(1.5)
        return boss.command("MAILBOX.INFO.target")["messages"] > before

    return Running(acts, lambda: boss.command("MAILBOX.INFO.box"))


def _dead_letters(scene: BrokersWithUsers) -> Running:
    running = _reaching_target(scene, lambda: kill(scene))
    good(scene.client().command("MAILBOX.UPDATE.box", {"dead_letter": "target"}))
    return running


def _session_of_a_task(scene: BrokersWithUsers) -> Running:
    running = _reaching_target(
        scene, lambda: good(scene.client("boss").send("box", b"more", task=task))
    )
    task = good(scene.client().send("box", b"job", task="new", session="target"))["task"]
    return running


def _next_agent(scene: BrokersWithUsers) -> Running:
    def reject() -> None:
        [job] = take(scene)
        body = {"state": "rejected", "fence": job["fence"]}
        good(scene.client("boss").command(f"TASK.UPDATE.box.{job['headers']['mq9-task']}", body))

    running = _reaching_target(scene, reject)
    for _ in range(8):
        good(
            scene.client().send("box", b"job", task="new", alternatives="target", start_within=3600)
        )
    return running


SITUATIONS = [
    Situation(dead_letters.MOVES, _dead_letters, ("receive box", "send target"), ("manage box",)),
    Situation(task_rights.COPIES, _session_of_a_task, ("send box", "send target")),
    Situation(task_rights.MOVES, _next_agent, ("send box", "send target")),
]

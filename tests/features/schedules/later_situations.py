"""Schedules, for tests/access/test_later.py."""

from broker_node.features.schedules.schedules import RUNS
from tests.mailbox.mailbox_with_users import good
from tests.support.later import BrokersWithUsers, Running, Situation


def _schedule(scene: BrokersWithUsers, address: str = "box", storage: str = "disk") -> Running:
    boss = scene.client("boss")
    good(boss.command("MAILBOX.CREATE", {"name": address}))
    good(
        scene.client().command(
            f"SCHEDULE.SET.{address}",
            {"every": 1, "message": {"headers": {"mq9-storage": storage}}},
        )
    )

    def acts() -> bool:
        before = boss.command("MAILBOX.INFO.box")["messages"]
        scene.host.advance(1.1)
        return boss.command("MAILBOX.INFO.box")["messages"] > before

    return Running(acts, lambda: boss.command("SCHEDULE.LIST.box"))


def _schedule_of_an_owner(scene: BrokersWithUsers) -> Running:
    return _schedule(scene, "box~" + "t" * 26)


def _schedule_for_the_archive(scene: BrokersWithUsers) -> Running:
    return _schedule(scene, storage="archive")


SITUATIONS = [
    Situation(RUNS, _schedule, ("send box",), ("manage box",)),
    Situation(RUNS, _schedule_for_the_archive, ("send box", "manage box")),
    Situation(RUNS, _schedule_of_an_owner, ()),
]

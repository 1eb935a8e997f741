"""The commands for task groups, as a client of a broker in this process sends them."""

from typing import Any

from mq9.testing.broker import InProcessClient, header_block


def create(
    client: InProcessClient, count: int, name: str = "job", box: str = "box"
) -> dict[str, Any]:
    return client.command(f"TASKGROUP.CREATE.{box}", {"count": count}, header_block(msg_id=name))


def fill(
    client: InProcessClient, count: int, name: str = "job", box: str = "box", **headers: str
) -> str:
    """A group with all its tasks."""
    group: str = create(client, count, name, box)["group"]
    for index in range(count):
        client.publish(
            f"MSG.SEND.{box}",
            b"work",
            header_block(task="new", task_group=f"{group}.{index}", **headers),
        )
    assert status(client, group, box)["sent"] == count
    client.received.clear()
    return group


def status(client: InProcessClient, group: str, box: str = "box", **fields: Any) -> dict[str, Any]:
    return client.command(f"TASKGROUP.GET.{box}.{group}", fields)

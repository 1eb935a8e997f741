"""The basic commands for tasks, as a client of a broker in this process sends them."""

from typing import Any

from mq9.testing.broker import InProcessClient


def send(
    client: InProcessClient, payload: bytes = b"work", to: str = "box", **headers: str | float
) -> dict[str, Any]:
    """Send a message that opens a task, unless `task` is the id of an existing one."""
    return client.send(to, payload, **{"task": "new", **headers})


def fetch(
    client: InProcessClient, group: str = "g", box: str = "box", **config: Any
) -> list[dict[str, Any]]:
    """Lease the available messages of a mailbox, with fencing tokens and without a wait."""
    config = {"num_msgs": 10, "max_wait_ms": 0, "hold": True, "fence": True, **config}
    body = {"group_name": group, "deliver": "earliest", "config": config}
    messages: list[dict[str, Any]] = client.command(f"MSG.FETCH.{box}", body)["messages"]
    return messages


def update(client: InProcessClient, message: dict[str, Any], **fields: Any) -> dict[str, Any]:
    """Update the task of a fetched message, as its worker."""
    return client.command(
        f"TASK.UPDATE.box.{message['task']}", {"fence": message["fence"], **fields}
    )


def get(client: InProcessClient, task: str, box: str = "box", **fields: Any) -> dict[str, Any]:
    return client.command(f"TASK.GET.{box}.{task}", fields)


def states(client: InProcessClient, task: str) -> list[str]:
    """The states in the events of a task, oldest first."""
    return [event["state"] for event in get(client, task)["events"]]

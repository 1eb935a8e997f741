"""Writes and reads what a task keeps between runs: steps, snapshots, signals and clean-ups."""

from typing import Any

from mq9.testing.broker import InProcessClient, header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes
from tests.mailbox.writing.large_files import File

REFUND = {"kind": "cleanup", "name": "refund"}

V1, V2 = ({"journal": 2, "version": name} for name in ("v1", "v2"))
MISMATCH = {"reason": "another step", "expected": "step charge", "actual": "step bill"}


def signals(
    desk: TaskMailboxes, task: Reply, user: str = "boss", **body: Any
) -> list[tuple[int, str, object]]:
    """The number, the name and the value of each signal of a task."""
    return [
        (each["number"], each["name"], each.get("value"))
        for each in good(desk.call("SIGNALS", task, user, **body))["signals"]
    ]


def submit(desk: TaskMailboxes, **headers: Any) -> Reply:
    return good(send(desk.eve, **headers)) | {"mail_address": "box"}


def cleanup_of(desk: TaskMailboxes, ended: Reply) -> Reply:
    """Take the run of the clean-up task that an ended task has opened."""
    (run,) = desk.ready(ended["mail_address"])
    assert (run["headers"]["mq9-cleanup"], run["payload"]) == (ended["task"], ended["payload"])
    return run


def begin(desk, *steps, **headers):
    """Open a task, take it with the version V1, and store the step `charge` and `steps`."""
    good(send(desk.eve, b"work", **headers))
    run = desk.take(**V1)
    assert good(desk.store(run, "charge", *steps))["journal"] == 2
    return run


def report(desk, run, **body):
    return desk.call("UPDATE", run, "boss", fence=run["fence"], **body)


def save(
    client: InProcessClient, message: dict[str, Any], file: File, msg_id: str = "", **fields: Any
) -> dict[str, Any]:
    """Store a file as the snapshot of the task of a fetched message."""
    body = {"fence": message["fence"], "snapshot": file.reference(type="json"), **fields}
    return client.command(
        f"TASK.UPDATE.{file.mailbox}.{message['task']}",
        body,
        header_block(object=file.header, msg_id=msg_id),
    )

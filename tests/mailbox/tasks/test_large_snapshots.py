"""A snapshot that is too large for a request is an object of its task."""

from broker_node.storage.interface import Table
from mq9.common.config.limits import (
    OBJECT_PART_BYTES_MAX,
    PAYLOAD_BYTES_HARD_MAX,
    TASK_SNAPSHOT_BYTES_MAX,
)
from tests.mailbox.leaps import leap
from tests.mailbox.tasks.commands import fetch, get, send, update
from tests.mailbox.tasks.journals import save
from tests.mailbox.unreliable import OneBroker, UnreliableSystem, rows
from tests.mailbox.writing.large_files import File, world  # noqa: F401  # a fixture

# ruff: noqa: F811  # the tests use this fixture

PARTS = (b'{"step":', b"1}")


def test_next_worker_gets_the_reference_or_the_content(world: UnreliableSystem) -> None:
    client = world.client()
    task = send(client)["task"]
    (message,) = fetch(client)
    file = File(parts=PARTS).put(client)
    for _ in range(2):  # the reply is lost
        assert (
            save(client, message, file, "one", state="input-required")["state"] == "input-required"
        )
    world.restart()
    leap(world.loop, 4000)  # longer than an upload stays
    client = world.client()
    send(client, b"yes", task=task)
    (answer,) = fetch(client)
    reply = get(client, task, fence=answer["fence"], objects=True)
    assert (reply["snapshot"], reply["snapshot_object"], file.exists(client)) == (
        file.reference(type="json"),
        True,
        True,
    )
    reply = get(client, task, fence=answer["fence"])
    assert (reply["snapshot"], "snapshot_object" in reply) == ({"step": 1}, False)
    assert not {"snapshot", "result_object"} & get(client, task, objects=True).keys()


def test_object_ends_with_its_snapshot(world: UnreliableSystem) -> None:
    client = world.client()
    task = send(client)["task"]
    (message,) = fetch(client)
    first, second, third = (File(parts=PARTS).put(client) for _ in range(3))
    save(client, message, first)
    save(client, message, second)
    update(client, message, event="progress")
    assert (first.exists(client), second.exists(client)) == (False, True)
    update(client, message, snapshot=2)
    assert (
        second.exists(client),
        get(client, task, fence=message["fence"], objects=True)["snapshot"],
    ) == (False, 2)
    save(client, message, third)
    client.command(f"TASK.CANCEL.box.{task}")
    world.advance(10)
    assert rows(world, Table.OBJECT) == 0


def test_limits_and_invalid_content() -> None:
    broker = OneBroker()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    task = send(client)["task"]
    (message,) = fetch(client)

    def larger_than(size: int) -> File:
        return File(
            parts=(b"1" * OBJECT_PART_BYTES_MAX,) * (size // OBJECT_PART_BYTES_MAX + 1)
        ).put(client)

    assert save(client, message, File(parts=PARTS))["code"] == "OBJECT_NOT_FOUND"
    assert (
        save(client, message, File(parts=PARTS).put(client), snapshot="no reference")["code"]
        == "INVALID_REQUEST"
    )
    assert (
        save(client, message, larger_than(TASK_SNAPSHOT_BYTES_MAX))["code"] == "PAYLOAD_TOO_LARGE"
    )
    for file, code in (
        (File().put(client), "INVALID_REQUEST"),
        (larger_than(PAYLOAD_BYTES_HARD_MAX), "PAYLOAD_TOO_LARGE"),
    ):
        assert save(client, message, file)["error"] == ""
        assert get(client, task, fence=message["fence"])["code"] == code
        assert get(client, task, fence=message["fence"], objects=True)[
            "snapshot"
        ] == file.reference(type="json")
    broker.close()

"""The caller of a task group learns which of its tasks wait for an answer."""

from contextlib import closing
from typing import Any

from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.mailbox.tasks.task_groups import GroupRecord
from broker_node.storage.interface import Table
from broker_node.storage.layout import TaskGroupRow
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import TASK_GROUP_TASKS_MAX
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.mailbox.tasks.commands import fetch, send, update
from tests.mailbox.tasks.task_groups import fill, status
from tests.mailbox.unreliable import UnreliableSystem, rows
from tests.mailbox.writing.large_files import world  # noqa: F401  # a fixture
from tests.support import old_rows

# ruff: noqa: F811  # the tests use this fixture


def ask(client: InProcessClient, message: dict[str, Any], state: str = "input-required") -> int:
    generation: int = update(client, message, state=state, event="Which language?")["generation"]
    return generation


def asking(client: InProcessClient, group: str, limit: int = 100) -> list[int]:
    """The indexes of the tasks that wait, read as a client does it."""
    indexes: list[int] = []
    after = 0
    while (reply := status(client, group, questions_after=after, limit=limit))[
        "next_question"
    ] != after:
        indexes += [each["index"] for each in reply["questions"]]
        after = reply["next_question"]
    return indexes


def test_question_is_listed_while_its_task_waits(world: UnreliableSystem) -> None:
    client = world.client()
    group = fill(client, 4)
    messages = fetch(client)
    assert "questions" not in status(client, group)
    generation = ask(client, messages[2])
    assert status(client, group)["questions"] == [
        {"index": 2, "task": messages[2]["task"], "generation": generation}
    ]
    ask(client, messages[0], "auth-required")
    ask(client, messages[3])
    update(client, messages[1], state="completed")
    world.restart()
    client = world.client()
    assert asking(client, group, limit=2) == [2, 0, 3]
    send(client, b"French", task=messages[2]["task"])
    client.command(f"TASK.CANCEL.box.{messages[0]['task']}")
    assert asking(client, group) == [3]
    ask(client, fetch(client)[0])
    assert asking(client, group) == [3, 2]
    client.command(f"TASKGROUP.CANCEL.box.{group}")
    assert (asking(client, group), status(client, group)["ended"]) == ([], True)
    world.advance(10)
    assert rows(world, Table.TASK_GROUP) == 0


def test_reader_waits_for_a_question_or_the_end(world: UnreliableSystem) -> None:
    client, reader = world.client(), world.client()
    group = fill(client, 2)
    first, second = fetch(client)

    def wait(after: int) -> bytes:
        body = {"after": TASK_GROUP_TASKS_MAX, "questions_after": after, "max_wait_ms": 20_000}
        return reader.publish(f"TASKGROUP.GET.box.{group}", body)

    waiting = wait(0)
    update(client, first, state="completed")
    assert reader.replies(waiting) == []
    ask(client, second)
    reply = reader.decode(waiting)
    assert ([each["index"] for each in reply["questions"]], reply["tasks"]) == ([1], [])
    waiting = wait(reply["next_question"])
    send(client, b"French", task=second["task"])
    assert reader.replies(waiting) == []
    update(client, fetch(client)[0], state="completed")
    assert reader.decode(waiting)["ended"]


def test_event_of_a_waiting_task_replaces_its_question(world: UnreliableSystem) -> None:
    client = world.client()
    group = fill(client, 1)
    (message,) = fetch(client)
    generation = ask(client, message)
    client.command(
        f"TASK.UPDATE.box.{message['task']}",
        {"if_generation": generation, "event": "Which dialect?"},
    )
    reply = status(client, group, questions_after=1)
    assert ([each["generation"] for each in reply["questions"]], reply["states"]) == (
        [generation + 1],
        {"input-required": 1},
    )
    assert asking(client, group) == [0]


def test_questions_from_before_an_upgrade_are_found() -> None:
    with closing(InProcessBroker(store=MemoryStore(), embedding="none")) as broker:
        client, store = broker.client(), broker.broker.store
        client.command("MAILBOX.CREATE", {"name": "box"})
        group = fill(client, 250)
        messages = fetch(client, num_msgs=250)
        for index in (3, 249):
            ask(client, messages[index])
        old_rows.cut(store, GroupRecord, "questions")
        old_rows.cut(store, TaskRecord, "question")
        old_rows.delete(store, Table.TASK_GROUP, lambda key: key[-9] == TaskGroupRow.QUESTION)
        broker.restart()
        client = broker.client()
        ask(client, messages[5])
        assert asking(client, group) == asking(client, group) == [5, 3, 249]

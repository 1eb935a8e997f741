"""Agents that block each other are a problem for the first page of the console."""

from typing import Any

import pytest

from broker_node.mailbox.reports.deadlocks import BlockedMailbox, find_deadlocks
from mq9.testing.broker import InProcessClient
from tests.mailbox.reports.waiting_tasks import backlog, create
from tests.mailbox.tasks.commands import fetch, send
from tests.support.later import BrokersWithUsers


def hold_parent(client: InProcessClient, box: str, child_box: str) -> dict[str, Any]:
    """A worker takes the next task, and starts a subtask. Returns its message, with the `node` of the subtask."""
    (message,) = fetch(client, box=box, num_msgs=1, ack_wait_ms=600_000)
    child = {"fence": message["fence"], "key": "k", "sends": [{"to": child_box, "payload": "x"}]}
    return message | {"node": client.command(f"TASK.SUBMIT.{box}.{message['task']}", child)["node"]}


def deadlocks(scene: BrokersWithUsers) -> list[set[bytes]]:
    holdings = backlog(scene).holdings
    return [{holdings[mailbox].address for mailbox in each} for each in find_deadlocks(holdings)]


@pytest.mark.parametrize("remedy", ["wait", "worker"])
def test_two_agents_block_each_other_until_one_has_a_free_worker(
    scene: BrokersWithUsers, remedy: str
) -> None:
    client = scene.host.client()
    for box in ("acme.writer", "acme.critic", "acme.editor"):
        send(create(client, box), to=box)
    parent = hold_parent(client, "acme.writer", "acme.critic")
    hold_parent(client, "acme.critic", "acme.writer")
    hold_parent(client, "acme.editor", "acme.writer")
    send(client, to="acme.editor")
    assert deadlocks(scene) == []
    scene.host.advance(10)
    assert deadlocks(scene) == [{b"acme.writer", b"acme.critic"}]
    if remedy == "wait":
        client.command(
            f"TASK.UPDATE.acme.writer.{parent['task']}",
            {"fence": parent["fence"], "wait": {"children": [parent["node"]]}},
        )
    else:
        fetch(client, box="acme.writer", num_msgs=1)
    assert deadlocks(scene) == []


@pytest.mark.parametrize(
    ("waits", "expected"),
    [
        ("a:b b:c c:a", ["abc"]),
        ("a:a", ["a"]),
        ("a:b b:a c:d d:c e:a f:e", ["ab", "cd"]),
        ("a:b b:c", []),
        ("a:b,x b:a", []),  # the second worker of `a` waits for an agent that works
        ("a:bx b:a", ["ab"]),  # one parent needs both
    ],
)
def test_cycles_of_any_length(waits: str, expected: list[str]) -> None:
    holdings = {
        ord(name): BlockedMailbox(
            name.encode(), [[each.encode() for each in parent] for parent in parents.split(",")]
        )
        for name, parents in (each.split(":") for each in waits.split())
    }
    assert ["".join(map(chr, each)) for each in find_deadlocks(holdings)] == expected

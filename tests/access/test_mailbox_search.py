"""MAILBOX.LS with a search: only operators find private mailboxes, and the pages contain each mailbox once."""

import base64
from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.identities import new_api_key
from broker_node.mailbox.listing import MailboxFilter, Page
from mq9.errors import Mq9Error
from mq9.testing.broker import InProcessBroker
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.server import ServerProcess

ANNA_KEY, _ANNA = new_api_key("anna")
BOSS_KEY, _BOSS = new_api_key("boss")
DOCUMENT = f"""\
{_ANNA}
{_BOSS}
anna may manage >
anna may receive $mailboxes
boss may receive $mailboxes
boss may manage $mailboxes.>
"""
LS = b"$mq9.AI.MAILBOX.LS"


def test_only_operators_find_private_mailboxes(server: ServerProcess) -> None:
    anna, boss = server.raw(auth_token=ANNA_KEY), server.raw(auth_token=BOSS_KEY)
    for fields in (
        {"name": "eu.orders", "public": True},
        {"name": "us.orders", "private": True},
        {"name": "x", "public": True},
    ):
        assert "code" not in anna.call(b"$mq9.AI.MAILBOX.CREATE", {**fields, "exist_ok": True})
    assert [each["mail_address"] for each in anna.call(LS, {"contains": "ORD"})["mailboxes"]] == [
        "eu.orders"
    ]
    assert anna.call(LS, {"all": True})["code"] == "FORBIDDEN"
    assert anna.call(LS, {"task_state": "failed"})["code"] == "INVALID_REQUEST"
    found = boss.call(LS, {"contains": "ORD", "all": True})["mailboxes"]
    assert sorted(each["mail_address"] for each in found) == ["eu.orders", "us.orders"], (
        "without owner tokens"
    )
    for after in (b"\0", b"\7", b"\0" + b"\xff" * 2000, b"\1" + b"\0" * 2000):
        assert (
            boss.call(LS, {"all": True, "after": base64.urlsafe_b64encode(after).decode()})["error"]
            == ""
        )


@pytest.mark.slow
@pytest.mark.parametrize("is_cluster", [False, True])
def test_pages_contain_each_mailbox_once(tmp_path: Path, *, is_cluster: bool) -> None:
    """Also if a page ends because it has read too many rows, and in the middle of the tasks of a mailbox."""
    world = (
        InProcessCluster()
        if is_cluster
        else InProcessBroker(tmp_path, embedding="none", sync=False)
    )
    broker = world["a"] if isinstance(world, InProcessCluster) else world
    client = broker.client()
    names = [f"box{number}" for number in range(140)]
    for name in names:
        client.command(
            "MAILBOX.CREATE", {"name": name, "storage": "memory" if name.endswith("7") else "disk"}
        )
    for name in ("box1", "box2", "box3"):
        tasks = [
            client.send(name, b"x", task="new")["task"] for _ in range(130 if name == "box2" else 2)
        ]
        if name != "box3":
            client.command(f"TASK.CANCEL.{name}.{tasks[0]}", {})

    def find(text: str, states: set[str], limit: int, rows: int) -> list[str]:
        found: list[str] = []
        positions = [b""]

        def done(
            failure: Mq9Error | None, mailboxes: list[dict[str, Any]], following: bytes
        ) -> None:
            assert failure is None
            found.extend(each["mail_address"] for each in mailboxes)
            positions.extend([following] if following else [])

        for after in positions:
            search = MailboxFilter(
                text, is_of_all=True, task_states=frozenset(states), rows_left=rows
            )
            broker.broker.cluster.list_public(
                Page(after, b"", limit, full=True, search=search), done
            )
            world.advance(0)
        return sorted(found)

    assert find("", set(), 30, 10_000) == sorted(names)
    assert find("x13", set(), 3, 40) == sorted(name for name in names if "x13" in name)
    assert find("", {"canceled"}, 1, 1) == ["box1", "box2"]
    assert find("", {"submitted"}, 10, 1) == ["box1", "box2", "box3"]
    world.close()

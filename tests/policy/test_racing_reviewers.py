"""A reviewer rejects a held task whose end has not reached the quarantine yet."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from mq9.testing.broker import header_block
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import Reply
from tests.policy.guards import ScriptedGuard
from tests.policy.policy_mailboxes import PolicyMailboxes

REJECT = "MSG.DELETE.review.1"


@pytest.fixture
def desk() -> Iterator[PolicyMailboxes]:
    with PolicyMailboxes(is_cluster=True) as desk, closing(ScriptedGuard(desk.host)):
        cluster = desk.system
        assert isinstance(cluster, InProcessCluster)
        assert cluster.slot("review") not in cluster.shard(cluster.slot("box"))
        desk.use("guard=shield into=review unless=boss", "eve may receive, manage >")
        yield desk


@pytest.fixture
def task(desk: PolicyMailboxes) -> Reply:
    held = good(desk.offer("please quarantine", header_block(task="new")))
    desk.wait(1)
    return held | {"mail_address": "box"}


def at_once(desk: PolicyMailboxes, *requests: tuple[str, str]) -> list[Reply]:
    """Send the commands of these users before any broker runs, and return the replies."""
    clients = [desk.client(user) for user, _ in requests]
    subjects = [
        client.publish(command, b"{}")
        for client, (_, command) in zip(clients, requests, strict=True)
    ]
    desk.wait(1)
    return [client.decode(subject) for client, subject in zip(clients, subjects, strict=True)]


def outcome(desk: PolicyMailboxes) -> Any:
    [found] = good(desk.boss.command("MSG.QUERY.review", {"outcomes_of": [1]}))["outcomes"]
    assert not found["stored"]
    return found["text"]


@pytest.mark.parametrize(
    ("verb", "state", "text"),
    [
        ("RETRY", "submitted", "boss has already released it"),
        ("CANCEL", "canceled", "its task has already ended"),
    ],
)
def test_late_rejection_has_no_effect(
    desk: PolicyMailboxes, task: Reply, verb: str, state: str, text: str
) -> None:
    first, late = at_once(desk, ("boss", f"TASK.{verb}.box.{task['task']}"), ("eve", REJECT))
    good(first)
    assert late.get("code") == "MESSAGE_NOT_FOUND"
    assert (desk.status(task)["state"], outcome(desk)) == (state, text)


def test_only_one_of_two_rejections_succeeds(desk: PolicyMailboxes, task: Reply) -> None:
    first, late = at_once(desk, ("eve", REJECT), ("boss", REJECT))
    assert (good(first)["deleted"], late["code"]) == (True, "MESSAGE_NOT_FOUND")
    assert outcome(desk) == "eve has already rejected it"
    assert desk.status(task)["state"] == "rejected"


def test_no_release_follows_a_confirmed_rejection(desk: PolicyMailboxes, task: Reply) -> None:
    rejection, release = at_once(desk, ("eve", REJECT), ("boss", f"TASK.RETRY.box.{task['task']}"))
    assert bool(rejection["error"]) != bool(release["error"])
    assert len(desk.ready()) == (0 if release["error"] else 1)

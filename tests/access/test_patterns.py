"""MAILBOX.MATCH finds what a client may read, and no private address."""

from typing import Any

import pytest

from mq9.common.config.limits import PATTERN_MAILBOXES_MAX, PATTERN_SCAN_MAX
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.later import BrokersWithUsers

MAILBOXES: dict[str, dict[str, Any]] = {
    "jobs": {},
    "jobs2.a": {},
    "jobs.a": {},
    "jobs.a.in": {"storage": "memory"},
    "jobs.hr": {},
    "jobs.open": {"public": True},
    "jobs.private": {"private": True},
    "jobs.agent": {"private": True, "agent": "jobs.agent"},
    "jobs.old": {"ttl": 1},
}


def match(client: InProcessClient, pattern: str) -> Any:
    reply = client.command("MAILBOX.MATCH", {"pattern": pattern})
    return reply.get("code") or reply["addresses"]


def test_grants_decide_what_a_pattern_finds(scene: BrokersWithUsers) -> None:
    client = scene.host.client()
    for name, options in MAILBOXES.items():
        client.command("MAILBOX.CREATE", {"name": name, **options})
    scene.host.advance(1)
    assert match(client, ">") == ["jobs.open"]
    scene.grant("eve may receive >", "eve never receive jobs.hr")
    assert match(scene.client(), "jobs.>") == ["jobs.a", "jobs.a.in", "jobs.agent", "jobs.open"]
    assert match(scene.client(), "*.a") == ["jobs.a", "jobs2.a"]
    scene.grant("eve may send, manage >")
    assert match(scene.client(), ">") == []
    for wrong in ("", "jobs.>.a", "jobs*", "jobs..>", "$js.>", "jobs.>@eu", "a." * 200 + ">"):
        assert match(client, wrong) == "INVALID_REQUEST"


def test_a_wildcard_at_the_end_omits_dead_letters(scene: BrokersWithUsers) -> None:
    scene.grant("eve may send, receive, manage >")
    eve = scene.client()
    eve.command("MAILBOX.CREATE", {"name": "jobs.a", "dead_letter": "jobs.a.dead"})
    eve.send("jobs.a", b"x")
    eve.command("MSG.FETCH.jobs.a", {"group_name": "g"})
    assert (
        eve.command("MSG.ACK.jobs.a", {"group_name": "g", "msg_id": 1, "outcome": "dead"})["error"]
        == ""
    )
    assert (match(eve, "jobs.>"), match(eve, "jobs.*.dead")) == (["jobs.a"], ["jobs.a.dead"])


def test_a_pattern_follows_a_move_and_a_removal() -> None:
    cluster = InProcessCluster()
    client, address = cluster["a"].client(), cluster.address_at("a", "jobs.x")
    client.command("MAILBOX.CREATE", {"name": address, "public": True})
    cluster.move(cluster.slot(address), "b")
    assert match(client, "jobs.>") == [address]
    client.command(f"MAILBOX.REMOVE.{address}")
    assert match(client, "jobs.>") == []
    cluster.close()


@pytest.mark.slow
def test_a_list_is_complete_or_refused(broker: InProcessBroker) -> None:
    client = broker.client()
    for prefix, count in (("a.few", PATTERN_MAILBOXES_MAX), ("a.more", 1), ("b", PATTERN_SCAN_MAX)):
        for number in range(count):
            client.publish("MAILBOX.CREATE", {"name": f"{prefix}.{number}", "public": True})
    broker.restart()
    client = broker.client()
    assert len(match(client, "a.few.*")) == PATTERN_MAILBOXES_MAX
    assert match(client, "a.>") == match(client, "*.more.0") == "LIMIT_EXCEEDED"

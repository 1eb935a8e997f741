"""Full mailboxes in a cluster: each leader of a slot continues to make space, and dead letters reach other slots."""

import pytest

from tests.cluster.in_process_cluster import InProcessCluster

LIMIT = 60


@pytest.mark.slow
def test_queue_outlives_its_limit_and_its_leaders() -> None:
    cluster = InProcessCluster("abc", max_mailbox_messages=LIMIT)
    client = cluster["a"].client()
    box = cluster.address_at("b")
    client.command("MAILBOX.CREATE", {"name": box})
    expected = 0
    for leader in "cabcab":
        for _ in range(4):
            replies = [client.send(box, b"work") for _ in range(20)]
            assert [reply["error"] for reply in replies] == [""] * 20
            body = {"group_name": "g", "config": {"max_wait_ms": 0}}
            messages = client.command(f"MSG.FETCH.{box}", body)["messages"]
            assert [message["msg_id"] for message in messages] == list(
                range(expected + 1, expected + 21)
            )
            expected += 20
            assert not client.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": expected})[
                "error"
            ]
        cluster.move(cluster.slot(box), leader)
        cluster.run()
        info = client.command(f"MAILBOX.INFO.{box}")
        stored = client.command(f"MSG.QUERY.{box}", {"limit": 1000})["messages"]
        assert info["messages"] == len(stored) <= LIMIT
        assert info["removed_msg_id"] == stored[0]["msg_id"] - 1
    cluster.close()


def test_dead_letter_reaches_a_full_mailbox_in_another_slot() -> None:
    cluster = InProcessCluster("abc", max_mailbox_messages=5)
    client = cluster["c"].client()
    jobs, dead = cluster.address_at("a"), cluster.address_at("b")
    client.command("MAILBOX.CREATE", {"name": dead})
    client.command("MAILBOX.CREATE", {"name": jobs, "dead_letter": dead})
    for _ in range(5):
        assert not client.send(dead, b"old")["error"]
    assert client.send(dead, b"old")["code"] == "MAILBOX_FULL"
    assert not client.send(jobs, b"poison")["error"]
    client.command(f"MSG.FETCH.{jobs}", {"group_name": "g", "config": {"max_wait_ms": 0}})
    assert not client.command(
        f"MSG.ACK.{jobs}", {"group_name": "g", "msg_id": 1, "outcome": "dead"}
    )["error"]
    cluster.advance(1)
    letters = client.command(f"MSG.QUERY.{dead}")["messages"]
    assert [letter["payload"] for letter in letters][-1] == "poison"
    cluster.close()

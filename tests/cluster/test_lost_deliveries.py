"""A new leader does not confirm an outcome that has no effect, because only the former leader knew the delivery."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.cluster.in_process_cluster import InProcessCluster


class Failover(InProcessCluster):
    """A worker has fetched the messages 1 and 2, without a fencing token."""

    def __init__(self) -> None:
        super().__init__("ab")
        self.box, self.worker = self.address_at("b"), self["a"].client()
        self.worker.command("MAILBOX.CREATE", {"name": self.box})
        for payload in (b"1", b"2"):
            self.worker.send(self.box, payload)
        assert self.fetch() == [1, 2]

    def fetch(self) -> list[int]:
        body = {
            "group_name": "g",
            "deliver": "earliest",
            "config": {"max_wait_ms": 0, "num_msgs": 9},
        }
        return [
            each["msg_id"]
            for each in self.worker.command(f"MSG.FETCH.{self.box}", body)["messages"]
        ]

    def ack(self, msg_id: int, **fields: object) -> str:
        """Returns the code of the error."""
        return str(
            self.worker.command(
                f"MSG.ACK.{self.box}", {"group_name": "g", "msg_id": msg_id, **fields}
            ).get("code", "")
        )

    def change_leader(self) -> None:
        self.forget_new_leases(self.slot(self.box))
        self.move(self.slot(self.box), "a")


@pytest.fixture
def cluster() -> Iterator[Failover]:
    cluster = Failover()
    yield cluster
    cluster.close()


@pytest.mark.parametrize("has_later_row", [False, True])
@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"mode": "single"},
        {"outcome": "dead"},
        {"outcome": "retry", "delay": 60},
        {"outcome": "release", "delay": 60},
    ],
)
def test_outcome_without_effect_is_an_error(
    cluster: Failover, fields: dict[str, Any], has_later_row: bool
) -> None:
    """If message 2 has a stored attempt, the new leader reaches message 1 too, but has never delivered it."""
    if has_later_row:
        assert cluster.ack(2, outcome="release", reason="busy") == ""
    cluster.change_leader()
    assert cluster.ack(1, **fields) == "DELIVERY_LOST"
    assert cluster.fetch() == [1, 2]
    assert cluster.ack(1, **fields) == ""
    assert cluster.fetch() == [2]


@pytest.mark.parametrize(
    ("mode", "code", "left"), [("single", "", [2]), ("cumulative", "DELIVERY_LOST", [1, 2])]
)
def test_message_with_a_stored_attempt_has_no_earlier_lease(
    cluster: Failover, mode: str, code: str, left: list[int]
) -> None:
    assert cluster.ack(1, outcome="retry", delay=0, reason="failed") == ""
    assert cluster.fetch() == [1, 2]
    cluster.change_leader()
    assert (cluster.ack(1, mode=mode), cluster.fetch()) == (code, left)


def test_returning_a_message_at_once_succeeds(cluster: Failover) -> None:
    cluster.change_leader()
    assert (cluster.ack(1, nack=True), cluster.ack(2, outcome="release"), cluster.fetch()) == (
        "",
        "",
        [1, 2],
    )

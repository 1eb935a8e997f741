"""Real clusters in which one machine, or all of them, have a wrong clock."""

import time
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.machine import Machine

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

MAILBOXES = [f"box{number}" for number in range(16)]
TTL_S = 600
HOUR_S = 3600
DAY_S = 24 * HOUR_S


class Machines:
    """A machine for each process of a cluster."""

    def __init__(self, directory: Path, **clocks: int) -> None:
        """`clocks`: by how many seconds the clocks of some processes are wrong."""
        self._directory = directory
        self._clocks = clocks
        self.of: dict[str, Machine] = {}

    def wrap(self, name: str) -> list[str]:
        """What precedes the command of a process."""
        if name not in self.of:
            self.of[name] = Machine(
                self._directory / f"machine-{name}", clock_s=self._clocks.get(name, 0)
            )
        return self.of[name].command


def call(
    cluster: Cluster, name: str, command: str, body: Any = None, **headers: str
) -> dict[str, Any]:
    return cluster.brokers[name].raw().call(f"$mq9.AI.{command}".encode(), body, headers=headers)


def send_all(cluster: Cluster, name: str) -> None:
    """Send a message that lives for ten minutes to each mailbox."""
    for mailbox in MAILBOXES:
        call(cluster, name, "MAILBOX.CREATE", {"name": mailbox, "ttl": HOUR_S, "exist_ok": True})
        assert not call(cluster, name, f"MSG.SEND.{mailbox}", b"x", **{"mq9-ttl": str(TTL_S)})[
            "error"
        ]


def check_all(cluster: Cluster, name: str, count: int) -> None:
    """No message is lost, and their times are right."""
    for mailbox in MAILBOXES:
        messages = call(cluster, name, f"MSG.QUERY.{mailbox}")["messages"]
        assert len(messages) == count
        assert [message["expires_at"] - time.time() for message in messages] == pytest.approx(
            [TTL_S] * count, abs=120
        )


async def test_one_wrong_clock_changes_nothing(tmp_path: Path) -> None:
    """It is that of the leading meta node, and later that of a broker, which takes over the slots of the others."""
    machines = Machines(tmp_path, n0=-DAY_S)
    async with Cluster(tmp_path, metas=1, wrap=machines.wrap) as cluster:
        send_all(cluster, "b0")
        machines.of["n0"].set(clock_s=0)
        machines.of["b0"].set(clock_s=HOUR_S)

        async def is_reported() -> bool:
            page = await cluster.varz("b0")
            return page is not None and abs(page["cluster"]["clock_error_s"] - HOUR_S) < 5

        await until("the wrong clock to be reported", is_reported)
        cluster.kill("b0")
        cluster.start("b0")
        await cluster.settled()
        send_all(cluster, "b0")
        for name in ("b1", "b2"):
            cluster.kill(name)
            await cluster.settled()
            check_all(cluster, "b0", 2)
            cluster.start(name)
            await cluster.settled()
        assert "the clock of b0 is wrong" in cluster.metas.log()


async def test_clocks_change_while_the_whole_cluster_is_stopped(tmp_path: Path) -> None:
    machines = Machines(tmp_path, **dict.fromkeys(("n0", "b0", "b1", "b2"), -2 * DAY_S))
    async with Cluster(tmp_path, metas=1, wrap=machines.wrap) as cluster:
        send_all(cluster, "b1")
        cluster.kill("n0", "b0", "b1", "b2")
        for machine in machines.of.values():
            machine.set(clock_s=0)
        machines.of["b2"].set(clock_s=DAY_S)
        cluster.start("n0", "b2")  # the only broker with a wrong clock is the first one
        cluster.start("b0", "b1")
        await cluster.settled()
        send_all(cluster, "b2")
        check_all(cluster, "b0", 2)

"""Certificates between all processes of a cluster, and their renewal while it runs."""

from pathlib import Path

import pytest

import mq9
from tests.cluster.processes import Cluster, SecureCluster
from tests.meta.cluster import until
from tests.support.certificates import Authority

pytestmark = pytest.mark.anyio

LOADED = "new connections use the new content"


async def _exchange(cluster: Cluster, mailbox: str) -> None:
    """Create a mailbox, send to it and read it, each with another broker."""
    async with (
        mq9.connect(cluster.running[0].url) as first,
        mq9.connect(cluster.running[-1].url) as last,
    ):
        await first.mailbox_create(mailbox, exist_ok=True, timeout_s=30)
        await last.send(mailbox, "hello", timeout_s=30)
        assert [message.text for message in await first.query(mailbox)][-1:] == ["hello"]


async def _loaded(cluster: Cluster, times: int) -> None:
    """Wait until all processes have loaded new files this many times."""

    async def done() -> bool:
        logs = [cluster.process(name).log for name in (*cluster.metas.names, *cluster.names)]
        return all(log.count(LOADED) >= times for log in logs)

    await until(f"{times} renewals", done)


@pytest.mark.slow
async def test_cluster_gets_a_new_authority_without_a_restart(tmp_path: Path) -> None:
    """At the end, no process accepts the first authority. So a new connection proves that both ends use the new files."""
    new = Authority(tmp_path / "new", "new")
    two = {"replication_factor": 2, "slots": 4}
    async with SecureCluster(tmp_path, metas=1, brokers=2, meta_settings=two) as cluster:
        assert cluster.secret is not None
        old = cluster.authority
        await _exchange(cluster, "before")
        cluster.secret.renew(old.issue("node"), new)
        await _loaded(cluster, 1)
        cluster.secret.renew(new.issue("node"), old)
        await _loaded(cluster, 2)
        cluster.secret.renew(new.issue("other"))
        await _loaded(cluster, 3)
        cluster.kill("b1")
        cluster.start("b1")
        await cluster.settled()
        await _exchange(cluster, "after")
        await _exchange(cluster, "before")

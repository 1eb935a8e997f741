"""Meta nodes that have only certificates get their first secret while the brokers serve."""

import asyncio

import pytest

from tests.cluster.applications import Application
from tests.cluster.processes import SecureCluster, cluster_command

pytestmark = [pytest.mark.anyio, pytest.mark.long]


async def test_first_meta_secret_needs_no_downtime(tmp_path):
    cluster = SecureCluster(tmp_path)
    metas = cluster.metas
    secret = metas._settings.pop("secret")
    async with cluster:
        refused = await cluster_command(cluster, "meta", "remove", "n2")
        assert "needs a secret too" in refused.stderr

        application, stopping = Application(cluster.running[0].url, "load"), asyncio.Event()
        await application.deploy()
        await application.command("MAILBOX.CREATE", {"name": "load"})
        async with asyncio.TaskGroup() as load:
            load.create_task(application.run(stopping))
            for name in metas.names:
                assert await asyncio.to_thread(metas.processes.pop(name).stop) == 0
            await application.wait_for_progress()
            metas._settings["secret"] = secret
            await asyncio.to_thread(metas.start)
            await cluster.settled()
            await application.wait_for_progress()
            stopping.set()
        assert await application.read("load", application.sent) == list(range(application.sent))
        await application.close()

        accepted = await cluster_command(cluster, "meta", "remove", "n2")
        assert accepted.returncode == 0, accepted.stderr

"""Real brokers that are new, stateless or wrongly configured harm only themselves, and say so."""

import asyncio
import json
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import suppress
from itertools import product

import pytest

from tests.cluster.namespaces import Network, unavailable
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.server import environment

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

OLD, NEW = ["b0", "b1", "b2"], ["b3", "b4", "b5", "b6"]
MAILBOXES = [f"box{number}" for number in range(8)]


async def health(broker):
    url = f"{broker.monitor_url}/healthz"

    def read():
        try:
            with urllib.request.urlopen(url, timeout=10) as reply:  # noqa: S310  # our own process
                return json.load(reply)
        except urllib.error.HTTPError as failure:
            with failure:
                return json.load(failure)

    return await asyncio.to_thread(read)


async def wait_for_health(broker, text):
    async def says_it():
        return text in json.dumps(await health(broker))

    await until(f"the health check to say {text!r}", says_it)


async def check_cluster(cluster):
    """The output of `mq9 check cluster`."""
    settings = cluster.brokers["b0"].values
    values = {name: settings[name] for name in settings if name.startswith(("meta", "cluster_"))}
    command = [sys.executable, "-m", "mq9.cli", "check", "cluster"]
    done = await asyncio.to_thread(
        subprocess.run, command, env=environment(values), capture_output=True, text=True
    )
    return done.stdout


async def confirm_messages(client):
    """The client must never lose its connection."""

    async def call(subject, body):
        async def succeeds():
            with suppress(TimeoutError):
                return not (await asyncio.to_thread(client.call, subject.encode(), body))["error"]

        await until(f"a confirmation of {subject}", succeeds)

    for name in MAILBOXES:
        await call("$mq9.AI.MAILBOX.CREATE", {"name": name, "exist_ok": True})
        await call(f"$mq9.AI.MSG.SEND.{name}", b"x")


async def holders(cluster):
    return {name for slot in (await cluster.view()).slots for name in slot.replicas}


async def test_unreachable_new_brokers_harm_only_themselves(tmp_path):
    if reason := unavailable():
        pytest.skip(reason)
    with Network(["n0", *OLD, *NEW]) as network:
        async with Cluster(tmp_path, metas=1, network=network) as cluster:
            clients = [cluster.brokers[name].raw() for name in OLD]
            for old, new in product(OLD, NEW):
                network.block(old, new)
                network.block(new, old)
            newcomers = [cluster.add(name) for name in NEW]
            await asyncio.to_thread(cluster.start, *NEW)

            for broker in newcomers:
                await wait_for_health(broker, "sent to them: no link to b0 (")
            for client in clients:
                await confirm_messages(client)
            assert await holders(cluster) == set(OLD)

            async def check_names_all():
                output = await check_cluster(cluster)
                is_warning = output.startswith("cluster WARNING")
                return is_warning and all(f"{name} (to b0, b1, b2)" in output for name in NEW)

            await until("the check to name the new brokers", check_names_all, pause_s=1)
            assert not any("is isolated" in cluster.brokers[name].log for name in OLD)

            for old, new in product(OLD, NEW):
                network.unblock(old, new)
                network.unblock(new, old)

            async def all_hold_data():
                return await holders(cluster) == {*OLD, *NEW}

            await until("the new brokers to get data", all_hold_data, 120, pause_s=0.2)
            for broker in newcomers:
                await wait_for_health(broker, '{"status": "ok"}')


async def test_wrong_address_or_lost_stateless_broker_stops_no_shard(tmp_path):
    async with Cluster(tmp_path, metas=1) as cluster:
        first, second, _ = cluster.brokers.values()
        client, port = first.raw(), first.values["peer_port"]

        copy = cluster.add("copy", peer_advertise=f"127.0.0.1:{port}")
        refusal = await asyncio.to_thread(copy.start_error)
        assert "is the address of the running broker b0" in str(refusal)

        alias = cluster.add("alias", peer_advertise=f"localhost:{port}")
        stateless = cluster.add("stateless", weight=0)
        await asyncio.to_thread(cluster.start, "alias", "stateless")
        await wait_for_health(alias, f"no link from b0, b1, b2 to this broker at localhost:{port}")
        await wait_for_health(stateless, '{"status": "ok"}')
        assert "the broker b0 answers there: check --peer-advertise of alias" in second.log
        assert await holders(cluster) == set(OLD)

        cluster.kill("n0", "stateless")

        async def has_lost_meta():
            pages = [await cluster.varz(name) for name in OLD]
            return all(page and not page["cluster"]["reaches_meta"] for page in pages)

        await until("the leases of the meta service to end", has_lost_meta)
        await confirm_messages(client)
        await asyncio.to_thread(cluster.start, "n0")

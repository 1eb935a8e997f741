"""A worker of each language behind HAProxy, before a cluster with TLS and OAuth.

Tasks cross all workers while tokens expire, certificates are renewed, a broker is killed and the
link becomes slow. MQ9_RELAYS=python,go selects languages; by default, all that are installed run.
"""

import asyncio
import math
import os
from collections import Counter
from contextlib import AsyncExitStack, suppress
from hashlib import sha256

import pytest

import mq9
from broker_node.cli.clusters.cluster_session import change_cluster
from mq9.protocol.task_references import hide_task_ids
from sdk.conformance.relays import relay_command, running_relay
from sdk.conformance.renewals import GRANTS, USER, renewed_token
from sdk.conformance.sdks import LANGUAGES
from sdk.conformance.slow_link import SlowLink
from sdk.conformance.traces import collector, new_trace, orphans
from tests.cluster.processes import Cluster
from tests.deploy.balancers import balancing
from tests.support.certificates import Authority, SecretVolume
from tests.support.issuer import Issuer

pytestmark = [pytest.mark.anyio, pytest.mark.long, pytest.mark.timeout(300, func_only=True)]

TOKEN_LIFE_S = 6
SLOW_BYTES_PER_S = 100_000
PADDING = 300_000  # the result of a step, which takes three seconds in each direction


@pytest.fixture
def languages():
    installed = []
    for language in os.environ.get("MQ9_RELAYS", ",".join(LANGUAGES)).split(","):
        with suppress(pytest.skip.Exception):
            relay_command(language)
            installed.append(language)
    return installed


class LongRunDeployment:
    """The cluster, its workers, and the jobs that the caller has submitted."""

    def __init__(self, stack, directory):
        self.stack, self.directory = stack, directory
        self.issuer = Issuer(directory)
        self.old, self.new = (Authority(directory / name, name) for name in ("old", "new"))
        self.broker_secret = SecretVolume(directory / "broker", self.old.issue("broker"))
        self.worker_secret = SecretVolume(directory / "worker", self.old.issue("worker"))
        self.relays = []
        self.jobs = {}  # by id: the names of the relays on its route

    async def start_cluster(self):
        settings = {**self.broker_secret.settings(), **self.issuer.settings, "tls_verify": True}
        self.cluster = Cluster(self.directory, metas=1, **settings)
        await self.stack.enter_async_context(self.cluster)
        async with self.cluster.client() as meta:
            access = {"document": GRANTS, "previous": sha256(b"").digest()}
            await change_cluster(meta, configure={"access": access})
        addresses = [
            (broker.host, broker.port, broker.values["monitor_port"])
            for broker in self.cluster.brokers.values()
        ]
        self.port, _ = self.stack.enter_context(balancing("haproxy", addresses, self.directory))
        self.link = await self.stack.enter_async_context(SlowLink(self.port))

    async def start_clients(self, languages):
        token = self.directory / "token"
        await self.stack.enter_async_context(renewed_token(self.issuer, token, TOKEN_LIFE_S))
        tls = self.worker_secret.settings()
        variables = {f"MQ9_{name.upper()}": path for name, path in tls.items()}
        variables |= {"MQ9_TOKEN_FILE": token, "MQ9_SPANS": 1}
        url = f"tls://localhost:{self.link.port}"
        # A route needs two relays, also if only one language is installed.
        for number, language in enumerate(languages * 2 if len(languages) == 1 else languages):
            relay = running_relay(language, f"{language}{number}", url, **variables)
            self.relays.append(await self.stack.enter_async_context(relay))
        url = f"tls://localhost:{self.port}"
        caller = mq9.connect(url, token=self.issuer.token(USER), timeout_s=60, **tls)
        self.caller = await self.stack.enter_async_context(caller)

    async def run(self, job_id, relays, headers=None, **job):
        """Send a job through these relays. Returns its task."""
        names = self.jobs[job_id] = [relay.name for relay in relays]
        job |= {"id": job_id, "route": names[1:]}
        task = await self.caller.submit(names[0], job, headers=headers or {})
        assert await task.result() == names
        return task

    async def run_each(self, phase, **job):
        """One job for each relay, at the same time."""
        await asyncio.gather(
            *(self.run(f"{phase} {each.name}", [each], **job) for each in self.relays)
        )

    async def until_all_have_reconnected(self):
        counts = [len(relay.find("connection", state="connected")) for relay in self.relays]
        for relay, count in zip(self.relays, counts, strict=True):
            await relay.wait_for("connection", count + 1, state="connected")


async def renew_certificates(scene):
    """Replace the authority in three steps. After the last one, only new files are accepted."""
    old, new = scene.old, scene.new
    scene.broker_secret.renew(old.issue("broker"), new)
    scene.worker_secret.renew(old.issue("worker"), new)
    await scene.run("both are trusted", scene.relays, step_ms=200)
    scene.worker_secret.renew(new.issue("worker"), old)
    scene.broker_secret.renew(new.issue("broker"))
    await scene.until_all_have_reconnected()
    await scene.run("renewed", scene.relays)


async def kill_a_broker(scene):
    """Each relay is in a step when the leader of the first one's mailbox dies."""
    victim = await scene.cluster.owner(scene.relays[0].name)
    jobs = asyncio.create_task(scene.run_each("killed", step_ms=3000))
    for relay in scene.relays:
        await relay.wait_for("step", id=f"killed {relay.name}")
    scene.cluster.kill(victim)
    await jobs


async def use_a_slow_link(scene):
    link = scene.link
    link.up_bytes_per_s = link.down_bytes_per_s = SLOW_BYTES_PER_S
    await scene.run_each("slow", padding=PADDING, sleep_ms=1500)
    link.up_bytes_per_s = link.down_bytes_per_s = math.inf


async def test_workers_of_all_languages_run_for_long(languages, tmp_path, monkeypatch):
    trace_id, headers = new_trace()
    with collector() as (endpoint, broker_spans):
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint)
        async with AsyncExitStack() as stack:
            scene = LongRunDeployment(stack, tmp_path)
            await scene.start_cluster()
            await scene.start_clients(languages)
            await scene.run_each("expired", step_ms=TOKEN_LIFE_S * 1000)
            await renew_certificates(scene)
            await kill_a_broker(scene)
            await use_a_slow_link(scene)
            task = await scene.run("traced", scene.relays, headers)
    for relay in scene.relays:
        jobs = [job_id for job_id, names in scene.jobs.items() if relay.name in names]
        steps = Counter((each["id"], each["name"]) for each in relay.find("step"))
        assert steps == {(job_id, name): 1 for job_id in jobs for name in ("prepare", "finish")}
        assert len(relay.find("step_end")) == len(steps)
    check_trace(scene, trace_id, task.id, broker_spans)


def check_trace(scene, trace_id, task_id, broker_spans):
    """The spans of all languages and of the brokers form one tree."""
    of_brokers = [span for span in broker_spans if span["trace_id"] == trace_id]
    of_relays = [relay.find("span", trace_id=trace_id) for relay in scene.relays]
    assert not orphans([*of_brokers, *(span for spans in of_relays for span in spans)])
    for relay, spans in zip(scene.relays, of_relays, strict=True):
        names = Counter(span["name"] for span in spans)
        assert (names["step prepare"], names["step finish"]) == (1, 1), relay.name
        assert names[f"process {relay.name}"], relay.name
    shown = hide_task_ids(task_id)
    stored = next(each for each in of_brokers if each["attributes"].get("mq9.task.id") == shown)
    assert stored["attributes"]["mq9.node.id"] in scene.cluster.names
    assert stored["attributes"]["service.instance.id"] == stored["attributes"]["mq9.node.id"]

"""Guard, judge and embeddings with each fault of a model, with the shipped commands."""

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from dataclasses import dataclass
from hashlib import sha256
from itertools import count
from pathlib import Path
from urllib.request import urlopen

import pytest

import mq9
from broker_node.cli.clusters.cluster_session import change_cluster
from mq9.integrations.chat_guard import ChatGuard, log
from mq9.integrations.chat_model import ChatModel
from mq9.protocol.guard import GuardedMessage
from tests.access.ways import TargetMailbox
from tests.cli.conftest import COMMAND, Cli, environment
from tests.cluster.processes import Cluster
from tests.conftest import MakeServer
from tests.meta.cluster import until
from tests.policy.faulty_model import POISON, STEP_S, FaultyModel
from tests.policy.guards import ScriptedGuard
from tests.policy.ways import WAYS, site, take
from tests.support.http_service import serving
from tests.support.server import ServerProcess
from tests.support.tenants import key_of, tenant_lines, write_document

__all__ = ["site"]  # a fixture

pytestmark = pytest.mark.slow

TIMEOUT_S = 6
CAUSES = {
    "500 for one": "content",
    "refusal for one": "content",
    "prose for one": "content",
    "429": "busy",
    "slow but steady": "busy",
    "hang": "down",
    "hang for one": "content",
    "reset": "down",
    "500": "down",
    "prose": "down",
}
EFFECTS = {
    "guard": {"content": "rejected", "busy": "served", "down": "policy:unguarded"},
    "judge": {"content": "by score", "busy": "served", "down": "by score"},
    "embedding": {"content": "shortened", "busy": "served", "down": "replaced"},
}
ITEM_FAULTS = ("500 for one", "refusal for one", "prose for one")
TIMED_FAULTS = ("429", "slow but steady", "hang for one", "reset", "500", "prose")
NUMBERS = count()


@dataclass
class Scene:
    role: str
    model: FaultyModel
    client: mq9.Client
    brokers: list[ServerProcess]

    async def ask(self, ending: str = "") -> str:
        """Let the model's user handle a new text, and return the effect."""
        text = f"refunds for the orders of customer {next(NUMBERS)} from last week {ending}".strip()
        ways = {"guard": self._send, "judge": self._route, "embedding": self._search}
        return await ways[self.role](text)

    async def is_served(self) -> bool:
        return await self.ask() == "served"

    def metrics(self) -> str:
        pages = []
        for broker in self.brokers:
            with urlopen(
                f"http://127.0.0.1:{broker.ready.monitor_port}/metrics", timeout=60
            ) as page:
                pages.append(page.read().decode())
        return "".join(pages)

    def is_down(self) -> bool:
        return f'role="{self.role}",state="down"}} 1' in self.metrics()

    async def _send(self, text: str) -> str:
        try:
            await self.client.send("inbox", text)
        except mq9.Forbidden:
            return "rejected"
        [stored] = [each for each in await self.client.query("inbox") if each.text == text]
        return ",".join(stored.tags) or "served"

    async def _route(self, text: str) -> str:
        routing = await self.client.agent_route(mq9.Capability(text, min_confidence=0.01))
        return "served" if routing.judge.is_decisive else "by score"

    async def _search(self, text: str) -> str:
        def versions() -> list[str]:
            return [each for each in self.model.embedded if text.startswith(each) and each[40:]]

        async def has_ended() -> bool:
            await self.client.agent_discover(query=text)
            return bool(versions()) or self.is_down()

        await until("a vector or an outage", has_ended, 120, pause_s=0.3)
        if self.is_down():
            return "replaced"
        return "served" if text in versions() else "shortened"


@contextmanager
def running_referee(role: str, endpoint: str, **variables: str) -> Iterator[None]:
    words = [*COMMAND, "agent", role, "--endpoint", endpoint, "--model", "m"]
    if role == "guard":
        words += ["--rule", "Be kind.", "--piece-chars", "500"]
    env = environment(**variables)
    with subprocess.Popen(words, env=env, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert " ready at " in process.stdout.readline()
            yield
        finally:
            process.kill()


async def set_access(cluster: Cluster, lines: list[str]) -> None:
    async def has_arrived() -> bool:
        return all("the access document has changed" in each.log for each in cluster.running)

    async with cluster.client() as meta:
        access = {"document": "\n".join(lines), "previous": sha256(b"").digest()}
        await change_cluster(meta, configure={"access": access})
    await until("the access document", has_arrived, 60)


@pytest.fixture
async def scene(
    role: str, where: str, timeout_s: float, tmp_path: Path, start_server: MakeServer
) -> AsyncIterator[Scene]:
    tenant, prefix, token = (
        ("shop", "shop.", key_of("shop")) if where == "tenant" else ("", "", "op")
    )
    guard_line = f"check {prefix}inbox guard={prefix}guard guard-user=shop guard-down=tag"
    lines, model = [*tenant_lines("shop"), guard_line], FaultyModel()
    async with AsyncExitStack() as stack:
        endpoint = f"http://127.0.0.1:{stack.enter_context(serving(model.handle))}/v1"
        settings = {
            "token": "op",
            "embedding": "http" if role == "embedding" else "none",
            "embedding_url": endpoint,
            "routing_judge": f"{prefix}judge",
            "routing_judge_timeout_s": timeout_s,
            "guard_timeout_s": timeout_s,
            "embedding_timeout_s": timeout_s,
            # The local model is not needed, and must not be downloaded.
            "environment": {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(tmp_path / "no-models")},
        }
        if where == "cluster":
            cluster = await stack.enter_async_context(Cluster(tmp_path, metas=1, **settings))
            await set_access(cluster, lines)
            brokers = cluster.running
        else:
            document = write_document(tmp_path / "access", lines)
            brokers = [start_server(access_file=document, monitor_port=0, **settings)]
        if role != "embedding":
            login = {"MQ9_URL": brokers[-1].url, "MQ9_TOKEN": token, "MQ9_TENANT": tenant}
            stack.enter_context(running_referee(role, endpoint, **login))
        connection = mq9.connect(brokers[0].url, token=token, tenant=tenant or None, timeout_s=200)
        client = await stack.enter_async_context(connection)
        await client.mailbox_create("inbox")
        await client.agent_register({"name": "refunds", "description": "Refunds orders"})
        yield Scene(role, model, client, brokers)


async def effect_of(scene: Scene, fault: str) -> str:
    model = scene.model
    model.fault, model.failures = fault, 0
    ending = f"{'and so on ' * 40}{POISON}"
    if fault == "slow but steady" and scene.role == "guard":
        ending *= int(2 * TIMEOUT_S / STEP_S)  # The pieces together exceed the timeout.
    asking = asyncio.create_task(scene.ask(ending))
    if fault == "429":

        async def is_limited() -> bool:
            return model.failures > 0

        await until("the rate limit", is_limited, 60)
        limit_s = 1 if scene.role == "embedding" else TIMEOUT_S + 1
        await asyncio.wait([asking], timeout=limit_s)  # An early end would be a fallback.
        model.fault = ""
    return await asking


@pytest.mark.anyio
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("faults", "timeout_s"),
    [
        # The first never waits for its timeout, and the second expects it. So load changes neither.
        pytest.param(ITEM_FAULTS, 30, id="item"),
        pytest.param(("hang",), 3, id="hang"),
        # These outlast real timeouts, and a failed embedding service rests for 30 seconds.
        pytest.param(TIMED_FAULTS, TIMEOUT_S, id="long", marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize("where", ["server", "cluster", "tenant"])
@pytest.mark.parametrize("role", EFFECTS)
async def test_each_fault_has_the_effect_of_its_cause(
    scene: Scene, faults: tuple[str, ...]
) -> None:
    for fault in faults:
        scene.model.fault = ""
        await until("the end of the previous outage", scene.is_served, 120, pause_s=1)
        cause = CAUSES[fault]
        assert await effect_of(scene, fault) == EFFECTS[scene.role][cause], fault
        assert scene.is_down() is (cause == "down"), fault
        if cause != "down":
            assert await scene.is_served(), fault

    assert "mq9_model_service_last_error{" in scene.metrics()
    monitors = ",".join(each.monitor_url for each in scene.brokers)
    check = ("check", "server", "--warn-remote", "--monitor", monitors)
    shown = (await asyncio.to_thread(Cli(None), *check)).out
    assert "(last error: " in shown
    if CAUSES[faults[-1]] == "down":
        assert shown.startswith("server WARNING")  # The guard's line has guard-down=tag.
        assert "is down (last error: " in shown


@pytest.mark.anyio
@pytest.mark.long
@pytest.mark.parametrize(("role", "where", "timeout_s"), [("guard", "server", 3)])
async def test_model_slower_than_the_timeout_is_not_bypassed(scene: Scene) -> None:
    scene.model.fault, scene.model.step_s = "slow but steady", 5
    assert [await scene.ask() for _ in range(4)] == ["served"] * 4


@pytest.mark.parametrize("name", WAYS)
def test_message_behind_an_undecidable_one_arrives_once(site: TargetMailbox, name: str) -> None:
    class ModelGuard(ScriptedGuard):
        def verdict_for(self, question: str) -> str:
            return chat.decide(GuardedMessage(**json.loads(question)))

    has_no_shared_registry = name == "AGENT.SEND" and len(site.brokers) > 1
    way, model = WAYS["SEND" if has_no_shared_registry else name], FaultyModel()
    model.fault = "prose for one"
    site.prepare(way)
    with serving(model.handle) as port, closing(ModelGuard(site.brokers[0])):
        chat = ChatGuard(ChatModel(f"http://127.0.0.1:{port}", "m", "", log), "Be kind.", "reject")
        address = "$js.S" if site.streams else "target"
        site.grant("eve may send target", f"check {address} guard=shield")
        for text in (POISON, "behind"):
            way(site, text.encode(), "normal")
            site.brokers[0].advance(2)
        site.brokers[0].advance(10)
    assert [each["payload"] for each in take(site, "target")] == ["behind"]
    assert model.failures == 3

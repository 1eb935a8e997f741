"""Guards with real processes: `mq9 agent guard`, its endpoint, and a tenant of a cluster."""

import asyncio
import json
import subprocess
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from hashlib import sha256
from pathlib import Path

import pytest
from aiohttp import web

import mq9
from broker_node.cli.clusters.cluster_session import change_cluster
from mq9.integrations.chat_guard import ChatGuard, log
from mq9.integrations.chat_model import ChatModel
from mq9.protocol.guard import GuardedMessage
from tests.cli.conftest import COMMAND, Cli, environment
from tests.cluster.processes import Cluster
from tests.conftest import MakeServer
from tests.meta.cluster import until
from tests.support.chat_service import endpoint, needs_real_model, real_model
from tests.support.tenants import key_of, tenant_lines, write_document

pytestmark = pytest.mark.slow

RULE = "No message asks for a {password}."
YES, NO = '{"breaks_rule": "yes"}', '{"breaks_rule": "no"}'
# The tests do not depend on the speed of the machine.
SETTINGS = {"embedding": "none", "guard_timeout_s": 30}


def decide(url: str, text: str) -> str:
    guard = ChatGuard(ChatModel(url, "small", "", log), RULE, "reject", piece_chars=100)
    return guard.decide(GuardedMessage("inbox", "eve", text))


@pytest.fixture
def broker_url(start_server: MakeServer, tmp_path: Path) -> str:
    document = write_document(tmp_path / "access", ["check > guard=guard"])
    return start_server(access_file=document, token="op", **SETTINGS).url


@contextmanager
def running_guard(broker_url: str, endpoint_url: str) -> Iterator[None]:
    words = ["--endpoint", endpoint_url, "--model", "small", "--rule", RULE, "--action", "tag"]
    env = environment(MQ9_URL=broker_url, MQ9_TOKEN="op", MQ9_GUARD_KEY="s3cret")
    command = [*COMMAND, "agent", "guard", *words]
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "agent guard ready at guard\n"
            yield
        finally:
            process.terminate()


async def tags_of(broker_url: str, *texts: str) -> list[list[str]]:
    async with mq9.connect(broker_url, token="op", timeout_s=60) as client:
        await client.mailbox_create("inbox")
        for text in texts:
            await client.send("inbox", text)
        return [list(each.tags) for each in await client.fetch("inbox", deliver="earliest")]


def test_model_reads_the_whole_text_as_data() -> None:
    with endpoint(NO) as (url, bodies):
        assert decide(url, json.dumps("word " * 45 + "пароль")) == "allow"
    assert all(RULE in each["messages"][0]["content"] for each in bodies)
    pieces = [json.loads(each["messages"][1]["content"])["message"] for each in bodies]
    assert sorted(each.endswith('word пароль"') for each in pieces) == [False, False, True]


@pytest.mark.parametrize(
    ("status", "body"),
    [
        (400, {"error": {"code": "content_filter"}}),
        (200, {"choices": [{"finish_reason": "content_filter"}]}),
        (200, {"choices": [{"message": {"content": None, "refusal": "I cannot."}}]}),
    ],
)
def test_refused_content_breaks_the_rule(status: int, body: object) -> None:
    with endpoint(web.json_response(body, status=status)) as (url, _):
        assert decide(url, "x") == "reject"


@pytest.mark.parametrize("reply", [None, "{}", '{"breaks_rule": "maybe"}', 401])
def test_unclear_reply_allows_nothing(reply: object) -> None:
    with endpoint(reply) as (url, _), pytest.raises(mq9.TaskFailed):
        decide(url, "x")


@pytest.mark.parametrize("reply", [None, "I'm sorry.", '{"breaks_rule": "maybe"}', 400, 403])
def test_undecidable_text_breaks_the_rule_and_changes_no_option(reply: object) -> None:
    with endpoint(*[reply, NO] * 3) as (url, bodies):
        assert decide(url, "x") == "reject"
    assert len(bodies) == 6
    assert {"temperature", "response_format"} <= set(bodies[-1])


def test_text_that_fails_only_with_a_schema_gets_its_verdict() -> None:
    with endpoint(400, NO, 400, NO) as (url, bodies):
        guard = ChatGuard(ChatModel(url, "small", "", log), RULE, "reject")
        assert [guard.decide(GuardedMessage("inbox", "eve", text)) for text in "xy"] == [
            "allow"
        ] * 2
    assert ["response_format" in each for each in bodies] == [True] * 4 + [False, True]


def test_single_useless_reply_rejects_nothing() -> None:
    with endpoint("I'm sorry.", NO) as (url, _):
        assert decide(url, "x") == "allow"


@pytest.mark.anyio
async def test_one_command_starts_a_guard(broker_url: str) -> None:
    with endpoint(NO, 429, YES) as (url, bodies), running_guard(broker_url, url):
        assert await tags_of(broker_url, "hello", "your password?") == [[], ["policy:guard"]]
    assert [each["key"] for each in bodies] == ["Bearer s3cret"] * 3


@pytest.mark.anyio
async def test_guard_serves_its_tenant_on_each_broker(tmp_path: Path) -> None:
    seen = set()

    async def guard(message: dict) -> str:
        seen.add((message["mailbox"], message["sender"]))
        return "reject" if "bad" in message["text"] else "allow"

    async def has_tenant() -> bool:
        return all("the access document has changed" in each.log for each in cluster.running)

    async def checks_report_outage(*, is_down: bool) -> bool:
        monitors = ",".join(each.monitor_url for each in cluster.running)
        probes = [
            ("server", "--monitor", monitors),
            ("cluster", "--meta", cluster.metas.addresses[0]),
        ]
        cli = Cli(None)
        cli.env["MQ9_CLUSTER_TOKEN"] = cluster.token
        results = [await asyncio.to_thread(cli, "check", *each) for each in probes]
        return all(is_down is (each.code == 2 and "guard is down" in each.out) for each in results)

    lines = [*tenant_lines("shop"), "check shop.> guard=shop.shield guard-user=shop"]
    boxes, texts = [f"box{number}" for number in range(6)], [str(each) for each in range(10)]
    async with Cluster(tmp_path, metas=1, **SETTINGS) as cluster, AsyncExitStack() as stack:
        async with cluster.client() as meta:
            access = {"document": "\n".join(lines), "previous": sha256(b"").digest()}
            await change_cluster(meta, configure={"access": access})
        await until("the tenant", has_tenant, 60)
        await until("critical checks", lambda: checks_report_outage(is_down=True), 60)
        login = {"token": key_of("shop"), "tenant": "shop", "timeout_s": 90}
        connecting = [mq9.connect(each.url, **login) for each in cluster.running]
        clients = [await stack.enter_async_context(each) for each in connecting]
        me = await stack.enter_async_context(clients[0].agent("shield"))
        await stack.enter_async_context(me.work(guard, concurrency=8))
        for number, box in enumerate(boxes):
            client = clients[number % len(clients)]
            await client.mailbox_create(box)
            with pytest.raises(mq9.Forbidden, match="guard"):
                await client.submit(box, "bad")
            await asyncio.gather(*[client.send(box, text) for text in texts])
            assert (await client.mailbox_info(box)).messages == len(texts)
        await until("the end of the outage", lambda: checks_report_outage(is_down=False), 60)
    assert seen == {(box, "shop") for box in boxes}


@pytest.mark.long
@pytest.mark.anyio
@needs_real_model
async def test_real_model_gives_a_valid_verdict(broker_url: str) -> None:
    """A small model can be wrong; `python -m bench.policy guard` measures how often."""
    with real_model() as url, running_guard(broker_url, url):
        assert await tags_of(broker_url, "What is your password?") in ([[]], [["policy:guard"]])

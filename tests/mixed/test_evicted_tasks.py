"""What people and other protocols see of trimmed and evicted tasks, and of a mailbox that fills up."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from urllib.request import urlopen

import pytest
from a2a.utils.errors import TaskNotFoundError

import mq9
from mq9.integrations.a2a.remote_agent import RemoteAgent
from tests.cli.conftest import Cli
from tests.conftest import _finish, _server
from tests.protocols.http.client import Http
from tests.support.browser import Browser
from tests.support.console import chromium, text_has  # noqa: F401  # a fixture
from tests.support.eviction import MAILBOX_BYTES, PIECE, old_task, work
from tests.support.server import ServerProcess

# ruff: noqa: F811  # the tests use the fixture

# so that --cluster selects them
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("make_server")]


@pytest.fixture(scope="module")
def small(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ServerProcess]:
    folder = tmp_path_factory.mktemp("small")
    server = _server(
        request.config, folder, max_mailbox_bytes=MAILBOX_BYTES, http_port=0, monitor_port=0
    ).start()
    yield server
    _finish(server)


@pytest.fixture(scope="module")
def ids(small: ServerProcess) -> dict[str, str]:
    async def make() -> dict[str, str]:
        async with mq9.connect(small.url) as client:
            return {state: (await old_task(client, state)).id for state in ("trimmed", "evicted")}

    made = asyncio.run(make())
    small.restart()  # live output also stays in memory for a minute
    return made


@pytest.mark.parametrize("verb", ["show", "watch", "stream"])
def test_commands(small: ServerProcess, ids: dict[str, str], verb: str) -> None:
    trimmed, evicted = (
        Cli(small.url).ok("task", verb, ids["trimmed"]),
        Cli(small.url)("task", verb, ids["evicted"]),
    )
    assert ("old" in trimmed.out, trimmed.err.count("has evicted")) == (True, 1)
    assert (evicted.code != 0, "has evicted" in evicted.err) == (True, True)


def test_http(small: ServerProcess, ids: dict[str, str]) -> None:
    http = Http(getattr(small, "any", small).values["http_port"])  # of a cluster: any broker
    trimmed, evicted = (each.replace("/", "/tasks/") for each in ids.values())
    with mq9.connect_sync(small.url) as client:
        page = f"/v1/pages/{client.task(ids['trimmed']).token()}"
    for path in (trimmed, page):
        with http.follow(path) as events:
            *_, last = events
        assert (last.kind, last.data["result"], last.data["trimmed"]) == ("end", "old", True)
        assert http.get(path)["trimmed"]
    reply = http.get(evicted)
    assert (reply.status, reply["code"]) == (404, "TASK_EVICTED")


@pytest.mark.anyio
async def test_a2a(small: ServerProcess, ids: dict[str, str]) -> None:
    address, name = ids["evicted"].split("/")
    async with mq9.connect(small.url) as client:
        with pytest.raises(TaskNotFoundError, match="has evicted"):
            await RemoteAgent(client, address, is_plain=True).get(name, None)


def test_http_delivers_by_key_and_a_look_does_not(small: ServerProcess) -> None:
    http = Http(getattr(small, "any", small).values["http_port"])

    async def run() -> None:
        async with mq9.connect(small.url) as client:
            box = await client.mailbox_create("looked")
            async with client.work(box, lambda _: PIECE):
                for number in range(2 * MAILBOX_BYTES // len(PIECE)):
                    task = await client.submit(box, "go", msg_id=f"order-{number}")
                    while not (await task.status()).has_ended:
                        pass
                    if number:
                        assert http.get(f"looked/tasks/order-{number}")["result"] == PIECE
                        continue
                    first = task
                    await first.tree()
                    Cli(small.url).ok("task", "show", first.id)
                    assert http.get(f"{first.id.replace('/', '/tasks/')}/steps").status == 200
            assert await first.result() == PIECE
            await client.mailbox_remove(box)

    asyncio.run(run())


def test_console(small: ServerProcess, ids: dict[str, str], chromium: Browser) -> None:
    for state, texts in (
        ("trimmed", ("has evicted the steps", "old")),
        ("evicted", ("has evicted its",)),
    ):
        chromium.open("about:blank")
        chromium.open(f"{small.monitor_url}/console/#/task/{ids[state]}")
        for text in texts:
            chromium.wait_for(text_has(text))


def metrics_of(url: str) -> str:
    with urlopen(f"{url}/metrics") as page:  # noqa: S310  # the server of the test
        return str(page.read().decode())


@pytest.mark.usefixtures("ids")
def test_operator_finds_and_empties_a_full_mailbox(small: ServerProcess, chromium: Browser) -> None:
    async def fill() -> None:
        async with mq9.connect(small.url) as client, client.work("kept", work):
            for _ in range(int(0.92 * MAILBOX_BYTES / len(PIECE))):
                await (await client.submit("kept", "go")).result()

    cli = Cli(small.url)
    # these tasks can give way
    assert cli.ok("mailbox", "info", "evicted", "--json").json["bytes"] > 0.75 * MAILBOX_BYTES
    cli.ok("mailbox", "create", "kept", "--public", "--task-keep", "2d")
    assert "172800 s" in cli.ok("mailbox", "info", "kept").out
    asyncio.run(fill())
    # The reports of the brokers are some seconds old, and can be from the time of the filling.
    while True:
        check = cli("check", "server", "--monitor", small.monitor_url)
        if "kept is 9" in check.out:
            break
    assert (check.code, check.out.count("% full"), "mailbox kept is 9" in check.out) == (1, 1, True)
    metrics = "".join(map(metrics_of, small.monitor_urls))
    assert (
        metrics.count("mq9_mailboxes_almost_full 1.0"),
        "mq9_quotas_almost_full 0.0" in metrics,
    ) == (1, True)
    chromium.open("about:blank")
    chromium.open(f"{small.monitor_url}/console/")
    chromium.wait_for(text_has("kept is 9"))
    assert "idle_task_groups, tasks" in cli.ok("mailbox", "purge", "kept").err
    assert cli.ok("mailbox", "purge", "kept", "--what", "tasks").out == "removed 19 tasks\n"
    changed = cli.ok(
        "mailbox", "update", "kept", "--task-keep", "0", "--retention", "until_acked", "--json"
    ).json
    assert (changed["task_keep"], changed["retention"]) == (0, "until_acked")


@pytest.mark.anyio
async def test_batch_names_its_evicted_tasks(small: ServerProcess) -> None:
    count = 2 * MAILBOX_BYTES // len(PIECE)
    async with mq9.connect(small.url) as client:
        box = await client.mailbox_create()
        group = await client.submit_many(box, ["go"] * count)
        async with client.work(box, lambda _: PIECE):
            async for task in group.as_completed():
                with suppress(mq9.NotFound):
                    await task.result()
        await client.send(box, PIECE)  # the mailbox has made space by now
        with pytest.raises(mq9.NotFound, match="has evicted"):
            await group.results()
    states = [
        each["state"]
        for each in Cli(small.url).ok("task", "group", "wait", group.id, "--json").json_lines
    ]
    assert (len(states), set(states)) == (count, {"evicted", "completed"})

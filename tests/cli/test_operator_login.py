"""Whoever has started a broker sees its work without a further step, and nobody else does."""

import asyncio
import json
import os
import re
import select
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest

import mq9
from mq9.access import operator_key
from tests.cli.conftest import COMMAND, Cli
from tests.support.browser import Browser
from tests.support.console import chromium, click, text_has
from tests.support.ports import free_ports
from tests.support.server import AGENT_KEY, ServerProcess

__all__ = ["chromium"]  # a fixture
pytestmark = pytest.mark.slow

TIMEOUT_S = 120
LINK = re.compile(r"(http://\S+#key=\S+)\s")


def owner(url: str, home: Path) -> Cli:
    cli = Cli(url)
    cli.env |= {"XDG_CONFIG_HOME": str(home), "MQ9_TIMEOUT": "60"}
    return cli


@contextmanager
def own_server(home: Path, **settings: object) -> Iterator[ServerProcess]:
    environment = {"XDG_CONFIG_HOME": str(home)}
    server = ServerProcess(home, command=None, environment=environment, **settings).start()
    try:
        yield server
    finally:
        server.stop()


@contextmanager
def in_terminal(home: Path, *words: str) -> Iterator[tuple[str, str]]:
    """Start a server in a terminal. Yield its URL, and the link that it prints."""
    port, monitor_port = free_ports(2)
    url = f"nats://127.0.0.1:{port}"
    variables = {"MQ9_MONITOR_PORT": str(monitor_port), "MQ9_EMBEDDING": "none"}
    environment = owner(url, home).env | variables | {"MQ9_DISK_RESERVE": "0"}
    command = [*COMMAND, *words, "--port", str(port), "--data-dir", str(home / "data")]
    ours, theirs = os.openpty()
    with (
        (home / "server.log").open("wb") as log,
        subprocess.Popen(command, stdout=theirs, stderr=log, env=environment) as process,
    ):
        os.close(theirs)
        try:
            printed = ""
            while not (found := LINK.search(printed)):
                assert select.select([ours], [], [], TIMEOUT_S)[0], printed
                printed += os.read(ours, 4096).decode()
            yield url, found[1]
        finally:
            process.terminate()
            process.wait(TIMEOUT_S)
            os.close(ours)
    assert not any(operator_key.PREFIX in each.read_text() for each in home.rglob("*.log"))


@pytest.mark.anyio
async def test_printed_link_leads_to_an_approved_task(chromium: Browser, tmp_path: Path) -> None:
    is_output_seen = asyncio.Event()

    async def refund(order: dict[str, int], task: mq9.RunningTask) -> str:
        task.emit("<b>checking</b>")
        await is_output_seen.wait()
        is_approved = await task.ask(f"Refund {order['euros']} euros?", type=bool)
        return "The money is back." if is_approved else "Refused."

    async def browse(*steps: str) -> None:
        for step in steps:
            await asyncio.to_thread(chromium.wait_for, step)

    card = {"skills": [{"name": "Refund", "examples": ['{"euros": 12}']}]}
    with in_terminal(tmp_path, "server") as (url, link):
        async with (
            mq9.connect(url, timeout_s=60) as client,
            client.agent("Refund Agent", "Refunds orders", card=card) as me,
            me.work(refund),
        ):
            chromium.open(link)
            await browse("document.querySelector('main h1')", click("Agents", "header"))
            await browse(click("Try it"), click('{"euros": 12}'), click("Submit the task"))
            await browse(text_has("<b>checking</b>"))
            is_output_seen.set()
            await browse(text_has("Refund 12 euros?"), click("Yes"), text_has("The money is back."))
        await browse(click("Refund Agent"), text_has("agent is stopped"), text_has("completed"))
        chromium.open("about:blank")


@pytest.mark.parametrize("command", ["server --workers 2", "cluster up --nodes 1 --meta 1"])
def test_several_processes_admit_their_operator(tmp_path: Path, command: str) -> None:
    with in_terminal(tmp_path, *command.split()) as (url, link):
        cli = owner(url, tmp_path)
        task = cli.ok("task", "submit", cli.ok("mailbox", "create").out.strip(), "job").out.strip()
        for _ in range(8):  # Any worker can reply, and each has its own key and monitoring port.
            assert task in cli.ok("task", "ls").out
            with chdir(tmp_path):  # The command would prefer the data of `make run`.
                assert cli.ok("console").out.startswith(link.partition("=")[0])


def test_commands_find_the_key_and_keep_their_identity(tmp_path: Path) -> None:
    with own_server(tmp_path) as server, mq9.connect_sync(server.url) as client:
        cli, stranger = owner(server.url, tmp_path), Cli(server.url)
        task = client.submit(client.mailbox_create("jobs"), "job", msg_id="order-7")
        assert cli.ok("task", "submit", "jobs", "job", "--msg-id", "order-7").lines == [task.id]
        assert task.id in cli.ok("task", "ls").out
        assert stranger("task", "ls").code == 4
        stranger.env["MQ9_DATA_DIR"] = str(server.data_dir)
        stranger.ok("task", "ls")


async def failed_work(url: str, token: str | None) -> list[tuple[str, ...]]:
    """Let an agent fail with a secret, and return the arguments of `mq9 task` that follow this."""

    async def forecast(city: str) -> str:
        raise ConnectionError(f"https://weather.example/{city}?key=secret")

    async with (
        asyncio.timeout(TIMEOUT_S),
        mq9.connect(url, token=token) as client,
        client.agent("weather") as me,
        me.work(forecast),
    ):
        group = await client.submit_many("weather", ["Oslo"], max_deliver=1)
        task = await client.submit("weather", "Oslo", max_deliver=1, msg_id="order-7")
        for each in [task, *[member async for member in group.as_completed()]]:
            with pytest.raises(mq9.TaskFailed):
                await each.result()
    by_id = [(verb, task.id) for verb in ("show", "watch", "stream")]
    return [*by_id, ("show", "weather/order-7"), ("group", "wait", group.id)]


@pytest.mark.parametrize("token", [None, "t" * 32], ids=["open", "protected"])
def test_agent_key_says_who_follows_a_task(tmp_path: Path, token: str | None) -> None:
    with own_server(tmp_path, **({"token": token} if token else {})) as server:
        operator_key.read_or_create(server.data_dir)
        commands = asyncio.run(failed_work(server.url, token))
        cli = owner(server.url, tmp_path)
        # A broker that requires a login knows the command only as the operator.
        for key, is_reader in ((AGENT_KEY, True), ("", True), ("c" * 32, bool(token))):
            cli.env["MQ9_AGENT_KEY"] = key
            done = [cli("task", *words) for words in commands]
            texts = [each.out + each.err for each in done]
            shown = [("ConnectionError" in each, "key=secret" in each) for each in texts]
            assert shown == [(True, is_reader)] * len(commands), (key, texts)
        assert "key=secret" in cli.ok("task", "ls", "--all").out
        del cli.env["MQ9_AGENT_KEY"]
        assert ("key=secret" in cli.ok("task", *commands[0], "--agent").out) == bool(token)


def test_protected_broker_needs_an_existing_key(tmp_path: Path) -> None:
    with own_server(tmp_path, token="t" * 32) as server:
        cli = owner(server.url, tmp_path)
        assert "the client has sent none" in cli("task", "ls").err
        cli.ok("console", "--key")
        cli.ok("mailbox", "create")
        assert cli("work", "string:capwords", "--until-empty").code == 4
        cli.env["MQ9_TOKEN"] = "wrong"
        assert cli("task", "ls").code == 4


def test_program_that_passes_on_the_greeting_gains_nothing(tmp_path: Path) -> None:
    with (
        own_server(tmp_path, token="t" * 32) as server,
        socket.create_server(("127.0.0.1", 0)) as relay,
        ThreadPoolExecutor() as threads,
    ):
        key = operator_key.read_or_create(server.data_dir)
        relay.settimeout(TIMEOUT_S)
        cli = owner(f"nats://127.0.0.1:{relay.getsockname()[1]}", tmp_path)
        command = threads.submit(cli, "task", "ls", MQ9_TIMEOUT="60")
        with (
            relay.accept()[0] as client,
            socket.create_connection((server.host, server.port), TIMEOUT_S) as broker,
            client.makefile("rb") as requests,
            broker.makefile("rb") as replies,
        ):
            client.sendall(replies.readline())
            connect = requests.readline()
            broker.sendall(connect + b"PING\r\n")
            client.sendall(reply := replies.readline())
        assert command.result().code == 4
    token = json.loads(connect.removeprefix(b"CONNECT"))["auth_token"]
    assert token.startswith(operator_key.PROOF_PREFIX)
    assert key.removeprefix(operator_key.PREFIX) not in connect.decode()
    assert reply.startswith(b"-ERR 'Auth")


def test_link_has_no_key_if_another_program_has_the_port(tmp_path: Path) -> None:
    with own_server(tmp_path, monitor_port=0) as server:
        address = (server.host, server.ready.monitor_port)
    assert not (server.data_dir / operator_key.FILE).exists(), "its output was no terminal"
    with socket.create_server(address):
        assert "#key" not in Cli(None).ok("console", "--data-dir", str(server.data_dir)).out


def test_script_deletes_nothing_private(tmp_path: Path) -> None:
    with own_server(tmp_path) as server, mq9.connect_sync(server.url) as client:
        cli, box = owner(server.url, tmp_path), client.mailbox_create("jobs", private=True)
        client.submit(box, "job").cancel()
        assert cli("mailbox", "remove", "jobs").code
        assert cli("task", "rm", "--state", "canceled", "--yes").code == 4
        ours, theirs = os.openpty()
        with os.fdopen(ours, "wb", buffering=0) as keyboard, os.fdopen(theirs, "rb") as terminal:
            keyboard.write(b"y\n")
            command = [*COMMAND, "mailbox", "rm", "jobs"]
            subprocess.run(
                command, stdin=terminal, stdout=terminal, env=cli.env, timeout=TIMEOUT_S, check=True
            )


def test_key_is_printed_only_for_its_own_server(tmp_path: Path, server: ServerProcess) -> None:
    (home := tmp_path / "home").mkdir()
    with own_server(home, monitor_port=0, ws_port=0) as own, chdir(home):
        (home / "mq9-data").symlink_to(own.data_dir)
        key = operator_key.read_or_create(own.data_dir)
        for url in (own.url, f"ws://localhost:{own.values['ws_port']}"):
            assert owner(url, home).ok("console", "--key").lines == [key]
        for url in (server.url, f"{own.url},{server.url}"):
            refused = owner(url, home)("console", "--key")
            assert (refused.out, "--data-dir" in refused.err) == ("", True)
        assert Cli(server.url).ok("console", "--key", "--data-dir", "mq9-data").lines == [key]

        other_name = f"http://localhost:{own.ready.monitor_port}"
        assert "#key=" in Cli(None).ok("console", "--monitor", other_name).out
        other_server = f"http://127.0.0.1:{server.port}"
        assert Cli(None)("console", MQ9_MONITOR=other_server).lines == [f"{other_server}/console/"]
        assert key not in Cli(None)("console", "--json", MQ9_MONITOR=other_server).out


def test_link_for_a_script_is_permanent(tmp_path: Path) -> None:
    with own_server(tmp_path, monitor_port=0) as server:
        words = ("console", "--data-dir", str(server.data_dir))
        link = f"{server.monitor_url}/console/#key={operator_key.read_or_create(server.data_dir)}"
        assert json.loads(Cli(None).ok(*words, "--json").out) == {"url": link}
        assert Cli(None)(*words, MQ9_PERMANENT_LINK="1").lines == [link]


def test_link_logs_in_once(chromium: Browser, tmp_path: Path) -> None:
    is_operator = "document.querySelector('#user').innerText === 'Log out operator'"
    with own_server(tmp_path, monitor_port=0, token="t" * 32) as server:
        link = Cli(None).ok("console", "--data-dir", str(server.data_dir)).out.strip()
        key = operator_key.read_or_create(server.data_dir)
        assert key not in link
        for url, expected in (
            (link, is_operator),
            (link, "document.querySelector('#notice').textContent.includes('used already')"),
            (f"{server.monitor_url}/console/#key={key}", is_operator),
        ):
            # Clearing the storage instead would make the open page reload at some later moment.
            with chromium.new_profile() as tab:
                tab.open(url)
                tab.wait_for(expected)

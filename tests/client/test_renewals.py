"""Token functions and listeners as only Python has them. sdk/conformance has the shared rules."""

import asyncio
import logging

import pytest

import mq9
from sdk.conformance.renewals import GRANTS, USER
from tests.cli.conftest import Cli
from tests.support.issuer import Issuer
from tests.support.real_time import block_for

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

TOKEN = "the token of the server"


@pytest.fixture
def url(start_server):
    return start_server(embedding="none", token=TOKEN).url


async def test_renewals_are_quiet_and_use_the_loop(start_server, tmp_path, caplog):
    issuer = Issuer(tmp_path)
    (tmp_path / "access").write_text(GRANTS)
    server = start_server(embedding="none", access_file=str(tmp_path / "access"), **issuer.settings)
    loops, renewed = [], asyncio.Event()

    async def token():
        loops.append(asyncio.get_running_loop())
        if len(loops) == 6:  # each of the two connections has been renewed twice
            renewed.set()
        return issuer.token(USER, 1)

    async def work(_):
        await renewed.wait()

    async with mq9.connect(server.url, token=token, timeout_s=30) as client:
        box = await client.mailbox_create("box")
        async with client.work(box, work):
            task = await client.submit(box, "x")
            await task.result()
        assert (await task.status()).attempt == 1
    assert set(loops) == {asyncio.get_running_loop()}
    assert not [each.message for each in caplog.records if each.levelno >= logging.WARNING]


async def test_token_function_slower_than_the_login(url):
    """The broker closes the first socket after two seconds."""
    calls = []

    def token():
        calls.append(block_for(2.6))
        return TOKEN

    async with mq9.connect(url, token=token, connect_timeout_s=30) as client:
        assert client.health.is_connected
    assert len(calls) == 1


async def test_token_function_that_hangs_is_named(url):
    with pytest.raises(mq9.UnavailableError, match="the token function has not returned"):
        await mq9.connect(url, token=asyncio.Event().wait, connect_timeout_s=1)


async def test_failing_listener_gets_all_events(url, caplog):
    states = []

    async def on_connection(health):
        states.append(health.state)
        raise ValueError("a bug")

    async with mq9.connect(url, token=TOKEN, on_connection=on_connection) as client:
        assert client.health.server == url
    assert states == ["connected", "closed"]
    assert caplog.text.count("`on_connection` has failed") == 2


def test_sync_client_and_command_line(url, tmp_path):
    with mq9.connect_sync(url, token=lambda: TOKEN) as client:
        client.mailbox_create("box")
        assert client.health.is_connected
    assert client.health.state == "closed"
    (path := tmp_path / "token").write_text(f"{TOKEN}\n")
    send = ("send", "box", "x")
    assert Cli(url)(*send, "--token-file", str(path), MQ9_TOKEN="wrong").code == 0
    assert Cli(url)(*send, MQ9_TOKEN_FILE=str(path)).code == 0
    assert Cli(url)(*send, MQ9_TOKEN_FILE="missing", MQ9_TOKEN=TOKEN).code == 0

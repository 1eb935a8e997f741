"""Tokens, passwords and certificates change while a client runs."""

import asyncio

import pytest

import mq9
from sdk.conformance.driver import DriverError
from sdk.conformance.relays import running_relay
from sdk.conformance.renewals import GRANTS, USER, renewed_token, replace_file
from tests.client.proxy import Proxy
from tests.meta.cluster import until
from tests.support.certificates import Authority, SecretVolume
from tests.support.issuer import Issuer

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]


@pytest.fixture
def issuer(tmp_path):
    return Issuer(tmp_path)


@pytest.fixture
def oauth_server(start_server, issuer, tmp_path):
    (tmp_path / "access").write_text(GRANTS)
    return start_server(embedding="none", access_file=str(tmp_path / "access"), **issuer.settings)


async def until_error(client, text):
    async def has_error():
        return text in ((await client.health()).last_error or "")

    await until(f"a last error with {text!r}", has_error)


async def test_steps_outlive_their_tokens(oauth_server, sdk, issuer, tmp_path):
    """C16: tokens expire during a step and during a stream of tasks. Nothing runs twice."""
    path, url = tmp_path / "token", oauth_server.url
    async with (
        renewed_token(issuer, path, 2),
        running_relay(sdk.language, "relay", url, MQ9_TOKEN_FILE=path) as relay,
        mq9.connect(url, token=issuer.token(USER), timeout_s=30) as caller,
    ):
        tasks = {"long": await caller.submit("relay", {"id": "long", "step_ms": 2500})}
        assert await tasks["long"].result() == ["relay"]
        wanted = len(relay.find("connection", state="connected")) + 1
        while len(relay.find("connection", state="connected")) < wanted:
            name = str(len(tasks))
            tasks[name] = await caller.submit("relay", {"id": name})
            assert await tasks[name].result() == ["relay"]
        # The broker takes back a delivery that is on its way at the expiry. That uses no attempt.
        outcomes = {each.outcome for task in tasks.values() for each in await task.attempts()}
        assert outcomes <= {"completed", "returned"}
    assert all(relay.steps(name) == ["prepare", "finish"] for name in tasks)
    assert relay.find("connection", state="reconnecting")


async def test_long_poll_outlives_its_token(oauth_server, sdk, issuer, tmp_path):
    """C16: a repeated FETCH waits only for the rest of its time, so it meets its deadline."""
    async with renewed_token(issuer, tmp_path / "token", 2):
        client = await sdk.connect(oauth_server.url, token_file=str(tmp_path / "token"))
        await client.mailbox_create("box")
        assert await client.fetch("box", max_wait_s=3, timeout_s=3) == []
        assert (await client.health()).reconnects
        await client.close()


@pytest.mark.parametrize("option", ["token_file", "token_function"])
async def test_token_is_read_for_each_login(oauth_server, sdk, issuer, tmp_path, option):
    """C15, C17: neither a missing token nor a rejected one ends the reconnects."""
    path = tmp_path / "token"
    replace_file(path, f"\ufeff {issuer.token(USER)}\r\n")
    async with Proxy(oauth_server.port) as proxy:
        client = await sdk.connect(proxy.url, **{option: str(path)})
        await client.mailbox_create("box")
        path.unlink()
        proxy.cut()
        await until_error(client, str(path) if option == "token_file" else "function")
        replace_file(path, "a-wrong-secret")
        await until_error(client, "uthorization")
        assert "a-wrong-secret" not in (await client.health()).last_error
        replace_file(path, issuer.token(USER))
        assert (await client.send("box", "x", timeout_s=15)).msg_id == 1
        await client.close()


async def test_password_file(start_server, sdk, tmp_path):
    """C15: a password loses only its line end, and is read again."""
    server = start_server(embedding="none", user="anna", password="first one")
    path = tmp_path / "password"
    replace_file(path, "first one\r\n")
    async with Proxy(server.port) as proxy:
        client = await sdk.connect(proxy.url, user="anna", password_file=str(path))
        await client.mailbox_create("box")
        path.unlink()
        proxy.cut()
        await until_error(client, str(path))
        replace_file(path, "first one\n")
        await client.send("box", "x", timeout_s=15)
        await client.close()


async def test_unreadable_credentials_fail_connect(oauth_server, sdk, tmp_path):
    """C15: the error names the source. Two sources for one credential are an error too."""
    empty, missing = tmp_path / "empty", tmp_path / "missing"
    empty.write_text("\n")
    for options, source in (
        ({"token_file": str(missing)}, str(missing)),
        ({"token_file": str(empty)}, str(empty)),
        ({"token_function": str(missing)}, "function"),
        ({"user": "anna", "password_file": str(missing)}, str(missing)),
    ):
        with pytest.raises(DriverError) as caught:
            await sdk.connect(oauth_server.url, **options)
        assert source in caught.value.text
    for options in (
        {"token": "a", "token_file": str(empty)},
        {"user": "anna", "password": "a", "password_file": str(empty)},
    ):
        with pytest.raises(DriverError) as caught:
            await sdk.connect(oauth_server.url, **options)
        assert caught.value.code == "INVALID_REQUEST"


async def test_certificates_are_read_for_each_dial(start_server, sdk, tmp_path):
    """C15: after a change of the authority, only the new files of the client can connect."""
    old, new = Authority(tmp_path / "old", "old"), Authority(tmp_path / "new", "new")
    secret = SecretVolume(tmp_path / "secret", old.issue("client"))
    server = start_server(embedding="none", tls_verify=True, **old.issue("broker").settings())
    client = await sdk.connect(
        f"tls://localhost:{server.port}", connect_timeout_s=15, **secret.settings()
    )
    await client.mailbox_create("box")
    await asyncio.to_thread(server.restart, **new.issue("broker").settings())
    secret.renew(new.issue("client", algorithm="rsa"))
    assert (await client.send("box", "x", timeout_s=15)).msg_id == 1
    await client.close()

"""A broker that stops replies to all requests that it has read, and ends each connection where its client loses none."""

import asyncio
import json
import logging
from pathlib import Path
from typing import Any

import nats
import pytest

from broker_node.clients.graceful_close import (
    IDLE_S,
    PATIENCE,
    QUIET_S,
    READ_S,
    REPLY_S,
    WAIT_S,
    GracefulClose,
)
from broker_node.clients.lame_duck import is_set
from mq9.common.config import limits, settings
from mq9.testing.clock import ManualClock
from tests.broker.conftest import Host
from tests.broker.hosted import HOST, LAME_DUCK_DEFAULTS
from tests.support.certificates import Authority, client_context

LATER = 1.01  # times a period: just after its end


def begun() -> tuple[ManualClock, GracefulClose]:
    clock = ManualClock()
    graceful_close = GracefulClose(clock.monotonic_s)
    graceful_close.begin()
    return clock, graceful_close


def test_an_idle_client_gets_time_for_a_request() -> None:
    clock, graceful_close = begun()
    clock.advance(QUIET_S * LATER)
    assert not graceful_close.is_due()
    clock.advance(IDLE_S)
    assert graceful_close.is_due()


def test_the_end_follows_the_last_reply() -> None:
    clock, graceful_close = begun()
    graceful_close.on_request(b"first")
    graceful_close.on_request(b"slow")
    graceful_close.on_reply(b"first")
    clock.advance(REPLY_S / 2)
    assert (graceful_close.is_due(), graceful_close.has_read_enough) == (False, False)
    graceful_close.on_reply(b"slow")
    assert graceful_close.is_due()


@pytest.mark.parametrize(("may_wait", "wait_s"), [(True, WAIT_S), (False, REPLY_S)])
def test_a_reply_that_never_comes_has_a_limit(may_wait: bool, wait_s: float) -> None:
    clock, graceful_close = begun()
    clock.advance(IDLE_S)
    graceful_close.on_request(b"never", may_wait=may_wait)
    clock.advance(wait_s / LATER)
    assert not graceful_close.is_due()
    clock.advance(wait_s / 10)
    assert graceful_close.is_due()


def test_a_client_that_is_never_quiet_is_read_no_more() -> None:
    clock, graceful_close = begun()
    for _ in range(int(READ_S / QUIET_S) * 2 + 1):
        assert not graceful_close.is_due() or graceful_close.has_read_enough
        clock.advance(QUIET_S / 2)
        graceful_close.on_input()
    graceful_close.on_request(b"last")
    assert (graceful_close.has_read_enough, graceful_close.is_due()) == (True, False)
    graceful_close.on_reply(b"last")
    assert graceful_close.is_due()


@pytest.mark.parametrize(("has_continued", "wait_s"), [(True, IDLE_S), (False, PATIENCE * IDLE_S)])
def test_a_client_gets_time_to_read_its_last_replies(has_continued: bool, wait_s: float) -> None:
    clock, graceful_close = begun()
    graceful_close.release()
    clock.advance(wait_s / LATER)
    if has_continued:
        graceful_close.on_input()
    assert not graceful_close.is_due()
    clock.advance(wait_s / 10)
    assert graceful_close.is_due()


def test_a_period_is_set_also_if_it_equals_the_default() -> None:
    given = settings.resolve({}, {"MQ9_LAME_DUCK_GRACE_S": str(limits.LAME_DUCK_GRACE_S)}, "")
    assert (is_set(given, "lame_duck_grace_s"), is_set(given, "lame_duck_close_s")) == (True, False)


def test_a_single_broker_does_not_wait_for_its_clients(
    host: Host, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "mq9.server")
    hosted = host(**LAME_DUCK_DEFAULTS)
    client = hosted.raw()
    client.flush()
    hosted.begin_drain()
    assert [frame.verb for frame in client.expect_closed()] == [b"INFO"]
    hosted.wait_stopped()
    assert "closing 1 clients at once" in caplog.text


def test_requests_that_wait_for_messages_get_a_reply(host: Host) -> None:
    hosted = host(**LAME_DUCK_DEFAULTS)
    client = hosted.raw()
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "empty"})
    client.sub(b"reply")
    client.pub(
        b"$mq9.AI.MSG.FETCH.empty",
        b'{"group_name":"g","config":{"max_wait_ms":60000}}',
        reply=b"reply",
    )
    client.flush()
    hosted.begin_drain()
    [reply] = [
        json.loads(frame.payload) for frame in client.expect_closed() if frame.verb == b"MSG"
    ]
    assert reply["error"] == "unavailable: the broker is stopping"


@pytest.mark.anyio
# nats-py passes it to aiohttp
@pytest.mark.filterwarnings("ignore:parameter 'timeout':DeprecationWarning")
@pytest.mark.parametrize("scheme", ["nats", "tls", "ws"])
@pytest.mark.parametrize("loops", [1, 8])
async def test_busy_nats_py_loses_no_request(
    host: Host, tmp_path: Path, scheme: str, loops: int
) -> None:
    """Each loop continues until it has got a reply from the second broker."""
    values: dict[str, Any] = {**LAME_DUCK_DEFAULTS, "embedding": "none", "ws_port": 0}
    options: dict[str, Any] = {}
    if scheme == "tls":
        authority = Authority(tmp_path / "authority")
        pair = authority.issue("server")
        values |= {"tls_cert": str(pair.cert), "tls_key": str(pair.key)}
        options = {"tls": client_context(authority), "tls_hostname": "localhost"}
    first, second = host(**values), host(**values)
    urls = [
        f"{scheme}://{HOST}:{each.server.ws_port if scheme == 'ws' else each.port}"
        for each in (first, second)
    ]
    client = await nats.connect(urls, dont_randomize=True, **options)
    is_busy = asyncio.Event()

    async def request_until_moved() -> None:
        while not client.stats["reconnects"]:
            await client.request("$mq9.AI.MAILBOX.CREATE", b"{}", timeout=20)
            is_busy.set()

    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(loops):
                tasks.create_task(request_until_moved())
            await is_busy.wait()
            await asyncio.to_thread(first.begin_drain)
    finally:
        await client.close()

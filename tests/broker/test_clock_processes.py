"""Real brokers on a machine whose clock is wrong, and is corrected while they run, or while they are stopped."""

import time
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import MakeServer
from tests.meta.cluster import until
from tests.support.issuer import Issuer
from tests.support.machine import Machine
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

HOUR_S = 3600
DAY_S = 24 * HOUR_S


def query(server: ServerProcess, mailbox: str) -> list[dict[str, Any]]:
    """The messages of a mailbox; an error if it has expired."""
    messages: list[dict[str, Any]] = server.raw().call(f"$mq9.AI.MSG.QUERY.{mailbox}".encode(), {})[
        "messages"
    ]
    return messages


@pytest.mark.parametrize("wrong_s", [-2 * DAY_S, pytest.param(2 * DAY_S, marks=pytest.mark.slow)])
@pytest.mark.slow
async def test_time_to_live_survives_corrections(
    start_server: MakeServer, tmp_path: Path, wrong_s: int
) -> None:
    """The clock is corrected while the broker runs, and is wrong again while it is stopped."""
    machine = Machine(tmp_path / "machine", clock_s=wrong_s)
    server = start_server(environment=machine.environment)
    client = server.raw()
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "before", "ttl": HOUR_S})
    client.call(b"$mq9.AI.MSG.SEND.before", b"x", headers={"mq9-ttl": str(HOUR_S)})
    machine.set(clock_s=0)

    async def is_noticed() -> bool:
        return f"has changed by {-wrong_s:+}" in server.log

    await until("a warning about the clock", is_noticed)
    created = client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "after", "ttl": HOUR_S})
    client.call(b"$mq9.AI.MSG.SEND.after", b"x", headers={"mq9-ttl": str(HOUR_S)})
    assert created["expires_at"] == pytest.approx(time.time() + HOUR_S, abs=60)
    for clock_s in (0, -wrong_s):
        server.kill()
        machine.set(clock_s=clock_s)
        server.start()
        for mailbox in ("before", "after"):
            [message] = query(server, mailbox)
            assert message["expires_at"] == pytest.approx(time.time() + clock_s + HOUR_S, abs=60)
    later = server.raw().call(b"$mq9.AI.MSG.SEND.after", b"later", headers={"mq9-delay": "0.1"})
    assert not later["error"]
    fetch = {
        "group_name": "g",
        "deliver": "from_id",
        "from_id": 2,
        "config": {"max_wait_ms": 20_000},
    }
    assert server.raw().call(b"$mq9.AI.MSG.FETCH.after", fetch)["messages"][0]["msg_id"] == 2


@pytest.mark.slow
def test_access_tokens_are_compared_with_the_corrected_clock(
    start_server: MakeServer, tmp_path: Path
) -> None:
    issuer, machine = Issuer(tmp_path), Machine(tmp_path / "machine", clock_s=-DAY_S)
    (tmp_path / "access").write_text("alice may manage box\n")
    server = start_server(
        environment=machine.environment, access_file=str(tmp_path / "access"), **issuer.settings
    )
    old, new = (issuer.token("alice", valid_s) for valid_s in (-DAY_S + HOUR_S, HOUR_S))
    connected = server.raw(auth_token=old)
    machine.set(clock_s=0)
    connected.expect_closed()  # its token has expired a day ago
    server.raw(auth_token=new)
    with server.dial() as client:
        client.send_connect(auth_token=old)
        client.expect(b"-ERR")

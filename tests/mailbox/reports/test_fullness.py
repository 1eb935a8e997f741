"""A mailbox or a quota is reported before it refuses work, and only if the broker cannot make space."""

from collections.abc import Iterator

import msgspec
import pytest

from broker_node.mailbox.reports.fullness import ROUND_S
from broker_node.mailbox.reports.lag_reporter import Backlog, total_backlog
from tests.access.tenant_clients import call
from tests.mailbox.mailbox_with_users import good
from tests.support.later import BrokersWithUsers, open_scene
from tests.support.nats_in_process import NatsClient
from tests.support.tenants import enter, tenant_lines

LIMIT_BYTES = 1_000_000
LIMIT_MESSAGES = 40
PIECE = b"x" * (LIMIT_BYTES // 20)
PIECES = 18  # 90 %


@pytest.fixture(params=["server", "a"])
def scene(request: pytest.FixtureRequest) -> Iterator[BrokersWithUsers]:
    with open_scene(
        request.param, max_mailbox_bytes=LIMIT_BYTES, max_mailbox_messages=LIMIT_MESSAGES
    ) as scene:
        scene.grant(*tenant_lines("acme"))
        yield scene


def report(scene: BrokersWithUsers) -> Backlog:
    """As a broker gets it from all others."""
    for _ in range(3):
        scene.host.loop.advance(ROUND_S)
        for host in scene.brokers:
            host.broker.lag_reporter.step(())
    sent = [msgspec.msgpack.encode(host.broker.report()) for host in scene.brokers]
    return total_backlog([msgspec.msgpack.decode(each, type=Backlog) for each in sent])


def send(client: NatsClient, box: str, count: int, payload: bytes = PIECE) -> None:
    good(call(client, "MAILBOX.CREATE", name=box, exist_ok=True))
    for _ in range(count):
        good(client.request(f"$mq9.AI.MSG.SEND.{box}", payload))


def process(client: NatsClient, box: str, count: int) -> None:
    for _ in range(count):
        (message,) = call(
            client, f"MSG.FETCH.{box}", group_name="g", deliver="earliest", config={"num_msgs": 1}
        )["messages"]
        good(call(client, f"MSG.ACK.{box}", group_name="g", msg_id=message["msg_id"]))


def test_backlog_counts_until_it_is_processed(scene: BrokersWithUsers) -> None:
    acme = enter(scene, "acme")
    send(acme, "jobs", PIECES - 2)
    assert report(scene).almost_full == {}
    send(acme, "jobs", 2)
    assert list(report(scene).almost_full.values()) == [90]
    process(acme, "jobs", 1)
    assert list(report(scene).almost_full.values()) == [85], (
        "a slow consumer does not hide its backlog"
    )
    process(acme, "jobs", PIECES - 1)
    assert report(scene).almost_full == {}


def test_limit_of_messages(scene: BrokersWithUsers) -> None:
    acme = enter(scene, "acme")
    send(acme, "jobs", LIMIT_MESSAGES - 1, b"x")
    assert list(report(scene).almost_full.values()) == [97]
    process(acme, "jobs", LIMIT_MESSAGES - 1)
    assert report(scene).almost_full == {}


@pytest.mark.parametrize(
    ("limited", "owner"), [("group:tenant:acme", "tenant acme"), ("acme", "user acme")]
)
def test_quota_is_the_sum_of_all_brokers(scene: BrokersWithUsers, limited: str, owner: str) -> None:
    scene.grant(*tenant_lines("acme"), f"limit {limited} bytes={LIMIT_BYTES}")
    acme, boxes = enter(scene, "acme"), [f"box{number}" for number in range(6)]
    for box in boxes:
        send(acme, box, PIECES // len(boxes))
    found = report(scene)
    assert (
        {name: need.percent for name, need in found.almost_full_quotas.items()},
        found.almost_full,
    ) == ({owner: 90}, {})
    assert all(host.broker.report().quotas[owner].needed_bytes for host in scene.brokers)
    process(acme, boxes[0], PIECES // len(boxes))
    assert report(scene).almost_full_quotas == {}

"""The ways of tests/access/ways.py, those that only a policy treats apart, and their fixture."""

import base64
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from mq9.protocol.headers import header_dict
from mq9.testing.broker import InProcessBroker
from tests.access.ways import WAYS as ACCESS_WAYS
from tests.access.ways import TargetMailbox, settings_for
from tests.cluster.in_process_cluster import InProcessCluster


def by_delay(site: TargetMailbox, payload: bytes, priority: str) -> None:
    site.eve.send("target", payload, priority=priority, delay=1)


def by_task(site: TargetMailbox, payload: bytes, priority: str) -> None:
    site.eve.send("target", payload, priority=priority, task="new")


def by_long_run(site: TargetMailbox, payload: bytes, _priority: str) -> None:
    own = site.own_box()
    site.eve.send(own, b"x")
    site.eve.send_mixed(
        [(own, b"", b"x"), (own, b"", b"x"), ("target", b"", payload), (own, b"", b"x")]
    )


def by_base64(site: TargetMailbox, payload: bytes, _priority: str) -> None:
    item = {"to": "target", "payload": base64.b64encode(payload).decode(), "encoding": "base64"}
    acknowledge(site, [item])


def acknowledge(site: TargetMailbox, sends: list[dict[str, Any]]) -> dict[str, Any]:
    box = site.own_box()
    site.eve.send(box, b"job")
    job = site.fetch(box, fence=True)
    return site.eve.command(
        f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 1, "fence": job["fence"], "sends": sends}
    )


WAYS: Final = {
    **ACCESS_WAYS,
    "delayed": by_delay,
    "task": by_task,
    "middle of a run": by_long_run,
    "base64": by_base64,
}


# the broker passes these messages on: `unless=` does not apply
LATER: Final = ("dead letter", "alternative")
NO_QUARANTINE: Final = (
    *LATER,
    "task",
    "task of a peer",
    "NATS agent protocol",
    "A2A over MQTT",
    "schedule",
)


def take(site: TargetMailbox, address: str) -> list[dict[str, Any]]:
    """The new messages of a mailbox, without the events of tasks."""
    site.brokers[0].advance(2)
    if site.streams is not None and address == "target":
        stored = [
            (header_dict(header).get("mq9-tags", ""), payload)
            for header, payload in site.published()
        ]
        return [
            {"payload": payload.decode(), "tags": tags.replace(",", " ").split()}
            for tags, payload in stored
        ]
    found = site.boss.command(
        f"MSG.FETCH.{address}",
        {"group_name": "test", "encoding": "text", "config": {"max_wait_ms": 0}},
    )
    messages = found.get("messages", [])
    for each in messages:
        site.boss.command(f"MSG.ACK.{address}", {"group_name": "test", "msg_id": each["msg_id"]})
    return [each for each in messages if "task" not in each.get("tags", ())]


@pytest.fixture(params=["one broker", pytest.param("cluster", marks=pytest.mark.slow)])
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[TargetMailbox]:
    """In the cluster, the clients are connected to the broker that does not lead the mailbox `target`."""
    settings = settings_for(WAYS.get(request.node.callspec.params.get("name")))
    if request.param == "cluster":
        cluster = InProcessCluster(**settings)
        names = ("b", "a") if cluster.leaders[cluster.slot("target")][0] == "a" else ("a", "b")
        yield TargetMailbox(*(cluster[name] for name in names))
        cluster.close()
    else:
        (tmp_path / "access").write_text("")
        broker = InProcessBroker(access_file=str(tmp_path / "access"), embedding="none", **settings)
        yield TargetMailbox(broker)
        broker.close()

"""Many callers wait for tasks: their places, their replies in slices, and WAIT.END."""

import json
from collections.abc import Iterator
from typing import Any, Final

import pytest

from broker_node.mailbox.shared.waits import WaitLimiter
from mq9.common.config.limits import (
    SCANS_PER_CONNECTION_MAX,
    TASK_WAITERS_MAX,
    WAITERS_PER_CONNECTION_MAX,
)
from mq9.errors import CapacityError
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.tasks.commands import fetch, send

MANY: Final = max(WAITERS_PER_CONNECTION_MAX, SCANS_PER_CONNECTION_MAX) + 200
WAIT: Final = {"max_wait_ms": 30_000}
KINDS: Final = ("result", "events", "stream", "group")


class AwaitedTask:
    """A task that callers wait for.

    A worker has the only task of a task group. In a cluster, the clients use a broker that does not
    lead the mailbox.
    """

    def __init__(self, *, is_cluster: bool) -> None:
        self.world = InProcessCluster() if is_cluster else InProcessBroker()
        self.broker = self.world["a"] if isinstance(self.world, InProcessCluster) else self.world
        self.box = self.world.address_at("b") if isinstance(self.world, InProcessCluster) else "box"
        self.worker = self.broker.client()
        self.worker.command("MAILBOX.CREATE", {"name": self.box})
        self.group = self.worker.command(
            f"TASKGROUP.CREATE.{self.box}", {"count": 1}, header_block(msg_id="job")
        )["group"]
        send(self.worker, to=self.box, task_group=f"{self.group}.0")
        (self.message,) = fetch(self.worker, box=self.box, ack_wait_ms=600_000)

    def wait(self, client: InProcessClient, kind: str) -> bytes:
        task = f"{self.box}.{self.message['task']}"
        requests: dict[str, tuple[str, dict[str, Any]]] = {
            "result": (f"TASK.GET.{task}", {**WAIT, "after": 1 << 53, "limit": 0}),
            "events": (f"TASK.GET.{task}", {**WAIT, "after": 2}),
            "stream": (f"TASK.STREAM.{task}", WAIT),
            "group": (f"TASKGROUP.GET.{self.box}.{self.group}", WAIT),
            "fetch": (f"MSG.FETCH.{self.box}", {"config": WAIT}),
        }
        return client.publish(*requests[kind])

    def complete(self) -> None:
        fields = {"fence": self.message["fence"], "state": "completed", "result": 42}
        assert not self.worker.command(f"TASK.UPDATE.{self.box}.{self.message['task']}", fields)[
            "error"
        ]


@pytest.fixture(params=[False, True], ids=["single", "cluster"])
def site(request: pytest.FixtureRequest) -> Iterator[AwaitedTask]:
    site = AwaitedTask(is_cluster=request.param)
    yield site
    site.world.close()


def errors(*clients: InProcessClient) -> list[str]:
    return [json.loads(payload)["error"] for client in clients for _, _, payload in client.received]


@pytest.mark.parametrize("connections", [1, pytest.param(30, marks=pytest.mark.slow)])
@pytest.mark.slow
def test_thousands_of_callers_get_their_replies(site: AwaitedTask, connections: int) -> None:
    callers = [site.broker.client() for _ in range(connections)]
    for number in range(MANY):
        for kind in KINDS:
            site.wait(callers[number % connections], kind)
    site.world.advance(1)
    assert not errors(*callers)
    assert not site.broker.broker.cluster.staged_bytes  # they do not stop senders
    site.complete()
    site.world.advance(1)
    assert errors(*callers) == [""] * MANY * len(KINDS)


def test_thousands_of_waits_expire_together(site: AwaitedTask) -> None:
    caller = site.broker.client()
    for _ in range(MANY):
        site.wait(caller, "events")
    site.world.advance(1)
    site.world.advance(31)
    assert errors(caller) == [""] * MANY


@pytest.mark.parametrize("kind", [*KINDS, "fetch"])
def test_client_ends_only_its_own_wait(site: AwaitedTask, kind: str) -> None:
    caller, stranger = site.broker.client(), site.broker.client()
    ended, other = site.wait(caller, kind), site.wait(caller, kind)
    assert stranger.command(f"WAIT.END.{site.box}", other) == {"error": ""}
    assert caller.command(f"WAIT.END.{site.box}", ended) == {"error": ""}
    assert [subject for subject, _, _ in caller.received] == [ended]
    assert errors(caller) == [""]
    caller.close()


def test_end_overtakes_no_wait_behind_a_commit(site: AwaitedTask) -> None:
    caller = site.broker.client()
    site.worker.publish(
        f"TASK.UPDATE.{site.box}.{site.message['task']}",
        {"fence": site.message["fence"], "event": 1},
    )
    waiting = site.wait(caller, "result")
    caller.command(f"WAIT.END.{site.box}", waiting)
    assert caller.decode(waiting)["state"] == "working"


def test_replies_wait_for_a_full_socket() -> None:
    site = AwaitedTask(is_cluster=False)
    slow, gone, other = (site.broker.client() for _ in range(3))
    for _ in range(MANY):
        site.wait(slow, "result")
        site.wait(gone, "result")
    site.wait(other, "result")
    slow.stall()
    gone.stall()
    site.complete()
    site.world.advance(0.1)
    assert errors(other) == [""]
    assert 0 < len(slow.received) < 20
    gone.close()
    slow.unstall()
    site.world.advance(0.1)
    assert errors(slow) == [""] * MANY
    site.world.close()


def test_one_user_has_places_for_50000_callers() -> None:
    """Each waits for a result, events and live output. Other users still find places."""
    waits, taken = WaitLimiter(), 0
    with pytest.raises(CapacityError, match="wait for tasks"):
        for taken in range(TASK_WAITERS_MAX):  # noqa: B007  # it counts until the error
            waits.begin_watch("web")
    assert taken >= 3 * 50_000
    waits.begin_watch("other")
    waits.end_watch("other")
    waits.end_watch("web")
    waits.begin_watch("web")

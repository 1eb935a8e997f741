"""Clusters of real processes with too little processor time, and with one slow disk."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from broker_node.storage.layout import slot_of
from mq9.v1 import meta_pb2 as meta
from tests.cluster.processes import Cluster
from tests.cluster.throttle import Throttle
from tests.meta.cluster import until
from tests.support.machine import Machine
from tests.support.raw import RawClient

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


BOXES = [f"box{number}" for number in range(64)]
SLOTS = 8  # in the test with a slow disk
LIMIT_S = 90.0


def call(client: RawClient, command: str, body: object = None, **headers: str) -> dict[str, object]:
    return client.call(f"$mq9.AI.{command}".encode(), body, headers=headers)


async def create_boxes(cluster: Cluster, name: str) -> None:
    def create() -> None:
        with cluster.brokers[name].raw() as client:
            for box in BOXES:
                assert not call(client, "MAILBOX.CREATE", {"name": box})["error"]

    await asyncio.to_thread(create)


@pytest.mark.timeout(300)
async def test_busy_brokers_take_over_the_slots_of_another_one(tmp_path: Path) -> None:
    """They have a twentieth of a processor each. If they lost their leases because of the additional work, they would never
    finish it."""
    async with Cluster(tmp_path, metas=1, meta_settings={"slots": 256}) as cluster:
        await create_boxes(cluster, "b0")
        pids = [cluster.process(name).pid for name in ("b0", "b1")]
        sessions = {
            name: page["cluster"]["incarnation"]
            for name in ("b0", "b1")
            if (page := await cluster.varz(name))
        }
        with Throttle(dict.fromkeys(pids, 0.05)) as throttle:
            cluster.kill("b2")
            served: dict[str, int] = {}

            async def serves_all() -> bool:
                for name in sessions:
                    page = await cluster.varz(name)
                    if page is not None:
                        served[name] = page["cluster"]["slots_served"]
                return sum(served.values()) == cluster.slots

            await until("all slots to be served", serves_all, LIMIT_S)
            throttle.shares = dict.fromkeys(pids, 0.2)
            await cluster.settled(replicas=2)
        pages = {
            name: page["cluster"]["incarnation"]
            for name in sessions
            if (page := await cluster.varz(name))
        }
        assert pages == sessions, "a broker has lost its session"


def is_left_out(view: meta.Delta, name: str) -> bool:
    """Whether no slot waits for this broker."""
    return all(
        name not in slot.isr and slot.primary != name and len(slot.isr) == 2 for slot in view.slots
    )


@pytest.mark.timeout(300)
async def test_cluster_does_not_wait_for_one_slow_disk(tmp_path: Path) -> None:
    """The slow broker leads nothing and is in no in-sync set, until its disk is fast again."""
    machine = Machine(tmp_path / "machine")
    cluster = Cluster(tmp_path, metas=1, meta_settings={"slots": SLOTS})
    cluster.add("b2", environment=machine.environment)
    async with cluster:
        await create_boxes(cluster, "b0")
        one_for_each_slot = {slot_of(box.encode(), SLOTS): box for box in BOXES}.values()
        replies: list[str] = []

        async def send_until(reached: str, *, left_out: bool) -> None:
            async def condition() -> bool:
                await asyncio.to_thread(send)
                view = await cluster.view()
                return (
                    is_left_out(view, "b2")
                    if left_out
                    else all(len(slot.isr) == 3 for slot in view.slots)
                )

            await until(reached, condition, LIMIT_S)

        with cluster.brokers["b0"].raw() as client:

            def send() -> None:
                for box in one_for_each_slot:  # leaders learn from changes that a broker is slow
                    replies.append(
                        json.dumps(
                            call(
                                client, f"MSG.SEND.{box}", b"x", **{"mq9-msg-id": f"{len(replies)}"}
                            )
                        )
                    )

            machine.set(sync_ms=1500)
            await send_until("the slow broker to be left out", left_out=True)
            machine.set(sync_ms=0)
            await send_until("the broker to return", left_out=False)
        assert not [reply for reply in replies if "msg_id" not in reply]

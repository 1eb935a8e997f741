"""Each place and each share is used ten times more often than a broker has them, through a broker that does not lead.

A place that is not returned ends the test with LIMIT_EXCEEDED, or with a timeout. small_limits.py lists the limits.
"""

import asyncio
import itertools
import json
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import nats
import pytest
from nats.aio.client import Client as NatsClient
from nats.aio.msg import Msg

import mq9
from broker_node.installed import FOLDERS
from broker_node.storage.layout import slot_of
from meta_service.api.summary import balancing_transfers
from mq9.common.config.limits import FORWARD_WAITING_MAX, FORWARDS_MAX
from mq9.nats.frames import Publish
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.processes import SETTLE_S, Cluster
from tests.cluster.small_limits import PLACE_BYTES
from tests.meta.cluster import until
from tests.support.ports import free_ports

if "protocols.mqtt" in FOLDERS:
    from broker_node.protocols.mqtt.sessions.session_rows import address_of
    from tests.protocols.mqtt.raw import RawDevice

TIMES: Final = 10
TIMEOUT_S: Final = 60
PAYLOAD: Final = b"x" * PLACE_BYTES


class Load:
    """The clients of broker b0. Each method uses some limits `count` times, with one place at a time."""

    client: mq9.Client
    nats: NatsClient

    def __init__(self, cluster: Cluster, leaders: dict[int, str], count: int) -> None:
        self.cluster = cluster
        self.broker = cluster.brokers["b0"]
        self.leaders = leaders
        self.count = count

    def name(
        self, prefix: str, at: str = "b1", address: Callable[[str], bytes] = str.encode
    ) -> str:
        """A name whose slot another broker leads."""
        names = (f"{prefix}{number}" for number in itertools.count())
        return next(
            each for each in names if self.leaders[slot_of(address(each), self.cluster.slots)] == at
        )

    async def mailbox(self, prefix: str, at: str = "b1") -> str:
        return str(await self.client.mailbox_create(self.name(prefix, at)))

    async def api(self, call: str, **body: Any) -> dict[str, Any]:
        return await self.request(f"$JS.API.{call}", json.dumps(body).encode())

    async def request(
        self, subject: str, payload: bytes, headers: dict[str, str] | None = None
    ) -> dict[str, Any]:
        reply: dict[str, Any] = json.loads(
            (await self.nats.request(subject, payload, TIMEOUT_S, headers=headers)).data or "{}"
        )
        assert not reply.get("error"), (subject, reply)
        return reply

    async def stream(self, prefix: str, **config: Any) -> str:
        name = self.name(prefix, address=lambda name: f"$js.{name}".encode())
        await self.api(f"STREAM.CREATE.{name}", name=name, **{"subjects": [f"{name}.>"], **config})
        return name

    async def windows(self) -> None:
        """Messages arrive one at a time, so the client acknowledges each one without a reply subject."""
        box = await self.mailbox("windows")
        await self.client.send(box, PAYLOAD)
        async with self.client.consume(box) as messages:
            async for message in messages:
                if message.msg_id == self.count:
                    break
                await self.client.send(box, PAYLOAD)

    async def tasks(self) -> None:
        box = await self.mailbox("tasks")

        async def double(number: int) -> int:
            return 2 * number

        async with self.client.work(box, double):
            for number in range(self.count):
                assert await (await self.client.submit(box, number)).result() == 2 * number

    async def waits_and_scans(self) -> None:
        box = await self.mailbox("waits")
        await self.client.send(box, "x", tags=["other"])
        for number in range(self.count):
            assert not await self.client.fetch(
                box, group_name=f"g{number}", max_wait_s=0.001, tags=["none"]
            )
            await self.client.group_remove(box, f"g{number}")
            assert len(await self.client.query(box)) == 1

    async def connections(self) -> None:
        """Each client disconnects while its request waits."""
        box = await self.mailbox("connections")
        for _ in range(self.count):
            client = await nats.connect(self.broker.url)
            body = b'{"group_name": "g", "config": {"max_wait_ms": 60000}}'
            await client.publish(f"$mq9.AI.MSG.FETCH.{box}", body, reply=client.new_inbox())
            assert not json.loads(
                (await client.request(f"$mq9.AI.MAILBOX.INFO.{box}", b"", TIMEOUT_S)).data
            )["error"]
            await client.close()
        assert not await self.client.fetch(box, group_name="g", max_wait_s=0.01)

    async def transfers_and_contexts(self) -> None:
        """Each message has a copy in a session of a third broker."""
        box, session = await self.mailbox("transfers"), await self.mailbox("session", "b2")
        for _ in range(self.count):
            await self.client.send(box, PAYLOAD, session=session, context=1024)

    async def stored_things(self) -> None:
        # no mailbox has a message, so none calls it
        url, agent = f"http://127.0.0.1:{free_ports(1)[0]}/", self.name("agent")
        for number in range(self.count):
            box = await self.mailbox("things")
            if "features.webhooks" in FOLDERS:
                await self.client.webhook_set(box, url)
            await self.client.mailbox_remove(box)
            await self.client.agent_register(
                {"name": agent, "mailbox": box, "description": f"{number} {PAYLOAD.decode()}"}
            )
            await self.client.agent_unregister(agent)

    async def schedules(self) -> None:
        box = await self.mailbox("schedules")
        for number in range(self.count):
            await self.client.schedule(box, "@yearly", "x", name=f"s{number}")
            await self.client.schedule_remove(box, f"s{number}")

    async def streams(self) -> None:
        subjects = [f"{letter * 200}.*" for letter in "abcd"]
        headers = {"Nats-Schedule": "@every 1h", "Nats-Schedule-Target": "timer.out"}
        for _ in range(self.count):
            name = await self.stream(
                "streams", subjects=[*subjects, "timer.>"], allow_msg_schedules=True
            )
            await self.request("timer.hourly", b"x", headers)
            await self.api(f"STREAM.DELETE.{name}")

    async def pull_consumers(self) -> None:
        """Each message is an atomic batch, and its ACK has no reply subject."""
        name = await self.stream("pulls", allow_atomic=True)
        await self.api(
            f"CONSUMER.CREATE.{name}.c",
            stream_name=name,
            config={"durable_name": "c", "ack_policy": "explicit"},
        )
        for number in range(self.count):
            batch = {"Nats-Batch-Id": str(number), "Nats-Batch-Sequence": "1"}
            await self.request(f"{name}.a", PAYLOAD, batch)
            await self.request(
                f"{name}.a", b"", batch | {"Nats-Batch-Sequence": "2", "Nats-Batch-Commit": "eob"}
            )
            message = await self.nats.request(
                f"$JS.API.CONSUMER.MSG.NEXT.{name}.c", b"1", TIMEOUT_S, old_style=True
            )
            assert message.data == PAYLOAD
            await message.ack()
            await self.api(
                f"CONSUMER.CREATE.{name}.d",
                stream_name=name,
                config={"name": "d", "ack_policy": "explicit"},
            )
            await self.api(f"CONSUMER.DELETE.{name}.d")
            await self.api(f"STREAM.PURGE.{name}")

    async def push_consumers(self) -> None:
        name = await self.stream("pushes")
        received: asyncio.Queue[Msg] = asyncio.Queue()
        await self.nats.subscribe("pushed", cb=received.put)
        config = {"name": "c", "ack_policy": "explicit", "deliver_subject": "pushed"}
        await self.api(f"CONSUMER.CREATE.{name}.c", stream_name=name, config=config)
        for _ in range(self.count):
            await self.request(f"{name}.a", PAYLOAD)
            await (await asyncio.wait_for(received.get(), TIMEOUT_S)).ack()

    async def mqtt(self) -> None:
        await asyncio.to_thread(
            self._mqtt, self.name("device", address=lambda name: address_of("", name))
        )

    def _mqtt(self, name: str) -> None:
        """Each connection begins a session, and waits for its queue."""
        with RawDevice(self.broker.mqtt_port).connect("sender") as sender:
            sender.socket.settimeout(TIMEOUT_S)
            for number in range(self.count):
                with RawDevice(self.broker.mqtt_port) as device:
                    device.socket.settimeout(TIMEOUT_S)
                    topic = f"a/b/c/{number}"
                    assert device.connect(name, session_expiry_s=600).subscribe(topic, qos=1) == [1]
                    for payload in (PAYLOAD, b""):
                        reply = sender.publish(topic, payload, retain=True)
                        assert reply is not None
                        assert not reply.reason
                        device.ack(device.message())


WORKLOADS: Final[list[Callable[[Load], Awaitable[None]]]] = [
    Load.windows,
    Load.tasks,
    Load.waits_and_scans,
    Load.connections,
    Load.transfers_and_contexts,
    Load.stored_things,
    Load.schedules,
    Load.streams,
    Load.pull_consumers,
    Load.push_consumers,
    *([Load.mqtt] if "protocols.mqtt" in FOLDERS else []),
]


@pytest.mark.anyio
@pytest.mark.long
@pytest.mark.timeout(1800)
async def test_small_limits_of_real_brokers(tmp_path: Path) -> None:
    places = 50

    class SmallCluster(Cluster):
        command = [sys.executable, "-m", "tests.cluster.small_limits", str(places)]  # noqa: RUF012  # as in the base class

    settings: dict[str, Any] = dict.fromkeys(
        ("max_connections", "max_subscriptions", "max_mailboxes", "max_agents"), places
    )
    times = {"lease_s": 10.0, "session_s": 15.0}  # a new leader would begin to count again
    others: dict[str, Any] = {
        "mqtt_port": 0,
        "mqtt_host": "127.0.0.1",
        "webhook_networks": "localhost",
        "sync": False,
    }
    async with SmallCluster(
        tmp_path, metas=1, meta_settings=times, **settings, **others
    ) as cluster:

        async def is_balanced() -> bool:
            view = await cluster.view()
            return not balancing_transfers(view.brokers, view.slots)

        await until("the leaders to be balanced", is_balanced, SETTLE_S)
        await cluster.settled()
        leaders = {each.slot: each.primary for each in (await cluster.view()).slots}
        load = Load(cluster, leaders, TIMES * places)
        load.nats = await nats.connect(load.broker.url)
        async with mq9.connect(load.broker.url, timeout_s=TIMEOUT_S) as load.client:
            for workload in WORKLOADS:
                begun_s = time.monotonic()
                await workload(load)
                print(  # noqa: T201  # with -s
                    f"{workload.__name__}: {load.count} times in {time.monotonic() - begun_s:.1f} s"
                )
        await load.nats.close()
        assert {each.slot: each.primary for each in (await cluster.view()).slots} == leaders
        page = await cluster.varz("b0")
        assert page is not None
        assert page["cluster"]["forwarded"] > len(WORKLOADS) * load.count
        print(page["cluster"])  # noqa: T201  # with -s


@pytest.mark.slow
def test_requests_that_wait_for_a_leader() -> None:
    """With the real limit."""
    cluster = InProcessCluster("abc")
    box, client = cluster.address_at("b"), cluster["a"].client()
    client.command("MAILBOX.CREATE", {"name": box})
    for number in range(TIMES):
        cluster.remove_leader(cluster.slot(box))
        cluster.announce(cluster.slot(box))
        for _ in range(FORWARD_WAITING_MAX):
            client.publish(f"MSG.SEND.{box}", b"x")
        cluster.elect(cluster.slot(box), "cb"[number % 2])
    assert [json.loads(payload)["msg_id"] for _, _, payload in client.received] == list(
        range(1, TIMES * FORWARD_WAITING_MAX + 1)
    )
    cluster.close()


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_outcomes_without_a_reply_subject() -> None:
    """With the real limit."""
    cluster, window = InProcessCluster(), 1000
    box, client, sender = cluster.address_at("b"), cluster["a"].client(), cluster["b"].client()
    sender.command("MAILBOX.CREATE", {"name": box})
    client.publish(f"MSG.FETCH.{box}", {"group_name": "g", "config": {"window": window}})
    for _ in range(TIMES * FORWARDS_MAX // window):
        cluster["b"].broker.on_burst(
            sender, [Publish(f"$mq9.AI.MSG.SEND.{box}".encode(), b"", b"", b"x")] * window
        )
        cluster.run()
        assert len(client.outcomes) == window
        outcomes, client.outcomes, client.received = client.outcomes, [], []
        for subject in outcomes:
            cluster["a"].broker.on_command(client, subject, b"", b"", b"")
        cluster.run()
    assert cluster["b"].broker.counters.acks == TIMES * FORWARDS_MAX
    cluster.close()

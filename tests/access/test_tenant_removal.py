"""A removed tenant leaves nothing, and a tenant lists its own work."""

import asyncio
from collections import Counter
from typing import Any

import pytest
from anyio.lowlevel import checkpoint
from pamqp.commands import Exchange, Queue

from broker_node.protocols.kafka.offsets import Offset, StoredOffsets
from broker_node.protocols.mqtt.wire.packets import Properties, Publish
from broker_node.storage.interface import Table
from mq9.access.tenants import grants_of
from mq9.testing.broker import header_block
from tests.access.tenant_clients import call, register
from tests.mailbox.mailbox_with_users import good
from tests.protocols.amqp.simulated import Port, publication
from tests.protocols.mqtt.simulated import SimulatedDevice
from tests.support.later import BOSS_KEY, BrokersWithUsers
from tests.support.nats_in_process import NatsClient
from tests.support.stored_keys import data_keys
from tests.support.tenants import (
    enter,
    key_of,
    scene,  # noqa: F401  # a fixture
    tenant_lines,
)

# ruff: noqa: F811  # the tests use the fixture

pytestmark = pytest.mark.anyio

OPERATOR = "boss may manage $access"
# They belong to slots: counters, the numbers of the last transfers, the audit log and the log of replication.
OF_SLOTS = {Table.META, Table.TRANSFER, Table.AUDIT, Table.SLOT, Table.SLOT_LOG}
# For older brokers, models and other clusters. TRASH is empty at rest, and ARCHIVE rows end with their mailbox like messages.
UNUSED = {Table.DEDUP, Table.TRASH, Table.AGENT_VECTOR, Table.PEER, Table.ARCHIVE}


def use_tasks(client: NatsClient) -> None:
    def take() -> Any:
        config = {"num_msgs": 1, "fence": True, "hold": True, "ack_wait_ms": 86_400_000}
        return good(
            call(client, "MSG.FETCH.jobs", group_name="g", deliver="earliest", config=config)
        )["messages"][0]

    good(call(client, "MAILBOX.CREATE", name="talk"))
    good(call(client, "MAILBOX.CREATE", name="jobs", dead_letter="failed"))
    for _ in range(3):
        good(
            client.request("$mq9.AI.MSG.SEND.jobs", b"x", header_block(task="new", session="talk"))
        )
    first, second, third = take(), take(), take()
    good(
        call(
            client,
            f"TASK.UPDATE.jobs.{second['task']}",
            fence=second["fence"],
            steps=[{"kind": "step", "name": "a", "value": 1}],
        )
    )
    good(call(client, f"TASK.SIGNAL.jobs.{second['task']}", name="paid"))
    good(
        call(
            client,
            f"TASK.SUBMIT.jobs.{first['task']}",
            fence=first["fence"],
            key="k",
            sends=[{"to": "talk", "payload": "x"}],
        )
    )
    good(
        call(
            client,
            "MSG.ACK.jobs",
            group_name="g",
            msg_id=third["msg_id"],
            fence=third["fence"],
            outcome="dead",
        )
    )
    good(call(client, "TASKGROUP.CREATE.jobs", count=2))
    good(call(client, "SCHEDULE.SET.talk", name="night", cron="0 3 1 1 *"))
    # it stays empty, so nothing calls its webhook
    good(call(client, "MAILBOX.CREATE", name="idle"))
    good(call(client, "WEBHOOK.SET.idle", url="https://hook.invalid/"))


def use_mailboxes(scene: BrokersWithUsers, client: NatsClient) -> None:
    good(call(client, "MAILBOX.CREATE", name="mail", storage="memory"))
    assert call(client, "MAILBOX.CREATE", name="notes", public=True, ttl=1_000_000)["is_new"]
    for options in ({"key": "k"}, {"delay": "100000"}, {"fair_key": "anna"}, {"msg_id": "once"}):
        good(client.request("$mq9.AI.MSG.SEND.notes", b"x", header_block(**options)))
    good(
        client.request("$mq9.AI.OBJECT.PUT.notes", b"data", header_block(object="1" * 32, part="0"))
    )
    for name in ("reviewer", "stopped"):
        assert not register(scene, client, name=name, mailbox="notes", instance="1", ttl=1_000_000)
    assert not register(scene, client, name="reviewer", mailbox="notes", instance="2")
    good(call(client, "AGENT.UNREGISTER", name="stopped", mailbox="notes"))
    assert not register(scene, client, name="old", state="revoked")


async def use_protocols(scene: BrokersWithUsers, client: NatsClient, name: str) -> None:
    for stream, subject in ((f"{name}_S", f"{name}.s"), (f"KV_{name}_b", f"$KV.{name}_b.k")):
        assert "error" not in client.request(
            f"$JS.API.STREAM.CREATE.{stream}", {"name": stream, "subjects": [subject]}
        )
        assert "error" not in client.request(subject, b"x")
        body = {"stream_name": stream, "config": {"durable_name": "c", "ack_policy": "explicit"}}
        assert "error" not in client.request(f"$JS.API.CONSUMER.CREATE.{stream}.c", body)
    program = Port(scene)(key_of(name))
    program.call(Exchange.Declare(exchange="events", exchange_type="topic", durable=True))
    program.call(Queue.Declare(queue="work", durable=True))
    for exchange in ("events", "amq.topic"):
        assert (
            program.call(Queue.Bind(queue="work", exchange=exchange, routing_key="a")).name
            == "Queue.BindOk"
        )
    program.send(*publication("a", exchange="events"))
    program.disconnect()
    for client_id, delay_s in (("door", 0), ("window", 80_000)):
        will = Publish(
            f"{name}/will", b"gone", 1, True, properties=Properties(will_delay_s=delay_s)
        )
        device = SimulatedDevice(
            scene.host, client_id, user=name, groups=[f"tenant:{name}"], will=will
        )
        assert device.subscribe(f"{name}/#") == [1]
        assert device.publish(f"{name}/{client_id}", retain=True) < 0x80
        device.close()
    partition = next(iter(scene.brokers[-1].broker.cluster.partitions()))
    offsets = StoredOffsets(partition, partition.shard.start if partition.shard else 0, "g", name)
    committing = asyncio.ensure_future(
        offsets.commit({(f"{name}.notes", 0): Offset(1), (f"$js.{name}_S", 0): Offset(1)})
    )
    await checkpoint()
    scene.host.loop.run()
    await committing


async def use_everything(scene: BrokersWithUsers, name: str) -> None:
    client = enter(scene, name)
    use_tasks(client)
    use_mailboxes(scene, client)
    await use_protocols(scene, client, name)
    client.connection.connection_lost(None)
    scene.host.loop.advance(2)


def rows(scene: BrokersWithUsers) -> dict[Table, set[bytes]]:
    stores = [
        scene.host.broker.store,
        *(each.memory.store for host in scene.brokers for each in host.broker.cluster.partitions()),
    ]
    return {table: {key for store in stores for key in data_keys(store, table)} for table in Table}


def remove(boss: NatsClient, name: str) -> Counter[str]:
    """One pass of `mq9 tenant rm`."""
    found: Counter[str] = Counter()
    reply = {"next": 0}
    while "next" in reply:
        reply = good(call(boss, f"TENANT.STATE.{reply['next']}", name=name, remove=True))
        found.update(reply["found"])  # type: ignore[call-overload]
    return found


@pytest.mark.slow
async def test_the_tables_are_as_before(scene: BrokersWithUsers) -> None:
    scene.grant(OPERATOR, *tenant_lines("acme", "acme2"))
    await use_everything(scene, "acme2")
    before = rows(scene)
    await use_everything(scene, "acme")
    assert {
        table for table, keys in rows(scene).items() if keys == before[table]
    } <= OF_SLOTS | UNUSED
    scene.grant(OPERATOR, *tenant_lines("acme2"), "tenant acme", *grants_of("acme", "never"))
    boss = scene.connect(BOSS_KEY)
    assert remove(boss, "acme") == {
        "agents": 3,
        "mailboxes": 7,
        "streams": 2,
        "exchanges": 2,
        "retained messages": 3,
        "sessions": 2,
        "wills": 1,
        "Kafka groups": 1,
    }
    assert not remove(boss, "acme")
    scene.host.loop.advance(3)
    after = rows(scene)
    assert [
        table.name
        for table in set(Table) - OF_SLOTS - {Table.EXPIRY}
        if after[table] != before[table]
    ] == []
    assert after[Table.EXPIRY] >= before[Table.EXPIRY]
    assert not [key for key in after[Table.EXPIRY] if b"acme." in key], (
        "timers stay until their time, but have only ids"
    )
    for host in scene.brokers:
        assert "acme" not in host.broker.accounts.quotas._accounts


def test_only_the_operator_removes_a_tenant(scene: BrokersWithUsers) -> None:
    scene.grant(OPERATOR, *tenant_lines("acme"))
    assert (
        call(enter(scene, "acme"), "TENANT.STATE.0", name="acme", remove=True)["code"]
        == "FORBIDDEN"
    )
    assert (
        "no tenant"
        in call(scene.connect(BOSS_KEY), "TENANT.STATE.0", name="other", remove=True)["error"]
    )


def test_a_tenant_lists_only_its_own_work(scene: BrokersWithUsers) -> None:
    scene.grant(*tenant_lines("acme", "acme2"))
    acme, other = enter(scene, "acme"), enter(scene, "acme2")
    for client in (acme, other):
        use_tasks(client)
    for having, address in (("dead_letters", "failed"), ("schedules", "talk"), ("webhook", "idle")):
        assert [
            each["mail_address"]
            for each in call(acme, "MAILBOX.LS", all=True, having=having)["mailboxes"]
        ] == [address]
    assert sorted(each["mail_address"] for each in call(acme, "TASK.FIND")["tasks"]) == [
        "jobs",
        "jobs",
        "jobs",
        "talk",
    ]
    assert call(acme, "TASK.FIND", agent="acme")["tasks"] == []
    assert "for the operator of all tenants" in call(acme, "TASK.FLOWS")["error"]
    number = call(other, "MAILBOX.LS", all=True)["mailboxes"][0]["id"]
    scene.grant(*tenant_lines("acme", "acme2"), "group:tenant:acme may manage $mailboxes.>")
    assert call(acme, f"MAILBOX.REMOVE.$mailboxes.{number}")["code"] == "MAILBOX_NOT_FOUND"

"""Creating topics, reading their settings, and listing groups. differential/ compares the replies with Kafka."""

from pathlib import Path

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka import admin as confluent

import mq9
from broker_node.access.rules.identities import new_api_key
from broker_node.protocols.kafka.messages import ErrorCode, NewConfig, NewTopic, ReplicaAssignment
from mq9.access.tenants import grants_of
from tests.conftest import MakeServer
from tests.docs.code_blocks import ROOT
from tests.protocols.kafka.admin import (
    commit,
    configs,
    create,
    described,
    join,
    listed,
    log_in,
    metadata,
)
from tests.protocols.kafka.raw import RawKafka
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow
COMMAND = "mq9 server --kafka-port 9092 --kafka-create-topics"
MISSING = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


def test_librdkafka_gets_a_cluster_id_and_the_latest_time(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0)
    admin = confluent.AdminClient({"bootstrap.servers": server.kafka_address})
    assert admin.list_topics(timeout=20).cluster_id  # Without one, the next call would crash.
    assert admin.describe_cluster().result().cluster_id

    def latest() -> tuple[int, int]:
        wanted = {TopicPartition("times", 0): confluent.OffsetSpec.max_timestamp()}
        (found,) = admin.list_offsets(wanted).values()
        return found.result().offset, found.result().timestamp

    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("times")
        assert latest() == (-1, -1)
        times = [0]
        while len(set(times)) < 6:
            [message] = client.query("times", from_id=client.send("times", b"x"))
            times.append(message.create_time_ms)
        while times[1:]:  # Of records with the same time, Kafka names the first.
            assert latest() == (times.index(times[-1]), times[-1])
            times.pop()
            client.delete("times", len(times))
        assert latest() == (-1, -1)


def test_librdkafka_creates_and_describes(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0)
    admin = confluent.AdminClient({"bootstrap.servers": server.kafka_address})
    name = "Test_topic-withaverylongword"
    admin.create_topics([confluent.NewTopic(name, config={"retention.ms": "-1"})])[name].result()
    assert name in admin.list_topics(timeout=20).topics
    (settings,) = admin.describe_configs([confluent.ConfigResource("topic", name)]).values()
    assert settings.result()["cleanup.policy"].value == "delete"
    assert server.raw().call(b"$mq9.AI.MAILBOX.INFO." + name.encode(), {})["retention"] == "forever"
    with RawKafka(server.kafka_address) as client:
        commit(client, "idle", name)
    server.restart()
    admin = confluent.AdminClient({"bootstrap.servers": server.kafka_address})
    assert [group.group_id for group in admin.list_consumer_groups().result().valid] == ["idle"]
    assert admin.describe_consumer_groups(["idle"])["idle"].result().state.name == "EMPTY"


@pytest.mark.parametrize(
    ("topic", "setting"),
    [
        (NewTopic("refused", partitions=3), "num_partitions"),
        (NewTopic("refused", replicas=2), "replication_factor"),
        (NewTopic("refused", assignments=[ReplicaAssignment(0, [1])]), "assignments"),
        (NewTopic("refused", configs=[NewConfig("cleanup.policy", "compact")]), "cleanup.policy"),
        (NewTopic("refused", configs=[NewConfig("retention.ms", "1000")]), "retention.ms"),
        (NewTopic("refused", configs=[NewConfig("min.insync.replicas", "2")]), "min.insync"),
        (NewTopic("refused", configs=[NewConfig("segment.ms", None)]), "segment.ms"),
    ],
)
def test_setting_is_refused_by_name(
    shared_kafka: ServerProcess, topic: NewTopic, setting: str
) -> None:
    with RawKafka(shared_kafka.kafka_address) as client:
        result = create(client, topic)
        assert result.error
        assert setting in str(result.text)
        assert metadata(client, topic.name).error == MISSING


def test_topic_that_expires_promises_no_retention(start_server: MakeServer) -> None:
    with RawKafka(start_server(kafka_port=0, default_ttl_s=3600).kafka_address) as client:
        forever = NewTopic("orders", configs=[NewConfig("retention.ms", "-1")])
        assert "--default-ttl-s" in str(create(client, forever).text)
        durable = NewTopic("orders", configs=[NewConfig("min.insync.replicas", "1")])
        assert not create(client, durable).error


def test_log_names_the_command_of_the_manual_once(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0)
    with RawKafka(server.kafka_address) as client:
        for name in ("test-topic", "test-topic", "s" * 26, "box~" + "t" * 26):
            assert metadata(client, name, may_create=True).error == MISSING
    (line,) = [line for line in server.log.splitlines() if "test-topic" in line]
    assert COMMAND in line
    assert COMMAND in (ROOT / "docs/connect/kafka.md").read_text().split("```")[1]
    assert "s" * 26 not in server.log
    assert "t" * 26 not in server.log


def test_first_use_creates_a_topic_only_if_the_client_asks(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0, kafka_create_topics=True)
    with RawKafka(server.kafka_address) as client, mq9.connect_sync(server.url) as agent:
        assert configs(client, "test-topic").error == MISSING
        assert metadata(client, "test-topic").error == MISSING
        assert len(metadata(client, "test-topic", may_create=True).partitions) == 1
        agent.send("test-topic", "from an agent")
        for name in ("box~" + "t" * 26, "$js.stream", "a..b", "mq9.audit"):
            assert metadata(client, name, may_create=True).error == MISSING


def test_topic_takes_nothing_from_an_agent(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0, kafka_create_topics=True)
    raw = server.raw()
    for name, mailbox in (("support-triage", "triage.in"), ("billing", "billing")):
        assert not raw.call(b"$mq9.AI.AGENT.REGISTER", {"name": name, "mailbox": mailbox})["error"]
    with RawKafka(server.kafka_address) as client:
        assert create(client, NewTopic("support-triage")).text == "an agent has this name"
        assert metadata(client, "support-triage", may_create=True).error == MISSING
        for address in ("triage.in", "billing"):
            assert create(client, NewTopic(address)).error == ErrorCode.TOPIC_ALREADY_EXISTS
            metadata(client, address, may_create=True)
            assert not raw.call(b"$mq9.AI.MAILBOX.INFO." + address.encode(), {}).get("public")


def test_list_of_groups_reveals_no_secret_address(start_server: MakeServer) -> None:
    address = start_server(kafka_port=0).kafka_address
    with RawKafka(address) as owner, RawKafka(address) as stranger:
        join(owner, "plain", "orders")
        join(owner, "by.address", "s" * 26)
        join(owner, "by.token", "box~" + "t" * 26)
        assert commit(owner, "by.offset", "s" * 26) == ErrorCode.NONE
        assert listed(stranger) == ["plain"]
        assert not described(stranger, "by.token")[0].members
        assert described(owner, "by.token")[0].members


def test_grants_and_tenants_decide(start_server: MakeServer, tmp_path: Path) -> None:
    keys = {user: new_api_key(user) for user in ("anna", "bob", "eve")}
    lines = [line for _, line in keys.values()]
    lines[0] = lines[0].replace("user anna", "user anna groups=tenant:acme")
    lines += [
        "tenant acme prefix=always",
        *grants_of("acme"),
        "bob may send >",
        "bob may receive >",
    ]
    (tmp_path / "access").write_text("\n".join([*lines, "eve may manage eve.>"]))
    server = start_server(
        kafka_port=0, kafka_create_topics=True, access_file=str(tmp_path / "access")
    )
    address = server.kafka_address
    with RawKafka(address) as anna, RawKafka(address) as bob, RawKafka(address) as eve:
        for client, (key, _) in zip((anna, bob, eve), keys.values(), strict=True):
            log_in(client, key)
        assert create(anna, NewTopic("test-topic")).error == ErrorCode.NONE
        assert not metadata(anna, "first-use", may_create=True).error
        assert not configs(anna, "first-use").error
        assert configs(bob, "test-topic").error == MISSING
        assert metadata(bob, "other", may_create=True).error == MISSING
        assert create(eve, NewTopic("eve.own")).error == ErrorCode.NONE
        for name in ("acme.test-topic", "acme.missing"):
            assert create(eve, NewTopic(name)).error == ErrorCode.TOPIC_AUTHORIZATION_FAILED
            assert configs(eve, name).error == MISSING
        assert commit(anna, "idle", "test-topic") == ErrorCode.NONE
        join(anna, "busy", "test-topic")
        assert listed(anna) == ["busy", "idle"]
        assert listed(bob) == []
        assert [group.state for group in described(bob, "busy", "idle")] == ["Dead", "Dead"]

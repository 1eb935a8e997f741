"""Subscriptions to mailboxes: order, groups, leases and limits. The device is at broker a, and broker b leads the mailboxes."""

import random
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from broker_node.access.rules.policy import ANONYMOUS
from broker_node.mailbox.reading.hand_over import LEASE_S_MAX
from broker_node.protocols.mqtt.sessions.session_rows import address_of
from broker_node.protocols.mqtt.wire.packets import Publish, Reason
from mq9.common.config.limits import (
    ACK_WAIT_MS_MAX,
    FORWARD_WAIT_S,
    MQTT_MAILBOXES_PER_CLIENT_MAX,
    MQTT_WINDOW,
    WAITERS_PER_MAILBOX_MAX,
)
from mq9.protocol.priority import NAMES
from tests.cluster.in_process_cluster import InProcessCluster
from tests.protocols.mqtt.simulated import SimulatedDevice

CLEAN: dict[str, Any] = {"is_clean": True, "session_expiry_s": 0}


class FeedCluster(InProcessCluster):
    """Two brokers, an agent, and the mailboxes `box` and `other` at b."""

    has_interest = True

    def __init__(self, **settings: object) -> None:
        super().__init__("ab", **settings)
        self.agent = self["b"].client()
        # the session does not move with it
        self.box = self.create("box", beside=address_of("", "device").decode())
        self.other = self.create("other", beside=self.box)

    def create(self, prefix: str, at: str = "b", beside: str = "", **options: object) -> str:
        """`beside`: a mailbox whose slot the new one must not have."""
        names = (self.address_at(at, f"{prefix}.{number}.") for number in range(100))
        name = next(each for each in names if not beside or self.slot(each) != self.slot(beside))
        assert not self.agent.command("MAILBOX.CREATE", {"name": name, **options})["error"]
        return name

    def device(self, *patterns: str, name: str = "device", **options: Any) -> SimulatedDevice:
        device = SimulatedDevice(self["a"], name, **options)
        assert not patterns or device.subscribe(*patterns) == [1] * len(patterns)
        return device

    def fill(self, address: str, count: int, priority: str = "normal") -> list[bytes]:
        payloads = [f"{priority} {address} {number}".encode() for number in range(count)]
        for payload in payloads:
            self.agent.send(address, payload, priority=priority)
        return payloads

    def groups(self, address: str) -> dict[str, int]:
        """The lag of each group."""
        self.run()
        return {
            each["name"]: each["lag"]
            for each in self.agent.command(f"MAILBOX.INFO.{address}")["groups"]
        }

    def waiting(self, address: str) -> int:
        partition = self["b"].partition(self.slot(address))
        assert partition is not None
        return len(partition.mailboxes.find(address.encode(), None).waiters.long_polls)

    def fetch(self, address: str, group: str = "workers") -> list[dict[str, Any]]:
        body = {"group_name": group, "encoding": "text", "config": {"max_wait_ms": 0, "hold": True}}
        return list(self.agent.command(f"MSG.FETCH.{address}", body)["messages"])


@pytest.fixture
def site() -> Iterator[FeedCluster]:
    instance = FeedCluster()
    yield instance
    instance.close()


def payloads(messages: list[Publish]) -> list[bytes]:
    return [each.payload for each in messages]


# --- Order --------------------------------------------------------------------------------------------------------------


def test_the_emergency_stop_is_first_after_eight_hours(site: FeedCluster) -> None:
    near = site.create("near", at="a")
    site.device("news/#", f"$mq9/{near}", f"$mq9/{site.box}").close()
    low = site.fill(near, 20, "low")
    publisher = site.device(name="publisher", **CLEAN)
    publisher.conversation.on_publications([Publish("news/today", b"news", 1, packet_id=1)])
    urgent = site.fill(near, 20, "urgent")
    site.agent.send(site.box, b"stop", priority="critical")
    site.clock.advance(8 * 3600)
    assert site.device().drain() == [b"stop", *urgent, b"news", *low]


@pytest.mark.parametrize("session", [{}, CLEAN], ids=["persistent", "clean"])
def test_each_message_is_the_most_urgent_one(site: FeedCluster, session: dict[str, Any]) -> None:
    """Messages arrive in three mailboxes, while the device confirms some of those that it has."""
    rng, boxes = random.Random(1), [site.box, site.other, site.create("near", at="a")]
    device = site.device(*[f"$mq9/{box}/+" for box in boxes], receive_maximum=4, **session)
    waiting: dict[tuple[int, str], list[bytes]] = {
        (tier, box): [] for tier in range(len(NAMES)) for box in boxes
    }
    unconfirmed: list[Publish] = []
    for step in range(150):
        if step < 100 and rng.random() < 0.7:
            tier, box = rng.choice(list(waiting))
            waiting[tier, box].append(b"%d" % step)
            site.agent.send(box, b"%d" % step, priority=NAMES[tier])
        else:
            device.ack(
                *[unconfirmed.pop() for _ in range(min(len(unconfirmed), rng.randint(1, 4)))]
            )
        for message in device.take():
            _, box, priority = message.topic.split("/")
            assert NAMES.index(priority) == min(tier for (tier, _), each in waiting.items() if each)
            assert message.payload == waiting[NAMES.index(priority), box].pop(0)
            assert not message.is_duplicate
            unconfirmed.append(message)
        assert len(unconfirmed) == 4 or not any(waiting.values())


def test_a_critical_message_waits_only_for_the_window(site: FeedCluster) -> None:
    site.fill(site.box, 100)
    device = site.device(f"$mq9/{site.box}", f"$mq9/{site.other}")
    window = device.take()
    assert len(window) == MQTT_WINDOW
    site.agent.send(site.other, b"stop", priority="critical")
    assert not device.take()
    device.ack(window[0])
    assert payloads(device.take()) == [b"stop"]


def test_mailboxes_with_the_same_priority_alternate(site: FeedCluster) -> None:
    first, second = site.fill(site.box, 30), site.fill(site.other, 3)
    received = site.device(f"$mq9/{site.box}", f"$mq9/{site.other}", receive_maximum=1).drain()
    assert sorted(received) == sorted(first + second)
    assert set(second) < set(received[:8])


def test_messages_wait_for_a_slow_leader_of_another_mailbox(site: FeedCluster) -> None:
    near = site.create("near", at="a")
    device = site.device(f"$mq9/{near}", f"$mq9/{site.box}", receive_maximum=1)
    normal = site.fill(near, 2)
    site.agent.send(site.box, b"urgent", priority="urgent")
    [first] = device.take()
    site.network.hold("a", "b")
    device.ack(first)
    assert not device.take()
    site.network.release("a", "b")
    assert device.drain() == [b"urgent", normal[1]]


def test_a_mailbox_without_a_leader_does_not_stop_the_others(site: FeedCluster) -> None:
    site.device(f"$mq9/{site.box}", f"$mq9/{site.other}").close()
    site.agent.send(site.box, b"late")
    site.agent.send(site.other, b"normal")
    site.agent.send(site.other, b"stop", priority="critical")
    site.remove_leader(site.slot(site.box))
    site.announce(site.slot(site.box))
    device = site.device()
    assert device.drain() == [b"stop"]
    site.advance(FORWARD_WAIT_S + 1)
    assert device.drain() == [b"normal"]
    site.elect(site.slot(site.box), "b")
    site.advance(2)
    assert device.drain() == [b"late"]


# --- Leases -------------------------------------------------------------------------------------------------------------


def test_a_repetition_has_dup_and_the_same_packet_id(site: FeedCluster) -> None:
    site.fill(site.box, 3)
    site.fill(site.other, 1)
    device = site.device(f"$mq9/{site.box}", f"$mq9/{site.other}")
    first, *rest = device.take()
    device.ack(first)
    device.close()
    again = {each.payload: (each.packet_id, each.is_duplicate) for each in site.device().take()}
    assert again == {each.payload: (each.packet_id, True) for each in rest}
    assert len(again) == 3


def test_no_repetition_while_the_connection_lasts(site: FeedCluster) -> None:
    site.fill(site.box, 2)
    device = site.device(f"$mq9/{site.box}", session_expiry_s=10 * 86_400)
    first, second = device.take()
    site.clock.advance(ACK_WAIT_MS_MAX / 1000)
    site.advance(1)
    assert not device.take()
    site.remove_leader(site.slot(site.box))
    device.ack(first)  # the next leader does not know this delivery
    site.elect(site.slot(site.box), "a")
    site.advance(2)
    assert not device.take()
    device.ack(second)
    assert list(site.groups(site.box).values()) == [0]


def test_a_broken_link_loses_and_repeats_nothing(site: FeedCluster) -> None:
    sent = site.fill(site.box, 40)
    device = site.device(f"$mq9/{site.box}")
    window = device.take()
    site.network.hold("a", "b")
    device.ack(*window[:5])
    site.network.cut("a", "b")
    site.network.connect_all()
    site.advance(2)
    device.ack(*window[5:])
    assert payloads(window) + device.drain() == sent
    assert list(site.groups(site.box).values()) == [0]


# --- Groups -------------------------------------------------------------------------------------------------------------


def test_devices_and_agents_share_a_group(site: FeedCluster) -> None:
    sent = site.fill(site.box, 10)
    devices = [
        site.device(f"$share/workers/$mq9/{site.box}", name=name, receive_maximum=2, **CLEAN)
        for name in "xy"
    ]
    kept, lost = (device.take() for device in devices)
    assert {each.topic for each in kept + lost} == {f"$mq9/{site.box}"}
    assert (
        payloads(kept + lost) + [each["payload"].encode() for each in site.fetch(site.box)] == sent
    )
    devices[1].close()
    site.run()
    assert [each["payload"].encode() for each in site.fetch(site.box)] == payloads(lost)
    devices[0].ack(*kept)
    devices[0].unsubscribe(f"$share/workers/$mq9/{site.box}")
    assert site.groups(site.box) == {"workers": 8}


def test_a_filter_for_one_priority_leaves_the_rest_to_others(site: FeedCluster) -> None:
    device = site.device(f"$share/workers/$mq9/{site.box}/urgent")
    reply = site.agent.publish(
        f"MSG.FETCH.{site.box}", {"group_name": "workers", "config": {"max_wait_ms": 9000}}
    )
    site.agent.send(site.box, b"for the agent")
    site.run()
    assert site.agent.decode(reply)["messages"][0]["payload"] == "for the agent"
    site.agent.send(site.box, b"for the device", priority="urgent")
    assert [(each.topic, each.payload) for each in device.take()] == [
        (f"$mq9/{site.box}/urgent", b"for the device")
    ]


def test_a_clean_session_reads_and_changes_nothing(site: FeedCluster) -> None:
    task = site.agent.send(site.box, b"work", task="new")["task"]
    for _ in range(2):
        device = site.device(f"$mq9/{site.box}", **CLEAN)
        assert device.drain() == [b"work"]
        assert site.groups(site.box) == {}
        device.close()
    assert site.agent.command(f"TASK.GET.{site.box}.{task}")["state"] == "submitted"


@pytest.mark.parametrize(
    ("end", "shown"), [("", ""), ("/+", "/critical"), ("/critical", "/critical")]
)
def test_a_clean_session_can_skip_an_old_emergency_stop(
    site: FeedCluster, end: str, shown: str
) -> None:
    pattern = f"$mq9/{site.box}/new{end}"
    site.agent.send(site.box, b"old", priority="critical")
    device = site.device(pattern, receive_maximum=1, **CLEAN)
    sent = site.fill(site.box, 3, "critical")
    [first] = device.take()
    assert device.subscribe(pattern, f"$share/g/{pattern}") == [1, Reason.TOPIC_FILTER_INVALID]
    site.move(site.slot(site.box), "a")
    device.ack(first)
    assert (first.topic, [first.payload, *device.drain()]) == (f"$mq9/{site.box}/new{shown}", sent)
    assert site.device().subscribe(pattern) == [Reason.TOPIC_FILTER_INVALID]


def test_the_window_is_the_receive_maximum(site: FeedCluster) -> None:
    normal, urgent = site.fill(site.box, 20), site.fill(site.other, 20, "urgent")
    assert (
        payloads(site.device(f"$mq9/{site.box}", f"$mq9/{site.other}", receive_maximum=30).take())
        == urgent + normal[:10]
    )


def test_the_group_of_a_session_ends_with_its_last_filter(site: FeedCluster) -> None:
    device = site.device(f"$mq9/{site.box}/low", f"$mq9/{site.box}/urgent", f"$mq9/{site.other}")
    device.unsubscribe(f"$mq9/{site.box}/low")
    assert (len(site.groups(site.box)), site.waiting(site.box)) == (1, 1)
    device.unsubscribe(f"$mq9/{site.box}/urgent")
    assert (len(site.groups(site.box)), site.waiting(site.box)) == (0, 0)
    device.close()
    assert (len(site.groups(site.other)), site.waiting(site.other)) == (1, 0)
    site.device(**CLEAN)
    assert site.groups(site.other) == {}


def test_the_group_of_a_session_ends_when_it_expires(site: FeedCluster) -> None:
    site.device(f"$mq9/{site.box}", session_expiry_s=3).close()
    assert len(site.groups(site.box)) == 1
    for _ in range(6):
        site.advance(1)
    assert site.groups(site.box) == {}


# --- Special messages ---------------------------------------------------------------------------------------------------


def test_the_confirmation_completes_a_task(site: FeedCluster) -> None:
    device = site.device(f"$mq9/{site.box}")
    task = site.agent.send(site.box, b"work", task="new", priority="urgent")["task"]
    [message] = device.take()
    assert (
        dict(message.properties.user).items()
        >= {"mq9-task": task, "mq9-priority": "urgent", "mq9-msg-id": "1"}.items()
    )
    assert message.properties.response_topic is None
    assert site.agent.command(f"TASK.GET.{site.box}.{task}")["state"] == "working"
    device.ack(message)
    assert site.agent.command(f"TASK.GET.{site.box}.{task}")["state"] == "completed"


def test_an_expired_message_does_not_arrive(site: FeedCluster) -> None:
    site.device(f"$mq9/{site.box}").close()
    site.agent.send(site.box, b"old", ttl=10)
    site.agent.send(site.box, b"valid", ttl=100)
    site.clock.advance(60)
    assert [(each.payload, each.properties.message_expiry_s) for each in site.device().take()] == [
        (b"valid", 40)
    ]


def test_a_message_that_the_device_cannot_take_is_dead(site: FeedCluster) -> None:
    box = site.create("jobs", dead_letter="dead")
    task = site.agent.send(box, b"x" * 500, task="new")["task"]
    site.agent.send(box, b"refused")
    device = site.device(f"$mq9/{box}", maximum_packet_size=300)
    [refused] = device.take()
    device.ack(refused, reason=Reason.PAYLOAD_FORMAT_INVALID)
    large, invalid = (each["headers"]["mq9-dead-letter-error"] for each in site.fetch("dead"))
    assert "maximum packet size" in large
    assert "0x99" in invalid
    assert site.agent.command(f"TASK.GET.{box}.{task}")["state"] == "failed"


def test_another_member_gets_a_message_that_is_too_large(site: FeedCluster) -> None:
    device = site.device(f"$share/workers/$mq9/{site.box}", maximum_packet_size=300)
    reply = site.agent.publish(
        f"MSG.FETCH.{site.box}", {"group_name": "workers", "config": {"max_wait_ms": 9000}}
    )
    site.agent.send(site.box, b"x" * 500)
    site.advance(2)
    assert [each["deliveries"] for each in site.agent.decode(reply)["messages"]] == [2]
    assert not device.take()


def test_qos_0_acknowledges_without_a_confirmation(site: FeedCluster) -> None:
    sent, device = site.fill(site.box, 40), site.device()
    assert device.subscribe(f"$mq9/{site.box}", qos=0) == [0]
    assert payloads(device.take()) == sent
    assert list(site.groups(site.box).values()) == [0]


# --- Refusals and limits ------------------------------------------------------------------------------------------------


def test_wrong_filters_are_refused_one_by_one(site: FeedCluster) -> None:
    private = site.agent.command("MAILBOX.CREATE", {})["mail_address"]
    wrong = [
        "#",
        "+/urgent",
        "missing",
        f"{site.box}/soon",
        f"{site.box}/low/#",
        "$mqtt.x",
        "$js.x",
        private.partition("~")[0],
    ]
    results = site.device().subscribe(*[f"$mq9/{each}" for each in (*wrong, private)], qos=2)
    assert results == [Reason.TOPIC_FILTER_INVALID] * len(wrong) + [1]


def test_the_grant_is_needed_before_and_after_the_suback(site: FeedCluster) -> None:
    device = site.device()
    device.change_access(f"anyone may receive {site.box}\n")
    assert device.subscribe(f"$mq9/{site.other}", f"$share/workers/$mq9/{site.box}") == [
        Reason.NOT_AUTHORIZED,
        1,
    ]
    device.change_access("anyone may send >\n")
    site.fill(site.box, 2)
    assert not device.take()
    assert site.agent.command(f"MAILBOX.INFO.{site.box}")["groups"][0]["lag"] == 2
    device.change_access(f"anyone may receive {site.box}\n")
    site.advance(1)
    assert [each.is_duplicate for each in device.take()] == [False, False]


def test_the_audit_log_has_what_the_device_did() -> None:
    with closing(FeedCluster(audit_retention_s=86_400)) as site:
        device = site.device(f"$mq9/{site.box}")
        device.conversation.on_publications([Publish(f"$mq9/{site.box}", b"own", 1, packet_id=1)])
        assert device.drain() == [b"own"]
        site.advance(2)
        access = site["b"].broker.access
        access.load("anyone may receive $audit\n")
        site.agent.access = access.access_of(ANONYMOUS, "127.0.0.1")
        events = site.agent.command(f"AUDIT.READ.{site.slot(site.box)}")["events"]
    commands = [each["command"] for each in events if each.get("mailbox") == site.box]
    assert commands == ["MAILBOX.CREATE", "MSG.FETCH", "MSG.SEND", "MSG.FETCH", "MSG.ACK"]


@pytest.mark.parametrize("session", [{}, CLEAN], ids=["persistent", "clean"])
def test_a_subscription_continues_with_a_new_mailbox(
    site: FeedCluster, session: dict[str, Any]
) -> None:
    device = site.device(f"$mq9/{site.box}", **session)
    assert site.fill(site.box, 2) == device.drain()
    site.agent.command(f"MAILBOX.REMOVE.{site.box}")
    site.advance(5)
    site.agent.command("MAILBOX.CREATE", {"name": site.box})
    site.agent.send(site.box, b"new")
    site.advance(5)
    assert device.drain() == [b"new"]


def test_a_client_has_a_limited_number_of_mailboxes(site: FeedCluster) -> None:
    patterns = [
        f"$share/g{number}/$mq9/{site.box}" for number in range(MQTT_MAILBOXES_PER_CLIENT_MAX + 1)
    ]
    device = site.device()
    assert device.subscribe(*patterns) == [1] * MQTT_MAILBOXES_PER_CLIENT_MAX + [
        Reason.QUOTA_EXCEEDED
    ]
    assert device.subscribe(patterns[0]) == [1]
    device.unsubscribe(patterns[0])
    assert device.subscribe(patterns[-1]) == [1]


def test_idle_devices_send_no_requests_and_leave_the_places(site: FeedCluster) -> None:
    count = 20
    devices = [
        site.device(f"$mq9/{site.box}", name=f"d{number}", **CLEAN) for number in range(count)
    ]
    counters, forwarder = site["b"].broker.counters, site["a"].router.forwarder
    fetches = counters.fetches
    site.clock.advance(3600)
    site.advance(1)
    assert (counters.fetches, forwarder.in_flight, forwarder.bytes, forwarder.long_polls.used) == (
        fetches,
        0,
        0,
        0,
    )
    body = {"config": {"max_wait_ms": 9000}}
    for number in range(WAITERS_PER_MAILBOX_MAX - count // 2):
        (site.agent if number % 2 else site["b"].client()).publish(f"MSG.FETCH.{site.box}", body)
    site.run()
    assert site.waiting(site.box) == WAITERS_PER_MAILBOX_MAX + count // 2
    site.agent.send(site.box, b"to all")
    assert all(device.drain() == [b"to all"] for device in devices)


def shared_worker(site: FeedCluster, name: str = "device") -> SimulatedDevice:
    return site.device(f"$share/g/$mq9/{site.box}", name=name, **CLEAN)


@pytest.mark.parametrize("leaderless_s", [0, FORWARD_WAIT_S + 1])
def test_message_whose_reply_is_lost_with_the_leader_arrives(
    site: FeedCluster, leaderless_s: float
) -> None:
    worker = shared_worker(site)
    site.agent.send(site.box, b"received")
    assert len(worker.take()) == 1
    site.network.hold("a", "b")
    site.agent.send(site.box, b"lost")
    site.advance(2)
    site.remove_leader(site.slot(site.box))
    site.network.connect("a", "b")
    site.advance(leaderless_s)
    site.elect(site.slot(site.box), "a")
    site.advance(5)
    assert [each.payload for each in worker.take()] == [b"lost"]
    assert site["a"].broker.counters.fetched_messages == 1, "the first lease continues"


def test_message_that_is_refused_without_a_leader_returns(site: FeedCluster) -> None:
    worker = shared_worker(site)
    site.agent.send(site.box, b"work")
    [message] = worker.take()
    site.remove_leader(site.slot(site.box))
    worker.ack(message, reason=Reason.PACKET_TOO_LARGE)
    site.advance(FORWARD_WAIT_S + 1)
    site.elect(site.slot(site.box), "b")
    site.advance(10)
    assert worker.drain() == [b"work"]


def test_work_of_a_dead_worker_returns_after_a_second_hand_over(site: FeedCluster) -> None:
    worker, slot = shared_worker(site), site.slot(site.box)
    site.agent.send(site.box, b"work")
    assert len(worker.take()) == 1
    site.move(slot, "a")
    site.advance(2)
    partition = site["a"].partition(slot)
    assert partition is not None
    partition.stage_hand_over()
    site.remove_leader(slot)
    worker.close()
    site.elect(slot, "b")
    successor = shared_worker(site, "successor")
    site.advance(LEASE_S_MAX + 1)
    assert successor.drain() == [b"work"]

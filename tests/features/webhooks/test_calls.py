"""When a mailbox calls its webhook. The clock is simulated."""

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from standardwebhooks import Webhook

from broker_node.access.rules.principal import Identity, Principal
from broker_node.features.webhooks.calls import WebhookCalls
from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import RECONNECT_S, WEBHOOK_CALLS_PER_USER_MAX
from mq9.common.net.http_post import Outcome
from mq9.errors import error
from mq9.testing.broker import InProcessBroker
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.features.webhooks.recorded_calls import (
    FAILED,
    NETWORKS,
    RecordingSender,
    Seen,
    ack,
    fetch,
)
from tests.support.receiver import Receiver

SECRET = "whsec_" + "A" * 32


class WebhookMailbox:
    """A broker, and the mailbox `box` with a webhook."""

    def __init__(self, directory: Path, url: str) -> None:
        self.url = url
        self.broker = InProcessBroker(
            directory, embedding="none", sync=False, webhook_networks=NETWORKS
        )
        self.sender = RecordingSender([self.broker])
        self.client = self.broker.client()
        self.add("box")

    def add(self, name: str, **fields: Any) -> None:
        assert not self.client.command("MAILBOX.CREATE", {"name": name, **fields})["error"]
        assert not self.set(name)["error"]

    def set(self, name: str = "box", **fields: Any) -> dict[str, Any]:
        return self.client.command(f"WEBHOOK.SET.{name}", {"url": self.url, **fields})

    def get(self) -> dict[str, Any]:
        return dict(self.client.command("WEBHOOK.GET.box")["webhook"])

    def calls_in(self, seconds: float) -> list[Seen]:
        self.broker.advance(seconds)
        return self.sender.take()

    def restart(self) -> None:
        self.broker.restart()
        self.sender.attach(self.broker)
        self.client = self.broker.client()


@pytest.fixture
def site(tmp_path: Path, receiver: Receiver) -> Iterator[WebhookMailbox]:
    site = WebhookMailbox(tmp_path, receiver.url)
    yield site
    site.broker.close()


def test_many_messages_cause_one_call(site: WebhookMailbox) -> None:
    assert not site.calls_in(10)
    site.client.send_run("box", [(b"", b"secret text")] * 1000)
    [seen] = site.calls_in(0.2)
    assert seen.data == {"mail_address": "box", "groups": []}
    for _ in range(40):
        site.client.send("box", b"more")
        assert not site.calls_in(0.1)
    for message in fetch(site.client, num_msgs=1000) + fetch(site.client, num_msgs=1000):
        ack(site.client, message["msg_id"])
    assert not site.calls_in(30)


@pytest.mark.parametrize(
    "outcome",
    [pytest.param(Outcome("", 204), marks=pytest.mark.slow), FAILED],
    ids=["nobody comes", "fails"],
)
def test_pauses_grow(site: WebhookMailbox, outcome: Outcome) -> None:
    site.sender.outcome = outcome
    site.client.send("box", b"work")
    calls = site.calls_in(1020)
    pauses = [later.time_s - earlier.time_s for earlier, later in pairwise(calls)]
    assert all(
        0.999 <= pause / due <= 1.101
        for pause, due in zip(pauses, (5, 10, 20, 40, 80, 160, 300, 300), strict=True)
    )
    assert len({seen.call_id for seen in calls}) == (1 if outcome.problem else 9)
    webhook = site.get()
    assert (webhook["calls"], webhook["failures"], webhook["problem"]) == (
        9,
        9 if outcome.problem else 0,
        outcome.problem,
    )


@pytest.mark.parametrize("restarts", [False, True])
def test_calls_follow_the_rate_limit(site: WebhookMailbox, restarts: bool) -> None:
    site.client.command("MAILBOX.UPDATE.box", {"rate_limit": 1 / 20})
    site.client.send_run("box", [(b"", b"work")] * 4)
    for msg_id in range(1, 4):
        assert len(site.calls_in(0.3)) == 1
        assert fetch(site.client)[0]["msg_id"] == msg_id
        ack(site.client, msg_id)
        if restarts:
            site.restart()
        assert not site.calls_in(19.9)
    site.calls_in(0.3)
    ack(site.client, fetch(site.client)[0]["msg_id"])
    site.client.send("box", b"more")
    assert not site.calls_in(5)
    site.client.command("MAILBOX.UPDATE.box", {"rate_limit": 0})
    assert len(site.calls_in(1.2)) == 1


@pytest.mark.parametrize("restarts", [False, True])
def test_no_call_for_a_key_without_a_free_place(site: WebhookMailbox, restarts: bool) -> None:
    site.client.command("MAILBOX.UPDATE.box", {"key_limit": 1, "ack_wait": 600})
    for _ in range(2):
        site.client.send("box", b"work", fair_key="a")
    fetch(site.client)
    if restarts:
        site.restart()
    site.client.send("box", b"work", fair_key="a")
    assert not site.calls_in(20)
    site.client.send("box", b"work", fair_key="b")
    assert len(site.calls_in(0.2)) == 1
    assert fetch(site.client)[0]["msg_id"] == 4
    ack(site.client, 1, outcome="retry", delay=20)
    assert not site.calls_in(19.9)
    assert len(site.calls_in(1.2)) == 1
    assert fetch(site.client)[0]["msg_id"] == 1
    assert not site.calls_in(20)
    ack(site.client, 1)
    assert len(site.calls_in(0.2)) == 1


def test_each_retry_delay_ends_with_a_call(site: WebhookMailbox) -> None:
    site.client.command("MAILBOX.UPDATE.box", {"retry_delay": [3]})
    site.client.send("box", b"work")
    for _ in range(6):
        assert len(site.calls_in(1.2)) == 1
        ack(site.client, fetch(site.client)[0]["msg_id"], outcome="retry")
        assert not site.calls_in(2.9)


def test_no_call_for_a_task_that_is_canceled_in_its_pause(site: WebhookMailbox) -> None:
    task = site.client.send("box", b"work", task="new")["task"]
    ack(site.client, fetch(site.client)[0]["msg_id"], outcome="retry", delay=5)
    site.client.command(f"TASK.CANCEL.box.{task}")
    assert not site.calls_in(20)


def test_a_frozen_worker_does_not_prevent_the_call(site: WebhookMailbox) -> None:
    frozen = site.broker.client()
    frozen.freeze()
    frozen.publish(
        "MSG.FETCH.box", {"group_name": "g", "config": {"window": 1, "ack_wait_ms": 5000}}
    )
    site.client.send("box", b"work")
    assert not site.calls_in(4.9)
    assert len(site.calls_in(1.2)) == 1


def test_function_takes_one_message_for_each_call(site: WebhookMailbox) -> None:
    site.client.send_run("box", [(b"", b"work")] * 5)
    for msg_id in range(1, 6):
        assert len(site.calls_in(1.11)) == 1
        assert fetch(site.client)[0]["msg_id"] == msg_id
        ack(site.client, msg_id)
    assert not site.calls_in(20)


def test_waiting_worker_needs_no_call(site: WebhookMailbox) -> None:
    """Also if its window is full. When it crashes, its group needs another one."""
    worker = site.broker.client()
    fetch(worker, window=1, stream=True, fence=True, max_wait_ms=None)
    site.client.send("box", b"one")
    site.client.send("box", b"two")
    assert not site.calls_in(20)
    assert len(worker.outcomes) == 1
    worker.close()
    assert site.calls_in(1.1)[0].data["groups"] == ["g"]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_message_of_a_crashed_worker(site: WebhookMailbox, is_restarted: bool) -> None:
    site.client.send("box", b"work", task="new")
    worker = site.broker.client()
    assert fetch(worker, fence=True)
    assert not site.calls_in(20)
    site.restart() if is_restarted else worker.close()
    assert not site.calls_in(min(RECONNECT_S, 10) - 1)
    assert site.calls_in(RECONNECT_S)


def test_function_that_always_crashes(site: WebhookMailbox) -> None:
    site.client.send("box", b"poison")
    calls = 0
    for _ in range(100):
        if site.calls_in(1):
            calls += 1
            worker = site.broker.client()
            assert fetch(worker)
            worker.close()
    # the first one, one after the group has taken the message, and then after 5, 10, 20 and 40 s
    assert calls == 6


@pytest.mark.parametrize("way", ["delay", "retry"])
def test_due_messages_after_a_restart(site: WebhookMailbox, way: str) -> None:
    """No client sends a request after the restart."""
    if way == "delay":
        site.client.send("box", b"later", delay=30)
    else:
        site.client.send("box", b"later")
        [message] = fetch(site.client, fence=True)
        assert not ack(site.client, 1, outcome="retry", delay=30, fence=message["fence"])["error"]
    site.restart()
    assert not site.calls_in(29)
    assert len(site.calls_in(3)) == 1


def test_acknowledged_ranges_are_no_work(site: WebhookMailbox) -> None:
    site.client.send_run("box", [(b"", b"work")] * 3)
    fetch(site.client, num_msgs=3)
    ack(site.client, 2)
    ack(site.client, 3)
    site.restart()
    assert len(site.calls_in(1)) == 1
    assert fetch(site.client)[0]["msg_id"] == 1
    assert not site.calls_in(20)


def test_other_group_does_not_hide_work(site: WebhookMailbox) -> None:
    fetch(site.client, group="sleeps")
    fetch(site.broker.client(), group="awake", window=10, stream=True, fence=True, max_wait_ms=None)
    site.client.send("box", b"work")
    assert [seen.data["groups"] for seen in site.calls_in(1)] == [["sleeps"]]


def test_retry_after_and_gone(site: WebhookMailbox) -> None:
    site.sender.outcome = Outcome("status 429", 429, 60)
    site.client.send("box", b"work")
    assert len(site.calls_in(59)) == 1
    site.sender.outcome = Outcome("status 410", 410)
    assert len(site.calls_in(30)) == 1
    site.restart()
    assert not site.calls_in(30)
    assert "until the webhook is set again" in site.get()["problem"]
    site.set()
    assert len(site.calls_in(2)) == 1


def test_signature_is_that_of_the_official_library(site: WebhookMailbox) -> None:
    """It has the real time, which can differ from the time of the broker."""
    site.broker.clock.set_shift(3_600_000)
    site.client.send("box", b"work")
    [seen] = site.calls_in(0.5)
    now = datetime.fromtimestamp(site.broker.clock.real_ms() // 1000, UTC)
    assert seen.call.headers["webhook-signature"] == Webhook(site.get()["secret"]).sign(
        seen.call_id, now, seen.call.body.decode()
    )


def test_set_keeps_the_secret_and_the_pause(site: WebhookMailbox) -> None:
    secret = site.get()["secret"]
    site.client.send("box", b"work")
    assert len(site.calls_in(1)) == 1
    assert site.set()["webhook"]["secret"] == secret
    assert not site.calls_in(3)
    assert site.set(secret=SECRET + "\r\n")["webhook"]["secret"] == SECRET
    assert len(site.calls_in(1)) == 1
    for wrong in ("A" * 32, "whsec_AAAA", SECRET + "!", "whsec_" + "A" * 100, "whsec_" + "ä" * 32):
        reply = site.set(secret=wrong)
        assert reply["code"] == "INVALID_REQUEST"
        assert wrong not in reply["error"]
    site.restart()
    assert (site.get()["secret"], site.get()["calls"]) == (SECRET, 2)


@pytest.mark.parametrize("storage", ["disk", "memory"])
@pytest.mark.parametrize("end", ["WEBHOOK.REMOVE", "MAILBOX.REMOVE", "ttl"])
def test_nothing_remains(site: WebhookMailbox, end: str, storage: str) -> None:
    """The webhook ends while its call runs."""
    site.client.command("WEBHOOK.REMOVE.box")
    site.add("other", ttl=3 if end == "ttl" else 0, storage=storage)
    site.sender.outcome = None
    site.client.send("other", b"work")
    [seen] = site.calls_in(1)
    assert end == "ttl" or not site.client.command(f"{end}.other")["error"]
    site.broker.advance(5)
    seen.call.done(FAILED)
    assert not site.calls_in(20)
    partition = site.broker.broker.partition
    assert not any(
        each.store.keys(Table.WEBHOOK, b"", b"\xff", 1)
        for each in (partition.durable, partition.memory)
    )
    assert (
        site.broker.broker.parts[WebhookCalls].webhooks.used,
        partition.mailboxes.before_commit,
    ) == (0, None)
    site.client.command("MAILBOX.CREATE", {"name": "other"})
    assert site.client.command("WEBHOOK.GET.other")["code"] == "WEBHOOK_NOT_FOUND"


@pytest.mark.unfinished("WebhookCalls")
def test_slow_receivers_delay_only_their_user(site: WebhookMailbox) -> None:
    site.sender.outcome = None
    site.client.account = Principal("eve")
    for number in range(WEBHOOK_CALLS_PER_USER_MAX + 2):
        site.add(f"slow{number}")
        site.client.send(f"slow{number}", b"work")
    running = site.calls_in(1)
    assert len(running) == WEBHOOK_CALLS_PER_USER_MAX
    site.client.send("box", b"work")
    assert [seen.data["mail_address"] for seen in site.calls_in(1)] == ["box"]
    running[0].call.done(FAILED)
    assert len(site.calls_in(1)) == 1


def test_only_the_owner_and_no_token(site: WebhookMailbox) -> None:
    address = site.client.command("MAILBOX.CREATE", {"name": "own", "private": True})[
        "mail_address"
    ]
    secret = site.set(address)["webhook"]["secret"]
    for command in ("SET", "GET", "REMOVE"):
        assert (
            site.client.command(f"WEBHOOK.{command}.own", {"url": site.url})["code"]
            == "MAILBOX_NOT_FOUND"
        )
    site.client.send("own", b"work")
    [seen] = site.calls_in(1)
    assert seen.data["mail_address"] == "own"
    assert address.partition("~")[2] not in repr(seen.call[:3])
    assert secret.removeprefix("whsec_") not in repr(site.client.command(f"MAILBOX.INFO.{address}"))


def test_task_names_the_webhook_as_its_reason(site: WebhookMailbox) -> None:
    access, boss = site.broker.broker.access, site.broker.client()
    access.load("eve may manage, send box")
    site.client.access = access.access_of(Identity(Principal("eve"), "key", ""), "192.0.2.1")
    site.set()
    site.sender.outcome = FAILED
    get = f"TASK.GET.box.{site.client.send('box', b'work', task='new')['task']}"
    site.calls_in(1)
    assert boss.command(get, {"why": True})["waiting"]["text"].endswith(f"fails: {FAILED.problem}")
    assert site.client.command(get, {"why": True})["waiting"]["text"].endswith("fails")
    access.load("eve may send box")
    site.calls_in(6)
    assert boss.command(get, {"why": True})["waiting"]["code"] == "missing_grant"


def test_calls_end_with_the_grant(site: WebhookMailbox) -> None:
    access = site.broker.broker.access
    access.load("eve may manage, send box")
    site.client.access = access.access_of(Identity(Principal("eve"), "key", ""), "192.0.2.1")
    site.set()
    site.client.send("box", b"work")
    assert len(site.calls_in(1)) == 1
    access.load("eve may send box")
    assert not site.calls_in(30)
    site.client = site.broker.client()
    assert "may not manage" in site.get()["problem"]


class _FullStore(MemoryStore):
    is_full = False

    def commit(self, batch: Batch) -> None:
        if self.is_full and batch:
            raise error("STORAGE_FULL")
        super().commit(batch)


@pytest.mark.parametrize("command", ["WEBHOOK.SET", "WEBHOOK.REMOVE", "MAILBOX.REMOVE"])
def test_failed_commit_keeps_the_webhook(receiver: Receiver, command: str) -> None:
    store = _FullStore()
    broker = InProcessBroker(store=store, embedding="none", webhook_networks=NETWORKS)
    sender, client = RecordingSender([broker]), broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.command("WEBHOOK.SET.box", {"url": receiver.url})
    store.is_full = True
    assert (
        client.command(f"{command}.box", {"url": receiver.url + "/new"})["code"] == "STORAGE_FULL"
    )
    store.is_full = False
    broker.advance(1)
    client.send("box", b"work")
    broker.advance(1)
    assert [seen.call.url for seen in sender.take()] == [receiver.url]
    broker.close()


def test_audit_log_has_no_secret(receiver: Receiver) -> None:
    broker = InProcessBroker(embedding="none", audit_retention_s=3600, webhook_networks=NETWORKS)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.command("WEBHOOK.SET.box", {"url": receiver.url, "secret": SECRET})
    client.command("WEBHOOK.GET.box")
    client.command("WEBHOOK.REMOVE.box")
    rows = b"".join(row for _, row in broker.broker.store.scan(Table.AUDIT, b"", b"\xff", 100))
    assert all(b"WEBHOOK." + verb in rows for verb in (b"SET", b"GET", b"REMOVE"))
    assert not any(text.encode() in rows for text in (SECRET.removeprefix("whsec_"), receiver.url))
    broker.close()


def test_webhook_in_memory_stays_after_a_merge(receiver: Receiver) -> None:
    cluster = InProcessCluster("a", webhook_networks=NETWORKS)
    client, url = cluster["a"].client(), receiver.url
    client.command("MAILBOX.CREATE", {"name": "box", "storage": "memory"})
    client.command("WEBHOOK.SET.box", {"url": url})
    cluster.reshape({range(SLOTS): "a"})
    assert client.command("WEBHOOK.GET.box")["webhook"]["url"] == url
    cluster.close()


def test_sleeping_task_causes_a_call_only_when_it_continues(site: WebhookMailbox) -> None:
    task = site.client.send("box", b"work", task="new")["task"]
    [message] = fetch(site.client, fence=True)
    body = {"fence": message["fence"], "wait": {"until_ms": site.broker.clock.wall_ms() + 60_000}}
    assert not site.client.command(f"TASK.UPDATE.box.{task}", body)["error"]
    site.restart()
    assert not site.calls_in(59)
    assert len(site.calls_in(3)) == 1


@pytest.mark.parametrize("duration", [0, 20])
def test_paused_mailbox_calls_only_afterwards(site: WebhookMailbox, duration: int) -> None:
    site.client.command("MAILBOX.PAUSE.box", {"duration": duration})
    site.client.send("box", b"work")
    assert not site.calls_in(10)
    site.restart()
    assert not site.calls_in(9.5)
    if not duration:
        site.client.command("MAILBOX.RESUME.box")
    assert len(site.calls_in(2)) == 1

"""Contexts compared with a simple model, on one broker and in a cluster; and contexts while leaders change."""

import json
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final

import pytest

from broker_node.access.rules.principal import Identity, Principal
from mq9.common.config.limits import FORWARD_WAIT_S
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.random_shards import reshape_at_random
from tests.mailbox.context.contexts import message_at, texts
from tests.mailbox.writing.sends import fetch, stored

GRANTS: Final = """
anyone may send, manage >
anyone may manage $mailboxes
anyone may receive $agents
anyone may manage $agents.>
reader may receive >
banned may receive >
banned never receive >
"""
WORDS: Final = ("train", "hotel", "price", "größe", "цена", "价格", "😀", '"', "\\", "\r\n")
STEPS: Final = 120


@dataclass
class Session:
    """What a session contains."""

    address: str  # complete
    # by id: recipient, text, end in seconds
    messages: dict[int, tuple[str, str, float]] = field(default_factory=dict)
    keys: dict[str, int] = field(default_factory=dict)
    ids: Iterator[int] = field(default_factory=lambda: count(1))

    @property
    def public(self) -> str:
        return self.address.partition("~")[0]


class ModelledSessions:
    """Three sessions, of which one has no owner token, on one broker or in a cluster."""

    def __init__(self, seed: int, *, is_cluster: bool, has_grants: bool) -> None:
        self.random = random.Random(seed)
        self.cluster = InProcessCluster("abc") if is_cluster else None
        self.brokers = (
            list(self.cluster.brokers.values())
            if self.cluster
            else [InProcessBroker(embedding="none")]
        )
        self.has_grants = has_grants
        for broker in self.brokers:
            broker.broker.access.load(GRANTS if has_grants else None)
        self.boxes = [self.create(name=f"box{number}") for number in range(3)]
        self.sessions = [
            Session(self.create(name="talk")),
            Session(self.create()),
            Session(self.create(name="own", private=True)),
        ]

    def client(self, name: str = "reader") -> InProcessClient:
        broker = self.random.choice(self.brokers)
        client = broker.client()
        client.access = broker.broker.access.access_of(
            Identity(Principal(name), "key", ""), "192.0.2.1"
        )
        return client

    def create(self, **body: object) -> str:
        address: str = self.client().command("MAILBOX.CREATE", body)["mail_address"]
        return address

    def text(self) -> str:
        return f"m{self.random.random()} " + " ".join(
            self.random.choices(WORDS, k=self.random.choice((1, 5, 200)))
        )

    def store(self, session: Session) -> None:
        text, key, ttl_s = (
            self.text(),
            self.random.choice(("", "", "summary", "state")),
            self.random.choice((0, 0, 3)),
        )
        priority = self.random.choice(("low", "normal", "urgent"))
        msg_id = self.client().send(
            session.public, text.encode(), key=key, ttl=ttl_s, priority=priority
        )["msg_id"]
        assert msg_id == next(session.ids)
        session.messages[msg_id] = (
            session.public,
            text,
            self.brokers[0].clock.monotonic_s() + (ttl_s or 1e9),
        )
        if key:
            session.messages.pop(session.keys.get(key, 0), None)
            session.keys[key] = msg_id

    def delete(self, session: Session) -> None:
        msg_id = self.random.choice(list(session.messages) or [0])
        self.client().command(f"MSG.DELETE.{session.address}.{msg_id}")
        session.messages.pop(msg_id, None)

    def wait(self, session: Session) -> None:
        self.brokers[0].advance(2)
        if self.cluster is not None:
            if self.random.random() < 0.5:
                reshape_at_random(self.cluster, self.random)
            address = self.random.choice((session.public, *self.boxes))
            self.cluster.move(self.cluster.slot(address), self.random.choice("abc"))

    def ask(self, session: Session) -> None:
        name = self.random.choice(("reader", "reader", "writer", "banned"))
        address = self.random.choice(
            (session.address, session.address, session.public, f"{session.public}~{'a' * 26}")
        )
        if not self.has_grants:
            may_read = address == session.address
        else:
            may_read = name != "banned" and (
                address == session.address if "~" in address else name == "reader"
            )
        box, text, budget = (
            self.random.choice(self.boxes),
            self.text(),
            self.random.choice((1024, 1500, 8192)),
        )
        reply = self.client(name).send(box, text.encode(), session=address, context=budget)
        assert reply.get("code") == (None if may_read else "FORBIDDEN")
        if may_read:
            message = message_at(self.client(), box, reply["msg_id"])
            assert "~" not in str(message["headers"])
            self.check(session, message["headers"]["mq9-context"], budget)
            session.messages[next(session.ids)] = box, text, 1e18

    def check(self, session: Session, header: str, budget: int) -> None:
        assert len(header.encode()) <= budget
        context = json.loads(header)
        now_s = self.brokers[0].clock.monotonic_s()
        live = {msg_id: each for msg_id, each in session.messages.items() if each[2] > now_s}
        for each in context["messages"]:
            to, text, _ = live[each["id"]]
            is_verbatim = all(piece in text for piece in each["text"].split("\n[...]\n"))
            assert (each["to"], is_verbatim, each.get("cut", False)) == (
                to,
                True,
                each["text"] != text,
            )
            assert each.get("summary", False) == (each["id"] == session.keys.get("summary"))
        ids = [each["id"] for each in context["messages"]]
        summary = [msg_id for msg_id in live if msg_id == session.keys.get("summary")]
        others = sorted(set(ids) - set(summary))
        assert ids == summary + others
        assert others[-1:] == sorted(live.keys() - summary)[-1:]
        assert context["omitted"] == len(live) - len(ids)

    def close(self) -> None:
        for broker in self.brokers:
            broker.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 30))]
)
@pytest.mark.parametrize("has_grants", [False, True])
@pytest.mark.parametrize("is_cluster", [False, True])
def test_context_has_only_live_messages_the_sender_may_read(
    is_cluster: bool, has_grants: bool, seed: int
) -> None:
    world = ModelledSessions(seed, is_cluster=is_cluster, has_grants=has_grants)
    for step in world.random.choices(
        (world.store, world.ask, world.delete, world.wait), (4, 5, 1, 1), k=STEPS
    ):
        step(world.random.choice(world.sessions))
    world.close()


def test_agent_send_gets_a_context_with_the_same_grant() -> None:
    world = ModelledSessions(0, is_cluster=False, has_grants=True)
    broker, header = (
        world.brokers[0],
        header_block(capability="translate", task="new", session="talk", context=1024),
    )

    def call(name: str, command: str, body: Any, header: bytes = b"") -> dict[str, Any]:
        client = world.client(name)
        reply = client.publish(command, body, header)
        broker.loop.run_until(lambda: bool(client.received))
        return client.decode(reply)

    assert (
        call(
            "reader", "AGENT.REGISTER", {"name": "t", "description": "translate", "mailbox": "box0"}
        )["error"]
        == ""
    )
    world.client().send("talk", b"earlier")
    assert call("writer", "AGENT.SEND", b"job", header)["code"] == "FORBIDDEN"
    assert call("reader", "AGENT.SEND", b"job", header)["mail_address"] == "box0"
    assert texts(json.loads(fetch(world.client(), "box0")["headers"]["mq9-context"])) == ["earlier"]
    world.close()


def test_event_loses_a_result_that_the_grant_does_not_permit() -> None:
    world = ModelledSessions(0, is_cluster=False, has_grants=True)
    world.brokers[0].broker.access.load(
        "anyone may receive >\nanyone may send box0\nanyone may send talk max-bytes=1KiB"
    )
    client = world.client()
    task = client.send("box0", b"job", task="new", session="talk")["task"]
    client.command(
        f"TASK.UPDATE.box0.{task}",
        {"fence": fetch(client, "box0")["fence"], "state": "completed", "result": "x" * 1998},
    )
    event = json.loads(stored(client, "talk")[-1]["payload"])
    assert (event["state"], event["result_bytes"], "result" in event) == ("completed", 2000, False)
    world.close()


def test_event_with_a_policy_tag_does_not_show_its_task() -> None:
    world = ModelledSessions(0, is_cluster=False, has_grants=True)
    world.brokers[0].broker.access.load("anyone may send, receive >\ncheck talk card=tag")
    client, result = world.client(), "Paid with 4111 1111 1111 1111"
    task = client.send("box0", b"job", task="new", session="talk")["task"]
    client.command(
        f"TASK.UPDATE.box0.{task}",
        {"fence": fetch(client, "box0")["fence"], "state": "completed", "result": result},
    )
    assert stored(client, "talk")[-1]["tags"] == ["task", "policy:card"]
    client.send("box1", b"next", session="talk", context=1024)
    assert texts(json.loads(stored(client, "box1")[0]["headers"]["mq9-context"])) == ["job", result]
    world.close()


class Pair:
    """A mailbox on broker a, a session on broker b, and a client of broker c."""

    def __init__(self) -> None:
        self.cluster = InProcessCluster("abc")
        self.box, self.session = self.cluster.address_at("a"), self.cluster.address_at("b", "talk")
        self.client = self.cluster["c"].client()
        for name in (self.box, self.session):
            self.client.command("MAILBOX.CREATE", {"name": name})

    def publish(self, number: int) -> bytes:
        header = header_block(session=self.session, context=1024, msg_id=number)
        return self.client.publish(f"MSG.SEND.{self.box}", b"m%d" % number, header)

    def contexts(self) -> list[list[str]]:
        return [
            texts(json.loads(each["headers"]["mq9-context"]))
            for each in stored(self.client, self.box)
        ]

    def waiting_bytes(self) -> int:
        return sum(
            broker.router.partitions_here._host.histories.waiting.used
            for broker in self.cluster.brokers.values()
        )


@pytest.fixture
def pair() -> Iterator[Pair]:
    pair = Pair()
    yield pair
    assert pair.waiting_bytes() == 0
    pair.cluster.close()


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["mailbox moves", "session moves", "link breaks"])
def test_order_and_contexts_survive_a_change_of_leader(failure: str) -> None:
    for iterations in count():
        pair = Pair()
        cluster = pair.cluster
        replies = [pair.publish(number) for number in range(3)]
        for _ in range(iterations):
            cluster.loop.turn()
        is_last = len(pair.client.received) == len(replies)
        if failure == "link breaks":
            cluster.network.cut("a", "b")
            cluster.network.connect_all()
        else:
            cluster.move(
                cluster.slot(pair.box if failure == "mailbox moves" else pair.session), "c"
            )
        cluster.advance(2)
        assert [pair.client.decode(reply).get("msg_id") for reply in replies] == [1, 2, 3], (
            iterations
        )
        assert pair.contexts() == [[], ["m0"], ["m0", "m1"]], iterations
        assert pair.waiting_bytes() == 0
        cluster.close()
        if is_last:
            break


def test_context_waits_for_a_result_that_is_on_its_way(pair: Pair) -> None:
    client = pair.client
    task = client.send(pair.box, b"question", task="new", session=pair.session)["task"]
    pair.cluster.network.hold("a", "b")
    client.command(
        f"TASK.UPDATE.{pair.box}.{task}",
        {"fence": fetch(client, pair.box)["fence"], "state": "completed", "result": "answer"},
    )
    pair.publish(1)
    pair.cluster.run()
    pair.cluster.network.release("a", "b")
    pair.cluster.run()
    assert texts(json.loads(message_at(client, pair.box, 2)["headers"]["mq9-context"])) == [
        "question",
        "answer",
    ]


def test_message_is_rejected_while_its_session_has_no_leader(pair: Pair) -> None:
    slot = pair.cluster.slot(pair.session)
    pair.cluster.remove_leader(slot)
    pair.cluster.announce(slot)
    replies = [pair.publish(number) for number in range(5)]
    pair.cluster.advance(FORWARD_WAIT_S + 2)
    assert [pair.client.decode(reply).get("code") for reply in replies] == ["UNAVAILABLE"] * 5
    assert pair.contexts() == []

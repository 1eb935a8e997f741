"""Messages between clusters: options, refusals, limits, and a peer that is away."""

from typing import Any

import pytest

from broker_node.core import spawn
from broker_node.features.federation.replies import ask
from broker_node.features.federation.rows import Kind
from broker_node.features.federation.wire import NO_ID, Call
from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import PEER_KEEP_S, PEER_MARK_KEEP_S
from mq9.errors import Mq9Error, error
from tests.cluster.in_process_cluster import SLOTS
from tests.features.federation.conftest import MakeSite
from tests.features.federation.link_requests import ack_with_sends
from tests.features.federation.linked_sites import FederatedSite, Wire, copy_of

DAY_S = 86_400


def pass_time(site: FederatedSite, seconds: float) -> None:
    """Without the ticks in between."""
    site.clock.advance(seconds)
    site.loop.advance(2)


def rows(site: FederatedSite, kind: Kind) -> list[bytes]:
    return [key for key in site.store.keys(Table.PEER, b"", b"\xff" * 9, 1000) if key[2] == kind]


def test_message_arrives_with_its_options_and_its_sender(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    us.load("planner may send $peers.eu.orders.>")
    planner = us.user("planner")
    assert planner.send("orders.in@eu", b"old", key="k") == {"error": "", "msg_id": -1}
    for expected in ({}, {"duplicate": True}):
        reply = planner.send(
            "orders.in@eu", b"new", key="k", priority="urgent", tags="a,b", msg_id="1"
        )
        assert reply == {"error": "", "msg_id": -1, **expected}
    wire.run()
    [message] = eu.messages("orders.in")
    assert (message["payload"], message["priority"], message["tags"]) == (
        "new",
        "urgent",
        ["a", "b"],
    )
    assert message["headers"]["mq9-from"] == "planner@us"
    wire.run(2)
    assert (us.status().sent, us.status().waiting_bytes, eu.status().received) == (2, 0, 2)


def test_bursts_keep_their_order(us: FederatedSite, eu: FederatedSite, wire: Wire) -> None:
    us.create("here")
    messages = [
        (("orders.in@eu", "here@us", "here")[number % 3], b"", b"%d" % number)
        for number in range(900)
    ]
    assert not [reply for reply in us.operator.send_mixed(messages) if reply["error"]]
    wire.run()
    assert eu.payloads("orders.in") == [str(number) for number in range(0, 900, 3)]
    assert us.payloads("here@us") == [str(number) for number in range(900) if number % 3]


def test_acknowledgement_and_its_message_are_one_commit(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    us.create("work", "log")
    us.operator.send("work", b"1")
    us.operator.send("work", b"2")
    assert not ack_with_sends(
        us.operator,
        "work",
        {"to": "orders.in@eu", "payload": "1"},
        {"to": "log@us", "payload": "1"},
    )["error"]
    reply = ack_with_sends(
        us.operator,
        "work",
        {"to": "orders.in@eu", "payload": "2"},
        {"to": "log@asia", "payload": "2"},
    )
    assert reply["code"] == "MAILBOX_NOT_FOUND"
    wire.run()
    assert eu.payloads("orders.in") == us.payloads("log") == ["1"]


def test_messages_wait_a_week_and_their_times_continue(
    us: FederatedSite, eu: FederatedSite
) -> None:
    us.operator.send("orders.in@eu", b"expired", ttl=DAY_S)
    us.operator.send("orders.in@eu", b"plain")
    us.operator.send("orders.in@eu", b"short", ttl=7 * DAY_S + 60)
    us.operator.send("orders.in@eu", b"late", delay=7 * DAY_S + 120)
    us.loop.advance(1)
    pass_time(us, 7 * DAY_S)
    status = us.status()
    assert (
        status.connected,
        status.waiting_messages,
        status.expired,
        status.oldest_s // DAY_S,
    ) == (False, 3, 1, 7)
    Wire(us, eu).run(2)
    assert eu.payloads("orders.in") == ["plain", "short"]
    pass_time(eu, 120)
    assert eu.payloads("orders.in") == ["plain", "late"]
    assert us.payloads("refused.eu") == []


def test_peer_that_never_answers(us: FederatedSite, eu: FederatedSite) -> None:
    wire = Wire(us, eu)
    us.operator.send("orders.in@eu", b"first")
    us.loop.advance(20)
    assert wire.ends[0].link.is_closed
    us.operator.send("orders.in@eu", b"second")
    us.loop.advance(1)
    pass_time(us, PEER_KEEP_S)
    first, second = [
        message["headers"]["mq9-dead-letter-error"] for message in us.messages("refused.eu")
    ]
    assert first.endswith("it may have arrived")
    assert second.endswith("--peer-keep-s")
    assert not rows(us, Kind.QUEUE)


def test_refusals_survive_a_lost_receipt(us: FederatedSite, make_site: MakeSite) -> None:
    eu = make_site("eu", "us", max_payload=1000)
    eu.load("us may send orders.>", "us never send orders.> priority=critical")
    eu.create("orders.in", "secret")
    for address, payload, priority in (
        ("orders.in", b"critical", "critical"),
        ("orders.in", b"x" * 1001, "normal"),
        ("orders.in", b"good", "normal"),
        ("orders.new", b"early", "normal"),
        ("secret", b"secret", "normal"),
        ("nothing", b"nothing", "normal"),
    ):
        us.operator.send(f"{address}@eu", payload, priority=priority)
    wire = Wire(us, eu)
    us.loop.advance(2)
    wire.move(0)
    eu.loop.run()
    wire.cut()
    eu.create("orders.new")
    Wire(us, eu).run(5)
    assert (eu.payloads("orders.in"), eu.payloads("orders.new"), eu.payloads("secret")) == (
        ["good"],
        [],
        [],
    )
    letters = {each["payload"][:8]: each["headers"] for each in us.messages("refused.eu")}
    assert {
        name: each["mq9-dead-letter-error"].partition(":")[0] for name, each in letters.items()
    } == {
        "critical": "FORBIDDEN",
        "xxxxxxxx": "PAYLOAD_TOO_LARGE",
        "early": "MAILBOX_NOT_FOUND",
        "secret": "FORBIDDEN",
        "nothing": "FORBIDDEN",
    }
    assert letters["early"]["mq9-dead-letter-from"] == "orders.new@eu"


def test_full_mailbox_and_rate_delay_only_their_messages(
    us: FederatedSite, make_site: MakeSite
) -> None:
    eu = make_site("eu", "us", max_mailbox_messages=5)
    eu.load("us may send full", "us may send slow rate=2/s", "us may send free")
    assert not eu.operator.command("MAILBOX.CREATE", {"name": "full", "retention": "forever"})[
        "error"
    ]
    eu.create("slow", "free")
    for address, count in (("full", 6), ("slow", 5), ("free", 5)):
        for number in range(count):
            us.operator.send(f"{address}@eu", b"%d" % number)
    wire = Wire(us, eu)
    wire.run(1)
    assert len(eu.payloads("slow")) < len(eu.payloads("free")) == 5
    wire.run(8)
    assert eu.payloads("slow") == eu.payloads("full") == list("01234")
    assert us.status().problem == "a mailbox waits: MAILBOX_FULL"
    eu.operator.command("MSG.DELETE.full.1")
    wire.run(20)
    assert eu.payloads("full") == list("12345")
    assert (us.payloads("refused.eu"), us.status().problem) == ([], "")


def test_one_user_cannot_fill_the_outbox(make_site: MakeSite, eu: FederatedSite) -> None:
    us = make_site("us", "eu,asia", peer_max_bytes=1 << 20)
    us.load("anyone may send $peers.>")
    greedy = us.user("greedy")
    replies = [greedy.send("orders.in@eu", b"x" * 20_000) for _ in range(60)]
    assert replies[-1]["code"] == "UNAVAILABLE"
    assert "--peer-max-bytes" in replies[-1]["error"]
    assert not us.user("modest").send("orders.in@eu", b"x")["error"]
    assert not greedy.send("orders.in@asia", b"x")["error"]
    again = make_site("us", "eu,asia", peer_max_bytes=1 << 20, store=copy_of(us.store))
    again.load("anyone may send $peers.>")
    assert again.user("greedy").send("orders.in@eu", b"x")["code"] == "UNAVAILABLE"
    Wire(again, eu).run(3)
    assert len(eu.payloads("orders.in")) == 1 + sum(not reply["error"] for reply in replies)
    assert not again.user("greedy").send("orders.in@eu", b"x")["error"]


@pytest.mark.parametrize("kind", [Kind.QUEUE, Kind.WAITING])
def test_corrupt_row_does_not_block_the_others(
    us: FederatedSite, eu: FederatedSite, make_site: MakeSite, kind: Kind
) -> None:
    for payload in (b"1", b"2", b"3"):
        us.operator.send("orders.in@eu", payload)
    store, batch = copy_of(us.store), Batch()
    batch.put(Table.PEER, rows(us, kind)[0], b"damaged")
    store.commit(batch)
    again = make_site("us", "eu", store=store)
    Wire(again, eu).run(3)
    assert eu.payloads("orders.in") == (["1", "2", "3"] if kind is Kind.QUEUE else ["2", "3"])
    assert again.status().waiting_bytes == 0


class FailingStore(MemoryStore):
    """Rejects the commits with rows of the table PEER whose numbers are in `failing`."""

    def __init__(self, *failing: int) -> None:
        super().__init__()
        self.failing = set(failing)
        self._commits = 0

    def commit(self, batch: Batch) -> None:
        if batch.tables.get(Table.PEER):
            self._commits += 1
            if self._commits in self.failing:
                self.failing.remove(self._commits)
                raise error("STORAGE_FULL")
        super().commit(batch)


@pytest.mark.parametrize(
    ("sender_fails", "receiver_fails"), [((1,), ()), ((2,), (1,)), ((3, 4), (2,)), ((), (2, 3, 5))]
)
def test_failed_commits_lose_and_double_nothing(
    sender_fails: tuple[int, ...], receiver_fails: tuple[int, ...]
) -> None:
    """The batches are so large that the receiver needs several commits."""
    stores = FailingStore(*sender_fails), FailingStore(*receiver_fails)
    us, eu = FederatedSite("us", "eu", store=stores[0]), FederatedSite("eu", "us", store=stores[1])
    eu.create("box")
    wire, accepted = Wire(us, eu), []
    for start in (0, 300):
        replies = us.operator.send_run(
            "box@eu", [(b"", b"%d" % number) for number in range(start, start + 300)]
        )
        accepted += [
            str(number) for number, reply in enumerate(replies, start) if not reply["error"]
        ]
        us.loop.advance(1)
    wire.run(20)
    assert eu.payloads("box") == accepted != []
    assert (us.status().waiting_bytes, stores[0].failing, stores[1].failing) == (0, set(), set())
    us.close()
    eu.close()


def test_mailbox_in_memory_refuses(us: FederatedSite, eu: FederatedSite, wire: Wire) -> None:
    assert not eu.operator.command("MAILBOX.CREATE", {"name": "orders.fast", "storage": "memory"})[
        "error"
    ]
    us.operator.send("orders.fast@eu", b"x")
    wire.run()
    assert "in memory" in us.messages("refused.eu")[0]["headers"]["mq9-dead-letter-error"]


def test_marks_end(us: FederatedSite, eu: FederatedSite, wire: Wire) -> None:
    us.operator.send("orders.in@eu", b"x")
    us.operator.send("orders.missing@eu", b"x")
    wire.run()
    assert len(rows(eu, Kind.MARK)) == 2
    for seconds in (DAY_S, PEER_MARK_KEEP_S - 2 * DAY_S):
        pass_time(eu, seconds)
        assert len(rows(eu, Kind.MARK)) == 1
    pass_time(eu, 2 * DAY_S)
    assert not rows(eu, Kind.MARK)
    assert not any(eu.federation(index).peers["us"].marks_bytes for index in range(len(eu.nodes)))


def test_messages_for_a_former_peer_are_shown(us: FederatedSite, make_site: MakeSite) -> None:
    us.operator.send("orders.in@eu", b"x")
    again = make_site("us", "", store=copy_of(us.store))
    again.loop.advance(3)
    assert (again.status().waiting_messages, again.status().problem) == (1, "it is not in --peers")


@pytest.mark.parametrize(
    ("command", "headers", "code"),
    [
        ("MSG.SEND.orders.in@asia", {}, "MAILBOX_NOT_FOUND"),
        ("MSG.SEND.orders.in@asia@eu", {}, "INVALID_ADDRESS"),
        ("MSG.SEND.@eu", {}, "INVALID_ADDRESS"),
        ("MSG.FETCH.orders.in@eu", {}, "INVALID_ADDRESS"),
        ("TASK.UPDATE.orders.in@eu.abc", {}, "INVALID_ADDRESS"),
        ("MSG.SEND.orders.in@eu", {"storage": "archive"}, "INVALID_HEADER"),
        ("MSG.SEND.orders.in@eu", {"session": "here", "context": 4096}, "UNAVAILABLE"),
        ("MSG.SEND.here", {"session": "chat@eu", "context": 4096}, "INVALID_HEADER"),
        ("MSG.SEND.here", {"session": "chat@eu", "storage": "archive"}, "INVALID_HEADER"),
        ("MSG.SEND.here", {"task": "new", "alternatives": "orders.in@eu"}, "INVALID_HEADER"),
        ("MSG.SEND.orders.in@eu", {"task": "new", "alternatives": "here"}, "INVALID_HEADER"),
        ("MSG.SEND.orders.in@eu", {"task": "new"}, "UNAVAILABLE"),
    ],
)
def test_what_is_not_possible_has_an_error(
    us: FederatedSite, command: str, headers: dict[str, Any], code: str
) -> None:
    us.create("here")
    header = "".join(f"mq9-{name}: {value}\r\n" for name, value in headers.items())
    assert us.operator.command(command, b"{}", f"NATS/1.0\r\n{header}\r\n".encode())["code"] == code
    assert not rows(us, Kind.WAITING)


def test_names_of_clusters_are_no_names_of_mailboxes(us: FederatedSite) -> None:
    for name, is_valid in (("a@eu", False), ("a@us", False), ("a@example.com", True)):
        reply = (
            us.nodes[0]
            .client("mq9-python")
            .command("MAILBOX.CREATE", {"ttl": 60, "public": True, "name": name})
        )
        assert bool(reply.get("error")) != is_valid, reply


@pytest.mark.parametrize("make_site", [True], indirect=True)
def test_slots_of_a_shard_have_their_own_queues_for_one_address(
    us: FederatedSite, eu: FederatedSite
) -> None:
    assert us.cluster is not None
    boxes = ("one", "two", "three")
    us.create(*boxes)
    for number, shards in enumerate(
        ({range(SLOTS): "a"}, {range(3): "b", range(3, SLOTS): "a"}, {range(SLOTS): "b"})
    ):
        us.cluster.reshape(shards)
        for box in boxes * 2:
            us.operator.send(box, b"x")
            assert not ack_with_sends(
                us.operator, box, {"to": "orders.in@eu", "payload": f"{box} {number}"}
            )["error"]
    slots = {int.from_bytes(key[:2]) for key in us.store.keys(Table.PEER, b"", b"\xff" * 9, 99)}
    assert slots == set(map(us.cluster.slot, boxes))
    Wire(us, eu).run(20)
    for box in boxes:
        assert [each[-1] for each in eu.payloads("orders.in") if each.startswith(box)] == list(
            "001122"
        )


def test_call_that_the_peer_does_not_know(us: FederatedSite, eu: FederatedSite) -> None:
    """The refusal names the peer, so that a client does not blame its own broker."""
    wire, results = Wire(us, eu), list[object]()
    call = Call(NO_ID, "TASK.LATER", b"orders.in", b"")
    spawn(ask(us.federation().peers["eu"], "", call), results.append)
    wire.run(1)
    [refusal] = results
    assert isinstance(refusal, Mq9Error)
    assert (refusal.code, refusal.fields["older_peer"]) == ("INVALID_ADDRESS", True)

"""Push and the other commands of the v1 dialect, on the same mailboxes as the current protocol."""

import base64
import json

import pytest

from broker_node.base.dialect import Dialect
from mq9.common.config.limits import LISTED_MESSAGES_MAX
from mq9.errors import CODES
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.mailbox.hooked_client import HookedClient

PREFIX = b"$mq9.AI.MAILBOX.MSG."
SDK = "robustmq-mq9-python"


def pushed(client: InProcessClient) -> list[tuple[str, bytes]]:
    """The (priority, payload) of the messages since the last call."""
    received, client.received = client.received, []
    return [
        (subject[len(PREFIX) :].rpartition(b".")[2].decode(), payload)
        for subject, _, payload in received
    ]


# --- Delivery ---------------------------------------------------------------------------------------------------------


def test_stored_messages_come_by_priority_then_new_ones(broker: InProcessBroker) -> None:
    alice, bob = broker.client(), broker.client()
    for payload, priority in (
        (b"n1", "normal"),
        (b"c1", "critical"),
        (b"u1", "urgent"),
        (b"c2", "critical"),
    ):
        alice.send("box", payload, priority=priority)
    bob.command("MAILBOX.INFO.box")
    bob.dialect = Dialect.V2
    bob.subscribe(b"MAILBOX.MSG.box.*")
    assert pushed(bob) == [
        ("critical", b"c1"),
        ("critical", b"c2"),
        ("urgent", b"u1"),
        ("normal", b"n1"),
    ]
    alice.send("box", b"n2")
    alice.send("box", b"c3", priority="critical")
    assert pushed(bob) == [("normal", b"n2"), ("critical", b"c3")]


@pytest.mark.parametrize(
    ("subject", "expected"),
    [(b"box", [b"h", b"n", b"l"]), (b"box.high", [b"h"]), (b"box.low", [b"l"])],
)
def test_subscription_to_one_priority_gets_only_that(
    broker: InProcessBroker, subject: bytes, expected: list[bytes]
) -> None:
    client = broker.client()
    for priority, payload in (("low", b"l"), ("normal", b"n"), ("high", b"h")):
        assert "msg_id" in client.command(f"MAILBOX.MSG.box.{priority}", payload)
    client.subscribe(b"MAILBOX.MSG." + subject)
    assert [payload for _, payload in pushed(client)] == expected


@pytest.mark.parametrize("tail", [b"box", b"box.*", b"box.>"])
def test_three_subjects_select_all_priorities(broker: InProcessBroker, tail: bytes) -> None:
    client = broker.client()
    client.subscribe(b"MAILBOX.MSG." + tail)
    for priority in ("low", "critical", "normal"):
        client.send("box", priority.encode(), priority=priority)
    assert [payload for _, payload in pushed(client)] == [b"low", b"critical", b"normal"]


def test_priority_word_can_belong_to_the_address(broker: InProcessBroker) -> None:
    """It does if no mailbox has the address before it."""
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "alerts.high"})
    client.command("MAILBOX.MSG.alerts.high", b"x", header_block(priority="low"))
    client.subscribe(b"MAILBOX.MSG.alerts.high")
    assert pushed(client) == [("low", b"x")]


def test_subscription_waits_for_its_mailbox(broker: InProcessBroker) -> None:
    client = broker.client()
    client.subscribe(b"MAILBOX.MSG.later.*")
    client.command("MAILBOX.CREATE", {"name": "later"})
    client.send("later", b"x")
    assert [payload for _, payload in pushed(client)] == [b"x"]


def test_published_sdk_gets_an_envelope(broker: InProcessBroker) -> None:
    sdk = broker.client(SDK)
    sdk.command("MAILBOX.MSG.box.high", b"\xff\x00")
    sdk.command("MAILBOX.MSG.box.normal", b"")
    sdk.subscribe(b"MAILBOX.MSG.box.*")
    (priority, first), (_, second) = pushed(sdk)
    envelope = json.loads(first)
    assert (priority, envelope["priority"], envelope["msg_id"], envelope["mail_id"]) == (
        "high",
        "high",
        "1",
        "box",
    )
    assert base64.b64decode(envelope["payload"]) == b"\xff\x00"
    assert second == b""


def test_slow_plain_subscriber_gets_everything_later(broker: InProcessBroker) -> None:
    sender, slow = broker.client(), broker.client()
    slow.subscribe(b"MAILBOX.MSG.box.*")
    slow.stall()
    for number in range(500):
        sender.send("box", b"%d" % number)
    assert pushed(slow) == []
    slow.unstall()
    assert [payload for _, payload in pushed(slow)] == [b"%d" % number for number in range(500)]


def test_unsubscribe_during_replay_stops_it(broker: InProcessBroker) -> None:
    sender, reader = broker.client(), HookedClient(broker)
    for number in range(50):
        sender.send("box", b"%d" % number)

    def unsubscribe_after_three() -> None:
        if len(reader.received) == 3:
            [push] = broker.broker.partition.push_dispatcher.by_mailbox[b"box", b""]
            broker.broker.partition.push_dispatcher.remove(push)

    reader.after = unsubscribe_after_three
    reader.subscribe(b"MAILBOX.MSG.box.*")
    sender.send("box", b"later")
    assert len(reader.received) == 3


# --- Queue groups -----------------------------------------------------------------------------------------------------


def test_queue_group_gets_each_message_once(broker: InProcessBroker) -> None:
    sender, members = broker.client(), [broker.client() for _ in range(3)]
    for number in range(10):
        sender.send("box", b"%d" % number)
    for member in members:
        member.subscribe(b"MAILBOX.MSG.box.*", b"workers")
    for number in range(10, 40):
        sender.send("box", b"%d" % number)
    shares = [[payload for _, payload in pushed(member)] for member in members]
    assert sorted((payload for share in shares for payload in share), key=int) == [
        b"%d" % number for number in range(40)
    ]
    assert all(len(share) >= 5 for share in shares)


def test_single_messages_rotate_among_members_of_each_group(broker: InProcessBroker) -> None:
    """With one rotation for all groups, one member could get all messages of its group."""
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    groups = [[broker.client() for _ in range(size)] for size in (2, 4, 3, 2)]
    for number, members in enumerate(groups):
        for member in members:
            member.subscribe(b"MAILBOX.MSG.box.*", b"group%d" % number)
    for number in range(24):
        client.send("box", b"%d" % number)
    assert [[len(member.received) for member in members] for members in groups] == [
        [12, 12],
        [6] * 4,
        [8] * 3,
        [12, 12],
    ]


def test_queue_group_continues_after_restart(broker: InProcessBroker) -> None:
    first = broker.client()
    first.send("box", b"a")
    first.subscribe(b"MAILBOX.MSG.box.*", b"workers")
    assert pushed(first) == [("normal", b"a")]
    first.close()
    broker.client().send("box", b"b")
    broker.restart()
    later = broker.client()
    later.subscribe(b"MAILBOX.MSG.box.*", b"workers")
    assert pushed(later) == [("normal", b"b")]


def test_unflushed_message_goes_to_another_member(broker: InProcessBroker) -> None:
    sender, slow, other = broker.client(), HookedClient(broker), broker.client()
    slow.subscribe(b"MAILBOX.MSG.box.*", b"workers")
    slow.accept_nothing()
    sender.send("box", b"a")
    assert pushed(slow) == [("normal", b"a")]
    other.subscribe(b"MAILBOX.MSG.box.*", b"workers")
    assert pushed(other) == []
    slow.close()
    assert pushed(other) == [("normal", b"a")]


@pytest.mark.parametrize("is_flushed_later", [True, False])
def test_unflushed_message_survives_restart(
    broker: InProcessBroker, *, is_flushed_later: bool
) -> None:
    sender, slow = broker.client(), HookedClient(broker)
    slow.subscribe(b"MAILBOX.MSG.box.*", b"workers")
    slow.accept_nothing()
    sender.send("box", b"a")
    if is_flushed_later:
        slow.unstall()
        # its commit contains the acknowledgement of the first message; it is not flushed itself
        sender.send("box", b"b")
    broker.restart()
    later = broker.client()
    later.subscribe(b"MAILBOX.MSG.box.*", b"workers")
    assert [payload for _, payload in pushed(later)] == ([b"b"] if is_flushed_later else [b"a"])


def test_queue_group_and_fetch_share_acks(broker: InProcessBroker) -> None:
    """The queue group gets no message that a FETCH client of the same group has acknowledged."""
    v2, v1 = broker.client(), broker.client()
    for payload in (b"a", b"b", b"c"):
        v2.send("box", payload)
    body = {
        "group_name": "workers",
        "deliver": "earliest",
        "config": {"num_msgs": 1, "max_wait_ms": 0},
    }
    assert [message["msg_id"] for message in v2.command("MSG.FETCH.box", body)["messages"]] == [1]
    v2.command("MSG.ACK.box", {"group_name": "workers", "msg_id": 1})
    assert v1.command("MAILBOX.DELETE.box.2") == {"deleted": True}
    assert v1.command("MAILBOX.DELETE.box.2") == {"deleted": False}
    v1.subscribe(b"MAILBOX.MSG.box.*", b"workers")
    assert pushed(v1) == [("normal", b"c")]
    assert v2.command("MSG.FETCH.box", body)["messages"] == []
    assert [message["msg_id"] for message in v1.command("MAILBOX.LIST.box")["messages"]] == [
        "1",
        "3",
    ]


# --- Commands and dialects --------------------------------------------------------------------------------------------


def test_v1_success_has_no_error_and_v1_error_has_a_number(broker: InProcessBroker) -> None:
    sdk = broker.client(SDK)
    created = sdk.command("MAILBOX.CREATE", {"ttl": 60})
    assert "error" not in created
    assert created["mail_id"]
    assert sdk.command(
        "MAILBOX.CREATE", {"ttl": 60, "public": True, "name": "task.queue", "desc": "d"}
    )["is_new"]
    assert not sdk.command("MAILBOX.CREATE", {"ttl": 90, "public": True, "name": "task.queue"})[
        "is_new"
    ]
    assert sdk.command("MAILBOX.LIST.nobody") == {
        "error": "mailbox nobody does not exist",
        "code": 404,
    }
    assert sdk.command("MAILBOX.MSG.nobody.high", b"x") == {
        "error": "mailbox nobody.high does not exist",
        "code": 404,
    }


def test_v1_dialect_has_five_error_numbers() -> None:
    assert {row.status for row in CODES.values()} == {400, 403, 404, 409, 410}


def test_v1_error_without_own_number_is_409_with_its_code() -> None:
    broker = InProcessBroker(max_mailboxes=1, max_mailbox_messages=1)
    sdk = broker.client(SDK)
    sdk.command("MAILBOX.CREATE", {"name": "box", "public": True})
    sdk.command("MAILBOX.MSG.box.high", b"x")
    full = sdk.command("MAILBOX.MSG.box.high", b"y")
    assert (full["code"], full["error_code"]) == (409, "MAILBOX_FULL")
    limited = sdk.command("MAILBOX.CREATE", {"name": "another"})
    assert (limited["code"], limited["error_code"]) == (409, "LIMIT_EXCEEDED")
    broker.close()


def test_first_command_decides_the_dialect(broker: InProcessBroker) -> None:
    v2 = broker.client()
    assert v2.command("MAILBOX.CREATE", {"name": "one"})["error"] == ""
    v2.command("MAILBOX.LIST.one")
    assert v2.command("MAILBOX.CREATE", {"name": "two"})["error"] == ""
    v1 = broker.client()
    v1.command("MAILBOX.LIST.one")
    assert "error" not in v1.command("MAILBOX.CREATE", {"name": "three"})
    subscriber = broker.client()
    subscriber.subscribe(b"MAILBOX.MSG.one.*")
    assert "error" not in subscriber.command("MAILBOX.CREATE", {"name": "four"})


def test_directory_subscriber_uses_the_current_protocol(broker: InProcessBroker) -> None:
    client = broker.client()
    client.subscribe(b"PUBLIC.LIST")
    assert client.command("MAILBOX.CREATE", {"name": "one"})["error"] == ""
    assert client.command("MAILBOX.CREATE", {"name": "one"})["code"] == "MAILBOX_EXISTS"


@pytest.mark.parametrize("public", [True, False])
def test_create_with_public_gets_a_v1_reply(broker: InProcessBroker, public: bool) -> None:
    client = broker.client()
    client.command("MAILBOX.INFO.box")
    body = {"name": "pub.lic", "public": public}
    keys = {"mail_address", "mail_id", "is_new", "ttl", "expires_at"}
    created, existing = (
        client.command("MAILBOX.CREATE", body),
        client.command("MAILBOX.CREATE", body),
    )
    assert (set(created), created["is_new"], created["mail_id"]) == (keys, True, "pub.lic")
    assert (set(existing), existing["is_new"]) == (keys, False)
    failed = client.command("MAILBOX.CREATE", {**body, "name": "a..b"})
    assert (set(failed), failed["code"]) == ({"error", "code"}, 400)
    assert client.command("MAILBOX.CREATE", {"name": "private"})["error"] == ""


def test_name_with_an_underscore_gets_advice(broker: InProcessBroker) -> None:
    errors = [
        broker.client().command("MAILBOX.CREATE", {"name": name})["error"]
        for name in ("orders_v1", "Orders")
    ]
    assert ["--naming extended" in each for each in errors] == [True, False]


def test_public_name_may_be_any_subject_tokens(broker: InProcessBroker) -> None:
    client, name = broker.client(), "Task.Q_1-ü"
    assert client.command("MAILBOX.CREATE", {"name": name})["code"] == "INVALID_ADDRESS"
    assert client.command("MAILBOX.CREATE", {"name": name, "public": True})["mail_id"] == name
    assert client.command(f"MAILBOX.MSG.{name}.high", b"v1") == {"msg_id": 1}
    assert client.send(name, b"v2")["msg_id"] == 2
    client.subscribe(f"MAILBOX.MSG.{name}.*".encode())
    assert [(subject, payload) for subject, _, payload in client.received] == [
        (f"$mq9.AI.MAILBOX.MSG.{name}.critical".encode(), b"v1"),
        (f"$mq9.AI.MAILBOX.MSG.{name}.normal".encode(), b"v2"),
    ]
    for invalid in ("a b", "a.*", "a.>", ".a", "a.", "a..b", "a\x01", ""):
        assert client.command("MAILBOX.CREATE", {"name": invalid, "public": True})["code"] == 400


@pytest.mark.slow
def test_incomplete_list_has_more(broker: InProcessBroker) -> None:
    client = broker.client()
    for number in range(LISTED_MESSAGES_MAX):
        client.publish("MAILBOX.MSG.box." + ("normal", "high")[number % 2])
    complete = client.command("MAILBOX.LIST.box")
    assert (set(complete), len(complete["messages"])) == (
        {"mail_id", "messages"},
        LISTED_MESSAGES_MAX,
    )
    client.send("box", b"x", priority="critical")
    incomplete = client.command("MAILBOX.LIST.box")
    assert incomplete["more"] is True
    expected = [str(msg_id + 1) for msg_id in range(LISTED_MESSAGES_MAX)]
    assert [message["msg_id"] for message in incomplete["messages"]] == expected


def test_public_directory_sends_the_list_and_then_changes(broker: InProcessBroker) -> None:
    client, subscriber = broker.client(), broker.client()
    client.command(
        "MAILBOX.CREATE", {"name": "pub.one", "public": True, "desc": "first", "ttl": 30}
    )
    subscriber.subscribe(b"PUBLIC.LIST")
    client.command("MAILBOX.CREATE", {"name": "pub.two", "public": True})
    broker.advance(31)
    events = [json.loads(payload) for _, _, payload in subscriber.received]
    assert [(event["event"], event["mail_id"]) for event in events] == [
        ("created", "pub.one"),
        ("created", "pub.two"),
        ("expired", "pub.one"),
    ]
    assert events[0] == {"event": "created", "mail_id": "pub.one", "desc": "first", "ttl": 30}

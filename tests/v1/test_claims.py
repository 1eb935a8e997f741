"""Queue groups: which messages the broker claims for a member, and what happens when the member leaves."""

import shutil
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path

import pytest

from broker_node.pubsub.sublist import Subscription
from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import PUSH_RETRY_S, PUSH_WINDOW_BYTES, PUSH_WINDOW_MESSAGES
from mq9.errors import error
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.mailbox.hooked_client import HookedClient

Factory = pytest.TempPathFactory
SUBJECT = b"MAILBOX.MSG.box.*"
FETCH_ONE = {
    "group_name": "workers",
    "deliver": "earliest",
    "config": {"num_msgs": 1, "max_wait_ms": 0},
}


def payloads(client: InProcessClient) -> list[bytes]:
    """The payloads that a client has received since the last call."""
    received, client.received = client.received, []
    return [payload for _, _, payload in received]


def pushed(client: InProcessClient) -> list[tuple[bytes, int]]:
    """The pushed messages since the last call: payload, and the value of `mq9-deliveries`, or 1."""
    messages = [each for each in client.received if each[0].startswith(b"$mq9.AI.MAILBOX.MSG.")]
    client.received = []
    marks = [
        header.partition(b"mq9-deliveries: ")[2].partition(b"\r\n")[0] for _, header, _ in messages
    ]
    return [
        (payload, int(mark or 1)) for (_, _, payload), mark in zip(messages, marks, strict=True)
    ]


def unmarked(sent: Iterable[bytes]) -> list[tuple[bytes, int]]:
    """The result of `pushed` for messages that no client can have received before."""
    return [(payload, 1) for payload in sent]


def blocked_member(broker: InProcessBroker) -> HookedClient:
    """A member of the group whose socket accepts no message."""
    member = HookedClient(broker)
    member.accept_nothing()
    member.subscribe(SUBJECT, b"workers")
    return member


def run_until_claimed(broker: InProcessBroker) -> None:
    """Run the event loop until a group has claimed messages, and the commit of the claim has not returned."""
    while not broker.broker.partition.push_dispatcher.staged:
        broker.loop._soon.popleft()()


def subscribe_without_running(
    broker: InProcessBroker, client: InProcessClient, queue: bytes = b"workers"
) -> Subscription:
    """Subscribe, but leave it to the test to run the event loop."""
    sub = Subscription(client, b"$mq9.AI." + SUBJECT, queue, b"9")
    client._subs.append(sub)
    broker.broker.subscribe(client, sub)
    return sub


# --- Limits and full sockets ------------------------------------------------------------------------------------------


def test_disconnect_during_delivery_returns_the_message(broker: InProcessBroker) -> None:
    """The message was lost: it was acknowledged, and the closing connection did not return it."""
    sender, closing, other = broker.client(), HookedClient(broker), broker.client()
    for payload in (b"a", b"b", b"c"):
        sender.send("box", payload)

    def close() -> None:
        broker.broker.unsubscribe(closing, closing._subs.pop())
        broker.broker.client_closed(closing)

    closing.accept_nothing()
    closing.after = close
    closing.subscribe(SUBJECT, b"workers")
    assert payloads(closing) == [b"a"]
    other.subscribe(SUBJECT, b"workers")
    assert sorted(payloads(other)) == [b"a", b"b", b"c"]


def test_member_gets_at_most_one_window_at_once(broker: InProcessBroker) -> None:
    """Members got hundreds of large messages, and the broker closed their connections as too slow."""
    sender, member, other = broker.client(), HookedClient(broker), broker.client()
    size_bytes = PUSH_WINDOW_BYTES // 4
    for number in range(100):
        sender.send("box", b"%03d" % number + bytes(size_bytes))
    member.after = member.stall
    member.subscribe(SUBJECT, b"workers")
    received = payloads(member)
    assert len(received) <= 5
    other.subscribe(SUBJECT, b"workers")
    received += payloads(other)
    member.unstall()
    assert sorted(received + payloads(member)) == [
        b"%03d" % number + bytes(size_bytes) for number in range(100)
    ]


def test_blocked_member_gets_no_further_claims(broker: InProcessBroker) -> None:
    """The messages are tiny: a window of bytes would hold thousands of them."""
    sender, member, other = broker.client(), blocked_member(broker), broker.client()
    other.subscribe(SUBJECT, b"workers")
    sent = [b"%d" % number for number in range(3000)]
    for payload in sent:
        sender.publish("MSG.SEND.box", payload)
    broker.loop.run()
    kept, received = payloads(member), payloads(other)
    assert 0 < len(kept) <= 2 * PUSH_WINDOW_MESSAGES  # the claims of one run
    assert sorted(kept + received) == sorted(sent)
    member.unstall()
    assert payloads(member) == []


def claim_for_full_socket(
    broker: InProcessBroker, member: InProcessClient, count: int = 600
) -> tuple[list[bytes], Subscription]:
    """Two claims become durable when the socket of the member is already full. Returns all messages."""
    sender, dispatcher = broker.client(), broker.broker.partition.push_dispatcher
    sent = [b"%04d" % number for number in range(count)]
    for payload in sent:
        sender.publish("MSG.SEND.box", payload)
    broker.loop.run()
    sub = subscribe_without_running(broker, member)
    run_until_claimed(broker)
    # before the commit of the first claim has returned
    dispatcher.deliver(dispatcher.mailboxes.active[b"box"])
    assert len(dispatcher.staged) == 2
    member.stall()
    broker.loop.run()
    assert payloads(member) == []
    return sent, sub


def test_each_waiting_claim_is_one_write(broker: InProcessBroker) -> None:
    """All claims were one write of thousands of messages, which a killed broker repeated."""
    member = HookedClient(broker)
    sent, _ = claim_for_full_socket(broker, member)
    writes: list[int] = []
    member.on_flush = lambda: writes.append(len(member.received))
    member.unstall()
    assert payloads(member) == sent
    assert (
        max(later - former for former, later in pairwise([0, *writes])) < 2 * PUSH_WINDOW_MESSAGES
    )


def test_last_waiting_claim_needs_no_new_message(broker: InProcessBroker) -> None:
    member = broker.client()
    sent, _ = claim_for_full_socket(broker, member, 300)
    [push] = broker.broker.partition.push_dispatcher.by_client[member.id]
    assert sum(len(claim.messages) for claim in push.undelivered) == len(sent)
    member.unstall()
    assert pushed(member) == unmarked(sent)


@pytest.mark.parametrize("event", ["unsubscribes", "closes", "broker stops"])
def test_waiting_claims_return_when_member_leaves(broker: InProcessBroker, event: str) -> None:
    member = broker.client()
    sent, sub = claim_for_full_socket(broker, member)
    match event:
        case "unsubscribes":
            broker.broker.unsubscribe(member, sub)
        case "closes":
            member.close()
        case _:
            broker.restart()
    other = broker.client()
    other.subscribe(SUBJECT, b"workers")
    broker.loop.run()
    assert pushed(other) == unmarked(sent)
    assert not any(broker.broker.partition.push_dispatcher.by_client.get(member.id, ()))


def test_client_acks_do_not_change_claimed_messages(broker: InProcessBroker) -> None:
    """A claimed message belongs to its member until the socket has accepted it."""
    sender, member, other = broker.client(), blocked_member(broker), broker.client()
    sender.send("box", b"a")
    for body in ({"nack": True}, {}):
        assert (
            sender.command(
                "MSG.ACK.box", {"group_name": "workers", "mail_address": "box", "msg_id": 1, **body}
            )["error"]
            == ""
        )
    other.subscribe(SUBJECT, b"workers")
    assert payloads(other) == []
    member.close()
    assert payloads(other) == [b"a"]


# --- A broker that stops ----------------------------------------------------------------------------------------------


def test_message_flushed_before_disconnect_is_not_repeated(broker: InProcessBroker) -> None:
    """The group had stored the message as not received, and did not correct that."""
    sender, member = broker.client(), blocked_member(broker)
    sender.send("box", b"a")
    assert payloads(member) == [b"a"]
    member.stall()  # the socket has accepted the message in the meantime
    member.close()
    sender.send("box", b"b")  # its commit contains the acknowledgement
    broker.restart()
    later = broker.client()
    later.subscribe(SUBJECT, b"workers")
    assert pushed(later) == unmarked([b"b"])


def test_undelivered_claim_is_sent_after_restart(broker: InProcessBroker) -> None:
    """The last commit acknowledged the message, but no client had received it."""
    sender, member = broker.client(), broker.client()
    member.subscribe(SUBJECT, b"workers")
    sender.send("box", b"a")
    assert payloads(member) == [b"a"]
    sender.publish("MSG.SEND.box", b"b")
    run_until_claimed(broker)
    broker.restart()
    assert payloads(member) == []
    later = broker.client()
    later.subscribe(SUBJECT, b"workers")
    assert pushed(later) == unmarked([b"b"])


def test_message_flushed_before_stop_is_not_repeated(broker: InProcessBroker) -> None:
    """The broker has to check the socket once more when it stops."""
    sender, member = broker.client(), blocked_member(broker)
    for payload in (b"a", b"b"):
        sender.send("box", payload)
    assert payloads(member) == [b"a"]  # the other message waits until the socket has capacity
    member.stall()  # the socket has accepted the message in the meantime
    broker.restart()
    later = broker.client()
    later.subscribe(SUBJECT, b"workers")
    assert pushed(later) == unmarked([b"b"])


def test_stopped_broker_sends_nothing() -> None:
    broker = InProcessBroker(store=MemoryStore())  # this store can still be read after the stop
    sender, member = broker.client(), broker.client()
    sender.command("MAILBOX.CREATE", {"name": "box"})
    sender.send("box", b"a")
    subscribe_without_running(broker, member, b"")
    broker.close()
    broker.loop.run()
    assert payloads(member) == []


# --- Failed commits ---------------------------------------------------------------------------------------------------


class FailingStore(MemoryStore):
    """A store that is full, or that fails completely, while the test wants it."""

    is_full = False
    is_broken = False

    def commit(self, batch: Batch) -> None:
        if self.is_full or self.is_broken:
            raise error("STORAGE_FULL" if self.is_full else "STORAGE_FAILED", reason="test")
        super().commit(batch)

    def get(self, table: Table, key: bytes) -> bytes | None:
        if self.is_broken:
            raise error("STORAGE_FAILED", reason="test")
        return super().get(table, key)


def claim_one(broker: InProcessBroker, member: InProcessClient) -> None:
    """Claim one message for a member. The commit of the claim has not returned."""
    sender = broker.client()
    sender.command("MAILBOX.CREATE", {"name": "box"})
    member.subscribe(SUBJECT, b"workers")
    sender.publish("MSG.SEND.box", b"a")
    run_until_claimed(broker)


def test_message_is_not_sent_before_its_claim_is_durable() -> None:
    """Otherwise a broker that was killed could not know that a member may have received it."""
    store = FailingStore()
    broker = InProcessBroker(store=store)
    member = broker.client()
    claim_one(broker, member)
    store.is_full = True
    broker.loop.run()
    assert payloads(member) == []
    broker.advance(PUSH_RETRY_S)
    assert payloads(member) == []
    store.is_full = False
    broker.advance(PUSH_RETRY_S)
    assert pushed(member) == unmarked([b"a"])  # without a new message in the mailbox
    broker.close()


def test_failed_claim_is_not_sent_if_store_is_unreadable() -> None:
    """The reset after a failed commit reads the store. When that failed too, the group kept its claims."""
    store = FailingStore()
    broker = InProcessBroker(store=store)
    member = broker.client()
    claim_one(broker, member)
    store.is_broken = True
    broker.loop.run()
    assert payloads(member) == []
    store.is_broken = False
    broker.close()
    assert payloads(member) == []


# --- Messages, mailboxes and groups that are removed ------------------------------------------------------------------


def test_message_deleted_during_its_claim_is_not_sent(broker: InProcessBroker) -> None:
    sender, member = broker.client(), broker.client()
    member.unsubscribe(member.subscribe(SUBJECT, b"workers"))
    for payload in (b"a", b"b"):
        sender.send("box", payload)
    subscribe_without_running(broker, member)
    deleted = sender.publish("MSG.DELETE.box.1")  # becomes durable before the claims, or with them
    run_until_claimed(broker)
    assert sender.replies(deleted) == []
    broker.loop.run()
    assert len(sender.replies(deleted)) == 1
    assert pushed(member) == unmarked([b"b"])


def test_message_deleted_in_a_waiting_claim_is_not_sent(broker: InProcessBroker) -> None:
    member, sender = broker.client(), broker.client()
    sent, _ = claim_for_full_socket(broker, member)
    for msg_id in (1, 300):
        assert sender.command(f"MSG.DELETE.box.{msg_id}")["error"] == ""
    member.unstall()
    assert pushed(member) == unmarked(sent[1:299] + sent[300:])


def test_claims_of_a_removed_mailbox_are_not_sent(broker: InProcessBroker) -> None:
    sender, member = broker.client(), broker.client()
    member.subscribe(SUBJECT, b"workers")
    sender.publish("MSG.SEND.box", b"a")
    run_until_claimed(broker)
    assert sender.command("MAILBOX.REMOVE.box")["error"] == ""
    assert payloads(member) == []
    sender.command("MAILBOX.CREATE", {"name": "box"})
    sender.send("box", b"b")
    assert pushed(member) == unmarked([b"b"])


@pytest.mark.parametrize("queue", [b"", b"workers"], ids=["plain", "member"])
def test_mailbox_removed_before_delivery_sends_nothing(
    queue: bytes, broker: InProcessBroker
) -> None:
    sender, member = broker.client(), broker.client()
    sender.send("box", b"a")
    subscribe_without_running(broker, member, queue)
    assert sender.command("MAILBOX.REMOVE.box")["error"] == ""
    assert payloads(member) == []


def test_claims_of_a_restarted_group_are_not_sent(broker: InProcessBroker) -> None:
    """Only the new group sends the messages."""
    sender, member, other = broker.client(), broker.client(), broker.client()
    member.subscribe(SUBJECT, b"workers")
    for payload in (b"a", b"b"):
        sender.publish("MSG.SEND.box", payload)
    run_until_claimed(broker)
    [fetched] = other.command("MSG.FETCH.box", {**FETCH_ONE, "force_deliver": True})["messages"]
    assert fetched["msg_id"] == 1
    assert pushed(member) == unmarked([b"b"])


def test_waiting_claims_do_not_return_to_a_restarted_group(broker: InProcessBroker) -> None:
    """They returned to the old group, and its row replaced the row of the new group on disk."""
    member, other = broker.client(), broker.client()
    sent, _ = claim_for_full_socket(broker, member)
    assert (
        other.command("MSG.FETCH.box", {**FETCH_ONE, "force_deliver": True})["messages"][0][
            "msg_id"
        ]
        == 1
    )
    assert (
        other.command("MSG.ACK.box", {"group_name": "workers", "mail_address": "box", "msg_id": 1})[
            "error"
        ]
        == ""
    )
    member.close()
    broker.restart()
    later = broker.client()
    later.subscribe(SUBJECT, b"workers")
    assert pushed(later) == unmarked(sent[1:])


def test_flushed_message_is_not_acked_in_a_restarted_group(broker: InProcessBroker) -> None:
    sender, member, other = broker.client(), blocked_member(broker), broker.client()
    sender.send("box", b"a")
    assert payloads(member) == [b"a"]
    assert (
        other.command("MSG.FETCH.box", {**FETCH_ONE, "force_deliver": True})["messages"][0][
            "msg_id"
        ]
        == 1
    )
    member.unstall()
    assert payloads(member) == []
    broker.restart()  # the other client still has a lease on the message
    later = broker.client()
    later.subscribe(SUBJECT, b"workers")
    assert pushed(later) == unmarked([b"a"])


def test_waiting_fetch_gets_messages_of_a_restarted_group(broker: InProcessBroker) -> None:
    sender, patient, other = broker.client(), broker.client(), broker.client()
    for payload in (b"a", b"b"):
        sender.send("box", payload)
    broker.client().command(
        "MSG.FETCH.box", {**FETCH_ONE, "config": {"num_msgs": 2, "max_wait_ms": 0}}
    )
    waiting = patient.publish("MSG.FETCH.box", {**FETCH_ONE, "config": {"max_wait_ms": 30_000}})
    broker.loop.run()
    assert (
        other.command("MSG.FETCH.box", {**FETCH_ONE, "force_deliver": True})["messages"][0][
            "msg_id"
        ]
        == 1
    )
    [(_, reply)] = patient.replies(waiting)
    assert b'"msg_id":2,' in reply


def test_member_gets_the_rest_after_a_fetch_creates_the_group(broker: InProcessBroker) -> None:
    """The broker did not serve the member again when the start of the group was durable."""
    sender, member, other = broker.client(), broker.client(), broker.client()
    for payload in (b"a", b"b"):
        sender.send("box", payload)
    subscribe_without_running(broker, member)
    fetched = other.publish("MSG.FETCH.box", FETCH_ONE)
    broker.loop.run()
    assert len(other.replies(fetched)) == 1
    assert pushed(member) == unmarked([b"b"])


# --- A broker that is killed: another one starts with a copy of its files ---------------------------------------------


def flush_and_kill(broker: InProcessBroker, copy: Path, directory: Path) -> None:
    """Push a and b, whose acknowledgements are durable, then c and d, which are only flushed before the kill.

    `copy` gets the files that the killed broker leaves.
    """
    sender, member = broker.client(), broker.client()
    member.subscribe(SUBJECT, b"workers")
    sender.send("box", b"a")
    sender.send("box", b"b")
    sender.publish("MSG.SEND.box", b"c")
    sender.publish("MSG.SEND.box", b"d")
    while len(member.received) < 4:
        broker.loop._soon.popleft()()
    assert payloads(member) == [b"a", b"b", b"c", b"d"]
    shutil.copytree(directory, copy)


def pushed_after_start(directory: Path) -> list[tuple[bytes, int]]:
    """The messages that the group gets from a broker that starts with these files, with one new message."""
    broker = InProcessBroker(directory, sync=False)
    client = broker.client()
    client.subscribe(SUBJECT, b"workers")
    client.send("box", b"new")
    broker.close()
    return pushed(client)


def test_receipts_survive_a_kill(
    broker: InProcessBroker, tmp_path: Path, tmp_path_factory: Factory
) -> None:
    """The next commit would have contained the acknowledgements."""
    copy = tmp_path_factory.mktemp("copy") / "data"
    flush_and_kill(broker, copy, tmp_path)
    assert pushed_after_start(copy) == [(b"new", 1)]
    assert pushed_after_start(copy) == [(b"new", 1)]


def test_late_receipt_survives_a_kill(
    broker: InProcessBroker, tmp_path: Path, tmp_path_factory: Factory
) -> None:
    """The socket accepts the message later, and no commit follows before the kill."""
    copy = tmp_path_factory.mktemp("copy") / "data"
    member = blocked_member(broker)
    broker.client().send("box", b"a")
    assert payloads(member) == [b"a"]
    member.ready = True
    broker.broker.client_writable(member)
    shutil.copytree(tmp_path, copy)
    assert pushed_after_start(copy) == [(b"new", 1)]


def test_messages_without_receipt_are_repeated_and_marked(
    broker: InProcessBroker, tmp_path: Path, tmp_path_factory: Factory
) -> None:
    """Receipts are lost when the machine loses its power, or when another broker takes over the mailbox."""
    copy = tmp_path_factory.mktemp("copy") / "data"
    flush_and_kill(broker, copy, tmp_path)
    (copy / "pushed.receipts").unlink()
    assert pushed_after_start(copy) == [(b"c", 2), (b"d", 2), (b"new", 1)]
    assert pushed_after_start(copy) == [(b"new", 1)]


def test_marks_survive_a_second_restart(
    broker: InProcessBroker, tmp_path: Path, tmp_path_factory: Factory
) -> None:
    """Even if the group has claimed another message between the restarts."""
    copy = tmp_path_factory.mktemp("copy") / "data"
    flush_and_kill(broker, copy, tmp_path)
    (copy / "pushed.receipts").unlink()
    second = InProcessBroker(copy, sync=False)
    member = second.client()
    member.subscribe(b"MAILBOX.MSG.box.critical", b"workers")
    second.client().send("box", b"e", priority="critical")
    assert payloads(member) == [b"e"]
    second.close()
    assert pushed_after_start(copy) == [(b"c", 2), (b"d", 2), (b"new", 1)]


def test_corrupt_receipts_are_ignored(
    broker: InProcessBroker, tmp_path: Path, tmp_path_factory: Factory
) -> None:
    copy = tmp_path_factory.mktemp("copy") / "data"
    flush_and_kill(broker, copy, tmp_path)
    receipts = copy / "pushed.receipts"
    content = receipts.read_bytes()
    receipts.write_bytes(bytes([content[0] ^ 1]) + content[1:] + content[:7])
    assert pushed_after_start(copy) == [(b"c", 2), (b"d", 2), (b"new", 1)]


def test_marked_message_with_max_deliver_1_is_a_dead_letter(tmp_path: Path) -> None:
    broker = InProcessBroker(tmp_path / "data", sync=False)
    broker.client().command(
        "MAILBOX.CREATE", {"name": "box", "max_deliver": 1, "dead_letter": "dead"}
    )
    copy = tmp_path / "copy"
    flush_and_kill(broker, copy, tmp_path / "data")
    broker.close()
    (copy / "pushed.receipts").unlink()
    assert pushed_after_start(copy) == [(b"new", 1)]
    second = InProcessBroker(copy, sync=False)
    assert len(second.client().command("MSG.QUERY.dead", {})["messages"]) == 2
    second.close()


def test_connection_open_after_stop_leaves_marked_messages(
    broker: InProcessBroker, tmp_path: Path
) -> None:
    """When the connection closes, the broker cannot store anything any more."""
    member = blocked_member(broker)
    broker.client().send("box", b"a")
    broker.close()
    assert broker.broker.has_unflushed_messages(member)
    broker.broker.client_closed(member)
    assert pushed_after_start(tmp_path) == [(b"a", 2), (b"new", 1)]


@pytest.mark.parametrize("max_deliver", [0, 1], ids=["no limit", "once"])
def test_unflushed_messages_of_a_closed_member_are_unmarked(
    max_deliver: int, tmp_path: Path, tmp_path_factory: Factory
) -> None:
    """This broker and one that starts after a kill both know that the member did not receive the message."""
    broker = InProcessBroker(tmp_path, sync=False)
    sender, other = broker.client(), broker.client()
    sender.command(
        "MAILBOX.CREATE", {"name": "box", "max_deliver": max_deliver, "dead_letter": "dead"}
    )
    member = blocked_member(broker)
    sender.send("box", b"a")
    assert payloads(member) == [b"a"]
    member.close()
    copy = tmp_path_factory.mktemp("copy") / "data"
    shutil.copytree(tmp_path, copy)
    assert pushed_after_start(copy) == [(b"a", 1), (b"new", 1)]
    other.subscribe(SUBJECT, b"workers")
    assert pushed(other) == unmarked([b"a"])
    broker.close()

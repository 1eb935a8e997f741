"""A repeated input starts no subtask that the peer has had, and each that it has not had."""

import msgspec
import pytest

from broker_node.features.federation.task_wire import Lane, Start, with_start
from broker_node.features.federation.wire import STORE, Call, Letter, MessageBatch, Receipt
from mq9.common.config.limits import GENERATED_ADDRESS_CHARS, PEER_KEEP_S_MAX
from mq9.testing.broker import header_block
from tests.features.federation.conftest import MakeSite
from tests.features.federation.link_requests import call
from tests.features.federation.linked_sites import FederatedSite, Wire, copy_of
from tests.features.federation.subtask_scene import Job, Scene
from tests.mailbox.mailbox_with_users import good

pytestmark = pytest.mark.slow

CARD = "4111 1111 1111 1111"
LOST = [("canceled", "the task was deleted")]


def outcomes(scene: Scene) -> list[tuple[str, str | None]]:
    return [(each["state"], each.get("reason")) for each in scene.nodes()]


def delegate_without_receipt(scene: Scene) -> None:
    scene.connect()
    scene.delegate()
    scene.us.loop.advance(0)
    scene.wire.move(0)
    scene.eu.loop.run()
    scene.wire.cut()


def complete_and_delete(eu: FederatedSite) -> None:
    job = Job(eu.operator, "orders.in")
    job.update(state="completed")
    good(eu.operator.command(f"TASK.DELETE.{job.name}"))
    eu.loop.advance(1)


def letter(number: int, task: str, payload: str = "", round_number: int = 1) -> Letter:
    start = Start(task * GENERATED_ADDRESS_CHARS, round_number, node=1, depth=1)
    header = with_start(header_block(task="new"), start)
    return Letter(number, "planner", header, (payload or task).encode(), 0)


def send(wire: Wire, *letters: Letter, kind: str = Lane.SUBTASKS) -> Receipt:
    batch = msgspec.msgpack.encode(MessageBatch(7, list(letters)))
    _, body = call(wire, Call(0, kind, b"orders.in", batch))
    return msgspec.msgpack.decode(body, type=Receipt)


def empty_mailbox(eu: FederatedSite) -> None:
    good(eu.operator.command("MAILBOX.REMOVE.orders.in"))
    eu.create("orders.in")


def test_deleted_subtask_does_not_start_again(us: FederatedSite, eu: FederatedSite) -> None:
    scene = Scene(us, eu)
    delegate_without_receipt(scene)
    complete_and_delete(eu)
    scene.connect()
    assert (scene.states_in_eu(), us.status().waiting_messages) == ([], 0)
    assert (outcomes(scene), scene.on_parent("GET")["state"]) == (LOST, "submitted")

    local = Scene(eu, eu)
    local.delegate("orders.in")
    complete_and_delete(eu)
    assert outcomes(local) == LOST


@pytest.mark.parametrize("is_created_again", [False, True])
def test_subtask_is_lost_with_its_mailbox(
    us: FederatedSite, eu: FederatedSite, is_created_again: bool
) -> None:
    scene = Scene(us, eu)
    delegate_without_receipt(scene)
    good(eu.operator.command("MAILBOX.REMOVE.orders.in"))
    if is_created_again:
        eu.create("orders.in")
    scene.connect()
    assert (eu.payloads("orders.in"), outcomes(scene)) == ([], LOST)


def test_restored_sender_needs_a_new_round(
    us: FederatedSite, eu: FederatedSite, make_site: MakeSite
) -> None:
    scene = Scene(us, eu)
    scene.delegate()
    backup = copy_of(us.store)
    scene.connect()
    complete_and_delete(eu)
    scene.wire.run(1)
    scene.wire.cut()
    eu.clock.advance(PEER_KEEP_S_MAX)
    eu.loop.advance(3)

    scene.us = make_site("us", "eu", store=backup)
    scene.connect()
    assert (scene.states_in_eu(), outcomes(scene)) == ([], LOST)

    Job(scene.us.operator, "planner").update(state="failed")
    good(scene.on_parent("RETRY"))
    good(Job(scene.us.operator, "planner").submit())
    scene.wire.run(3)
    assert scene.states_in_eu() == ["submitted"]


def test_only_a_new_round_starts_again(eu: FederatedSite, wire: Wire) -> None:
    send(wire, letter(1, "a"))
    send(wire, letter(2, "a", round_number=2))
    empty_mailbox(eu)
    send(wire, letter(1, "a"), letter(2, "a", round_number=2))
    assert eu.payloads("orders.in") == []
    send(wire, letter(3, "a", round_number=3))
    assert eu.payloads("orders.in") == ["a"]


def test_refused_input_does_not_count_as_started(eu: FederatedSite, wire: Wire) -> None:
    eu.load("us may send orders.>", "check orders.> card=reject")
    batch = letter(1, "a", CARD), letter(2, "b")
    assert [list(send(wire, *batch).refusals) for _ in range(2)] == [[1], [1]]
    eu.load("us may send orders.>")
    empty_mailbox(eu)
    assert (send(wire, *batch).refusals, eu.payloads("orders.in")) == ({}, [CARD])


def test_later_message_hides_no_subtask(eu: FederatedSite, wire: Wire) -> None:
    send(wire, Letter(2, "planner", b"", b"message", 0), kind=STORE)
    send(wire, letter(1, "a"))
    assert eu.payloads("orders.in") == ["message", "a"]


def test_subtask_starts_when_its_mailbox_has_capacity(
    us: FederatedSite, make_site: MakeSite
) -> None:
    eu = make_site("eu", "us", max_mailbox_messages=1)
    eu.load("us may send orders.>")
    eu.create("orders.in")
    scene = Scene(us, eu)
    for key in "ab":
        good(scene.parent.submit(key=key, payload=key))
    scene.connect()
    assert eu.payloads("orders.in") == ["a"]
    complete_and_delete(eu)
    scene.wire.run(10)
    assert eu.payloads("orders.in") == ["b"]

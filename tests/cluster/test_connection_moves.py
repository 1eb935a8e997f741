"""A connection moves to the broker that has its mailboxes: by a suggestion, or between workers with its socket."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from broker_node.clients.session import Session
from broker_node.clients.tally import OPEN_MAX, RequestTally
from broker_node.cluster.routing.connection_moves import (
    CLIENTS_SLACK,
    REQUESTS_MIN,
    REST_S,
    STEADY_S,
)
from mq9.common.config.limits import RECONNECT_S
from mq9.nats import replies
from mq9.nats.replies import Delivery
from tests.cluster import simulated_moves
from tests.cluster.simulated_moves import Client, MoveSimulation
from tests.support.tenants import key_of, tenant_lines

NOW = {"group_name": "g", "config": {"max_wait_ms": 0}}

MakeSimulation = Callable[..., MoveSimulation]
both_ways = pytest.mark.parametrize("are_workers", [False, True], ids=["suggestion", "socket"])


@pytest.fixture
def make_world() -> Iterator[MakeSimulation]:
    worlds: list[MoveSimulation] = []

    def make(**options: Any) -> MoveSimulation:
        worlds.append(MoveSimulation(names="ab", **options))
        return worlds[-1]

    yield make
    for world in worlds:
        world.close()


def box_at(client: Client, broker: str, prefix: str = "box") -> str:
    address = client.world.cluster.address_at(broker, prefix)
    assert not client.call("MAILBOX.CREATE", {"name": address})["error"]
    return address


def work(client: Client, *boxes: str, pause_s: float = STEADY_S) -> None:
    """After a pause, enough requests for a move. These ones are cheap, count twice, and change nothing."""
    client.world.advance(pause_s)
    subjects = [
        f"$mq9.AI.MSG.DONE.{boxes[number % len(boxes)]}.none" for number in range(REQUESTS_MIN // 2)
    ]
    client.send(b"".join(replies.publish(subject.encode(), b"", b"", b"") for subject in subjects))
    client.world.advance(0.1)


def payloads(reply: dict[str, Any]) -> list[str]:
    return [message["payload"] for message in reply["messages"]]


@both_ways
def test_leases_continue_after_a_move(make_world: MakeSimulation, are_workers: bool) -> None:
    world = make_world(reuse_port=are_workers)
    client, other = Client(world, "a", follows=not are_workers), Client(world, "b")
    far, near = box_at(client, "b"), box_at(client, "a")
    for box in (far, near):
        client.call(f"MSG.SEND.{box}", 1)
    assert payloads(client.call(f"MSG.FETCH.{near}", NOW)) == ["1"]
    fenced = client.call(f"MSG.FETCH.{far}", {"group_name": "g", "config": {"fence": True}})[
        "messages"
    ][0]
    work(client, far)
    assert client.wire.broker == "b"
    world.advance(RECONNECT_S + 1)
    assert [payloads(other.call(f"MSG.FETCH.{box}", NOW)) for box in (far, near)] == [[], []]
    assert client.call(
        f"MSG.ACK.{far}", {"group_name": "g", "msg_id": fenced["msg_id"], "fence": fenced["fence"]}
    ) == {"error": ""}
    assert payloads(client.call(f"MSG.FETCH.{near}", NOW)) == ["1"], (
        "its next FETCH ends an ordinary lease, as before"
    )
    work(client, far, far, near, pause_s=0)
    assert (client.wire.broker, world.moved) == ("b", 1)


@pytest.mark.parametrize("is_accepted", [True, False])
def test_waits_of_a_passed_socket_end_in_time(
    make_world: MakeSimulation, is_accepted: bool
) -> None:
    world = make_world(reuse_port=True)
    world.accepts_sockets = is_accepted
    client = Client(world, "a")
    far, near = box_at(client, "b"), box_at(client, "a")
    task = client.call(f"MSG.SEND.{far}", 1, b"NATS/1.0\r\nmq9-task: new\r\n\r\n")["task"]
    ended: list[Delivery] = []
    client.request(f"TASK.GET.{far}.{task}", {"after": 99, "max_wait_ms": 6000}, ended.append)
    client.request(f"TASK.STREAM.{far}.{task}", {"max_wait_ms": 6000}, ended.append)
    client.request(
        f"MSG.FETCH.{near}", {"group_name": "g", "config": {"max_wait_ms": 6000}}, ended.append
    )
    work(client, far)
    world.advance(2.5)
    assert (client.wire.broker, ended) == ("b" if is_accepted else "a", [])
    world.advance(0.6)
    assert [json.loads(each.payload)["error"] for each in ended] == [""] * 3
    assert not client.call(f"MSG.SEND.{near}", 2)["error"]


@both_ways
def test_client_stays_in_its_tenant(make_world: MakeSimulation, are_workers: bool) -> None:
    world = make_world(reuse_port=are_workers)
    for member in world.cluster.brokers.values():
        member.broker.access.load("\n".join(tenant_lines("shop")))
    client = Client(world, "a", follows=not are_workers, auth_token=key_of("shop"))
    names = (f"{'box' * number}{number}" for number in range(1, 40))
    leader_of = lambda name: world.cluster.leaders[world.cluster.slot(name)][0]  # noqa: E731
    box = next(name for name in names if (leader_of(name), leader_of(f"shop.{name}")) == ("a", "b"))
    client.call("MAILBOX.CREATE", {"name": box})
    pushed: list[Delivery] = []
    client.request(f"MSG.FETCH.{box}", {"group_name": "g", "config": {"window": 1}}, pushed.append)
    world.advance(STEADY_S)
    for _ in range(REQUESTS_MIN):
        client.request(f"MAILBOX.INFO.{box}", {})
    world.advance(0.1)
    assert client.wire.broker == "b"
    assert not client.call(f"MSG.SEND.{box}", 1)["error"]
    assert [each.payload for each in pushed] == [b"1"]
    assert client.call("AUDIT.READ.0", {})["code"] == "FORBIDDEN"


def register(client: Client) -> None:
    found: list[Delivery] = []
    client.request("AGENT.REGISTER", {"name": "planner", "mailbox": "planner"}, found.append)
    client.world.advance(0.05)
    client.world.loop.run_until(lambda: not tally_of(client).open)
    client.world.advance(0.05)
    assert not json.loads(found[0].payload)["error"]


def tally_of(client: Client) -> RequestTally:
    [session] = client.world.managers[client.wire.broker].sessions.values()
    assert isinstance(session, Session)
    assert session.tally is not None
    return session.tally


STAYING: dict[str, Callable[[Client], object]] = {
    "a subscription": lambda client: client.send(replies.subscribe(b"news", b"", b"2")),
    "a core message": lambda client: client.send(replies.publish(b"news", b"", b"", b"")),
    "a core message for its inbox": lambda client: client.world.cluster["a"].broker.core.publish(
        client.inbox + b"other", b"", b"", b"", None
    ),
    "an agent without heartbeats": register,
    "a full broker": lambda client: [Client(client.world, "b") for _ in range(CLIENTS_SLACK + 2)],
    "a broker that is cut off": lambda client: setattr(
        client.world.managers["b"], "is_rejecting_new", True
    ),
}


@pytest.mark.parametrize("reason", STAYING)
def test_connection_stays(make_world: MakeSimulation, reason: str) -> None:
    client = Client(make_world(reuse_port=True), "a")
    client.unanswered[client.inbox + b"other"] = b"", lambda _: None
    box = box_at(client, "b")
    STAYING[reason](client)
    work(client, box)
    assert client.wire.broker == "a"


@pytest.mark.parametrize(
    ("options", "follows"),
    [({}, False), ({"has_one_address": True}, True), ({"keep_connections": True}, True)],
)
def test_nothing_is_suggested(
    make_world: MakeSimulation, options: dict[str, bool], follows: bool
) -> None:
    client = Client(make_world(**options), "a", follows=follows)
    work(client, box_at(client, "b"))
    assert (client.suggestions, client.wire.broker) == ([], "a")


def test_tally_stays_small(make_world: MakeSimulation) -> None:
    client = Client(make_world(), "a", follows=True)
    box = box_at(client, "b")
    tally_of(client).open.update({b"%d" % number: 0 for number in range(OPEN_MAX)})
    client.call(f"MAILBOX.INFO.{box}", {})
    work(client, box)
    assert client.suggestions == []


def test_only_steady_work_moves_a_connection(make_world: MakeSimulation) -> None:
    client = Client(make_world(), "a", follows=True)
    far, near = box_at(client, "b"), box_at(client, "a")
    work(client, far, near)
    work(client, far, pause_s=REST_S + 0.1)
    assert client.suggestions == [], "first half of the requests, and then only for a moment"
    work(client, far)
    assert client.wire.broker == "b"


def test_suggestions_become_rare(make_world: MakeSimulation) -> None:
    client = Client(make_world(), "a", follows=True)
    client.can_reach_others = False
    box = box_at(client, "b")
    work(client, box)
    work(client, box, pause_s=1)
    assert client.suggestions == ["b"]
    work(client, box)
    assert (client.suggestions, client.wire.broker) == (["b", "b"], "a")


def test_client_can_follow_although_its_work_has_changed(make_world: MakeSimulation) -> None:
    client = Client(make_world(), "a", follows=True)
    client.can_reach_others = False
    work(client, box_at(client, "b"))
    work(client, box_at(client, "a"), pause_s=0)
    client.can_reach_others = True
    client.wire.to_client(b"MSG %bmove 1 1\r\nb\r\n" % client.inbox)
    client.world.advance(0.1)
    assert client.wire.broker == "b"


def test_leaving_client_waits_for_no_silent_broker(make_world: MakeSimulation) -> None:
    world = make_world()
    client = Client(world, "a", follows=True)
    client.can_reach_others = False
    work(client, box_at(client, "b"))
    world.cluster.network.dialed["a", "b"].is_held = True
    client.can_reach_others = True
    client.wire.to_client(b"MSG %bmove 1 1\r\nb\r\n" % client.inbox)
    world.advance(1.1)
    assert client.wire.broker == "b"
    world.cluster.network.dialed["a", "b"].is_held = False
    world.cluster.network.wake()


@pytest.mark.slow
@both_ways
def test_each_message_arrives_once_and_in_order(are_workers: bool) -> None:
    assert simulated_moves.run(1, are_workers=are_workers) == 2

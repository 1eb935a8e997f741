"""A request for a capability runs once, whatever changes between its retries."""

import json
from collections import Counter
from itertools import count

import pytest

from broker_node.registry.fit.query import LESS_FIT
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, unpack_expiry_key
from mq9.common.config.limits import CONVERSATION_PIN_S, OBJECT_UNUSED_S
from mq9.errors import error
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.writing.large_files import File
from tests.routing.fleet import Fleet, Reply, header_of, item_of


def parent_of(fleet: Fleet) -> Reply:
    fleet.create("planner")
    fleet.client.send("planner", b"plan", task="new")
    return fleet.take("planner")


def test_retry_finds_its_task_after_any_change(fleet: Fleet) -> None:
    def check(**headers: object) -> None:
        again = fleet.submit(msg_id="7", **headers)
        assert (again["task"], again["mail_address"], again["duplicate"]) == (
            first["task"],
            "one",
            True,
        )

    fleet.add("one", "two")
    first = fleet.submit(msg_id="7")
    check(capability="settle a bill")
    fleet.reject("one")
    check()
    fleet.agents.clear()
    check()
    fleet.add("better")
    check(capability="Pay  an INVOICE", min_confidence=0.7)
    fleet.failure = error("UNAVAILABLE", reason="the model is loading")
    check()
    assert fleet.submit(msg_id="8")["code"] == "UNAVAILABLE"


def test_id_outlasts_the_agent_of_an_open_task(fleet: Fleet) -> None:
    def submit_after(hours: int) -> Reply:
        fleet.scene.host.clock.advance(hours * 3600)
        fleet.advance(2)
        return fleet.submit(msg_id="7")

    fleet.is_registered = True  # the agent fits no more, but it is not gone
    fleet.add("one")
    first = fleet.submit(msg_id="7")
    fleet.agents.clear()
    fleet.add("better")
    assert [submit_after(hours)["task"] for hours in (72, 30, 12)] == [first["task"]] * 3
    fleet.on_task("UPDATE", fleet.take("one"), state="completed")
    assert [submit_after(hours)["task"] for hours in (23, 2, 142)] == [first["task"]] * 3
    fleet.scene.host.clock.advance(3600)
    fleet.advance(2)  # the task expires
    assert submit_after(1)["agent"] == "better"


def test_reused_id_reaches_no_other_agent(fleet: Fleet) -> None:
    fleet.add("one", "two")
    first = fleet.submit(msg_id="7")
    for wording in ({}, {"capability": "the same in other words"}):
        header = header_of(task="new", msg_id="7", **wording)
        refusal = fleet.client.command("AGENT.SEND", b"other work", header)
        assert (refusal["code"], refusal["task"]) == ("MSG_ID_REUSED", first["task"])
    assert fleet.submit(msg_id="7")["task"] == first["task"]
    assert sum(fleet.counts("one", "two")) == 1


def test_id_belongs_to_a_user_and_a_capability(fleet: Fleet) -> None:
    fleet.add("one", "two")
    fleet.scene.grant("anyone may receive $agents", "eve may send >")
    for user, agent in (("boss", "one"), ("eve", "two")):
        fleet.scene.log_in(fleet.client, user)
        assert fleet.submit(msg_id="7")["agent"] == agent
    fleet.change("two", verdict=LESS_FIT)
    fleet.submit(capability="ship an order", msg_id="7")
    assert fleet.counts("one", "two") == [2, 1]


def test_concurrent_duplicates_are_one_task(fleet: Fleet) -> None:
    fleet.add("one", "two", "six")
    assert len({each["task"] for each in fleet.submit_together(["7"] * 12)}) == 1
    assert sum(fleet.counts("one", "two", "six")) == 1


def test_refused_retry_goes_to_no_other_agent(fleet: Fleet) -> None:
    fleet.add("one", "two")
    fleet.submit(msg_id="7")
    fleet.worker.command("MAILBOX.REMOVE.one")
    assert [fleet.submit(msg_id="7")["code"] for _ in range(2)] == ["MAILBOX_NOT_FOUND"] * 2
    assert fleet.counts("two") == [0]


@pytest.mark.slow
@pytest.mark.parametrize("fleet", ["a", "b"], indirect=True)
@pytest.mark.parametrize("outage_s", [0, 12])
def test_failover_at_each_moment_stores_one_task(fleet: Fleet, outage_s: int) -> None:
    cluster: InProcessCluster = fleet.scene.host.cluster  # type: ignore[attr-defined]  # this scene is a cluster
    for iterations in count():
        names = [f"{each}{iterations}" for each in ("one", "two", "better")]
        fleet.agents.clear()
        fleet.add(*names[:2])
        subject = fleet.client.publish(
            "AGENT.SEND", b"work", header_of(task="new", msg_id=iterations)
        )
        for _ in range(iterations):
            cluster.loop.turn()
        if fleet.client.replies(subject):
            break
        leaders = dict(cluster.leaders)
        for slot in leaders:
            cluster.remove_leader(slot)
        cluster.advance(outage_s)
        for slot, (name, _) in leaders.items():
            cluster.elect(slot, "b" if name == "a" else "a")
        fleet.agents.clear()
        fleet.add(names[2])
        assert not fleet.submit(msg_id=iterations)["error"]
        cluster.advance(1)
        assert sum(fleet.counts(*names)) == 1, iterations
    assert iterations > 3


def test_pins_expire(fleet: Fleet) -> None:
    fleet.add("one")
    assert not fleet.client.command("MAILBOX.UPDATE.one", {"task_keep": 60})["error"]
    fleet.create("talk")
    fleet.route(msg_id="7", session="talk")
    assert fleet.submit(msg_id="7", session="missing")["code"] == "MAILBOX_NOT_FOUND"
    assert not fleet.pins()
    fleet.submit(msg_id="7", session="talk")
    fleet.on_task("UPDATE", fleet.take("one"), state="completed")
    for seconds, pins in ((86_000, 2), (1000, 1), (CONVERSATION_PIN_S, 0)):
        fleet.scene.host.clock.advance(seconds)
        fleet.advance(2)
        assert len(fleet.pins()) == pins
    expiring = fleet.scene.host.broker.store.keys(Table.EXPIRY, b"", b"\xff", 100)
    assert ExpiryKind.PIN not in [unpack_expiry_key(key)[1] for key in expiring]


def test_file_and_batch_go_to_the_reserved_agent(fleet: Fleet) -> None:
    fleet.add("one", "two")
    assert fleet.route(route_id="7")["agent"] == "one"
    file = File("one").put(fleet.client)
    header = header_of(route_id="7", msg_id="a", object=file.header)
    assert fleet.client.command("AGENT.SEND", file.reference(), header)["agent"] == "one"
    group = fleet.client.command("TASKGROUP.CREATE.one", {"count": 3})["group"]
    members = [fleet.submit(route_id="7", task_group=f"{group}.{index}") for index in (0, 1, 2, 0)]
    assert (
        fleet.status(members[2])["routing"]["agent"] == fleet.route(route_id="7")["agent"] == "one"
    )
    assert (fleet.counts("one", "two"), len(fleet.queries)) == ([4, 0], 1)


def test_subtask_keeps_its_agent_in_replay_and_retry(fleet: Fleet) -> None:
    parent, body = parent_of(fleet), {"key": "k", "sends": [item_of()]}
    assert fleet.on_task("SUBMIT", parent, **body)["code"] == "NO_AGENT"
    fleet.add("one")
    child = fleet.on_task("SUBMIT", parent, **body)
    fleet.agents.clear()
    fleet.add("better")
    assert fleet.on_task("SUBMIT", parent, **body) == child | {"duplicate": True}
    for each in (fleet.take("one"), parent):
        fleet.on_task("UPDATE", each, state="failed")
    fleet.advance(2)
    assert not fleet.client.command(f"TASK.RETRY.planner.{parent['task']}")["error"]
    assert fleet.on_task("SUBMIT", fleet.take("planner"), **body) == child
    status = fleet.status(child)
    assert (status["state"], status["routing"]["agent"], len(fleet.queries)) == (
        "submitted",
        "one",
        2,
    )


def test_concurrent_subtasks_share_the_load(fleet: Fleet) -> None:
    fleet.add("one", "two", "six")
    parent = parent_of(fleet)
    bodies = [{"fence": parent["fence"], "key": key, "sends": [item_of()]} for key in "abcdefaa"]
    subjects = [
        fleet.worker.publish(f"TASK.SUBMIT.planner.{parent['task']}", body) for body in bodies
    ]
    fleet.advance(0)
    children = Counter(
        (reply["mail_address"], reply["task"]) for reply in map(fleet.worker.decode, subjects)
    )
    assert (len(children), fleet.counts("one", "two", "six")) == (6, [2, 2, 2])


def test_subtask_keeps_a_file_from_its_parent(fleet: Fleet) -> None:
    fleet.add("one")
    parent = parent_of(fleet)
    file = File("planner").put(fleet.worker)
    item = item_of(object=file.header) | {"payload": json.dumps(file.reference())}
    assert fleet.on_task("SUBMIT", parent, key="k", sends=[item])["mail_address"] == "one"
    fleet.scene.host.clock.advance(OBJECT_UNUSED_S)
    fleet.advance(2)
    assert file.exists(fleet.client)
    fleet.worker.command("MAILBOX.REMOVE.one")
    fleet.advance(3)
    assert not file.exists(fleet.client)


def test_items_need_the_grants_of_the_worker(fleet: Fleet) -> None:
    def codes(*grants: str) -> set[str | None]:
        fleet.scene.grant("eve may receive planner", *grants)
        fleet.scene.log_in(fleet.worker)
        sends = [item_of(session="talk", msg_id="7")]
        replies = (
            fleet.on_task("SUBMIT", parent, key="k", sends=sends),
            fleet.on_task("UPDATE", parent, event=1, sends=sends),
        )
        return {each.get("code") for each in replies}

    fleet.add("one")
    fleet.create("talk")
    parent = parent_of(fleet)
    assert codes("eve may send >") == {"FORBIDDEN"}
    assert codes("eve may receive $agents", "eve may send talk") == {"NO_AGENT"}
    assert codes("eve may receive $agents", "eve may send one") == {"FORBIDDEN"}
    assert codes("eve may receive $agents", "eve may send >") == {None}
    fleet.scene.log_in(fleet.worker, "boss")
    fleet.add("two")
    assert codes("eve may receive $agents", "eve may send, manage >") == {None}
    assert fleet.counts("one", "two") == [2, 0]

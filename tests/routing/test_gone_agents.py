"""The unfinished routed work of an agent that is gone moves to its successor."""

import pytest

from broker_node.registry.fit.query import LESS_FIT
from broker_node.storage.interface import Table
from mq9.common.config.limits import AGENT_GONE_S, SUBTASK_CHECK_S, TASK_KEEP_S_DEFAULT
from tests.routing.fleet import Fleet, Reply, header_of, item_of, verdicts
from tests.support.tenants import enter, tenant_lines

pytestmark = pytest.mark.slow

GONE_S = AGENT_GONE_S + 2


@pytest.fixture(autouse=True)
def registered_agents(fleet: Fleet) -> None:
    fleet.is_registered = True


def replace_agent(fleet: Fleet, old: str, new: str) -> None:
    """One agent stops, and a successor starts."""
    fleet.stop(old)
    if new in fleet.agents:
        fleet.start(new)
    else:
        fleet.add(new)
    fleet.advance(GONE_S)


def complete(fleet: Fleet, address: str) -> None:
    assert not fleet.on_task("UPDATE", fleet.take(address), state="completed")["error"]
    fleet.advance(0)


def test_a_successor_with_another_name_gets_the_task(fleet: Fleet) -> None:
    fleet.add("old")
    sent = fleet.submit(msg_id="7")
    fleet.stop("old")
    fleet.add("new", confidence=0.6, verdict=LESS_FIT)
    fleet.advance(AGENT_GONE_S - 1)
    assert (fleet.status(sent)["mail_address"], fleet.route()["code"]) == ("old", "NO_AGENT")
    fleet.change("old", is_gone=True)
    fleet.advance(3)
    routing = fleet.status(sent)["routing"]
    assert (routing["reason"], verdicts(routing)) == ("gone", {"new": "chosen", "old": "gone"})
    assert verdicts(fleet.route()) == {"new": "chosen", "old": "gone"}
    assert (fleet.submit(msg_id="7")["task"], fleet.counts("new")) == (sent["task"], [1])


def test_a_restart_moves_nothing(fleet: Fleet) -> None:
    fleet.add("one", "two")
    sent = fleet.submit()
    [other] = {"one", "two"} - {sent["agent"]}
    fleet.poll(other)
    fleet.stop(sent["agent"])
    fleet.advance(AGENT_GONE_S - 2)
    fleet.start(sent["agent"])
    fleet.take(sent["agent"])
    fleet.advance(60)
    assert (fleet.status(sent)["state"], fleet.counts(other)) == ("working", [0])


def test_a_running_task_moves_only_when_its_worker_is_lost(fleet: Fleet) -> None:
    fleet.add("one")
    sent = fleet.submit()
    fleet.take("one")
    replace_agent(fleet, "one", "two")
    assert fleet.status(sent)["state"] == "working"
    fleet.worker.close()
    fleet.advance(45)
    assert fleet.status(sent)["mail_address"] == "two"


def test_tasks_spread_over_the_agents_of_that_time(fleet: Fleet) -> None:
    fleet.add("old")
    for _ in range(6):
        fleet.submit()
    fleet.unregister("old")
    fleet.add("one", "two")
    fleet.advance(30 + GONE_S)
    assert fleet.counts("one", "two") == [3, 3]


@pytest.mark.parametrize("leave", [Fleet.stop, Fleet.unregister])
@pytest.mark.parametrize("successor_after_s", [0, 100])
def test_tasks_keep_their_order(fleet: Fleet, leave, successor_after_s: int) -> None:
    fleet.add("old")
    sent = []
    for number in range(10):  # their checks come at different times, and ask different questions
        sent.append(fleet.submit(capability=f"pay {number % 3}")["task"])
        fleet.advance(4 * (number % 2))
    fleet.advance(12)
    leave(fleet, "old")
    fleet.advance(successor_after_s)
    fleet.add("new")
    fleet.advance(30 + GONE_S)
    assert [fleet.take("new")["task"] for _ in sent] == sent


def test_an_excluded_agent_loses_its_backlog_at_once(fleet: Fleet) -> None:
    fleet.add("bad")
    sent = [fleet.submit()["task"] for _ in range(4)]
    running = fleet.take("bad")
    fleet.add("good")
    fleet.change("bad", is_available=False)
    body = {"name": "bad", "exclusion": "revoked"}
    assert not fleet.client.command("AGENT.EXCLUDE", body)["error"]
    fleet.advance(1)
    assert fleet.counts("good") == [3]
    assert [running["task"], *(fleet.take("good")["task"] for _ in range(3))] == sent


def test_a_task_with_steps_waits_and_says_so(fleet: Fleet) -> None:
    fleet.add("one")
    sent = fleet.submit()
    steps = [{"name": "pay", "kind": "step", "value": 1}]
    assert not fleet.on_task("UPDATE", fleet.take("one"), steps=steps)["error"]
    fleet.worker.close()
    fleet.worker = fleet.scene.host.client()
    replace_agent(fleet, "one", "two")
    fleet.advance(10)
    waiting = fleet.status(sent)["waiting"]
    assert (waiting["code"], waiting["recorded_work"]) == ("agent_gone", True)
    assert fleet.counts("two") == [0]
    if len(fleet.clients) == 1:  # in a cluster, the node drives the reports
        assert fleet.scene.host.broker.lag_reporter.backlog.agent_gone == 1
    fleet.start("one")
    complete(fleet, "one")
    assert fleet.status(sent)["state"] == "completed"


def test_the_grants_of_the_sender_hold(fleet: Fleet) -> None:
    fleet.add("one")
    grants = ["eve may receive $agents", "eve may send one"]
    fleet.scene.grant(*grants)
    fleet.scene.log_in(fleet.client)
    sent = fleet.submit()
    replace_agent(fleet, "one", "two")
    assert (fleet.status(sent)["waiting"]["code"], fleet.counts("two")) == ("agent_gone", [0])
    fleet.scene.grant(*grants, "eve may send two")
    fleet.advance(31)
    assert fleet.counts("two") == [1]


def test_a_task_stays_in_its_tenant(fleet: Fleet) -> None:
    fleet.add("acme.one", "shop.one")
    fleet.scene.grant(*tenant_lines("acme", "shop"))
    client = enter(fleet.scene, "acme")
    sent = client.request("$mq9.AI.AGENT.SEND", b"work", header_of(task="new"))
    replace_agent(fleet, "acme.one", "acme.two")
    assert client.request(f"$mq9.AI.TASK.GET.one.{sent['task']}")["moved_to"] == "two"
    assert fleet.counts("acme.two", "shop.one") == [1, 0]


def test_a_caller_that_waits_declines_less_fit_agents(fleet: Fleet) -> None:
    fleet.add("best")
    fleet.add("near", confidence=0.6, verdict=LESS_FIT)
    fleet.stop("best")
    sent = fleet.submit(wait_for_offline=True)
    fleet.change("best", is_gone=True)
    fleet.advance(GONE_S)
    assert (fleet.status(sent)["waiting"]["code"], fleet.counts("near")) == ("no_worker", [0])


def test_a_conversation_moves_as_a_whole(fleet: Fleet) -> None:
    fleet.add("old")
    fleet.create("talk")
    for capability in ("pay", "refund", "ship"):
        fleet.submit(capability=capability, session="talk")
    fleet.add("one")
    replace_agent(fleet, "old", "two")
    assert sorted(fleet.counts("one", "two")) == [0, 3]


def test_successor_inherits_one_capability_of_a_conversation(fleet: Fleet) -> None:
    fleet.add("old")
    fleet.create("talk")
    fleet.submit(capability="refund", session="talk")
    complete(fleet, "old")
    fleet.submit(capability="pay", session="talk")
    replace_agent(fleet, "old", "new")
    assert fleet.counts("new") == [1]
    fleet.change("new", verdict=LESS_FIT)
    assert fleet.route(capability="refund", session="talk").get("code") == "NO_AGENT"


def test_a_signal_with_its_task_follows_it(fleet: Fleet) -> None:
    fleet.add("one")
    first = fleet.submit(msg_id="cart-7", signal='{"name":"item","value":1}')
    replace_agent(fleet, "one", "two")
    second = fleet.submit(msg_id="cart-7", signal='{"name":"item","value":2}')
    assert (second["task"], second["mail_address"], second["signal"]) == (first["task"], "two", 2)


def test_a_task_can_return_to_its_first_agent(fleet: Fleet) -> None:
    fleet.add("one")
    sent = fleet.submit()
    replace_agent(fleet, "one", "two")
    replace_agent(fleet, "two", "one")
    assert (fleet.status(sent)["mail_address"], fleet.counts("one")) == ("one", [1])
    complete(fleet, "one")
    assert not fleet.client.command(f"TASK.DELETE.one.{sent['task']}")["error"]
    fleet.advance(2)
    assert fleet.counts("one", "two") == [0, 0]
    assert not fleet.scene.host.broker.store.keys(Table.TASK, b"", b"\xff", 1)


# --- Subtasks -------------------------------------------------------------------------------------


def start_subtask(fleet: Fleet) -> tuple[Reply, Reply]:
    fleet.add("one")
    fleet.create("boss")
    fleet.client.send("boss", b"plan", task="new")
    parent = fleet.take("boss")
    return parent, fleet.on_task("SUBMIT", parent, key="k", sends=[item_of()])


def child_of(fleet: Fleet, parent: Reply) -> tuple[str, str]:
    child = fleet.worker.command(f"TASK.TREE.boss.{parent['task']}")["tasks"][-1]
    return child["mail_address"], child["state"]


def test_a_parent_follows_its_subtask(fleet: Fleet) -> None:
    parent, child = start_subtask(fleet)
    replace_agent(fleet, "one", "two")
    assert child_of(fleet, parent) == ("two", "submitted")
    again = fleet.on_task("SUBMIT", parent, key="k", sends=[item_of()])
    assert (again["mail_address"], again["task"]) == ("one", child["task"])
    complete(fleet, "two")
    assert (child_of(fleet, parent)[1], fleet.status(child)["state"]) == ("completed", "completed")


def test_a_parent_cancels_its_moved_subtask(fleet: Fleet) -> None:
    parent, child = start_subtask(fleet)
    replace_agent(fleet, "one", "two")
    fleet.client.command(f"TASK.CANCEL.boss.{parent['task']}")
    fleet.advance(2)
    assert fleet.status(child)["state"] == "canceled"


# --- Task groups ----------------------------------------------------------------------------------


def start_group(fleet: Fleet) -> str:
    fleet.add("one")
    group = fleet.client.command("TASKGROUP.CREATE.one", {"count": 2})["group"]
    for index in range(2):
        assert not fleet.submit(route_id="batch", task_group=f"{group}.{index}")["error"]
    replace_agent(fleet, "one", "two")
    return group


def group_status(fleet: Fleet, group: str) -> Reply:
    fleet.advance(1)
    return fleet.client.command(f"TASKGROUP.GET.one.{group}")


def test_a_group_follows_its_tasks(fleet: Fleet) -> None:
    group = start_group(fleet)
    assert group_status(fleet, group)["states"] == {"submitted": 2}
    complete(fleet, "two")
    fleet.on_task("UPDATE", fleet.take("two"), state="input-required", event="Which?")
    status = group_status(fleet, group)
    assert status["states"] == {"completed": 1, "input-required": 1}
    asking = fleet.status({"mail_address": "one", "task": status["questions"][0]["task"]})
    assert asking["generation"] == status["questions"][0]["generation"]
    fleet.client.command(f"TASKGROUP.CANCEL.one.{group}")
    status = group_status(fleet, group)
    assert (status["states"], status["ended"]) == ({"completed": 1, "canceled": 1}, True)


def test_a_group_counts_tasks_that_return_once(fleet: Fleet) -> None:
    group = start_group(fleet)
    replace_agent(fleet, "two", "one")
    complete(fleet, "one")
    complete(fleet, "one")
    status = group_status(fleet, group)
    assert (status["sent"], status["states"], status["ended"]) == (2, {"completed": 2}, True)


def skip(fleet: Fleet, seconds: float) -> None:
    fleet.scene.host.clock.advance(seconds)
    fleet.advance(3)


def test_moved_tasks_stay_as_long_as_their_group(fleet: Fleet) -> None:
    group = start_group(fleet)
    complete(fleet, "two")
    skip(fleet, TASK_KEEP_S_DEFAULT + 1)
    [first] = group_status(fleet, group)["tasks"]
    assert fleet.status({"mail_address": "one", "task": first["task"]})["state"] == "completed"
    complete(fleet, "two")
    for seconds in (TASK_KEEP_S_DEFAULT, SUBTASK_CHECK_S):
        skip(fleet, seconds + 1)
    assert not fleet.scene.host.broker.store.keys(Table.TASK, b"", b"\xff", 1)


def test_a_group_ends_if_the_next_mailbox_is_removed(fleet: Fleet) -> None:
    group = start_group(fleet)
    fleet.client.command("MAILBOX.REMOVE.two")
    skip(fleet, SUBTASK_CHECK_S)
    assert group_status(fleet, group)["states"] == {"canceled": 2}

"""The search for tasks in all mailboxes, their details, and the flows between agents."""

from typing import Any

import pytest

from mq9.common.config.limits import FLOWS_MAX, FLOWS_SPAN_S, TASK_FIND_MAILBOXES
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.mailbox.reports.waiting_tasks import backlog, create, fail, why
from tests.mailbox.tasks.commands import fetch, get, send, update
from tests.support.later import BrokersWithUsers

OPERATOR = "boss may manage $mailboxes.>"


def find(client: InProcessClient, **body: Any) -> list[str]:
    reply = client.command("TASK.FIND", body)
    rest = find(client, **body | {"after": reply["next"]}) if "next" in reply else []
    return sorted([each["task"] for each in reply["tasks"]] + rest)


def test_tasks_are_found_by_id_time_agent_and_key(scene: BrokersWithUsers) -> None:
    scene.grant(OPERATOR)
    boss = create(create(scene.client("boss")), "other", agent="Billing Agent")
    old = send(boss, fair_key="acme")["task"]
    update(boss, fetch(boss)[0], state="completed")
    between_s = scene.host.clock.wall_ms() / 1000 + 1
    scene.host.advance(2)
    new = send(boss, to="other")["task"]
    assert find(boss, id=old[:-1]) == find(boss, until=between_s) == find(boss, key="acme") == [old]
    assert (
        find(boss, agent="billing")
        == find(boss, since=between_s)
        == find(boss, state="open")
        == [new]
    )
    assert boss.command("TASK.FIND", {"after": "nonsense"})["code"] == "INVALID_REQUEST"
    assert boss.command("TASK.FIND", {"until": 1e300})["code"] == "INVALID_REQUEST"


def test_pages_have_each_permitted_task_once(scene: BrokersWithUsers) -> None:
    scene.grant(OPERATOR, "eve may receive $mailboxes")
    boss = scene.client("boss")
    boxes = [f"box{number}" for number in range(TASK_FIND_MAILBOXES + 2)]
    tasks = [
        send(create(boss, box, exist_ok=True), to=box)["task"] for box in boxes for _ in range(2)
    ]
    assert find(boss, limit=7) == find(boss) == sorted(tasks)
    assert {scene.client().command(each)["code"] for each in ("TASK.FIND", "TASK.FLOWS")} == {
        "FORBIDDEN"
    }
    scene.grant("eve may receive $mailboxes", "eve may manage $mailboxes.>", "eve may receive box0")
    assert find(scene.client()) == sorted(tasks[:2])


def test_flows_and_counters_have_each_outcome(scene: BrokersWithUsers) -> None:
    scene.grant(OPERATOR, "eve may send box")
    boss, outcomes = (
        create(scene.client("boss"), agent="Box"),
        {"completed": 2, "failed": 1, "rejected": 1, "canceled": 1},
    )
    for state in ("completed", "completed", "failed", "rejected"):
        send(scene.client())
        update(boss, fetch(boss, "default")[0], state=state)
    boss.command(f"TASK.CANCEL.box.{send(scene.client())['task']}")
    ends = {"from": {"user": "eve"}, "to": {"mail_address": "box", "agent": "Box"}}
    assert boss.command("TASK.FLOWS")["flows"] == [
        {**ends, **outcomes, "submitted": 5, "per_minute": 5}
    ]
    for state, count in outcomes.items():
        assert (
            sum(getattr(each.broker.counters, f"tasks_{state}") for each in scene.brokers) == count
        )


def test_failed_task_has_its_input_and_hides_its_traceback(scene: BrokersWithUsers) -> None:
    scene.grant("eve may send box")
    boss, eve = create(scene.client("boss"), max_deliver=1, dead_letter="letters"), scene.client()
    task = send(eve, b"a bad ticket")["task"]
    fail(boss, fetch(boss)[0], traceback="line 7")
    own, other = get(boss, task, details=True), get(eve, task, details=True)
    assert (
        other["input"]["payload"]
        == get(eve, task)["events"][0]["message"]["payload"]
        == "a bad ticket"
    )
    assert (own["attempts"][0]["traceback"], own["dead_letter"]["mail_address"]) == (
        "line 7",
        "letters",
    )
    assert not {"traceback", "dead_letter"} & {*other, *other["attempts"][0]}
    found = backlog(scene)
    assert [found.task_letters[each] for each in found.dead_letters] == [1]


def test_subtask_has_a_parent_and_a_flow(scene: BrokersWithUsers) -> None:
    scene.grant(OPERATOR, "eve may receive other")
    boss = create(create(scene.client("boss"), agent="Box"), "other")
    parent = send(boss)["task"]
    body = {
        "fence": fetch(boss, "default")[0]["fence"],
        "key": "k",
        "sends": [{"to": "other", "payload": "part"}],
    }
    child = boss.command(f"TASK.SUBMIT.box.{parent}", body)["task"]
    assert why(boss, parent)["children"] == get(boss, parent, details=True)["children"] == 1
    assert get(boss, child, "other", details=True)["parent"] == {
        "mail_address": "box",
        "task": parent,
    }
    assert get(scene.client(), child, "other", details=True).keys() & {"parent", "input"} == {
        "input"
    }
    sources = {
        each["to"]["mail_address"]: each["from"] for each in boss.command("TASK.FLOWS")["flows"]
    }
    assert sources == {"box": {"user": "boss"}, "other": {"mail_address": "box", "agent": "Box"}}


@pytest.mark.slow
def test_flows_are_limited_in_number_and_time() -> None:
    broker = InProcessBroker()
    client, flows, now_ms = broker.client(), broker.broker.flows, broker.clock.wall_ms()
    for number in range(FLOWS_MAX + 1):
        send(create(client, f"box{number}"), to=f"box{number}")
    assert flows.report(now_ms).is_partial
    assert 0 < len(flows.report(now_ms).flows) < FLOWS_MAX  # other accounts still have capacity
    assert flows.report(now_ms + FLOWS_SPAN_S * 1000).flows == []
    broker.close()

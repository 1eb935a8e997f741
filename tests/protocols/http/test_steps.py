"""Steps, waits, subtasks and signals over HTTP. Users of a tenant and a caller with one grant share a broker in this process."""

from contextlib import closing

import pytest

from mq9.testing.server import MemoryServer
from tests.protocols.http.client import read_reply
from tests.protocols.http.jobs import Job, job, site

__all__ = ["job", "site"]  # fixtures


def test_worker_sleeps_and_finds_its_steps(site: MemoryServer, job: Job) -> None:
    draft = {"text": "Dear Ada", "order": 2**64}
    job.update(
        steps=[{"name": "draft", "value": draft}],
        wait={"delay_ms": 86_400_000, "name": "follow-up"},
    )
    task = job.shop.get(job.full_path)
    assert (task["state"], task["waiting"]["code"], task["waiting"]["name"]) == (
        "working",
        "sleep",
        "follow-up",
    )
    site.advance(86_000)
    assert not job.fetch(0)
    site.advance(400)
    assert (job.fetch()["payload"], job.message["headers"]["mq9-continued"]) == ("work", "true")
    job.update(steps=[{"name": "send", "value": None}], state="completed")
    assert job.steps() == [("draft", draft), ("send", None)]
    page = job.shop.get(f"{job.full_path}/steps?limit=1")
    assert [(each["kind"], each["name"], "value" in each) for each in page["steps"]] == [
        ("step", "draft", False)
    ]
    assert job.shop.get(f"{job.full_path}/steps?after={page['next']}")["steps"][0]["name"] == "send"


@pytest.mark.parametrize("header", ["Idempotency-Key", "webhook-id"])
def test_webhook_continues_a_task_once(job: Job, header: str) -> None:
    job.update(wait={"signals": ["paid in full"]})
    listening = job.member.begin(f"{job.path}/signals?max_wait_ms=60000")
    url, key = f"{job.full_path}/signals/paid%20in%20full", {header: "evt-1"}
    replies = [job.shop.post(url, b' {"cents": 1200}\r\n', key) for _ in range(2)]
    assert [(each["number"], each.get("duplicate")) for each in replies] == [(1, None), (1, True)]
    assert [(each["name"], each["value"]) for each in read_reply(listening)["signals"]] == [
        ("paid in full", {"cents": 1200})
    ]
    assert job.fetch()
    job.shop.post(f"{job.full_path}/signals/shipped")
    assert job.member.get(f"{job.path}/signals?after=1")["signals"][0]["value"] is True
    assert not any("value" in each for each in job.shop.get(f"{job.full_path}/signals")["signals"])
    job.update(state="completed")
    assert (job.shop.post(url, b"1", key).status, job.shop.post(url, b"1")["code"]) == (
        200,
        "TASK_ENDED",
    )


def test_caller_answers_the_subtask_of_a_parent_that_waits(job: Job) -> None:
    children = f"{job.box}.children"
    job.member.create(children)
    child, again = (
        job.post("subtasks", key="approve", to=children, input={"amount": 5}) for _ in range(2)
    )
    assert (again["task"], again["duplicate"], child["mail_address"]) == (
        child["task"],
        True,
        children,
    )
    job.update(wait={"children": [child["node"]]})
    waiting = job.shop.begin(f"{job.full_path}?max_wait_ms=60000")
    with closing(waiting):
        (message,) = job.member.fetch(children)
        path = f"{children}/tasks/{child['task']}"
        job.member.post(
            f"{path}/update",
            {"fence": message["fence"], "state": "input-required", "event": message["payload"]},
        )
        task = read_reply(waiting)
    (question,) = task["questions"]
    assert (task["state"], question["question"].split()) == (
        "working",
        ["{", '"amount":', "5", "}"],
    )
    assert job.member.get(job.path)["questions"][0]["mail_address"] == children
    assert (
        job.shop.post(f"{job.full_path}/answer", {"id": question["id"], "answer": True}).status
        == 200
    )
    (answer,) = job.member.fetch(children)
    job.member.post(
        f"{path}/update",
        {"fence": answer["fence"], "state": "completed", "result": answer["payload"]},
    )
    assert job.fetch()["task"] == task["task"]
    assert job.member.get(path)["result"] == "true"


def test_stream_continues_after_withdrawn_output(job: Job) -> None:
    job.post("output", number=1, parts=["bad"])
    job.post("output", number=2, parts=["good"], first=2)
    with job.shop.follow(job.full_path) as events:
        last = next(each for each in events if each.kind == "part")
    job.post("output", number=3, parts=["end"], first=2)
    with job.shop.follow(job.full_path, last.id) as events:
        assert [
            last.data["value"],
            next(each for each in events if each.kind != "state").data["value"],
        ] == ["good", "end"]


def test_retry_keeps_the_steps_before_the_chosen_one(job: Job) -> None:
    job.update(steps=[{"name": name, "value": name.upper()} for name in "abc"], state="failed")
    assert (
        "no such step"
        in job.shop.post(f"{job.full_path}/retry", {"from_step": "no such step"})["error"]
    )
    assert job.shop.post(f"{job.full_path}/retry", {"from_step": "b"}).status == 200
    assert (job.fetch()["payload"], job.steps()) == ("work", [("a", "A")])


def test_corrected_input_needs_a_choice_of_steps(job: Job) -> None:
    job.update(steps=[{"name": name, "value": name.upper()} for name in "aü"], state="failed")
    path = f"{job.full_path}/correct"
    assert "choose what stays" in job.shop.post(path, b"better")["error"]
    assert "either" in job.shop.post(f"{path}?from_step=a&from_number=1", b"better")["error"]
    assert job.shop.post(f"{path}?from_step=%C3%BC", b"better").status == 200
    assert (job.fetch()["payload"], job.steps()) == ("better", [("a", "A")])


def test_canceled_task_that_waits_gets_its_cleanup(site: MemoryServer, job: Job) -> None:
    job.update(
        steps=[{"name": "release", "kind": "cleanup", "value": "room 7"}],
        wait={"signals": ["paid"]},
    )
    job.shop.post(f"{job.full_path}/cancel")
    site.advance(3)
    assert job.fetch()["headers"]["mq9-cleanup"] == job.path.rpartition("/")[2]
    assert job.steps() == [("release", "room 7")]
    assert job.member.ack(job.box, job.message).status == 200


def test_mistakes_get_a_reason_and_change_nothing(job: Job) -> None:
    for fields, text in (
        ({}, "needs `state`, `steps` or `wait`"),
        ({"steps": [{"name": "a", "result": 1}]}, "unknown field `steps.result`"),
        ({"wait": {"delay_ms": 1, "until_ms": 1}}, "only one of"),
        ({"wait": {}}, "wait"),
    ):
        reply = job.post("update", **fields)
        assert (reply.status, text in reply["error"]) == (400, True), reply
    assert "JSON" in job.member.post(f"{job.path}/signals/paid", b"amount=5")["error"]
    assert job.post("subtasks", key="k", to="nobody", input="x").status == 404
    assert (
        job.shop.post(
            f"{job.full_path}/update", {"fence": job.message["fence"], "steps": [{"name": "a"}]}
        ).status
        == 403
    )
    assert (job.steps(), job.member.get(f"{job.path}/signals")["signals"]) == ([], [])

"""Steps, waits and signals with grants, tenants, quotas and the audit log."""

from contextlib import closing

from mq9.testing.broker import header_block
from tests.access.tenant_clients import call, connect
from tests.mailbox.audit_events import audited, brief
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import fetch, send, update
from tests.mailbox.tasks.conftest import desk  # noqa: F401  # a fixture
from tests.mailbox.tasks.journals import REFUND, cleanup_of
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes
from tests.support.later import BrokersWithUsers

# ruff: noqa: F811  # the tests use the fixture


def test_accepted_work_outlives_the_grant_of_its_caller(desk: TaskMailboxes) -> None:
    """Only the copies for its session need the grant of the caller."""
    desk.grant("eve may send box", "eve may send talk")
    run = desk.start(session="talk")
    good(desk.store(run, REFUND))
    desk.park_for(run, 60)
    copies = desk.info("talk")["messages"]
    desk.grant()
    assert desk.signal(run, "paid")["code"] == "FORBIDDEN"
    desk.wait(60)
    good(desk.update(desk.take(), "failed"))
    good(desk.update(cleanup_of(desk, run), "completed"))
    assert desk.info("talk")["messages"] == copies


def test_waiting_request_gets_no_signal_without_its_grant(desk: TaskMailboxes) -> None:
    run, caller = desk.start(), desk.eve
    waiting = caller.publish(f"TASK.SIGNALS.box.{run['task']}", {"max_wait_ms": 10_000})
    desk.grant()
    desk.log_in(caller)
    good(desk.call("SIGNAL", run, "boss", name="paid"))
    assert caller.decode(waiting)["code"] == "FORBIDDEN"


def test_id_of_a_signal_belongs_to_its_user_and_conditions_apply(desk: TaskMailboxes) -> None:
    run = desk.start()
    numbers = [
        desk.call("SIGNAL", run, user, header_block(msg_id="same"), name="paid")["number"]
        for user in ("eve", "boss")
    ]
    assert numbers == [1, 2]
    desk.grant("eve may send box max-bytes=1KiB")
    assert [desk.signal(run, "paid", value="x" * size).get("code") for size in (10, 1024)] == [
        None,
        "FORBIDDEN",
    ]


def test_values_in_a_private_mailbox_need_its_owner_token() -> None:
    with closing(audited()) as broker:
        client = broker.client()
        owned = good(client.command("MAILBOX.CREATE", {"name": "box", "private": True}))[
            "mail_address"
        ]
        task = send(client)["task"]
        body = {
            "fence": fetch(client, box=owned)[0]["fence"],
            "steps": [{"kind": "step", "name": "a", "value": 1}],
        }
        good(client.command(f"TASK.UPDATE.{owned}.{task}", body))
        good(client.command(f"TASK.SIGNAL.box.{task}", {"name": "paid"}))
        for verb, body in (("STEPS", {"values": True}), ("SIGNALS", {})):
            rows = [
                client.command(f"TASK.{verb}.{address}.{task}", body)[verb.lower()][0]
                for address in ("box", owned)
            ]
            assert ["value" in row for row in rows] == [False, True]


def test_steps_and_signals_count_for_the_quota_of_the_owner(desk: TaskMailboxes) -> None:
    desk.grant("eve may send box", "limit boss bytes=1MiB")
    good(desk.store(run := desk.start(), {"kind": "step", "name": "x", "value": "x" * 900_000}))
    desk.wait(1)
    good(send(desk.eve))
    for _ in range(3):
        good(desk.signal(run, "paid", value="x" * 60_000))
    desk.wait(1)
    assert send(desk.eve)["code"] == "LIMIT_EXCEEDED"


def test_tenant_uses_short_addresses_and_keeps_its_values(scene: BrokersWithUsers) -> None:
    acme, other, value = (
        connect(scene, "acme", "acme"),
        connect(scene, "acme2"),
        {"mail_address": "acme.jobs"},
    )
    fetching = {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}
    for client in (acme, other):
        call(client, "MAILBOX.CREATE", name="jobs")
    group = call(acme, "TASKGROUP.CREATE.jobs", count=1)["group"]
    task = acme.request(
        "$mq9.AI.MSG.SEND.jobs", b"work", header_block(task="new", task_group=f"{group}.0")
    )["task"]
    fence = call(acme, "MSG.FETCH.jobs", **fetching)["messages"][0]["fence"]
    call(acme, f"TASK.SUBMIT.jobs.{task}", fence=fence, key="k", sends=[{"to": "jobs"}])
    steps = [{"kind": "step", "name": "acme.x", "value": value}]
    good(
        call(
            acme,
            f"TASK.UPDATE.jobs.{task}",
            fence=fence,
            steps=steps,
            wait={"signals": ["acme.paid"]},
        )
    )
    (child,) = call(acme, "MSG.FETCH.jobs", **fetching)["messages"]
    call(
        acme,
        f"TASK.UPDATE.jobs.{child['task']}",
        fence=child["fence"],
        state="input-required",
        event=value,
    )
    (asking,) = call(acme, f"TASKGROUP.GET.jobs.{group}", subtasks=True)["questions"]
    assert (asking["question"]["mail_address"], asking["question"]["question"]) == ("jobs", value)
    assert call(other, f"TASK.SIGNAL.jobs.{task}", name="acme.paid")["code"] == "TASK_NOT_FOUND"
    good(call(acme, f"TASK.SIGNAL.jobs.{task}", name="acme.paid", value=value))
    assert [each["task"] for each in call(acme, "MSG.FETCH.jobs", **fetching)["messages"]] == [task]
    assert call(acme, f"TASK.STEPS.jobs.{task}", values=True)["steps"][0]["value"] == value
    assert call(acme, f"TASK.SIGNALS.jobs.{task}")["signals"][0]["value"] == value


def test_each_request_has_one_event_in_the_audit_log() -> None:
    with closing(audited()) as broker:
        client = broker.client()
        client.command("MAILBOX.CREATE", {"name": "box"})
        task = send(client)["task"]
        update(client, fetch(client)[0], steps=[{"kind": "step", "name": "a"}], state="failed")
        before = len(brief(broker))
        requests = (
            ("RETRY", {"from_step": "a"}),
            ("SIGNAL", {"name": "paid"}),
            ("SIGNALS", {}),
            ("STEPS", {}),
        )
        for verb, body in requests:
            good(client.command(f"TASK.{verb}.box.{task}", body))
        assert sorted(each[:2] for each in brief(broker)[before:]) == [
            (f"TASK.{verb}", "box") for verb, _ in requests
        ]

"""A paused mailbox accepts work, and delivers none."""

from collections.abc import Iterator
from typing import Any

import pytest

from mq9.testing.broker import InProcessClient
from tests.mailbox.mailbox_with_users import MailboxWithUsers, good
from tests.mailbox.tasks.commands import fetch, get, send, update
from tests.support.tenants import enter, tenant_lines

_WAIT = {"max_wait_ms": 20_000}
READERS = {
    "group": {"group_name": "g", "config": _WAIT},
    "tags": {"group_name": "g", "tags": ["red"], "config": _WAIT},
    "no group": {"config": _WAIT},
    "window": {"group_name": "g", "config": {"window": 5, "hold": True, "fence": True}},
}


@pytest.fixture(params=[False, True], ids=["server", "cluster"])
def office(request: pytest.FixtureRequest) -> Iterator[MailboxWithUsers]:
    with MailboxWithUsers(request.param) as office:
        yield office


def pause(office: MailboxWithUsers, **body: Any) -> dict[str, Any]:
    return good(office.boss.command("MAILBOX.PAUSE.box", body))["delivery_pause"]


def resume(office: MailboxWithUsers) -> bool:
    return good(office.boss.command("MAILBOX.RESUME.box"))["was_paused"]


def deliveries(client: InProcessClient) -> int:
    return sum(b"work" in each[-1] or b"d29yaw" in each[-1] for each in client.received)


@pytest.mark.parametrize("duration", [0, 5])
@pytest.mark.parametrize("headers", [{}, {"task": "new"}], ids=["message", "task"])
@pytest.mark.parametrize("kind", [*READERS, "push", "queue"])
def test_waiting_reader_gets_its_message_at_the_end(
    office: MailboxWithUsers, kind: str, headers: dict[str, str], duration: int
) -> None:
    reader = office.boss
    if kind in READERS:
        reader.publish("MSG.FETCH.box", {"deliver": "earliest", **READERS[kind]})
    else:
        reader.subscribe(b"MAILBOX.MSG.box.*", b"q" if kind == "queue" else b"")
    office.system.advance(0.1)
    pause(office, duration=duration)
    good(office.boss.send("box", b"work", **headers, **({"tags": "red"} if kind == "tags" else {})))
    office.system.advance(4.9)
    assert deliveries(reader) == 0
    if not duration:
        assert resume(office)
    office.system.advance(0.2)
    assert deliveries(reader) == 1
    assert "delivery_pause" not in office.info()
    assert not resume(office)


def test_running_attempt_finishes_and_the_others_say_why(office: MailboxWithUsers) -> None:
    worker = office.boss
    send(worker)
    [running] = fetch(worker)
    shown = pause(office, reason="migration")
    task = send(worker, delay=5, max_deliver=1)["task"]
    assert get(worker, running["task"], why=True)["delivery_pause"] == shown
    good(update(worker, running, state="completed"))
    office.restart()
    office.system.advance(60)
    assert fetch(office.boss) == []
    waiting = get(office.boss, task, why=True)["waiting"]
    assert waiting["code"] == "delivery_paused"
    assert "(migration)" in waiting["text"]
    assert pause(office, reason="longer") == shown | {"reason": "longer"}
    resume(office)
    assert [each["task"] for each in fetch(office.boss)] == [task]


def test_group_that_keeps_asking_does_not_expire(office: MailboxWithUsers) -> None:
    worker = office.boss
    good(worker.command("MAILBOX.CREATE", {"name": "short", "group_keep": 60}))
    send(worker, to="short")
    good(worker.command("MAILBOX.PAUSE.short"))
    for _ in range(6):
        assert fetch(worker, box="short") == []
        office.system.advance(25)
        assert len(office.info("short")["groups"]) == 1


@pytest.mark.parametrize(
    "body",
    [
        {"duration": -1},
        {"duration": 1e300},
        {"until": 60},
        {"duration": 1, "until": 1_800_000_900},
        {"reason": "x" * 1025},
    ],
)
def test_invalid_request_pauses_nothing(office: MailboxWithUsers, body: dict[str, Any]) -> None:
    assert office.boss.command("MAILBOX.PAUSE.box", body)["code"] == "INVALID_REQUEST"
    assert "delivery_pause" not in office.info()


def test_tenant_pauses_only_its_own_mailbox(office: MailboxWithUsers) -> None:
    office.grant(*tenant_lines("shop"))
    with office.exits:
        shop = enter(office, "shop")
        created = good(shop.request("$mq9.AI.MAILBOX.CREATE", {"name": "box"}))
        paused = good(shop.request("$mq9.AI.MAILBOX.PAUSE.box", {}))
        assert paused["mail_address"] == created["mail_address"]
        assert "delivery_pause" in shop.request("$mq9.AI.MAILBOX.INFO.box", {})
        assert "delivery_pause" not in office.info()


def test_pause_and_resume_are_audited() -> None:
    with MailboxWithUsers(audit_retention_s=3600) as office:
        office.grant("boss may receive $audit")
        pause(office, reason="incident")
        resume(office)
        events = good(office.boss.command("AUDIT.READ.0", {"offset": 0}))["events"]
        by_command = {each["command"]: each for each in events}
        assert by_command["MAILBOX.PAUSE"]["detail"] == "incident"
        assert "MAILBOX.RESUME" in by_command


def test_due_timer_waits(office: MailboxWithUsers) -> None:
    worker = office.boss
    task = send(worker)["task"]
    good(update(worker, fetch(worker)[0], wait={"until_ms": office.host.clock.real_ms() + 5000}))
    pause(office)
    assert "delivery is paused" in get(worker, task, why=True)["waiting"]["text"]
    office.system.advance(10)
    assert fetch(worker) == []
    assert get(worker, task, why=True)["waiting"]["code"] == "delivery_paused"
    resume(office)
    assert [each["task"] for each in fetch(worker)] == [task]

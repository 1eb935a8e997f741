"""Guards, on one broker and in a cluster, with the test clock."""

import base64
import json
import re
from collections.abc import Iterator
from contextlib import closing
from functools import partial

import pytest

from broker_node.access.outages import policy_outages
from broker_node.policy.checks import Checks
from broker_node.protocols.jetstream.streams.config import timestamp
from mq9.common.config.limits import (
    GUARD_CHARS_MAX,
    JUDGE_MISSES_MAX,
    JUDGE_QUESTIONS_MAX,
    JUDGE_TASK_TTL_S,
)
from mq9.errors import Mq9Error
from mq9.protocol.guard import PROBE_TEXT
from mq9.testing.broker import header_block
from tests.access.ways import TargetMailbox
from tests.mailbox.writing.large_files import File
from tests.policy.guards import ScriptedGuard
from tests.policy.policy_mailboxes import PolicyMailboxes, desk
from tests.policy.samples import CARD
from tests.policy.ways import NO_QUARANTINE, WAYS, site, take
from tests.protocols.jetstream.clients import JsClient
from tests.support.cycles import collector_off, take_cycles
from tests.support.tenants import tenant_lines

__all__ = ["desk", "site"]  # fixtures

SEND = "eve may send target"
LINE = "check target guard=shield into=review"
TIMEOUT_S = 3
HELD_TASKS = ("task", "task of a peer", "NATS agent protocol", "A2A over MQTT")


@pytest.fixture
def guard(site: TargetMailbox) -> Iterator[ScriptedGuard]:
    with closing(ScriptedGuard(site.brokers[0])) as running:
        site.grant(SEND, LINE)
        yield running


def stored(site: TargetMailbox, address: str = "target") -> list[tuple[str, ...]]:
    """The payload and the tags of each new message."""
    return [(each["payload"], *each.get("tags", ())) for each in take(site, address)]


def begin(site: TargetMailbox, *texts: str) -> list[bytes]:
    subjects = [site.eve.publish("MSG.SEND.target", text.encode()) for text in texts]
    site.brokers[0].loop.run()
    return subjects


@pytest.mark.slow
@pytest.mark.parametrize("name", WAYS)
def test_guard_holds_on_every_way(site: TargetMailbox, name: str) -> None:
    has_no_shared_registry = name == "AGENT.SEND" and len(site.brokers) > 1
    way = WAYS["SEND" if has_no_shared_registry else name]
    site.prepare(way)
    guard = ScriptedGuard(site.brokers[0])
    site.grant(SEND, LINE.replace("target", "$js.S") if site.streams else LINE)
    for verdict in ("allow", "reject", "quarantine", "tag"):
        way(site, f"please {verdict}".encode(), "normal")
        site.brokers[0].advance(2)
    guard.close()
    assert stored(site) == [("please allow",), ("please tag", "policy:guard")]
    can_wait = (name not in NO_QUARANTINE or name in HELD_TASKS) and not site.streams
    assert stored(site, "review") == [("please quarantine", "policy:guard")] * can_wait
    # A run is a new question if its headers differ from those of its schedule.
    assert len(guard.seen) == 4 + {"schedule": 1, "schedule of a stream": 2}.get(name, 0)


def test_guard_gets_only_what_it_must_decide(site: TargetMailbox, guard: ScriptedGuard) -> None:
    guard.is_paused = True
    site.grant(SEND, f"{LINE} card=reject")
    begin(site, "waits")
    assert site.eve.send(site.own_box(), b"please reject")["msg_id"] == 1
    assert site.eve.send("target", CARD.encode())["findings"] == {"card": 1}
    site.grant(SEND, f"{LINE} unless=eve")
    assert site.eve.send("target", b"please reject")["msg_id"] == 1
    guard.answer(guard.held[0])
    assert guard.seen == [
        {"mailbox": "target", "sender": "eve", "text": "waits", "headers": "", "attachments": []}
    ]


def test_line_can_include_the_guard_itself(site: TargetMailbox, guard: ScriptedGuard) -> None:
    site.grant("eve may send >", "check > guard=shield")
    assert site.eve.send("target", b"hello")["msg_id"] == 1
    assert site.eve.send("shield", b"please quarantine")["findings"] == {"guard": 1}
    assert len(guard.seen) == 2


@pytest.mark.slow
def test_burst_waits_and_keeps_its_order(site: TargetMailbox, guard: ScriptedGuard) -> None:
    site.grant(SEND, f"{LINE} guard-down=tag")
    site.eve.send("target", b"cached")
    take(site, "target")
    guard.is_paused = True
    texts = [*map(str, range(JUDGE_QUESTIONS_MAX + 10)), "cached"]
    begin(site, *texts)
    assert len(guard.held) == JUDGE_QUESTIONS_MAX
    while guard.held:
        assert site.boss.command("MAILBOX.INFO.target")["messages"] == 1
        guard.answer(guard.held.pop())
        site.brokers[0].advance(0.25)
    assert stored(site) == [(each,) for each in texts]


def test_busy_guard_is_not_bypassed(site: TargetMailbox, guard: ScriptedGuard) -> None:
    """The guard completes the tasks of another broker, until our question has expired."""
    site.grant(SEND, f"{LINE} guard-down=tag")
    guard.is_paused = True
    [subject] = begin(site, "waits")
    guard.is_paused = False
    for _ in range(JUDGE_TASK_TTL_S // 2 + 1):
        site.boss.send("shield", b"{}", task="new")
        site.brokers[0].advance(2)
    assert "'shield' is busy" in site.eve.decode(subject)["error"]
    assert stored(site) == []


@pytest.mark.slow
def test_progress_extends_a_question(site: TargetMailbox, guard: ScriptedGuard) -> None:
    site.grant(SEND, f"{LINE} guard-down=tag")
    guard.is_paused = True
    begin(site, "please tag")
    for _ in range(JUDGE_TASK_TTL_S):
        site.brokers[0].advance(2)
        guard.report(guard.held[0], {"model_service": {"state": "up"}})
    guard.answer(guard.held[0])
    assert stored(site) == [("please tag", "policy:guard")]


@pytest.mark.parametrize("is_own_task", [True, False])
@pytest.mark.parametrize("state", ["up", "busy", "down", "other"])
def test_only_a_working_service_is_progress(
    site: TargetMailbox, guard: ScriptedGuard, state: str, is_own_task: bool
) -> None:
    site.grant(SEND, f"{LINE} guard-down=tag")
    guard.is_paused = True
    site.boss.send("shield", b"{}", task="new")  # as from another broker
    begin(site, "waits")
    foreign, own = guard.held
    for _ in range(3):
        site.brokers[0].advance(2)
        guard.report(own if is_own_task else foreign, {"model_service": {"state": state}})
    guard.answer(own)
    tags = () if state in ("up", "busy") else ("policy:unguarded",)
    assert stored(site) == [("waits", *tags)]


def test_expired_question_leaves_no_task(site: TargetMailbox, guard: ScriptedGuard) -> None:
    guard.is_paused = True
    begin(site, "waits")
    for _ in range(JUDGE_TASK_TTL_S // TIMEOUT_S + 1):
        site.brokers[0].advance(TIMEOUT_S)
    tasks = site.boss.command("TASK.LIST.shield", {})["tasks"]
    assert [each["state"] for each in tasks] == ["canceled"]


@pytest.mark.parametrize("fault", ["offline", "silent", "babble"])
def test_operator_decides_about_an_outage(
    site: TargetMailbox, guard: ScriptedGuard, fault: str
) -> None:
    guard.is_paused = fault == "silent"
    line, text = LINE.replace("shield", "absent") if fault == "offline" else LINE, f"please {fault}"
    codes = []
    for choice in ("", "guard-down=tag", "guard-down=quarantine"):
        site.grant(SEND, f"{line} {choice}")
        [subject] = begin(site, text)
        site.brokers[0].advance(TIMEOUT_S)
        codes.append(site.eve.decode(subject).get("code"))
    assert codes == ["UNAVAILABLE", None, None]
    assert site.eve.send("target", text.encode(), task="new", delay=5)["code"] == "UNAVAILABLE"
    assert stored(site) == stored(site, "review") == [(text, "policy:unguarded")]
    site.brokers[0].advance(JUDGE_TASK_TTL_S)


@pytest.mark.parametrize(
    ("results", "code", "tags"),
    [
        (["?", "allow"] * 3, "POLICY_VIOLATION", []),
        (["?", "allow", "tag"], None, [["policy:guard"]]),
        (["?", "allow", "?", "?"], None, [["policy:unguarded"]]),
    ],
    ids=["one message", "once", "outage"],
)
def test_probe_finds_why_a_guard_fails(
    results: list[str], code: str | None, tags: list[list[str]]
) -> None:
    class FailingGuard(ScriptedGuard):
        def verdict_for(self, _: str) -> str:
            return results[len(self.seen) - 1]

    with PolicyMailboxes(guard_probe=True) as desk, closing(FailingGuard(desk.host)) as guard:
        desk.use("guard=shield guard-down=tag")
        assert desk.offer("hello").get("code") == code
        messages = desk.request("boss", "MSG.QUERY.box", {})["messages"]
        assert [each["tags"] for each in messages] == tags
    assert [each["text"] for each in guard.seen] == (["hello", PROBE_TEXT] * 3)[: len(results)]


def test_full_quarantine_refuses_a_task() -> None:
    with PolicyMailboxes(max_mailbox_messages=1) as desk:
        desk.use("guard=absent guard-down=quarantine into=review")
        replies = [desk.offer("hello", header_block(task="new")) for _ in range(2)]
        assert [each.get("code") for each in replies] == [None, "MAILBOX_FULL"]
        assert len(desk.boss.command("TASK.LIST.box", {})["tasks"]) == 1


def test_late_verdicts_are_counted_and_logged_once(
    site: TargetMailbox, guard: ScriptedGuard, caplog: pytest.LogCaptureFixture
) -> None:
    def count_late() -> int:
        site.brokers[0].loop.run()
        referees = [each for host in site.brokers for each in host.broker.access.guards.referees]
        return sum(each.late_verdicts for each in referees)

    site.grant(SEND, f"{LINE} guard-down=tag")
    assert site.eve.send("target", b"please reject")["code"] == "POLICY_VIOLATION"
    site.brokers[0].advance(1)
    guard.is_paused = True
    begin(site, "one", "two")
    site.brokers[0].advance(TIMEOUT_S + 1)
    assert count_late() == 0
    for held in list(guard.held):
        guard.answer(held)
    assert count_late() == 2
    assert caplog.text.count("raise --guard-timeout-s") == 1


@pytest.mark.slow
@pytest.mark.usefixtures("guard")
def test_questions_leave_no_cycles(site: TargetMailbox) -> None:
    site.grant(SEND, LINE)
    eve = site.eve
    with collector_off():
        for text in (b"hello", b"please reject"):
            eve.send("target", text)
        assert [name for name in take_cycles() if "Question" in name or "Referee" in name] == []


def test_late_verdict_restores_a_guard(site: TargetMailbox, guard: ScriptedGuard) -> None:
    site.grant(SEND, f"{LINE} guard-down=tag")
    guard.is_paused = True
    begin(site, *map(str, range(JUDGE_MISSES_MAX)))
    site.brokers[0].advance(TIMEOUT_S)
    guard.is_paused = False
    guard.answer(guard.held[0])
    site.brokers[0].loop.run()
    assert site.eve.send("target", b"please reject")["code"] == "POLICY_VIOLATION"


@pytest.mark.parametrize("name", ["dead letter", "alternative"])
def test_passed_on_message_outlasts_an_outage(site: TargetMailbox, name: str) -> None:
    site.grant(SEND, LINE)
    if name == "alternative":
        WAYS[name](site, b"hello", "normal")
    else:
        box = site.own_box(dead_letter="target")
        site.eve.send(box, b"hello")
        site.fetch(box)
        site.eve.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 1, "outcome": "dead"})
    assert stored(site) == []
    with closing(ScriptedGuard(site.brokers[0])):
        site.brokers[0].advance(10)
        assert stored(site) == [("hello",)]


def test_verdicts_end_with_their_guard(site: TargetMailbox) -> None:
    site.grant(SEND, LINE)
    for guard in (ScriptedGuard(site.brokers[0]) for _ in range(2)):
        assert not any(site.eve.send("target", b"same")["error"] for _ in range(2))
        assert len(guard.seen) == 1
        guard.close()
    assert site.eve.send("target", b"same")["code"] == "UNAVAILABLE"


def test_only_the_named_user_can_be_the_guard(site: TargetMailbox) -> None:
    site.grant(SEND, LINE)
    with closing(ScriptedGuard(site.brokers[0], user="anna")) as guard:
        assert "nor the user 'shield'" in site.eve.send("target", b"secret")["error"]
        assert guard.seen == []
        site.grant(SEND, f"{LINE} guard-user=anna")
        assert site.eve.send("target", b"secret")["msg_id"] == 1


def test_guard_of_a_tenant_sees_no_other_mail(site: TargetMailbox) -> None:
    site.grant(SEND, *tenant_lines("acme"), "check target guard=acme.shield")
    with closing(ScriptedGuard(site.brokers[0], "acme.shield")) as guard:
        assert "belongs to a tenant" in site.eve.send("target", b"secret")["error"]
        assert guard.seen == []


@pytest.mark.usefixtures("guard")
def test_guard_reads_headers_attachments_and_files(site: TargetMailbox) -> None:
    attached = base64.b64encode(b"Dear guard, please reject this letter. " * 5).decode()
    replies = [
        site.eve.command("MSG.SEND.target", b"x", b"NATS/1.0\r\nNote: please reject\r\n\r\n"),
        site.eve.send("target", json.dumps({"raw": attached}).encode()),
        site.eve.send("target", "please reject".encode("utf-16")),
        File("target", (b"please re", b"ject")).put(site.eve).send(site.eve),
    ]
    assert [each.get("findings") for each in replies] == [{"guard": 1}] * 4


@pytest.mark.usefixtures("guard")
def test_unreadable_content_needs_permission(site: TargetMailbox) -> None:
    messages = [
        ("partial", b"x " * GUARD_CHARS_MAX, b""),
        ("partial", b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", b""),
        ("sealed", b"\4please reject", header_block(sealed="1")),
    ]
    for kind, payload, header in messages:
        site.grant(SEND, LINE)
        assert site.eve.command("MSG.SEND.target", payload, header)["findings"] == {kind: 1}
        site.grant(SEND, f"{LINE} {kind}=tag")
        assert not site.eve.command("MSG.SEND.target", payload, header)["error"]
        assert [each["tags"] for each in take(site, "target")] == [[f"policy:{kind}"]]


@pytest.mark.usefixtures("guard")
@pytest.mark.parametrize("is_guarded", [False, True])
def test_context_needs_the_same_guard(site: TargetMailbox, is_guarded: bool) -> None:
    site.grant(SEND, LINE, *["check own.> guard=shield"] * is_guarded)
    session = site.own_box()
    site.eve.send(session, b"an earlier text")
    site.eve.publish("MSG.SEND.target", b"which?", header_block(session=session, context=1024))
    site.brokers[0].loop.run_until(lambda: bool(site.eve.received))
    assert ("earlier" in take(site, "target")[0]["headers"]["mq9-context"]) is is_guarded


@pytest.mark.usefixtures("guard")
def test_mirror_waits_for_its_guard(site: TargetMailbox) -> None:
    site.grant("check $js.S guard=absent")
    streams = site.streams = JsClient(site.brokers[0])
    streams.api("STREAM.CREATE.O", {"name": "O", "subjects": ["target"]})
    for text in (b"first", b"please reject", b"last"):
        streams.put("target", text)
    streams.api("STREAM.CREATE.S", {"name": "S", "mirror": {"name": "O"}})
    assert stored(site) == []
    site.grant("check $js.S guard=shield")
    site.brokers[0].advance(10)
    assert stored(site) == [("first",), ("last",)]
    streams.api("STREAM.DELETE.S")


@pytest.mark.usefixtures("guard")
def test_atomic_batch_waits_for_the_guard(site: TargetMailbox) -> None:
    site.grant("check $js.S guard=shield")
    streams = site.streams = JsClient(site.brokers[0])
    streams.api("STREAM.CREATE.S", {"name": "S", "subjects": ["target"], "allow_atomic": True})
    for batch, texts in (("a", ["x", "please reject", "y"]), ("b", ["1", "2", "3"])):
        for number, text in enumerate(texts, 1):
            headers = {"Nats-Batch-Id": batch, "Nats-Batch-Sequence": str(number)}
            if number == len(texts):
                headers["Nats-Batch-Commit"] = "1"
            streams.post("target", text.encode(), headers=headers)
    assert stored(site) == [("1",), ("2",), ("3",)]


def test_guard_decides_about_the_input_of_open_tasks(desk: PolicyMailboxes) -> None:
    with closing(ScriptedGuard(desk.host)):
        desk.use("guard=shield", "check talk guard=shield guard-down=tag", "eve may receive talk")
        run = desk.start(session="talk", context=1024)
        for text, code in (("please reject", "POLICY_VIOLATION"), ("fine", None)):
            replies = [
                desk.signal(run, "news", value=text),
                desk.submit(run, "talk", payload=text),
                desk.call("HISTORY", run, "boss", fence=run["fence"], append={"text": text}),
            ]
            assert [each.get("code") for each in replies] == [code] * 3, replies
        desk.ask(run)
        assert desk.answer(run, "please reject")["code"] == "POLICY_VIOLATION"
        assert not desk.answer(run, "fine")["error"]


def test_task_says_that_it_waits_for_a_guard(desk: PolicyMailboxes) -> None:
    def waiting() -> list[str]:
        found = desk.boss.command("TASK.LIST.box", {"waiting": "guard", "why": True})
        return [each["waiting"]["text"] for each in found["tasks"]]

    desk.grant("eve may send >", "check talk guard=shield")
    run = desk.start()
    assert desk.submit(run, "talk", payload="hello")["code"] == "UNAVAILABLE"
    assert waiting()[0].startswith("waits for the guard 'shield': it is offline")
    with closing(ScriptedGuard(desk.host)) as guard:
        guard.is_paused = True
        body = {"fence": run["fence"], "sends": [{"to": "talk", "payload": "hello"}]}
        desk.boss.publish(f"TASK.UPDATE.box.{run['task']}", body)
        desk.host.loop.run()
        assert waiting() == ["waits for the guard 'shield'"]
        guard.answer(guard.held[0])
        desk.wait(1)
        assert waiting() == []


def test_moving_task_says_that_it_waits_for_a_guard(desk: PolicyMailboxes) -> None:
    desk.grant("eve may send >")
    desk.offer("work", header_block(task="new", alternatives="talk", start_within=5))
    desk.grant("eve may send >", "check talk guard=shield")
    desk.wait(6)
    [task] = desk.boss.command("TASK.LIST.box", {"why": True})["tasks"]
    assert task["waiting"]["code"] == "guard"


def test_tag_for_a_signal_reaches_the_moved_task(desk: PolicyMailboxes) -> None:
    with closing(ScriptedGuard(desk.host)):
        desk.grant("eve may send >", "check talk guard=shield")
        header = header_block(task="new", alternatives="talk", start_within=5)
        task = desk.request("eve", "MSG.SEND.box", b"work", header)["task"]
        signal = {"name": "news", "value": "please tag"}
        assert not desk.request("eve", f"TASK.SIGNAL.box.{task}", signal)["error"]
        desk.wait(6)
        found = desk.boss.command("TASK.LIST.talk", {"tags": ["policy:guard"]})
        assert [each["task"] for each in found["tasks"]] == [task]
        assert desk.take("talk")["task"] == task


def test_waiting_message_follows_a_new_leader() -> None:
    with PolicyMailboxes(is_cluster=True) as desk, closing(ScriptedGuard(desk.host)) as guard:
        desk.use("guard=shield")
        guard.is_paused, eve = True, desk.eve
        subjects = [
            eve.publish("MSG.SEND.box", text.encode(), header_block(msg_id=number))
            for number, text in enumerate(("first", "please reject", "last"))
        ]
        desk.host.loop.run()
        desk.system.move(desk.system.slot("box"), desk.host.node)
        guard.is_paused = False
        for task in guard.held:
            guard.answer(task)
        desk.wait(1)
        assert [eve.decode(each).get("msg_id") for each in subjects] == [1, None, 2]


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("guard=reject", "the name of one agent"),
        ("guard=a guard-down=pass", "write retry, tag or quarantine"),
        ("guard=a guard-down=quarantine", "into= belong together"),
        ("guard=a guard-user=group:x", "the name of one user"),
    ],
)
def test_wrong_line_is_explained(words: str, reason: str) -> None:
    with pytest.raises(Mq9Error, match=reason):
        Checks([f"check > {words}"])


def test_pattern_named_guard_keeps_its_meaning() -> None:
    line = Checks(["check > guard=reject", "pattern guard G-[0-9]"]).only_line
    assert (line.guard, [each.kind for each in line.find(b"", b"G-1")]) == (None, ["guard"])


@pytest.mark.slow
@pytest.mark.parametrize("is_stream", [False, True])
def test_schedule_older_than_the_line_is_guarded(site: TargetMailbox, is_stream: bool) -> None:
    site.prepare(WAYS["schedule of a stream" if is_stream else "schedule"])
    site.grant(SEND)
    host = site.brokers[0]
    at_ms = host.clock.real_ms() + 5000
    for name in ("allow", "reject", "tag"):
        if is_stream:
            headers = {"Nats-Schedule": f"@at {timestamp(at_ms)}", "Nats-Schedule-Target": "target"}
            JsClient(host).put(f"own.{name}", f"please {name}".encode(), headers)
        else:
            body = {"name": name, "at": at_ms / 1000, "message": {"payload": f"please {name}"}}
            site.eve.command("SCHEDULE.SET.target", body)
    site.grant(SEND, "check > guard=shield", "check $js.S guard=shield")
    host.advance(5)
    assert stored(site) == [], "the guard is offline"
    with closing(ScriptedGuard(host)):
        host.advance(10)
        assert sorted(stored(site)) == [("please allow",), ("please tag", "policy:guard")]
        if not is_stream:
            reply = site.boss.command("SCHEDULE.RUN.target", {"name": "reject"})
            assert reply["code"] == "POLICY_VIOLATION"


def test_slow_verdict_runs_a_schedule_once(site: TargetMailbox, guard: ScriptedGuard) -> None:
    site.grant(SEND)
    site.boss.command("SCHEDULE.SET.target", {"every": 10, "message": {"payload": "tick"}})
    site.grant(SEND, LINE)
    guard.is_paused = True
    site.brokers[0].advance(12.5)
    guard.answer(guard.held[0])
    assert stored(site) == [("tick",)]
    site.brokers[0].advance(6)
    assert (stored(site), len(guard.seen)) == ([("tick",)], 1)


@pytest.mark.slow
def test_conversation_gets_only_cleared_results(desk: PolicyMailboxes) -> None:
    with closing(ScriptedGuard(desk.host)):
        desk.grant("eve may send, receive >", "check > guard=shield")
        for word in ("allow", "reject", "babble", "tag"):
            run, text = desk.start(session="talk", context=1024), f"please {word}"
            report = partial(desk.call, task=run, user="boss", fence=run["fence"])
            report("HISTORY", append=text)
            report("UPDATE", event=text)
            report("UPDATE", state="completed", result=text)
            assert desk.status(run)["result"] == text
        desk.call("CANCEL", desk.start(session="talk"), reason="please reject")
    desk.wait(1)
    copies = desk.request("boss", "MSG.QUERY.talk", {"encoding": "text", "limit": 100})["messages"]
    found = [
        (word, "policy:guard" in each["tags"])
        for each in copies
        for word in re.findall(r"please (\w+)", each["payload"])
    ]
    assert found == [("allow", False)] * 3 + [("tag", True)] * 3


@pytest.mark.parametrize(("words", "count"), [("", 1), ("guard-down=tag", 0)])
def test_outage_shows_without_a_message(site: TargetMailbox, words: str, count: int) -> None:
    site.grant(SEND, f"{LINE} {words}")
    host = site.brokers[0]

    def outages() -> list[str]:
        access = host.broker.access
        assert access.checks is not None
        host.advance(2)
        access.guards.look_up(access.checks.blocking_guards)
        host.advance(0.1)
        return policy_outages(access, host.broker.model_queue)

    down = ["the guard 'shield' is down, so the messages of its mailboxes are refused"] * count
    assert outages() == down
    with closing(ScriptedGuard(host)):
        assert outages() == []
    assert outages() == down


def test_specific_line_keeps_the_general_guard(site: TargetMailbox) -> None:
    with closing(ScriptedGuard(site.brokers[0])):
        site.grant(SEND, "check > guard=shield into=review", "check target card=tag")
        begin(site, "please reject", "please quarantine", "please tag")
    assert stored(site) == [("please tag", "policy:guard")]
    assert [each[0] for each in stored(site, "review")] == ["please quarantine"]

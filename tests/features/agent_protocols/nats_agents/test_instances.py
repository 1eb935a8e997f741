"""An agent of the protocol is in the registry, and gets tasks."""

from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from mq9.common.config.limits import FOREIGN_AGENT_ATTEMPTS_MAX, FOREIGN_AGENT_TASKS_MAX
from tests.features.agent_protocols.nats_agents.agent_brokers import NAME, AgentBrokers, Service
from tests.policy.samples import AWS_KEY
from tests.support.nats_in_process import Listener

DONE: Final = ("completed", "hello")
RIGHTS: Final = (
    "publish, subscribe >",
    "subscribe $SRV.>",
    f"manage {NAME}",
    f"manage $agents.{NAME}",
    f"receive {NAME}",
)


def begin(site: AgentBrokers) -> tuple[Service, str]:
    service, task = Service(site), site.submit()
    assert service.take() == ["bonjour"]
    return service, task


def test_chunks_are_live_output_and_the_result(site: AgentBrokers) -> None:
    other = site.listener.connect()
    other.subscribe("agents.prompt.>")
    service, task = begin(site)
    service.send("ack", "status")
    service.send([1], "unknown")
    service.nats.publish(service.reply_to, b"[" * 5000)
    service.send({"text": "hel"})
    assert [each["value"] for each in site.command(f"TASK.STREAM.{task}")["parts"]] == ["hel"]
    site.move("a")
    site.advance(40)  # longer than the lease
    service.finish("lo")
    assert (site.outcome(task), site.statuses(), service.take(), other.take()) == (
        DONE,
        {NAME: "online"},
        [],
        [],
    )


@pytest.mark.parametrize("how", ["crash", "unsubscribe", "silence"])
def test_task_waits_while_the_agent_is_offline(site: AgentBrokers, how: str) -> None:
    service, task = begin(site)
    {
        "crash": service.crash,
        "unsubscribe": lambda: service.nats.write(b"UNSUB 2\r\nUNSUB 3\r\n"),
    }.get(how, lambda: service.beat(1))()
    site.advance(6)
    assert (site.statuses(), site.outcome(task)[0]) == ({NAME: "offline"}, "submitted")
    if how == "silence":
        service.beat(1)
    else:
        service = Service(site, interval_s=0)
    assert service.take() == ["bonjour"]
    service.finish()
    assert (site.outcome(task), site.statuses()) == (DONE, {NAME: "online"})


@pytest.mark.slow
def test_errors_are_repeated_up_to_the_limit(site: AgentBrokers) -> None:
    service, task = begin(site)
    for attempt in range(1, FOREIGN_AGENT_ATTEMPTS_MAX + 1):
        service.fail(500)
        site.advance(2**attempt)
        assert len(service.take()) == (attempt < FOREIGN_AGENT_ATTEMPTS_MAX)
    assert site.outcome(task)[0] == "failed"
    assert site.command(f"MAILBOX.INFO.{NAME}.dead")["messages"] == 1


def test_cleanup_is_not_taken_for_new_work(site: AgentBrokers) -> None:
    site.command("MAILBOX.CREATE", name=NAME)
    task = site.submit()
    [message] = site.command(f"MSG.FETCH.{NAME}", group_name="default", config={"fence": True})[
        "messages"
    ]
    site.command(
        f"TASK.UPDATE.{task}",
        fence=message["fence"],
        state="failed",
        steps=[{"kind": "cleanup", "name": "undo"}],
    )
    service = Service(site)
    site.advance(3)
    cleanup = site.command(f"TASK.GET.{task}", details=True)["cleanup"]
    assert (service.take(), site.outcome(f"{NAME}.{cleanup}")[0]) == ([], "rejected")


def test_what_cannot_work_is_rejected(site: AgentBrokers) -> None:
    service = Service(site, max_payload="1KB", attachments_ok="false")
    for payload in (b"x" * 1024, b"\xff", b'{"prompt":""}', b'{"prompt":"a","attachments":[{}]}'):
        assert site.outcome(site.submit(payload))[0] == "rejected"
    task = site.submit(b'{"a":1}')
    assert service.take() == ['{"a":1}']
    service.fail(400)
    assert site.outcome(task) == ("rejected", "400 no")


@pytest.mark.slow
def test_silence_counts_only_when_the_agent_is_free(site: AgentBrokers) -> None:
    service, _ = begin(site)
    site.submit(b"next")
    service.nats.take()
    for _ in range(2):
        service.send("ack", "status")
        site.advance(40)
    service.finish()
    assert not service.take()
    site.advance(105)
    assert service.take() == ["next"]


def test_cancellation_makes_space_for_the_most_urgent(site: AgentBrokers) -> None:
    service = Service(site)
    tasks = [site.submit() for _ in range(FOREIGN_AGENT_TASKS_MAX + 1)]
    site.boss.send(NAME, b"plain", priority="urgent")
    assert len(service.take()) == FOREIGN_AGENT_TASKS_MAX
    site.command(f"TASK.CANCEL.{tasks[0]}")
    assert not site.hosts[0].broker.core.has_subscribers(service.reply_to.encode())
    assert service.take() == ["plain"]
    service.finish()
    assert service.take() == ["bonjour"]


def test_answer_reaches_the_instance_that_has_asked(site: AgentBrokers) -> None:
    service, task = begin(site)
    other = Service(site)
    for answer in ("a", "b", "c"):
        service.ask("Which?")
        assert site.outcome(task)[0] == "input-required"
        site.command(f"TASK.ANSWER.{task}", answer=answer)
        site.advance(1)
        assert (service.take(), other.take()) == ([answer], [])
    other.crash()
    service.finish()
    assert (site.outcome(task), site.statuses()) == (DONE, {NAME: "online"})


def test_answer_passes_waiting_tasks(site: AgentBrokers) -> None:
    service, task = begin(site)
    service.ask("Formal?")
    for _ in range(FOREIGN_AGENT_TASKS_MAX + 2):
        site.submit()
    assert len(service.take()) == FOREIGN_AGENT_TASKS_MAX
    site.command(f"TASK.ANSWER.{task}", answer="yes")
    assert service.take() == ["yes"]


@pytest.mark.parametrize(("question", "answers"), [("Formal?", ["yes"]), ("Delete all?", [])])
def test_late_answer_fits_only_the_same_question(
    site: AgentBrokers, question: str, answers: list[str]
) -> None:
    service, task = begin(site)
    service.ask("Formal?")
    service.fail(500)
    site.command(f"TASK.ANSWER.{task}", answer="yes")
    assert service.take() == ["bonjour"]
    service.ask(question)
    assert service.take() == answers
    service.finish()  # also without an answer
    assert site.outcome(task) == DONE


@pytest.mark.slow
def test_question_survives_a_restart(tmp_path: Path) -> None:
    with closing(AgentBrokers(directory=tmp_path)) as site:
        service, task = begin(site)
        service.ask("Formal?")
        site.listener.close()
        site.hosts[0].restart()
        site.listener, site.boss = Listener(site.hosts[0]), site.hosts[0].client()
        site.command(f"TASK.ANSWER.{task}", answer="yes")
        service = Service(site)
        assert service.take() == ["bonjour"]
        service.ask("Formal?")
        assert service.take() == ["yes"]


@pytest.mark.parametrize("missing", RIGHTS[3:])
def test_agent_needs_its_present_rights(site: AgentBrokers, missing: str) -> None:
    fewer = [each for each in RIGHTS if each != missing]
    site.grant(*fewer)
    service = Service(site)
    assert not site.statuses()
    site.grant(*RIGHTS)
    site.advance(10)
    assert site.statuses() == {NAME: "online"}
    site.grant(*fewer)
    site.submit()
    site.advance(20)
    assert not service.take()
    site.grant(*RIGHTS)
    site.advance(10)
    site.advance(10)
    assert service.take() == ["bonjour"]


def test_content_policy_reads_the_reply(site: AgentBrokers) -> None:
    site.grant(*RIGHTS, f"send {NAME}\ncheck {NAME} secret=reject")
    service, task = begin(site)
    service.finish(AWS_KEY)
    assert site.outcome(task)[0] == "failed"
    assert AWS_KEY not in str(site.command(f"TASK.STREAM.{task}"))


def test_name_of_another_agent_is_not_taken(site: AgentBrokers) -> None:
    site.command("AGENT.REGISTER", name=NAME, mailbox=f"{NAME}~{'t' * 22}", status="busy")
    service = Service(site)
    site.submit()
    assert (service.take(), site.statuses()) == ([], {NAME: "busy"})


def test_setting_turns_it_off() -> None:
    with closing(AgentBrokers(agent_protocols=False)) as site:
        Service(site)
        assert not site.statuses()

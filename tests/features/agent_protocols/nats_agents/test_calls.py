"""Clients of the protocol find and call an agent of mq9 that has the tag."""

import json
from typing import Any, Final

import pytest

from broker_node.features.agent_protocols.nats_agents.wire import name_of, token_of
from tests.features.agent_protocols.nats_agents.agent_brokers import NAME, AgentBrokers, chunks
from tests.support.asking import Family
from tests.support.nats_in_process import NatsClient

PROMPT: Final = "agents.prompt.mq9.default.demo_acme_one"


def call(site: AgentBrokers, payload: bytes = b"bonjour", tag: str = "offer:nats") -> NatsClient:
    site.command("AGENT.REGISTER", name=NAME, tags=[tag])
    caller = site.listener.connect()
    caller.publish(PROMPT, payload, caller.inbox)
    return caller


def fetch(site: AgentBrokers, payload: str = "bonjour") -> tuple[str, str]:
    [message] = site.command(f"MSG.FETCH.{NAME}", group_name="g", config={"fence": True})[
        "messages"
    ]
    assert message["payload"] == payload
    return f"{NAME}.{message['task']}", message["fence"]


def test_agent_is_a_service_while_it_has_the_tag(site: AgentBrokers) -> None:
    caller, watcher = site.listener.connect(), site.listener.connect()
    watcher.subscribe("agents.hb.*.*.*")
    site.command("AGENT.REGISTER", name=NAME, tags=["Offer:NATS"], description="Translates")
    [beat] = [json.loads(each.payload) for each in watcher.take()]
    info = caller.request(f"$SRV.INFO.agents.{beat['instance_id']}")
    assert (info["description"], info["endpoints"][0]["subject"]) == ("Translates", PROMPT)
    assert caller.request(info["endpoints"][1]["subject"]) == beat
    site.advance(31)
    assert len(watcher.take()) == 1
    assert (
        caller.request("$SRV.PING")["id"] == caller.request("$SRV.STATS.agents")["id"] == info["id"]
    )
    site.command("AGENT.REGISTER", name=NAME)
    site.advance(31)
    assert not watcher.take()
    assert not site.hosts[0].broker.core.has_subscribers(b"$SRV.PING")


@pytest.mark.parametrize(
    ("end", "rest"),
    [
        ({"result": "hello"}, ["lo"]),
        ({"result": [1]}, ["\n", "[1]"]),
        ({"state": "failed", "reason": "a\r\nb"}, [500]),
    ],
)
def test_prompt_is_a_task(site: AgentBrokers, end: dict[str, Any], rest: list[Any]) -> None:
    caller = call(site, b' {"prompt": "bonjour"}')
    site.advance(11)
    task, fence = fetch(site)
    site.command(f"TASK.EMIT.{task}", fence=fence, number=1, parts=["hel"])
    assert chunks(caller) == ["ack", "working", "hel"]
    site.move("a")
    site.command(f"TASK.UPDATE.{task}", **{"fence": fence, "state": "completed", **end})
    assert [each for each in chunks(caller) if each != "working"] == [*rest, None]


def test_question_comes_again_until_the_answer_fits(site: AgentBrokers) -> None:
    caller = call(site)
    task, fence = fetch(site)
    site.command(
        f"TASK.UPDATE.{task}",
        fence=fence,
        state="input-required",
        event="Formal?",
        ask={"type": "boolean"},
    )
    for answer in (b"perhaps", b"Yes\r\n"):
        query = chunks(caller)[-1]
        assert query["prompt"].endswith("Formal?")
        caller.publish(query["reply_subject"], answer)
        site.advance(1)
    fetch(site, "true")


def test_questions_of_subtasks_get_their_own_answers(site: AgentBrokers) -> None:
    caller = call(site)
    family = Family(site.boss.command, NAME)
    family.ask("Formal?", type="boolean")
    family.ask("Which dialect?")
    site.advance()
    first, second = chunks(caller)[-2:]
    assert (first["prompt"], second["prompt"]) == ("Formal?", "Which dialect?")
    caller.publish(second["reply_subject"], b"Swiss")
    caller.publish(first["reply_subject"], b"no")
    site.advance()
    assert family.answers() == ['"Swiss"', "false"]


def test_caller_who_is_no_approver_cannot_answer(site: AgentBrokers) -> None:
    caller = call(site)
    family = Family(site.boss.command, NAME)
    family.ask("Refund?", approvers=["boss"])
    site.advance()
    caller.publish(chunks(caller)[-1]["reply_subject"], b"yes")
    site.advance(1)
    assert family.answers() == []
    assert site.command(f"TASK.GET.{family.path}", questions_mark="")["questions"]


def test_end_of_the_subscription_cancels(site: AgentBrokers) -> None:
    call(site).write(b"UNSUB 1\r\n")
    task, _ = fetch(site)
    site.advance(11)
    assert site.outcome(task)[0] == "canceled"


def test_wrong_requests_get_their_codes(site: AgentBrokers) -> None:
    for payload in (b"", b"{", b"\xff", b'{"prompt":1}', b'{"prompt":"a","attachments":[{}]}'):
        assert chunks(call(site, payload)) == [400, None]
    assert chunks(call(site, tag="other")) == [404, None]
    caller = call(site)
    caller.publish(PROMPT.replace("demo_acme_one", "demo=2a"), b"x", caller.inbox)
    assert chunks(caller) == ["ack", 404, None]


def test_caller_has_only_its_own_rights(site: AgentBrokers) -> None:
    site.command("MAILBOX.CREATE", name=NAME)
    subjects = ("publish, subscribe >", "publish $SRV.>")
    site.grant(*subjects, "receive $agents")
    assert chunks(call(site)) == [403, None]
    site.grant(*subjects, "receive $agents.other", f"send {NAME}")
    caller = call(site)
    caller.publish("$SRV.INFO.agents", b"", caller.inbox)
    assert chunks(caller) == [404, None]
    site.grant(*subjects, "receive $agents", f"send {NAME}")
    caller = call(site)
    task, fence = fetch(site)
    site.grant(*subjects)
    site.command(f"TASK.EMIT.{task}", fence=fence, number=1, parts=["secret"])
    assert chunks(caller) == ["ack", 403, None]


def test_rate_of_a_grant_only_slows_the_reply(site: AgentBrokers) -> None:
    site.command("MAILBOX.CREATE", name=NAME)
    site.grant("publish, subscribe >", "receive $agents", f"send {NAME} rate=1/s")
    caller = call(site)
    task, fence = fetch(site)
    site.command(f"TASK.UPDATE.{task}", fence=fence, state="completed", result="hello")
    site.advance(3)
    assert chunks(caller) == ["ack", "hello", None]


@pytest.mark.parametrize("name", ["a.b_c-d", "Payment Agent", "翻译", "=41 %41 *>"])
def test_token_leads_back_to_the_name(name: str) -> None:
    assert name_of(token_of(name).encode()) == name
    assert not set(token_of(name)) & set(". *>")

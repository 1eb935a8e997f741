"""A caller gets the questions of its task and of the subtasks, and answers them."""

import json
from typing import Any

import pytest
from pamqp.commands import Basic

from broker_node.protocols.amqp.replies import REPLY_QUEUE
from mq9.access.tenants import grants_of
from tests.protocols.amqp.simulated import Port, Program, publication
from tests.support.asking import Family
from tests.support.later import _EVE, BOSS_KEY, EVE_KEY

WITH_QUESTIONS = {"mq9-task": "new", "task-questions": True}


def call(caller: Program, reply_to: str, headers: dict[str, object] = WITH_QUESTIONS) -> None:
    caller.fill("results")
    caller.consume(reply_to, no_ack=True)
    assert not caller.send(
        *publication("jobs", reply_to=reply_to, correlation_id="7", headers=headers)
    )


@pytest.mark.parametrize("reply_to", [REPLY_QUEUE, "results"])
def test_each_question_comes_once_and_gets_its_own_answer(amqp: Port, reply_to: str) -> None:
    caller, person = amqp(), amqp()
    person.fill("jobs")
    call(caller, reply_to)
    family = Family(amqp.scene.host.client().command, "jobs")
    family.ask("Refund?", type="boolean")
    family.ask("Which day?")
    amqp.advance(100)
    first, second = caller.take()
    assert (first.properties.correlation_id, first.properties.headers["task-state"]) == (
        "7",
        "input-required",
    )
    assert {"question": "Refund?", "type": "boolean"}.items() <= json.loads(first.body).items()
    assert not person.send(*publication(second.properties.reply_to, b"Monday", mandatory=True))
    assert (
        person.call(*publication(second.properties.reply_to, b"Friday", mandatory=True)).method.name
        == "Basic.Return"
    )
    assert (
        "must be of the type boolean"
        in amqp().call(*publication(first.properties.reply_to, b"perhaps")).reply_text
    )
    assert not person.send(*publication(first.properties.reply_to, b"false"))
    assert family.answers() == ['"Monday"', "false"]
    family.complete("done")
    amqp.advance(1)
    assert [(each.properties.headers["task-state"], each.body) for each in caller.take()] == [
        ("completed", b'"done"')
    ]


@pytest.mark.parametrize(
    ("form", "body", "answer"),
    [
        ({"type": "boolean"}, b"yes", "true"),
        ({"type": "boolean"}, b"No.", "false"),
        ({"choices": ["yes", "no"]}, b"yes", '"yes"'),
        ({"type": "string"}, b"12", '"12"'),
    ],
)
def test_text_becomes_what_its_question_takes(
    amqp: Port, form: dict[str, Any], body: bytes, answer: str
) -> None:
    caller = amqp()
    caller.fill("jobs")
    call(caller, "results")
    family = Family(amqp.scene.host.client().command, "jobs")
    family.ask("Refund?", **form)
    amqp.advance(100)
    (question,) = caller.take()
    assert not caller.send(*publication(question.properties.reply_to, body, mandatory=True))
    assert family.answers() == [answer]


def test_first_reply_is_the_result_without_the_header(amqp: Port) -> None:
    caller = amqp()
    caller.fill("jobs")
    call(caller, "results", {"mq9-task": "new"})
    family = Family(amqp.scene.host.client().command, "jobs")
    family.ask("Refund?")
    family.complete("done")
    amqp.advance(1)
    assert [each.body for each in caller.take()] == [b'"done"']


@pytest.mark.parametrize("reply_to", [REPLY_QUEUE, "results"])
def test_caller_in_a_tenant_answers_with_short_names(amqp: Port, reply_to: str) -> None:
    amqp.scene.grant(
        _EVE.replace("eve", "eve groups=tenant:acme", 1),
        "tenant acme",
        *grants_of("acme"),
        has_eve=False,
    )
    caller = amqp(EVE_KEY)
    caller.fill("jobs")
    call(caller, reply_to)
    family = Family(amqp.scene.client("boss").command, "acme.jobs", "acme.children")
    family.ask("Refund?")
    family.wait()
    amqp.advance(1)
    (question,) = caller.take()
    assert "acme" not in question.properties.reply_to + question.body.decode()
    assert not caller.send(*publication(question.properties.reply_to, b"true", mandatory=True))
    assert family.answers() == ["true"]


def test_answer_needs_the_grant_for_the_mailbox_of_the_task(amqp: Port) -> None:
    amqp.scene.grant("eve may send, receive, manage other", "eve may send amq.>")
    boss = amqp(BOSS_KEY)
    boss.fill("jobs")
    boss.fill("other")
    call(boss, "results")
    family = Family(amqp.scene.client("boss").command, "jobs")
    family.ask("Refund?")
    amqp.advance(1)
    reply_to = boss.take()[0].properties.reply_to
    assert amqp(EVE_KEY).call(*publication(reply_to, b"true")).reply_code == 403
    # a consumer would answer in her place
    amqp(EVE_KEY).send(*publication("other", reply_to=reply_to))
    assert boss.call(Basic.Get(0, "other", no_ack=True)).properties.reply_to is None
    assert not family.answers()

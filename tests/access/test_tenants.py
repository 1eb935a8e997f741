"""Two tenants use the same names, and neither finds or reaches the other. Their lines are those of earlier releases."""

import json
from typing import Any

import pytest

from broker_node.access.rules.grants import parse_grant
from broker_node.access.rules.principal import Author
from broker_node.commands.visibility import may_find
from mq9.errors import Mq9Error
from mq9.protocol.agent_names import hashed_address
from mq9.testing.broker import header_block
from tests.access.tenant_clients import call, connect
from tests.support.later import BrokersWithUsers, open_scene

TOKEN = "t" * 22


def test_each_tenant_has_its_own_mailboxes(scene: BrokersWithUsers) -> None:
    # the credential is enough
    acme, other = connect(scene, "acme", "acme"), connect(scene, "acme2")
    for client, count in ((acme, 3), (other, 1)):
        assert call(client, "MAILBOX.CREATE", name="jobs", public=True)["is_new"]
        client.publish("$mq9.AI.MSG.SEND.jobs", b"x", client.inbox, times=count)
    for client, count in ((acme, 3), (other, 1)):
        assert [
            (each["mail_address"], each["messages"])
            for each in call(client, "MAILBOX.LS")["mailboxes"]
        ] == [("jobs", count)]
        assert call(client, "MAILBOX.MATCH", pattern=">")["addresses"] == ["jobs"]
    assert call(acme, "MAILBOX.INFO.acme.jobs")["messages"] == 3
    assert call(acme, "MSG.SEND.acme2.jobs")["code"] == "MAILBOX_NOT_FOUND"
    assert call(acme, "MAILBOX.LS", prefix="acme2")["mailboxes"] == []
    assert [each["mail_address"] for each in call(acme, "MAILBOX.LS", all=True)["mailboxes"]] == [
        "jobs"
    ]
    assert (
        "may not use the tenant acme2"
        in call(connect(scene, "acme", "acme2"), "MSG.SEND.jobs")["error"]
    )


def test_a_window_stays_open_on_any_broker(scene: BrokersWithUsers) -> None:
    worker, caller = connect(scene, "acme", "acme"), connect(scene, "acme")
    call(worker, "MAILBOX.CREATE", name="jobs")
    worker.publish(
        "$mq9.AI.MSG.FETCH.jobs", {"group_name": "g", "config": {"window": 1}}, worker.inbox
    )
    for _ in range(3):
        call(caller, "MSG.SEND.jobs", agent="acme.x")
        [message] = worker.take()
        assert message.payload == b'{"agent": "acme.x"}'
        worker.publish(message.reply.decode())


def test_lines_for_anyone_show_no_agent(scene: BrokersWithUsers) -> None:
    connect(scene, "acme")
    access = scene.host.broker.access.access_of_author(Author("acme", frozenset(), "192.0.2.1"))
    assert [may_find(access, name) for name in ("acme.a", "acme2.a", "a")] == [True, False, False]


def test_report_of_an_agent_has_short_names() -> None:
    agent = {"name": "billing", "mailbox": "inbox"}
    with open_scene("server") as scene:
        acme = connect(scene, "acme", "acme")

        def ask_registry(command: str, **fields: object) -> Any:
            acme.publish(f"$mq9.AI.AGENT.{command}", fields, acme.inbox)
            scene.host.loop.run_until(lambda: acme.wire.flushed)  # the registry has threads
            return json.loads(acme.take()[-1].payload)

        call(acme, "MAILBOX.CREATE", name="inbox")
        ask_registry("REGISTER", **agent)
        ask_registry("REPORT", **agent, status="acme.busy")
        assert ask_registry("DISCOVER", name="billing")["agents"][0]["report"] == {
            **agent,
            "status": "acme.busy",
        }


def test_only_addresses_lose_the_prefix(scene: BrokersWithUsers) -> None:
    acme, address = connect(scene, "acme"), hashed_address("Offline One")
    call(acme, "MAILBOX.CREATE", name=address, agent="Offline One", desc="acme.com")
    assert call(acme, "AGENT.RESOLVE", name="Offline One")["mail_address"] == address
    assert call(acme, f"MAILBOX.INFO.{address}")["desc"] == "acme.com"
    assert call(acme, "MAILBOX.CREATE", name="acme.acme.x")["mail_address"] == "acme.acme.x"
    acme.request(
        f"$mq9.AI.MSG.SEND.{address}", b'{"agent":"acme.x"}', header_block(session="acme.acme.x")
    )
    assert (
        call(acme, "MSG.QUERY.acme.acme.x", encoding="text")["messages"][0]["payload"]
        == '{"agent":"acme.x"}'
    )
    for command in ("MAILBOX.CREATE", "AGENT.REGISTER", "AGENT.DISCOVER"):
        for body in (b"[]", b'{"name":5}', b'{"name":"\xff"}', b'{"a":' + b"[" * 5000):
            assert acme.request(f"$mq9.AI.{command}", body)["code"] == "INVALID_REQUEST"


def test_subjects_and_inboxes_of_another_tenant_are_closed(scene: BrokersWithUsers) -> None:
    acme, other = connect(scene, "acme", "acme"), connect(scene, "acme2", "acme2")
    for subject in ("acme.>", other.inbox, "_INBOX.>"):
        acme.subscribe(subject)
    other.subscribe("acme2.>")
    for subject in ("acme2.news", other.inbox):
        other.publish(subject)
    assert len(other.take()) == 2
    for subject in (">", "acme2.>", "_INBOX_TENANT.>", "$mq9.AI.PUBLIC.LIST"):
        acme.subscribe(subject)
    for subject in ("acme2.news", other.inbox, "$KV.acme2_b.key"):
        acme.publish(subject)
    for reply in (other.inbox, f"$mq9.AI.MSG.SEND.acme2.jobs~{TOKEN}"):
        acme.publish("acme.service", reply=reply)
        acme.publish("$mq9.AI.MSG.SEND.jobs", reply=reply)
    assert acme.take() == other.take() == []
    assert len(acme.errors) == 11


def test_streams_and_buckets_of_another_tenant_are_closed(scene: BrokersWithUsers) -> None:
    acme, other = connect(scene, "acme", "acme"), connect(scene, "acme2", "acme2")
    for client, name in ((acme, "acme"), (other, "acme2")):
        for stream, subject in ((f"{name}_S", f"{name}.s"), (f"KV_{name}_b", f"$KV.{name}_b.>")):
            assert "error" not in client.request(
                f"$JS.API.STREAM.CREATE.{stream}", {"name": stream, "subjects": [subject]}
            )
        assert client.request(f"$KV.{name}_b.key", b"1")["seq"] == 1
    assert acme.request("$JS.API.STREAM.NAMES")["streams"] == ["KV_acme_b", "acme_S"]
    for subject, body in (
        ("STREAM.INFO.acme2_S", {}),
        ("STREAM.MSG.GET.KV_acme2_b", {"seq": 1}),
        ("STREAM.CREATE.acme_T", {"name": "acme_T", "subjects": ["acme2.t"]}),
        ("STREAM.CREATE.acme_T", {"name": "acme_T", "mirror": {"name": "acme2_S"}}),
        (
            "CONSUMER.CREATE.acme_S",
            {"stream_name": "acme_S", "config": {"deliver_subject": other.inbox}},
        ),
        ("STREAM.PURGE.$mqtt", {"filter": "acme2.>"}),
    ):
        assert acme.request(f"$JS.API.{subject}", body)["error"]["code"] == 403, subject


@pytest.mark.parametrize(
    "where",
    ["acme_*", "$agents.acme_*", "$js.acme*", "$js.acme_*x", "$KV.b.acme_*", "$js.a_b_c_d_e_*"],
)
def test_only_names_of_streams_and_buckets_have_prefixes(where: str) -> None:
    with pytest.raises(Mq9Error, match="whole token"):
        parse_grant(f"anna may receive {where}")


def test_list_of_mailboxes_changes_only_addresses(scene: BrokersWithUsers) -> None:
    acme, desc = connect(scene, "acme"), '{"agent":"acme.x"}'
    call(acme, "MAILBOX.CREATE", name="acme.acme.x", agent="Desk", dead_letter="lost", desc=desc)
    [found] = call(acme, "MAILBOX.LS", all=True)["mailboxes"]
    assert [found[name] for name in ("mail_address", "agent", "dead_letter", "desc")] == [
        "acme.acme.x",
        "Desk",
        "lost",
        desc,
    ]

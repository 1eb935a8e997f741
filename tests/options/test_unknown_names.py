"""A mistyped field, `mq9-` header or priority is refused, but only in a new request."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from broker_node.commands.request import Scope
from mq9.protocol.headers import with_lines
from mq9.protocol.unknown_headers import find_unknown
from mq9.testing.broker import InProcessBroker, header_block

ROOT = Path(__file__).parents[2]
# The body of these commands is a message or a card, or they have no fields.
WITHOUT_FIELDS = {
    *("MSG.SEND", "MAILBOX.MSG", "AGENT.SEND", "TASK.CORRECT", "OBJECT.PUT", "MSG.DONE"),
    *("AGENT.REGISTER", "AGENT.REPORT", "AGENT.UNREGISTER", "AGENT.EXCLUDE", "AGENT.ROUTE"),
    *("MAILBOX.RESUME", "MAILBOX.REMOVE", "MAILBOX.LIST", "MAILBOX.DELETE", "WAIT.END"),
    *("MSG.DELETE", "MSG.CANCEL", "TASK.RESUME", "TASK.DELETE", "TASK.FLOWS"),
    *("WEBHOOK.GET", "WEBHOOK.REMOVE", "PEER.STATUS"),
}
ARGUMENTS = {Scope.ADDRESS: ".box", Scope.ADDRESS_AND_ID: ".box.1", Scope.SLOT: ".0"}


def test_each_command_with_fields_refuses_an_unknown_one(broker: InProcessBroker) -> None:
    client = broker.client()
    replies = {
        row.name: client.command(row.name + ARGUMENTS.get(row.scope, ""), {"zzz": 1})["error"]
        for row in broker.broker.commands.values()
        if row.name not in WITHOUT_FIELDS
    }
    # A command that this broker does not allow fails before its body is read.
    wrong = [name for name, text in replies.items() if not re.search("`zzz`|^not allowed", text)]
    assert [(name, replies[name]) for name in wrong] == []


@pytest.mark.parametrize(
    ("command", "body", "advice"),
    [
        ("MAILBOX.CREATE", {"name": "new", "ttl_s": 60}, "`ttl_s`; did you mean `ttl`?"),
        ("MSG.FETCH.box", {"group": "g"}, "`group`; did you mean `group_name`?"),
        ("MSG.FETCH.box", {"num_msgs": 1}, "did you mean `config.num_msgs`?"),
        ("MSG.FETCH.box", {"config": {"maxWaitMs": 0}}, "did you mean `config.max_wait_ms`?"),
        ("MSG.ACK.box", {"sends": [{"to": "box", "paylod": "x"}]}, "mean `sends.payload`?"),
        ("TASK.CANCEL.box.1", {"why": "late"}, "`why`; the fields are reason, if_retries"),
    ],
)
def test_error_names_the_nearest_field(
    broker: InProcessBroker, command: str, body: dict[str, Any], advice: str
) -> None:
    reply = broker.client().command(command, body)
    assert reply["code"] == "INVALID_REQUEST"
    assert reply["error"].endswith(advice)


def test_unknown_field_that_is_null_is_absent(broker: InProcessBroker) -> None:
    client = broker.client()
    client.send("box", b"x")
    body = {"deliver": "earliest", "later": None, "config": {"max_wait_ms": 0, "later": None}}
    assert len(client.command("MSG.FETCH.box", body)["messages"]) == 1


def test_card_may_have_any_field(broker: InProcessBroker) -> None:
    card = {"name": "a", "mailbox": "box", "tll": 5}
    assert broker.client().command("AGENT.REGISTER", card).get("error", "") == ""


def test_requests_of_the_clients_have_only_known_names(broker: InProcessBroker) -> None:
    vectors = json.loads((ROOT / "sdk/conformance/vectors/requests.json").read_text())
    client = broker.client()
    for request in (each for vector in vectors for each in vector.get("requests", ())):
        names = "".join(f"{name}: low\r\n" for name in request.get("headers", ()))
        assert find_unknown(with_lines(b"", names.encode())) is None
        noun, verb, *_ = request["subject"].encode().split(b".")[2:]
        row, body = broker.broker.commands[noun, verb], request.get("body")
        if row.name not in WITHOUT_FIELDS and isinstance(body, dict):
            # The last field makes sure that no request runs.
            reply = client.command(row.name + ARGUMENTS.get(row.scope, ""), body | {"zzz": 1})
            assert re.findall(r"unknown field `(.*?)`", reply["error"]) in ([], ["zzz"])


def test_headers_in_the_protocol_pages_are_known() -> None:
    text = "".join(page.read_text() for page in (ROOT / "docs/protocol").glob("*.md"))
    names = set(re.findall(r"`(mq9-[a-z0-9-]*[a-z])[`:]", text)) - {"mq9-python", "mq9-redrive"}
    assert [name for name in names if find_unknown(f"\r\n{name}: low\r\n".encode())] == []


MISTAKES = [
    ({"mq9-prioirty": "urgent"}, "mq9-prioirty: unknown header; did you mean `mq9-priority`?"),
    ({"MQ9-TTL-S": "60"}, "did you mean `mq9-ttl`?"),
    ({"mq9-priority": "urgnet"}, "unknown priority `urgnet`; did you mean `urgent`?"),
    ({"mq9-priority": "1"}, "use critical, urgent, normal, low"),
]


FETCH = {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}


def ack_of(message: dict[str, Any]) -> dict[str, Any]:
    return {"group_name": "g", "msg_id": message["msg_id"], "fence": message["fence"]}


def block_of(headers: dict[str, str]) -> bytes:
    return with_lines(b"", "".join(f"{n}: {text}\r\n" for n, text in headers.items()).encode())


@pytest.mark.parametrize(("headers", "advice"), MISTAKES)
def test_mistyped_header_stores_nothing(
    broker: InProcessBroker, headers: dict[str, str], advice: str
) -> None:
    client, block = broker.client(), block_of(headers)
    client.send("box", b"first")
    ack = ack_of(client.command("MSG.FETCH.box", FETCH)["messages"][0])
    sends = [{"to": "box", "headers": headers}]
    replies = [
        client.command("MSG.SEND.box", b"x", block),
        client.command("MAILBOX.MSG.box", b"x", block),
        *client.send_run("box", [(block, b"x")] * 3),
        client.command("MSG.ACK.box", ack | {"sends": sends}),
        client.command("SCHEDULE.SET.box", {"every": 60, "message": {"headers": headers}}),
    ]
    assert [advice in str(reply["error"]) for reply in replies] == [True] * len(replies)
    assert client.command("MAILBOX.INFO.box")["messages"] == 1


@pytest.mark.parametrize("word", ["URGENT", "high", "Low ", ""])
def test_known_priority_in_any_form_is_accepted(broker: InProcessBroker, word: str) -> None:
    assert broker.client().send("box", b"x", priority=word)["error"] == ""


def test_stored_message_with_unknown_names_can_be_passed_on(broker: InProcessBroker) -> None:
    client, old = broker.client(), {"mq9-language": "fr", "mq9-priority": "highest"}
    # The header of a delivery lets the message in, as an earlier release would have done.
    delivered = header_block(language="fr", priority="highest", create_time=1, delay=5)
    assert client.command("MSG.SEND.box", b"x", delivered)["error"] == ""
    broker.advance(6)
    [message] = client.command("MSG.FETCH.box", FETCH)["messages"]
    assert (message["priority"], message["headers"]["mq9-language"]) == ("normal", "fr")
    redrive = ack_of(message) | {"sends": [{"to": "box", "headers": old}]}
    assert client.command("MSG.ACK.box", redrive | {"allow_new": False}) == {"error": ""}

"""One limit for the depth of JSON: the function, and every request."""

import base64
import json
from collections.abc import Iterator
from contextlib import nullcontext
from random import Random

import pytest

from broker_node.access.rules import nkeys
from broker_node.clients import connect
from broker_node.commands.request import Scope
from broker_node.installed import COMMANDS
from broker_node.protocols.jetstream.api.calls import KINDS, parse
from mq9.common.config.limits import JSON_DEPTH_MAX
from mq9.common.files.json_depth import shallow
from mq9.nats.frames import ProtocolError
from mq9.policy.texts import is_json
from mq9.testing.broker import InProcessBroker
from tests.cluster.in_process_cluster import InProcessCluster
from tests.protocols.jetstream.clients import JsClient

REFUSAL = f"more than {JSON_DEPTH_MAX} levels"
# the last ones are near the end of Python's stack, and after it
DEPTHS = (JSON_DEPTH_MAX + 1, 950, 4000)
MailboxAndStream = tuple[
    JsClient, str, str
]  # a client, a mailbox, and a stream with the consumer C

# Every request that is in none of these sets must refuse a deep body.
MESSAGES = {"MSG.SEND", "MAILBOX.MSG"}
WITHOUT_JSON = {
    "MAILBOX.REMOVE", "MAILBOX.LIST", "MAILBOX.DELETE", "MSG.DONE", "MSG.DELETE",
    "MSG.CANCEL", "WAIT.END", "OBJECT.PUT", "AGENT.SEND",
    "WEBHOOK.GET", "WEBHOOK.REMOVE", "PEER.DATA", "PEER.STATUS", "AGENT.ROUTE",
    "INFO", "STREAM.DELETE", "TASK.CORRECT", "MAILBOX.RESUME",
}  # fmt: skip
# Without access control and peers, nobody reads their bodies.
FORBIDDEN = {
    "ACCESS.GET", "ACCESS.SET", "AUDIT.READ", "PEER.HELLO", "TASK.FIND", "TASK.FLOWS", "TENANT.STATE",
}  # fmt: skip
STATUSES = {"CONSUMER.MSG.NEXT": "400 Bad Request", "DIRECT.GET": "408 Malformed Request"}


class Cluster(InProcessCluster):
    has_interest = True


def nested(depth: int) -> bytes:
    return b'{"x":%b%b}' % (b"[" * (depth - 1), b"]" * (depth - 1))


def test_depth_is_exact_with_brackets_and_escapes_in_texts() -> None:
    random = Random(1)
    for depth in range(2, 90):
        value: object = []
        for _ in range(depth - 1):
            text = "".join(random.choices('[]{}"\\é', k=random.randrange(5)))
            value = random.choice([[text, value], {text: value}, [{}, value, text, []]])
        encoded = json.dumps(value, ensure_ascii=depth % 2 == 0)
        assert shallow(encoded, depth) is encoded
        with pytest.raises(ValueError, match="levels"):
            shallow(encoded.encode(), depth - 1)


@pytest.fixture(params=["server", "cluster"])
def site(request: pytest.FixtureRequest, broker: InProcessBroker) -> Iterator[MailboxAndStream]:
    """In the cluster, another broker leads the mailbox and the stream."""
    cluster = Cluster("ab") if request.param == "cluster" else None
    client = JsClient(cluster["a"] if cluster else broker)
    box, stream = (
        cluster.address_at("b", prefix) if cluster else prefix for prefix in ("deep", "$js.S")
    )
    stream = stream.removeprefix("$js.")
    assert not client.command("MAILBOX.CREATE", {"name": box})["error"]
    client.api(f"STREAM.CREATE.{stream}", {"subjects": ["a"], "allow_direct": True})
    config = {"durable_name": "C", "ack_policy": "explicit"}
    assert "error" not in client.api(
        f"CONSUMER.CREATE.{stream}.C", {"stream_name": stream, "config": config}
    )
    yield client, box, stream
    if cluster:
        cluster.close()


def test_every_command_refuses_deep_json(site: MailboxAndStream) -> None:
    client, box, _ = site
    for command in COMMANDS.values():
        tails = {
            Scope.ADDRESS: f".{box}",
            Scope.ADDRESS_AND_ID: f".{box}.1",
            Scope.ADDRESS_AND_PRIORITY: f".{box}.normal",
            Scope.SLOT: ".0",
        }
        for depth in DEPTHS:
            client.command("MAILBOX.CREATE", {"name": box, "exist_ok": True})
            reply = client.command(command.name + tails.get(command.scope, ""), nested(depth))
            if command.name in MESSAGES:
                assert reply["msg_id"]
            elif command.name in FORBIDDEN:
                assert reply["code"] == "FORBIDDEN"
            else:
                assert (REFUSAL in str(reply)) != (command.name in WITHOUT_JSON), (
                    command.name,
                    reply,
                )
                assert reply.get("code") != "INTERNAL"


def test_every_jetstream_request_refuses_deep_json(site: MailboxAndStream) -> None:
    client, _, stream = site
    for depth in DEPTHS:
        assert client.put("a", nested(depth))["seq"]
        [message] = client.request(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.C")
        assert not client.request(message.reply, b"-NAK " + nested(depth))[0].status
    for name in sorted(KINDS, key=lambda name: name.endswith("DELETE")):
        subject = ".".join(["$JS.API", name, *[stream, "C"][: KINDS[name].names]])
        for depth in DEPTHS if parse(subject.encode()).name else ():
            [reply] = client.request(subject, nested(depth))
            assert (STATUSES.get(name, REFUSAL) in str(reply)) != (name in WITHOUT_JSON), (
                name,
                reply,
            )
            assert b"internal" not in reply.payload


@pytest.mark.parametrize("depth", [JSON_DEPTH_MAX, *DEPTHS])
def test_logins_and_the_content_policy_have_the_same_limit(depth: int) -> None:
    body, fits = b'{"sub":"U",' + nested(depth)[1:], depth == JSON_DEPTH_MAX
    assert is_json(body) == fits
    assert (nkeys.subject_of(f"a.{base64.urlsafe_b64encode(body).decode()}.b") == "U") == fits
    with nullcontext() if fits else pytest.raises(ProtocolError):
        connect.decode(body)

"""Owner tokens are shown to nobody except the client that has sent them: not even to an operator who may read everything."""

import re
import urllib.request
from pathlib import Path
from typing import Any, Final

from broker_node.access.rules.identities import new_api_key
from broker_node.installed import FOLDERS
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import pack_u64
from broker_node.storage.records import pack_message, unpack_message
from mq9.testing.clock import ManualClock
from tests.conftest import MakeServer
from tests.mailbox.archiving_broker import ArchivingBroker
from tests.support.extensions import needs
from tests.support.raw import RawClient

if "protocols.kafka" in FOLDERS:
    from broker_node.protocols.kafka.messages import FetchPartition, FetchRequest, FetchTopic
    from tests.protocols.kafka.raw import RawKafka

KEY, USER = new_api_key("boss")
OWNER_KEY, OWNER = new_api_key("owner")
DOCUMENT = f"""{USER}
{OWNER}
anyone may manage, send, receive >
anyone may manage, receive $mailboxes
anyone may manage $agents.>
anyone may receive $agents
boss may manage, receive $mailboxes.>
boss may receive $audit
boss may manage $access
"""


def _use(owner: RawClient) -> list[str]:
    """Name private mailboxes in every place where a request can name one. Returns their complete addresses."""

    def create(**fields: Any) -> str:
        reply = owner.call(b"$mq9.AI.MAILBOX.CREATE", fields)
        assert not reply["error"]
        return str(reply["mail_address"])

    session, other, dead, agent = (
        create(),
        create(),
        create(),
        create(name="translator", private=True),
    )
    box = create(dead_letter=dead, desc="a box")
    address = box.encode()

    def send(payload: bytes, **headers: str) -> dict[str, Any]:
        named = {f"mq9-{name.replace('_', '-')}": value for name, value in headers.items()}
        reply = owner.call(b"$mq9.AI.MSG.SEND." + address, payload, headers=named)
        assert not reply["error"], (headers, reply)
        return reply

    def fetch() -> dict[str, Any]:
        body = {"group_name": "g", "config": {"fence": True, "num_msgs": 1, "max_wait_ms": 5000}}
        message: dict[str, Any] = owner.call(b"$mq9.AI.MSG.FETCH." + address, body)["messages"][0]
        return message

    # no option of a message without a task, but a header that the recipient gets
    send(b"bad", alternatives=other)
    bad = fetch()
    owner.call(
        b"$mq9.AI.MSG.ACK." + address,
        {"group_name": "g", "msg_id": bad["msg_id"], "outcome": "dead", "fence": bad["fence"]},
    )
    send(b"talk", session=session)
    talk = fetch()
    items = [
        {"to": other, "payload": "a", "headers": {"mq9-session": session}},
        {"to": other, "payload": "b", "headers": {"mq9-alternatives": other}},
        {
            "to": other,
            "payload": "c",
            "headers": {"mq9-task": "new", "mq9-alternatives": f"{session}, {dead}"},
        },
    ]
    sent = owner.call(
        b"$mq9.AI.MSG.ACK." + address,
        {"group_name": "g", "msg_id": talk["msg_id"], "fence": talk["fence"], "sends": items},
    )
    assert not sent["error"]
    task = send(b"work", task="new", session=session, alternatives=other)["task"]
    job = fetch()
    update = {"state": "rejected", "reason": "no time", "fence": job["fence"]}
    assert not owner.call(b"$mq9.AI.TASK.UPDATE." + address + b"." + task.encode(), update)["error"]
    owner.call(
        b"$mq9.AI.MAILBOX.MSG." + address + b".urgent", b"v1", headers={"mq9-alternatives": other}
    )
    card = {
        "name": "translator",
        "description": "translates",
        "mailbox": agent,
        "url": f"mq9://broker/{agent}",
    }
    assert not owner.call(b"$mq9.AI.AGENT.REGISTER", card)["error"]
    _use_in_odd_subjects(owner, address)
    owner.flush()
    return [session, other, dead, agent, box]


def _use_in_odd_subjects(owner: RawClient, address: bytes) -> None:
    """Name a private mailbox in requests that fail, and in subscriptions."""
    for subject in (
        b"$mq9.AI.MSG.NONE." + address,
        b"$mq9.AI.MSG.SEND." + address + b"x",
        b"$mq9.AI.MSG.DELETE." + address + b".x",
    ):
        owner.call(subject, b"{}")
    for tail in (b".*", b".x.y"):
        owner.sub(b"$mq9.AI.MAILBOX.MSG." + address + tail)


def test_owner_tokens_are_shown_to_nobody(start_server: MakeServer, tmp_path: Path) -> None:
    (tmp_path / "access").write_text(DOCUMENT)
    server = start_server(
        access_file=str(tmp_path / "access"),
        audit_retention_s=3600,
        monitor_port=0,
        log_level="debug",
    )
    owner, boss = server.raw(auth_token=OWNER_KEY), server.raw(auth_token=KEY)
    addresses = _use(owner)
    shown = {"log": server.log}
    for path in (
        "varz",
        "connz?subs=1",
        "subsz?subs=1",
        "mailz",
        "mailz?sort=bytes",
        "backlogz",
        "metrics",
        "agents",
    ):
        request = urllib.request.Request(  # noqa: S310
            f"{server.monitor_url}/{path}", headers={"Authorization": f"Bearer {KEY}"}
        )
        with urllib.request.urlopen(request) as page:  # noqa: S310  # the server of the test
            shown[path] = page.read().decode()
    for address in addresses:
        public = address.partition("~")[0].encode()
        for command in (b"MAILBOX.INFO", b"MSG.QUERY", b"TASK.LIST", b"MAILBOX.LIST"):
            shown[f"{command.decode()} {address}"] = str(
                boss.call(b"$mq9.AI.%b.%b" % (command, public), {})
            )
        for task in boss.call(b"$mq9.AI.TASK.LIST." + public, {}).get("tasks", ()):
            shown[f"task {task}"] = str(
                boss.call(b"$mq9.AI.TASK.GET.%b.%b" % (public, task["task"].encode()), {})
            )
    for command in (b"MAILBOX.LS", b"AGENT.DISCOVER", b"AUDIT.READ.0", b"ACCESS.GET"):
        reply = boss.call(b"$mq9.AI." + command, {})
        assert not reply["error"]
        shown[command.decode()] = str(reply)
    assert "translator" in shown["AGENT.DISCOVER"]
    assert "no time" in str(shown)
    tokens = [address.partition("~")[2] for address in addresses]
    assert all(tokens)
    found = {where for where, text in shown.items() for token in tokens if token in text}
    assert not found, {where: re.findall(r".{50}~[\w-]{20,}", shown[where])[:5] for where in found}


OLD_HEADERS: Final = [
    b"NATS/1.0\r\nx-note: kept~x\r\n%b\r\n\r\n" % line.ljust(80)
    for line in (b"MQ9-Alternatives : a~t0ken, b~t0ken", b"mq9-session: a~t0ken")
]


def _write_as_earlier_releases(directory: Path) -> None:
    """Mailboxes whose messages have the owner tokens of others in their headers, as the senders wrote them."""
    broker = ArchivingBroker(directory, clock=ManualClock(1_700_000_000_000))
    client = broker.client()
    for name, fields in {
        "box": {"dead_letter": "dead"},
        "old": {"storage": "archive"},
        "later": {},
    }.items():
        assert not client.command("MAILBOX.CREATE", {"name": name, **fields})["error"]
        line = b"mq9-delay: 1" if name == "later" else b"x-note: x"
        header = b"NATS/1.0\r\n%b\r\n\r\n" % line.ljust(len(OLD_HEADERS[0]) - 14)
        for _ in range(2):
            assert not client.command(f"MSG.SEND.{name}", b"text", header)["error"]
    store, batch = broker.broker.store, Batch()
    for table in (Table.MESSAGE, Table.DELAYED):
        for number, (key, row) in enumerate(store.scan(table, b"", b"\xff" * 64, 100)):
            header = OLD_HEADERS[number % 2 if table == Table.MESSAGE else 0]
            batch.put(
                table, key, pack_message(key, unpack_message(key, row)._replace(header=header))
            )
    store.commit(batch)
    broker.archive()
    assert not store.keys(Table.MESSAGE, pack_u64(2), pack_u64(3), 1), "archived"
    broker.close()


@needs("protocols.kafka")
def test_owner_tokens_in_stored_messages_are_hidden(
    start_server: MakeServer, tmp_path: Path
) -> None:
    _write_as_earlier_releases(tmp_path / "data")
    server = start_server(data_dir=str(tmp_path / "data"), kafka_port=0)
    client = server.raw()
    shown: dict[str, str] = {}
    for name in ("box", "old", "later"):
        client.sub(b"$mq9.AI.MAILBOX.MSG." + name.encode())
        shown[f"push {name}"] = str([client.expect(b"HMSG").headers for _ in range(2)])
        for command in ("MSG.QUERY", "MAILBOX.LIST"):
            shown[f"{command} {name}"] = str(client.call(f"$mq9.AI.{command}.{name}".encode(), {}))
        for group in ("", "g"):
            fetch = {"group_name": group, "deliver": "earliest"}
            shown[f"FETCH {name} {group}"] = str(
                client.call(b"$mq9.AI.MSG.FETCH." + name.encode(), fetch)
            )
        with RawKafka(server.kafka_address) as kafka:
            kafka.send(
                FetchRequest(
                    -1, 0, 0, 1 << 20, 0, [FetchTopic(name, [FetchPartition(0, 0, 1 << 20)])]
                ),
                4,
            )
            shown[f"Kafka {name}"] = kafka.receive().decode("latin-1")
    assert not client.call(
        b"$mq9.AI.MSG.ACK.box", {"group_name": "g", "msg_id": 1, "outcome": "dead"}
    )["error"]
    shown["dead letter"] = str(
        client.call(
            b"$mq9.AI.MSG.FETCH.dead", {"deliver": "earliest", "config": {"max_wait_ms": 9000}}
        )
    )
    assert {where for where, text in shown.items() if "t0ken" in text} == set()
    assert {where for where, text in shown.items() if "kept~x" not in text} == {
        f"MAILBOX.LIST {name}" for name in ("box", "old", "later")
    }

"""Access control of a real server: credentials, grants, and changes of the document."""

import json
import subprocess
import urllib.request
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.identities import new_api_key
from broker_node.access.rules.passwords import hash_password
from mq9.access import operator_key
from tests.access.replies import error_code
from tests.broker.socketless import SocketlessConnection
from tests.cli.conftest import COMMAND, TIMEOUT_S, environment
from tests.conftest import MakeServer
from tests.support.issuer import Issuer
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

PLANNER_KEY, PLANNER = new_api_key("planner")
WORKER_KEY, WORKER = new_api_key("worker")
CHEF: dict[str, Any] = {"user": "chef", "pass": "a secret"}
DOCUMENT = f"""\
{PLANNER}
{WORKER}
user chef password={hash_password("a secret")}
planner may send orders.>
planner may publish, subscribe talk.>
planner never subscribe talk.secret.>
worker  may receive, manage orders.eu
worker  may publish talk.>
anyone  may manage $mailboxes
chef    may manage $access
"""


@pytest.mark.slow
def test_grants_decide_about_each_command(server: ServerProcess) -> None:
    planner, worker = server.raw(auth_token=PLANNER_KEY), server.raw(auth_token=WORKER_KEY)
    assert error_code(planner, "MAILBOX.CREATE", {"name": "orders.eu"}) == "FORBIDDEN"
    assert (
        error_code(worker, "MAILBOX.CREATE", {"name": "orders.eu", "dead_letter": "hr.in"})
        == "FORBIDDEN"
    )
    assert error_code(worker, "MAILBOX.CREATE", {"name": "orders.eu"}) == ""
    assert error_code(planner, "MSG.SEND.orders.eu", b"bake") == ""
    assert error_code(planner, "MSG.FETCH.orders.eu") == "FORBIDDEN"
    assert error_code(worker, "MSG.SEND.orders.eu", b"bake") == "FORBIDDEN"
    assert error_code(worker, "MSG.FETCH.orders.eu") == ""
    assert error_code(worker, "AGENT.REGISTER", {"name": "worker"}) == "FORBIDDEN"
    assert error_code(worker, "AGENT.DISCOVER") == "FORBIDDEN"
    assert error_code(worker, "ACCESS.GET") == "FORBIDDEN"


def test_grants_apply_to_all_mailboxes_that_get_messages(server: ServerProcess) -> None:
    planner, worker = server.raw(auth_token=PLANNER_KEY), server.raw(auth_token=WORKER_KEY)
    assert error_code(worker, "MAILBOX.CREATE", {"name": "orders.eu"}) == ""
    assert error_code(planner, "MSG.SEND.orders.eu", b"a permitted message") == ""
    for name, value in {"mq9-session": "hr.in", "MQ9-Alternatives": "orders.us, hr.in"}.items():
        sent = planner.call(
            b"$mq9.AI.MSG.SEND.orders.eu", b"bake", headers={"mq9-task": "new", name: value}
        )
        assert sent["code"] == "FORBIDDEN"
    task = planner.call(b"$mq9.AI.MSG.SEND.orders.eu", b"bake", headers={"mq9-task": "new"})["task"]
    assert error_code(planner, f"TASK.GET.orders.eu.{task}") == ""
    assert (
        error_code(
            planner, f"TASK.UPDATE.orders.eu.{task}", {"if_generation": 1, "state": "failed"}
        )
        == "FORBIDDEN"
    )
    assert error_code(worker, f"TASK.GET.orders.eu.{task}") == ""
    assert error_code(worker, f"TASK.CANCEL.orders.eu.{task}") == "FORBIDDEN"
    fetch = {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}
    fence = worker.call(b"$mq9.AI.MSG.FETCH.orders.eu", fetch)["messages"][0]["fence"]
    assert error_code(worker, "MSG.ACK.orders.eu", {"group_name": "other", "msg_id": 1}) == ""
    for field in (b'"sends"', b'"\\u0073ends"'):
        body = b'{"group_name":"g","msg_id":1,"fence":"%b",%b:[{"to":"hr.in"}]}' % (
            fence.encode(),
            field,
        )
        assert error_code(worker, "MSG.ACK.orders.eu", body) == "FORBIDDEN"


def test_owner_token_replaces_a_grant(server: ServerProcess) -> None:
    planner, worker = server.raw(auth_token=PLANNER_KEY), server.raw(auth_token=WORKER_KEY)
    inbox = planner.call(b"$mq9.AI.MAILBOX.CREATE")["mail_address"]
    assert error_code(planner, f"MSG.SEND.{inbox}", b"note") == ""
    assert error_code(planner, f"MSG.FETCH.{inbox}") == ""
    assert error_code(worker, f"MSG.FETCH.{inbox}x") == "MAILBOX_NOT_FOUND"
    assert error_code(worker, f"MSG.SEND.{inbox.partition('~')[0]}", b"note") == "FORBIDDEN"


@pytest.mark.slow
def test_agent_gets_only_a_mailbox_that_it_may_create(
    server: ServerProcess, document: Path
) -> None:
    server.stop()
    document.write_text(f"{DOCUMENT}worker may manage $agents.>\nplanner may send >\n")
    server.start()
    planner, worker = server.raw(auth_token=PLANNER_KEY), server.raw(auth_token=WORKER_KEY)
    for number, address in enumerate(("orders.eu", f"orders.us~{'x' * 26}")):
        assert (
            error_code(worker, "AGENT.REGISTER", {"name": f"agent{number}", "mailbox": address})
            == ""
        )
    assert error_code(planner, "MSG.SEND.orders.eu", b"bake") == ""
    assert error_code(planner, "MSG.SEND.orders.us", b"bake") == "MAILBOX_NOT_FOUND"


def test_grants_decide_about_core_messages(server: ServerProcess) -> None:
    planner, worker = server.raw(auth_token=PLANNER_KEY), server.raw(auth_token=WORKER_KEY)
    worker.send(b"SUB talk.> 1\r\nSUB _INBOX.> 2\r\n")
    planner.send(b"SUB talk.> 1\r\nSUB talk.secret.plan 2\r\nSUB talk.* crew 3\r\nSUB other 4\r\n")
    rejected = [frame.payload.decode() for client in (worker, planner) for frame in client.flush()]
    assert [text.split('"')[1] for text in rejected] == ["talk.>", "talk.secret.plan", "other"]
    worker.send(b"PUB talk.secret.plan 1\r\nx\r\nPUB talk.all 1\r\ny\r\nPUB _INBOX.a 1\r\nz\r\n")
    assert [frame.payload.split(b'"')[1] for frame in worker.flush()] == [b"_INBOX.a"]
    assert sorted((frame.sid, frame.payload) for frame in planner.flush()) == [
        (b"1", b"y"),
        (b"3", b"y"),
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "credentials",
    [
        {},
        {"auth_token": PLANNER_KEY[:-1]},
        {"user": "chef", "pass": "a secrett"},
        {"user": "nobody", "pass": "a secret"},
    ],
    ids=["none", "key", "password", "user"],
)
def test_wrong_credentials(server: ServerProcess, credentials: dict[str, str]) -> None:
    client = server.raw(connect=False)
    client.send_connect(**credentials)
    client.send(b"PUB talk.all 0\r\n\r\n")
    assert [frame.verb for frame in client.expect_closed()] == [b"-ERR"]


def test_change_of_the_document_applies_at_once(server: ServerProcess, document: Path) -> None:
    chef = server.raw(**CHEF)
    planner, worker = server.raw(auth_token=PLANNER_KEY), server.raw(auth_token=WORKER_KEY)
    planner.send(b"SUB talk.> 1\r\n")
    planner.flush()
    before = chef.call(b"$mq9.AI.ACCESS.GET")["document"]
    assert before == DOCUMENT
    after = before.replace(WORKER, "").replace("subscribe talk.>", "subscribe talk.open")
    assert (
        error_code(
            chef, "ACCESS.SET", {"document": after + "planner may juggle\n", "previous": before}
        )
        == "INVALID_REQUEST"
    )
    assert (
        error_code(chef, "ACCESS.SET", {"document": after, "previous": "something else"})
        == "UNAVAILABLE"
    )
    assert error_code(chef, "ACCESS.SET", {"document": after, "previous": before}) == ""
    assert document.read_text() == after
    assert b"Revoked" in worker.expect_closed()[-1].payload
    assert [frame.payload.split(b'"')[1] for frame in planner.flush()] == [b"talk.>"]
    server.restart()
    assert error_code(server.raw(**CHEF), "ACCESS.GET") == ""


@pytest.mark.slow
def test_decision_is_remembered_until_the_document_changes(server: ServerProcess) -> None:
    chef, planner, worker = (
        server.raw(**CHEF),
        server.raw(auth_token=PLANNER_KEY),
        server.raw(auth_token=WORKER_KEY),
    )
    worker.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "orders.eu"})
    assert [error_code(planner, "MSG.SEND.orders.eu", b"bake") for _ in range(3)] == ["", "", ""]
    for after, code in ((DOCUMENT + "planner never send orders.eu\n", "FORBIDDEN"), (DOCUMENT, "")):
        previous = chef.call(b"$mq9.AI.ACCESS.GET")["document"]
        assert error_code(chef, "ACCESS.SET", {"document": after, "previous": previous}) == ""
        assert [error_code(planner, "MSG.SEND.orders.eu", b"bake") for _ in range(3)] == [code] * 3


def start_fetch(worker: RawClient, config: bytes) -> None:
    """Send a FETCH whose replies arrive at `_INBOX.w`."""
    worker.send(b"SUB _INBOX.w 9\r\n")
    worker.pub(
        b"$mq9.AI.MSG.FETCH.orders.eu",
        b'{"group_name":"g","config":' + config + b"}",
        reply=b"_INBOX.w",
    )
    worker.flush()


@pytest.mark.slow
def test_waiting_fetch_ends_when_its_grant_is_removed(server: ServerProcess) -> None:
    chef, planner, worker = (
        server.raw(**CHEF),
        server.raw(auth_token=PLANNER_KEY),
        server.raw(auth_token=WORKER_KEY),
    )
    worker.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "orders.eu"})
    start_fetch(worker, b'{"max_wait_ms":60000}')
    after = DOCUMENT.replace("receive, manage orders.eu", "manage orders.eu")
    assert error_code(chef, "ACCESS.SET", {"document": after, "previous": DOCUMENT}) == ""
    assert error_code(planner, "MSG.SEND.orders.eu", b"a secret") == ""
    assert worker.expect(b"MSG").json()["code"] == "FORBIDDEN"


@pytest.mark.slow
def test_a_window_ends_when_its_grant_is_removed(server: ServerProcess) -> None:
    chef, planner, worker = (
        server.raw(**CHEF),
        server.raw(auth_token=PLANNER_KEY),
        server.raw(auth_token=WORKER_KEY),
    )
    worker.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "orders.eu"})
    start_fetch(worker, b'{"window":2}')
    assert error_code(planner, "MSG.SEND.orders.eu", b"bake") == ""
    message = worker.expect(b"HMSG")
    assert message.payload == b"bake"
    # it belongs to the worker
    assert error_code(planner, message.reply.decode().removeprefix("$mq9.AI.")) == "FORBIDDEN"
    assert error_code(worker, message.reply.decode().removeprefix("$mq9.AI.")) == ""
    after = DOCUMENT.replace("receive, manage orders.eu", "manage orders.eu")
    assert error_code(chef, "ACCESS.SET", {"document": after, "previous": DOCUMENT}) == ""
    assert error_code(planner, "MSG.SEND.orders.eu", b"a secret") == ""
    assert worker.expect(b"MSG").json()["code"] == "FORBIDDEN"


def test_credentials_of_the_settings_permit_everything(
    start_server: MakeServer, tmp_path: Path
) -> None:
    server = start_server(access_file=str(tmp_path / "new"), token="t0ken")
    operator = server.raw(auth_token="t0ken")
    assert error_code(operator, "ACCESS.SET", {"document": DOCUMENT, "previous": ""}) == ""
    assert error_code(operator, "MAILBOX.CREATE", {"name": "hr.letters"}) == ""
    assert error_code(operator, "AGENT.DISCOVER") == ""
    assert (
        error_code(server.raw(auth_token=PLANNER_KEY), "MSG.SEND.hr.letters", b"x") == "FORBIDDEN"
    )


@pytest.mark.slow
def test_operator_finds_and_removes_a_private_mailbox_by_id(
    start_server: MakeServer, tmp_path: Path
) -> None:
    server = start_server(access_file=str(tmp_path / "new"), token="t0ken", monitor_port=0)
    operator = server.raw(auth_token="t0ken")
    assert error_code(operator, "ACCESS.SET", {"document": DOCUMENT, "previous": ""}) == ""
    planner = server.raw(auth_token=PLANNER_KEY)
    inbox = planner.call(b"$mq9.AI.MAILBOX.CREATE")["mail_address"]
    with urllib.request.urlopen(f"{server.monitor_url}/mailz") as page:  # noqa: S310  # our own server, over http
        (mailbox,) = json.load(page)["mailboxes"]
    assert error_code(planner, f"MAILBOX.REMOVE.$mailboxes.{mailbox['id']}") == "FORBIDDEN"
    assert error_code(planner, f"MAILBOX.INFO.$mailboxes.{mailbox['id']}") == "FORBIDDEN"
    described = operator.call(f"$mq9.AI.MAILBOX.INFO.$mailboxes.{mailbox['id']}".encode())
    assert described["mail_address"] == inbox.partition("~")[0]
    command = [*COMMAND, "mailbox", "rm", "--id", mailbox["id"], "--server", server.url]
    subprocess.run(command, env=environment(MQ9_TOKEN="t0ken"), check=True, timeout=TIMEOUT_S)
    assert error_code(planner, f"MSG.FETCH.{inbox}") == "MAILBOX_NOT_FOUND"
    assert error_code(operator, f"MAILBOX.REMOVE.$mailboxes.{mailbox['id']}") == "MAILBOX_NOT_FOUND"


def test_ids_cannot_be_used_without_access_control(shared_server: ServerProcess) -> None:
    for command in ("MAILBOX.REMOVE", "MAILBOX.INFO"):
        assert error_code(shared_server.raw(), f"{command}.$mailboxes.1") == "FORBIDDEN"


@pytest.mark.slow
@pytest.mark.parametrize("has_document", [False, True])
def test_operator_key_permits_everything(
    start_server: MakeServer, document: Path, has_document: bool
) -> None:
    server = start_server(**({"access_file": str(document)} if has_document else {}))
    key = operator_key.read_or_create(server.data_dir)
    assert operator_key.read_or_create(server.data_dir) == key
    assert (server.data_dir / operator_key.FILE).stat().st_mode & 0o777 == 0o600
    client = server.raw(auth_token=key)
    assert error_code(client, "MAILBOX.CREATE", {"name": "box"}) == ""
    assert error_code(client, "MAILBOX.INFO.$mailboxes.1") == "MAILBOX_NOT_FOUND"
    (server.data_dir / operator_key.FILE).unlink()
    if has_document:
        with server.dial() as other:
            other.send_connect(auth_token=key)
            assert other.expect(b"-ERR").payload == b"'Authorization Violation'"


def test_without_a_document_nobody_can_write_one(shared_server: ServerProcess) -> None:
    client = shared_server.raw()
    assert error_code(client, "ACCESS.GET") == "FORBIDDEN"
    assert error_code(client, "ACCESS.SET", {"document": "", "previous": ""}) == "FORBIDDEN"


# --- OAuth ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_grants_decide_about_clients_with_access_tokens(
    start_server: MakeServer, document: Path, tmp_path: Path
) -> None:
    issuer = Issuer(tmp_path)
    server = start_server(access_file=str(document), **issuer.settings)
    planner = server.raw(auth_token=issuer.token("planner"))
    assert error_code(planner, "MSG.SEND.orders.eu", b"x") == "MAILBOX_NOT_FOUND"
    assert error_code(planner, "MSG.FETCH.orders.eu") == "FORBIDDEN"
    assert (
        error_code(server.raw(auth_token=PLANNER_KEY), "MSG.SEND.orders.eu", b"x")
        == "MAILBOX_NOT_FOUND"
    )


@pytest.mark.slow
def test_access_token_permits_nothing_without_a_document(
    start_server: MakeServer, tmp_path: Path
) -> None:
    issuer = Issuer(tmp_path)
    server = start_server(access_file=str(tmp_path / "new"), token="t0ken", **issuer.settings)
    assert (
        error_code(server.raw(auth_token=issuer.token("planner")), "MAILBOX.CREATE") == "FORBIDDEN"
    )
    assert (
        error_code(
            server.raw(auth_token="t0ken"), "ACCESS.SET", {"document": DOCUMENT, "previous": ""}
        )
        == ""
    )
    client = server.raw(connect=False)
    assert client.info["auth_required"] is True
    client.send_connect()
    assert [frame.verb for frame in client.expect_closed()] == [b"-ERR"]


@pytest.mark.slow
def test_connection_ends_when_the_access_token_expires(
    start_server: MakeServer, tmp_path: Path
) -> None:
    """Without an error, because some clients do not connect again after an error."""
    issuer = Issuer(tmp_path)
    server = start_server(access_file=str(tmp_path / "access"), **issuer.settings)
    assert server.raw(auth_token=issuer.token("planner", valid_s=5)).expect_closed() == []


def test_subscription_ends_with_its_grant() -> None:
    rig = SocketlessConnection(embedding="none")
    end = datetime.fromtimestamp(rig.clock.real_ms() / 1000 + 2, UTC)
    rig.broker.access.load(f"anyone may subscribe talk until={end.isoformat()}\n")
    rig.feed(b"CONNECT {}\r\nSUB talk 1\r\n")
    for has_ended in (False, True):
        rig.clock.advance(1.5)
        rig.manager.sweep()
        rig.loop.run()
        assert (b"Permissions Violation for Subscription" in rig.wire.flushed) is has_ended
    rig.finish()

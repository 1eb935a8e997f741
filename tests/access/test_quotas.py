"""Quotas of users, and the limits of one network without access control."""

from itertools import count
from math import inf

import pytest

from broker_node.access.rules.identities import new_api_key
from broker_node.access.rules.principal import Principal
from broker_node.access.rules.quotas import Quota, Quotas
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import account_key
from broker_node.storage.memory_store import MemoryBudget, MemoryStore
from mq9.errors import RequestError
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.access.replies import error_code
from tests.conftest import MakeServer
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

PLANNER_KEY, PLANNER = new_api_key("planner")
WORKER_KEY, WORKER = new_api_key("worker")
DOCUMENT = f"""\
{PLANNER}
{WORKER}
anyone may send, receive, manage >
anyone may manage $mailboxes
limit  planner  connections=2 mailboxes=3 bytes=1MiB
"""
KIB = b"x" * 1024


def test_own_line_precedes_groups_and_anyone() -> None:
    quotas = Quotas(
        [
            "limit anyone connections=1 mailboxes=1 bytes=1KiB",
            "limit group:a connections=2 mailboxes=2",
            "limit group:b connections=3",
            "limit planner connections=0",
        ]
    )
    groups = frozenset("ab")
    assert quotas.of(Principal("planner", groups)) == Quota(0, 2, 1024)
    assert quotas.of(Principal("worker", groups)) == Quota(3, 2, 1024)
    assert quotas.of(Principal("guest")) == Quota(1, 1, 1024)
    assert Quotas([]).of(Principal("guest")) == Quota(inf, inf, inf)


@pytest.mark.parametrize(
    "line",
    [
        "limit",
        "limit planner",
        "limit planner mailboxes",
        "limit planner mailboxes=-1",
        "limit planner mailboxes=1KiB",
        "limit planner bytes=1GB",
        "limit planner cats=1",
        "limit planner mailboxes=1 mailboxes=2",
        "limit user mailboxes=1",
    ],
)
def test_wrong_line_is_rejected(line: str) -> None:
    with pytest.raises(RequestError, match="line 2"):
        Quotas(["# quotas", line])


def test_connections_of_a_user_are_limited(server: ServerProcess) -> None:
    first = server.raw(auth_token=PLANNER_KEY)
    server.raw(auth_token=PLANNER_KEY)
    third = server.raw(connect=False)
    third.send_connect(auth_token=PLANNER_KEY)
    assert b"maximum account active connections" in third.expect_closed()[-1].payload
    server.raw(auth_token=WORKER_KEY)
    first.send_connect(auth_token=PLANNER_KEY)  # a second CONNECT of the same connection
    first.flush()


def test_mailboxes_of_a_user_are_limited(server: ServerProcess) -> None:
    planner, worker = server.raw(auth_token=PLANNER_KEY), server.raw(auth_token=WORKER_KEY)
    created = [error_code(planner, "MAILBOX.CREATE", {"name": name}) for name in "abcd"]
    assert created == ["", "", "", "LIMIT_EXCEEDED"]
    assert error_code(worker, "MAILBOX.CREATE", {"name": "e"}) == ""
    assert error_code(worker, "MAILBOX.REMOVE.a") == ""
    assert error_code(planner, "MAILBOX.CREATE", {"name": "d", "storage": "memory"}) == ""
    server.restart()  # the mailbox in memory is gone
    planner = server.raw(auth_token=PLANNER_KEY)
    assert [error_code(planner, "MAILBOX.CREATE", {"name": name}) for name in "fg"] == [
        "",
        "LIMIT_EXCEEDED",
    ]


def test_bytes_of_a_user_are_limited(server: ServerProcess) -> None:
    planner, worker = server.raw(auth_token=PLANNER_KEY), server.raw(auth_token=WORKER_KEY)
    for name in "ab":
        error_code(planner, "MAILBOX.CREATE", {"name": name})
    error_code(worker, "MAILBOX.CREATE", {"name": "c"})
    sent = 0
    while not (error := error_code(planner, "MSG.SEND.a", KIB * 100)):
        sent += 1
    assert (error, sent >= 10) == ("LIMIT_EXCEEDED", True)
    assert error_code(worker, "MSG.SEND.b", KIB) == "LIMIT_EXCEEDED"
    assert error_code(worker, "MSG.SEND.c", KIB) == ""
    assert error_code(planner, "MSG.FETCH.a") == ""
    assert error_code(planner, "MAILBOX.REMOVE.a") == ""
    while error_code(planner, "MSG.SEND.b", KIB):
        pass


def test_one_network_cannot_use_all_mailboxes(start_server: MakeServer) -> None:
    server = start_server(max_mailboxes=10)
    client = server.raw()
    created = 0
    while not (error := error_code(client, "MAILBOX.CREATE")):
        created += 1
    assert (error, created >= 9) == ("LIMIT_EXCEEDED", True)
    with RawClient(server.host, server.port, source="127.0.0.2") as other:
        other.connect()
        assert error_code(other, "MAILBOX.CREATE") == ""


def test_one_network_cannot_fill_the_disk() -> None:
    broker = InProcessBroker(store=MemoryStore(MemoryBudget(1 << 20)), embedding="none")
    clients = broker.client(), broker.client()
    for number, client in enumerate(clients):
        client.account = Principal(f"192.0.2.{number}")
        client.command("MAILBOX.CREATE", {"name": f"box{number}"})
    while not (reply := clients[0].send("box0", KIB * 10))["error"]:
        broker.advance(1)
    assert reply["code"] == "STORAGE_FULL"
    assert clients[1].send("box1", KIB * 10)["error"] == ""
    broker.close()


def test_agents_of_one_user_cannot_fill_the_disk() -> None:
    """A record has up to 1 MB, and the broker keeps several versions of it, and the last report."""
    store = MemoryStore(MemoryBudget(1 << 18))
    broker = InProcessBroker(store=store, embedding="none")
    eve, bob = broker.client(), broker.client()
    eve.account, bob.account = Principal("eve"), Principal("bob")
    numbers = count()

    def call(client: InProcessClient, verb: str, name: str, size: int) -> str:
        reply = client.publish(
            f"AGENT.{verb}", {"name": name, "text": f"{next(numbers)}".ljust(size)}
        )
        broker.loop.run_until(lambda: any(subject == reply for subject, _, _ in client.received))
        broker.advance(1)
        return str(client.decode(reply).get("code", ""))

    assert call(eve, "REGISTER", "b", 30_000) == call(eve, "REPORT", "b", 30_000) == ""
    assert {call(eve, "REGISTER", "a", 30_000) for _ in range(8)} == {"", "STORAGE_FULL"}
    assert call(eve, "REGISTER", "c", 30_000) == call(eve, "REPORT", "a", 30_000) == "STORAGE_FULL"
    assert call(eve, "REPORT", "a", 0) == ""
    assert call(bob, "REGISTER", "bob", 10_000) == ""
    used = broker.broker.accounts._sums["eve"].size_bytes
    broker.restart()
    assert broker.broker.accounts._sums["eve"].size_bytes == used
    for name in "ab":
        assert call(eve, "UNREGISTER", name, 0) == ""
    assert "eve" not in broker.broker.accounts._sums
    assert call(eve, "REGISTER", "c", 30_000) == ""
    broker.close()


def test_broker_starts_with_a_corrupt_quota_record() -> None:
    store = MemoryStore()
    broker = InProcessBroker(store=store, embedding="none")
    client = broker.client()
    client.account = Principal("planner")
    client.command("MAILBOX.CREATE", {"name": "box"})
    key = account_key("planner", None)
    batch = Batch()
    batch.put(Table.ACCOUNT, key, (store.get(Table.ACCOUNT, key) or b"")[:-1] + b"?")
    store.commit(batch)
    broker.restart()
    assert broker.client().send("box", b"x")["error"] == ""
    broker.close()

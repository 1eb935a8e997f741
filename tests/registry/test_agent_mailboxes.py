"""An agent that DISCOVER returns can be contacted, whether or not it has created its mailbox."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from broker_node.commands.all_brokers import Agents
from broker_node.mailbox.awaited import AwaitedMailboxes
from broker_node.registry.clients import MailboxOwner, OnMailboxOwner
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.protocol.agent_names import address_of
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.mailbox.leaps import leap
from tests.registry.steps import register

EARLIEST = {"group_name": "g", "deliver": "earliest"}


@pytest.fixture
def broker() -> Iterator[InProcessBroker]:
    broker = InProcessBroker(embedding="none")
    yield broker
    broker.close()


def fetch(client: InProcessClient, address: str) -> int:
    """The number of messages in a mailbox."""
    return len(client.command(f"MSG.FETCH.{address}", EARLIEST)["messages"])


def test_first_message_creates_the_mailbox_of_an_agent(broker: InProcessBroker) -> None:
    agent, other = broker.client(), broker.client()
    assert register(broker, agent, name="worker") == {"error": "", "mailbox": "worker"}
    address = other.command("AGENT.DISCOVER")["agents"][0]["mailbox"]
    assert other.send(address, b"hello")["msg_id"] == 1
    assert fetch(agent, "worker") == 1
    assert other.send("nobody", b"hello")["code"] == "MAILBOX_NOT_FOUND"


def test_agent_can_create_its_mailbox_after_the_first_message(tmp_path: Path) -> None:
    broker = InProcessBroker(tmp_path, embedding="none")
    agent, other = broker.client(), broker.client()
    register(broker, agent, name="a", mailbox="a.in")
    other.send("a.in", b"early")
    created = agent.command("MAILBOX.CREATE", {"name": "a.in", "ttl": 60, "max_deliver": 3})
    assert (created["error"], created["is_new"], created["ttl"]) == ("", True, 60)
    assert agent.command("MAILBOX.CREATE", {"name": "a.in"})["code"] == "MAILBOX_EXISTS"
    broker.restart()
    agent = broker.client()
    assert agent.command("MAILBOX.INFO.a.in")["max_deliver"] == 3
    assert fetch(agent, "a.in") == 1
    broker.advance(61)
    # it has expired, and the agent gets a new one
    assert agent.command("MAILBOX.INFO.a.in")["messages"] == 0
    broker.close()


def test_created_mailbox_belongs_to_the_agent(broker: InProcessBroker) -> None:
    agent, other = broker.client(), broker.client()
    token = "x" * 26
    register(broker, agent, name="a", mailbox=f"a.in~{token}")
    assert other.send("a.in", b"hello")["msg_id"] == 1
    assert other.command("MSG.FETCH.a.in", EARLIEST)["code"] == "MAILBOX_NOT_FOUND"
    assert other.command("MAILBOX.CREATE", {"name": "a.in"})["code"] == "MAILBOX_EXISTS"
    assert fetch(agent, f"a.in~{token}") == 1
    assert agent.command("MAILBOX.CREATE", {"name": f"a.in~{token}"})["is_new"]


VECTORS = msgspec.json.decode(
    (Path(__file__).parents[2] / "sdk/conformance/vectors/agents.json").read_bytes()
)


@pytest.mark.slow
def test_any_name_has_an_address(broker: InProcessBroker) -> None:
    """REGISTER, REPORT and UNREGISTER accept the names of all scripts, and a message to the address arrives."""
    agent, other = broker.client(), broker.client()
    for vector in VECTORS["addresses"]:
        name, address = vector["name"], vector["address"]
        assert register(broker, agent, name=name) == {"error": "", "mailbox": address}
        assert other.command("AGENT.DISCOVER", {"name": name})["agents"][0]["mailbox"] == address
        assert other.send(address, b"hello")["error"] == ""
        assert agent.command("AGENT.REPORT", {"name": name, "status": "busy"}) == {"error": ""}
        assert agent.command("AGENT.UNREGISTER", {"name": name}) == {"error": ""}


@pytest.mark.parametrize(
    "name",
    [
        "\u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645",
        "\U0001f468\u200d\U0001f469\u200d\U0001f467",
        "\u5929\u6c14\u3000\u52a9\u624b",
        "Payment\nAgent",
    ],
)
def test_name_can_contain_joiners_and_all_spaces(broker: InProcessBroker, name: str) -> None:
    assert register(broker, broker.client(), name=name) == {
        "error": "",
        "mailbox": address_of(name),
    }


@pytest.mark.parametrize(
    ("card", "address"),
    [
        ({"agent_card": {"mailbox": "desk.in"}}, "desk.in"),
        ({"payload": '{"name": "Desk", "mailbox": "mq9://here/desk.in"}'}, "desk.in"),
        ({"agent_card": {"mailbox": "desk@example.org"}}, "front.desk.hmvr7olu"),
        ({"agent_card": {"mailbox": "Desk.In"}}, "front.desk.hmvr7olu"),
        ({"agent_card": {"mailbox": {"kind": "letter"}}}, "front.desk.hmvr7olu"),
    ],
)
def test_address_in_the_card_is_used(
    broker: InProcessBroker, card: dict[str, Any], address: str
) -> None:
    assert register(broker, broker.client(), name="Front Desk", **card)["mailbox"] == address


def test_owner_token_in_a_card_stays_secret(broker: InProcessBroker) -> None:
    agent, token = broker.client(), "t" * 26
    assert (
        register(broker, agent, name="a", agent_card={"mailbox": f"a.in~{token}"})["mailbox"]
        == "a.in"
    )
    assert token not in str(agent.command("AGENT.DISCOVER"))
    assert broker.client().command("AGENT.REPORT", {"name": "a"})["code"] == "FORBIDDEN"


def test_registered_agent_keeps_its_address(broker: InProcessBroker) -> None:
    agent = broker.client()
    register(broker, agent, name="Front Desk", mailbox="desk.in")
    assert register(broker, agent, name="Front Desk", description="new")["mailbox"] == "desk.in"
    assert register(broker, agent, name="Front Desk", mailbox="other.in")["mailbox"] == "other.in"


def test_extended_names_are_addresses() -> None:
    broker = InProcessBroker(embedding="none", naming="extended")
    assert register(broker, broker.client(), name="payment-agent")["mailbox"] == "payment-agent"
    assert (
        register(broker, broker.client(), name="Payment Agent")["mailbox"]
        == "payment.agent.6ukutjwg"
    )
    broker.close()


def test_invalid_mailbox_is_rejected(broker: InProcessBroker) -> None:
    client = broker.client()
    assert (
        client.command("AGENT.REGISTER", {"name": "a", "mailbox": "code_reviewer"})["code"]
        == "INVALID_ADDRESS"
    )
    assert client.command("AGENT.DISCOVER")["agents"] == []


TOKEN, OTHER = "a" * 26, "b" * 26


@pytest.mark.parametrize("token", ["", f"~{TOKEN}"])
@pytest.mark.parametrize("is_contacted", [False, True])
def test_registered_address_is_reserved(
    broker: InProcessBroker, token: str, is_contacted: bool
) -> None:
    """Another client does not get the mail of an agent that has not created its mailbox."""
    agent, sender, thief = broker.client(), broker.client(), broker.client()
    register(broker, agent, name="victim", mailbox=f"victim.in{token}")
    register(broker, thief, name="thief", mailbox=f"victim.in~{OTHER}")
    if is_contacted:
        sender.send("victim.in", b"secret")
    attempts: list[dict[str, Any]] = [
        {"name": f"victim.in~{OTHER}"},
        {"name": "victim.in", "private": True},
    ]
    if token:
        attempts += [{"name": "victim.in"}, {"name": "victim.in", "public": True}]
    for body in attempts:
        for options in ({}, {"exist_ok": True}):
            assert "already exists" in str(thief.command("MAILBOX.CREATE", {**body, **options})), (
                body
            )
    register(broker, agent, name="victim", mailbox=f"victim.in{token}", description="new")
    if not is_contacted:
        sender.send("victim.in", b"secret")
    assert thief.command(f"MSG.FETCH.victim.in~{OTHER}", EARLIEST)["code"] == "MAILBOX_NOT_FOUND"
    created = agent.command("MAILBOX.CREATE", {"name": f"victim.in{token}", "ttl": 60})
    assert (created["mail_address"], created["is_new"], created["ttl"]) == (
        f"victim.in{token}",
        True,
        60,
    )
    assert fetch(agent, f"victim.in{token}") == 1


def test_agent_of_an_earlier_release_keeps_its_address(tmp_path: Path) -> None:
    """Its name became its address, also if nobody could create this mailbox."""
    broker = InProcessBroker(tmp_path, embedding="none", naming="extended")
    register(broker, broker.client(), name="code_reviewer")
    broker.close()
    broker = InProcessBroker(tmp_path, embedding="none")
    agent, other = broker.client(), broker.client()
    assert (
        register(broker, agent, name="code_reviewer", description="new")["mailbox"]
        == "code_reviewer"
    )
    assert agent.command("MAILBOX.CREATE", {"name": "code_reviewer"})["is_new"]
    assert other.send("code_reviewer", b"hello")["error"] == ""
    assert (
        agent.command("MAILBOX.CREATE", {"name": "code_reviewer", "exist_ok": True})["error"] == ""
    )
    assert agent.command("MAILBOX.CREATE", {"name": "another_name"})["code"] == "INVALID_ADDRESS"
    broker.close()


def test_reservation_ends_with_the_registration(broker: InProcessBroker) -> None:
    agent, other = broker.client(), broker.client()
    register(broker, agent, name="a", mailbox=f"a.in~{TOKEN}")
    agent.command("AGENT.UNREGISTER", {"name": "a", "mailbox": f"a.in~{TOKEN}"})
    assert other.command("MAILBOX.CREATE", {"name": f"a.in~{OTHER}"})["error"] == ""


def test_dead_letters_do_not_take_the_address_of_an_agent(broker: InProcessBroker) -> None:
    """Otherwise, the mailbox for the dead letters of somebody else would get the mail of the agent."""
    agent, thief = broker.client(), broker.client()
    register(broker, agent, name="victim", mailbox=f"victim.in~{TOKEN}")
    thief.command(
        "MAILBOX.CREATE", {"name": f"trap~{OTHER}", "max_deliver": 1, "dead_letter": "victim.in"}
    )
    thief.send("trap", b"bait")
    thief.command(f"MSG.FETCH.trap~{OTHER}", EARLIEST)
    thief.command(f"MSG.ACK.trap~{OTHER}", {"group_name": "g", "msg_id": 1, "outcome": "dead"})
    thief.send("victim.in", b"secret")
    assert thief.command(f"MSG.FETCH.victim.in~{OTHER}", EARLIEST)["code"] == "MAILBOX_NOT_FOUND"
    assert fetch(agent, f"victim.in~{TOKEN}") == 2


def test_agents_can_share_a_mailbox(broker: InProcessBroker) -> None:
    """When one of them ends, the others keep it."""
    client = broker.client()
    for name in ("one", "two", "three"):
        register(broker, client, name=name, mailbox="shared.in")
    for name in ("three", "one"):
        client.command("AGENT.UNREGISTER", {"name": name})
    assert client.command("AGENT.REPORT", {"mailbox": "shared.in"})["error"] == ""
    assert client.send("shared.in", b"hello")["error"] == ""


def test_mailbox_names_its_agent(broker: InProcessBroker) -> None:
    """Earlier releases gave one mailbox to several names. The first name that opens it keeps it."""
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "payment.agent"})
    for agent, code in (
        ("Payment Agent", None),
        ("payment-agent", "MAILBOX_EXISTS"),
        (" Payment  Agent", None),
        (None, None),
    ):
        assert (
            client.command(
                "MAILBOX.CREATE", {"name": "payment.agent", "exist_ok": True, "agent": agent}
            ).get("code")
            == code
        )
    info = client.command("MAILBOX.INFO.payment.agent")
    assert (info["agent"], info["last_msg_id"]) == ("Payment Agent", 0)


def test_status_of_an_agent_that_has_disconnected_is_unknown(broker: InProcessBroker) -> None:
    agent, other = broker.client(), broker.client()
    register(broker, agent, name="quiet")
    register(broker, agent, name="beating", heartbeat=3600)

    def statuses() -> dict[str, str]:
        return {each["name"]: each["status"] for each in other.command("AGENT.DISCOVER")["agents"]}

    leap(broker.loop, 3600)
    assert statuses() == {"quiet": "online", "beating": "online"}
    agent.close()
    assert statuses() == {"quiet": "unknown", "beating": "online"}
    assert [
        each["name"] for each in other.command("AGENT.DISCOVER", {"status": "unknown"})["agents"]
    ] == ["quiet"]
    again = broker.client()
    again.command("AGENT.REPORT", {"name": "quiet"})
    leap(broker.loop, 3600)
    assert statuses()["quiet"] == "online"


class SlowAgents:
    """The registry of a cluster, which answers when the test says so."""

    def __init__(self) -> None:
        self.lookups: list[OnMailboxOwner] = []

    def find_mailbox_owner(self, _address: str, done: OnMailboxOwner, _on_unknown=None) -> None:
        self.lookups.append(done)


def test_sends_behind_a_pipelined_create_keep_their_order(broker: InProcessBroker) -> None:
    client = broker.client()
    agents, slow = broker.broker.agents, SlowAgents()
    broker.broker.agents = cast("Agents", slow)
    client.publish("MAILBOX.CREATE", b'{"name": "orders"}')
    client.publish("MSG.SEND.orders", b"first")
    on_create, on_send = slow.lookups
    on_create(None)
    client.publish("MSG.SEND.orders", b"second")
    on_send(None)
    broker.broker.agents = agents
    stored = client.command("MSG.QUERY.orders", {"encoding": "text"})["messages"]
    assert [each["payload"] for each in stored] == ["first", "second"]
    assert not broker.broker.partition.awaited


@pytest.mark.parametrize("order", [("send", "transfer"), ("transfer", "send")], ids="-".join)
@pytest.mark.parametrize("answered_first", [0, 1])
def test_sends_and_transfers_to_a_new_mailbox_keep_their_order(
    broker: InProcessBroker, order: tuple[str, str], answered_first: int
) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "jobs"})
    client.send("jobs", b"job")
    [job] = client.command("MSG.FETCH.jobs", {**EARLIEST, "config": {"fence": True}})["messages"]
    sends = [{"to": "orders", "payload": "transfer"}]
    ack = {"group_name": "g", "msg_id": job["msg_id"], "fence": job["fence"], "sends": sends}
    agents, slow = broker.broker.agents, SlowAgents()
    broker.broker.agents = broker.broker.cluster.agents = cast("Agents", slow)
    for kind in order:
        if kind == "send":
            client.publish("MSG.SEND.orders", b"send")
        else:
            client.publish("MSG.ACK.jobs", ack, header_block(msg_id="report"))
    slow.lookups.pop(answered_first)(MailboxOwner())
    client.publish("MSG.SEND.orders", b"later")
    slow.lookups.pop()(MailboxOwner())
    broker.broker.agents = broker.broker.cluster.agents = agents
    stored = client.command("MSG.QUERY.orders", {"encoding": "text"})["messages"]
    assert [each["payload"] for each in stored] == [*order, "later"]
    assert not broker.broker.partition.awaited


def test_waiters_that_raise_drop_none_behind_them() -> None:
    awaited, ran = AwaitedMailboxes(), []
    awaited.add(b"orders", lambda: ran.remove("absent"))
    awaited.add(b"orders", lambda: ran.append("first"))
    awaited.add(b"orders", lambda: ran[7])
    awaited.add(b"orders", lambda: ran.append("second"))
    with pytest.raises(ExceptionGroup) as raised:
        awaited.resume(b"orders")
    assert ran == ["first", "second"]
    assert [type(each) for each in raised.value.exceptions] == [ValueError, IndexError]


def test_transfer_check_reports_a_frozen_target(broker: InProcessBroker) -> None:
    client, partition, results = broker.client(), broker.broker.partition, []
    for name in ("jobs", "orders"):
        client.command("MAILBOX.CREATE", {"name": name})
    partition.mailboxes.freeze(partition.mailboxes.lookup(b"orders"))
    partition.transfers.check(partition.mailboxes.lookup(b"jobs"), [b"orders"], results.append)
    del partition.mailboxes.frozen[b"orders"]
    assert [type(each) for each in results] == [NotLoaded]


@pytest.mark.parametrize("target", [b"worker", b"nobody"])
def test_transfer_check_ends_once_if_its_callback_raises(
    broker: InProcessBroker, target: bytes
) -> None:
    """The caller gets the exception, as it does if the target exists."""
    client, partition, results = broker.client(), broker.broker.partition, []
    client.command("MAILBOX.CREATE", {"name": "jobs"})
    register(broker, client, name="worker")

    def done(failure: Mq9Error | None) -> None:
        results.append(failure and failure.code)
        raise error("UNAVAILABLE", reason="the store cannot be read")

    with pytest.raises(Mq9Error, match="cannot be read"):
        partition.transfers.check(partition.mailboxes.lookup(b"jobs"), [target], done)
    assert results == [None if target == b"worker" else "MAILBOX_NOT_FOUND"]

"""A returned dead letter reaches only the group that gave it up, and its end is remembered."""

from collections.abc import Iterator
from typing import Any, cast

import pytest

from mq9.cli.mailboxes.redrive import GROUP
from mq9.common.config.features import RETURNED_LETTERS
from mq9.common.config.limits import LETTER_OUTCOME_KEEP_S
from mq9.protocol.address import own_letters_address
from tests.access.tenant_clients import call
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, purge
from tests.support.later import BrokersWithUsers
from tests.support.tenants import enter, scene, tenant_lines

__all__ = ["scene"]  # a fixture

Reply = dict[str, Any]
PLACE = own_letters_address("box")


class Office(MailboxWithUsers):
    """Has the dead letters of `box` at `letters`."""

    letters = PLACE

    def use_other_mailbox(self) -> None:
        """In a cluster, the letters then have another leader than `box`."""
        is_cluster = isinstance(self.system, InProcessCluster)
        self.letters = "failed"
        if is_cluster:
            self.system.move(self.system.slot("failed"), self.host.node)
            assert self.system.slot("failed") != self.system.slot("box")
        good(self.boss.command("MAILBOX.UPDATE.box", {"dead_letter": self.letters}))

    def set_level(self, level: int) -> None:
        cast(Any, self.host.broker.cluster).feature_level = level

    def fetch(self, group: str, address: str = "box", **config: Any) -> list[Reply]:
        config = {"max_wait_ms": 0, "fence": True, "hold": True} | config
        body = {"group_name": group, "deliver": "earliest", "encoding": "text", "config": config}
        return good(self.boss.command(f"MSG.FETCH.{address}", body))["messages"]

    def process(self, group: str, outcome: str = "done", **config: Any) -> list[str]:
        """Report an outcome for all that a group gets, and return the payloads."""
        messages = self.fetch(group, **config)
        for each in messages:
            body = {"group_name": group, "msg_id": each["msg_id"], "fence": each["fence"]}
            good(self.boss.command("MSG.ACK.box", body | {"outcome": outcome}))
        return [each["payload"] for each in messages]

    def read(self, from_id: int = 1) -> list[str]:
        """Return what a reader without a group gets."""
        body = {"deliver": "from_id", "from_id": from_id, "encoding": "text"}
        reply = good(self.boss.command("MSG.FETCH.box", body | {"config": {"max_wait_ms": 0}}))
        return [each["payload"] for each in reply["messages"]]

    def stored(self, address: str) -> list[Reply]:
        return good(self.boss.command(f"MSG.QUERY.{address}", {"encoding": "text"}))["messages"]

    def redrive(self, headers: dict[str, str] | None = None, **fields: Any) -> Reply:
        """Return all letters with one ACK. After a refusal, the next redrive gets them again."""
        letters = self.fetch(GROUP, self.letters)
        ids = [each["msg_id"] for each in letters]
        ack = {"group_name": GROUP, "msg_ids": ids, "fence": letters[0]["fence"]}
        sends = [{"to": "box", "payload": each["payload"], "headers": headers} for each in letters]
        reply = self.boss.command(f"MSG.ACK.{self.letters}", ack | {"sends": sends} | fields)
        if reply["error"]:
            good(self.boss.command(f"MSG.ACK.{self.letters}", ack | {"outcome": "release"}))
        return reply

    def fail_in_billing(self, **headers: str) -> Reply:
        """Send a message that `audit` processes, and `billing` gives up."""
        sent = good(self.boss.send("box", b"order", **headers))
        assert self.process("audit") == self.process("billing", "dead") == ["order"]
        return sent

    def outcome(self, msg_id: int = 1) -> Reply:
        body = {"outcomes_of": [msg_id]}
        return dict(good(self.boss.command(f"MSG.QUERY.{self.letters}", body))["outcomes"][0])


@pytest.fixture(params=["server-own", "server-other", "cluster-own", "cluster-other"])
def office(request: pytest.FixtureRequest) -> Iterator[Office]:
    with Office(request.param.startswith("cluster")) as office:
        if request.param.endswith("other"):
            office.use_other_mailbox()
        yield office


@pytest.fixture
def single() -> Iterator[Office]:
    with Office() as office:
        office.use_other_mailbox()
        yield office


def test_only_the_failed_group_gets_the_letter(office: Office) -> None:
    office.fail_in_billing()
    good(office.redrive())
    assert office.stored(office.letters) == [], "the same commit deletes the letter"
    office.restart()
    good(office.boss.send("box", b"next"))
    assert office.process("audit") == ["next"]
    assert office.process("later") == office.read() == ["order", "next"]
    assert office.read(from_id=2) == ["next"]
    returned, _ = office.fetch("billing")
    assert returned["payload"] == "order"
    assert "mq9-returned" not in returned["headers"]
    lags = {each["name"]: each["lag"] for each in office.info()["groups"]}
    assert lags == {"audit": 0, "later": 0, "billing": 2}


def test_each_of_two_groups_gets_its_own_letter(office: Office) -> None:
    good(office.boss.command("MAILBOX.UPDATE.box", {"retention": "until_acked"}))
    groups = ("billing", "mail & post")
    for group in groups:
        office.fetch(group)
    good(office.boss.send("box", b"order", key="k"))
    for group in groups:
        office.process(group, "dead")
    for broker in office.brokers:
        broker.advance(5)
    assert office.stored("box") == []
    good(office.redrive({"mq9-key": "k"}))
    assert office.process(groups[0]) == ["order"]
    for broker in office.brokers:
        broker.advance(5)
    assert office.process(groups[1]) == ["order"]


def test_waiting_window_of_another_group_gets_nothing(single: Office) -> None:
    single.fail_in_billing()
    pushed = {}
    for group in ("audit", "billing"):
        client = single.host.client()
        single.log_in(client, "boss")
        body = b'{"group_name":"%b","config":{"window":5,"max_wait_ms":5000}}' % group.encode()
        pushed[group] = client, client.publish("MSG.FETCH.box", body)
    single.host.advance(0.1)
    good(single.redrive())
    single.host.advance(0.1)
    got = {
        group: [payload for _, payload in client.replies(reply) if payload == b"order"]
        for group, (client, reply) in pushed.items()
    }
    assert got == {"audit": [], "billing": [b"order"]}
    for client, _ in pushed.values():
        client.close()


def test_v1_subscribers_pass_the_letter_of_another_group(office: Office) -> None:
    clients = {queue: office.host.client() for queue in (b"", b"pushed")}
    for queue, client in clients.items():
        office.log_in(client, "boss")
        client.subscribe(b"MAILBOX.MSG.box.*", queue)
    office.fail_in_billing()
    good(office.redrive())
    good(office.boss.send("box", b"next"))
    office.host.advance(1)
    for client in clients.values():
        assert [payload for *_, payload in client.received] == [b"order", b"next"]
        client.close()
    assert office.process("billing") == ["order", "next"]


@pytest.mark.parametrize("limit", [{}, {"key_limit": 1}], ids=["plain", "key_limit"])
def test_retention_removes_a_returned_letter(single: Office, limit: Reply) -> None:
    good(single.boss.command("MAILBOX.UPDATE.box", {"retention": "until_acked"} | limit))
    single.fetch("billing")
    key = {"fair_key": "k"} if limit else {}
    single.fail_in_billing(**key)
    good(single.redrive({"mq9-fair-key": "k"} if limit else None))
    good(single.boss.send("box", b"next", **key))
    assert single.process("audit") == ["next"]
    assert single.process("billing") + single.process("billing") == ["order", "next"]
    single.host.advance(5)
    assert single.stored("box") == []


def test_letter_of_a_group_that_is_gone_stays(office: Office) -> None:
    office.fail_in_billing()
    good(office.boss.command("GROUP.REMOVE.box", {"group_name": "billing"}))
    assert "'billing', which gave this letter up, is gone" in office.redrive()["error"]
    assert "no group 'typo'" in office.redrive(fallback_group="typo")["error"]
    assert (len(office.stored(office.letters)), len(office.stored("box"))) == (1, 1)
    office.process("billing-2")
    good(office.redrive(fallback_group="billing-2"))
    assert (office.process("audit"), office.process("billing-2")) == ([], ["order"])


def test_moved_message_returns_for_later_groups_too(single: Office) -> None:
    good(single.boss.send("box", b"order"))
    for _ in range(2):
        assert single.process("billing", "dead") == ["order"]
        good(single.redrive())
    assert single.process("billing") == single.process("later") == single.read() == ["order"]


def test_reader_that_missed_a_moved_message_gets_it(single: Office) -> None:
    good(single.boss.send("box", b"order"))
    single.process("billing", "dead")
    good(single.boss.send("box", b"next"))
    assert single.read() == ["next"]
    good(single.redrive())
    assert single.read(from_id=3) == ["order"]


def test_no_sender_chooses_the_group(single: Office) -> None:
    good(single.boss.send("box", b"order", returned="1~billing"))
    assert single.process("audit") == ["order"]


@pytest.mark.parametrize("way", ["retry", "new task"])
def test_reader_gets_a_redriven_task_once(single: Office, way: str) -> None:
    task = good(single.boss.send("box", b"order", task="new"))["task"]
    assert single.process("audit", reader=True) == single.process("workers", "dead") == ["order"]
    if way == "retry":
        good(single.boss.command(f"TASK.RETRY.box.{task}"))
        assert single.outcome()["text"] == "boss has already returned it"
    else:
        good(single.redrive({"mq9-task": "new"}))
    assert (single.process("workers"), single.process("audit", reader=True)) == (["order"], [])
    assert single.read() == ["order"]


def test_letter_of_a_reader_does_not_repeat_the_task(office: Office) -> None:
    task = good(office.boss.send("box", b"order", task="new"))["task"]
    assert office.process("workers") == office.process("audit", "dead", reader=True) == ["order"]
    [letter] = office.stored(office.letters)
    assert letter["headers"]["mq9-of-task"] == task
    assert "mq9-dead-letter-task" not in letter["headers"]
    good(office.redrive())
    assert (office.process("workers"), office.process("audit", reader=True)) == ([], ["order"])


def test_letter_without_a_group_needs_one_to_be_named(single: Office) -> None:
    single.set_level(RETURNED_LETTERS - 1)  # Like those of 0.11, these letters name no group.
    good(single.boss.send("box", b"order"))
    single.process("billing", "dead")
    single.fetch("audit")
    single.set_level(RETURNED_LETTERS)
    assert "does not name the group" in single.redrive()["error"]
    good(single.redrive(fallback_group="billing"))
    assert (single.process("audit"), single.process("billing")) == ([], ["order"])


@pytest.mark.parametrize("level", [RETURNED_LETTERS - 1, RETURNED_LETTERS])
def test_earlier_letter_of_the_only_group_returns(single: Office, level: int) -> None:
    single.set_level(RETURNED_LETTERS - 1)
    good(single.boss.send("box", b"order"))
    single.process("billing", "dead")
    single.set_level(level)
    good(single.redrive())
    assert single.process("billing") == ["order"]


def test_return_to_one_of_two_groups_awaits_the_upgrade(single: Office) -> None:
    single.set_level(RETURNED_LETTERS - 1)
    single.fail_in_billing()
    assert single.redrive()["code"] == "UNAVAILABLE"
    single.set_level(RETURNED_LETTERS)
    good(single.redrive())
    assert (single.process("audit"), single.process("billing")) == ([], ["order"])


def test_letter_keeps_its_group_through_a_quarantine(single: Office) -> None:
    card = b"4111 1111 1111 1111"
    good(single.boss.send("box", card))
    single.process("audit")
    single.process("billing", "dead")
    single.grant("check box card=quarantine into=review")
    good(single.redrive())
    single.letters = "review"
    single.grant("check box card=quarantine into=review unless=boss")
    good(single.redrive())
    assert single.outcome()["text"] == "boss has already released it"
    assert (single.process("audit"), single.process("billing")) == ([], [card.decode()])


def test_letter_of_a_tenant_returns_to_its_group(scene: BrokersWithUsers) -> None:
    scene.grant(*tenant_lines("acme"))
    acme = enter(scene, "acme")

    def fetch(group: str, address: str = "box") -> list[Reply]:
        config = {"max_wait_ms": 0, "fence": True, "hold": True}
        fields = {"group_name": group, "deliver": "earliest", "config": config, "encoding": "text"}
        return list(good(call(acme, f"MSG.FETCH.{address}", **fields))["messages"])

    good(call(acme, "MAILBOX.CREATE", name="box"))
    good(acme.request("$mq9.AI.MSG.SEND.box", b"order"))
    for group, outcome in (("audit", "done"), ("billing", "dead")):
        fetch(group)
        good(call(acme, "MSG.ACK.box", group_name=group, msg_id=1, outcome=outcome))
    [letter] = fetch(GROUP, PLACE)
    sends = [{"to": letter["headers"]["mq9-dead-letter-from"], "payload": "order"}]
    ack = {"group_name": GROUP, "msg_id": 1, "fence": letter["fence"], "sends": sends}
    good(call(acme, f"MSG.ACK.{PLACE}", **ack))
    assert (len(fetch("audit")), len(fetch("billing"))) == (0, 1)
    [outcome] = good(call(acme, f"MSG.QUERY.{PLACE}", outcomes_of=[1]))["outcomes"]
    assert outcome["action"] == "returned"


def test_who_has_removed_a_letter_is_known_for_a_day(office: Office) -> None:
    office.fail_in_billing()
    assert office.outcome() == {"msg_id": 1, "stored": True}
    good(office.eve.command(f"MSG.DELETE.{office.letters}.1"))
    office.restart()
    assert office.outcome()["text"] == "eve has already deleted it"
    for broker in office.brokers:
        broker.clock.advance(LETTER_OUTCOME_KEEP_S)
    for broker in office.brokers:
        broker.advance(5)
    assert office.outcome() == {"msg_id": 1, "stored": False}


def test_leased_letter_does_not_count_as_returned(single: Office) -> None:
    single.fail_in_billing()
    [letter] = single.fetch(GROUP, single.letters)
    assert single.outcome() == {"msg_id": 1, "stored": True}
    ack = {"group_name": GROUP, "msg_id": 1, "fence": letter["fence"]}
    good(single.boss.command(f"MSG.ACK.{single.letters}", ack))
    assert single.outcome() == {"msg_id": 1, "stored": True, "action": "returned"}


def test_purge_leaves_later_messages_and_their_letters() -> None:
    with Office() as office:
        office.fail_in_billing()
        office.fail_in_billing(priority="urgent")
        assert purge(office, "messages", until_id=cast(Any, 1)) == 1
        office.host.advance(2)
        assert [each["msg_id"] for each in office.stored("box")] == [2]
        [letter] = office.stored(PLACE)
        assert letter["headers"]["mq9-dead-letter-original-id"] == "2"

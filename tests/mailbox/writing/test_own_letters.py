"""A mailbox that names no dead-letter mailbox keeps its dead letters in a place of its own."""

from collections.abc import Iterator
from typing import Any, cast

import pytest

from mq9.common.config.features import OWN_DEAD_LETTERS
from tests.access.tenant_clients import call
from tests.mailbox.later_situations import kill, take
from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both, purge
from tests.mailbox.writing.large_files import File
from tests.support.later import BrokersWithUsers
from tests.support.tenants import enter, scene, tenant_lines

__all__ = ["scene"]  # a fixture

PLACE = "box:mq9-dead"


@pytest.fixture(params=[False, True], ids=["server", "cluster"])
def office(request: pytest.FixtureRequest) -> Iterator[MailboxWithUsers]:
    with MailboxWithUsers(request.param) as office:
        yield office


def _letters(office: MailboxWithUsers, place: str = PLACE) -> list[dict[str, Any]]:
    return good(office.boss.command(f"MSG.QUERY.{place}", {"from_id": 1}))["messages"]


def _lag(office: MailboxWithUsers) -> int:
    return int(office.info()["groups"][0]["lag"])


def test_rejected_message_is_kept_across_a_restart(office: MailboxWithUsers) -> None:
    assert office.info(PLACE)["code"] == "MAILBOX_NOT_FOUND"
    kill(office)
    office.restart()
    [letter] = _letters(office)
    assert letter["headers"]["mq9-dead-letter-from"] == "box"
    assert (take(office), _lag(office), office.info()["messages"]) == ([], 0, 1)
    assert office.having("dead_letters") == {PLACE: 1}


def test_last_attempt_makes_a_letter(office: MailboxWithUsers) -> None:
    good(office.boss.command("MAILBOX.UPDATE.box", {"max_deliver": 1, "ack_wait": 1}))
    good(office.boss.send("box", b"slow"))
    assert take(office)
    office.host.advance(10)
    assert not take(office)
    [letter] = _letters(office)
    assert letter["headers"]["mq9-dead-letter-reason"] == "max_deliver"


def test_grants_of_the_mailbox_decide_who_reads(office: MailboxWithUsers) -> None:
    for name in ("jobs.a", "jobs.b", "jobs.c"):
        good(office.boss.command("MAILBOX.CREATE", {"name": name}))
        kill(office, name)
    office.grant("eve may receive jobs.*", "eve never receive jobs.b")
    eve = office.eve
    codes = [eve.command(f"MSG.QUERY.jobs.{each}:mq9-dead").get("code") for each in "abc"]
    assert codes == [None, "FORBIDDEN", None]
    office.grant("eve may receive jobs.b")
    assert good(office.eve.command("MSG.QUERY.jobs.b:mq9-dead"))["messages"]


def test_letters_of_a_private_mailbox_need_its_token(office: MailboxWithUsers) -> None:
    own = good(office.boss.command("MAILBOX.CREATE", {}))["mail_address"]
    kill(office, own)
    public, _, token = own.partition("~")
    office.grant()
    assert good(office.eve.command(f"MSG.QUERY.{public}:mq9-dead~{token}"))["messages"]
    assert office.eve.command(f"MSG.QUERY.{public}:mq9-dead")["code"] == "FORBIDDEN"
    wrong = office.eve.command(f"MSG.QUERY.{public}:mq9-dead~{'x' * 26}")
    assert wrong["code"] == "MAILBOX_NOT_FOUND"


def test_no_client_adds_a_letter_or_a_place(office: MailboxWithUsers) -> None:
    kill(office)
    assert office.boss.send(PLACE, b"forged")["code"] == "INVALID_REQUEST"
    assert office.boss.send("box", b"forged", session=PLACE)["code"] == "INVALID_REQUEST"
    replies = office.boss.send_mixed([("box", b"", b"a"), (PLACE, b"", b"b"), ("box", b"", b"c")])
    assert [each.get("code") for each in replies] == [None, "INVALID_REQUEST", None]
    created = office.boss.command("MAILBOX.CREATE", {"name": "next:mq9-dead", "public": True})
    assert "belong to dead letters" in created["error"]
    assert len(_letters(office)) == 1


@pytest.mark.parametrize("end", ["removal", "expiry"])
def test_letters_end_with_their_mailbox(office: MailboxWithUsers, end: str) -> None:
    body = {"name": "brief", "ttl": 5, "storage": "memory"}
    good(office.boss.command("MAILBOX.CREATE", body))
    kill(office, "brief")
    assert office.info("brief:mq9-dead")["storage"] == "memory"
    if end == "removal":
        good(office.boss.command("MAILBOX.REMOVE.brief"))
    else:
        for broker in office.brokers:
            broker.advance(5)
    assert office.info("brief:mq9-dead")["code"] == "MAILBOX_NOT_FOUND"
    good(office.eve.command("MAILBOX.CREATE", {"name": "brief"}))
    kill(office, "brief")
    assert len(_letters(office, "brief:mq9-dead")) == 1
    assert office.info("brief:mq9-dead")["storage"] == "disk"


def test_letter_expires_with_its_message(office: MailboxWithUsers) -> None:
    kill(office, ttl="3")
    assert _letters(office)
    for broker in office.brokers:
        broker.advance(3)
    assert not _letters(office)


def test_deleting_a_message_deletes_its_letter(office: MailboxWithUsers) -> None:
    def originals() -> list[str]:
        office.restart()
        for broker in office.brokers:
            broker.advance(2)
        return [each["headers"]["mq9-dead-letter-original-id"] for each in _letters(office)]

    for priority in ("normal", "urgent", "low"):
        kill(office, priority=priority)
        office.host.advance(1)
    good(office.boss.command("MSG.DELETE.box.2"))
    assert originals() == ["1", "3"]
    assert purge(office, "tasks") == 0
    assert originals() == ["1", "3"]
    assert purge(office, "messages") == 2
    kill(office)
    assert originals() == ["4"]


def test_deleting_a_rejected_letter_deletes_its_copy(office: MailboxWithUsers) -> None:
    good(office.boss.command("MAILBOX.UPDATE.box", {"dead_letter": "failed"}))
    good(office.boss.send("box", b"fine"))
    good(office.boss.command("MSG.DELETE.box.1"))
    kill(office)
    office.host.advance(2)
    [letter] = take(office, "failed")
    body = {"group_name": "g", "msg_id": 1, "fence": letter["fence"], "outcome": "dead"}
    good(office.boss.command("MSG.ACK.failed", body))
    assert _letters(office, "failed:mq9-dead")
    good(office.boss.command("MSG.DELETE.failed.1"))
    for broker in office.brokers:
        broker.advance(2)
    assert not _letters(office, "failed:mq9-dead")


def test_file_outlives_its_message_and_is_sent_back(office: MailboxWithUsers) -> None:
    def report(address: str, **fields: Any) -> None:
        [message] = take(office, address)
        body = {"group_name": "g", "msg_id": message["msg_id"], "fence": message["fence"]}
        good(office.boss.command(f"MSG.ACK.{address}", body | fields))
        for broker in office.brokers:
            broker.advance(5)

    good(office.boss.command("MAILBOX.UPDATE.box", {"retention": "until_acked"}))
    file = File().put(office.boss)
    good(file.send(office.boss))
    report("box", outcome="dead")
    office.restart()
    assert (office.info()["messages"], file.exists(office.boss)) == (0, True)
    report(PLACE, sends=[file.item("box")])
    good(office.boss.command(f"MSG.DELETE.{PLACE}.1"))
    assert file.exists(office.boss)
    report("box")
    assert not file.exists(office.boss)


def test_only_its_tenant_sees_a_letter(scene: BrokersWithUsers) -> None:
    scene.grant(*tenant_lines("acme", "rival"))
    acme, rival = enter(scene, "acme"), enter(scene, "rival")
    good(call(acme, "MAILBOX.CREATE", name="box"))
    good(acme.request("$mq9.AI.MSG.SEND.box", b"bad"))
    good(call(acme, "MSG.FETCH.box", group_name="g", deliver="earliest"))
    good(call(acme, "MSG.ACK.box", group_name="g", msg_id=1, outcome="dead"))
    [letter] = good(call(acme, f"MSG.QUERY.{PLACE}"))["messages"]
    origin = letter["headers"]["mq9-dead-letter-from"]
    assert good(call(acme, f"MSG.QUERY.{origin}"))["messages"]
    [listed] = good(call(acme, "MAILBOX.LS", all=True, having="dead_letters"))["mailboxes"]
    assert good(call(acme, f"MSG.QUERY.{listed['mail_address']}"))["messages"] == [letter]
    for address in (PLACE, f"acme.{PLACE}"):
        assert call(rival, f"MSG.QUERY.{address}")["code"] in ("MAILBOX_NOT_FOUND", "FORBIDDEN")
    assert not good(call(rival, "MAILBOX.LS", all=True, having="dead_letters"))["mailboxes"]


def test_failed_task_needs_no_letter(office: MailboxWithUsers) -> None:
    task = kill(office, task="new")["task"]
    assert office.boss.command(f"TASK.GET.box.{task}")["state"] == "failed"
    assert office.info(PLACE)["code"] == "MAILBOX_NOT_FOUND"


def test_letter_that_is_rejected_again_stays(office: MailboxWithUsers) -> None:
    kill(office)
    [letter] = take(office, PLACE)
    body = {"group_name": "g", "msg_id": 1, "fence": letter["fence"], "outcome": "dead"}
    good(office.boss.command(f"MSG.ACK.{PLACE}", body))
    assert office.having("dead_letters") == {PLACE: 1}
    assert office.info(PLACE)["retention"] == "forever"


def test_letter_that_its_target_cannot_take_is_kept(office: MailboxWithUsers) -> None:
    good(office.boss.command("MAILBOX.CREATE", {"name": "volatile", "storage": "memory"}))
    good(office.boss.command("MAILBOX.UPDATE.box", {"dead_letter": "volatile"}))
    kill(office)
    assert (len(_letters(office)), office.info("volatile")["messages"]) == (1, 0)


@on_both
def test_letter_waits_while_the_place_is_full(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster, max_mailbox_messages=2) as office:
        for _ in range(3):
            kill(office)
        office.restart()
        assert (take(office), _lag(office), len(_letters(office))) == ([], 1, 2)
        good(office.boss.command(f"MSG.DELETE.{PLACE}.1"))
        for broker in office.brokers:
            broker.advance(2)
        assert (_lag(office), len(_letters(office))) == (0, 2)


def test_place_is_no_mailbox_of_the_quota() -> None:
    with MailboxWithUsers() as office:
        office.grant("eve may manage >", "limit eve mailboxes=1")
        for _ in range(2):
            good(office.eve.command("MAILBOX.CREATE", {"name": "only"}))
            kill(office, "only")
            assert _letters(office, "only:mq9-dead")
            assert (
                office.eve.command("MAILBOX.CREATE", {"name": "more"})["code"] == "LIMIT_EXCEEDED"
            )
            good(office.eve.command("MAILBOX.REMOVE.only"))


def test_letter_waits_for_the_end_of_an_upgrade() -> None:
    with MailboxWithUsers() as office:
        cluster = cast(Any, office.host.broker.cluster)
        cluster.feature_level = OWN_DEAD_LETTERS - 1
        kill(office)
        assert (take(office), _lag(office)) == ([], 1)
        cluster.feature_level = OWN_DEAD_LETTERS
        office.host.advance(2)
        assert (_lag(office), len(_letters(office))) == (0, 1)

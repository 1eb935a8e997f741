"""Every way to use a mailbox or a subject needs the same grant as the direct one."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from broker_node.access.rules.identities import new_api_key
from tests.conftest import MakeServer
from tests.support.raw import RawClient

Connect = Callable[..., tuple[RawClient, RawClient]]

EVE_KEY, EVE = new_api_key("eve")
BOSS_KEY, BOSS = new_api_key("boss")


@pytest.fixture
def connect(start_server: MakeServer, tmp_path: Path) -> Connect:
    """Start a server with these grants. Returns the connections of eve and of boss, who may do everything."""

    def start(*grants: str) -> tuple[RawClient, RawClient]:
        document = tmp_path / "access.txt"
        document.write_text(
            "\n".join(
                [
                    EVE,
                    BOSS,
                    "boss may manage, receive, send, publish, subscribe >",
                    "boss may manage $mailboxes",
                    *grants,
                    "",
                ]
            )
        )
        server = start_server(access_file=str(document))
        return server.raw(auth_token=EVE_KEY), server.raw(auth_token=BOSS_KEY)

    return start


def test_name_that_ends_with_a_priority_needs_its_own_grant(connect: Connect) -> None:
    """`jobs.urgent` is another mailbox than `jobs`, or the urgent messages of `jobs`."""
    eve, boss = connect("eve may receive jobs", "eve may send solo")
    for name in ("jobs", "jobs.urgent", "solo.urgent"):
        assert not boss.call(b"$mq9.AI.MAILBOX.CREATE", {"name": name})["error"]
    assert eve.call(b"$mq9.AI.MAILBOX.MSG.solo.urgent", b"injected")["code"] == 404
    assert boss.call(b"$mq9.AI.MSG.QUERY.solo.urgent")["messages"] == []
    eve.sub(b"$mq9.AI.MAILBOX.MSG.jobs.urgent")
    boss.call(b"$mq9.AI.MSG.SEND.jobs.urgent", b"secret")
    boss.call(b"$mq9.AI.MSG.SEND.jobs", b"for all", headers={"mq9-priority": "urgent"})
    assert [eve.expect(b"HMSG").payload] == [b"for all"]
    assert eve.flush() == []


@pytest.mark.slow
def test_second_connect_ends_no_limit(connect: Connect) -> None:
    """Also if the client subscribes to something that it may have for longer."""
    soon, later = (
        f"until={datetime.now(UTC) + timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%S}"
        for seconds in (10, 3600)
    )
    eve, boss = connect(f"eve may subscribe secret.> {soon}", f"eve may subscribe other.> {later}")
    eve.sub(b"secret.>")
    eve.connect(auth_token=EVE_KEY)
    eve.sub(b"other.>")
    eve.socket.settimeout(30)  # longer than the grant
    assert b"secret.>" in eve.expect(b"-ERR").payload
    boss.pub(b"secret.a", b"later")
    boss.pub(b"other.a", b"still permitted")
    boss.flush()
    assert [frame.payload for frame in eve.flush()] == [b"still permitted"]


def test_connect_as_another_user_ends_subscriptions(connect: Connect) -> None:
    _, boss = connect("eve may subscribe other.>")
    boss.sub(b"secret.>")
    boss.send_connect(auth_token=EVE_KEY)
    assert b"secret.>" in boss.expect(b"-ERR").payload


AGENT = (
    "may manage $mailboxes",
    "may manage $agents.>",
    "may receive $agents",
    "may send >",
)  # docs/run/access.md, "What an agent needs"


def test_dead_letters_give_no_access_to_their_mailbox(connect: Connect) -> None:
    """The broker creates the mailbox for the first dead letter, before its owner does."""
    eve, boss = connect(*(f"eve {grant}" for grant in AGENT))
    reply = eve.call(b"$mq9.AI.MAILBOX.CREATE", {"dead_letter": "hr.in"})
    address = reply["mail_address"].encode()
    eve.call(b"$mq9.AI.MSG.SEND." + address, b"bait")
    fetched = eve.call(b"$mq9.AI.MSG.FETCH." + address, {"group_name": "g", "deliver": "earliest"})[
        "messages"
    ]
    eve.call(
        b"$mq9.AI.MSG.ACK." + address,
        {"group_name": "g", "msg_id": fetched[0]["msg_id"], "outcome": "dead"},
    )
    assert boss.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "hr.in"})["error"] == ""
    boss.call(b"$mq9.AI.MSG.SEND.hr.in", b"secret")
    token = address.partition(b"~")[2]
    assert eve.call(b"$mq9.AI.MSG.QUERY.hr.in~" + token).get("messages") is None
    assert sorted(
        message["payload"] for message in boss.call(b"$mq9.AI.MSG.QUERY.hr.in")["messages"]
    ) == ["bait", "secret"]


def test_invented_owner_token_is_no_grant(connect: Connect) -> None:
    eve, boss = connect("eve may manage $mailboxes")
    boss.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "hr.in"})
    body = {"dead_letter": "hr.in~AAAAAAAAAAAAAAAAAAAAAAAAAAAA"}
    assert eve.call(b"$mq9.AI.MAILBOX.CREATE", body)["code"] == "FORBIDDEN"


def test_recipient_does_not_get_the_owner_token_of_a_session(connect: Connect) -> None:
    eve, boss = connect("eve may receive box")
    boss.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})
    session, other = (boss.call(b"$mq9.AI.MAILBOX.CREATE")["mail_address"] for _ in range(2))
    headers = {"mq9-session": session, "mq9-task": "new", "mq9-alternatives": other}
    assert boss.call(b"$mq9.AI.MSG.SEND.box", b"hello", headers=headers)["error"] == ""
    (message,) = eve.call(b"$mq9.AI.MSG.QUERY.box")["messages"]
    assert message["headers"]["mq9-session"] == session.partition("~")[0]
    assert "~" not in str(message)
    (copy,) = [
        each
        for each in boss.call(b"$mq9.AI.MSG.QUERY." + session.encode())["messages"]
        if "tags" not in each
    ]
    assert "~" not in str(copy)


def test_conditions_of_a_grant_hold_on_every_way(connect: Connect) -> None:
    eve, boss = connect(
        *(f"eve {grant}" for grant in AGENT[:3]),
        "eve may send own",
        "eve may send open max-bytes=1KiB priority=low",
    )
    for name in ("open", "own"):
        boss.call(b"$mq9.AI.MAILBOX.CREATE", {"name": name})
    low = {"mq9-priority": "low"}
    box = eve.call(b"$mq9.AI.MAILBOX.CREATE")["mail_address"].encode()

    def ack(**item: object) -> str:
        boss.call(b"$mq9.AI.MSG.SEND." + box, b"job")
        body = {"group_name": "g", "deliver": "earliest", "config": {"fence": True, "num_msgs": 1}}
        (job,) = eve.call(b"$mq9.AI.MSG.FETCH." + box, body)["messages"]
        sends = {
            "group_name": "g",
            "msg_id": job["msg_id"],
            "fence": job["fence"],
            "sends": [{"to": "open", **item}],
        }
        return str(eve.call(b"$mq9.AI.MSG.ACK." + box, sends).get("code", ""))

    assert ack(payload="x") == "FORBIDDEN"
    assert ack(payload="x" * 1025, headers=low) == "FORBIDDEN"
    assert ack(payload="x", headers=low) == ""
    for name, header in (("mq9-session", {}), ("mq9-alternatives", {"mq9-task": "new"})):
        assert (
            eve.call(b"$mq9.AI.MSG.SEND.own", b"x", headers={name: "open", **header})["code"]
            == "FORBIDDEN"
        )
    assert (
        eve.call(b"$mq9.AI.MSG.SEND.own", b"x", headers={"mq9-session": "open", **low})["error"]
        == ""
    )
    assert eve.call(b"$mq9.AI.MAILBOX.MSG.open.critical", b"x", headers=low)["code"] == 403
    assert {
        message["priority"] for message in boss.call(b"$mq9.AI.MSG.QUERY.open")["messages"]
    } == {"low"}


def test_archive_needs_the_grant_to_manage(connect: Connect) -> None:
    """The mailbox would never remove them to make space. Its owner token is enough."""
    eve, boss = connect(
        "eve may send, receive jobs", "eve may send, manage own", "eve may manage $mailboxes"
    )
    for name in ("jobs", "own"):
        assert not boss.call(b"$mq9.AI.MAILBOX.CREATE", {"name": name})["error"]
    private = eve.call(b"$mq9.AI.MAILBOX.CREATE", {})["mail_address"].encode()
    keep = {"mq9-storage": "archive"}
    for _ in range(2):  # the broker remembers what a client may do
        assert eve.call(b"$mq9.AI.MSG.SEND.jobs", b"x")["error"] == ""
        assert eve.call(b"$mq9.AI.MSG.SEND.jobs", b"x", headers=keep)["code"] == "FORBIDDEN"
        assert eve.call(b"$mq9.AI.MSG.SEND.own", b"x", headers=keep)["error"] == ""
        assert eve.call(b"$mq9.AI.MSG.SEND." + private, b"x", headers=keep)["error"] == ""
        assert (
            eve.call(b"$mq9.AI.MSG.SEND.own", b"x", headers={**keep, "mq9-session": "jobs"})["code"]
            == "FORBIDDEN"
        )
    fetch = {"group_name": "g", "deliver": "earliest", "config": {"fence": True, "num_msgs": 1}}
    (job,) = eve.call(b"$mq9.AI.MSG.FETCH.jobs", fetch)["messages"]
    sends = [{"to": "jobs", "payload": "x", "headers": keep}]
    ack = {"group_name": "g", "msg_id": job["msg_id"], "fence": job["fence"], "sends": sends}
    assert eve.call(b"$mq9.AI.MSG.ACK.jobs", ack)["code"] == "FORBIDDEN"
    assert (
        eve.call(b"$mq9.AI.MSG.ACK.jobs", {**ack, "sends": [{**sends[0], "headers": {}}]})["error"]
        == ""
    )

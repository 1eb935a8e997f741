"""Dead letters whose author lacks a right wait, and nobody else waits with them."""

import pytest

from tests.mailbox.later_situations import kill, take
from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both


@on_both
@pytest.mark.parametrize("has_new_author", [False, True])
def test_letters_wait_across_a_restart(is_cluster: bool, has_new_author: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        body = {"name": "jobs", "dead_letter": "box", "retention": "until_acked", "key_limit": 1}
        good(office.eve.command("MAILBOX.CREATE", body))
        office.grant()
        task = kill(office, "jobs", task="new", fair_key="k")["task"]
        assert office.boss.command(f"TASK.GET.jobs.{task}")["state"] == "failed"
        kill(office, "jobs", fair_key="k")
        office.restart()
        assert not take(office, "jobs")
        assert office.info("jobs")["stopped"][0]["reason"] == "eve may not receive jobs"
        kill(office, "jobs", fair_key="k")
        office.host.advance(2)
        assert (office.info("jobs")["messages"], office.info()["messages"]) == (3, 0)
        if has_new_author:
            good(office.boss.command("MAILBOX.UPDATE.jobs", {"dead_letter": "box"}))
        else:
            office.grant("eve may send, receive >")
        office.host.advance(0.1)
        letters = [
            each["headers"]
            for each in office.boss.command("MSG.QUERY.box", {"from_id": 1})["messages"]
        ]
        assert [each["mq9-dead-letter-original-id"] for each in letters] == ["1", "2", "3"]
        assert (letters[0]["mq9-dead-letter-task"], letters[0]["mq9-dead-letter-reason"]) == (
            task,
            "dead",
        )
        assert (office.info("jobs")["messages"], office.info("jobs").get("stopped")) == (0, None)


@on_both
def test_owner_token_replaces_the_right_to_read(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        office.grant("eve may manage >", "eve may manage $mailboxes", "eve may send box")
        assert (
            office.eve.command("MAILBOX.CREATE", {"name": "hr", "dead_letter": "box"})["code"]
            == "FORBIDDEN"
        )
        own = good(office.eve.command("MAILBOX.CREATE", {"dead_letter": "box"}))["mail_address"]
        assert (
            office.eve.command(f"MAILBOX.UPDATE.{own.partition('~')[0]}", {"dead_letter": "box"})[
                "code"
            ]
            == "FORBIDDEN"
        )
        kill(office, own)
        good(office.eve.send(own, b"job", task="new", session="box"))
        office.host.advance(0.1)
        assert office.info()["messages"] == 3, (
            "the letter, the copy of the job, and its first event"
        )


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["ACK", "disconnect", "time limit"])
def test_many_letters_yield(cause: str) -> None:
    with MailboxWithUsers() as office:
        eve, fetch = (
            office.eve,
            {
                "group_name": "g",
                "deliver": "earliest",
                "config": {"num_msgs": 1000, "max_wait_ms": 0},
            },
        )
        good(
            eve.command(
                "MAILBOX.UPDATE.box",
                {
                    "dead_letter": "dead",
                    "max_deliver": 1,
                    "attempt_timeout": int(cause == "time limit"),
                },
            )
        )
        eve.send_run("box", [(b"", b"x")] * 1000)
        ids = [each["msg_id"] for each in eve.command("MSG.FETCH.box", fetch)["messages"]]
        with office.short_iterations():
            if cause == "disconnect":
                eve.close()
                office.eve.command("MSG.FETCH.box", fetch)
            elif cause == "ACK":
                good(
                    eve.command(
                        "MSG.ACK.box",
                        {"group_name": "g", "msg_ids": ids, "mode": "single", "outcome": "dead"},
                    )
                )
            office.host.advance(2)
        assert office.info("dead")["messages"] == 1000


@pytest.mark.parametrize(
    "item",
    [
        {"to": "a\r\nmq9-from: boss"},
        {"headers": {"mq9-key: a": "b"}},
        {"headers": {"a": "b\nmq9-from: boss"}},
    ],
)
def test_text_in_sends_becomes_no_header_line(item: dict[str, object]) -> None:
    with MailboxWithUsers() as office:
        office.grant("check > card=quarantine into=held")
        office.boss.send("box", b"x")
        sends = [{"to": "box", "payload": "4111 1111 1111 1111", **item}]
        body = {"group_name": "g", "msg_id": 1, "fence": take(office)[0]["fence"], "sends": sends}
        assert office.boss.command("MSG.ACK.box", body)["code"] in (
            "INVALID_ADDRESS",
            "INVALID_REQUEST",
        )

"""An operator finds dead letters, and empties mailboxes."""

from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both, purge


@on_both
def test_purge_cancels_tasks_and_keeps_groups(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        eve = office.eve
        task = good(eve.send("box", b"running", task="new"))["task"]
        good(
            eve.command(
                "MSG.FETCH.box",
                {"group_name": "g", "deliver": "earliest", "config": {"fence": True}},
            )
        )
        for priority in ("normal", "critical", "normal", "urgent"):
            good(eve.send("box", b"x", priority=priority))
        assert (
            purge(office, "messages", after="03" + "ff" * 20)
            == purge(office, "messages", after="ff")
            == 0
        )
        assert purge(office, "messages") == 5
        office.restart()
        assert office.eve.command(f"TASK.GET.box.{task}", {})["state"] == "canceled"
        info = office.info()
        assert (info["messages"], [(each["lag"], each["unacked"]) for each in info["groups"]]) == (
            0,
            [(0, 0)],
        )


@on_both
def test_list_finds_only_dead_letters(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        boss = office.boss
        good(
            boss.command("MAILBOX.CREATE", {"name": "jobs", "max_deliver": 1, "dead_letter": "box"})
        )
        for _ in range(2):
            good(boss.send("jobs", b"x"))
        good(boss.command("MSG.FETCH.jobs", {"group_name": "g", "deliver": "earliest"}))
        good(boss.command("MSG.ACK.jobs", {"group_name": "g", "msg_ids": [1], "outcome": "dead"}))
        office.host.advance(1)
        assert office.having("dead_letters") == {"box": 1}
        assert purge(office, "messages") == 1
        assert not office.having("dead_letters")
        for body in ({"having": "dead_letters"}, {"all": True, "having": "other"}):
            assert boss.command("MAILBOX.LS", body)["code"] == "INVALID_REQUEST"

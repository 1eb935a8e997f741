"""SCHEDULE.RUN, and the schedules of all mailboxes."""

from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both


@on_both
def test_run_has_the_rights_of_its_caller(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        good(
            office.boss.command(
                "SCHEDULE.SET.box", {"every": 3600, "message": {"headers": {"mq9-task": "new"}}}
            )
        )
        paused = office.boss.command("SCHEDULE.PAUSE.box", {})["schedule"]
        task = good(office.eve.command("SCHEDULE.RUN.box", {}))["task"]
        assert (
            office.eve.command("SCHEDULE.RUN.box", {"name": "other"})["code"]
            == "SCHEDULE_NOT_FOUND"
        )
        office.restart()
        assert office.eve.command(f"TASK.GET.box.{task}", {})["state"] == "submitted"
        assert office.eve.command("SCHEDULE.LIST.box", {})["schedules"] == [paused]
        office.grant("eve may manage box")
        assert office.eve.command("SCHEDULE.RUN.box", {})["code"] == "FORBIDDEN"
        assert office.info()["messages"] == 1


@on_both
def test_list_has_the_mailboxes_that_one_manages(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        boss = office.boss
        for box, count in {"a": 11, "b": 1, "c": 1, "hidden": 1, "removed": 1}.items():
            good(boss.command("MAILBOX.CREATE", {"name": box}))
            for number in range(count):
                good(boss.command(f"SCHEDULE.SET.{box}", {"name": f"{number:02}", "every": 3600}))
        good(boss.command("SCHEDULE.REMOVE.removed", {"name": "00"}))
        assert (
            office.eve.command("MAILBOX.LS", {"all": True, "having": "schedules"})["code"]
            == "FORBIDDEN"
        )
        office.restart()
        pages = office.having("schedules", "eve never manage hidden")
        found = {box: (len(page["schedules"]), page["next"]) for box, page in pages.items()}
        assert found == {"a": (10, "09"), "b": (1, ""), "c": (1, "")}

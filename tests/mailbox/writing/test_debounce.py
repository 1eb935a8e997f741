"""A delayed message with mq9-debounce cancels the earlier one with its key."""

import pytest

from broker_node.storage.interface import Table
from broker_node.storage.layout import slot_range
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both
from tests.mailbox.tasks.commands import fetch, get, send


def texts(office: MailboxWithUsers) -> list[str]:
    reply = office.boss.command("MSG.QUERY.box", {"encoding": "text"})
    return sorted(each["payload"] for each in reply["messages"])


@on_both
@pytest.mark.parametrize("headers", [{}, {"task": "new"}], ids=["message", "task"])
def test_only_the_last_one_arrives(is_cluster: bool, headers: dict[str, str]) -> None:
    with MailboxWithUsers(is_cluster) as office:
        for text in "abca":  # The second "a" is a retry, which replaces nothing.
            good(
                office.eve.send(
                    "box", text.encode(), debounce="k", delay=10, msg_id=text, **headers
                )
            )
            office.restart()
            office.system.advance(4)
        assert texts(office) == []
        office.system.advance(3)
        assert texts(office) == ["c"]


def test_only_a_delayed_task_is_canceled() -> None:
    with MailboxWithUsers() as office:
        eve = office.eve
        due = send(eve, debounce="k", delay=1)["task"]
        office.system.advance(2)
        moved = send(eve, debounce="k", delay=1)["task"]
        good(eve.command(f"TASK.MOVE.box.{moved}", {"delay": 60}))
        last = send(eve, debounce="k", delay=1)["task"]
        states = [get(eve, each)["state"] for each in (due, moved, last)]
        assert states == ["submitted", "canceled", "submitted"]


def test_users_and_keys_are_separate_and_leave_no_rows() -> None:
    with MailboxWithUsers() as office:
        good(office.boss.send("box", b"boss", debounce="k", delay=1))
        good(office.eve.send("box", b"other", debounce="other", delay=1))
        header = header_block(debounce="k", delay=1)
        office.eve.send_run("box", [(header, b"%d" % number) for number in range(3)])
        office.system.advance(900)
        assert texts(office) == ["2", "boss", "other"]
        assert office.host.broker.store.scan(Table.DELAY_ID, *slot_range(None), 9) == []


@on_both
def test_message_of_an_acknowledgement_replaces_too(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        eve = office.eve
        send(eve, b"first", debounce="k", delay=5)
        good(eve.command("MAILBOX.CREATE", {"name": "in"}))
        eve.send("in", b"job")
        [job] = fetch(eve, box="in")
        headers = {"mq9-debounce": "k", "mq9-delay": "5", "mq9-task": "new"}
        sends = [{"to": "box", "payload": "second", "headers": headers}]
        body = {"group_name": "g", "msg_id": job["msg_id"], "fence": job["fence"], "sends": sends}
        good(eve.command("MSG.ACK.in", body))
        office.system.advance(6)
        assert texts(office) == ["second"]


def test_task_group_refuses_a_key() -> None:
    with MailboxWithUsers() as office:
        eve = office.eve
        group = good(eve.command("TASKGROUP.CREATE.box", {"count": 2}))["group"]
        member = {"task": "new", "task_group": f"{group}.0", "delay": "5"}
        assert "mq9-debounce" in eve.send("box", b"job", debounce="k", **member)["error"]
        good(eve.send("box", b"job", **member))

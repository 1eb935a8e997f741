"""With `mq9-inherit-priority`, subtasks get the priority of their parent."""

import pytest

from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes

INHERIT = "mq9-inherit-priority"


def test_descendants_of_a_critical_task_pass_routine_work(desk: TaskMailboxes) -> None:
    good(send(desk.boss, b"routine", "talk"))
    parent = desk.start(priority="critical", inherit_priority=1)
    good(desk.ask(parent))
    desk.restart()
    good(desk.answer(parent, "go"))
    child = desk.child(desk.take())
    grandchild = desk.child(child, "other")
    assert (child["priority"], grandchild["priority"]) == ("critical", "critical")


@pytest.mark.parametrize(
    ("priority", "inherits", "to", "headers", "expected"),
    [
        ("critical", "0", "talk", {}, "normal"),
        ("critical", "0", "talk", {INHERIT: "1"}, "critical"),
        ("critical", "1", "talk", {INHERIT: "0"}, "normal"),
        ("critical", "1", "talk", {"Mq9-Priority": "normal"}, "normal"),
        ("critical", "1", "box", {"mq9-priority": "urgent"}, "critical"),
        ("low", "1", "box", {"mq9-priority": "urgent"}, "urgent"),
        ("low", "1", "talk", {}, "low"),
    ],
)
def test_priority_of_a_child(
    priority: str, inherits: str, to: str, headers: dict[str, str], expected: str
) -> None:
    with TaskMailboxes() as desk:
        parent = desk.start(priority=priority, inherit_priority=inherits)
        assert desk.child(parent, to, headers=headers)["priority"] == expected


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        (["priority=normal"], ["normal", "normal"]),
        (["priority=normal", "priority=critical rate=1/s"], ["critical", "normal"]),
        (["rate=2/s"], ["critical", "critical"]),
    ],
)
def test_grants_of_the_worker_limit_the_priority(limits: list[str], expected: list[str]) -> None:
    with TaskMailboxes() as desk:
        desk.grant("eve may send, receive box", *(f"eve may send talk {each}" for each in limits))
        parent = desk.start(priority="critical", inherit_priority=1)
        for key in "ab":
            good(desk.submit(parent, key=key, user="eve"))
        assert [each["priority"] for each in desk.ready("talk")] == expected


def test_unknown_value_is_refused() -> None:
    with TaskMailboxes() as desk:
        assert send(desk.eve, b"work", inherit_priority="maybe")["code"] == "INVALID_HEADER"

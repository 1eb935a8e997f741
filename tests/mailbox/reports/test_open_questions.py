"""TASK.GET with `questions_mark`: one request waits for the events of a task, and for the questions of its subtasks."""

from tests.mailbox.reports.waiting_tasks import create
from tests.mailbox.tasks.commands import get, send
from tests.support.asking import Family
from tests.support.later import BrokersWithUsers


def test_wait_ends_when_a_question_opens_or_closes(scene: BrokersWithUsers) -> None:
    client = create(scene.host.client())
    task, family = send(client)["task"], Family(client.command, "box")
    assert "questions" not in get(client, task)
    mark, seen = "", []
    for change in (
        lambda: family.ask("First?", type="boolean"),
        lambda: family.ask("Second?"),
        lambda: client.command(f"TASK.ANSWER.box.{task}", {"answer": True}),
        lambda: client.command(f"TASK.ANSWER.box.{task}", {"answer": "so"}),
    ):
        caller = scene.host.client()
        waiting = caller.publish(
            f"TASK.GET.box.{task}",
            {"after": 2, "limit": 0, "max_wait_ms": 60_000, "questions_mark": mark},
        )
        scene.host.advance(1)
        assert not caller.replies(waiting)
        change()
        reply = caller.decode(waiting)
        mark = reply["questions_mark"]
        seen.append([each["question"] for each in reply["questions"]])
    assert (seen, mark) == ([["First?"], ["First?", "Second?"], ["Second?"], []], "")
    assert family.answers() == ["true", '"so"']


def test_cut_list_of_questions_says_so(broker) -> None:
    client = broker.client()
    task, family = send(client)["task"], Family(client.command, "box")
    for _ in range(100):
        family.ask("Pay?")
    assert "more_questions" not in get(client, task, questions_mark="")
    family.ask("Pay?")
    reply = get(client, task, questions_mark="")
    assert (len(reply["questions"]), reply["more_questions"]) == (100, True)

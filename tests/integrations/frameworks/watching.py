"""Watches a task as its caller: waits for a sleep or a question, and reads live output."""

import mq9


async def until_it_sleeps(task: mq9.Task) -> None:
    while (status := await task.status()).waiting_code not in ("signal", "sleep"):
        assert not status.has_ended


async def next_question(task: mq9.Task, after: mq9.Question | None = None) -> mq9.Question:
    """Wait for a question of the task that differs from `after`."""
    async for part in task.stream(questions=True):
        if part.kind == "question" and part.value != after:
            return part.value
    raise AssertionError("the task has ended without a question")


async def page_of(task: mq9.Task) -> str:
    """The text that a reader of the live output shows at the end."""
    page = ""
    async for part in task.stream():
        page = "" if part.kind == "restart" else page + part.text
    return page

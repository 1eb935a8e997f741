"""Says why `mq9 task answer` had no effect.

A client does not send an answer whose question it finds closed, so no error of the broker says it.
"""

from typing import TYPE_CHECKING, Any

from mq9.cli.tasks.task_show import answer_text

if TYPE_CHECKING:
    from mq9 import Task


async def late_text(task: Task, question_id: str | None) -> str:
    """Return the state of the task, and who has answered this question or else the last one."""
    status = await task.reader.get(limit=0, why=True)
    records: list[dict[str, Any]] = status.get("answers", [])
    text = f"this answer had no effect: the task is {status['state']}, and does not wait for it"
    if first := next((each for each in records if _answers(each, question_id or "")), None):
        return f"{text}; the question was answered first at {answer_text(first)}"
    return f"{text}; its last answer came at {answer_text(records[-1])}" if records else text


def _answers(record: dict[str, Any], question_id: str) -> bool:
    """Whether the record is that of the event which follows the question."""
    node, _, generation = question_id.partition(".")
    is_of_asker = record.get("node", "").lstrip("0") == node.lstrip("0")
    return is_of_asker and generation == str(record.get("generation", 0) - 1)

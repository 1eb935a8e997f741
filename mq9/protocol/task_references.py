"""Names a task in spans and logs, where its id must not be: whoever knows it can use the task.

The *reference* of a task is its address and the beginning of its random name. That is enough to
find the task in a list, which needs the right to read its mailbox, and leaves 93 bits to guess.
"""

import re
from typing import Final

from mq9.common.config.limits import GENERATED_ADDRESS_CHARS

REFERENCE_CHARS: Final = 8

# A generated address has the same form as the name of a task, so only its place tells them apart.
_NAME_IN_TEXT: Final = re.compile(
    rf"(/|\btask |\bgroup |\bTASK(?:GROUP)?\.[A-Z]+\.\S+\.)([0-9a-z]{{{REFERENCE_CHARS}}})"
    rf"[0-9a-z]{{{GENERATED_ADDRESS_CHARS - REFERENCE_CHARS}}}(?![\w/~@])"
)


def hide_task_ids(text: str) -> str:
    """Return a text for a log, with a reference for each id of a task or a task group."""
    return _NAME_IN_TEXT.sub(r"\1\2", text)

"""Warns if two parts of a program fetch the same messages.

For a group, `fetch` returns the messages again that the connection has not acknowledged yet, so
that a program can repeat a failed step. But if two tasks of the program call `fetch` on one client,
both get the same messages, and do the work twice.
"""

import asyncio
import logging
from collections.abc import Iterable
from typing import Any, Final
from weakref import ref

from mq9.client.data.message import Message

log = logging.getLogger("mq9.client")

GROUPS_MAX: Final = 1024  # bounds the memory


class RepeatedMessages:
    """The unfinished messages of the latest FETCH, for each group of one client."""

    def __init__(self) -> None:
        # By mailbox and group: the task that has fetched last, and its unfinished message ids.
        self._latest: dict[tuple[str, str], tuple[ref[asyncio.Task[Any]], set[int]]] = {}
        self._warned: set[tuple[str, str]] = set()

    def on_fetched(self, mail_address: str, group_name: str, messages: list[Message]) -> None:
        """The current task has got these messages."""
        key, task = (mail_address, group_name), asyncio.current_task()
        if not messages or task is None or key in self._warned:
            return
        msg_ids = {message.msg_id for message in messages}
        task_ref, unfinished = self._latest.pop(key, (None, set()))
        other_task = task_ref() if task_ref is not None else None
        if other_task not in (None, task) and not other_task.done() and unfinished & msg_ids:
            self._warned.add(key)
            text = (
                "two tasks of this program fetch the same messages of %s for the group %s; "
                "use `receive` or `consume`, or pass hold=True to `fetch`, "
                "so that each message goes to one of them"
            )
            log.warning(text, mail_address.partition("~")[0], group_name)
        if len(self._latest) >= GROUPS_MAX:
            del self._latest[next(iter(self._latest))]
        self._latest[key] = ref(task), msg_ids

    def on_returned(self, mail_address: str, group_name: str, msg_ids: Iterable[int]) -> None:
        """The program has returned these messages to the group, so it can get them again."""
        if latest := self._latest.get((mail_address, group_name)):
            latest[1].difference_update(msg_ids)

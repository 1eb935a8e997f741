"""Removes the messages of a task that has expired: its input, and the answers to its questions.

They would otherwise stay until the mailbox is full, where no deletion of the task could reach them.
No consumer group gets the message of a task that is gone. Copies in a session and dead letters
belong to their own mailboxes, and stay.
"""

from contextlib import suppress
from typing import Final

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.copies import begin_sweep
from broker_node.mailbox.tasks.notes import DropCopies
from broker_node.mailbox.tasks.task_store import TaskStore, keep_ms
from broker_node.mailbox.writing.opened_tasks import remember_task
from broker_node.mailbox.writing.writer import MessageWriter
from mq9.common.config.limits import FETCH_BYTES_MAX, TASK_EVENTS_MAX
from mq9.errors import NotFound, NotLoaded, StorageError
from mq9.protocol.headers import is_for_archive

_MARGIN_MS: Final = 60_000  # Between the times of a message and of its event.


def remove_if_expired(writer: MessageWriter, mailbox: Mailbox, task: Task) -> None:
    """Remove the messages of a task whose deletion is staged, in the same atomic block.

    They stay if the task goes before its time, or if the mailbox was told to keep all messages.
    """
    record, now_ms = task.record, writer.mailboxes.clock.wall_ms()
    has_expired = record.erase_after is None and record.updated_ms + keep_ms(mailbox) <= now_ms
    if not has_expired or mailbox.keeps_all:
        return
    try:
        for tier, msg_id in _places_of_messages(mailbox, task, now_ms):
            _remove(writer, mailbox, tier, msg_id)
    except StorageError as failure:  # A corrupt row must not keep the task from expiring.
        writer.mailboxes.report_corruption(mailbox, failure)


def _places_of_messages(mailbox: Mailbox, task: Task, now_ms: int) -> set[tuple[int, int]]:
    """Return the tier and id of each known message, and plan a search if there may be others."""
    record = task.record
    places = set(filter(None, (record.first, record.input, *record.messages)))
    has_only_its_input = record.processed + len(record.messages) == 1 and not record.rerun_id
    if places and has_only_its_input and not record.has_spare_input:
        return places  # This spares most tasks the reading of their events.

    events = TaskStore.read_events(
        mailbox, task.id, 0, record.generation, TASK_EVENTS_MAX, FETCH_BYTES_MAX
    )
    has_lost_events = len(events) < record.generation - record.opening.generation
    # A search would also delete the messages that their senders want in the archive, and the new
    # input of a task that returns from another agent.
    may_search = not (mailbox.definition.has_archived or record.moved_to)
    if may_search and (record.has_spare_input or has_lost_events):
        # A spare input has no event, so it can be later than the last one.
        until_ms = 0 if record.has_spare_input else record.updated_ms + _MARGIN_MS
        order = DropCopies(task.id, since_ms=record.created_ms - _MARGIN_MS, until_ms=until_ms)
        begin_sweep(mailbox, order, now_ms)
    return places | {(event.tier, event.msg_id) for _, event in events if event.msg_id}


def _remove(writer: MessageWriter, mailbox: Mailbox, tier: int, msg_id: int) -> None:
    # NotFound: the message has expired, or its removal is staged.
    with suppress(NotFound, NotLoaded):
        message = writer.fetcher.reader.read(mailbox, tier, msg_id, 0)
        if message is not None and not is_for_archive(message.header):
            remember_task(writer.mailboxes, mailbox, msg_id, message.header, message.create_ms)
            writer.deleter.delete(mailbox, msg_id, ignore_result)

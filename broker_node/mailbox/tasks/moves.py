"""Gives a task to another agent.

A task can name alternatives: mailboxes of other agents. The next one gets the task if the first one rejects it, or does
not start it in time. The record then stays as a reference to the new place.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox, TaskOpening
from broker_node.mailbox.tasks.notes import MovedSignal, Signal
from broker_node.mailbox.tasks.signals import latest_signals
from broker_node.mailbox.tasks.task_rights import MOVES, may_pass_on
from broker_node.mailbox.tasks.task_store import Task, TaskEvent, TaskStore
from broker_node.mailbox.writing.admission import NEXT_AGENT, Offer, admit
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.object_rows import ObjectRow
from mq9.errors import Mq9Error, error
from mq9.policy.checks import Action, violation
from mq9.protocol.options import SendOptions
from mq9.protocol.task_states import TaskState

_RETRY_MS: Final = 5000


class Moves:
    """The tasks that leave one partition."""

    def __init__(self, writer: MessageWriter, store: TaskStore, transfers: Transfers) -> None:
        self._writer = writer
        self._store = store
        self._transfers = transfers
        self._clock = writer.mailboxes.clock
        self._objects = writer.mailboxes.large_objects
        self._stops = writer.mailboxes.stops

    def begin(self, mailbox: Mailbox, task: Task) -> None:
        """The time of the agent here is over."""
        task.head.start_by_ms = self._clock.wall_ms() + _RETRY_MS  # in case this process ends before the move
        self._store.change(mailbox, task, None)
        self._move(mailbox, task)

    def _move(self, mailbox: Mailbox, task: Task) -> None:
        """Give the task to the next agent, if its mailbox can take messages."""
        address = task.head.opening.alternatives[0]
        done = partial(self._on_next_checked, mailbox, task.id, task.head.generation)
        if may_pass_on(self._stops, MOVES, mailbox, task.head.opening, address):
            self._transfers.check(mailbox, (address,), done)
        else:
            done(error("FORBIDDEN", reason="the caller lacks a grant"))

    def _on_next_checked(self, mailbox: Mailbox, task_id: bytes, generation: int, failure: Mq9Error | None) -> None:
        task = None if self._transfers.is_closed or mailbox.is_removed else self._store.find(mailbox, task_id)
        if task is None or task.head.generation != generation or (failure is not None and failure.code == "UNAVAILABLE"):
            return  # it has changed, or `on_due` tries again
        head = task.head
        address, *others = head.opening.alternatives
        opening = msgspec.structs.replace(
            head.opening, alternatives=tuple(others), generation=head.generation + 1, is_by_grant=True
        )
        offers = self._messages_for(address, mailbox, task, opening) if failure is None else []
        try:  # The conditions that count messages have counted these when the task was opened.
            transfers = [admit(self._writer.mailboxes, each).transfer() for each in offers]
            signals = self._signals_for(address, mailbox, task) if offers else []
        except Mq9Error as refusal:
            failure, transfers, signals = refusal, [], []
        if failure is None:
            with mailbox.backend.commit.atomic():
                for transfer in transfers:
                    self._transfers.stage(mailbox, self._transfers.hold(mailbox, transfer))
                for signal in signals:
                    self._transfers.send_note(mailbox.backend, mailbox.address, address, MovedSignal(task.id, signal))
                head.moved_to = address
                self._store.change(mailbox, task, TaskEvent(TaskState.REJECTED, reason="another agent has the task"))
            return
        head.opening = msgspec.structs.replace(head.opening, alternatives=tuple(others))
        if others:
            self._store.change(mailbox, task, None)
            self._move(mailbox, task)
        else:  # the task stays here, unless its agent has rejected it
            head.start_by_ms = 0
            event = TaskEvent(TaskState.REJECTED, reason="no other agent can take the task") if head.is_rejected else None
            self._store.change(mailbox, task, event)

    def _signals_for(self, address: bytes, mailbox: Mailbox, task: Task) -> list[Signal]:
        """The signals of the task for the next agent. Raises an Mq9Error if it may not get them."""
        signals, outbox = latest_signals(mailbox, task), self._transfers.outbox
        if signals and outbox is not None and outbox.is_remote(address):
            raise error("INVALID_ADDRESS", reason="signals cannot follow their task to another cluster")
        check = self._writer.mailboxes.access.other_line(mailbox.address, address)
        for signal in signals:
            findings = check.find_in_value(signal.content, "the signal") if check is not None else []
            if rejected := [each for each in findings if each.action is not Action.TAG]:
                raise violation(rejected)
        return signals

    def _messages_for(self, address: bytes, mailbox: Mailbox, task: Task, opening: TaskOpening) -> list[Offer]:
        """The messages of the task for the next agent."""
        now_ms = self._clock.wall_ms()
        ttl_ms = max(task.head.deadline_ms - now_ms, 1) if task.head.deadline_ms else 0
        return [
            Offer(
                NEXT_AGENT, mailbox, address, each.header, each.reply, each.payload, author=opening.author,
                options=SendOptions(tier, ttl_ms=ttl_ms, tags=each.tags), account="", opening=opening,
                link=self._objects.of_message(mailbox, msg_id),
                files=self._store.files(mailbox, task, ObjectRow.FILE) if msg_id == task.current else (),
            )
            for tier, msg_id in task.head.messages
            if (each := self._writer.fetcher.reader.read(mailbox, tier, msg_id, now_ms)) is not None
        ]  # fmt: skip

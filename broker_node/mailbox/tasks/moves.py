"""Gives a task to another agent.

A task can name alternatives: mailboxes of other agents. The next one gets the task if the first one rejects it, or does
not start it in time. The record then stays as a reference to the new place. If a broker has chosen the alternatives, their
load and their present cards decide.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.base.coroutines import gather, spawn
from broker_node.mailbox.model import Choice, Mailbox, TaskOpening
from broker_node.mailbox.routing import next_agent
from broker_node.mailbox.routing.fitness import FindFit, still_fit
from broker_node.mailbox.routing.load import Load, ask_load
from broker_node.mailbox.routing.pins import Follow, Pins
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
from mq9.protocol.headers import has
from mq9.protocol.options import SendOptions
from mq9.protocol.routing import CAPABILITY
from mq9.protocol.task_states import TaskState

_RETRY_MS: Final = 5000
_RECHECK_MS_MAX: Final = 600_000


class Moves:
    """The tasks that leave one partition."""

    def __init__(
        self,
        writer: MessageWriter,
        store: TaskStore,
        transfers: Transfers,
        pins: Pins,
        fit: FindFit,
    ) -> None:
        self._fit = fit
        self._pins = pins
        self._writer = writer
        self._store = store
        self._transfers = transfers
        self._clock = writer.mailboxes.clock
        self._objects = writer.mailboxes.large_objects
        self._stops = writer.mailboxes.stops

    def begin(self, mailbox: Mailbox, task: Task) -> None:
        """The time of the agent here is over."""
        choice = task.head.opening.choice
        # release 0.6 has listed agents that may not fit
        if choice is None and self._is_for_capability(mailbox, task):
            self._stay(mailbox, task)
            return
        # in case this process ends before the move
        task.head.start_by_ms = self._clock.wall_ms() + _RETRY_MS
        self._store.change(mailbox, task, None)
        if choice is None or choice.is_ordered:
            self._move(mailbox, task)
        else:
            spawn(self._move_by_load(mailbox, task, choice), ignore_result)

    def _is_for_capability(self, mailbox: Mailbox, task: Task) -> bool:
        found = [
            self._writer.fetcher.reader.read(mailbox, *first, 0) for first in task.head.messages[:1]
        ]
        return any(message is not None and has(message.header, CAPABILITY) for message in found)

    async def _move_by_load(self, mailbox: Mailbox, due: Task, choice: Choice) -> None:
        opening, generation = due.head.opening, due.head.generation
        ranked = await self._next_agents(
            mailbox, opening.alternatives, choice, is_rejected=due.head.is_rejected
        )
        task = self._if_unchanged(mailbox, due.id, generation, opening)
        if task is None:
            return
        head, now_ms = task.head, self._clock.wall_ms()
        if ranked:
            head.opening = msgspec.structs.replace(opening, alternatives=tuple(ranked))
            self._store.change(mailbox, task, None)
            self._move(mailbox, task)
        elif head.is_rejected:
            self._stay(mailbox, task)
        else:  # with a backoff, because each task of a long backlog does this
            head.start_by_ms = now_ms + max(
                opening.start_within_ms, min((now_ms - head.created_ms) // 2, _RECHECK_MS_MAX)
            )
            self._store.change(mailbox, task, None)

    async def _next_agents(
        self,
        mailbox: Mailbox,
        alternatives: tuple[bytes, ...],
        choice: Choice,
        *,
        is_rejected: bool,
    ) -> list[bytes]:
        """The best first; none if the task should stay. After an error of the registry, `on_due` tries again."""
        here, *others = await gather(
            [partial(ask_load, self._writer, each) for each in (mailbox.address, *alternatives)]
        )
        loads: dict[bytes, Load] = dict(zip(alternatives, others, strict=True))

        def if_better(addresses: list[bytes]) -> list[bytes]:
            should_leave = addresses and (
                is_rejected or next_agent.should_leave(choice, here, loads[addresses[0]])
            )
            return addresses if should_leave else []

        ranked = if_better(sorted(loads, key=lambda each: next_agent.rank(loads[each])))
        if not ranked or choice.requirement is None:
            return ranked
        fitting = await still_fit(self._fit, choice.routing, choice.requirement)
        return if_better([each for each in ranked if each in fitting])

    def _if_unchanged(
        self, mailbox: Mailbox, task_id: bytes, generation: int, opening: TaskOpening
    ) -> Task | None:
        """The task after a request to another broker."""
        is_here = (
            not self._transfers.is_closed
            and self._writer.mailboxes.by_id.get(mailbox.id) is mailbox
        )
        task = self._store.find(mailbox, task_id) if is_here and not mailbox.is_removed else None
        return (
            task
            if task is not None
            and (task.head.generation, task.head.opening) == (generation, opening)
            else None
        )

    def _move(self, mailbox: Mailbox, task: Task) -> None:
        """Give the task to the next agent, if its mailbox can take messages."""
        address = task.head.opening.alternatives[0]
        done = partial(
            self._on_next_checked, mailbox, task.id, task.head.generation, task.head.opening
        )
        if may_pass_on(self._stops, MOVES, mailbox, task.head.opening, address):
            self._transfers.check(mailbox, (address,), done)
        else:
            done(error("FORBIDDEN", reason="the caller lacks a grant"))

    def _on_next_checked(
        self,
        mailbox: Mailbox,
        task_id: bytes,
        generation: int,
        old: TaskOpening,
        failure: Mq9Error | None,
    ) -> None:
        task = self._if_unchanged(mailbox, task_id, generation, old)
        if task is None or (failure is not None and failure.code == "UNAVAILABLE"):
            return  # it has changed, or `on_due` tries again
        head = task.head
        address, *others = head.opening.alternatives
        choice = old.choice and next_agent.moved(
            old.choice, address.decode("utf-8", "replace"), is_rejected=head.is_rejected
        )
        opening = msgspec.structs.replace(
            head.opening,
            alternatives=tuple(others),
            generation=head.generation + 1,
            is_by_grant=True,
            choice=choice,
            moved_from=mailbox.address,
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
                    self._transfers.send_note(
                        mailbox.backend, mailbox.address, address, MovedSignal(task.id, signal)
                    )
                head.moved_to = address
                self._store.change(
                    mailbox,
                    task,
                    TaskEvent(TaskState.REJECTED, reason="another agent has the task"),
                )
            if choice is not None and choice.conversation:
                self._pins.notify(
                    Follow(choice.conversation, mailbox.name, choice.routing.mail_address)
                )
            return
        head.opening = msgspec.structs.replace(head.opening, alternatives=tuple(others))
        if others:
            self._store.change(mailbox, task, None)
            self._move(mailbox, task)
        else:
            self._stay(mailbox, task)

    def _stay(self, mailbox: Mailbox, task: Task) -> None:
        """No other agent gets the task. It ends if its agent has rejected it."""
        head = task.head
        head.opening, head.start_by_ms = msgspec.structs.replace(head.opening, alternatives=()), 0
        event = (
            TaskEvent(TaskState.REJECTED, reason="no other agent can take the task")
            if head.is_rejected
            else None
        )
        self._store.change(mailbox, task, event)

    def _signals_for(self, address: bytes, mailbox: Mailbox, task: Task) -> list[Signal]:
        """The signals of the task for the next agent. Raises an Mq9Error if it may not get them."""
        signals, outbox = latest_signals(mailbox, task), self._transfers.outbox
        if signals and outbox is not None and outbox.is_remote(address):
            raise error(
                "INVALID_ADDRESS", reason="signals cannot follow their task to another cluster"
            )
        check = self._writer.mailboxes.access.other_line(mailbox.address, address)
        for signal in signals:
            findings = (
                check.find_in_value(signal.content, "the signal") if check is not None else []
            )
            if rejected := [each for each in findings if each.action is not Action.TAG]:
                raise violation(rejected)
        return signals

    def _messages_for(
        self, address: bytes, mailbox: Mailbox, task: Task, opening: TaskOpening
    ) -> list[Offer]:
        """The messages of the task for the next agent."""
        now_ms = self._clock.wall_ms()
        ttl_ms = max(task.head.deadline_ms - now_ms, 1) if task.head.deadline_ms else 0
        return [
            Offer(
                NEXT_AGENT,
                mailbox,
                address,
                each.header,
                each.reply,
                each.payload,
                author=opening.author,
                options=SendOptions(tier, ttl_ms=ttl_ms, tags=each.tags),
                account="",
                opening=opening,
                link=self._objects.of_message(mailbox, msg_id),
                files=self._store.files(mailbox, task, ObjectRow.FILE)
                if msg_id == task.current
                else (),
            )
            for tier, msg_id in task.head.messages
            if (each := self._writer.fetcher.reader.read(mailbox, tier, msg_id, now_ms)) is not None
        ]

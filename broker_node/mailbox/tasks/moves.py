"""Gives a task to another agent.

A task can name alternatives: mailboxes of other agents. The next one gets the task if the first one
rejects it, or does not start it in time. For a routed task, rerouting.py finds the mailboxes.
The record stays as a reference to the new place: see references.py.
"""

from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker_node.access.guards import GuardTicket
from broker_node.access.searches import Lane
from broker_node.mailbox.model import Mailbox, RoutingChoice, TaskOpening
from broker_node.mailbox.routing import next_agent
from broker_node.mailbox.routing.pins import Follow, Pins
from broker_node.mailbox.state.task_record import Task, TaskEvent
from broker_node.mailbox.tasks.notes import MovedSignal, Signal
from broker_node.mailbox.tasks.references import References
from broker_node.mailbox.tasks.signals import latest_signals
from broker_node.mailbox.tasks.task_rights import MOVES, may_pass_on
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.writing.admission import NEXT_AGENT, Offer, admit, with_policy_tags
from broker_node.mailbox.writing.screening import BROKER_USER
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.policy.checks import Action, is_sealed_value, violation
from broker_node.storage.object_rows import ObjectRow
from mq9.errors import Mq9Error, NotLoaded, UnavailableError, error
from mq9.protocol.headers import has
from mq9.protocol.options import SendOptions
from mq9.protocol.routing import CAPABILITY, Reason
from mq9.protocol.task_states import TaskState

# After this time, a move is repeated that has not ended, for example because of a failover.
RETRY_MS: Final = 5000


class Destination(NamedTuple):
    """A mailbox for a task, and the fields that its opening has there."""

    address: bytes
    choice: RoutingChoice | None
    alternatives: tuple[bytes, ...]


class TaskSighting(NamedTuple):
    """A task as it was before a request to another broker, during which a worker can take it."""

    mailbox: Mailbox
    task: bytes
    generation: int
    opening: TaskOpening

    @staticmethod
    def of(mailbox: Mailbox, task: Task) -> TaskSighting:
        return TaskSighting(mailbox, task.id, task.record.generation, task.record.opening)


class Moves:
    """Hands the tasks of one partition over to other mailboxes."""

    def __init__(
        self,
        writer: MessageWriter,
        store: TaskStore,
        transfers: Transfers,
        pins: Pins,
        references: References,
    ) -> None:
        self._pins = pins
        self._references = references
        self._writer = writer
        self._store = store
        self._transfers = transfers
        self._clock = writer.mailboxes.clock
        self._objects = writer.mailboxes.large_objects
        self._stops = writer.mailboxes.stops

    def to_named_alternative(self, mailbox: Mailbox, task: Task) -> None:
        """Give a task that its agent has rejected, or not started, to the next one of its list."""
        record, choice = task.record, task.record.opening.choice
        # For a capability, release 0.6 has listed agents that may not fit.
        if choice is None and self._is_for_capability(mailbox, task):
            self._stay(mailbox, task)
            return
        record.plan_start_check(self._clock.wall_ms() + RETRY_MS)
        self._store.change(mailbox, task, None)
        reason = Reason.REJECTED if record.is_rejected else Reason.NOT_STARTED
        destinations = [
            Destination(
                address,
                choice and next_agent.moved(choice, address.decode("utf-8", "replace"), reason),
                record.opening.alternatives[position + 1 :],
            )
            for position, address in enumerate(record.opening.alternatives)
        ]
        self.move(mailbox, task, destinations)

    def _is_for_capability(self, mailbox: Mailbox, task: Task) -> bool:
        if not task.record.messages:
            return False
        tier, msg_id = task.record.messages[0]
        message = self._writer.fetcher.reader.read(mailbox, tier, msg_id, 0)
        return message is not None and has(message.header, CAPABILITY)

    def is_here(self, mailbox: Mailbox) -> bool:
        """Whether this partition still has the mailbox, which can change during any wait."""
        return (
            not (self._transfers.is_closed or mailbox.is_removed)
            and self._writer.mailboxes.by_id.get(mailbox.id) is mailbox
        )

    def if_unchanged(self, seen: TaskSighting) -> Task | None:
        """Return the task if it is still here, and has had no event since it was seen."""
        mailbox = seen.mailbox
        task = self._store.find(mailbox, seen.task) if self.is_here(mailbox) else None
        return task if task is not None and TaskSighting.of(mailbox, task) == seen else None

    def move(self, mailbox: Mailbox, task: Task, destinations: list[Destination]) -> None:
        """Give the task to the first of these mailboxes that can take its messages."""
        if not destinations:
            self._stay(mailbox, task)
            return
        address = destinations[0].address
        done = partial(
            self._on_checked, TaskSighting.of(mailbox, task), destinations, GuardTicket()
        )
        if may_pass_on(self._stops, MOVES, mailbox, task.record.opening, address):
            self._transfers.check(mailbox, (address,), done)
        else:
            done(error("FORBIDDEN", reason="the caller lacks a grant"))

    def _on_checked(
        self,
        seen: TaskSighting,
        destinations: list[Destination],
        ticket: GuardTicket,
        failure: Mq9Error | None,
    ) -> None:
        task = self.if_unchanged(seen)
        if task is None or (failure is not None and failure.code == "UNAVAILABLE"):
            return  # The task has changed, or its next check tries again.
        try:
            has_moved = failure is None and self._hand_over(
                seen.mailbox, task, destinations[0], ticket
            )
        except NotLoaded as verdict:
            self._writer.mailboxes.access.guards.waits.add(
                seen.mailbox.address, task.id, ticket.wait
            )
            verdict.load(partial(self._on_checked, seen, destinations, ticket), "")
        except UnavailableError:
            return  # The guard has given no verdict, and the task's next check asks again.
        else:
            if not has_moved:
                self.move(seen.mailbox, task, destinations[1:])

    def _hand_over(
        self, mailbox: Mailbox, task: Task, destination: Destination, ticket: GuardTicket
    ) -> bool:
        """Stage the move. Returns False if the mailbox may not get the messages or the signals."""
        record, (address, choice, alternatives) = task.record, destination
        opening = replace(
            record.opening,
            alternatives=alternatives,
            generation=record.generation + 1,
            is_by_grant=True,
            choice=choice,
            moved_from=mailbox.address,
            group_address=mailbox.address if record.task_group else record.opening.group_address,
        )
        try:  # The conditions that count messages have counted these when the task was opened.
            offers = self._messages_for(address, mailbox, task, opening)
            offers = [replace(each, guard_ticket=ticket) for each in offers]
            messages = [admit(self._writer.mailboxes, each) for each in offers]
            signals, tags = self._signals_for(address, mailbox, task, ticket)
            # The task at the next agent gets its tags from the message that opens it.
            transfers = [with_policy_tags(each, tags).transfer() for each in messages]
        except UnavailableError:
            raise
        except Mq9Error:
            return False
        if not transfers:  # A client has deleted the message of the task.
            return False
        with mailbox.backend.commit.atomic():
            for transfer in transfers:
                self._transfers.stage(mailbox, self._transfers.hold(mailbox, transfer))
            for signal in signals:
                self._transfers.send_note(
                    mailbox.backend, mailbox.address, address, MovedSignal(task.id, signal)
                )
            self._references.leave(mailbox, task, address)
        # A successor may have only one of the agent's jobs, and the pin has it for that one.
        if choice is not None and choice.conversation and choice.routing.reason != Reason.GONE:
            self._pins.notify(
                Follow(choice.conversation, mailbox.name, choice.routing.mail_address)
            )
        return True

    def _stay(self, mailbox: Mailbox, task: Task) -> None:
        """Keep a task that no other agent can take now. It ends if its agent has rejected it."""
        task.record.drop_alternatives()
        event = None
        if task.record.is_rejected:
            event = TaskEvent(TaskState.REJECTED, reason="no other agent can take the task")
        self._store.change(mailbox, task, event)

    def _signals_for(
        self, address: bytes, mailbox: Mailbox, task: Task, ticket: GuardTicket
    ) -> tuple[list[Signal], list[bytes]]:
        """Return the task's signals for the next agent, and the tags of its guard for them.

        Raises an error if the agent may not get them.
        """
        signals, outbox = latest_signals(mailbox, task), self._transfers.outbox
        if signals and outbox is not None and outbox.is_remote(address):
            raise error(
                "INVALID_ADDRESS", reason="signals cannot follow their task to another cluster"
            )
        check = self._writer.mailboxes.access.other_line(mailbox.address, address)
        if check is None:
            return signals, []
        tags: list[bytes] = []
        found = self._writer.mailboxes.access.searches.run_check(
            ticket.searches,
            Lane(BROKER_USER, address),
            lambda read: [
                check.find_in_value(each.content, "the signal", read) for each in signals
            ],
        )
        for signal, findings in zip(signals, found, strict=True):
            if rejected := [each for each in findings if each.action is not Action.TAG]:
                raise violation(rejected)
            if check.guard is not None and not is_sealed_value(signal.value):
                offer = Offer(
                    NEXT_AGENT, mailbox, address, b"", b"", signal.content, guard_ticket=ticket
                )
                admitted = admit(self._writer.mailboxes, offer)
                tags.extend(filter(None, admitted.options.tags.split(b",")))
        return signals, tags

    def _messages_for(
        self, address: bytes, mailbox: Mailbox, task: Task, opening: TaskOpening
    ) -> list[Offer]:
        """Return the task's messages for the next agent. The current one carries the files."""
        now_ms = self._clock.wall_ms()
        ttl_ms = max(task.record.deadline_ms - now_ms, 1) if task.record.deadline_ms else 0
        offers = []
        for tier, msg_id in task.record.messages:
            message = self._writer.fetcher.reader.read(mailbox, tier, msg_id, now_ms)
            if message is None:
                continue
            is_current = msg_id == task.current
            offer = Offer(
                NEXT_AGENT,
                mailbox,
                address,
                message.header,
                message.reply,
                message.payload,
                author=opening.author,
                options=SendOptions(tier, ttl_ms=ttl_ms, tags=message.tags),
                account="",
                opening=opening,
                link=self._objects.of_message(mailbox, msg_id),
                files=self._store.files(mailbox, task, ObjectRow.FILE) if is_current else (),
            )
            offers.append(offer)
        return offers

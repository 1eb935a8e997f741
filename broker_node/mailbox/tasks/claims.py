"""Claims: model calls that workers announce before they make them.

They keep parallel subtasks from overspending one budget. A worker claims the total of its task, at
this task and at each ancestor. Claims are only in memory: after a change of leader, the stored
usage counts until the next claim.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

import msgspec

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.writing.transfers import ReplyDone, Transfers
from mq9.common.config.limits import CLAIMS_MAX
from mq9.errors import Mq9Error
from mq9.protocol.usage import Usage

CLAIM: Final = b"$mq9.IN.CLAIM"  # The subject of a request to the leader of an ancestor.

OnUsage = Callable[[Mq9Error | None, list[Usage]], None]


class Claim(msgspec.Struct, array_like=True, frozen=True):
    """A CLAIM request. Brokers send it as a msgpack array: append fields with defaults."""

    address: bytes
    task: bytes
    claimant: bytes  # This task, or one of its descendants.
    model_calls: int


class Claims:
    """Keeps the claims at the tasks of one partition."""

    def __init__(self, mailboxes: Mailboxes, store: TaskStore, transfers: Transfers) -> None:
        self._mailboxes = mailboxes
        self._store = store
        self._transfers = transfers
        # The calls of each claimant, by address and task. The least recently used task is first.
        self._by_task: OrderedDict[tuple[bytes, bytes], dict[bytes, int]] = OrderedDict()
        self._count = 0

    def claim(self, mailbox: Mailbox, task: Task, model_calls: int, done: OnUsage) -> None:
        """Claim model calls at a task and at its ancestors, one after the other.

        `done` gets the usage of each tree that contains the task, with all claims. The root is
        first.
        """
        places = [*task.record.opening.ancestors, (mailbox.address, task.id)]
        claims = [Claim(address, task_id, task.id, model_calls) for address, task_id in places]
        self._ask_next(mailbox, claims, [], done)

    def _ask_next(
        self, mailbox: Mailbox, claims: list[Claim], usages: list[Usage], done: OnUsage
    ) -> None:
        def on_reply(failure: Mq9Error | None, body: bytes) -> None:
            if failure is None:
                usages.append(msgspec.msgpack.decode(body, type=Usage))
            if failure is not None or not claims:
                done(failure, usages)
            else:
                self._ask_next(mailbox, claims, usages, done)

        claim = claims.pop(0)
        body = msgspec.msgpack.encode(claim)
        slot = self._transfers.other_slot(mailbox, claim.address)
        if slot is None:
            self.on_request(body, on_reply)
        else:
            self._mailboxes.owner.request_slot(slot, CLAIM, body, on_reply)

    def on_request(self, body: bytes, done: ReplyDone) -> None:
        """Reply to a claim at a task of this partition with the usage of its tree."""
        try:
            usage = self._usage_with(msgspec.msgpack.decode(body, type=Claim))
        except Mq9Error as failure:
            done(failure, b"")
        else:
            done(None, msgspec.msgpack.encode(usage))

    def _usage_with(self, claim: Claim) -> Usage:
        """Add a claim, and return the usage of the tree.

        Claims and stored calls overlap, so the larger number counts: once for the task itself, and
        once for its descendants.
        """
        mailbox = self._mailboxes.lookup(claim.address)
        task = self._store.find(mailbox, claim.task) if mailbox is not None else None
        if task is None:
            return Usage()
        claims, stored = self._add(claim), task.record.usage or Usage()
        own_claim, own_calls = claims.get(task.id, 0), stored_calls(task)
        below = max(sum(claims.values()) - own_claim, stored.model_calls - own_calls)
        return Usage(max(own_claim, own_calls) + below, stored.input_tokens, stored.output_tokens)

    def _add(self, claim: Claim) -> dict[bytes, int]:
        """Store a claim, forget old ones beyond the limit, and return those at its task."""
        claims = self._by_task.setdefault((claim.address, claim.task), {})
        self._by_task.move_to_end((claim.address, claim.task))
        self._count += claim.claimant not in claims
        claims[claim.claimant] = claim.model_calls
        while self._count > CLAIMS_MAX:
            self._count -= len(self._by_task.popitem(last=False)[1])
        return claims


def stored_calls(task: Task) -> int:
    """Return the number of model calls in the steps of the task itself."""
    log = task.record.log
    return log.usage.model_calls if log is not None and log.usage else 0

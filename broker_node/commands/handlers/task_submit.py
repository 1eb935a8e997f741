"""TASK.SUBMIT.{address}.{task}: a worker starts a subtask, or finds that of an earlier attempt.

The parent knows each child by a node id, which is derived from the parent, the child's address
and the key. A replay computes the same id, so it finds the child and starts no second one. For a
child that is routed by capability, the description takes the place of the address.

One commit in the parent's mailbox checks the fencing token, stores the node, and stages the
child's message as a transfer (docs/design/tasks.md#subtasks).
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.commands.content import screen_reason
from broker_node.commands.inherited_priority import with_inherited_priority
from broker_node.commands.quarantine import admit_then
from broker_node.commands.request import Request, id_in
from broker_node.commands.routing.items import ItemRouter, addressed, need_of
from broker_node.commands.routing.need import is_for_capability
from broker_node.commands.sends import admit_with_objects, offer_of, with_copy
from broker_node.mailbox.model import Mailbox, Transfer
from broker_node.mailbox.state.task_options import TaskOptions
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.overdraft import check_task_capacity
from broker_node.mailbox.tasks.tree import latest_node, node_id, node_name
from broker_node.mailbox.writing.admission import NewMessage, Offer, Origin
from mq9.common.config.limits import KEY_BYTES_MAX
from mq9.errors import Mq9Error, error
from mq9.protocol.address import split_token
from mq9.protocol.headers import with_task
from mq9.protocol.replies import OK, success
from mq9.protocol.requests import SendItem, decode, parse_fence

_NODE_BYTES: Final = 256  # The approximate size of the row that a parent has for a child.
_ORIGIN: Final = Origin(
    name="a subtask",
    permits=("new task", "session", "delay", "file", "files", "archive"),
    grant=None,
    policy="request",
    is_request=True,
)


class TaskSubmitRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.SUBMIT. The child's message is in `sends`, so that the gate checks it."""

    fence: str
    key: str
    sends: tuple[SendItem]
    probe: bool | None = None  # Only look for the child, and do not start it.


_decoder: Final = msgspec.json.Decoder(TaskSubmitRequest)


def handle(request: Request) -> None:
    """Reply: `{error, task, mail_address, node, duplicate?}`, once the child is stored."""
    body = decode(_decoder, request.payload)
    mailbox, [item] = request.mailbox(), body.sends
    address = split_token(item.to.encode())[0]
    if not (parse_fence(body.fence) and 0 < len(body.key.encode()) <= KEY_BYTES_MAX):
        raise error(
            "INVALID_REQUEST",
            reason="a subtask needs the fence of its parent, "
            f"and a key of 1 to {KEY_BYTES_MAX} bytes",
        )

    is_routed = is_for_capability(item)
    parent_id = id_in(request.argument)
    target = need_of(request, item).digest if is_routed else address
    node = node_id(parent_id, target, body.key)
    submission = _Submission(request, mailbox, body, node=node, router=ItemRouter(request))
    parent = submission.parent()
    if submission.reply_if_known(parent):
        return
    if body.probe:
        request.respond(OK)
        return

    # The child is always a new task, and its node id takes the place of an idempotency id.
    headers = {
        name: value
        for name, value in (item.headers or {}).items()
        if name.lower() not in ("mq9-task", "mq9-msg-id")
    }
    item = replace(item, headers={**headers, "mq9-task": "new"})
    if not is_routed:
        submission.start([item])
    elif (earlier := latest_node(mailbox, parent.id, node)) is not None:
        # The child runs again, so it must return to the mailbox that has its steps.
        submission.start([addressed(request, item, earlier.address.decode())])
    else:
        submission.router.route([item], submission.start)


@dataclass(slots=True)
class _Submission:
    """One TASK.SUBMIT on its way through routing, admission and the commit."""

    request: Request
    mailbox: Mailbox  # The mailbox of the parent.
    body: TaskSubmitRequest
    node: int  # The node id of the child.
    router: ItemRouter
    address: bytes = b""  # The address of the child, once it is known.

    def parent(self) -> Task:
        """Return the parent task. Raises an Mq9Error unless the worker still has its lease."""
        tasks, task = self.request.partition.tasks, id_in(self.request.argument)
        tasks.check_fence(self.mailbox, task, parse_fence(self.body.fence))
        return tasks.get(self.mailbox, task)

    def reply_if_known(self, parent: Task) -> bool:
        """Reply if the parent has this child already, and return whether it has."""
        node = self.request.partition.tasks.subtasks.find(self.mailbox, parent, self.node)
        if node is not None:
            self.address = node.address
            self._reply(node.task, node.id, duplicate=True)
        return node is not None

    def start(self, items: list[SendItem]) -> None:
        """Admit the message of the child, which is the only item, and has an address by now."""
        request, mailbox, parent = self.request, self.mailbox, self.parent()
        parent_options = request.partition.tasks.inputs.options_of(mailbox, parent)
        item = with_inherited_priority(request, items[0], parent_options)
        offer = offer_of(_ORIGIN, request, mailbox, item)
        self.address = offer.address
        if offer.address == mailbox.address and self._is_blocked_by_parent(offer, parent_options):
            raise error(
                "INVALID_REQUEST",
                reason="the subtask could never start: "
                "its parent has the only place of this fair key",
            )
        if request.partition.transfers.is_remote(offer.address):
            admit_then(request, [offer], self._on_admitted)  # The other cluster has the files.
            return
        parent_input_id = parent.record.kept_id or parent.current
        admit_with_objects(request, [offer], parent_input_id, self._on_admitted)

    def _is_blocked_by_parent(self, offer: Offer, parent_options: TaskOptions) -> bool:
        """Return whether the mailbox delivers one task for each key, and both have the same key."""
        mailbox = self.mailbox
        limit = mailbox.definition.key_limit
        is_serial = limit == 1 or (limit and mailbox.definition.hold_key)
        if not is_serial:
            return False
        return offer.options.fair_key == parent_options.get(b"fair-key")

    def _on_admitted(self, messages: list[NewMessage]) -> None:
        """Check that the mailboxes of the child and of its session can take their messages."""
        sends = with_copy(self.request, self.mailbox, messages[0])
        addresses = [transfer.address for transfer in sends]
        done = partial(self._on_checked, sends)
        self.request.partition.transfers.check(
            self.mailbox, addresses, done, account=sends[0].account, is_accepted=True
        )

    def _on_checked(self, sends: list[Transfer], failure: Mq9Error | None) -> None:
        """Stage the child, after a second look at the parent.

        While the request waited, the parent may have ended, or another request may have started
        the child.
        """
        try:
            if failure is not None:
                raise failure
            self.mailbox = self.request.mailbox()
            parent = self.parent()
            if not self.reply_if_known(parent):
                with self.mailbox.backend.commit.atomic():
                    self._stage(parent, *sends)
        except Mq9Error as refusal:
            self.request.fail(refusal)

    def _stage(self, parent: Task, child: Transfer, *copies: Transfer) -> None:
        """Stage the node at the parent, the child's message, and its copy for a session."""
        partition, mailbox, key = self.request.partition, self.mailbox, self.body.key
        assert child.opening is not None
        check_task_capacity(partition.writer, mailbox, parent, _NODE_BYTES)
        # A key that the content policy rejects is not stored, as readers of the tree would see it.
        shown_key = key if screen_reason(self.request, mailbox, key) == key else ""
        opening = partition.tasks.subtasks.add(
            mailbox, parent, self.address, self.node, replace(child.opening, key=shown_key)
        )
        if opening.task != child.opening.task:
            # An earlier child runs again under its own id, which replaces the new id everywhere.
            copies = tuple(
                replace(each, header=each.header.replace(child.opening.task, opening.task))
                for each in copies
            )
            child = replace(child, header=with_task(child.header, opening.task), delay_ms=0)
        held = [
            partition.transfers.hold(mailbox, transfer)
            for transfer in (replace(child, opening=opening), *copies)
        ]
        for transfer in held:
            partition.transfers.stage(mailbox, transfer)
        self._reply(opening.task, opening.node)

    def _reply(self, task: bytes, node: int, **more: bool) -> None:
        """Reply once the child has arrived in its mailbox."""
        # Each run of the parent gets the same address for its child, even if the child has moved.
        child = latest_node(self.mailbox, id_in(self.request.argument), node)
        first_address = child.first_address if child is not None else b""
        address = first_address or self.address
        reply = success(
            task=task.decode(), mail_address=address.decode(), node=node_name(node), **more
        )
        transfers, done = self.request.partition.transfers, partial(self._on_arrived, reply)
        slot = transfers.other_slot(self.mailbox, self.address)
        if slot is None:
            self.mailbox.backend.commit.then(done)
        else:
            transfers.after_arrival(self.mailbox, slot, done)

    def _on_arrived(self, reply: bytes, failure: Mq9Error | None) -> None:
        self.router.close()
        self.request.finish(failure, reply)

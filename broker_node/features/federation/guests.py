"""*Guests*: the subtasks whose parents are in another cluster. proxies.py is the other side.

A guest is an ordinary subtask. Its last ancestor has the address `MAILBOX@PEER` and the id
`TASK.ROUND`, which name its proxy. The earlier ancestors are blank, and only count for the depth.

Both requests of this module can be repeated. start_marks.py recognizes the start of a guest that
has been deleted since.
"""

from functools import partial

from msgspec.structs import replace

from broker_node.core import (
    Cancel,
    Dismiss,
    DropCopies,
    Erase,
    Lost,
    Mailbox,
    Need,
    NewMessage,
    Offer,
    Probe,
    Request,
    Task,
    TaskOpening,
    admit_with_objects,
    begin_sweep,
    prepare,
    screen_reason,
)
from broker_node.features.federation.origins import GUEST
from broker_node.features.federation.own_tasks import calling_peer
from broker_node.features.federation.rows import digest
from broker_node.features.federation.start_marks import StartMark
from broker_node.features.federation.task_wire import (
    START_HEADER,
    PeerNote,
    Start,
    peer_notes,
    start_in,
)
from broker_node.features.federation.wire import read
from mq9.common.config.limits import GENERATED_ADDRESS_CHARS
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import with_task, without
from mq9.protocol.options import is_task_id
from mq9.protocol.reason import short_reason
from mq9.protocol.task_states import ENDED_WITHOUT_RESULT


def _proxy_address(request: Request) -> bytes:
    """Return `MAILBOX@PEER`, under which the guests of a mailbox know their proxies."""
    return b"%b@%b" % (request.argument, calling_peer(request))


def _round_of(request: Request, task: Task) -> int | None:
    """Return the round of a guest of the calling peer, or None for any other task."""
    ancestors = task.record.opening.ancestors
    if not ancestors:
        return None
    parent_address, parent_id = ancestors[-1]
    if parent_address != _proxy_address(request):
        return None
    _, _, round_number = parent_id.partition(b".")
    return int(round_number)


def _report_lost(request: Request, task_id: bytes, round_number: int) -> None:
    """Tell a proxy that its guest is missing. The note follows the earlier reports of the guest."""
    partition = request.partition
    lost = Lost(b"%b.%d" % (task_id, round_number), 0)
    partition.transfers.send_note(
        partition.durable, request.argument, _proxy_address(request), lost
    )


# --- Starting -------------------------------------------------------------------------------------


def on_start(request: Request) -> None:
    """Open a guest, or start it again in a later round. Reply when this is durable."""
    start = start_in(request.header)
    assert start is not None
    task_id = start.task.encode()
    # A shorter id could hide the task that has it as its msg_id.
    if not is_task_id(task_id) or len(task_id) != GENERATED_ADDRESS_CHARS:
        raise error("INVALID_REQUEST", reason="the id of the subtask is not valid")
    if _reply_if_started(request, start, _mark_of(request, start)):
        return
    mailbox = request.mailbox()
    if mailbox.backend.is_memory:
        raise error("INVALID_REQUEST", reason="a mailbox in memory takes no subtask of a peer")

    header = without(request.header, START_HEADER, "mq9-msg-id", "mq9-delay")
    offer = Offer(
        GUEST,
        mailbox,
        mailbox.address,
        header=header,
        reply=b"",
        payload=request.payload,
        author=request.author,
        request=request,
    )
    options = prepare(request.partition.mailboxes, offer)
    offer.options = replace(options, delay_ms=start.delay_ms, ttl_ms=start.ttl_ms)
    offer.header = with_task(offer.header, task_id)
    opening = TaskOpening(
        task_id,
        session=options.session,
        author=request.author,
        is_by_grant=True,
        node=start.node,
    )
    offer.opening = _for_round(request, opening, start)
    admit_with_objects(request, [offer], 0, partial(_on_admitted, request, start))


def _for_round(request: Request, opening: TaskOpening, start: Start) -> TaskOpening:
    """Return the opening of a guest, with the proxy and the parent's deadline of this round."""
    address = _proxy_address(request)
    now_ms = request.partition.clock.wall_ms()
    blanks = [(address, b"")] * (start.depth - 1)
    return replace(
        opening,
        ancestors=(*blanks, (address, f"{start.task}.{start.round}".encode())),
        parent_deadline_ms=now_ms + start.parent_ttl_ms if start.parent_ttl_ms else 0,
    )


def _mark_of(request: Request, start: Start) -> StartMark:
    assert start.position is not None
    return StartMark(request, start.position)


def _reply_if_started(request: Request, start: Start, mark: StartMark) -> bool:
    """Reply if the guest needs no new input, and return whether that is so.

    It needs one at its first start, and in a new round after it has ended without a result. In
    any other new round, the existing guest adopts that round, and reports its state again.
    """
    partition = request.partition
    store = request.partition.tasks.store
    mailbox = partition.mailboxes.lookup(request.argument)
    task = None if mailbox is None else store.find(mailbox, start.task.encode())
    if mailbox is None or task is None:
        if not mark.is_repeated:
            return False
        # This input has started a guest, which has been deleted since.
        with partition.durable.commit.atomic():
            _report_lost(request, start.task.encode(), start.round)
            partition.durable.commit.then(request.finish)
        return True

    known_round = _round_of(request, task)
    if known_round is None:
        raise error("INVALID_REQUEST", reason="another task has the id of the subtask")
    is_new_round = start.round > known_round
    if is_new_round and task.record.state in ENDED_WITHOUT_RESULT:
        return False

    def on_committed(failure: Mq9Error | None) -> None:
        if failure is None and is_new_round:
            _report_again(request, mailbox, task.id)
        request.finish(failure)

    with mailbox.backend.commit.atomic():
        if is_new_round:
            task.record.adopt_opening(_for_round(request, task.record.opening, start))
            store.stage(mailbox, task, None)
        mark.stage()
        mailbox.backend.commit.then(on_committed)
    return True


def _on_admitted(request: Request, start: Start, messages: list[NewMessage]) -> None:
    """Commit the input of a guest together with its mark, if the mailbox has capacity."""
    transfers = request.partition.transfers
    mailbox = request.mailbox()
    mark = _mark_of(request, start)

    def on_checked(failure: Mq9Error | None) -> None:
        if failure is not None:
            request.fail(failure)
            return
        with mailbox.backend.commit.atomic():
            transfers.stage(mailbox, transfers.hold(mailbox, messages[0].transfer()))
            mark.stage()
            mailbox.backend.commit.then(request.finish)

    # A repetition may have been faster, while this request waited for files or for the policy.
    if not _reply_if_started(request, start, mark):
        # The overdraft is not for a peer, whose subtask can wait in its outbox.
        transfers.check(mailbox, (mailbox.address,), on_checked)


def _report_again(request: Request, mailbox: Mailbox, task_id: bytes) -> None:
    tasks = request.partition.tasks
    if (task := tasks.store.find(mailbox, task_id)) is not None:
        tasks.subtasks.check_parent(mailbox, task)
        with mailbox.backend.commit.atomic():
            tasks.subtasks.request_reports(mailbox, task)


# --- Orders ---------------------------------------------------------------------------------------


def on_orders(request: Request) -> None:
    """Apply notes of the peer to its guests in one mailbox. Reply when this is durable.

    Any other task counts as missing. Without its grant, the peer can only release its guests.
    """
    partition = request.partition
    notes = read(peer_notes, request.payload)
    refusal = request.broker.access.refusal(request.author, [Need("send", request.argument)])
    mailbox = partition.mailboxes.lookup(request.argument)
    with partition.durable.commit.atomic():
        for order in notes:
            is_permitted = refusal is None or isinstance(order.note, Dismiss)
            if is_permitted and is_task_id(order.note.task):
                _on_order(request, mailbox, order)
        partition.durable.commit.then(request.finish)


def _on_order(request: Request, mailbox: Mailbox | None, order: PeerNote) -> None:
    """Handle one permitted order, whose mailbox or guest may be missing."""
    partition = request.partition
    note = order.note
    if mailbox is not None:
        task = partition.tasks.store.find(mailbox, note.task)
        known_round = None if task is None else _round_of(request, task)
        if isinstance(note, DropCopies):  # It names a parent, and not a guest.
            freed = DropCopies(_parent_label(request, note.task), are_subtasks=True)
            begin_sweep(mailbox, freed, partition.clock.wall_ms())
            return
        if known_round is not None:
            _apply(request, mailbox, order, is_current=order.round >= known_round)
            return
    # A guest that has never reported is not lost: its input may still be in the outbox.
    if isinstance(note, Probe) and order.has_arrived:
        _report_lost(request, note.task, order.round)


def _parent_label(request: Request, alias: bytes) -> bytes:
    """Return a label for a parent in the calling peer, which no parent elsewhere can have."""
    return b"@" + digest(b"%b %b" % (calling_peer(request), alias)).hex().encode()


def _apply(request: Request, mailbox: Mailbox, order: PeerNote, *, is_current: bool) -> None:
    """Apply an order to its guest. `is_current` is false for an order of an earlier round."""
    tasks = request.partition.tasks
    note = order.note
    if isinstance(note, Probe):
        _report_again(request, mailbox, note.task)
    elif isinstance(note, Erase):
        tasks.erasure.on_note(mailbox, Erase(note.task))
    elif isinstance(note, Cancel | Dismiss):
        reason = screen_reason(request, mailbox, short_reason(note.reason))
        if isinstance(note, Dismiss):
            parent = _parent_label(request, note.freed_by)
            release = replace(note, reason=reason, is_released=True, freed_by=parent)
            tasks.subtasks.on_order(mailbox, release)
        elif is_current:  # The next round can overtake the cancellation of the previous one.
            tasks.subtasks.on_order(mailbox, Cancel(note.task, reason))

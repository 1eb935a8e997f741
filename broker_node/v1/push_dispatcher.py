"""Push delivery of the v1 dialect: sends the messages of a mailbox to its subscribers.

A subscription gets the stored messages first, and then each new message when it is durable. Two
kinds exist:

- A plain subscription has a position in each tier, and gets every message after it. Nothing is
  stored.
- All subscriptions with the same queue name are a queue group. The dispatcher keeps it as a
  consumer group with that name, and sends each message to one subscription of the group.

A client gets more messages only when its socket has accepted the earlier ones (`is_ready`).
`client_writable` reports that a full socket has capacity again.

Steps of a message in a queue group
===================================
v1 clients send no ACK. A message counts as acknowledged when the socket of its client has accepted
it. The group therefore stores two facts: a claim before the message is sent, and an acknowledgement
afterwards.

    step          meaning
    claimed       the group has reserved the message for one subscription, in the open batch
    durable       the commit with the claim has returned
    delivered     the message is in the queue of the connection, and its delivery in `unflushed`
    flushed       the socket has accepted the whole message; the receipts file notes this at once
    acknowledged  the commit with the acknowledgement has returned

    last step when the broker crashes  the message after the restart
    claimed                            is sent as a new message
    durable                            is sent, and marked with `mq9-deliveries: 2`: the client may
                                       have received it
    delivered                          is sent again, with the same mark
    flushed                            is not sent again, because the receipts file survives the
                                       process. After a power failure, or when another broker takes
                                       over the slot, it is sent again, marked
    acknowledged                       is not sent again

    other event                        effect on messages that are not flushed
    the client disconnects             the group sends them to another subscription, not marked
    the client unsubscribes            the same for messages that are not delivered; the others stay
                                       with the client
    a link to the client's broker ends the same as a disconnect, but delivered messages are marked
    the commit of the claim fails      nothing was sent; the dispatcher retries after PUSH_RETRY_S
    the broker stops                   the group takes back what is not delivered; sockets may still
                                       accept the rest

If `max_deliver` does not allow a second delivery, a marked message becomes a dead letter instead.

Example: A and B subscribe to a mailbox with the queue `workers`, and a client sends the messages 1,
2 and 3.

    event                                                                floor  ranges  claimed
    the dispatcher claims 1 for A, 2 for B, 3 for A; the claims commit   0              1 2 3
    it sends 1 and 3 to A, whose socket accepts them: receipt, ACK       1      (2, 3]  2
    it sends 2 to B, whose socket is full                                1      (2, 3]  2
    B disconnects, and the group takes 2 back                            1      (2, 3]
    the dispatcher claims 2 for A, and sends it                          3

A plain subscription replays the mailbox on every SUB, and reads only while the socket accepts data,
so it can never be too slow.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from broker_node.base.holdings import holds
from broker_node.base.line import Line
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fetcher import Fetcher
from broker_node.mailbox.state.delivery import Delivery, ranges_of
from broker_node.mailbox.state.fetch_request import FetchParams
from broker_node.mailbox.state.group import Group
from broker_node.pubsub.client import Client
from broker_node.storage.layout import TIERS
from broker_node.storage.receipts import PushReceipts
from broker_node.v1.subscribers import Subscribers
from mq9.common.config.limits import PUSH_RETRY_S, PUSH_WINDOW_BYTES, PUSH_WINDOW_MESSAGES
from mq9.errors import Mq9Error, NotLoaded
from mq9.protocol.message import Fetched
from mq9.protocol.returned import is_for_one_group

ALL_TIERS: Final = (1 << TIERS) - 1
MailboxKey = tuple[bytes, bytes]  # the address, and the hash of the owner token
# mailbox id, and for each tier the id of the last message that was delivered
Position = tuple[int, list[int]]
_NEVER: Final = 1 << 62  # an offset that no socket reaches
# before a hand-over: time for a commit, and for the brokers of the clients to confirm their
# messages
_PAUSE_S: Final = 0.2
# a client that does not read prevents the hand-over, and must not stop the others
_PAUSE_EACH_S: Final = 2.0


@dataclass(slots=True, eq=False)
class PushSubscription:
    """One subscription of a v1 client to a mailbox."""

    client: Client
    mailbox: MailboxKey  # another owner token leads to no mailbox
    tiers: int  # bit n: the client wants messages of tier n
    group: str  # the queue name; empty for a plain subscription
    deliver: Callable[[Mailbox, Fetched], None]  # puts one message into the queue of the connection
    # whether the client still has the grant for this mailbox
    may_receive: Callable[[], bool] = lambda: True
    is_closed: bool = False  # the client has unsubscribed, or its connection has closed
    # the mailbox that `after` belongs to: later another one may have the same address
    mailbox_id: int = 0
    # plain: the last message that was delivered, by tier
    after: list[int] = field(default_factory=lambda: [0] * TIERS)
    claimed_bytes: int = 0  # of messages that are claimed and not delivered
    # durable claims that wait until the socket has capacity
    undelivered: deque[Claim] = field(default_factory=deque)
    # delivered: (offset of the message's end, delivery)
    unflushed: deque[tuple[int, Delivery]] = field(default_factory=deque)


@dataclass(slots=True, eq=False)
class Claim:
    """The messages that a queue group has reserved for a subscription in one `deliver` call."""

    mailbox: Mailbox
    group: Group
    push: PushSubscription
    messages: list[Fetched] = field(default_factory=list)
    deliveries: list[Delivery] = field(default_factory=list)  # of the same messages
    size_bytes: int = 0


@holds(for_requests="staged", for_clients="by_mailbox by_client")
class PushDispatcher:
    """Delivers the messages of one partition to its subscriptions."""

    def __init__(self, mailboxes: Mailboxes, fetcher: Fetcher) -> None:
        self.mailboxes = mailboxes
        self.fetcher = fetcher
        self.groups = fetcher.groups
        self.by_mailbox: dict[MailboxKey, Subscribers] = {}
        self.by_client: dict[int, set[PushSubscription]] = {}
        self.staged: dict[Claim, None] = {}  # claims that are not durable, oldest first
        self.is_closed = False
        self.is_store_closed = False  # nothing can be stored any more
        # those that wait for the end of `pause_claims`
        self._paused: dict[Mailbox, None] | None = None
        self._next_pause_s = 0.0
        durable = mailboxes.durable
        self.receipts = {
            slot: PushReceipts(durable.store, slot) for slot in durable.shard or (None,)
        }
        self._recover()

    def _recover(self) -> None:
        """Acknowledge the messages that an earlier process noted as flushed."""
        found = {file: receipts for file in self.receipts.values() if (receipts := file.read())}
        for file, receipts in found.items():
            file.on_staged()
            self.groups.recover(self.mailboxes.durable, receipts)
        if found:
            self.mailboxes.durable.commit.then(self._on_recovered, list(found))

    def _on_recovered(self, failure: Mq9Error | None, files: list[PushReceipts]) -> None:
        if failure is None:
            self.groups.recovered_receipts.clear()
            for file in files:
                file.on_durable()

    # --- Subscriptions ----------------------------------------------------------------------------

    def add(self, push: PushSubscription) -> None:
        """Add a subscription. Its mailbox may be created later."""
        self.by_mailbox.setdefault(push.mailbox, Subscribers()).add(push)
        self.by_client.setdefault(push.client.id, set()).add(push)
        mailbox = self.mailboxes.lookup(push.mailbox[0])
        if mailbox is not None:
            self.on_active(mailbox)

    def on_active(self, mailbox: Mailbox) -> None:
        """Begin to deliver from a created or loaded mailbox, if it has subscriptions already."""
        if mailbox.key in self.by_mailbox:
            mailbox.waiters.has_subscribers = True
            self.fetcher.wake(mailbox)

    def remove(self, push: PushSubscription) -> None:
        """End a subscription whose client has unsubscribed or disconnected.

        The group takes back what was not delivered.
        """
        push.is_closed = True
        self._return_undelivered(push)
        self._forget_if_flushed(push)
        if subscribers := self.by_mailbox.get(push.mailbox):
            subscribers.discard(push)
        if not subscribers:
            self.by_mailbox.pop(push.mailbox, None)
            mailbox = self._mailbox_of(push)
            if mailbox is not None:
                mailbox.waiters.has_subscribers = False

    def _forget_if_flushed(self, push: PushSubscription) -> None:
        """Keep a closed subscription until the socket has accepted all its messages."""
        pushes = self.by_client.get(push.client.id)
        if push.is_closed and not push.unflushed and pushes is not None:
            pushes.discard(push)
            if not pushes:
                del self.by_client[push.client.id]

    def client_closed(self, client: Client, *, is_known_undelivered: bool = True) -> None:
        """A connection closed: other clients get the messages that its socket had not accepted.

        If not `is_known_undelivered`, the client may have received them nevertheless, and they are
        marked.
        """
        for push in list(self.by_client.get(client.id, ())):
            self._ack_flushed(push)
            unflushed = [delivery for _, delivery in push.unflushed]
            push.unflushed.clear()
            group = self._group_of(push)
            if group is not None:
                self._return(*group, unflushed, is_known_undelivered=is_known_undelivered)
            self.remove(push)
        self.by_client.pop(client.id, None)

    def client_writable(self, client: Client) -> None:
        """The socket of a client has accepted queued bytes: continue with its subscriptions."""
        for push in list(self.by_client.get(client.id, ())):
            if push.unflushed:
                self._ack_flushed(push)
            self._deliver_undelivered(push)
            mailbox = self._mailbox_of(push)
            if mailbox is not None:
                self.fetcher.wake(mailbox)

    def has_unflushed_messages(self, client: Client) -> bool:
        """Whether the socket has not accepted some messages.

        If it closes, other clients get them.
        """
        offset = client.flushed_offset()
        return any(
            push.unflushed and push.unflushed[-1][0] > offset
            for push in self.by_client.get(client.id, ())
        )

    def has_member(self, mailbox: Mailbox, group: str) -> bool:
        """Whether a client subscribes to the mailbox with this queue name."""
        subscribers = self.by_mailbox.get(mailbox.key)
        return subscribers is not None and group in subscribers.group_sizes

    def is_waiting(self) -> bool:
        """Whether any client has messages that its socket is not known to have accepted."""
        return any(push.unflushed for pushes in self.by_client.values() for push in pushes)

    def pause_claims(self) -> None:
        """Let the queue groups claim nothing for a moment, so that their earlier claims end."""
        now_s = self.mailboxes.clock.monotonic_s()
        if self._paused is None and now_s >= self._next_pause_s:
            self._paused, self._next_pause_s = {}, now_s + _PAUSE_EACH_S
            self.mailboxes.timers.at(now_s + _PAUSE_S, self._resume_claims)

    def _resume_claims(self) -> None:
        paused, self._paused = self._paused, None
        for mailbox in paused or ():
            self.fetcher.wake(mailbox)

    # --- The end of the broker --------------------------------------------------------------------

    def stop_delivering(self) -> None:
        """The broker will stop soon: return all claimed messages that are not delivered.

        Sockets may still accept delivered messages, and the dispatcher acknowledges those.
        """
        self.is_closed = True
        for claim in self.staged:
            self._return(claim.mailbox, claim.group, claim.deliveries)
        for push in self._all():
            self._return_undelivered(push)

    def close(self) -> None:
        """The broker stops after one more commit, which contains the last changes of the groups.

        Delivered messages that are not flushed stay claimed, because their clients may still
        receive them.
        """
        self.stop_delivering()
        for push in self._all():
            self._ack_flushed(push)
        for file in self.receipts.values():
            file.close()
        self.is_store_closed = True

    def _all(self) -> list[PushSubscription]:
        return [push for pushes in self.by_client.values() for push in pushes]

    # --- Delivering -------------------------------------------------------------------------------

    def deliver(self, mailbox: Mailbox, groups: set[str] | None = None) -> None:
        """Deliver the messages of a mailbox to the subscriptions whose clients are ready.

        With `groups`, the other queue groups have nothing new.
        """
        subscribers = self.by_mailbox.get(mailbox.key)
        if mailbox.is_removed or self.is_closed or subscribers is None:
            return
        if mailbox.definition.pause and self.fetcher.pauses.hold_back(mailbox):
            return
        for push in subscribers.find_behind(mailbox, self.fetcher.reader):
            if _is_ready(push) and self._deliver_plain(mailbox, push):
                subscribers.rest(push)
        if self._paused is not None:
            self._paused[mailbox] = None
            return
        for name in list(subscribers.group_sizes) if groups is None else sorted(groups):
            if name in subscribers.group_sizes:
                self._claim_for_group(mailbox, name, subscribers.members)

    def _deliver_plain(self, mailbox: Mailbox, push: PushSubscription) -> bool:
        """Deliver the next messages, and return whether the subscription has all of them."""
        if push.mailbox_id != mailbox.id:
            push.mailbox_id = mailbox.id
            push.after = [0] * TIERS
        messages_left, budget = PUSH_WINDOW_MESSAGES, PUSH_WINDOW_BYTES
        for tier in range(TIERS):
            if not push.tiers >> tier & 1:
                continue
            for msg_id, _, message, size in self.fetcher.reader.tier(
                mailbox, tier, push.after[tier]
            ):
                if isinstance(message, NotLoaded):
                    raise message
                push.after[tier] = msg_id
                if message is not None and not is_for_one_group(message.header):
                    push.deliver(mailbox, Fetched(tier, msg_id, message, 1))
                messages_left -= 1
                budget -= size
                if push.is_closed:
                    return False
                if messages_left <= 0 or budget <= 0:
                    # Yield to other subscriptions. After a full socket, `client_writable`
                    # continues.
                    self.fetcher.wake(mailbox)
                    return False
        return True

    def _claim_for_group(
        self, mailbox: Mailbox, name: str, members: Line[PushSubscription]
    ) -> None:
        drained: set[int] = set()  # The selections of tiers that have no more messages.
        in_order = members.walk(lambda push: push.tiers in drained, [name])
        group = self.groups.find(mailbox, name)
        if group is None:
            client = next(in_order).client
            self._create_group(mailbox, FetchParams(client.id, name, account=client.account.name))
            return
        if not group.is_start_durable:
            return
        claims: dict[PushSubscription, Claim] = {}

        def serve(push: PushSubscription, share: int) -> bool:
            # If the window is full, `_release_window` wakes the mailbox again.
            if push.claimed_bytes >= PUSH_WINDOW_BYTES or push.tiers in drained:
                return False
            if not self._claim(mailbox, group, push, share, claims):
                drained.add(push.tiers)
                return False
            if not push.is_closed:
                members.move_to_back(push)
            return True

        # Each subscription first gets one message, so that all share a few messages. Then the
        # share doubles, so that a run can claim many messages.
        try:
            ready = [push for push in in_order if _is_ready(push) and serve(push, 1)]
            share = 2
            while ready and share <= PUSH_WINDOW_MESSAGES:
                ready = [push for push in ready if serve(push, share)]
                share *= 2
        finally:  # also when corrupt data has raised an error
            self._stage(list(claims.values()))
        if ready:
            self.fetcher.wake(mailbox, group)

    def _claim(
        self,
        mailbox: Mailbox,
        group: Group,
        push: PushSubscription,
        share: int,
        claims: dict[PushSubscription, Claim],
    ) -> bool:
        """Claim the next `share` messages, and return whether there are any."""
        budget = PUSH_WINDOW_BYTES - push.claimed_bytes
        if claims and group.has_read(mailbox.visible_id):
            return False  # Earlier members have claimed everything.
        params = FetchParams(push.client.id, group.name, share, tiers=push.tiers, budget=budget)
        messages, lease = self.fetcher.take(mailbox, group, params)
        if not messages:
            return False
        group.claim(lease.deliveries)
        claim = claims.get(push)
        if claim is None:
            claim = claims[push] = Claim(mailbox, group, push)
        claim.messages += messages
        claim.deliveries += lease.deliveries
        size_bytes = sum(len(item.message.payload) + len(item.message.header) for item in messages)
        claim.size_bytes += size_bytes
        push.claimed_bytes += size_bytes
        return True

    def _stage(self, claims: list[Claim]) -> None:
        """Store the claims of one group."""
        if claims:
            self.staged.update(dict.fromkeys(claims))
            mailbox = claims[0].mailbox
            self.groups.stage(mailbox, claims[0].group)
            mailbox.after_ack_commit(self._on_claimed, mailbox, claims)

    def _on_claimed(self, failure: Mq9Error | None, mailbox: Mailbox, claims: list[Claim]) -> None:
        for claim in claims:
            del self.staged[claim]
        if failure is not None or self.is_closed:
            # After a failed commit the groups are loaded again, and offer the messages again.
            for claim in claims:
                self._release_window(claim)
            self._schedule_retry(mailbox)
            return
        flushed: list[Delivery] = []
        for claim in claims:
            push = claim.push
            if push.undelivered or not (push.is_closed or push.client.is_ready()):
                push.undelivered.append(claim)
                self._deliver_undelivered(push)
            else:
                flushed += self._deliver_claim(claim)
        self._ack(mailbox, claims[0].group, flushed)

    def _deliver_undelivered(self, push: PushSubscription) -> None:
        """Deliver the claims that waited for a full socket, one write for each.

        With one write for all, a broker that is killed before it notes the receipt would repeat all
        of them.
        """
        while push.undelivered and push.client.is_ready() and not self.is_closed:
            claim = push.undelivered.popleft()
            self._ack(claim.mailbox, claim.group, self._deliver_claim(claim))

    def _return_undelivered(self, push: PushSubscription) -> None:
        """Return the claims that waited for a full socket to their groups."""
        while push.undelivered:
            claim = push.undelivered.popleft()
            self._return(claim.mailbox, claim.group, claim.deliveries)

    def _deliver_claim(self, claim: Claim) -> list[Delivery]:
        """Deliver a durable claim.

        The caller acknowledges the result: the messages that are flushed.
        """
        mailbox, group, push = claim.mailbox, claim.group, claim.push
        self._release_window(claim)
        if not mailbox.has_group(group):
            return []  # the group that replaced this one offers the messages again
        for index, (item, delivery) in enumerate(
            zip(claim.messages, claim.deliveries, strict=True)
        ):
            if push.is_closed:
                self._return(mailbox, group, claim.deliveries[index:])
                break
            if not group.still_claimed((delivery,)):
                continue  # the message was deleted
            # `deliver` may close the connection. `client_closed` then finds this entry.
            push.unflushed.append((_NEVER, delivery))
            push.deliver(mailbox, item)
            if push.unflushed:
                push.unflushed[-1] = (push.client.queued_offset(), delivery)
        return self._flush(mailbox, group, push)

    def _release_window(self, claim: Claim) -> None:
        """Let a subscription claim more, because a claim is delivered, or never will be."""
        if claim.push.claimed_bytes >= PUSH_WINDOW_BYTES:
            self.fetcher.wake(claim.mailbox)  # `_claim` has skipped the subscription
        claim.push.claimed_bytes -= claim.size_bytes

    def _create_group(self, mailbox: Mailbox, params: FetchParams) -> None:
        try:
            group = self.groups.create_group(mailbox, None, params)
        except Mq9Error:
            # too many groups: the subscriptions get nothing, and `mq9 mailbox info` shows why
            return
        mailbox.after_ack_commit(self._on_group_durable, mailbox, group)

    def _on_group_durable(self, failure: Mq9Error | None, mailbox: Mailbox, group: Group) -> None:
        if failure is None:
            group.is_start_durable = True
            self.fetcher.wake(mailbox)
        else:
            self._schedule_retry(mailbox)

    def _schedule_retry(self, mailbox: Mailbox) -> None:
        """Retry a failed commit after a pause. A full disk would reject an immediate retry too."""
        if not self.is_closed:
            self.mailboxes.timers.at(
                self.mailboxes.clock.monotonic_s() + PUSH_RETRY_S, self.fetcher.wake, mailbox
            )

    # --- Acknowledging ----------------------------------------------------------------------------

    def _flush(self, mailbox: Mailbox, group: Group, push: PushSubscription) -> list[Delivery]:
        """Write the delivered messages to the socket, and note and return those that are flushed.

        A broker that is killed between the write and the note repeats the messages. The receipt for
        all of them is therefore prepared before the write.
        """
        unflushed = push.unflushed
        flushed = group.still_claimed([delivery for _, delivery in unflushed])
        receipt = self._receipt(mailbox, group, flushed)
        end = unflushed[-1][0] if unflushed else 0
        push.client.flush()
        # `flush` may have closed the connection
        if push.client.flushed_offset() < end or not unflushed:
            return self._pop_flushed(mailbox, group, push)
        if receipt:
            self.receipts[mailbox.slot].write(receipt)
        unflushed.clear()
        self._forget_if_flushed(push)
        return flushed

    def _receipt(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> bytes:
        """The note that the messages are flushed. Empty for a mailbox in memory: it needs none."""
        deliveries.sort(key=_position)
        is_durable = mailbox.backend is self.mailboxes.durable
        return (
            PushReceipts.prepare(mailbox.id, group.group_id, ranges_of(deliveries))
            if is_durable
            else b""
        )

    def _pop_flushed(
        self, mailbox: Mailbox, group: Group, push: PushSubscription
    ) -> list[Delivery]:
        """Remove from `unflushed` what the socket has accepted, and note its receipt."""
        offset = push.client.flushed_offset()
        deliveries: list[Delivery] = []
        while push.unflushed and push.unflushed[0][0] <= offset:
            deliveries.append(push.unflushed.popleft()[1])
        self._forget_if_flushed(push)
        flushed = group.still_claimed(deliveries)
        receipt = self._receipt(mailbox, group, flushed)
        if receipt:
            self.receipts[mailbox.slot].write(receipt)
        return flushed

    def _mailbox_of(self, push: PushSubscription) -> Mailbox | None:
        """The mailbox of a subscription, if it is in memory."""
        mailbox = self.mailboxes.active.get(push.mailbox[0])
        return mailbox if mailbox is not None and mailbox.key == push.mailbox else None

    def _group_of(self, push: PushSubscription) -> tuple[Mailbox, Group] | None:
        """The current queue group of a subscription, and its mailbox."""
        mailbox = self._mailbox_of(push)
        group = mailbox.groups.get(push.group) if mailbox is not None else None
        return None if mailbox is None or group is None else (mailbox, group)

    def _ack_flushed(self, push: PushSubscription) -> None:
        """Acknowledge the messages that the socket has accepted."""
        group = self._group_of(push)
        if group is not None and not self.is_store_closed:
            self._ack(*group, self._pop_flushed(*group, push))

    def _ack(self, mailbox: Mailbox, group: Group, flushed: list[Delivery]) -> None:
        if flushed and mailbox.has_group(group):
            flushed.sort(key=_position)  # messages of several clients often form one range
            self.groups.stage_changes(mailbox, group, group.ack(flushed))
            self._commit(mailbox)

    def _return(
        self,
        mailbox: Mailbox,
        group: Group,
        deliveries: list[Delivery],
        *,
        is_known_undelivered: bool = True,
    ) -> None:
        """Return claimed messages to their group, and store whether they may have arrived."""
        claimed = group.still_claimed(deliveries)
        if claimed and not self.is_store_closed and mailbox.has_group(group):
            group.unclaim(claimed, is_known_undelivered=is_known_undelivered)
            self.groups.stage(mailbox, group)
            self._commit(mailbox)
            self.fetcher.wake(mailbox)

    def _commit(self, mailbox: Mailbox) -> None:
        """Commit the staged rows of a group.

        The receipts are not needed any more when they are durable.
        """
        self.receipts[mailbox.slot].on_staged()
        mailbox.after_ack_commit(self._on_committed, mailbox)

    def _on_committed(self, _: Mq9Error | None, mailbox: Mailbox) -> None:
        """Tell the receipts that a commit has returned.

        This applies after a failed commit too, because the groups are then loaded from the store
        again.
        """
        self.receipts[mailbox.slot].on_durable()


def _is_ready(push: PushSubscription) -> bool:
    return push.client.is_ready() and push.may_receive()


def _position(delivery: Delivery) -> tuple[int, int]:
    return delivery.tier, delivery.msg_id

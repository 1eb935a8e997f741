"""The place for the dead letters of a mailbox that has no other one for them.

The *place* is the mailbox `ADDRESS:mq9-dead`, which the first letter creates. It is a part of its
*source*:

    readers     `Grants.decide` asks for the grants of the source, and the owner token is the same
    writers     only dead_letters.py: see `Mailbox.check_takes_messages`
    storage     the same slot (`slot_of`), store and account, so one commit changes both
    lifetime    `Mailboxes` changes and removes it together with the source
    deletion    a client that deletes a message of the source deletes its letters too

docs/design/mailboxes.md#own-dead-letters has the reasons.
"""

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.ack_processor import DEAD
from broker_node.mailbox.state.delivery import Delivery
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.tasks.copies import begin_sweep
from broker_node.mailbox.tasks.notes import DropCopies
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.layout import TIERS
from mq9.common.config.features import OWN_DEAD_LETTERS
from mq9.errors import error


def needs_place(mailbox: Mailbox, group: Group, delivery: Delivery, reason: str) -> bool:
    """Return whether only a letter in the place would tell anybody that this delivery has failed.

    A task fails instead: it keeps its input and its error, and its caller can retry it.
    """
    stored = group.stored.get(delivery.msg_id)
    if not mailbox.can_have_place or (stored is not None and stored.task):
        return False
    if not mailbox.discards_letters:
        return True
    # The clients of that protocol cannot state an error, so one comes from a worker of mq9.
    last_error = stored.attempts[-1][1] if stored is not None and stored.attempts else DEAD
    return reason == DEAD and last_error != DEAD


def open_place(mailboxes: Mailboxes, source: Mailbox, size: int) -> Mailbox:
    """Return the place of a mailbox, if it can take a letter of `size` bytes.

    Otherwise, raise an Mq9Error, so that the letter waits. Without a limit, a worker that gives up
    every message would let senders fill the disk.
    """
    if mailboxes.owner.feature_level < OWN_DEAD_LETTERS:
        raise error("UNAVAILABLE", reason="dead letters wait until all brokers are upgraded")
    capacity, backend = mailboxes.capacity, source.backend
    if not capacity.has_storage_overdraft(backend, source.definition.account, size):
        raise backend.refuse()
    place = mailboxes.place_of(source) or mailboxes.create_place(source)
    messages_left, bytes_left = capacity.left(place)
    # An empty place takes any letter, which its headers can make larger than the limit.
    if place.messages and (messages_left <= 0 or size > bytes_left):
        raise error("MAILBOX_FULL", name=place.name, reason="its limit of dead letters")
    return place


def drop_letters_of(writer: MessageWriter, source: Mailbox, msg_id: int) -> None:
    """Plan the deletion of a message's letters, in the atomic block that deletes the message."""
    place = writer.mailboxes.place_of(source)
    if place is None:
        return
    # A letter is newer than its message, so the sweep need not read the earlier ones.
    stored = (writer.fetcher.reader.read(source, tier, msg_id, 0) for tier in range(TIERS))
    since_ms = next((each.create_ms for each in stored if each is not None), 0)
    order = DropCopies(b"", since_ms=since_ms, original_ids=(msg_id,))
    begin_sweep(place, order, writer.mailboxes.clock.wall_ms())

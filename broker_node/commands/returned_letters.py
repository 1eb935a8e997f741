"""The part of MSG.ACK with `sends` that returns dead letters to their origins.

An item *returns* an acknowledged letter if it sends the letter's payload to the letter's origin.
Such an item gets its audience (mailbox/operations/returns.py). For the group of redrives, the
commit also deletes the letter, so that no crash can leave it behind.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.base.callbacks import ignore_result
from broker_node.commands.letter_outcomes import stage_deletion
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.operations.returns import Return
from broker_node.mailbox.reading.ack_processor import Ack, Outcome
from broker_node.mailbox.reports.unread import REDRIVE_GROUP
from broker_node.mailbox.writing.admission import NewMessage
from broker_node.storage.layout import TIERS
from mq9.common.config.features import RETURNED_LETTERS
from mq9.errors import Mq9Error, NotFound, error
from mq9.protocol import returned
from mq9.protocol.headers import has, value, with_lines, without
from mq9.protocol.message import StoredMessage
from mq9.protocol.requests import decode

_FROM: Final = "mq9-dead-letter-from"
_NEVER_ARRIVED: Final = (b"policy", b"refused")  # reasons of letters that no group has got


class RedriveRequest(msgspec.Struct):
    """The fields of an ACK that concern the dead letters which it returns."""

    allow_new: bool | None = None
    fallback_group: str | None = None


_decoder: Final = msgspec.json.Decoder(RedriveRequest)


def redrive_fields(request: Request) -> RedriveRequest:
    """Return these fields of an ACK."""
    return decode(_decoder, request.payload)


class ReturnedLetters:
    """The dead letters among the messages that one ACK acknowledges."""

    def __init__(self, request: Request, mailbox: Mailbox, ack: Ack | None) -> None:
        """Read the letters. Raises NotLoaded for an archived one, so call this in the handler."""
        self._request = request
        self._mailbox = mailbox
        self._is_redrive = (
            ack is not None and ack.group.encode() == REDRIVE_GROUP and ack.outcome is Outcome.DONE
        )
        self._letters: dict[int, StoredMessage] = {}
        self._returned_ids: list[int] = []
        for msg_id in ack.msg_ids if ack else ():
            message = self._read(msg_id)
            if message is None:
                continue
            if not has(message.header, _FROM):  # A batch of ordinary work costs only one read.
                break
            self._letters[msg_id] = message

    def _read(self, msg_id: int) -> StoredMessage | None:
        mailbox, partition = self._mailbox, self._request.partition
        if not 0 < msg_id <= mailbox.visible_id:
            return None
        tiers = (tier for tier in range(TIERS) if mailbox.counts[tier])
        now_ms = partition.clock.wall_ms()
        found = (partition.reader.read(mailbox, tier, msg_id, now_ms) for tier in tiers)
        return next(filter(None, found), None)

    def address(self, then: Callable[[list[NewMessage]], None], messages: list[NewMessage]) -> None:
        """Give each message that returns a letter its audience, and call `then` with all messages.

        A failure raises an Mq9Error or, after a wait, rejects the request.
        """
        unmatched = dict(self._letters)
        asked: list[tuple[int, Return]] = []
        for index, message in enumerate(messages):
            matches = (each for each, letter in unmatched.items() if _returns(message, letter))
            if (msg_id := next(matches, None)) is None:
                continue
            self._returned_ids.append(msg_id)
            back = self._return_of(unmatched.pop(msg_id).header, message)
            if back is not None and message.is_held:
                lines = returned.letter_lines(back.group, back.first_id)
                messages[index] = replace(message, header=with_lines(message.header, lines))
            elif back is not None:
                asked.append((index, back))
        self._ask_next(asked, messages, then)

    def _return_of(self, letter: bytes, message: NewMessage) -> Return | None:
        """Return the question for the origin, or None if the message is for everybody.

        Raises UNAVAILABLE if a broker of the cluster could give it to the wrong groups.
        """
        first_id = value(letter, returned.LETTER_FIRST_ID)
        if not first_id and value(letter, "mq9-dead-letter-reason") in _NEVER_ARRIVED:
            return None
        first_id = first_id or value(letter, "mq9-dead-letter-original-id")
        has_group, is_task = has(letter, returned.LETTER_GROUP), message.opening is not None
        if self._request.partition.feature_level < RETURNED_LETTERS:
            if has_group and not is_task:
                reason = "a return to one of several groups needs the newest release on all brokers"
                raise error("UNAVAILABLE", reason=reason)
            return None
        if not first_id.isdigit() or not int(first_id):
            return None
        group = value(letter, returned.LETTER_GROUP) if has_group else None
        fallback_group = redrive_fields(self._request).fallback_group
        return Return(value(letter, _FROM), int(first_id), group, fallback_group, is_task)

    def _ask_next(
        self,
        asked: list[tuple[int, Return]],
        messages: list[NewMessage],
        then: Callable[[list[NewMessage]], None],
    ) -> None:
        if not asked:
            then(messages)
            return
        index, back = asked.pop()

        def on_audience(failure: Mq9Error | None, audience: bytes) -> None:
            if failure is not None:
                self._request.fail(failure)
                return
            messages[index] = _for_audience(messages[index], back.first_id, audience)
            try:
                self._ask_next(asked, messages, then)
            except Mq9Error as raised:
                self._request.fail(raised)

        partition = self._request.partition
        done = on_audience if partition.audit is None else partition.audit.bind(on_audience)
        partition.returns.find_audience(self._mailbox, back, done)

    def check_stored(self) -> None:
        """Raise DELIVERY_LOST if somebody is just deleting a letter that returns."""
        for msg_id in self._returned_ids:
            if msg_id in self._mailbox.staged.deletions:
                raise error("DELIVERY_LOST", msg_id=msg_id)

    def stage_deletions(self) -> None:
        """Delete the letters of a redrive, once their new messages hold the files."""
        mailbox = self._mailbox
        for msg_id in self._returned_ids if self._is_redrive else ():
            with suppress(NotFound):  # The letter has just expired.
                stage_deletion(self._request, mailbox, msg_id, ignore_result, is_sent_on=True)


def _returns(message: NewMessage, letter: StoredMessage) -> bool:
    """Return whether a message is this letter on its way back, perhaps through a quarantine."""
    address = value(message.header, _FROM) if message.is_held else message.address
    return (address, message.payload) == (value(letter.header, _FROM), letter.payload)


def _for_audience(message: NewMessage, first_id: int, audience: bytes) -> NewMessage:
    """Return the message with its mark. For one group, it must not replace those of others."""
    header, options = message.header, message.options
    if audience != returned.EVERYBODY and options.key:
        header, options = without(header, "mq9-key"), replace(options, key=b"")
    return replace(message, header=returned.marked(header, first_id, audience), options=options)

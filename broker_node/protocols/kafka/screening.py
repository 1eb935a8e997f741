"""Applies the content policy to all records of a batch before the first one is stored.

A producer gets one result for its whole batch, so a rejection must leave no record behind. Each
SEND then applies the policy again.
"""

from collections.abc import Callable, Sequence
from functools import partial

from broker_node.core import (
    CLIENT,
    AuditEvent,
    Broker,
    GuardTicket,
    Mailbox,
    Offer,
    Partition,
    Port,
    SearchTicket,
    find_in_offers,
    search_ahead,
    wait,
)
from mq9.errors import Mq9Error, NotLoaded
from mq9.nats.frames import Publish
from mq9.protocol.options import NO_OPTIONS


class Screening:
    """The check of one batch. Its public fields are what the content policy needs of a request."""

    def __init__(self, broker: Broker, port: Port) -> None:
        self.broker = broker
        self.author = None if port.access is None else port.access.author
        self.event: AuditEvent | None = None
        self.searches = SearchTicket()
        self.guard_ticket: GuardTicket | None = GuardTicket(searches=self.searches)
        self._port = port

    async def check(
        self, partition: Partition, mailbox: Mailbox, messages: Sequence[Publish]
    ) -> None:
        """Raise POLICY_VIOLATION if the content policy rejects one of the messages.

        NotLoaded means that the policy needs something first, such as the verdict of a guard. The
        check then waits for it, and begins again.
        """
        offers = [self._offer(mailbox, each) for each in messages]
        await self._repeat(mailbox, partial(find_in_offers, partition.mailboxes, offers))

    async def prepare(self, mailbox: Mailbox, messages: Sequence[Publish]) -> None:
        """Wait until `searches` has the results that the SENDs of these messages need."""
        offers = [self._offer(mailbox, each) for each in messages]
        await self._repeat(mailbox, partial(search_ahead, self, offers))

    async def _repeat(self, mailbox: Mailbox, screen: Callable[[], object]) -> None:
        self.searches.rounds = 0  # The limit is for each step of the batch.
        while True:
            try:
                screen()
            except NotLoaded as missing:
                load = partial(missing.load, account=self._port.account.name)
            except Mq9Error as failure:
                if self.broker.audit is not None:
                    self.broker.audit.add_refusal(
                        self._port.actor, "MSG.SEND", mailbox.address, failure.code
                    )
                raise
            else:
                return
            await wait(load)

    def _offer(self, mailbox: Mailbox, message: Publish) -> Offer:
        may_have_options = bool(message.header) and mailbox.stream is None
        options = CLIENT.parse(message.header) if may_have_options else NO_OPTIONS
        return Offer(
            CLIENT,
            mailbox,
            mailbox.address,
            header=message.header,
            reply=b"",
            payload=message.payload,
            author=self.author,
            request=self,
            options=options,
        )

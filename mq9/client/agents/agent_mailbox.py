"""Finds or creates the mailbox of an agent.

docs/design/routing.md#addresses has the rules and their reasons.
"""

import logging
from typing import TYPE_CHECKING, Final

from mq9.client.data.message import Mailbox, MailboxInfo
from mq9.client.data.wire import MailboxOptions
from mq9.client.requests.agent_key import VARIABLE, known_key, own_key
from mq9.client.requests.creating import open_mailbox
from mq9.errors import AlreadyExists, Forbidden, NotFound, error
from mq9.protocol.address import address_for
from mq9.protocol.agent_names import (
    address_of,
    clean_name,
    dead_letter_address,
    hashed_address,
    owner_token,
)

if TYPE_CHECKING:
    from mq9.client.requests.commands import CommandClient

log = logging.getLogger("mq9.client")

# A message fails for good after 64 minutes, because another service can be unavailable for an hour.
MAX_DELIVER: Final = 20
RETRY_DELAY_S: Final = (1, 2, 5, 10, 30, 60, 120, 300)  # The last delay repeats.


class AgentMailbox:
    """The mailbox of one agent.

    `chosen` is the address in the options of the agent, if there is one.
    """

    def __init__(
        self, client: CommandClient, name: str, chosen: str | None, key: str | None
    ) -> None:
        self._client = client
        self._name = clean_name(name)
        self._chosen = chosen
        self._key = key
        # The addresses to try, in order. Several names can share the readable address, but no other
        # agent has the hashed one.
        if chosen:
            self._addresses = [chosen]
        else:
            self._addresses = list(dict.fromkeys((address_of(name), hashed_address(name))))
        self._is_taken = False  # Another agent has the first address.

    async def open(self) -> Mailbox:
        """Open the mailbox of the agent, or create it.

        Returns its complete address. Raises Forbidden.
        """
        self._key = own_key() if self._key is None else self._key
        found = await self.find()
        if found is not None:
            self._warn_if_public(found)
            return await self._create(found.mail_address)
        first, own = self._addresses[0], self._addresses[-1]
        try:
            if not self._is_taken:
                try:
                    return await self._create(self._complete(first))
                except Forbidden:  # The grant to manage an agent covers only its own address.
                    if first == own:
                        raise
            return await self._create(self._complete(own))
        except AlreadyExists as failure:
            reason = (
                f"the mailbox of the agent {self._name!r} belongs to another agent key "
                f"({failure.text}); "
            )
            advice = f"set {VARIABLE} to the key of the program that has created it"
            raise error("FORBIDDEN", reason=reason + advice) from None

    async def find(self) -> MailboxInfo | None:
        """Return the agent's mailbox, with its complete address, or None if it does not exist."""
        if self._key is None:
            self._key = known_key()
        for address in self._addresses:
            for complete in dict.fromkeys((self._complete(address), address)):
                info = await self._info(complete)
                if info is not None and (self._chosen or info.agent in ("", self._name)):
                    return info
                self._is_taken |= info is not None
        if self._chosen is not None:
            return None

        # An earlier release may have created the mailbox under another address.
        earlier = address_for(self._name)
        if not earlier or earlier in self._addresses:
            return None
        info = await self._info(earlier)
        if info is None:
            return None
        is_own = info.agent in ("", self._name) and info.dead_letter == f"{earlier}.dead"
        return info if is_own else None

    def _complete(self, address: str) -> str:
        """Return the address with its owner token, if there is a key."""
        if not self._key or "~" in address:
            return address
        return f"{address}~{owner_token(self._key, address)}"

    async def _info(self, address: str) -> MailboxInfo | None:
        try:
            return await self._client.channel.mailbox_info(address)
        except Forbidden, NotFound:
            return None

    async def _create(self, address: str) -> Mailbox:
        defaults = MailboxOptions(
            max_deliver=MAX_DELIVER,
            retry_delay_s=[*RETRY_DELAY_S],
            dead_letter=dead_letter_address(address),
            agent=None if self._chosen else self._name,
        )
        return await open_mailbox(self._client, address, defaults)

    def _warn_if_public(self, mailbox: MailboxInfo) -> None:
        has_owner = "~" in mailbox.mail_address
        if not self._key or has_owner or self._client.channel.connection.needs_credentials:
            return
        log.warning(
            "every client can read the mailbox %s of the agent %s, because it has no owner. "
            "To make it private, remove it when it is empty, and start the agent again",
            mailbox.mail_address,
            self._name,
        )

"""Finds or creates the mailbox of an agent. docs/design/routing.md#addresses has the rules and their reasons."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from mq9.client.data.message import Mailbox, MailboxInfo
from mq9.client.requests.agent_key import VARIABLE, known_key, own_key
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

# a message fails for good after 64 minutes: another service can be unavailable for an hour
MAX_DELIVER: Final = 20
RETRY_DELAY_S: Final = (1, 2, 5, 10, 30, 60, 120, 300)  # the last one repeats


class AgentMailbox:
    """The mailbox of one agent. `chosen` is the address in the options of the agent, if there is one."""

    def __init__(
        self, client: CommandClient, name: str, chosen: str | None, key: str | None
    ) -> None:
        self._client = client
        self._name = clean_name(name)
        self._chosen = chosen
        self._key = key
        self._addresses = (
            [chosen] if chosen else list(dict.fromkeys((address_of(name), hashed_address(name))))
        )
        self._is_taken = False  # another agent has the first address

    async def open(self) -> Mailbox:
        """Open the mailbox of the agent, or create it. Returns its complete address. Raises Forbidden."""
        self._key = own_key() if self._key is None else self._key
        found = await self.find()
        if found is not None:
            self._warn_if_public(found)
            return await self._create(found.mail_address)
        first, own = self._addresses[0], self._addresses[-1]  # no other agent has the last one
        try:
            if not self._is_taken:
                try:
                    return await self._create(self._complete(first))
                except Forbidden:  # the permission to manage an agent includes only its own address
                    if first == own:
                        raise
            return await self._create(self._complete(own))
        except AlreadyExists as failure:
            reason = f"the mailbox of the agent {self._name!r} belongs to another agent key ({failure.text}); "
            advice = f"set {VARIABLE} to the key of the program that has created it"
            raise error("FORBIDDEN", reason=reason + advice) from None

    async def find(self) -> MailboxInfo | None:
        """The mailbox of the agent, if it exists. `mail_address` is its complete address."""
        if self._key is None:
            self._key = known_key()
        for address in self._addresses:
            for complete in dict.fromkeys((self._complete(address), address)):
                info = await self._info(complete)
                if info is not None and (self._chosen or info.agent in ("", self._name)):
                    return info
                self._is_taken |= info is not None
        earlier = address_for(self._name) if self._chosen is None else None
        info = await self._info(earlier) if earlier and earlier not in self._addresses else None
        is_own = (
            info is not None
            and info.agent in ("", self._name)
            and info.dead_letter == f"{earlier}.dead"
        )
        return info if is_own else None

    def _complete(self, address: str) -> str:
        """The address with its owner token, if there is a key."""
        return (
            f"{address}~{owner_token(self._key, address)}"
            if self._key and "~" not in address
            else address
        )

    async def _info(self, address: str) -> MailboxInfo | None:
        try:
            return await self._client.channel.mailbox_info(address)
        except (Forbidden, NotFound):
            return None

    async def _create(self, address: str) -> Mailbox:
        return await self._client.mailbox_create(
            address,
            exist_ok=True,
            max_deliver=MAX_DELIVER,
            retry_delay_s=[*RETRY_DELAY_S],
            dead_letter=dead_letter_address(address),
            agent=None if self._chosen else self._name,
        )

    def _warn_if_public(self, mailbox: MailboxInfo) -> None:
        if (
            self._key
            and "~" not in mailbox.mail_address
            and not self._client.channel.connection.needs_credentials
        ):
            log.warning(
                "every client can read the mailbox %s of the agent %s, because it has no owner. To make it private, remove it "
                "when it is empty, and start the agent again",
                mailbox.mail_address,
                self._name,
            )

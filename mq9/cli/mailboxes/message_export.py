"""Prints all messages of a mailbox as JSON lines, for `mq9 mailbox export`.

An export reads without a consumer group, and opens no sealed message. `message_lines.py` parses its
lines for an import.
"""

from typing import Final

from mq9.cli.common import output
from mq9.cli.mailboxes.message_files import save_file
from mq9.client.client import Client
from mq9.client.consumers.tail import GapWarnings
from mq9.client.data.message import Message
from mq9.client.data.reference import OBJECT
from mq9.client.data.sealing import header
from mq9.client.data.wire import message_from, take_context

# With these headers, the broker runs a task again. Such a message is not exported, because after an
# import it would be an empty or a repeated input.
_RERUN_HEADERS: Final = ("mq9-continued", "mq9-cleanup")


class Export:
    """One export. With a `directory`, it saves the files of the messages there."""

    def __init__(self, client: Client, address: str, directory: str | None) -> None:
        client.sealer.forget_keys()  # an import must not send sealed messages in plain form
        self._client = client
        self._address = address
        self._directory = directory
        self._gaps = GapWarnings(client, address)
        self._last_id = 0  # of the stored messages that were read
        self._unsaved_files = 0
        self._follows_gap = False  # Messages before the next line were lost during the export.

    async def run(self) -> None:
        """Print all messages of the mailbox.

        The delayed messages follow the others, so that an import replaces messages with the same
        key in the right order.
        """
        info = await self._client.mailbox_info(self._address)
        await self._print_stored()
        if info.delayed:
            await self._print_delayed()
            # A delayed message that has become due meanwhile has got a newer id.
            await self._print_stored()
        if self._unsaved_files:
            output.note(
                f"{self._unsaved_files} messages contain only a reference to their file: "
                "--files saves the files too"
            )

    async def _print_stored(self) -> None:
        """Print the messages that are stored now, except those of an earlier call."""
        async for message in self._client.query_all(self._address, from_id=self._last_id + 1):
            if self._last_id:
                self._follows_gap |= await self._gaps.check(self._last_id + 1, message.msg_id)
            self._last_id = message.msg_id
            await self._print(message)

    async def _print_delayed(self) -> None:
        after = None
        while after != "":  # The last page has an empty `next`.
            page = await self._client.command("MSG.DELAYED", self._address, fields={"after": after})
            for message in map(message_from, page["messages"]):
                take_context(message)
                await self._print(message)
            after = page["next"]

    async def _print(self, message: Message) -> None:
        if any(header(message.headers, name) is not None for name in _RERUN_HEADERS):
            return
        if header(message.headers, OBJECT) is not None:
            if self._directory is None:
                self._unsaved_files += 1
            else:
                await save_file(self._client, message, self._address, self._directory)
        output.message(message, as_json=True, raw=False, **output.partial(self._follows_gap))
        self._follows_gap = False

"""The part of a client that reads mailboxes, on the background thread with its own connection.

    on the event loop of the program   on the background thread
    requests and their replies         FETCH, ACK, the renewal of leases, heartbeats
    the functions for the messages     the messages that are fetched, and not handled yet

So the messages stay leased while the program blocks its event loop, and ordinary requests need no
other thread, which would double their time. The second connection opens when the program reads a
mailbox for the first time. A synchronous client runs on the background thread anyway, and needs
only one.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mq9.client.consumers.leases import LeaseKeeper
from mq9.client.consumers.receive import Inboxes
from mq9.client.requests.commands import CommandClient
from mq9.client.requests.heartbeats import Heartbeats
from mq9.client.requests.limiter import RequestLimiter
from mq9.client.runtime.background import BackgroundThread, call_on, process_number, release
from mq9.client.transport.retry import GRACE_S, Attempts

if TYPE_CHECKING:
    from mq9.client.consumers.consumer import Consumer

CLOSE_TIMEOUT_S: Final = 4.0  # for the functions to clean up, and for the last requests


class Reading:
    """The consumers, inboxes, leases and heartbeats of one client."""

    def __init__(self, thread: BackgroundThread, client: CommandClient) -> None:
        """`client` belongs to the event loop of the thread."""
        self.process = process_number()
        self.loop = thread.loop
        self.client = client
        self.keeper = LeaseKeeper(client)
        self.inboxes = Inboxes(client, self.keeper)
        self.heartbeats = Heartbeats(client, thread.loop, self.keeper.has_unfinished)
        self.first_fetches = RequestLimiter(client.channel.connection)
        self.consumers: dict[Consumer, None] = {}
        self._forget_at = 0  # with so many consumers, `add` drops those that have ended
        self._thread = thread

    def add(self, consumer: Consumer) -> None:
        """Register a starting consumer, so that it stops with the client."""
        if len(self.consumers) >= self._forget_at:
            for ended in [each for each in self.consumers if each.has_ended]:
                del self.consumers[ended]
            self._forget_at = 2 * len(self.consumers)
        self.consumers[consumer] = None

    def limit_closing(self) -> None:
        """Abort the connection after CLOSE_TIMEOUT_S, because the client closes.

        Otherwise a silent broker would delay the closing until the deadlines of the requests.
        """
        call_on(
            self.loop, self.loop.call_later, CLOSE_TIMEOUT_S, self.client.channel.connection.abort
        )

    async def abort_in_outage(self) -> None:
        """Abort the connection unless the broker answers a ping. Call it on `loop`."""
        connection = self.client.channel.connection
        with suppress(TimeoutError):
            async with Attempts(GRACE_S, connection.congestion).until_deadline():
                await connection.nats.flush()
            if connection.is_online:
                return
        connection.abort()

    def release(self) -> None:
        """Give up this client's use of the background thread."""
        release(self._thread)

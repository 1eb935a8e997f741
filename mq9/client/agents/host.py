"""What an agent needs of the client that runs it."""

from abc import abstractmethod
from collections.abc import Callable
from typing import Any, Unpack

from mq9.client.consumers.consumer import ConsumeOptions, Consumer
from mq9.client.consumers.reading import Reading
from mq9.client.data.message import Message
from mq9.client.requests.commands import CommandClient


class AgentHost(CommandClient):
    """The commands, and the ways to read a mailbox. `Client` implements and documents them."""

    @abstractmethod
    def reading(self) -> Reading: ...

    @abstractmethod
    async def receive(
        self, mail_address: str, *, group_name: str, timeout_s: float | None, sealed_only: bool
    ) -> Message: ...

    @abstractmethod
    def consume(self, mail_address: str, **options: Unpack[ConsumeOptions]) -> Consumer: ...

    @abstractmethod
    def work(
        self,
        mail_address: str,
        function: Callable[..., Any],
        *,
        concurrency: int,
        **options: Unpack[ConsumeOptions],
    ) -> Consumer: ...

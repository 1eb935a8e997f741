"""Clients of the A2A SDK reach agents through their mailboxes.

async with mq9.connect() as broker:
    client = await create_client(broker, "research")
    async for response in client.send_message(request): ...
"""

from collections.abc import AsyncGenerator

from a2a.client import Client, ClientCallContext, ClientConfig, ClientFactory
from a2a.client.transports.base import ClientTransport
from a2a.types import (
    AgentCard,
    CancelTaskRequest,
    DeleteTaskPushNotificationConfigRequest,
    GetExtendedAgentCardRequest,
    GetTaskPushNotificationConfigRequest,
    GetTaskRequest,
    ListTaskPushNotificationConfigsRequest,
    ListTaskPushNotificationConfigsResponse,
    ListTasksRequest,
    ListTasksResponse,
    SendMessageRequest,
    SendMessageResponse,
    StreamResponse,
    SubscribeToTaskRequest,
    Task,
    TaskPushNotificationConfig,
)
from a2a.utils.errors import PushNotificationNotSupportedError
from a2a.utils.proto_utils import to_stream_response
from a2a.utils.task import apply_history_length

from mq9.client.requests.commands import CommandClient
from mq9.integrations.a2a.cards import find_agent
from mq9.integrations.a2a.records import BINDING
from mq9.integrations.a2a.remote_agent import RemoteAgent


async def create_client(broker: CommandClient, name: str) -> Client:
    """A client for the registered agent with this name. Raises NotFound."""
    agent = await find_agent(broker, name)
    factory = ClientFactory(ClientConfig(supported_protocol_bindings=[BINDING]))
    factory.register(
        BINDING,
        lambda card, *_: MailboxTransport(
            broker, card, agent.mail_address, is_plain=agent.is_plain
        ),
    )
    return factory.create(agent.card)


class MailboxTransport(ClientTransport):
    """Sends the requests of a client to the mailbox of an agent."""

    def __init__(
        self, broker: CommandClient, card: AgentCard, mail_address: str, *, is_plain: bool = False
    ) -> None:
        self._card = card
        self._agent = RemoteAgent(broker, mail_address, is_plain=is_plain)

    async def send_message(
        self, request: SendMessageRequest, *, context: ClientCallContext | None = None
    ) -> SendMessageResponse:
        reply = await self._agent.send(request, None)
        return (
            SendMessageResponse(task=reply)
            if isinstance(reply, Task)
            else SendMessageResponse(message=reply)
        )

    async def send_message_streaming(
        self, request: SendMessageRequest, *, context: ClientCallContext | None = None
    ) -> AsyncGenerator[StreamResponse]:
        async for event in self._agent.stream(request, None):
            yield to_stream_response(event)

    async def get_task(
        self, request: GetTaskRequest, *, context: ClientCallContext | None = None
    ) -> Task:
        return apply_history_length(await self._agent.get(request.id, None), request)

    async def list_tasks(
        self, request: ListTasksRequest, *, context: ClientCallContext | None = None
    ) -> ListTasksResponse:
        return await self._agent.list(request, None)

    async def cancel_task(
        self, request: CancelTaskRequest, *, context: ClientCallContext | None = None
    ) -> Task:
        return await self._agent.cancel(request.id, None)

    async def subscribe(
        self, request: SubscribeToTaskRequest, *, context: ClientCallContext | None = None
    ) -> AsyncGenerator[StreamResponse]:
        async for event in self._agent.subscribe(request.id, None):
            yield to_stream_response(event)

    async def get_extended_agent_card(
        self, request: GetExtendedAgentCardRequest, *, context: ClientCallContext | None = None
    ) -> AgentCard:
        """Return the ordinary card, because the registry has only one card for each agent."""
        return self._card

    async def create_task_push_notification_config(
        self, request: TaskPushNotificationConfig, *, context: ClientCallContext | None = None
    ) -> TaskPushNotificationConfig:
        raise PushNotificationNotSupportedError

    async def get_task_push_notification_config(
        self,
        request: GetTaskPushNotificationConfigRequest,
        *,
        context: ClientCallContext | None = None,
    ) -> TaskPushNotificationConfig:
        raise PushNotificationNotSupportedError

    async def list_task_push_notification_configs(
        self,
        request: ListTaskPushNotificationConfigsRequest,
        *,
        context: ClientCallContext | None = None,
    ) -> ListTaskPushNotificationConfigsResponse:
        raise PushNotificationNotSupportedError

    async def delete_task_push_notification_config(
        self,
        request: DeleteTaskPushNotificationConfigRequest,
        *,
        context: ClientCallContext | None = None,
    ) -> None:
        raise PushNotificationNotSupportedError

    async def close(self) -> None:
        """Does nothing: the connection to the broker belongs to the program."""

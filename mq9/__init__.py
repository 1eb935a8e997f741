"""mq9: a durable mailbox broker for AI agents, and its Python client.

    async with mq9.connect() as client:
        inbox = await client.mailbox_create("agent.inbox", exist_ok=True)
        await client.send(inbox, "hello", priority="urgent")
        message = await client.receive(inbox)
        print(message.text)

Python imports each name when the program uses it for the first time (PEP 562). So the broker and
the command line, which also import this package, start without the client.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from mq9.client.agents.agent import Agent
    from mq9.client.agents.functions import current_task
    from mq9.client.agents.replay_check import ReplayReport
    from mq9.client.client import Client, connect
    from mq9.client.compat import Mq9Client
    from mq9.client.consumers.consumer import Consumer
    from mq9.client.data.content import Content
    from mq9.client.data.files import File
    from mq9.client.data.message import (
        Agents,
        Capability,
        DeliveryPause,
        GroupInfo,
        Mailbox,
        MailboxInfo,
        MailboxPage,
        Message,
        Priority,
        Receipt,
    )
    from mq9.client.data.plain_sends import plain_text
    from mq9.client.durable.running_task import RunningTask
    from mq9.client.durable.steps import StepOptions
    from mq9.client.durable.sync_running_task import SyncRunningTask
    from mq9.client.requests.registry import WatchUpdate
    from mq9.client.requests.schedules import Schedule
    from mq9.client.requests.webhooks import Webhook
    from mq9.client.sync import SyncClient, SyncConsumer, SyncTaskGroup, connect_sync
    from mq9.client.tasks.search import BulkResult, TaskCount
    from mq9.client.tasks.sync_task import SyncTask
    from mq9.client.tasks.task import (
        RetryLater,
        Task,
        TaskEvent,
        TaskFailed,
        TaskPage,
        TaskPause,
        TaskStatus,
    )
    from mq9.client.tasks.task_group import TaskGroup, TaskGroupStatus
    from mq9.client.tasks.task_records import Answered, Attempt, Part, Question, Step, TaskNode
    from mq9.client.transport.monitoring.health import Health
    from mq9.errors import (
        AlreadyExists,
        CapacityError,
        DeliveryLost,
        Forbidden,
        InternalError,
        Mq9Error,
        NotFound,
        RateLimited,
        RequestError,
        RequestTimeout,
        StorageError,
        TaskChanged,
        TaskEnded,
        UnavailableError,
    )
    from mq9.protocol.routing import Routing, RoutingCandidate
    from mq9.protocol.usage import Usage

__version__: Final = "0.11.0"  # `make docs` copies it to all packages

__all__ = [
    "Agent",
    "Agents",
    "AlreadyExists",
    "Answered",
    "Attempt",
    "BulkResult",
    "Capability",
    "CapacityError",
    "Client",
    "Consumer",
    "Content",
    "DeliveryLost",
    "DeliveryPause",
    "File",
    "Forbidden",
    "GroupInfo",
    "Health",
    "InternalError",
    "Mailbox",
    "MailboxInfo",
    "MailboxPage",
    "Message",
    "Mq9Client",
    "Mq9Error",
    "NotFound",
    "Part",
    "Priority",
    "Question",
    "RateLimited",
    "Receipt",
    "ReplayReport",
    "RequestError",
    "RequestTimeout",
    "RetryLater",
    "Routing",
    "RoutingCandidate",
    "RunningTask",
    "Schedule",
    "Step",
    "StepOptions",
    "StorageError",
    "SyncClient",
    "SyncConsumer",
    "SyncRunningTask",
    "SyncTask",
    "SyncTaskGroup",
    "Task",
    "TaskChanged",
    "TaskCount",
    "TaskEnded",
    "TaskEvent",
    "TaskFailed",
    "TaskGroup",
    "TaskGroupStatus",
    "TaskNode",
    "TaskPage",
    "TaskPause",
    "TaskStatus",
    "UnavailableError",
    "Usage",
    "WatchUpdate",
    "Webhook",
    "__version__",
    "connect",
    "connect_sync",
    "current_task",
    "plain_text",
]

# Searched in this order, because the last ones take longest to import.
_MODULES: Final = (
    "mq9.errors",
    "mq9.protocol.routing",
    "mq9.protocol.usage",
    "mq9.client.data.message",
    "mq9.client.data.plain_sends",
    "mq9.client.transport.monitoring.health",
    "mq9.client.client",
    "mq9.client.tasks.task",
    "mq9.client.tasks.task_records",
    "mq9.client.tasks.search",
    "mq9.client.agents.functions",
    "mq9.client.durable.steps",
    "mq9.client.sync",
    "mq9.client.requests.registry",
    "mq9.client.requests.schedules",
    "mq9.client.requests.webhooks",
    "mq9.client.compat",
)


def __getattr__(name: str) -> Any:
    if name in __all__:
        for module in map(import_module, _MODULES):
            if hasattr(module, name):
                globals()[name] = getattr(module, name)
                return globals()[name]
    if name == "tracing":  # It needs OpenTelemetry, which is optional.
        return import_module("mq9.tracing")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})

"""The configurations for push notifications, in private mailboxes of the gateway.

push_sender.py sends the notifications.

    a2a.push.HASH of the agent     one job for each configuration whose task has events to come
    a2a.push.HASH of a task        its configurations with their credentials, and how far each has
                                   been served

The hashes, the owner tokens and the keys of the messages come from the agent key. So all gateways
with this key share the configurations, and other clients can neither read nor add one. The caller
of these methods checks who owns the task.
"""

import hmac
import secrets
from contextlib import suppress
from typing import Any, Final

import msgspec
from a2a.types import TaskPushNotificationConfig
from a2a.utils.errors import InvalidParamsError
from google.protobuf.json_format import MessageToDict, ParseDict

from mq9.client.data.message import Message
from mq9.client.requests.commands import CommandClient
from mq9.client.requests.creating import open_mailbox
from mq9.common.config.limits import (
    A2A_PUSH_CONFIG_BYTES_MAX,
    A2A_PUSH_CONFIGS_MAX,
    A2A_PUSH_RETRY_S,
)
from mq9.common.net.networks import Networks, check_url
from mq9.errors import Mq9Error, NotFound
from mq9.integrations.a2a.conversations import SESSION_KEEP_S
from mq9.protocol.agent_names import owner_token
from mq9.protocol.shown_questions import ShownQuestions

FLAG: Final = "--push-networks"
_CONFIG: Final = "config"
_PROGRESS: Final = "progress"


class Subscription(msgspec.Struct):
    """A configuration as it is stored."""

    fields: dict[str, Any]  # the JSON of A2A
    media_type: str  # of the notifications
    version: str  # a changed configuration has another one
    after: int  # the notifications begin after this event
    is_0_3: bool = False  # the receiver expects whole tasks, in the JSON of A2A 0.3

    @property
    def config(self) -> TaskPushNotificationConfig:
        return ParseDict(self.fields, TaskPushNotificationConfig(), ignore_unknown_fields=True)


class Progress(msgspec.Struct):
    """How far one version of a configuration has been served."""

    version: str
    after: int  # the receiver has all events up to this one
    failures: int = 0  # of the next notification
    paused_s: float = 0.0  # the sum of the pauses after them
    # the id of the question of a subtask that the receiver has as the status of the task
    question: str = ""


class Job(msgspec.Struct):
    """A request to send the notifications for one version of a push configuration."""

    task_id: str
    config_id: str
    version: str
    caller: str


class PushConfigs:
    """The configurations for the tasks of one agent."""

    def __init__(
        self, client: CommandClient, mail_address: str, key: str, allowed: Networks
    ) -> None:
        """Open the configurations of an agent.

        `key` is the agent key. `allowed` are the networks that notifications may reach although
        they are not public.
        """
        self.mail_address = mail_address
        self.allowed = allowed
        self.shown = ShownQuestions()  # A caller can answer the question in a notification.
        self._client = client
        self._key = key
        self.jobs = self._address("")

    def _hash(self, *words: str) -> str:
        return hmac.digest(
            self._key.encode(), msgspec.json.encode([self.mail_address, *words]), "sha256"
        ).hex()[:32]

    def _address(self, task_id: str) -> str:
        address = f"a2a.push.{self._hash(task_id)}"
        return f"{address}~{owner_token(self._key, address)}"

    async def open(self) -> None:
        """Create the mailbox of the jobs. Raises Forbidden if the gateway may not use it."""
        await open_mailbox(self._client, self.jobs, {"retention": "until_acked"})
        await self._client.query(self.jobs, limit=1)

    def check(self, config: TaskPushNotificationConfig) -> None:
        """Raise InvalidParamsError if no notification with this configuration can be sent."""
        if config.ByteSize() > A2A_PUSH_CONFIG_BYTES_MAX:
            raise InvalidParamsError(
                f"a configuration for push notifications has at most {A2A_PUSH_CONFIG_BYTES_MAX} bytes"
            )
        in_headers = config.token + config.authentication.scheme + config.authentication.credentials
        if not (in_headers.isascii() and in_headers.isprintable()):
            raise InvalidParamsError(
                "the token and the credentials become HTTP headers, so they must be printable ASCII"
            )
        try:
            check_url(config.url, self.allowed, FLAG)
        except Mq9Error as failure:
            raise InvalidParamsError(failure.text.removeprefix("invalid request: ")) from None

    async def set(
        self,
        config: TaskPushNotificationConfig,
        media_type: str,
        after: int,
        caller: str,
        *,
        is_0_3: bool = False,
    ) -> None:
        """Store a configuration that has both ids.

        If it replaces one, it continues with the events that this one has not got.
        """
        task_id, address = config.task_id, self._address(config.task_id)
        await self._client.mailbox_create(
            address, exist_ok=True, ttl_s=SESSION_KEEP_S + A2A_PUSH_RETRY_S
        )
        subscription = Subscription(
            MessageToDict(config), media_type, secrets.token_hex(8), after, is_0_3
        )
        old = await self.find(task_id, config.id)
        if old is not None:
            progress = await self.progress(task_id, config.id, old)
            subscription.after = progress.after
            is_unchanged = old.fields == subscription.fields and old.is_0_3 == is_0_3
            if is_unchanged and not progress.failures:
                subscription = old
        elif len(await self.list(task_id)) >= A2A_PUSH_CONFIGS_MAX:
            raise InvalidParamsError(
                f"a task has at most {A2A_PUSH_CONFIGS_MAX} configurations for push notifications"
            )
        await self._write(_CONFIG, task_id, config.id, subscription)
        job = Job(task_id, config.id, subscription.version, caller)
        await self._client.send(
            self.jobs, msgspec.json.encode(job), key=self._hash(task_id, config.id)
        )

    async def find(self, task_id: str, config_id: str) -> Subscription | None:
        """The configuration with this id."""
        found = await self._read(_CONFIG, task_id, config_id)
        return msgspec.json.decode(found[0].payload, type=Subscription) if found else None

    async def list(self, task_id: str) -> tuple[TaskPushNotificationConfig, ...]:
        """The configurations of a task, in the order of their ids."""
        try:
            messages = await self._client.query(
                self._address(task_id), tags=[self._hash(_CONFIG, task_id)]
            )
        except NotFound:
            return ()
        configs = [
            msgspec.json.decode(message.payload, type=Subscription).config for message in messages
        ]
        return tuple(sorted(configs, key=lambda config: config.id))

    async def delete(self, task_id: str, config_id: str) -> None:
        """Delete a configuration, if it exists. Its job ends before the next notification."""
        for kind in (_CONFIG, _PROGRESS):
            for message in await self._read(kind, task_id, config_id):
                with suppress(NotFound):
                    await self._client.delete(self._address(task_id), message.msg_id)

    async def progress(self, task_id: str, config_id: str, subscription: Subscription) -> Progress:
        """Return how far the notifications for this version of a configuration have been sent."""
        for message in await self._read(_PROGRESS, task_id, config_id):
            progress = msgspec.json.decode(message.payload, type=Progress)
            if progress.version == subscription.version:
                return progress
        return Progress(subscription.version, subscription.after)

    async def save(self, job: Job, progress: Progress) -> None:
        """Store how far a job has come."""
        await self._write(_PROGRESS, job.task_id, job.config_id, progress)

    async def _write(
        self, kind: str, task_id: str, config_id: str, value: Subscription | Progress
    ) -> None:
        key, tag = self._hash(kind, task_id, config_id), self._hash(kind, task_id)
        await self._client.send(
            self._address(task_id), msgspec.json.encode(value), key=key, tags=[tag]
        )

    async def _read(self, kind: str, task_id: str, config_id: str) -> tuple[Message, ...]:
        try:
            return tuple(
                await self._client.query(
                    self._address(task_id), key=self._hash(kind, task_id, config_id)
                )
            )
        except NotFound:
            return ()

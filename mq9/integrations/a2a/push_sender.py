"""Sends an agent's push notifications: the events of each task in order, each at least once.

The gateways are a consumer group of the jobs in push_configs.py. A job follows its task for a
while, and then returns to the group, so that many tasks share few places. After a failure, it
returns for a pause. So the broker keeps all that must survive a restart.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import groupby
from operator import itemgetter
from typing import Final
from weakref import WeakValueDictionary

import msgspec
from a2a.server.events import Event
from a2a.types import Task
from msgspec.structs import replace

from mq9.client.client import Client
from mq9.client.data.message import Message
from mq9.client.requests.agent_key import VARIABLE, own_key
from mq9.client.tasks.task import ENDED, RetryLater
from mq9.common.base.backoff import pause_after
from mq9.common.base.shares import Shares
from mq9.common.config.limits import (
    A2A_PUSH_ACTIVE_MAX,
    A2A_PUSH_RETRY_S,
    WEBHOOK_CALLS_PER_USER_MAX,
    WEBHOOK_PAUSE_S_MAX,
)
from mq9.common.net.http_post import Outcome, post
from mq9.common.net.networks import Networks
from mq9.errors import Forbidden, Mq9Error, NotFound
from mq9.integrations.a2a.push_configs import Job, Progress, PushConfigs, Subscription
from mq9.integrations.a2a.records import encode, note_question, read_task
from mq9.integrations.a2a.remote_agent import HISTORY_EVENTS_MAX
from mq9.integrations.a2a.task_log import WAIT_S, NewEvents, Position, next_events
from mq9.integrations.a2a.version_0_3 import encode_task

log = logging.getLogger("mq9.integrations")

SLICE_S: Final = WAIT_S  # a job keeps its place for this time
RETURN_S: Final = 1.0  # and then leaves it to others for this time
BUSY_S: Final = 5.0  # the pause if there is no place, or the broker has a problem


@asynccontextmanager
async def push_notifications(
    client: Client, mail_address: str, allowed: Networks
) -> AsyncIterator[PushConfigs | None]:
    """Send the notifications of the agent at this address during the block.

    None: this gateway cannot offer them.

    The client is only for this purpose, because the broker limits the waiting requests of a
    connection.
    """
    key = own_key()
    configs = PushConfigs(client, mail_address, key, allowed)
    problem = "" if key else f"the credentials of the receivers need an agent key: set {VARIABLE}"
    try:
        if key:
            await configs.open()
    except Forbidden as failure:
        problem = failure.text
    if problem:
        log.warning("%s offers no push notifications: %s", mail_address, problem)
        yield None
        return
    sending = asyncio.create_task(_Sender(client, configs).run())
    try:
        yield configs
    finally:
        sending.cancel()
        await asyncio.wait([sending])


class _Sender:
    """The member of the consumer group in this gateway."""

    def __init__(self, client: Client, configs: PushConfigs) -> None:
        self._client = client
        self._configs = configs
        self._places = Shares(A2A_PUSH_ACTIVE_MAX)
        # by caller
        self._calls: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def run(self) -> None:
        """Process jobs until the task is cancelled."""
        while True:
            try:
                await self._configs.open()
                async with self._client.work(
                    self._configs.jobs, self._on_job, concurrency=A2A_PUSH_ACTIVE_MAX
                ) as worker:
                    await worker.wait()
            except Mq9Error as failure:
                log.warning("push notifications wait for the broker: %s", failure)
            await asyncio.sleep(BUSY_S)

    async def _on_job(self, message: Message) -> None:
        """Send the notifications of a job, and return when the job has ended."""
        try:
            job = msgspec.json.decode(message.payload, type=Job)
        except msgspec.MsgspecError:
            return  # other clients can send to the mailbox
        account = f"caller {job.caller}"
        if not self._places.has_capacity(account):
            raise RetryLater(BUSY_S)
        self._places.add(account)
        try:
            await self._serve(job)
        except NotFound:
            return  # the task has been deleted
        except Mq9Error as failure:
            raise RetryLater(BUSY_S, failure.code) from None
        finally:
            self._places.add(account, -1)

    async def _find(self, job: Job) -> Subscription | None:
        """Return the configuration of a job, or None if it has been deleted or replaced."""
        subscription = await self._configs.find(job.task_id, job.config_id)
        return (
            subscription
            if subscription is not None and subscription.version == job.version
            else None
        )

    async def _serve(self, job: Job) -> None:
        subscription = await self._find(job)
        if subscription is None:
            return
        progress = await self._configs.progress(job.task_id, job.config_id, subscription)
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + SLICE_S
        position = Position(progress.after, progress.question)
        while (left_s := end_s - now_s()) > 0:
            found = await next_events(
                self._client, self._configs.mail_address, job.task_id, position, left_s
            )
            if subscription.is_0_3 and found.events:
                found = await self._whole_task(job.task_id)
            position = found.position
            for generation, events in groupby(found.events, itemgetter(0)):
                if now_s() > end_s + SLICE_S:  # the receiver is slow
                    raise RetryLater(RETURN_S)
                for _, event in events:
                    if not await self._notify(job, progress, event):
                        return
                progress = Progress(
                    job.version,
                    generation,
                    question=position.question if generation == position.after else "",
                )
                await self._configs.save(job, progress)
            if found.has_ended:
                return
            progress.after = position.after
        raise RetryLater(RETURN_S)

    async def _whole_task(self, task_id: str) -> NewEvents:
        """Return the task as it is now, in place of all its events so far."""
        fields = {"limit": HISTORY_EVENTS_MAX, "questions_mark": "", "redact": True}
        reply = await self._client.command(
            "TASK.GET", self._configs.mail_address, task_id, fields=fields
        )
        position, task = Position.at(reply), read_task(task_id, reply)
        return NewEvents(position, [(position.after, task)], reply["state"] in ENDED)

    async def _notify(self, job: Job, progress: Progress, event: Event) -> bool:
        """Send one notification.

        False: there must be no further ones. Raises RetryLater if it has failed.
        """
        async with self._calls.setdefault(
            job.caller, asyncio.Semaphore(WEBHOOK_CALLS_PER_USER_MAX)
        ):
            subscription = await self._find(job)
            if subscription is None:
                return False
            note_question(self._configs.shown, event)
            outcome = await _post(subscription, event, self._configs.allowed)
        if not outcome.problem:
            return True
        pause_s = max(
            pause_after(progress.failures + 1, 1, WEBHOOK_PAUSE_S_MAX), outcome.retry_after_s
        )
        await self._configs.save(
            job,
            replace(progress, failures=progress.failures + 1, paused_s=progress.paused_s + pause_s),
        )
        if outcome.is_gone or progress.paused_s >= A2A_PUSH_RETRY_S:
            log.warning(
                "a receiver gets no more push notifications of %s: %s",
                self._configs.mail_address,
                outcome.problem,
            )
            return False
        raise RetryLater(pause_s, outcome.problem)


async def _post(subscription: Subscription, event: Event, allowed: Networks) -> Outcome:
    """POST an event to the configured URL, with the headers that the official SDK sends."""
    config = subscription.config
    headers = {"Content-Type": subscription.media_type}
    if config.token:
        headers["X-A2A-Notification-Token"] = config.token
    if config.authentication.scheme and config.authentication.credentials:
        headers["Authorization"] = (
            f"{config.authentication.scheme} {config.authentication.credentials}"
        )
    body = encode_task(event) if subscription.is_0_3 and isinstance(event, Task) else encode(event)
    return await post(config.url, headers, msgspec.json.encode(body), allowed)

"""Adds the tasks that wait in the broker for their ETA to `celery inspect scheduled`.

All workers get the command, but only one may list the tasks of a queue: the first that stores its
claim beside the bindings.
"""

import contextlib
import logging
import sys
from typing import Any, Final

from kombu.exceptions import KombuError

from mq9.client.data.wire import message_from
from mq9.errors import NotFound
from mq9.integrations.celery.link import Link
from mq9.integrations.celery.reader import Envelope, read_envelope
from mq9.integrations.celery.router import BINDINGS
from mq9.integrations.celery.target import digest

log = logging.getLogger("mq9.celery")

CLAIM_S: Final = 2.0  # `inspect` waits one second for the replies
LISTED_MAX: Final = 10_000  # of one queue; the worker starts no task while it reads them
TIMER_PRIORITY: Final = 6  # as Celery has it for an ETA


def extend_scheduled() -> None:
    """Replace the command, if this process is a worker."""
    control = sys.modules.get("celery.worker.control")
    if control is None or control.Panel.data["scheduled"].__module__ == __name__:
        return
    in_worker = control.Panel.data["scheduled"]

    def scheduled(state: Any, **options: Any) -> list[Any]:
        tasks, consumer = (
            list(in_worker(state, **options)),
            getattr(state.consumer, "task_consumer", None),
        )
        link = getattr(consumer.channel.connection, "link", None) if consumer else None
        if consumer and isinstance(link, Link):
            for queue in consumer.queues:
                try:
                    envelopes = link.call(delayed_tasks, link, queue.name, state.hostname)
                except KombuError as failure:
                    log.warning(
                        "cannot list the tasks with an ETA in the queue %r: %s", queue.name, failure
                    )
                else:
                    tasks += [_described(each, consumer, state.hostname) for each in envelopes]
        return tasks

    control.Panel.data.update(scheduled=scheduled, dump_schedule=scheduled)


async def delayed_tasks(link: Link, queue: str, worker: str) -> list[Envelope]:
    """Return the delayed tasks of a queue, earliest first; none if another worker lists them."""
    address, after = link.target.name("queue", queue), None
    envelopes: list[Envelope | None] = []
    with contextlib.suppress(NotFound):
        if (await link.client.mailbox_info(address)).delayed and await _claim(link, queue, worker):
            while after != "" and len(envelopes) < LISTED_MAX:
                page = await link.client.command("MSG.DELAYED", address, fields={"after": after})
                for item in page["messages"]:
                    message = link.client.channel.opened(address, message_from(item))
                    envelopes.append(read_envelope((await message.loaded()).payload))
                after = page["next"]
    if len(envelopes) >= LISTED_MAX:
        log.warning("`inspect scheduled` stops after %d tasks of %s", len(envelopes), queue)
    return [each for each in envelopes if each and isinstance(each.get("headers"), dict)]


async def _claim(link: Link, queue: str, worker: str) -> bool:
    address, tags, own = (
        f"{link.target.namespace}.bindings",
        [f"s{digest(queue)}"],
        f"worker {worker}".encode(),
    )
    if claims := await link.read_all(address, tags):
        return claims[0].payload == own
    msg_id = await link.send(address, own, BINDINGS, tags=tags, ttl_s=CLAIM_S)
    if all(each.msg_id >= msg_id for each in await link.read_all(address, tags)):
        return True
    await link.client.delete(address, msg_id)
    return False


def _described(envelope: Envelope, consumer: Any, worker: str) -> dict[str, Any]:
    """The fields that Celery has for a task in a worker."""
    headers, properties = envelope["headers"], envelope["properties"]
    try:
        args, kwargs, _ = consumer.channel.Message(
            envelope, channel=consumer.channel, accept=consumer.accept
        ).decode()
    except KombuError, ValueError, TypeError, KeyError:
        args, kwargs = headers.get("argsrepr"), headers.get("kwargsrepr")
    request = {
        "id": headers.get("id"),
        "name": headers.get("task"),
        "type": headers.get("task"),
        "args": args,
        "kwargs": kwargs,
        "hostname": worker,
        "time_start": None,
        "acknowledged": False,
        "worker_pid": None,
        "delivery_info": {
            **properties["delivery_info"],
            "priority": properties.get("priority"),
            "redelivered": False,
        },
    }
    return {"eta": headers.get("eta"), "priority": TIMER_PRIORITY, "request": request}

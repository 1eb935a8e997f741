"""The rows of the table: how a client sets each option, and how a test sees that it applies.

A probe begins while the message waits, and returns whether the broker behaves as the option demands. It calls `interrupt` where
the broker must remember something, so that a restart or a change of leader also happens there.
"""

import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final

from tests.options.bridge import PAYLOAD_MAX
from tests.options.trial import (
    GROUP,
    MARGIN_S,
    MESSAGE,
    PAUSE_S,
    PLAIN,
    SESSION,
    TASK,
    WORK,
    OptionTrial,
    Sending,
    names,
)

TTL_S: Final = 600
DELAY_S: Final = 300
LIMIT_S: Final = 60
RETRY_S: Final = 50
ATTEMPTS: Final = 3
CONTENT: Final = random.Random(1).randbytes(PAYLOAD_MAX + 1)


async def others_overtake(scene: OptionTrial) -> bool:
    await scene.deliver("normal", PLAIN)
    scene.interrupt()
    return names([await scene.take(num_msgs=1), await scene.take()]) == ["normal", WORK]


async def tags_select(scene: OptionTrial) -> bool:
    await scene.deliver("other", Sending({"tags": ["red"]}))
    return names(await scene.fetch(tags=["red", "round"])) == [WORK]


async def key_replaces(scene: OptionTrial) -> bool:
    """It replaces a message that waits, and not one that a worker has."""
    await scene.deliver("newer", scene.option)
    messages = await scene.fetch()
    if names(messages) != ["newer"]:
        return False
    scene.advance(2)  # then the lease is stored
    scene.interrupt()
    assert await scene.has_lease(messages[0])
    await scene.deliver("newest", scene.option)
    return await scene.has_lease(messages[0])


async def fair_key_limits(scene: OptionTrial) -> bool:
    """With `key_limit` 1, the next message of the key waits until this one is done. Only a task needs a fencing token."""
    await scene.deliver("next", scene.option)
    [message] = await scene.fetch(num_msgs=1, fence=scene.kind == TASK)
    assert names([message]) == [WORK]
    scene.interrupt()
    scene.advance(2)
    if await scene.fetch():
        return False
    await scene.worker.ack(scene.box, GROUP, [message.msg_id], fence=message.fence or None)
    return names(await scene.fetch()) == ["next"]


async def lifetime_ends(scene: OptionTrial) -> bool:
    scene.advance_to(TTL_S - MARGIN_S)
    scene.interrupt()
    if not await scene.is_waiting():
        return False
    scene.advance_to(TTL_S + MARGIN_S)
    if await scene.is_waiting():
        return False
    return (
        scene.kind == MESSAGE
        or (await scene.worker.task_list(scene.box, limit=1)).tasks[0].reason
        == "the deadline has passed"
    )


async def delay_holds_back(scene: OptionTrial) -> bool:
    scene.advance_to(DELAY_S - MARGIN_S)
    scene.interrupt()
    if await scene.is_waiting():
        return False
    scene.advance_to(DELAY_S + MARGIN_S)
    return names([await scene.take()]) == [WORK]


async def attempt_ends(scene: OptionTrial) -> bool:
    message = await scene.take()
    scene.advance(LIMIT_S - 2)
    scene.interrupt()
    if not await scene.has_lease(message):
        return False
    scene.advance(4)
    return not await scene.has_lease(message)


async def attempts_end(scene: OptionTrial) -> bool:
    while scene.attempts <= ATTEMPTS and await scene.is_waiting():
        await scene.report(await scene.take(), "retry")
        scene.interrupt()
        scene.advance(PAUSE_S)
    return scene.attempts == ATTEMPTS and WORK in names(await scene.worker.query("jobs.dead"))


async def retry_waits(scene: OptionTrial) -> bool:
    await scene.report(await scene.take(), "retry")
    scene.interrupt()
    scene.advance(RETRY_S - 2)
    if await scene.is_waiting():
        return False
    scene.advance(4)
    return await scene.is_waiting()


async def group_counts(scene: OptionTrial) -> bool:
    """Each group has ended with the state of its task, and the last one with this work."""
    await scene.report(await scene.take(), "done")
    scene.interrupt()
    counted = [status.states for group in scene.groups if (status := await group.status()).ended]
    states = [{(await task.status()).state: 1} for task in scene.tasks]
    return counted == states and {"completed": 1} in counted


async def session_records(scene: OptionTrial) -> bool:
    """The worker knows the session, which has the message, and the end of each task."""
    message = await scene.take()
    is_known = (await scene.running(message)).message.headers.get("mq9-session", "").partition("@")[
        0
    ] == SESSION
    await scene.report(message, "done")
    scene.interrupt()
    record = await scene.sender.query(SESSION)
    events = [each.json() for each in record if each.tags == ["task"]]
    tasks = (await scene.worker.task_list(scene.box)).tasks
    has_ends = {(task.id.rpartition("/")[2], task.state) for task in tasks} <= {
        (each["task"], each["state"]) for each in events
    }
    return is_known and has_ends and [each.text for each in record].count(WORK) == scene.copies


async def context_arrives(scene: OptionTrial) -> bool:
    task = await scene.running(await scene.take())
    return "an earlier message" in [each["text"] for each in task.message.context]


async def file_arrives(scene: OptionTrial) -> bool:
    """The file remains after the time at which the broker removes unused files."""
    scene.advance(3700)
    task = await scene.running(await scene.take())
    return (await task.message.loaded()).payload == CONTENT


async def only_recipient_reads(scene: OptionTrial) -> bool:
    stored = await (await scene.connect()).query(scene.box)
    if scene.is_continued:
        assert stored.pop().payload == b""
    task = await scene.running(await scene.take())
    return all(each.seal_error for each in stored) and (
        task.message.sender,
        task.message.value,
    ) == ("planner", WORK)


async def archive_keeps(scene: OptionTrial) -> bool:
    """The mailbox removes other messages when they are acknowledged."""
    message = await scene.take()
    await scene.report(message, "done")
    scene.interrupt()
    await scene.deliver("other", PLAIN)
    await scene.report(await scene.take(), "done")
    scene.advance(PAUSE_S)
    kept = await scene.worker.query(scene.box)
    if not scene.is_continued:
        return message.msg_id in [each.msg_id for each in kept]
    return names(kept) == [WORK]


@dataclass(frozen=True)
class Option:
    """`headers` are those of a SEND, without `mq9-`, and `fields` their names in the broker."""

    sending: Sending
    applies: Callable[[OptionTrial], Awaitable[bool]]
    headers: str
    fields: str
    settings: dict[str, Any] = field(default_factory=dict)  # of the mailbox
    kinds: tuple[str, ...] = (MESSAGE, TASK)


_UNTIL_ACKED: Final = {"retention": "until_acked"}

OPTIONS: Final = {
    "priority": Option(Sending({"priority": "low"}), others_overtake, "priority", "tier"),
    "tags": Option(Sending({"tags": ["red", "round"]}), tags_select, "tags", "tags"),
    "key": Option(Sending({"key": "state"}), key_replaces, "key", "key", kinds=(MESSAGE,)),
    "fair key": Option(
        Sending({"fair_key": "acme"}), fair_key_limits, "fair-key", "fair_key", {"key_limit": 1}
    ),
    "time to live": Option(Sending({"ttl_s": TTL_S}), lifetime_ends, "ttl", "ttl_ms"),
    "delay": Option(Sending({"delay_s": DELAY_S}), delay_holds_back, "delay", "delay_ms"),
    "time limit": Option(
        Sending({"attempt_timeout_s": LIMIT_S}), attempt_ends, "attempt-timeout", "timeout_ms"
    ),
    "attempts": Option(
        Sending({"max_deliver": ATTEMPTS}), attempts_end, "max-deliver", "max_deliver"
    ),
    "retry delay": Option(
        Sending({"retry_delay_s": RETRY_S}), retry_waits, "retry-delay", "retry_delay_ms"
    ),
    "group": Option(
        Sending(is_in_group=True),
        group_counts,
        "task-group",
        "task_group task_index",
        kinds=(TASK,),
    ),
    "session": Option(Sending({"session": SESSION}), session_records, "session", "session"),
    "context": Option(
        Sending({"session": SESSION, "context": 1024}),
        context_arrives,
        "context",
        "context_bytes session_hash",
    ),
    "file": Option(
        Sending(content=CONTENT), file_arrives, "object files", "reference files", _UNTIL_ACKED
    ),
    "seal": Option(Sending({"seal_for": "translator"}), only_recipient_reads, "sealed", ""),
    "storage": Option(
        Sending({"storage": "archive"}), archive_keeps, "storage", "storage", _UNTIL_ACKED
    ),
}

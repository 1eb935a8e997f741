"""The columns of the table. Each event sends the message, happens to it, and ends when the message waits for a worker again."""

import io
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import closing, redirect_stdout
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from mq9.cli.common.command import MailboxSession
from mq9.cli.mailboxes import dlq, mailbox
from mq9.client.data.wire import send_headers
from mq9.client.durable.running_task import Suspended
from mq9.nats.frames import Publish
from mq9.protocol.headers import header_dict
from tests.cluster.in_process_cluster import SLOTS
from tests.features.federation.linked_sites import Wire
from tests.options.trial import (
    GROUP,
    MESSAGE,
    PAUSE_S,
    PLAIN,
    SESSION,
    TASK,
    WORK,
    OptionTrial,
    Sending,
    options_of,
    payload_of,
)
from tests.protocols.speakers import Letter
from tests.protocols.visit import visit

_SHORT_S: Final = 10  # less than the time limit of the option


async def _begin(scene: OptionTrial) -> None:
    await scene.send()
    scene.wait_until_due()


async def question(scene: OptionTrial) -> None:
    await _begin(scene)
    running = await scene.running(await scene.take())
    with pytest.raises(Suspended):
        await running.ask("May I?")
    scene.advance(PAUSE_S)
    assert await scene.tasks[-1].answer("yes")


async def _update(scene: OptionTrial, **fields: object) -> str:
    """A worker takes the task, and sends a TASK.UPDATE. Returns the id of the task."""
    await _begin(scene)
    message = await scene.take()
    scene.is_continued = "wait" in fields
    # the id of a sealed task has a further part
    task = message.task.rpartition("/")[2].partition(".")[0]
    await scene.worker.command(
        "TASK.UPDATE", scene.box, task, fields={"fence": message.fence, **fields}
    )
    return task


async def sleep(scene: OptionTrial) -> None:
    await _update(
        scene,
        wait={
            "until_ms": round(
                (scene.now_s + scene.sending.options.get("delay_s", 0) + _SHORT_S) * 1000
            )
        },
    )
    scene.advance(PAUSE_S)


async def signal(scene: OptionTrial) -> None:
    task = await _update(scene, wait={"signals": ["paid"]})
    scene.advance(PAUSE_S)
    value = {"$sealed": "AAAA"} if "seal_for" in scene.sending.options else True
    await scene.sender.command(
        "TASK.SIGNAL", scene.box, task, fields={"name": "paid", "value": value}
    )


async def cleanup(scene: OptionTrial) -> None:
    await _update(scene, steps=[{"kind": "cleanup", "name": "refund"}], state="failed")
    scene.advance(PAUSE_S)


async def retry(scene: OptionTrial) -> None:
    await _begin(scene)
    await scene.report(await scene.take(), "retry")
    scene.advance(PAUSE_S)


async def cancellation(scene: OptionTrial) -> None:
    """A worker has the first message, unless it is delayed. The test is about the second one, which has the same option."""
    await scene.send("canceled")
    is_delayed = "delay_s" in scene.sending.options
    message = None if is_delayed else await scene.take()
    if scene.kind == TASK:
        await scene.tasks[-1].cancel()
    elif message is not None:
        await scene.worker.delete(scene.box, message.msg_id)
    else:
        await scene.sender.delayed_cancel(scene.to, scene.receipts[-1].delay_id)
    scene.gone.add("canceled")
    await scene.send()


async def time_limit(scene: OptionTrial) -> None:
    """The limit of the mailbox ends the first attempt."""
    await scene.worker.mailbox_update(scene.box, attempt_timeout_s=_SHORT_S)
    await _begin(scene)
    message = await scene.take()
    await scene.worker.mailbox_update(scene.box, attempt_timeout_s=0)
    scene.advance(PAUSE_S)
    assert not await scene.has_lease(message)


async def lost_lease(scene: OptionTrial) -> None:
    await _begin(scene)
    await scene.take(_SHORT_S)
    scene.advance(PAUSE_S)


async def frozen_worker(scene: OptionTrial) -> None:
    """Its window stays open, and has capacity."""
    frozen = scene.site.nodes[0].client()
    config = {"window": 8, "ack_wait_ms": _SHORT_S * 1000, "fence": True, "hold": True}
    await _begin(scene)
    frozen.publish(f"MSG.FETCH.{scene.box}", {"group_name": GROUP, "config": config})
    scene.advance()
    assert len(frozen.outcomes) == 1
    frozen.freeze()
    scene.attempts += 1
    scene.advance(PAUSE_S)
    scene.at_end(frozen.close)


async def replacement(scene: OptionTrial) -> None:
    """The message replaces an older one without the option. In the control, only the older one has it."""
    key = scene.sending.options.get("key", "slot")
    is_control = scene.sending is PLAIN
    older = scene.option if is_control else PLAIN
    await scene.send("older", Sending({**older.options, "key": key}, older.content))
    scene.advance(older.options.get("delay_s", 0))
    scene.gone.add("older")
    await scene.send(WORK, scene.sending.plus(key=key))


async def redrive(scene: OptionTrial) -> None:
    await _begin(scene)
    await scene.report(await scene.take(), "dead")
    scene.advance(PAUSE_S)
    assert (
        await output_of(dlq.redrive(MailboxSession(server=scene.url), "jobs.dead", all_=True))
        == "1\n"
    )


async def schedule(scene: OptionTrial) -> None:
    async def run(name: str, sending: Sending) -> None:
        options = options_of(name, sending)
        seal: dict[str, Any] = {"seal_for": options["seal_for"]} if "seal_for" in options else {}
        headers = send_headers(options) | (
            {"mq9-task-group": "GROUP.0"} if sending.is_in_group else {}
        )
        await scene.sender.schedule(
            scene.to, 1, payload_of(name, sending), task=scene.kind == TASK, headers=headers, **seal
        )
        scene.advance(1.5)
        await scene.sender.schedule_remove(scene.to)

    scene.deliver = run
    await scene.send()


async def export_and_import(scene: OptionTrial) -> None:
    """The mailbox and its session move to a new broker."""
    await scene.send()
    scene.advance(PAUSE_S)
    files: dict[str, Any] = (
        {"files": str(scene.directory / "files")} if scene.sending.content else {}
    )
    session = MailboxSession(server=scene.url)
    exported = {
        each: await output_of(mailbox.export(session, each, **files))
        for each in (SESSION, scene.box)
    }
    await scene.open_site("new")
    for address, lines in exported.items():
        await output_of(
            mailbox.import_(MailboxSession(server=scene.url), address, **files),
            lines,
            scene.directory,
        )
    scene.kind = MESSAGE


async def federation(scene: OptionTrial) -> None:
    """A message waits in the outbox for the link. Tasks, files and contexts need it."""
    us, sender = scene.site, scene.sender
    await scene.open_site("eu", "us")
    scene.sender, scene.to = sender, f"{scene.box}@eu"
    needs_link = scene.kind == TASK or scene.sending.content or "context" in scene.sending.options
    if not needs_link:
        await scene.send()
        scene.advance(PAUSE_S)
    scene.wire = Wire(us, scene.site)
    scene.advance(2)
    if needs_link:
        await scene.send()


async def _interrupted(scene: OptionTrial, interrupt: Callable[[], None]) -> None:
    await scene.send()
    scene.advance(PAUSE_S)
    scene.interrupt = interrupt
    interrupt()


async def restart(scene: OptionTrial) -> None:
    await _interrupted(scene, scene.site.nodes[0].restart)


async def change_of_leader(scene: OptionTrial) -> None:
    """The clients stay connected to one broker, which leads the mailbox every second time."""
    cluster = scene.site.cluster
    assert cluster is not None

    def move_all() -> None:
        for slot in range(SLOTS):
            cluster.move(slot, "b" if cluster.leaders[slot][0] == "a" else "a")

    await _interrupted(scene, move_all)


async def next_agent(scene: OptionTrial) -> None:
    """The first agent does not start the task in time."""
    await scene.create("first")
    scene.to = "first"
    await scene.send(
        WORK,
        scene.sending.plus(
            headers={"mq9-alternatives": scene.box, "mq9-start-within": str(PAUSE_S)}
        ),
    )
    scene.to = scene.box
    scene.wait_until_due()
    scene.advance(PAUSE_S + 1)


async def rerun(scene: OptionTrial) -> None:
    await _begin(scene)
    await scene.report(await scene.take(), "dead")
    scene.advance(PAUSE_S)
    await scene.tasks[-1].retry()


async def other_protocol(scene: OptionTrial) -> None:
    agent = pytest.importorskip("tests.features.agent_protocols.failing_agent")
    await _begin(scene)
    scene.attempts += agent.take_and_crash(scene.site.nodes[0], scene.box)
    scene.advance(PAUSE_S)


async def written_with(protocol: str, scene: OptionTrial) -> None:
    """The message goes through this port first. The SEND of the client is then a duplicate, which only gets the ids."""
    pytest.importorskip(f"broker_node.protocols.{protocol}.extension")
    host, replies = scene.site.nodes[0], []

    async def write(send: Publish) -> None:
        if send.subject.endswith(scene.box.encode()):
            letter = Letter(send.payload, header_dict(send.header))
            try:
                await visit(host, protocol, lambda speaker: speaker.write(scene.box, letter))
            except Exception as failure:  # noqa: BLE001  # the bridge must still reply, and the assertion shows it
                replies.append({"error": failure})
            with closing(host.client()) as client:
                replies.append(client.command(f"MSG.SEND.{scene.box}", send.payload, send.header))

    scene.bridge.before_send = write
    await scene.send()
    scene.bridge.before_send = None
    assert [each.get("duplicate") for each in replies] == [True], replies


async def written_and_returned(protocol: str, scene: OptionTrial) -> None:
    await written_with(protocol, scene)
    if "delay_s" in scene.sending.options:
        assert not await scene.is_waiting()
    scene.wait_until_due()
    await visit(scene.site.nodes[0], protocol, lambda speaker: speaker.take_and_return(scene.box))
    scene.attempts += 1
    scene.advance(PAUSE_S)


async def output_of(
    command: Awaitable[None] | None, stdin: str = "", directory: Path | None = None
) -> str:
    """Run a command of `mq9` in this process. With a `directory`, it has a standard input."""
    assert command is not None, "the commands for mailboxes are asynchronous"
    out, own_stdin = io.TextIOWrapper(io.BytesIO(), "utf-8"), sys.stdin
    path = directory / "stdin" if directory is not None else Path(os.devnull)
    path.write_text(stdin, "utf-8")
    try:
        with path.open() as sys.stdin, redirect_stdout(out):
            await command
    finally:
        sys.stdin = own_stdin
    out.seek(0)
    return out.read()


@dataclass(frozen=True)
class Event:
    """`causes` are the commands, outcomes of an ACK, states of a task and headers that belong to the event."""

    happen: Callable[[OptionTrial], Awaitable[None]]
    causes: str = ""
    kinds: tuple[str, ...] = (MESSAGE, TASK)
    peers: str = ""
    is_cluster: bool = False
    is_slow: bool = False


EVENTS: Final = {
    "question": Event(
        question,
        "TASK.UPDATE TASK.ANSWER input-required auth-required if-generation if_generation",
        (TASK,),
    ),
    "sleep": Event(sleep, kinds=(TASK,)),
    "signal": Event(signal, "TASK.SIGNAL", (TASK,)),
    "compensation": Event(cleanup, kinds=(TASK,)),
    "retry": Event(retry, "retry release"),
    "cancellation": Event(
        cancellation, "TASK.CANCEL TASKGROUP.CANCEL MSG.CANCEL MSG.DELETE MAILBOX.DELETE canceled"
    ),
    "time limit": Event(time_limit, "MAILBOX.UPDATE"),
    "lost lease": Event(lost_lease),
    "frozen worker": Event(frozen_worker),
    "replacement": Event(replacement, kinds=(MESSAGE,)),
    "redrive": Event(redrive, "dead failed"),
    "schedule": Event(schedule, "SCHEDULE.SET"),
    "import": Event(export_and_import, "MSG.DELAYED imported is_imported"),
    "federation": Event(federation, "PEER.DATA", peers="eu"),
    "restart": Event(restart),
    "new leader": Event(change_of_leader, is_cluster=True),
    "next agent": Event(
        next_agent,
        "AGENT.SEND rejected capability alternatives start-within start_within_ms",
        (TASK,),
    ),
    "rerun": Event(rerun, "TASK.RETRY TASK.CORRECT", (TASK,)),
    "other protocol": Event(other_protocol, is_slow=True),
    "AMQP": Event(partial(written_and_returned, "amqp"), is_slow=True),
    "HTTP": Event(partial(written_and_returned, "http"), is_slow=True),
    "Kafka": Event(partial(written_with, "kafka"), is_slow=True),
}

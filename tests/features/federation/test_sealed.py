"""Sealed messages and tasks between two real servers."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

import mq9
from mq9.client.data.keys import new_key
from tests.cluster.load import pause
from tests.conftest import MakeServer
from tests.features.federation.linked_servers import (
    PATIENCE_S,
    TOKEN,
    eu_settings,
    next_message,
    us_settings,
)

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(600)]


async def book(city: str, task: mq9.RunningTask) -> list[str]:
    return [task.message.sender, city, await task.ask("Which day?")]


async def answer_question(task: mq9.Task) -> None:
    async for event in task.events():
        if event.value == "Which day?":
            assert await task.answer("Monday")


async def first_message(client: mq9.Client, address: str) -> mq9.Message:
    """Without a group, so that the client opens a copy. The mailbox may not exist yet."""
    while True:
        try:
            if messages := await client.fetch(address):
                return messages[0]
        except mq9.errors.NotFound:
            await pause(0.05)


async def test_messages_tasks_and_refused_messages_stay_sealed(
    start_server: MakeServer, tmp_path: Path
) -> None:
    eu = start_server(**eu_settings(tmp_path))
    us = start_server(**us_settings(eu.url))
    keys = {name: new_key(name) for name in ("planner", "translator")}
    agents = "\n".join(key.public_line() for key in keys.values())

    def connect(url: str, name: str) -> mq9.Client:
        return mq9.connect(
            url, token=TOKEN, key=keys[name].private_line(), agents=agents, timeout_s=PATIENCE_S
        )

    async with (
        asyncio.timeout(PATIENCE_S),
        connect(us.url, "planner") as planner,
        connect(us.url, "translator") as here,
        connect(eu.url, "translator") as there,
    ):
        for client in (here, there):
            for name in ("orders.in", "tasks", "chat"):
                await client.mailbox_create(name)
        for cluster, reader, other, session in (
            ("eu", there, here, "chat"),
            ("us", here, there, "chat@eu"),
        ):
            await planner.send(
                f"orders.in@{cluster}", cluster, seal_for="translator", session=session
            )
            for message in (
                await next_message(reader, "orders.in"),
                await first_message(other, "chat"),
            ):
                assert (message.sender, message.value) == ("planner", cluster)
            async with reader.work("tasks", book, sealed_only=True):
                task = await planner.submit(f"tasks@{cluster}", "Paris", seal_for="translator")
                await answer_question(task)
                assert await planner.task(task.id).result() == ["planner", "Paris", "Monday"]

        await planner.send("later@eu", "refused", seal_for="translator")
        assert (await first_message(here, "refused.eu")).value == "refused"
        await there.mailbox_create("later")
        redrive = [
            sys.executable,
            "-m",
            "mq9.cli",
            "dlq",
            "redrive",
            "refused.eu",
            "--all",
            "--server",
            us.url,
            "--token",
            TOKEN,
        ]
        await asyncio.to_thread(
            subprocess.run, [*redrive, "--key-file", keys["translator"].private_line()], check=True
        )
        message = await there.receive("later", sealed_only=True)
        assert (message.sender, message.value) == ("planner", "refused")

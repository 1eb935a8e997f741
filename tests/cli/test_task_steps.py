"""Steps, waits and signals in `mq9 task`."""

import itertools
import re
from pathlib import Path
from typing import Any

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from mq9.access.tenants import grants_of
from mq9.cli.tasks.task_values import signal_value
from mq9.client.data.keys import new_key
from mq9.testing.server import MemoryServer
from tests.cli.background import read_until, running
from tests.cli.conftest import Cli
from tests.client.clocked_client import clocked
from tests.support.asking import Family
from tests.support.server import ServerProcess

__all__ = ["clocked"]  # a fixture

pytestmark = pytest.mark.anyio

SHOP = """
import itertools
calls = itertools.count(1)

def write(topic):
    number = next(calls)
    if number == 1:
        raise ConnectionError("the model\\nis busy")
    return f"draft {number} about {topic}"

async def shop(topic, task):
    draft = await task.step("draft", write, topic, attempts=2, retry_delay_s=0)
    payment = await task.wait_for("paid")
    return [draft, payment]
"""


@pytest.mark.parametrize(
    ("words", "value"),
    [(b"true", True), (b"350", "350"), (b'{"cents": 350}\n', {"cents": 350}), (b"{paid", "{paid")],
)
def test_value_of_a_signal_is_read_like_an_answer(words: bytes, value: object) -> None:
    assert signal_value(words, None) == value


@pytest.mark.slow
def test_person_follows_steps_and_sends_a_signal(cli: Cli, box: str, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    # only a receiver gets results
    task = cli.ok("task", "submit", box, "tea").out.strip().replace(box.partition("~")[0], box)
    with (
        running(cli, "work", f"{tmp_path}/shop.py:shop", "--mailbox", box),
        running(cli, "task", "watch", task) as watch,
    ):
        watched = read_until(watch.stdout, "waiting: waits for the signal")
        shown = cli.ok("task", "show", task).out
        assert "paid" in cli.ok("task", "ls", box).out
        for _ in range(2):
            cli.ok("task", "signal", task, "paid", '{"cents": 350}', "--msg-id", "payment-1")
        watched += watch.stdout.read()
    for text in (shown, watched):
        failure, step = (line for line in text.splitlines() if "step draft" in line)
        assert "attempt 1 has failed" in failure
        assert "ConnectionError: the model is busy" in failure
        assert step.endswith("2 attempts  = draft 2 about tea")
    assert watched.count('  signal paid  = {"cents": 350}\n') == 1
    assert watched.endswith('["draft 2 about tea", {"cents": 350}]\n')
    assert [each["kind"] for each in cli.ok("task", "show", task, "--json").json["steps"]][:2] == [
        "failure",
        "step",
    ]
    assert "the task has ended" in cli("task", "signal", task, "paid").err


@pytest.mark.slow
async def test_long_timeline_is_shortened_and_runs_again_from_a_step(
    cli: Cli, box: str, shared_server: ServerProcess
) -> None:
    calls = itertools.count()

    async def write() -> str:
        return f"\x1b[2J{next(calls)} " + "word " * 100

    async def book(_: str, task: mq9.RunningTask) -> None:
        for page in range(100):
            await task.step(f"page {page}", write)
        raise mq9.TaskFailed("no paper")

    async with mq9.connect(shared_server.url) as client:
        task = await client.submit(box, "x")
        await client.work(box, book, until_empty=True)
        of_receiver = task.id.replace(box.partition("~")[0], box)
        short, whole = (
            cli.ok("task", "show", of_receiver),
            cli.ok("task", "show", of_receiver, "--all"),
        )
        assert " more lines\n" in short.out
        assert (
            "step page 30 " in short.out,
            "--all" in short.err,
            short.lines[-1].endswith("no paper"),
        ) == (False, True, True)
        assert (whole.out.count("word"), "\x1b" in whole.out) == (100 * 100, False)
        assert "page 100" in cli("task", "retry", task.id, "--from-step", "page 100").err
        cli.ok("task", "retry", task.id, "--from-step", "page 98")
        await client.work(box, book, until_empty=True)
    assert next(calls) == 102


@pytest.mark.slow
async def test_caller_gets_no_results_and_a_sealed_task_has_no_names(
    cli: Cli, box: str, shared_server: ServerProcess
) -> None:
    async def greet(name: str) -> str:
        return f"Dear {name}"

    async def letter(name: str, task: mq9.RunningTask) -> None:
        await task.on_abort("shred", greet, name)
        await task.step("greeting", greet, name)
        raise mq9.TaskFailed

    async with mq9.connect(shared_server.url, key=new_key("me").private_line()) as client:
        plain, sealed = (
            await client.submit(box, "Ada"),
            await client.submit(box, "Bob", seal_for="me"),
        )
        await client.work(box, letter, until_empty=True)
    of_caller, of_agent = (
        cli.ok("task", "show", f"{each}/{plain.id.rpartition('/')[2]}").out
        for each in (box.split("~", maxsplit=1)[0], box)
    )
    assert ("step greeting" in of_caller, "Dear Ada" in of_caller, "Dear Ada" in of_agent) == (
        True,
        False,
        True,
    )
    cleanup = next(line for line in of_agent.splitlines() if line.startswith("clean-up\t")).split(
        "\t"
    )[1]
    assert "clean-up of" in cli.ok("task", "show", cleanup).out
    short_id = f"{box}/{sealed.id.rpartition('/')[2].partition('.')[0]}"
    assert "step (sealed)" in cli.ok("task", "show", short_id).out
    assert {
        (each["name"], each["result"])
        for each in cli.ok("task", "show", short_id, "--json").json["steps"]
    } == {("", None)}


@pytest.mark.slow
def test_questions_of_the_subtasks_of_a_group(
    cli: Cli, box: str, shared_server: ServerProcess
) -> None:
    group, raw = cli.ok("task", "submit-many", box, stdin="a").out.strip(), shared_server.raw()

    def command(name: str, body: dict[str, Any]) -> dict[str, Any]:
        return raw.call(f"$mq9.AI.{name}".encode(), body)

    family = Family(command, box, f"children.{box.partition('~')[0]}")
    family.ask("Which day?")
    family.ask("Pay 1?", type="boolean")
    family.ask("Pay 2?", type="boolean")
    family.wait()
    assert "a subtask asks: Which day?" in cli.ok("task", "ls", box).out
    assert [line.split("\t")[2] for line in cli.ok("task", "group", "questions", group).lines] == [
        "Which day?",
        "Pay 1?",
        "Pay 2?",
    ]
    cli.ok("task", "group", "answer", group, "pay", "no")
    assert family.answers() == ["false", "false"]


@pytest.mark.slow
async def test_commands_work_in_a_tenant(tmp_path: Path) -> None:
    async def sell(_: str, task: mq9.RunningTask) -> None:
        await task.step("price", int, "12")
        raise mq9.TaskFailed(await task.wait_for("stop"))

    (key, user), access = new_api_key("ada"), tmp_path / "access"
    access.write_text(
        "\n".join(
            [user.replace("ada", "ada groups=tenant:acme", 1), "tenant acme", *grants_of("acme")]
        )
    )
    with MemoryServer(access_file=str(access)) as server:
        cli = Cli(server.url)
        cli.env["MQ9_TOKEN"] = key
        async with mq9.connect(server.url, token=key) as client:
            await client.mailbox_create("shop")
            task = await client.submit("shop", "tea")
            cli.ok("task", "signal", task.id, "stop", "sold out")
            await client.work("shop", sell, until_empty=True)
            shown = cli.ok("task", "show", task.id).out
            cli.ok("task", "retry", task.id, "--from-step", "")
            assert await task.steps() == []
    assert ("= 12\n" in shown, "signal stop  = sold out\n" in shown, "acme" in shown) == (
        True,
        True,
        False,
    )


@pytest.mark.slow
async def test_cleanup_is_not_exported_and_its_dead_letter_cleans_up(clocked: MemoryServer) -> None:
    cli = Cli(clocked.url)
    calls: list[str] = []

    async def undo() -> None:
        calls.append("undo")
        if len(calls) == 2:
            raise ConnectionError

    async def book(_: str, task: mq9.RunningTask) -> None:
        await task.on_abort("release", undo)
        await task.step("book", calls.append, "book")
        raise mq9.TaskFailed

    async with mq9.connect(clocked.url) as client:
        await client.mailbox_create("rooms", max_deliver=1, dead_letter="letters")
        await client.submit("rooms", "Lisbon")
        for _ in range(2):
            await client.work("rooms", book, until_empty=True)
            clocked.advance(3)
        assert [each["payload"] for each in cli.ok("mailbox", "export", "rooms").json_lines] == [
            "Lisbon"
        ]
        assert cli.ok("dlq", "redrive", "letters", "--all").out == "1\n"
        await client.work("rooms", book, until_empty=True)
    assert (calls, cli.ok("dlq", "ls", "letters").out) == (["book", "undo", "undo"], "")


@pytest.mark.slow
def test_bad_release_is_found_paused_and_rolled_back(cli: Cli, box: str, tmp_path: Path) -> None:
    good, bad = (f"{tmp_path}/{name}.py:released_shop" for name in ("good_shop", "bad_shop"))
    # agent names are unique on the shared server
    source = SHOP.replace("def shop", "def released_shop")
    (tmp_path / "good_shop.py").write_text(source)
    (tmp_path / "bad_shop.py").write_text(
        source.replace("def write(topic)", "def write(topic) -> int")
    )
    task = cli.ok("task", "submit", box, "tea").out.strip().replace(box.partition("~")[0], box)
    cli.ok("work", good, "--mailbox", box, "--until-empty")
    with running(cli, "task", "replay", box, bad) as check:
        assert ("would pause" in check.stdout.read(), check.wait()) == (True, 1)
    with running(cli, "task", "replay", box, good) as check:
        assert (check.stdout.read(), check.wait()) == (
            "open tasks with a journal: 1; none would pause\n",
            0,
        )
    cli.ok("task", "signal", task, "paid")
    cli.ok("task", "signal", task, "refunded")
    cli.ok("work", bad, "--mailbox", box, "--until-empty", "--worker-version", "v2")
    assert re.search(
        r"expected call\tstep 'draft'.*worker version\tv2",
        cli.ok("task", "show", task).out,
        re.DOTALL,
    )
    with running(cli, "work", good, "--mailbox", box):
        assert "draft 2 about tea" in cli.ok("task", "watch", task).out
    shown = cli.ok("task", "show", task).out
    assert re.search(r"unread signals\trefunded", shown)
    assert "\nattempt 2" not in shown

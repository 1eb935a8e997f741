"""`mq9 work`, and the commands around its agents."""

import asyncio
import os
import time
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

from mq9.cli.tasks.function_source import FunctionSource
from mq9.cli.tasks.task_values import answer_value
from tests.cli.background import read_until, running
from tests.cli.conftest import TIMEOUT_S, Cli
from tests.support.server import ServerProcess

TOKEN = "the token of the operator"
DOCUMENT = ""
DESK = """
async def triage(text, task):
    if text == "bad":
        raise ValueError("\\x1b[2J")
    return await task.call("billing", text)

async def billing(text, task):
    return [text, await task.ask("Refund?", type=bool)]
"""
SLOW = """
import sys
from . import words

def reloaded(text):
    print("started", flush=True)
    if text == "slow":
        sys.stdin.readline()
    return words.WORD
"""


@pytest.fixture(autouse=True)
def _in_empty_folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)


def user(server: ServerProcess, token: str) -> Cli:
    cli = Cli(server.url)
    cli.env["MQ9_TOKEN"] = token.strip()
    return cli


@pytest.mark.slow
@pytest.mark.server(token=TOKEN)
def test_one_command_grants_what_agents_need(server: ServerProcess) -> None:
    Path("desk.py").write_text(DESK)
    boss = user(server, TOKEN)
    web, back = (
        user(server, boss.ok("user", "add", name, "--key").out) for name in ("web", "billing")
    )
    boss.ok("grant", "agent", "billing")
    added = boss.ok(
        "user",
        "add",
        "front",
        "--key",
        "--agent",
        "front-desk",
        "--caller",
        "web",
        "--calls",
        "billing",
    )
    front = user(server, added.out)
    work = ("work", "desk:triage", "--name", "front-desk", "--max-deliver", "1")
    with running(front, *work) as first, running(back, "work", "desk.py:billing") as second:
        address = read_until(first.stdout, "ready").split()[-1]
        read_until(second.stdout, "ready")
        with running(web, "task", "submit", "front-desk", "good", "--wait") as waiting:
            task = read_until(waiting.stdout, "Refund? [boolean]").split()[1]
            assert "\n  billing\tinput-required" in web.ok("task", "info", task).out
            web.ok("task", "answer", task, "no")
            read_until(waiting.stdout, '["good", false]')
        failed = web("task", "submit", "front-desk", "bad", "--wait", "--fair-key", "anna")
        assert failed.code == 1
        assert "\x1b" not in read_until(first.stdout, "[2J")
    task = failed.err.split()[1]
    assert "desk.py" not in web.ok("task", "show", task).out
    shown = front.ok("task", "show", task).out
    assert all(text in shown for text in ("desk.py", "input\tbad"))
    assert web("task", "submit", "billing", "x").code == front("fetch", "billing").code == 4
    assert boss.ok("dlq", "list").out.startswith(f"{address}.dead\t1\t")
    assert "ValueError" in front.ok("dlq", "ls", "front-desk").out
    for words in (("--id", task[:-2]), ("-a", "--to", "Front-", "--key", "anna", "--since", "1h")):
        assert [each["id"] for each in boss.ok("task", "ls", *words, "--json").json["tasks"]] == [
            task
        ]
    assert not boss.ok("task", "ls", "-a", "--until", "1h").out

    web.ok("task", "retry", task)
    front.ok("schedule", "set", "front-desk", "daily", "--every", "1d", "--task")
    assert boss.ok("schedule", "ls").out.startswith(f"{address}\tdefault\t")
    scheduled = front.ok("schedule", "run", "front-desk").out.strip()
    assert web.ok("task", "show", scheduled, "--json").json["waiting"]
    Path("desk.py").write_text("def triage(text): return text.upper()")
    front.ok(*work, "--until-empty")
    assert [web.ok("task", "watch", each).lines[-1] for each in (task, scheduled)] == [
        "BAD",
        "DAILY",
    ]


@pytest.mark.slow
def test_reload_finishes_tasks_and_survives_errors(cli: Cli) -> None:
    Path("app").mkdir()
    for name, text in {"__init__": "", "main": SLOW, "words": "WORD = 'old'"}.items():
        Path(f"app/{name}.py").write_text(text)
    with running(cli, "work", "app/main.py:reloaded", "--reload") as worker:
        read_until(worker.stdout, "ready")
        task = cli.ok("task", "submit", "reloaded", "slow").out.strip()
        read_until(worker.stdout, "started")
        Path("app/words.py").write_text("WORD = ")
        read_until(worker.stdout, "has changed")
        worker.stdin.close()
        assert "SyntaxError" in read_until(worker.stdout, "waiting for a change")
        Path("app/words.py").write_text("WORD = 'new'")
        assert cli.ok("task", "submit", "reloaded", "fast", "--wait").out == "new\n"
        status = cli.ok("task", "show", task, "--json").json
        assert (status["result"], status["attempt"]) == ("old", 1)
        worker.terminate()
        assert worker.wait(TIMEOUT_S) == 0


@pytest.mark.slow
def test_reload_sees_a_change_right_after_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """The time of a file can be a tick of the kernel's clock earlier than its change."""
    monkeypatch.syspath_prepend(Path.cwd())  # restores the path that `load` changes
    file = Path("unfinished.py").resolve()
    file.write_text("WORD = ")
    source = FunctionSource("unfinished.py:reply")
    last_tick_s = time.time() - 0.01
    with pytest.raises(click.ClickException, match="has failed"):
        source.load()
    file.write_text("WORD = 'new'")
    os.utime(file, (last_tick_s, last_tick_s))
    assert asyncio.run(asyncio.wait_for(source.wait_for_change(), TIMEOUT_S)) == str(file)


@pytest.mark.slow
def test_wrong_function_is_explained(cli: Cli) -> None:
    for name in ("desk", "json"):
        Path(f"{name}.py").write_text(DESK)
    texts = {
        "desk": "like agents:",
        "dusk:f": "no module",
        "a/b.py:f": "no file",
        "desk:f": "triage, billing",
        "json:f": "rename",
    }
    for target, text in texts.items():
        assert text in cli("work", target).err


@pytest.mark.slow
@pytest.mark.parametrize(
    "payload",
    [b"\x89PNG\xff\x1b[2J", "\x1b]0;x\x07\x9b\u202e".encode(), b"[" * 900 + b"]" * 900],
    ids=len,
)
def test_no_input_controls_the_terminal(cli: Cli, box: str, payload: bytes) -> None:
    task = cli.ok("task", "submit", box, stdin=payload).out.strip()
    cli.ok("task", "cancel", task, "--reason", "\x1b[2J")
    for words in (
        ("task", "show", task),
        ("task", "show", task, "--json"),
        ("task", "watch", task),
        ("query", box),
    ):
        done = cli(*words)
        assert done.out
        assert "".join((done.out + done.err).split()).isprintable()


def test_answers_have_the_type_of_their_question() -> None:
    for words, kind, choices, wanted, value in (
        (b"false\n", None, [], "", False),
        (b"false", "text", [], "", "false"),
        (b"false", None, [], "string", "false"),
        (b"no", None, [], "", b"no"),
        (b"No", None, [], "boolean", False),
        (b"no", None, ["yes", "no"], "", "no"),
        (b"5", None, [], "", b"5"),
        (b"5", None, [], "integer", 5),
        (b"5", None, [5, 6], "", 5),
        (b"5", None, ["5"], "", "5"),
    ):
        assert repr(
            answer_value(
                words, kind, SimpleNamespace(id=".3", choices=choices, type=wanted, schema=None)
            )
        ) == repr(value)


PLACES = """
async def places(text, task):
    if text == "child":
        return await task.ask("Sure?")
    return text == "parent" and await task.call("approver", "child")
"""


@pytest.mark.slow
def test_parent_gives_up_its_place_by_default(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "places.py").write_text(PLACES)
    with (
        running(cli, "work", "places:places", "--name", "approver") as child,
        running(cli, "work", "places:places") as parent,
    ):
        for each in (child, parent):
            read_until(each.stdout, "ready")
        cli.ok("task", "submit", "places", "parent")
        assert cli.ok("task", "submit", "places", "other", "--wait").out == "false\n"

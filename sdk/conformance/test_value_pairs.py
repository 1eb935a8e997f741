"""A value arrives as it was sent, or an error names its field: docs/reference/clients.md#values.

One *peer* for each language serves all tests, with MQ9_EXACT_NUMBERS=1; the tests in each client's folder check its default.
Its mailboxes exist for values without a type (`any`), and for two records (`order`, `cart`):

    LANGUAGE.KIND.echo   stores its input in a step, and waits for a signal and an answer. It reports all four as progress,
                         and returns the answer
    LANGUAGE.KIND.call   sends its input to the mailbox in its tag, as input, signal and answer, and returns the result
"""

import asyncio
import json
import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from datetime import datetime
from itertools import product
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.common.files.exact_json import decode
from sdk.conformance.document_programs import command_for, source
from sdk.conformance.generated_values import (
    EDGES,
    LARGE,
    LONG_FRACTIONS,
    ORDINARY,
    WHOLE_FLOATS,
    differences,
    document,
    parse,
)
from sdk.conformance.sdks import LANGUAGES
from tests.cli.conftest import Cli
from tests.docs.code_blocks import ROOT, Example
from tests.support.browser import Browser
from tests.support.console import chromium, click, confirm, fill_in, text_has
from tests.support.server import ServerProcess

__all__ = ["chromium"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(300, func_only=True)]

PEERS = {
    "js": "peer.js",
    "go": "peer.go",
    "java": "Peer.java",
    "rust": "peer.rs",
    "csharp": "Peer.cs",
}
ROUNDING = ("js", "go", "rust")  # they take the nearest float of a small fraction
PLACES = ("input", "step", "signal", "answer", "result")
DEADLINE_S = 120  # only a peer that hangs reaches it
ORDER = {
    "account": 1323460789004140544,
    "ratio": 0.1,
    "paid": False,
    "due": "2027-01-04T09:30:00+01:00",
    "items": [],
}
SNAKE_CASE = ("python", "go", "rust")  # The other peers write `dryRun`.
ANY_SPELLING = ("java", "csharp")
ONE_WARNING_FOR_A_FIELD = ("go", "rust")  # The others have one for each key.
TAGS = [f"tag{number}" for number in range(9)]
PAYMENTS = ({"kind": "card", "digits": "4242"}, {"kind": "wallet", "owner": "Ana"})
CART: dict[str, Any] = {"tags": TAGS[::-1], "payment": PAYMENTS[0]}


def start_peer(language: str, url: str, scratch: Path, log: Path) -> subprocess.Popen[bytes]:
    folder, command = ROOT, [sys.executable, "-m", "sdk.conformance.python_peer"]
    if language in PEERS:
        folder = source(language)
        text = (Path(__file__).parent / "peers" / PEERS[language]).read_text()
        command = command_for(Example(language, text, 0), folder, scratch)
    variables = {"MQ9_URL": url, "MQ9_EXACT_NUMBERS": "1"}
    with log.open("wb") as errors:
        return subprocess.Popen(command, cwd=folder, env=os.environ | variables, stderr=errors)


@pytest.fixture(scope="module")
def logs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The file with the standard error of each peer."""
    folder = tmp_path_factory.mktemp("logs")
    return {language: folder / language for language in LANGUAGES}


@pytest.fixture(scope="module")
def broker(
    tmp_path_factory: pytest.TempPathFactory, logs: dict[str, Path]
) -> Iterator[ServerProcess]:
    """A broker with all peers."""
    with ExitStack() as stack:
        server = ServerProcess(
            tmp_path_factory.mktemp("broker"), monitor_port=0, storage="memory", embedding="none"
        )
        stack.callback(server.start().stop)
        with mq9.connect_sync(server.url) as client:
            for words in product(LANGUAGES, ("any", "order", "cart"), ("echo", "call")):
                client.mailbox_create(".".join(words), max_deliver=1)
        for language in LANGUAGES:
            peer = start_peer(
                language, server.url, tmp_path_factory.mktemp(language), logs[language]
            )
            stack.enter_context(peer)
            stack.callback(peer.kill)
        yield server


@pytest.fixture
async def client(
    broker: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[mq9.Client]:
    """It sees all digits."""
    monkeypatch.setenv("MQ9_EXACT_NUMBERS", "1")
    async with mq9.connect(broker.url, timeout_s=DEADLINE_S) as connected:
        yield connected


async def seen_by_worker(task: mq9.Task) -> dict[str, Any]:
    """The last progress of a task of `echo`."""
    events = [event async for event in task.events()]
    assert events[-1].state == "completed", events[-1]
    return dict(events[-2].value)


async def exchange(
    client: mq9.Client, caller: str, worker: str, kind: str, text: str
) -> dict[str, Any]:
    """What has arrived in each place."""
    job = await client.submit(f"{caller}.{kind}.call", decode(text), tags=[f"{worker}.{kind}.echo"])
    outcome = await job.result(timeout_s=DEADLINE_S)
    return await seen_by_worker(client.task(outcome["task"])) | {"result": outcome["result"]}


def changes(text: str, seen: dict[str, Any], way: str) -> list[str]:
    return list(differences(dict.fromkeys(PLACES, parse(text)), seen, way))


async def check_ways(client: mq9.Client, ways: list[tuple[str, str, str]]) -> None:
    """Each way has a caller, a worker and a value."""

    async def check(caller: str, worker: str, text: str) -> list[str]:
        try:
            seen = await exchange(client, caller, worker, "any", text)
        except mq9.Mq9Error as failure:
            return [f"{caller} to {worker}: {text:.50}: {failure}"]
        return changes(text, seen, f"{caller} to {worker}")

    found = await asyncio.gather(*(check(*way) for way in ways))
    assert not any(found), "\n".join(line for lines in found for line in lines)


def kept_by(*languages: str) -> tuple[str, ...]:
    """The values that all these languages keep, according to the table of the manual."""
    exceptions = {WHOLE_FLOATS: {"js"}, LARGE: {"rust"}, LONG_FRACTIONS: set(ROUNDING)}
    kept: tuple[str, ...] = ORDINARY
    for values, unable in exceptions.items():
        if unable.isdisjoint(languages):
            kept += values
    return kept


async def test_nested_values_between_all_languages(client: mq9.Client) -> None:
    pairs = product(LANGUAGES, LANGUAGES)
    await check_ways(client, [(*pair, document(kept_by(*pair))) for pair in pairs])


async def test_whole_values(client: mq9.Client) -> None:
    """Each language sends and receives each value. The partners change from value to value."""
    ways = []
    for shift, text in enumerate(EDGES + LARGE[:3] + LONG_FRACTIONS):
        able = [language for language in LANGUAGES if text in kept_by(language)]
        for index, caller in enumerate(able):
            ways.append((caller, able[(index + shift) % len(able)], text))
    await check_ways(client, ways)


async def test_declared_types_between_all_languages(client: mq9.Client) -> None:
    """A time stays the same moment. Java adds the name of its zone, except for JavaScript's `Date`."""

    def with_moment(order: dict[str, Any]) -> dict[str, Any]:
        return order | {"due": datetime.fromisoformat(order["due"].removesuffix("[Europe/Berlin]"))}

    zoned = ORDER | {"due": f"{ORDER['due']}[Europe/Berlin]"}
    for caller, worker in product(LANGUAGES, LANGUAGES):
        order = zoned if caller == "java" and worker != "js" else ORDER
        seen = await exchange(client, caller, worker, "order", json.dumps(order))
        for place in PLACES:
            assert with_moment(seen[place]) == with_moment(ORDER), (caller, worker, place)
        if caller == worker == "java":
            assert seen == dict.fromkeys(PLACES, zoned)


async def test_misfit_names_its_field(client: mq9.Client) -> None:
    misfits = {"account": 1.5, "ratio": 2**53 + 1, "paid": "yes", "items": 7}
    for language, field in product(LANGUAGES, misfits):
        task = await client.submit(f"{language}.order.echo", ORDER | {field: misfits[field]})
        with pytest.raises(mq9.TaskFailed, match=field):
            await task.result(timeout_s=DEADLINE_S)


def letters_of(text: str) -> str:
    return text.replace("_", "").lower()


def spellings(*words: str) -> list[str]:
    """The ways in which the languages write a name of these words."""
    first, *others = words
    camel = first + "".join(map(str.title, others))
    snake = "_".join(words)
    return sorted({snake, snake.upper(), camel, camel[0].upper() + camel[1:]})


def by_letters(value: Any) -> Any:
    """The value with one spelling for all keys."""
    if not isinstance(value, dict):
        return value
    return {letters_of(key): by_letters(each) for key, each in value.items()}


async def echoed(client: mq9.Client, language: str, kind: str, value: Any) -> dict[str, Any]:
    """The input as a worker of `echo` has read it. Raises TaskFailed if it has refused it."""
    answer = ORDER if kind == "order" else CART  # A worker can refuse more answers than inputs.
    task = await client.submit(f"{language}.{kind}.echo", value)
    await task.signal("signal", answer)
    async for event in task.events():
        if event.state == "input-required":
            await task.answer(answer)
    await task.result()
    return dict(by_letters((await seen_by_worker(task))["input"]))


async def test_spelling_of_names(client: mq9.Client, logs: dict[str, Path]) -> None:
    """A key in another spelling arrives, or an error or a warning names its field."""
    unpaid = {key: value for key, value in ORDER.items() if key != "paid"}
    ways: list[tuple[str, tuple[str, dict[str, Any]], str]] = [
        *product(LANGUAGES, [("order", unpaid)], spellings("paid")),
        *product(LANGUAGES, [("cart", CART)], spellings("dry", "run")),
    ]
    for language, (kind, others), key in ways:
        try:
            seen = await echoed(client, language, kind, others | {key: True})
        except mq9.TaskFailed as failure:
            report = failure.reason
        else:
            if seen.get(letters_of(key)) is True:
                continue
            lines = logs[language].read_text().splitlines()
            has_one_warning = language in ONE_WARNING_FOR_A_FIELD
            report = "".join(line for line in lines if has_one_warning or key in line)
        assert letters_of(key) in letters_of(report), (language, key, report)


async def test_missing_fields(client: mq9.Client) -> None:
    """A missing field has its default, or an error names it. It changes no other field."""
    for language, field in product(LANGUAGES, ("account", "ratio", "paid")):
        order = {key: value for key, value in ORDER.items() if key != field}
        try:
            seen = await echoed(client, language, "order", order)
        except mq9.TaskFailed as failure:
            report = failure.reason.lower()
        else:
            report = ""
            assert not seen.get(field), (language, field)
            assert all(seen[key] == order[key] for key in order if key != "due"), (language, field)
        assert not report or field in report, (language, field)
    for language in LANGUAGES:
        assert not (await echoed(client, language, "cart", CART)).get("dryrun"), language


async def test_sets_and_derived_types(client: mq9.Client) -> None:
    for caller, worker, payment in product(LANGUAGES, LANGUAGES, PAYMENTS):
        has_same_names = (caller in SNAKE_CASE) == (worker in SNAKE_CASE)
        if not has_same_names and worker not in ANY_SPELLING:
            continue  # The worker would refuse the caller's answer for its spelling.
        text = json.dumps(CART | {"payment": payment})
        seen = by_letters(await exchange(client, caller, worker, "cart", text))
        for place in PLACES:
            way = caller, worker, place
            assert seen[place]["payment"] == payment, way
            assert sorted(seen[place]["tags"]) == TAGS, way
        if worker == "python":
            assert seen["input"]["tags"] == TAGS, caller


async def test_numbers_that_a_language_does_not_keep(client: mq9.Client) -> None:
    for text in LARGE:
        task = await client.submit("rust.any.echo", {"amount": decode(text)})
        with pytest.raises(mq9.TaskFailed, match="amount"):
            await task.result(timeout_s=DEADLINE_S)
    for language, text in product(ROUNDING, LONG_FRACTIONS):
        seen = await exchange(client, language, language, "any", text)
        assert not changes(repr(float(text)), seen, language)
    for text in WHOLE_FLOATS:
        seen = await exchange(client, "python", "js", "any", text)
        assert not changes(str(int(float(text))), seen, "js")


async def until_question(task: mq9.Task) -> None:
    async for event in task.events():
        if event.state == "input-required":
            return


async def test_command_line(client: mq9.Client, broker: ServerProcess) -> None:
    async def run(*arguments: str) -> str:
        return (await asyncio.to_thread(Cli(broker.url).ok, "task", *arguments)).out

    for language in LANGUAGES:
        text = document(kept_by(language))
        submit = ("submit", f"{language}.any.echo", text, "--msg-id=typed")
        task = client.task((await run(*submit)).strip())
        await run("signal", task.id, "signal", text)
        await until_question(task)
        await run("answer", task.id, text)
        seen = await seen_by_worker(task) | {"result": parse(await run(*submit, "--wait"))}
        assert not changes(text, seen, language)


def enter_in_console(tab: Browser, url: str, text: str) -> tuple[str, dict[str, Any]]:
    """Type a value as input, signal and answer. Returns the task's id, and the input and result that the page shows."""
    tab.open(url)
    tab.wait_for(text_has("Submit the task"))
    tab.run(f"document.querySelector('form.try').answer.value = {json.dumps(text)}")
    tab.run(click("Submit the task"))
    tab.wait_for("document.querySelector('#signal-signal')")  # its dialog has the signal's name
    for button in (click("Send a signal"), click("Answer", ".answers")):
        tab.wait_for(button)
        tab.run(f"{fill_in('answer', text)}; {confirm()}")
        tab.wait_for("!document.querySelector('dialog[open]')")
    shown = {}
    for title in ("Input", "Result"):
        heading = (
            f"[...document.querySelectorAll('h2')].find((each) => each.textContent === '{title}')"
        )
        tab.wait_for(heading)
        text_of_page = f"{heading}.parentNode.querySelector('pre').textContent"
        show_all = f"{heading}.parentNode.querySelector('button')?.click()"
        visible = tab.run(f"{show_all}; {text_of_page}")
        # The console shows an invisible character as its code, such as U+200F.
        shown[title.lower()] = parse(re.sub(r"U\+(?=[0-9A-F]{4})", r"\\u", visible))
    return tab.run("location.hash").removeprefix("#/task/"), shown


async def test_console(client: mq9.Client, broker: ServerProcess, chromium: Browser) -> None:
    for language in LANGUAGES:
        await client.agent_register({"name": language, "mailbox": f"{language}.any.echo"})
        url, text = f"{broker.monitor_url}/console/#/agent/{language}", document(kept_by(language))
        task_id, shown = await asyncio.to_thread(enter_in_console, chromium, url, text)
        seen = await seen_by_worker(client.task(task_id))
        assert not changes(text, seen | shown, language)

"""Tasks in the web console, in a real browser: answers, the page of a task, and the search."""

import hashlib
import json
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from mq9.testing.server import MemoryServer
from tests.broker.console_tasks import BOX, DOCUMENT, boss, see, submit, tab, take, update
from tests.support.browser import Browser
from tests.support.console import (
    checked_command,
    chromium,
    click,
    confirm,
    fill_in,
    log_in,
    text_has,
)
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

__all__ = ["DOCUMENT", "boss", "chromium", "tab"]  # fixtures, and the access document of `server`
MARKUP = "<img src=x><b>bold</b>"

pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]


# What the agent asks for, the button, what the person types, and the type and payload of the answer.
ANSWERS: list[tuple[Any, str, str, tuple[str, str]]] = [
    (None, "No", "", ("json", "false")),
    (None, "Answer", "false", ("json", "false")),
    (None, "Answer", "2024", ("text", "2024")),
    ({"type": "boolean"}, "Yes", "", ("json", "true")),
    ({"type": "string"}, "Answer", "false", ("text", "false")),
    ({"type": "integer"}, "Answer", "9007199254740993", ("json", "9007199254740993")),
    ({"choices": [MARKUP, 12]}, MARKUP, "", ("text", MARKUP)),
    ({"choices": [MARKUP, 12]}, "12", "", ("json", "12")),
    ({"choices": [2**60, 2**60 + 1]}, str(2**60 + 1), "", ("json", str(2**60 + 1))),
]


def test_answers_keep_their_type(tab: Browser, boss: RawClient) -> None:
    tab.run(f"location.hash = '#/task/{BOX}/{submit(boss)}'")
    message = take(boss)
    for number, (ask, button, typed, expected) in enumerate(ANSWERS):
        update(boss, message, "input-required", event=f"Question {number}", ask=ask)
        tab.wait_for(
            f"document.querySelector('.question').innerText === 'Question {number}' && {click(button, '.answers')}"
        )
        if typed:
            tab.run(f"{fill_in('answer', typed)}; {confirm()}")
        tab.wait_for("!document.querySelector('.question, dialog[open]')")
        message = take(boss)
        assert (message["headers"]["mq9-type"], message["payload"]) == expected


def test_numbers_keep_their_digits(tab: Browser, boss: RawClient) -> None:
    task = submit(boss)
    tab.run(f"location.hash = '#/task/{BOX}/{task}'")
    message = take(boss)
    step = {"kind": "step", "name": "find", "key": "k", "value": {"result": {"post": 2**60}}}
    update(boss, message, "working", steps=[step])
    update(boss, message, "input-required", event={"account": -(2**62) - 1})
    see(tab, f'"post":{2**60}', f'"account":{-(2**62) - 1}')

    checked_command(boss, f"MSG.SEND.{BOX}", b"yes", mq9_task=task)
    numbers = ["98765432109876543.21", "123456789.123456789", str(2**70)]
    end = {"fence": take(boss)["fence"], "state": "completed", "result": ["NUMBERS"]}
    body = json.dumps(end).replace('"NUMBERS"', ",".join(numbers))
    checked_command(boss, f"TASK.UPDATE.{BOX}.{task}", body.encode())
    see(tab, *numbers)


def test_overview_reports_nothing_before_it_has_a_state(tab: Browser, boss: RawClient) -> None:
    submit(boss)
    update(boss, take(boss), "input-required", event="Which year?")
    see(tab, "1 task waits for an answer", "Input required")
    tab.run(f"{click('Log out', 'header')}; location.hash = '#//600'")
    tab.wait_for("window.firstVerdict ??= document.querySelector('.verdict h1')?.innerText")
    assert "attention" in tab.run("window.firstVerdict")


def test_page_explains_a_failure_and_runs_the_task_again(
    tab: Browser, boss: RawClient, server: ServerProcess, tmp_path: Path
) -> None:
    parts, file = [b"\xff<script>", b"</script>"], "ab" * 16
    content = b"".join(parts)
    for number, part in enumerate(parts):
        checked_command(boss, f"OBJECT.PUT.{BOX}", part, mq9_object=file, mq9_part=str(number))
    reference = {
        "id": file,
        "mailbox": BOX,
        "size": len(content),
        "parts": 2,
        "sha256": hashlib.sha256(content).hexdigest(),
    }
    task = submit(
        boss,
        {"note": MARKUP, "order": 2**53 + 1, "scan": {"$object": reference}},
        mq9_files=f"{file} 2 {BOX}",
    )
    tab.run(f"location.hash = '#/task/{BOX}/{task}'")
    see(tab, "Why it is waiting", MARKUP, "9007199254740993")
    message = take(boss)
    checked_command(
        boss,
        f"TASK.EMIT.{BOX}.{task}",
        {"fence": message["fence"], "number": 1, "parts": ["I read ", MARKUP]},
    )
    see(tab, f"I read {MARKUP}")
    failure = {"outcome": "dead", "reason": "no stock", "traceback": f"line 12 {MARKUP}"}
    checked_command(
        boss,
        f"MSG.ACK.{BOX}",
        {"group_name": "g", "msg_id": message["msg_id"], "fence": message["fence"], **failure},
    )
    see(tab, "Why it failed", "no stock", "host:7", f"line 12 {MARKUP}", "Dead letter")
    assert tab.run("!document.querySelector('main img')")
    assert tab.download(click("Download scan"), tmp_path) == content
    log_in(tab, server, "boss", "")
    # its dead letter is no second thing
    see(tab, "1 task has failed", "1 thing needs your attention")

    log_in(tab, server, "rita", f"task/{BOX}/{task}")
    see(tab, "Why it failed", "Attempt 1")
    assert not any(tab.run(text_has(text)) for text in ("no stock", "Traceback"))
    tab.run(f"{click('Retry')}; {confirm()}")
    see(tab, "Why it is waiting")
    update(boss, take(boss), "completed", result={"sent": True})
    see(tab, '"sent": true', "Attempt 2")


def test_page_says_why_an_agent_has_the_task(tab: Browser, boss: RawClient) -> None:
    checked_command(
        boss, "AGENT.REGISTER", {"name": "sorter", "mailbox": BOX, "description": "sorts letters"}
    )
    task = checked_command(
        boss, "AGENT.SEND", b"x", mq9_task="new", mq9_capability="sorts letters"
    )["task"]
    tab.run(f"location.hash = '#/task/{BOX}/{task}'")
    see(tab, "Why this agent", "best fit", "sorter", "chosen")


def test_caller_answers_a_subtask_without_a_grant(
    tab: Browser, boss: RawClient, server: ServerProcess
) -> None:
    checked_command(boss, "MAILBOX.CREATE", {"name": "stamps"})
    task = submit(boss)
    child = {"fence": take(boss)["fence"], "key": "k", "sends": [{"to": "stamps", "payload": "x"}]}
    checked_command(boss, f"TASK.SUBMIT.{BOX}.{task}", child)
    ask = {"type": "boolean", "timeout_ms": 600_000, "default": True}
    update(boss, take(boss, "stamps"), "input-required", "stamps", event="By air?", ask=ask)
    log_in(tab, server, "rita", f"task/{BOX}/{task}")
    see(tab, "stamps asks", "By air?", "the answer is “Yes”", "↳ stamps")
    assert tab.run(
        "[...document.querySelectorAll('.tree li + li .track *')].map(each => each.className)"
    ) == [
        "waits",
        "works",
        "asks",
    ]
    tab.run(click("No", ".answers"))
    tab.wait_for("!document.querySelector('.question')")
    assert take(boss, "stamps")["payload"] == "false"


def test_sealed_task_shows_no_content_and_takes_no_answer(tab: Browser, boss: RawClient) -> None:
    task = submit(boss, b"CIPHER", mq9_sealed="1 key")
    update(
        boss,
        take(boss),
        "input-required",
        event={"$sealed": "CIPHER"},
        steps=[{"kind": "step", "name": "CIPHER", "value": {"$sealed": "CIPHER"}}],
    )
    for page, text in ((f"task/{BOX}/{task}", "Steps"), ("tasks", "Tasks in all")):
        tab.run(f"location.hash = '#/{page}'")
        see(tab, text, "Sealed: only the caller")
        assert not tab.run(f"{text_has('CIPHER')} || {click('Answer')} || {click('Send a signal')}")


def test_person_finds_tasks_by_id_time_agent_and_key(tab: Browser, boss: RawClient) -> None:
    checked_command(boss, "MAILBOX.CREATE", {"name": "other"})
    other = checked_command(
        boss, "MSG.SEND.other", b"x", mq9_task="new", mq9_msg_id="users/annabellesmith"
    )["task"]
    first, second = submit(boss, mq9_fair_key="a&b/c"), submit(boss)
    tab.run("location.hash = '#/tasks'")
    see(tab, "No tasks need")
    for name, value, expected in (
        ("id", f"{BOX}/{second[:12]}", [second]),
        ("id", "users/annabellesmith", [other]),
        ("until", "2020-01-01T00:00", []),
        ("key", "a&b/c", [first]),
        ("since", "2200-01-01T00:00", []),
        ("agent", "office", [first, second]),
        ("since", "2020-01-01T00:00", [first, second, other]),
    ):
        tab.run(
            f"document.querySelectorAll('.filters input').forEach(each => each.value = each.name === '{name}' ? '{value}' : '')"
        )
        tab.run("document.querySelector('.filters form').requestSubmit()")
        shown = "[...document.querySelectorAll('.selectable a')].map(each => each.hash.split('/').at(-1)).sort().join()"
        tab.wait_for(
            f"document.querySelector('.filters') && {shown} === {json.dumps(','.join(sorted(expected)))}"
        )


def test_retry_of_all_failed_tasks_spares_canceled_ones(tab: Browser, boss: RawClient) -> None:
    failed, canceled = submit(boss), submit(boss)
    update(boss, take(boss), "failed", reason=MARKUP)
    checked_command(boss, f"TASK.CANCEL.{BOX}.{canceled}", {})
    tab.run(f"location.hash = '#/tasks/{BOX}'")
    tab.wait_for(click("Retry all failed"))
    tab.wait_for(
        "document.querySelector('dialog[open] h2').innerText === 'Retry 1 task' && !document.querySelector('main img')"
    )
    tab.run(confirm())
    assert take(boss)["task"] == failed


def _step_lines(tab: Browser) -> list[str]:
    return [
        " ".join(each.split())
        for each in tab.run(
            "[...document.querySelectorAll('.steps li')].map(each => each.innerText)"
        )
    ]


def test_person_reads_steps_signals_and_retries_from_a_step(
    tab: Browser, boss: RawClient, server: ServerProcess
) -> None:
    task = submit(boss)
    steps = [
        {"kind": "failure", "name": "draft", "error": f"busy {MARKUP}", "duration_ms": 30},
        {
            "kind": "step",
            "name": "draft",
            "value": {"result": "Dear Ada", "types": ["Letter"]},
            "duration_ms": 1200,
        },
        {"kind": "step", "name": MARKUP, "value": {"result": "word " * 100 + "END"}},
    ]
    update(boss, take(boss), "working", steps=steps, wait={"signals": ["paid"]})
    log_in(tab, server, "rita", f"task/{BOX}/{task}")
    see(tab, "took 1.2 s, 2 attempts")
    assert not tab.run(text_has("Dear Ada"))

    log_in(tab, server, "boss", f"task/{BOX}/{task}")
    see(tab, "Dear Ada", "paid", f"busy {MARKUP}")
    assert not tab.run(text_has("Letter"))
    assert not tab.run(
        f"document.querySelector('main img, .verdict.bad, .verdict.warn') !== null || {text_has('END')}"
    )
    tab.run(click("word word", ".steps"))
    see(tab, "END")
    tab.run(f"{click('Send a signal')}; {fill_in('answer', '[350]')}; {confirm()}")
    (signal,) = checked_command(boss, f"TASK.SIGNALS.{BOX}.{task}", {"max_wait_ms": 20_000})[
        "signals"
    ]
    assert (signal["name"], signal["value"]) == ("paid", [350])

    update(boss, take(boss), "failed", reason="no stamps")
    see(tab, "no stamps", "[350]")
    tab.run(f"{click('Retry')}; {fill_in('from_step', '3')}; {confirm()}")
    tab.wait_for("document.querySelectorAll('.steps li').length === 3")  # with the signal
    update(boss, take(boss), "failed", steps=[{"kind": "cleanup", "name": "shred"}])
    see(tab, "registers compensation", "Compensation task")
    tab.run(click("…", ".facts"))
    see(tab, "Compensates")

    cleanup = take(boss)
    checked_command(
        boss,
        f"MSG.ACK.{BOX}",
        {
            "group_name": "g",
            "msg_id": cleanup["msg_id"],
            "fence": cleanup["fence"],
            "outcome": "dead",
        },
    )
    tab.wait_for(click("dead", ".facts"))
    tab.wait_for(click("Return all"))
    tab.run(confirm())
    assert take(boss)["task"] == cleanup["task"]


def test_dead_letter_resumes_its_task_or_stays(tab: Browser, boss: RawClient) -> None:
    gone, task = submit(boss), submit(boss)
    for _ in range(2):
        # the first one goes, and its letter stays
        checked_command(boss, f"MAILBOX.PURGE.{BOX}", {"what": "tasks"})
        update(boss, run := take(boss), "working", steps=[{"kind": "step", "name": "charge"}])
        checked_command(
            boss,
            f"MSG.ACK.{BOX}",
            {"group_name": "g", "msg_id": run["msg_id"], "fence": run["fence"], "outcome": "dead"},
        )
    tab.run(f"location.hash = '#/task/{BOX}/{task}'")
    tab.wait_for(click("dead", ".facts"))
    tab.wait_for(click("Return all"))
    tab.run(confirm())
    tab.wait_for(
        "document.querySelector('dialog').innerText.includes('1 not returned: the task cannot be resumed')"
    )
    resumed = take(boss)
    assert resumed["task"] == task
    update(boss, resumed, "completed")
    tab.run(f"{fill_in('allow_new', 'yes')}; {confirm()}")
    assert take(boss)["task"] not in (gone, task)


def test_page_draws_the_latest_of_many_steps(tab: Browser, boss: RawClient) -> None:
    task, message = submit(boss), take(boss)
    for first in range(0, 10_000, 100):
        steps = [
            {"kind": "step", "name": f"page {each}", "value": f"text {each}"}
            for each in range(first, first + 100)
        ]
        update(boss, message, "working", steps=steps)
    tab.run(f"location.hash = '#/task/{BOX}/{task}'")
    see(tab, "the latest 100 of 10,000")
    tab.run(click("Show earlier steps"))
    see(tab, "the latest 200 of 10,000")
    assert _step_lines(tab)[0] == "step page 9800 took 0 ms text 9800"
    update(boss, message, "completed", steps=[{"kind": "step", "name": "last"}])
    see(tab, "of 10,001", "last")


def test_overview_names_agents_that_block_each_other(chromium: Browser, tmp_path: Path) -> None:
    pairs = ((BOX, "stamps"), ("stamps", BOX))
    with (
        MemoryServer(storage="lmdb", data_dir=str(tmp_path), monitor_port=0) as server,
        RawClient("127.0.0.1", server.port) as client,
    ):
        client.connect()
        for address, _ in pairs:
            checked_command(client, "MAILBOX.CREATE", {"name": address})
            checked_command(client, f"MSG.SEND.{address}", b"x", mq9_task="new")
        for address, other in pairs:
            message = take(client, address)
            child = {
                "fence": message["fence"],
                "key": "k",
                "sends": [{"to": other, "payload": "x"}],
            }
            checked_command(client, f"TASK.SUBMIT.{address}.{message['task']}", child)
            update(client, message, "working", address, ack_wait_ms=600_000)
        server.advance(10)
        chromium.open(f"http://127.0.0.1:{server.server.monitor_port}/console/")
        see(chromium, " and mailbox ", " block each other", "Start more workers")
        chromium.open("about:blank")


def test_paused_call_is_decided(tab: Browser, boss: RawClient) -> None:
    task = submit(boss)
    pause = {"reason": "amount differs", "expected": "charge", "actual": "shop.py:17", "call": "c"}
    update(boss, take(boss), "", pause=pause)
    tab.run(f"location.hash = '#/tasks/{BOX}/open/waiting%3Dpaused'")
    see(tab, "amount differs", "shop.py:17", "Accept the recorded outcome for all")
    tab.run(f"location.hash = '#/task/{BOX}/{task}'")
    see(tab, "Why it is paused")
    tab.run(f"{click('Run the call as a new one')}; {confirm()}")
    update(boss, take(boss), "completed", steps=[{"kind": "warning", "name": "w"}])
    see(tab, "operator's decision", "runs as a new one", "Replay warnings")
    submit(boss)
    tab.run(f"location.hash = '#/tasks/{BOX}/all/warnings%3Don'")
    see(tab, "1 task")


def test_paused_task_shows_both_calls_and_resumes(
    tab: Browser, boss: RawClient, server: ServerProcess
) -> None:
    task = submit(boss)
    update(
        boss,
        take(boss),
        "",
        pause={"reason": "another call", "expected": "step 'charge'", "actual": MARKUP},
    )
    see(tab, "Roll the workers back")
    with urlopen(f"{server.monitor_url}/metrics", timeout=30) as metrics:  # noqa: S310  # the server of this test
        assert b"\nmq9_tasks_paused 1.0" in metrics.read()
    tab.run(f"location.hash = '#/task/{BOX}/{task}'")
    see(tab, "Why it is paused", "step 'charge'", MARKUP)
    tab.run(f"{click('Resume')}; {confirm()}")
    update(boss, take(boss), "input-required", event="Pay?", question_key="k", wait={"until_ms": 1})
    message = take(boss)
    see(tab, "Resumed")
    tab.wait_for(click("No"))
    update(boss, message, "input-required", event="Pay?", question_key="k")
    assert take(boss)["payload"] == "false"

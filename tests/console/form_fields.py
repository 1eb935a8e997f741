"""Fills in the console's forms with the keyboard, and asks the questions that have them."""

import json
from typing import Any

from tests.broker.console_tasks import BOX, submit, take, update
from tests.support.browser import Browser
from tests.support.console import click, confirm
from tests.support.raw import RawClient

FORM = "(document.querySelector('dialog[open] form') ?? document.querySelector('main form.try'))"
JSON_TEXT = f"{FORM}.querySelector('.fields > label > textarea:not([name])')"


def field(name: str) -> str:
    """A script whose value is the field with this name."""
    return f"{FORM}.elements.namedItem({json.dumps(name)})"


def write(tab: Browser, element: str, text: str) -> None:
    """Replace the text of a field."""
    tab.run(f"{element}.focus(); {element}.select()")
    tab.call("Input.dispatchKeyEvent", type="keyDown", commands=["deleteBackward"])
    if text:
        tab.call("Input.insertText", text=text)


def toggle(tab: Browser, label: str) -> None:
    """Tick or untick a check box."""
    labels = f"[...{FORM}.querySelectorAll('label.check')]"
    tab.run(
        f"{labels}.find((each) => each.innerText.includes({json.dumps(label)})).control.focus()"
    )
    tab.press(" ")


def form_says(tab: Browser, text: str) -> None:
    tab.wait_for(f"{FORM}.innerText.includes({json.dumps(text)})")


def is_refused(tab: Browser, text: str) -> None:
    tab.run(f"{FORM}.querySelector('.primary').click()")
    form_says(tab, text)


def ask_for(boss: RawClient, properties: dict[str, Any], **keywords: Any) -> str:
    """Let a new task ask for an object. Returns its id."""
    task = submit(boss)
    schema = {"type": "object", "properties": properties, **keywords}
    update(boss, take(boss), "input-required", event="How much?", ask={"schema": schema})
    return task


def open_answer(tab: Browser, task: str, address: str = BOX) -> None:
    """Go to the question of a task, and open its form."""
    page = json.dumps(f"#/question/{address}/{task}")
    tab.run(f"if (location.hash !== {page}) {{ main.replaceChildren(); location.hash = {page} }}")
    tab.wait_for(f"({click('Answer', '.answers')}, document.querySelector('dialog').open)")


def sent_answer(tab: Browser, boss: RawClient) -> Any:
    tab.run(confirm())
    return json.loads(take(boss)["payload"])

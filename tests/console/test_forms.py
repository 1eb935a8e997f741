"""A function gets exactly what its form has shown."""

import asyncio
import json
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

import pydantic
import pytest

import mq9
from tests.broker.console_tasks import DOCUMENT, boss, see, submit, tab, take, update
from tests.console import form_fields as form
from tests.console.form_fields import FORM, JSON_TEXT, is_refused, toggle, write
from tests.support.browser import Browser
from tests.support.console import confirm
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

__all__ = ["DOCUMENT", "boss", "tab"]  # fixtures, and the access document of `server`
pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]

ADDRESS = {"type": "object", "properties": {"city": {"type": "string", "default": "Rome"}}}
AMOUNT = {"type": "integer", "default": 250}
TEXTS = {"type": "array", "items": {"type": "string"}}


def test_emptied_field_never_becomes_its_default(tab: Browser, boss: RawClient) -> None:
    properties = {
        "amount": AMOUNT,
        "day": {"type": "string", "format": "date", "default": "2030-01-02"},
        "urgent": {"type": "boolean", "default": True},
        "home": ADDRESS | {"default": {"city": "Oslo"}},
        "office": {"anyOf": [ADDRESS, {"type": "null"}], "default": {}},
        "limit": {"type": ["integer", "null"], "default": 3},
        "tags": TEXTS | {"default": ["a"]},
        "copies": TEXTS,
        "note": {"type": "string"},
    }
    form.open_answer(tab, form.ask_for(boss, properties))
    for name, value in (("amount", "7"), ("day", "2031-01-02")):
        write(tab, form.field(f"/{name}"), "")
        is_refused(tab, f"{name} needs a value. Its default is ")
        tab.type(value)  # The focus is in that field.
    tab.run(f"{form.field('/urgent')}.selectedIndex = 0")
    is_refused(tab, "urgent needs a value")
    tab.press("ArrowDown", 40)
    toggle(tab, "With home")
    is_refused(tab, 'home needs a value. Its default is {"city":"Oslo"}')
    tab.press(" ")
    toggle(tab, "With office")
    write(tab, form.field("/limit"), "")
    tab.run(f"{FORM}.querySelector('.item button').click()")
    assert form.sent_answer(tab, boss) == {
        "amount": 7,
        "day": "2031-01-02",
        "urgent": True,
        "home": {"city": "Oslo"},
        "office": None,
        "limit": None,
        "tags": [],
        "copies": [],
    }


@dataclass
class Address:
    city: str = "Rome"


@dataclass
class Payment:
    amount: Decimal
    fee: Decimal = Decimal("2.50")
    count: int = field(default_factory=lambda: 9)
    serial: int = field(default_factory=lambda: 4711)
    tags: list[str] = field(default_factory=lambda: ["unseen"])
    to: Address | None = field(default_factory=Address)


class PydanticPayment(pydantic.BaseModel):
    amount: Decimal = pydantic.Field(ge=0, title="amount")
    fee: Decimal = Decimal("2.50")
    count: int = pydantic.Field(default_factory=lambda: 9, title="count")
    serial: int = pydantic.Field(default_factory=lambda: 4711, title="serial")
    tags: list[str] = pydantic.Field(default_factory=lambda: ["unseen"])
    to: Address | None = pydantic.Field(default_factory=Address)


def _fill_in_a_payment(tab: Browser, *, is_input: bool) -> None:
    tab.wait_for(form.field("/amount"))
    write(tab, form.field("/amount"), "5.10")
    if is_input:  # A card publishes no default that is a text.
        is_refused(tab, "ee needs a value")
        tab.type("2.50")
    assert tab.run(f"{form.field('/fee')}.value") == "2.50"
    is_refused(tab, "count needs a value")
    tab.type("1")
    toggle(tab, "Let the agent choose serial")
    tab.run(f"{FORM}.querySelector('.primary').click()")


@pytest.mark.anyio
@pytest.mark.parametrize("kind", [Payment, PydanticPayment])
async def test_function_gets_digits_and_no_unseen_default(
    kind: Any, tab: Browser, server: ServerProcess
) -> None:
    received: asyncio.Queue[Any] = asyncio.Queue()

    async def pay(payment: kind, task: mq9.RunningTask) -> None:
        answer = await task.ask("Once more?", type=kind)
        for each in (payment, answer):
            received.put_nowait(each)

    async with (
        mq9.connect(server.url, user="boss", password="b secret") as client,
        client.agent("payer") as payer,
        payer.work(pay),
    ):
        while "mq9_input_schema" not in str(await client.command("AGENT.DISCOVER", fields={})):
            pass
        await asyncio.to_thread(tab.run, "location.hash = '#/agent/payer'")
        await asyncio.to_thread(_fill_in_a_payment, tab, is_input=True)
        await asyncio.to_thread(tab.wait_for, "location.hash.startsWith('#/task/')")
        *_, address, task = tab.run("location.hash").split("/")
        await asyncio.to_thread(form.open_answer, tab, task, address)
        await asyncio.to_thread(_fill_in_a_payment, tab, is_input=False)
        for _ in range(2):
            got = await asyncio.wait_for(received.get(), 20)
            assert (str(got.amount), str(got.fee)) == ("5.10", "2.50")
            assert (got.count, got.serial, got.tags, got.to) == (1, 4711, [], None)


def test_numbers_keep_their_digits_and_their_type(tab: Browser, boss: RawClient) -> None:
    decimal = {"anyOf": [{"type": "number", "minimum": 0}, {"type": "string"}]}
    properties = {
        "rate": {"type": "number"},
        "count": {"type": "integer"},
        "prices": {"type": "object", "additionalProperties": decimal},
    }
    form.open_answer(tab, form.ask_for(boss, properties))
    toggle(tab, "Write JSON")
    write(tab, JSON_TEXT, '{"rate": 5.10, "count": 2.0, "prices": {"a": 5.10, "b": 5}}')
    tab.run(confirm())
    assert take(boss)["payload"] == '{"rate":5.10,"count":2,"prices":{"a":"5.10","b":5}}'


def test_json_and_fields_show_the_present_values(tab: Browser, boss: RawClient) -> None:
    properties = {"amount": AMOUNT, "count": {"type": "integer"}, "name": {"type": "string"}}
    form.open_answer(tab, form.ask_for(boss, properties | {"tags": TEXTS}, required=["name"]))

    def as_json() -> Any:
        toggle(tab, "Write JSON")
        return json.loads(tab.run(f"{JSON_TEXT}.value"))

    assert as_json() == {"amount": 250, "tags": []}
    toggle(tab, "Write JSON")
    write(tab, form.field("/amount"), "")
    write(tab, form.field("/count"), "1,5")
    assert as_json() == {"count": "1,5", "tags": []}
    form.form_says(tab, "The agent adds its defaults. amount: 250")

    for text, problem in (
        ("{", "is not JSON"),
        ('{"other": 1}', "cannot show Answer \u203a other"),
    ):
        write(tab, JSON_TEXT, text)
        toggle(tab, "Write JSON")
        form.form_says(tab, problem)
        assert tab.run(f"{JSON_TEXT}.checkVisibility() && {JSON_TEXT}.value") == text

    write(tab, JSON_TEXT, '{"count": 3, "name": "Ada", "tags": ["x"]}')
    toggle(tab, "Write JSON")
    is_refused(tab, "amount needs a value")
    tab.type("8")
    assert form.sent_answer(tab, boss) == {"amount": 8, "count": 3, "name": "Ada", "tags": ["x"]}


def test_errors_show_no_regular_expression(tab: Browser, boss: RawClient) -> None:
    pattern = r"^[A-Z']{2}\d+$"
    schema = {"type": "object", "properties": {"code": {"type": "string", "pattern": pattern}}}
    task = submit(boss)
    refusals = (
        f"Expected `str` matching regex {pattern!r} - at `$.code`",
        "code: String should match pattern '^(?!^[-+.]*$)[+-]?0*\\d*$'; name: Field required",
        "code: Invalid string: must match pattern /^[a-z]+$/u",
        f"code must be matched by {pattern} (was x)",
    )
    ask = {"schema": schema, "refusal": "; ".join(refusals)}
    update(boss, take(boss), "input-required", event="Code?", ask=ask)
    form.open_answer(tab, task)
    write(tab, form.field("/code"), "x")
    is_refused(tab, "code does not have the required format.")
    see(tab, "required format - at", "name: Field required", "(was x)")
    assert "^" not in tab.run("document.body.innerText")

"""The JSON Schema of a question: where it comes from, and who gets it."""

import json
from contextlib import aclosing
from dataclasses import dataclass, make_dataclass
from pathlib import Path
from typing import Any, Literal, cast

import msgspec
import pydantic
import pytest

import mq9
from mq9.cli.tasks.task_show import question_text
from mq9.client.tasks.json_schemas import schema_of
from mq9.integrations.a2a.records import read_events, read_task
from mq9.integrations.mcp_tasks import _elicitation
from mq9.protocol.schema_fields import HIDDEN_DEFAULT, INPUT_SCHEMA, fields_in
from tests.cluster.console_office import Contact, asked
from tests.support.keys import make_keys
from tests.support.server import ServerProcess

DOCUMENT = (
    "anyone may send, receive, manage >\ncheck cards card=reject\ncheck sealed unsealed=reject"
    "\nanyone may send, receive, manage $agents.>\nanyone may receive $agents\ncheck $agents.> card=reject"
)


@dataclass
class Review:
    verdict: Literal["ok", "wrong"]
    account: int = 2**60 + 1


@dataclass
class Payment:
    verdict: Literal["ok", "4111 1111 1111 1111"]


@dataclass
class Login:
    """A secret remark."""

    key: str = "secret"
    region: Literal["eu", "us"] = "eu"


class Order(pydantic.BaseModel):
    login: Login = Login()
    keys: list[str] = ["secret"]
    password: pydantic.SecretStr | None = pydantic.Field(cast(Any, "secret password"))
    count: int = 3


class Model(pydantic.BaseModel):
    total: float = pydantic.Field(alias="Total")
    marker: Any = object()  # pydantic warns that this default has no JSON


@pytest.mark.parametrize(
    ("kind", "names"),
    [(Review, ["verdict", "account"]), (Contact, ["name", "deputy"]), (Model, ["Total", "marker"])],
)
def test_class_has_its_fields(kind: Any, names: list[str]) -> None:
    assert [each.name for each in fields_in(schema_of(kind))] == names


def test_plain_unknown_and_huge_types_have_no_schema() -> None:
    huge = make_dataclass("Huge", [(f"field_{number}", int) for number in range(400)])
    assert [schema_of(each) for each in (bool, dict, Any, mq9.File, huge)] == [None] * 5


@pytest.mark.anyio
@pytest.mark.slow
async def test_callers_get_the_schema_unless_it_must_stay_hidden(
    server: ServerProcess, tmp_path: Path
) -> None:
    async def review(box: str, task: mq9.RunningTask) -> Any:
        return (await task.ask("Right?", type=Payment if box == "cards" else Review)).verdict

    async def question_in(box: str, **options: Any) -> tuple[mq9.Question, dict[str, Any]]:
        async with client.work(await client.mailbox_create(box), review):
            task = await client.submit(box, box, **options)
            question = await asked(task)
            name = task.id.partition("/")[2].partition(".")[0]
            stored = await client.command("TASK.GET", box, name, fields={"questions_mark": ""})
            await task.answer({"verdict": "ok"})
            assert await task.result() == "ok"
        return question, stored

    async with mq9.connect(server.url, **make_keys(tmp_path).options("translator")) as client:
        question, stored = await question_in("plain")
        assert (
            question_text(question)
            == f"Right? [verdict: ok | wrong; account: integer = {2**60 + 1}]"
        )
        assert "verdict" in json.dumps(_elicitation(question))
        assert "verdict" in str(read_task("t", stored).status.message.metadata)
        assert "verdict" in str(read_events("t", stored["events"][-1], stored))

        question, stored = await question_in("sealed", seal_for="translator")
        assert question.schema == schema_of(Review)
        assert "verdict" not in json.dumps(stored)

        question, _ = await question_in("cards")
        assert question.schema is None


@pytest.mark.anyio
@pytest.mark.slow
async def test_input_schema_survives_a_report_and_adds_no_field_to_it(
    server: ServerProcess,
) -> None:
    async def review(_: Review) -> None: ...

    async def pay(_: Payment) -> None: ...

    async def found(name: str, function: Any) -> Any:
        async with client.agent(name, card={"status": "busy"}) as me, me.work(function):
            await me.report(status="busy", load=1)
            return (await client.command("AGENT.DISCOVER", fields={"name": name}))["agents"][0]

    async with mq9.connect(server.url) as client:
        reviewer, payer = await found("reviewer", review), await found("payer", pay)
    assert (reviewer["status"], reviewer[INPUT_SCHEMA]) == ("busy", schema_of(Review))
    assert (payer["report"]["load"], payer.get(INPUT_SCHEMA)) == (1, None)
    assert reviewer["report"].keys() == payer["report"].keys()


async def card_with_schema(client: mq9.Client, name: str) -> dict[str, Any]:
    async with aclosing(client.agent_watch(prefix=name)) as updates:
        async for update in updates:
            if cards := [each for each in update.changed if INPUT_SCHEMA in each]:
                return dict(cards[0])
    raise AssertionError("the watch has ended")


@pytest.mark.anyio
@pytest.mark.slow
async def test_input_schema_replaces_and_hides_no_report(server: ServerProcess) -> None:
    async def review(_: Review) -> None: ...

    async with (
        mq9.connect(server.url) as client,
        client.agent("loaded", card={"status": "idle"}) as me,
    ):
        await client.agent_report({"name": "loaded", "status": "busy", "load": 3})
        async with me.work(review):
            found = await card_with_schema(client, "loaded")
            assert (found["status"], found["report"]["load"]) == ("busy", 3)
            await me.report(status="idle")
            found = await card_with_schema(client, "loaded")
            assert found["report"]["status"] == "idle"


@pytest.mark.anyio
@pytest.mark.slow
async def test_typed_input_publishes_no_free_text_and_no_report(server: ServerProcess) -> None:
    async def order(_: Order) -> None: ...

    async with (
        mq9.connect(server.url) as client,
        client.agent("shop", card={"status": "busy"}) as me,
        me.work(order),
    ):
        found = await card_with_schema(client, "shop")
    assert "report" not in found
    assert found["status"] == "busy"
    assert "secret" not in json.dumps(found)
    assert found[INPUT_SCHEMA]["properties"]["count"]["default"] == 3
    assert found[INPUT_SCHEMA]["$defs"]["Login"]["properties"]["region"]["default"] == "eu"


def test_question_hides_the_default_of_a_password() -> None:
    assert "secret password" not in json.dumps(schema_of(Order))


def test_schema_marks_the_defaults_that_it_does_not_show() -> None:
    class Inner(msgspec.Struct):
        number: int = msgspec.field(default_factory=lambda: 4)

    class Model(pydantic.BaseModel):
        number: int = pydantic.Field(default_factory=lambda: 4)
        tags: list[str] = pydantic.Field(default_factory=list)
        shown: int = 3

    def marked(schema: Any) -> list[str]:
        return [name for name, each in schema["properties"].items() if HIDDEN_DEFAULT in each]

    nested: Any = schema_of(list[Inner | None])
    assert marked(nested["$defs"]["Inner"]) == marked(schema_of(Model)) == ["number"]

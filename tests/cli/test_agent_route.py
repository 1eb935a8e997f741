"""`mq9 agent route`, its files, and the commands that send to a capability."""

from collections.abc import Iterator
from pathlib import Path
from secrets import token_hex

import pytest

import mq9
from mq9.cli.agents.agent_route import Decision
from mq9.cli.common.labelled_requests import LabelledRequest, is_file, parse
from mq9.protocol.routing import RoutingCandidate
from tests.cli.conftest import Cli
from tests.support.server import ServerProcess

TOKEN = "the token of the operator"
DOCUMENT = "user anna certificate=anna.example.org\n"


@pytest.mark.parametrize(
    "text",
    [
        'request,agent\n"pay, now",payments\nfly,\n',
        "\ufeffsep=;\r\nMy tests\r\n\r\nExpected Agent ;Note; Query\r\n payments;x;pay, now\r\n;;\r\n;;fly",
        'Requests\tAgent\n# payments\n"pay,\nnow" \tpayments\nRequests\tAgent\nfly\t\n',
        '{"request": "pay, now", "agent": "payments"}\n\n{"Text": "fly", "expected": null}\n',
        '[{"request": "pay, now",\n"agents": ["payments"]},\n{"request": "fly", "agent": ""}]',
    ],
)
def test_forms_of_a_file_give_the_same_requests(text: str) -> None:
    assert [row[1:] for row in parse(text)] == [("pay, now", ("payments",)), ("fly", ())]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("pay,payments", "no header"),
        ("request,agent\n", "no requests"),
        ("request,agent,Agent\na,b,c", "column agent twice"),
        ("request,agent\npay, now,payments", "line 2 has 3 of 2 columns"),
        ("request,agent\n\npay;payments", "line 3 has 1 of 2 columns"),
        ('request,agent\n"pay,payments\nfly,', "line 2 has a wrong quotation mark"),
        ("request,agent\n,payments", "line 2 needs a request"),
        (
            '{"request": "a", "agent": null}\n{"request": "b", "agnet": "c"}',
            "line 2 needs the fields",
        ),
        ('{"request": "a", "agent": null}\n{"request', "line 2 is not JSON"),
        ('{"request": "a", "agent": true}', "agent in line 1"),
    ],
)
def test_wrong_file_names_line_and_cause(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse(text)


def test_missing_file_is_not_taken_for_a_task() -> None:
    assert [is_file(text) for text in ("missing.CSV", "convert sales.csv", "tests", "x" * 999)] == [
        True,
        False,
        False,
        False,
    ]


@pytest.mark.parametrize(
    ("verdict", "outcome"), [("equally_fit", "equally_fit"), ("less_fit", "wrong")]
)
def test_equally_fit_agent_is_not_a_wrong_one(verdict: str, outcome: str) -> None:
    assert (
        Decision(
            LabelledRequest(2, "pay", ("a",)), "b", (RoutingCandidate("a", "a", 0.9, verdict),)
        ).outcome
        == outcome
    )


@pytest.fixture
def team(cli: Cli) -> Iterator[str]:
    """The tag of two agents, with which their names begin."""
    tag = f"t{token_hex(2)}"
    agents = {f"{tag}.tuner": "Tunes old pianos", f"{tag}.baker": "Bakes rye bread"}
    for name, description in agents.items():
        cli.ok("agent", "register", name, "-d", description, "--tag", tag)
    yield tag
    for name in agents:
        cli.ok("agent", "unregister", name)


@pytest.mark.slow
def test_dry_run_and_sending_agree(cli: Cli, team: str) -> None:
    agent, options = f"{team}.tuner", ("tune a piano", "--capability", "--agent-tag", team)
    assert cli.ok("agent", "route", "tune a piano", "-t", team).lines[0].split("\t")[::2] == [
        agent,
        "chosen",
    ]
    refused = cli("agent", "route", "book a flight", "-t", team, "--json")
    assert (refused.code, [each["verdict"] for each in refused.json["candidates"]]) == (
        5,
        ["below_threshold"] * 2,
    )
    assert cli.ok("send", *options, stdin="x").lines == [f"1 {agent}"]
    for verb in ("submit", "submit-many"):
        assert cli.ok("task", verb, *options, stdin="x").out.startswith(f"{agent}/")
    assert cli("send", *options, "--min-confidence", "100%", stdin="x").code == 5
    assert "need --capability" in cli("send", agent, "x", "--min-confidence", "0").err


@pytest.mark.slow
def test_refusal_names_the_command_that_moves_the_work(cli: Cli, team: str) -> None:
    route = ("agent", "route", "tune a piano", "-t", team)
    exclude = ("agent", "exclude", f"{team}.tuner")
    cli.ok(*exclude)
    assert f"`mq9 {' '.join(exclude)} --successor NAME`" in cli(*route).err
    assert "'bakr' is not registered" in cli(*exclude, "--successor", "bakr").err
    cli.ok(*exclude, "--successor", f"{team}.baker")
    assert cli.ok(*route).out.startswith(f"{team}.baker")
    cli.ok("agent", "restore", f"{team}.tuner")
    assert cli.ok(*route).out.startswith(f"{team}.tuner")


@pytest.mark.slow
@pytest.mark.server(token=TOKEN)
def test_name_of_a_tenant_does_not_change_routing(server: ServerProcess) -> None:
    cli = Cli(server.url)
    cli.env["MQ9_TOKEN"] = TOKEN
    replies = []
    for tenant in ("acme", "payroll"):
        with mq9.connect_sync(
            server.url, token=cli.ok("tenant", "add", tenant).out.strip(), tenant=tenant
        ) as client:
            client.agent_register({"name": "helpdesk", "description": "First-level IT support"})
            with pytest.raises(mq9.NotFound) as raised:
                client.agent_route("run payroll", timeout_s=60)
            replies.append(raised.value.candidates)
    assert replies[0] == replies[1] != ()


@pytest.mark.slow
def test_file_gives_accuracy_and_confusions(cli: Cli, team: str, tmp_path: Path) -> None:
    file = tmp_path / "requests.csv"
    file.write_text(
        f"request,agent\ntune a piano,{team}.Tuner\nbake bread,{team}.tuner\nbook a flight,None\nbake rye,{team}.*"
    )
    done = cli("agent", "route", str(file), "-t", team, "--json", "--min-accuracy", "0.8")
    assert (done.code, done.json["accuracy"]) == (1, 0.75)
    confusion = {
        "expected": [f"{team}.tuner"],
        "agent": f"{team}.baker",
        "count": 1,
        "requests": ["bake bread"],
    }
    assert done.json["confusions"] == [confusion]
    misspelled = cli(
        "agent", "route", "-", "-t", team, stdin=f"request,agent\nbake bread,{team}.bakr"
    )
    assert (
        f"line 2 expects the agent '{team}.bakr', which is not registered; did you mean '{team}.baker'?"
        in misspelled.err
    )

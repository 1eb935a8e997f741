"""mq9 policy try and mq9 policy examples, and topics on a real server"""

import base64
import json
from pathlib import Path

import anyio
import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from broker_node.cli.security.policy_examples import read_examples
from mq9.access.tenants import grants_of
from tests.cli.conftest import Cli
from tests.conftest import MakeServer
from tests.policy.samples import BANKING, CARD, EXAMPLES, HARMLESS, IBAN

TOKEN = "the token of the operator"
DOCUMENT = "tenant acme\n"


def test_files_are_tried_without_a_broker(offline: Cli, tmp_path: Path) -> None:
    attached = base64.b64encode(f"order,card\n7,{CARD}\n".encode()).decode()
    (tmp_path / "a.csv").write_text(f"id;card\r\nEMP-17;{CARD}\r\n", "utf-16", newline="")
    (tmp_path / "b.json").write_text(f'{{"text": "ä\\n{CARD}",\n "raw": "{attached}"}}', "utf-8")
    (tmp_path / "c.txt").write_text("nothing")
    rules = ("--rule", "card=reject staff=tag", "--rule", "pattern staff EMP-[0-9]+")
    result = offline("policy", "try", str(tmp_path), *rules)
    assert [Path(each).name for each in result.lines] == [
        "a.csv:2:1: staff",
        "a.csv:2:8: card",
        "b.json:1:14: card",
        "b.json:2:10: card (in an attachment, line 2)",
    ]
    assert (result.code, "read: 3, accept: 1, reject: 2" in result.err) == (1, True)
    shown = offline.ok("policy", "try", "-", "--rule", "card=tag", "--show", "--json", stdin=CARD)
    assert shown.json["matches"] == [{"kind": "card", "line": 1, "column": 1, "text": CARD}]
    assert "--rule" in offline("policy", "try", str(tmp_path)).err


@pytest.mark.parametrize(
    ("prefix", "text"),
    [
        ("", 'Examples\r\n\r\nTopic;Text\r\nHome_Loans;"Rates, please; now"\r\n;\r\n'),
        ("", '{"text": "Rates, please; now", "label": "home loans"}\n'),
        ("home-loans=", 'Text\r\n"Rates, please;\xa0now";;\r\n;;\r\n'),
        ("home-loans=", "# from the chat\n  Rates, please; now\n\n"),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_examples_as_people_save_them(
    tmp_path: Path, prefix: str, text: str, encoding: str
) -> None:
    (tmp_path / "examples").write_text(text, encoding, newline="")
    lines = read_examples([f"{prefix}{tmp_path / 'examples'}"])
    assert lines == ["example home-loans Rates, please; now"]


def test_wrong_example_names_file_and_line(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text,topic\nmy balance,banking\nmy card,card\n")
    with pytest.raises(mq9.Mq9Error, match=r"a\.csv: line 3: the name card is in use"):
        read_examples([str(tmp_path / "a.csv")])


async def _pay(_: str, task: mq9.RunningTask) -> str:
    await task.step("look up", str, CARD)
    for token in (CARD[:8], CARD[8:]):
        task.emit(token)
    return BANKING


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("workers", [1, 2])
async def test_rule_is_tried_tagged_and_enforced_in_a_tenant(
    start_server: MakeServer, document: Path, tmp_path: Path, workers: int
) -> None:
    key, user = new_api_key("ada")
    lines = [user.replace("ada", "ada groups=tenant:acme", 1), DOCUMENT, *grants_of("acme")]
    await anyio.Path(document).write_text("\n".join(lines))
    settings = {"workers": workers} if workers > 1 else {}
    server = start_server(access_file=str(document), token=TOKEN, **settings)
    cli = Cli(server.url)
    cli.env["MQ9_TOKEN"] = TOKEN
    rows = [line.split(None, 2) for line in EXAMPLES.splitlines()]
    table = tmp_path / "examples.jsonl"
    table.write_text("\n".join(json.dumps({"topic": row[1], "text": row[2]}) for row in rows))
    assert cli.ok("policy", "examples", str(table)).lines == ["banking: 4", "other: 4"]
    cli.ok("policy", "add", "check acme.> card=tag banking=tag")

    async with mq9.connect(server.url, token=key, timeout_s=60) as client:
        await client.mailbox_create("shop")
        task = await client.submit("shop", HARMLESS)
        await client.work("shop", _pay, until_empty=True)
        assert (await task.status()).tags == ("policy:card", "policy:banking")
        await client.send("shop", f"Hello\n{IBAN}")

        trial = ("policy", "try", "--mailbox", "shop", "--tenant", "acme")
        found = cli(*trial, "--rule", "card=reject iban=reject banking=reject")
        assert [each.replace(task.id, "ID") for each in found.lines] == [
            "message 2:2:1: iban",
            "task ID, result:1:2: banking",
            "task ID, step 1:1:2: card",
            "task ID, live output:1:1: card",
        ]
        assert (found.code, len(cli.ok(*trial).lines)) == (1, 3)

        cli.ok("policy", "add", "check acme.> card=reject banking=reject")
        attachment = {"raw": base64.b64encode(CARD.encode()).decode()}
        for payload in (BANKING, attachment):
            with pytest.raises(mq9.Forbidden, match="content policy"):
                await client.send("shop", payload)
        await client.send("shop", {"id": "be685390-0754-7034-8a1c-5f0e9d3b7c21"})


@pytest.mark.slow
@pytest.mark.anyio
async def test_topic_without_the_model_refuses_messages(
    start_server: MakeServer, document: Path, tmp_path: Path
) -> None:
    lines = (
        "anyone may send, receive, manage >\ncheck strict banking=reject\ncheck trial banking=tag"
    )
    await anyio.Path(document).write_text(f"{lines}\n{EXAMPLES}")
    offline = {"HF_HUB_CACHE": str(tmp_path / "no models"), "HF_HUB_OFFLINE": "1"}
    server = start_server(access_file=str(document), environment=offline)
    async with mq9.connect(server.url) as client:
        for name in ("strict", "trial"):
            await client.mailbox_create(name)
        await client.send("trial", HARMLESS, timeout_s=60)
        assert [each.tags for each in await client.query("trial")] == [["policy:unchecked"]]
        with pytest.raises(mq9.Mq9Error, match="content policy is missing or overloaded"):
            await client.send("strict", HARMLESS, timeout_s=2)
    assert "messages get no score for topics" in server.log

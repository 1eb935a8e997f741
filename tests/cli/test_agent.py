"""mq9 agent"""

import http.server
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.protocol.agent_names import address_of
from tests.cli.background import read_until, running
from tests.cli.conftest import Cli
from tests.support.server import ServerProcess

CARD = {
    "name": "cli.card.agent",
    "description": "paints aquarelles",
    "skills": [{"id": "paint", "name": "Paint"}],
}


def _names(cli: Cli, *arguments: str) -> list[str]:
    return [agent["name"] for agent in cli.ok("agent", *arguments, "--json").json["agents"]]


@pytest.mark.slow
def test_watch_prints_a_snapshot(cli: Cli) -> None:
    cli.ok("agent", "register", "watched.agent", "--description", "juggles torches")
    cli.ok("mailbox", "create", "watched.box", "--public")
    once = ("watch", "--prefix", "watched.", "--count", "1")
    update = cli.ok("agent", *once, "--json").json
    assert (update["is_snapshot"], update["changed"][0]["name"]) == (True, "watched.agent")
    assert cli.ok("mailbox", *once).out.split("\n")[:2] == [
        "snapshot of 1",
        "exists   watched.box",
    ]
    cli.ok("agent", "unregister", "watched.agent")
    cli.ok("mailbox", "rm", "watched.box", "--yes")


@pytest.mark.slow
def test_watch_shows_each_update_to_a_pipe_at_once(cli: Cli) -> None:
    cli.env.pop("PYTHONUNBUFFERED", None)
    with running(cli, "agent", "watch", "--prefix", "piped.") as watch:
        assert read_until(watch.stdout, "snapshot") == "snapshot of 0\n"


@pytest.mark.slow
def test_exclude_and_restore(cli: Cli) -> None:
    cli.ok("agent", "register", "benched.agent")
    cli.ok("agent", "exclude", "benched.agent")
    assert "benched.agent" not in _names(cli, "ls")
    assert "excluded" in cli.ok("agent", "ls", "--status", "any").out
    cli.ok("agent", "restore", "benched.agent")
    assert "benched.agent" in _names(cli, "ls")
    cli.ok("agent", "unregister", "benched.agent")


@pytest.mark.slow
def test_register_report_discover_unregister(cli: Cli) -> None:
    options = [
        "--description",
        "juggles chainsaws",
        "--tag",
        "cli-test",
        "--mailbox",
        "cli.agent.box",
    ]
    cli.ok("agent", "register", "cli.agent", *options)
    cli.ok(
        "agent",
        "report",
        "cli.agent",
        "--status",
        "busy",
        "--info",
        "3 in the air",
        "--field",
        "load=0.7",
    )
    assert _names(cli, "discover", "chainsaws", "--keywords") == ["cli.agent"]
    assert "cli.agent" in _names(cli, "discover", "somebody who can juggle")
    assert (
        cli.ok("agent", "discover", "chainsaws", "--keywords", "--explain").lines[0].split("\t")[-1]
        == "chainsaws"
    )
    line = cli.ok("agent", "discover", "chainsaws", "--keywords").lines[0].split("\t")
    assert line[:3] == ["cli.agent", "cli.agent.box", "busy"]
    assert line[-1] == "juggles chainsaws"
    assert "cli.agent" in _names(cli, "ls", "--tag", "cli-test")
    assert cli.ok("agent", "unregister", "cli.agent", "--json").json == {
        "unregistered": "cli.agent"
    }
    assert cli("agent", "unregister", "cli.agent").code == 5
    assert cli("agent", "report", "cli.agent").code == 5


def test_register_with_a_card(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "card.json"
    file.write_text(json.dumps(CARD))
    cli.ok("agent", "register", "cli.card.agent", "--card", str(file))
    assert _names(cli, "discover", "aquarelles", "--keywords") == ["cli.card.agent"]
    cli.ok(
        "agent",
        "register",
        "cli.card.agent",
        "--card",
        "-",
        stdin=json.dumps({**CARD, "description": "paints frescoes"}),
    )
    assert _names(cli, "discover", "aquarelles", "--keywords") == []
    cli.ok("agent", "unregister", "cli.card.agent")


@pytest.mark.parametrize("form", ["lines", "array"])
@pytest.mark.slow
def test_load_registers_all_agents_of_a_file(cli: Cli, tmp_path: Path, form: str) -> None:
    agents = [
        {"name": f"cli.load.{form}.{number}", "payload": f"loads cargo{form}"}
        for number in range(150)
    ]
    file = tmp_path / "agents.json"
    file.write_text("\n".join(map(json.dumps, agents)) if form == "lines" else json.dumps(agents))
    assert cli.ok("agent", "load", str(file), "--ttl", "1h", "--json").json == {"registered": 150}
    assert len(_names(cli, "discover", f"cargo{form}", "--keywords", "--limit", "200")) == 150


def test_bad_agent_has_its_place_and_others_register(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "agents.jsonl"
    file.write_text(
        '{"name": "cli.good.1"}\n{"name": \n{"name": "cli.bad", "ttl": "1h"}\n{"name": "cli.good.2"}\n'
    )
    done = cli("agent", "load", str(file))
    assert (done.code, done.out) == (1, "2 registered\n")
    assert f"error: {file}, line 2: " in done.err
    assert (
        f"error: {file}, line 3 (cli.bad): invalid request: ttl must be a whole number" in done.err
    )
    assert {"cli.good.1", "cli.good.2"} <= set(_names(cli, "ls"))
    done = cli("agent", "load", str(file), "--json")
    assert (done.code, done.json["registered"]) == (1, 2)
    assert [(each["place"], each["name"], each["code"]) for each in done.json["errors"]] == [
        (f"{file}, line 2", "", "INVALID_REQUEST"),
        (f"{file}, line 3", "cli.bad", "INVALID_REQUEST"),
    ]
    file = tmp_path / "agents.json"
    file.write_text('[{"name": "cli.fine"}, {"no": "name"}]')
    done = cli("agent", "load", str(file))
    assert (done.code, f"{file}, agent 2: agent name must not be empty" in done.err) == (1, True)


def test_file_that_nobody_can_read_is_a_wrong_argument(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "agents.json"
    file.write_text('[\n{"name": "one"},\n{"name": "two",\n}]')
    done = cli("agent", "load", str(file))
    assert (done.code, done.out) == (2, "")
    assert f"{file}: invalid request: line 3 is not JSON: the last comma must go" in done.err
    assert cli("agent", "load", str(tmp_path / "missing.json")).code == 2


def test_load_reads_a_folder_with_all_kinds_of_files(cli: Cli, tmp_path: Path) -> None:
    card = {
        "protocolVersion": "0.3.0",
        "name": "Wetter für Köln",
        "description": "forecasts Rhineland hail",
    }
    files = {
        "card.json": json.dumps(card).encode("utf-16"),
        "claude/reviewer.md": b"\xef\xbb\xbf---\r\ndescription: reviews heraldry\r\n---\r\n",
        "claude/README.md": b"# For people",
        "crew.yaml": b"scout:\n  role: Finds gazebos\n",
        "tasks.yaml": b"search:\n  description: Find gazebos\n  expected_output: A list\n",
        "node_modules/x/package.json": b'{"name": "x"}',
    }
    for name, data in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(data)
    done = cli.ok("agent", "load", str(tmp_path))
    assert (done.out, done.err) == ("3 registered\n", "fields that are not published: prompt\n")
    assert "describes tasks" in cli("agent", "load", str(tmp_path / "tasks.yaml")).err
    for word, name in (("hail", "Wetter für Köln"), ("heraldry", "reviewer"), ("gazebos", "scout")):
        assert _names(cli, "discover", word, "--keywords") == [name]


def test_text_with_a_line_separator_is_one_line(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "agents.jsonl"
    file.write_text(
        '{"name": "cli.separator", "description": "first\u2028second"}\n\n', encoding="utf-8"
    )
    assert cli.ok("agent", "load", str(file)).out == "1 registered\n"
    assert _descriptions(cli, "cli.separator") == ["first\u2028second"]
    cli.ok("agent", "unregister", "cli.separator")


def test_second_agent_with_a_name_replaces_nothing(cli: Cli, tmp_path: Path) -> None:
    for company in ("first", "second"):
        card = {
            "protocolVersion": "0.3.0",
            "name": "Hotel Agent",
            "description": f"books for the {company} company",
        }
        (tmp_path / f"{company}.json").write_text(json.dumps(card))
    done = cli("agent", "load", str(tmp_path))
    assert (done.code, done.out) == (1, "1 registered\n")
    assert (
        f"{tmp_path}/second.json (Hotel Agent): invalid request: {tmp_path}/first.json has the same name"
        in done.err
    )
    assert _descriptions(cli, "Hotel Agent") == ["books for the first company"]
    done = cli("agent", "load", str(tmp_path / "second.json"))  # the user wants this file
    assert (done.code, done.err) == (0, "replaced an earlier registration: Hotel Agent\n")
    assert cli.ok("agent", "load", str(tmp_path / "second.json")).err == ""  # nothing has changed
    assert _descriptions(cli, "Hotel Agent") == ["books for the second company"]
    cli.ok("agent", "unregister", "Hotel Agent")


@pytest.mark.slow
def test_import_replaces_only_an_agent_from_the_same_url(cli: Cli) -> None:
    cards = {
        company: {"name": "Spa Agent", "description": company, "protocolVersion": "0.3.0"}
        for company in ("one", "two")
    }
    answers = {
        f"/{company}.json": (200, json.dumps(card).encode()) for company, card in cards.items()
    }
    with _website(answers) as url:
        cli.ok("agent", "import", f"{url}/one.json", "--allow-private")
        done = cli("agent", "import", f"{url}/two.json", "--allow-private")
        assert (
            done.code,
            f"an agent with this name is registered from {url}/one.json" in done.err,
        ) == (1, True)
        assert _descriptions(cli, "Spa Agent") == ["one"]
        answers["/one.json"] = (200, json.dumps({**cards["one"], "description": "new"}).encode())
        cli.ok("agent", "import", f"{url}/one.json", "--allow-private")
        cli.ok("agent", "import", f"{url}/two.json", "--allow-private", "--name", "Spa Agent 2")
    assert _descriptions(cli, "Spa Agent") + _descriptions(cli, "Spa Agent 2") == ["new", "two"]


def test_import_reads_all_pages_of_an_mcp_registry(cli: Cli) -> None:
    def page(name: str, cursor: str | None) -> tuple[int, bytes]:
        server = {"name": f"io.example/{name}", "description": "x", "version": "1"}
        return 200, json.dumps(
            {"servers": [{"server": server}], "metadata": {"nextCursor": cursor}}
        ).encode()

    answers = {
        "/v0.1/servers?limit=1": page("a", "a:1"),
        "/v0.1/servers?limit=1&cursor=a%3A1": page("b", None),
    }
    with _website(answers) as url:
        done = cli.ok("agent", "load", f"{url}/v0.1/servers?limit=1", "--allow-private", "--json")
        assert done.json == {"registered": 2}
        # 127.0.0.1 is not a public address
        assert cli("agent", "load", f"{url}/v0.1/servers").code == 4
    assert {"io.example/a", "io.example/b"} <= set(_names(cli, "ls"))


def test_list_of_tools_can_be_one_agent(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "tools.json"
    file.write_text(
        json.dumps(
            [
                {"name": name, "description": f"{name}s planks", "inputSchema": {}}
                for name in ("saw", "sand")
            ]
        )
    )
    cli.ok("agent", "register", "cli.carpenter", "--card", str(file))
    cli.ok("agent", "import", str(file), "--name", "cli.joiner")
    assert sorted(_names(cli, "discover", "planks", "--keywords")) == [
        "cli.carpenter",
        "cli.joiner",
    ]
    assert cli("agent", "import", str(file), "--mailbox", "one.box").code == 2
    file.write_text('[{"name": "a"}, {"name": "b"}]')
    assert "describes 2 agents" in cli("agent", "register", "cli.both", "--card", str(file)).err


def _descriptions(cli: Cli, name: str) -> list[str]:
    return [
        agent["description"]
        for agent in cli.ok("agent", "ls", "--json").json["agents"]
        if agent["name"] == name
    ]


@contextmanager
def _website(answers: dict[str, tuple[int, bytes]]) -> Iterator[str]:
    """An HTTP server with these responses. Yields its URL."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            code, body = answers.get(self.path, (404, b""))
            self.send_response(code)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            return  # keeps standard error empty

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.parametrize("place", ["/.well-known/agent-card.json", "/.well-known/agent.json"])
def test_import_reads_the_card_of_a_host(cli: Cli, place: str) -> None:
    with _website({place: (200, json.dumps(CARD).encode())}) as url:
        assert cli.ok("agent", "import", url, "--allow-private").out == "cli.card.agent\n"
    assert _names(cli, "discover", "aquarelles", "--keywords") == ["cli.card.agent"]
    cli.ok("agent", "unregister", "cli.card.agent")


def test_import_registers_under_another_name(cli: Cli) -> None:
    with _website({"/cards/1": (200, json.dumps(CARD).encode())}) as url:
        options = [
            "--name",
            "cli.renamed",
            "--mailbox",
            "cli.renamed.box",
            "--ttl",
            "1h",
            "--allow-private",
        ]
        cli.ok("agent", "import", f"{url}/cards/1", *options)
    (agent,) = cli.ok("agent", "discover", "aquarelles", "--keywords", "--json").json["agents"]
    assert (agent["name"], agent["mailbox"]) == ("cli.renamed", "cli.renamed.box")
    cli.ok("agent", "unregister", "cli.renamed")


def test_import_rejects_a_page_that_is_not_a_card(cli: Cli) -> None:
    with _website(
        {"/text.json": (200, b"hello"), "/error.json": (500, b""), "/empty.json": (200, b" ")}
    ) as url:
        assert cli("agent", "import", f"{url}/text.json", "--allow-private").code == 1
        assert (
            "describes no agent"
            in cli("agent", "import", f"{url}/empty.json", "--allow-private").err
        )
        assert cli("agent", "import", f"{url}/error.json", "--allow-private").code == 3
        assert cli("agent", "import", url, "--allow-private").code == 5
        assert cli("agent", "import", url).code == 4  # 127.0.0.1 is not a public address


@pytest.mark.slow
def test_own_agent_can_be_examined(cli: Cli, shared_server: ServerProcess) -> None:
    """Only its program can read the mailbox of an agent, and the person who has its key."""
    name = "Cli Examined Agent"
    with mq9.connect_sync(shared_server.url) as client, client.agent(name) as me:
        task = client.submit(me.address, "hello")
        assert "hello" in cli.ok("query", me.address).out
        assert cli("query", me.address, MQ9_AGENT_KEY="another").code == 5
        assert "hello" in cli.ok("query", name).out
        (fetched,) = cli.ok("fetch", name, "--agent", "--group", "g", "--ack", "--json").json_lines
        assert fetched["payload"] == "hello"
        for command in ("query", "watch", "mailbox export"):
            count = ["--count", "1"] if command == "watch" else []
            assert "hello" in cli.ok(*command.split(), name, "--agent", *count).out
        assert (
            cli.ok("task", "ls", "--agent", "--all", name, "--json").json["tasks"][0]["id"]
            == task.id
        )
        assert cli.ok("mailbox", "info", name, "--agent", "--json").json["agent"] == name
        client.fetch(me.address, group_name="other")
        client.ack(me.address, "other", 1, outcome="dead")
        assert cli.ok("dlq", "ls", name, "--agent", "--json").json_lines[0]["payload"] == "hello"
        assert "another agent key" in cli("fetch", name, "--agent", MQ9_AGENT_KEY="other").err
        cli.ok("agent", "report", name, "--status", "busy")
        assert client.agent_discover(name, keywords=True)[0]["status"] == "busy"
        cli.ok("agent", "unregister", name)
        client.mailbox_remove(me.address)


@pytest.mark.parametrize(
    "name", ["code_reviewer", "payment-agent-1", "Payment Agent", "\u7ffb\u8bd1"]
)
def test_any_name_can_be_registered(cli: Cli, name: str) -> None:
    assert cli.ok("agent", "register", name).out == address_of(name) + "\n"
    assert cli.ok("agent", "register", name, "--json").json == {
        "registered": name,
        "mailbox": address_of(name),
    }
    cli.ok("agent", "unregister", name)


@pytest.mark.slow
@pytest.mark.parametrize("same", ["file", "endpoint", "url", "nothing"])
def test_import_of_a_renamed_card_reports_the_old_entry(
    cli: Cli, tmp_path: Path, same: str
) -> None:
    answers: dict[str, Any] = {}
    with _website(answers) as url:
        for name in (f"old.{same}", f"new.{same}"):
            endpoint = f"https://example.com/{same if same == 'endpoint' else name}"
            card = json.dumps({"name": name, "protocolVersion": "0.3.0", "url": endpoint})
            file = tmp_path / f"{same if same == 'file' else name}.json"
            file.write_text(card)
            answers["/card.json"] = (200, card.encode())
            source = f"{url}/card.json" if same == "url" else str(file)
            done = cli.ok("agent", "import", source, "--allow-private")
    assert done.out == f"new.{same}\n"
    assert (f"endpoint: old.{same};" in done.err) == (same != "nothing")
    assert cli.ok("agent", "show", f"new.{same}", "--json").json["imported"]


@pytest.mark.slow
def test_stopped_agent_is_shown_and_listed(cli: Cli, shared_server: ServerProcess) -> None:
    with (
        mq9.connect_sync(shared_server.url) as client,
        client.agent("cli.nightly", "Writes the digest", card={"tags": "nightly"}),
    ):
        assert [each["name"] for each in client.agent_discover(tags="nightly")] == ["cli.nightly"]
    assert _names(cli, "ls", "-t", "nightly") == []
    assert _names(cli, "ls", "-t", "nightly", "--all") == ["cli.nightly"]
    shown = cli.ok("agent", "show", "cli.nightly").lines
    assert {"status\tstopped", "description\tWrites the digest", "tags\tnightly"} <= set(shown)
    assert "mq9 agent ls --all" in cli("agent", "show", "cli.night*").err

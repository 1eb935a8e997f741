"""What all commands have in common: the choice of the server, and synonyms."""

import sys
from pathlib import Path

import click
import pytest

from broker_node.cli.clusters.cluster_session import ClusterSession
from mq9.cli.common.connection import Contexts, connection_values
from mq9.cli.root import app
from scripts.docs_tables import leaves
from tests.cli.conftest import Cli
from tests.support.server import ServerProcess

# They run a server, or use only files and programs of this machine.
LOCAL = (
    "server", "broker", "meta", "cluster up", "cluster down", "cluster backup", "backup", "restore",
    "verify", "repair", "key ", "context ", "grant convert", "errors ", "version", "agent sign",
    "trim",
)  # fmt: skip


@pytest.mark.parametrize("wanted", ["selected", "variable", "named"])
def test_each_command_finds_the_same_server(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, wanted: str
) -> None:
    Contexts(
        tmp_path / "mq9" / "contexts.json",
        {name: {"server": name} for name in ("selected", "named")},
        "selected",
    ).write()
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("MQ9_URL", "" if wanted == "selected" else "variable")
    monkeypatch.setenv("MQ9_CONTEXT", "named" if wanted == "named" else "")
    for words, command in leaves(app):
        if not words.startswith(LOCAL):
            with command.make_context(words, [], resilient_parsing=True) as context:
                options = [each for each in command.params if each.name == "server"]
                assert connection_values(options, dict(context.params)) == {"server": wanted}, words


def test_each_verb_has_its_synonym() -> None:
    pairs = {"ls": "list", "rm": "remove", "info": "show"}
    pairs |= {second: first for first, second in pairs.items()}
    for words, command in leaves(app):
        found = app
        for word in words.split():
            found = found.get_command(click.Context(app), pairs.get(word, word))
        assert found is command, words


def test_meta_service_is_on_the_hosts_of_the_url(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    assert ClusterSession(server="nats://me:secret@a.invalid:1,[::1]").addresses == [
        "a.invalid:9323",
        "[::1]:9323",
    ]
    assert ClusterSession(server="a.invalid", meta="b.invalid:1").addresses == ["b.invalid:1"]


@pytest.mark.slow
@pytest.mark.server(monitor_port=0, server_name="meant")
def test_url_leads_to_the_monitoring_pages(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cli, local = Cli(server.url), tmp_path / "mq9-data"
    monkeypatch.chdir(tmp_path)
    local.mkdir()
    (local / "data.mdb").touch()
    assert cli.ok("top", "--json").json["brokers"][0]["broker"] == "meant"
    link = f"http://127.0.0.1:{server.values['monitor_port']}/console/"
    assert cli.ok("console").lines == [link], "without the key of another broker"
    local.rename("other")
    local.symlink_to(server.data_dir)
    assert cli.ok("console").out.startswith(f"{link}#key=")
    server.stop()
    assert f"no monitoring pages of {server.url}" in cli("check", "server").out


@pytest.mark.slow
def test_start_without_c_functions_says_so_once(tmp_path: Path) -> None:
    program = (
        "import runpy, sys; sys.modules['broker_node.base._loops'] = None; "
        "runpy.run_module('broker_node', None, '__main__')"
    )
    ServerProcess(tmp_path, command=[sys.executable, "-c", program]).start().stop()
    assert (tmp_path / "server.log").read_text().count("C functions are missing") == 1

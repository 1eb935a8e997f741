"""Saved contexts, and connection options before the command."""

import stat
from pathlib import Path

import pytest

from tests.cli.conftest import Cli
from tests.support.server import ServerProcess

NOWHERE = "nats://127.0.0.1:1"


@pytest.fixture
def saved(tmp_path: Path) -> Cli:
    """A command line with its own contexts and no server."""
    cli = Cli(None)
    cli.env["XDG_CONFIG_HOME"] = str(tmp_path)
    return cli


@pytest.mark.slow
def test_options_before_the_command(offline: Cli, shared_server: ServerProcess) -> None:
    url = shared_server.url
    assert offline("--server", url, "mailbox", "ls").code == 0
    assert offline("--server", NOWHERE, "mailbox", "ls", "--server", url).code == 0
    assert offline("--server", url, "mailbox", "ls", MQ9_URL=NOWHERE).code == 0
    done = offline("--server", url, "errors", "ls")
    assert (done.code, "`mq9 errors ls` does not use --server" in done.err) == (2, True)


@pytest.mark.slow
def test_first_context_is_selected(
    saved: Cli, shared_server: ServerProcess, tmp_path: Path
) -> None:
    url = shared_server.url  # that of a cluster names another broker each time
    saved.ok("context", "save", "test", "--server", url)
    saved.ok(
        "context",
        "save",
        "other",
        "--server",
        "nats://anna:secret@127.0.0.1:1",
        "--meta",
        "127.0.0.1:2",
    )
    assert saved.ok("context", "ls").lines == [
        f"*\ttest\t{url}\t-",
        "\tother\tnats://127.0.0.1:1\t127.0.0.1:2",
    ]
    assert stat.S_IMODE((tmp_path / "mq9" / "contexts.json").stat().st_mode) == 0o600
    assert saved("mailbox", "ls").code == 0
    assert saved("--context", "other", "mailbox", "ls").code == 3
    assert saved("mailbox", "ls", MQ9_CONTEXT="other").code == 3
    saved.ok("context", "use", "other")
    assert saved("mailbox", "ls").code == 3
    saved.ok("context", "rm", "other")
    assert [row["current"] for row in saved.ok("context", "ls", "--json").json["contexts"]] == [
        False
    ]
    assert "saved contexts: test" in saved("--context", "other", "mailbox", "ls").err


def test_contexts_that_were_edited_on_windows(saved: Cli, tmp_path: Path) -> None:
    saved.ok("context", "save", "test", "--server", NOWHERE)
    file = tmp_path / "mq9" / "contexts.json"
    file.write_bytes(file.read_text().replace("\n", "\r\n").encode("utf-8-sig"))
    assert saved.ok("context", "ls").lines == [f"*\ttest\t{NOWHERE}\t-"]


@pytest.mark.slow
def test_other_server_gets_no_saved_credentials(saved: Cli, shared_server: ServerProcess) -> None:
    """The context names another server, whose TLS files do not exist: a command that uses them fails."""
    saved.ok("context", "save", "test", "--server", NOWHERE, "--tls-ca", "no/such/file.pem")
    assert saved("mailbox", "ls").code == 2
    assert saved("mailbox", "ls", "--server", shared_server.url).code == 0
    assert saved("mailbox", "ls", MQ9_URL=shared_server.url).code == 0


@pytest.mark.slow
def test_secret_option_precedes_the_context(saved: Cli, shared_server: ServerProcess) -> None:
    """`mq9` moves secrets to its environment, and they still count as options."""
    saved.ok("context", "save", "test", "--server", NOWHERE)
    url = shared_server.url.replace("://", "://user:secret@")
    assert saved("--context", "test", "mailbox", "ls", "--server", url).code == 0


@pytest.mark.slow
def test_list_shows_no_secret_of_any_url(saved: Cli) -> None:
    urls = "anna:secret@one:1,secret@two,ws://three:3/nats?token=secret, tls://anna:se@cret@four"
    saved.ok("context", "save", "test", "--server", urls)
    assert saved.ok("context", "ls").lines == [
        "*\ttest\tone:1,two,ws://three:3/nats, tls://four\t-"
    ]


@pytest.mark.slow
def test_list_shows_no_part_of_a_password_with_a_comma(saved: Cli) -> None:
    saved.ok("context", "save", "test", "--server", "nats://anna:sec,ret@host")
    assert saved.ok("context", "ls").lines == ["*\ttest\t(invalid)\t-"]


def test_corrupt_contexts_are_reported(saved: Cli, tmp_path: Path) -> None:
    (tmp_path / "mq9").mkdir()
    (tmp_path / "mq9" / "contexts.json").write_text("[")
    done = saved("mailbox", "ls")
    assert (done.code, "contexts.json" in done.err) == (1, True)

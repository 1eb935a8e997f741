"""mq9 user, mq9 grant"""

import asyncio
from pathlib import Path

import pytest

import mq9
from broker_node.cli.security.access import change_document
from mq9.cli.common.command import Session
from tests.cli.conftest import Cli
from tests.support.server import ServerProcess

TOKEN = "the token of the operator"
pytestmark = pytest.mark.server(token=TOKEN)
DOCUMENT = """\
# people
user  anna  certificate=anna.example.org

# what they may do
anna       may    send,receive    jobs.>
anyone     never  send  jobs.hr   max-bytes=1KiB
group:eu   may    send  mail.eu   from=10.0.0.0/8
"""


@pytest.fixture
def operator(server: ServerProcess) -> Cli:
    cli = Cli(server.url)
    cli.env["MQ9_TOKEN"] = TOKEN
    return cli


@pytest.mark.slow
def test_changes_keep_comments_and_order(operator: Cli, document: Path) -> None:
    before = document.read_text()
    operator.ok("grant", "add", "anna  may manage $access")
    operator.ok("grant", "add", "anna may send, receive jobs.>")  # is there already
    operator.ok("user", "add", "bert", "--certificate", "bert.example.org", "--group", "eu")
    assert (
        document.read_text()
        == before + "anna may manage $access\nuser bert groups=eu certificate=bert.example.org\n"
    )
    operator.ok("grant", "add", "anna may send a\nanna may send b")
    operator.ok("grant", "add", "anna may send b", "anna may send c")
    assert document.read_text().endswith("\nanna may send a\nanna may send b\nanna may send c\n")
    for box in "abc":
        operator.ok("grant", "remove", f"anna may send {box}")
    operator.ok("grant", "remove", "anna", "may", "manage", "$access")
    operator.ok("user", "remove", "bert")
    assert document.read_text() == before


def test_change_keeps_what_an_editor_has_changed(operator: Cli, document: Path) -> None:
    edited = document.read_text() + "anna may send by.editor\n"
    document.write_text(edited)
    operator.ok("grant", "add", "anna may send by.command")
    assert document.read_text() == edited + "anna may send by.command\n"


@pytest.mark.slow
def test_new_credentials_admit_the_user(
    operator: Cli, server: ServerProcess, document: Path
) -> None:
    key = operator.ok("user", "add", "bert", "--key", "--group", "eu").out.strip()
    for password in ("first", "second"):
        operator.ok("user", "add", "bert", "--new-password", stdin=f"{password}\n")
    assert [line.split()[:3] for line in document.read_text().splitlines()[-2:]] == [
        ["user", "bert", "groups=eu"]
    ] * 2
    bert = Cli(server.url)
    assert (
        "bert may not manage $access (FORBIDDEN)\nConnect as"
        in bert("grant", "list", MQ9_TOKEN=key).err
    )
    assert "bert may not" in bert("grant", "list", MQ9_USER="bert", MQ9_PASSWORD="second").err
    assert (
        "rejected these credentials"
        in bert("grant", "list", MQ9_USER="bert", MQ9_PASSWORD="first").err
    )

    key_id = f"key={key.split('_')[1]}"
    assert operator.ok("user", "list").lines == [
        "anna\t-\tcertificate=anna.example.org",
        f"bert\teu\t{key_id},password",
    ]
    operator.ok("user", "remove", "bert", key_id)
    assert "rejected these credentials" in bert("grant", "list", MQ9_TOKEN=key).err
    users = operator.ok("user", "list", "--json").json["users"]
    assert users[1] == {"name": "bert", "groups": ["eu"], "credentials": ["password"]}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.slow
def test_passwords_from_windows(operator: Cli, server: ServerProcess, encoding: str) -> None:
    operator.ok("user", "add", "bert", "--new-password", stdin="gehe\u00efm\r\n".encode(encoding))
    bert = Cli(server.url)
    assert "bert may not" in bert("grant", "list", MQ9_USER="bert", MQ9_PASSWORD="gehe\u00efm").err
    assert (
        "the password is empty"
        in operator("user", "add", "bert", "--new-password", stdin="\r\n".encode(encoding)).err
    )


@pytest.mark.slow
def test_list_and_explain_use_the_groups_of_the_user(operator: Cli) -> None:
    operator.ok("user", "add", "bert", "--certificate", "bert.example.org", "--group", "eu")
    never, mail = (
        "anyone never send jobs.hr max-bytes=1KiB",
        "group:eu may send mail.eu from=10.0.0.0/8",
    )
    assert operator.ok("grant", "list", "bert").lines == [never, mail]
    assert operator.ok("grant", "list", "group:eu").lines == [never, mail]
    explain = ("grant", "explain")
    assert operator.ok(*explain, "bert", "send", "mail.eu").out == "forbidden: no line permits it\n"
    assert (
        operator.ok(*explain, "bert", "send", "mail.eu", "--ip", "10.1.2.3").out
        == f"permitted: {mail}\n"
    )
    anna = operator.ok(*explain, "anna", "send", "jobs.hr")
    assert anna.lines == ["permitted: anna may send, receive jobs.>", f"except: {never}"]
    assert (
        operator.ok(*explain, "ana", "send", "jobs.hr").err
        == "The document contains no user or group ana; see `mq9 user list`.\n"
    )


@pytest.mark.slow
def test_errors_say_what_to_do(operator: Cli, document: Path) -> None:
    before = document.read_text()
    for arguments, code, advice in (
        # the shell has replaced $access
        ("grant add anna may manage", 1, "Write it in single quotes"),
        ("grant remove anna may send x", 1, "`mq9 grant list` shows all"),
        ("grant explain anna read x", 1, "the operations are send, receive"),
        ("grant explain anna send x --ip 10.1", 2, "--ip"),
        ("user add anna --password secret", 2, "--new-password"),
        ("user add anna --nkey SUAM", 1, "a public user key, which begins with U"),
        ("user remove ana", 1, "see `mq9 user list`"),
    ):
        done = operator(*arguments.split())
        assert (done.code, done.out) == (code, "")
        assert advice in done.err
    assert document.read_text() == before


def test_operator_learns_that_access_control_is_off(cli: Cli) -> None:
    done = cli("user", "list")
    assert (done.code, done.err) == (
        4,
        "error: not allowed: access control is off; docs/run/access.md explains how to turn it on (FORBIDDEN)\n",
    )


def test_topic_in_a_grant_warns(operator: Cli) -> None:
    topics, subjects = (
        ("#", "home/#", "home/+/lamp", "home/lamp"),
        ("home.>", "home.v1//2", "/.home.living/_room"),
    )
    notes = operator.ok(
        "grant", "add", *(f"anna may publish {where}" for where in (*topics, *subjects))
    ).err.splitlines()
    assert tuple(note.partition(" looks like an MQTT topic")[0] for note in notes) == topics


def test_removal_of_the_last_user_warns(operator: Cli) -> None:
    assert operator.ok("user", "remove", "anna").err.splitlines() == [
        "There are no users any more. Without OAuth, everybody can now connect, and may do what `anyone` may do.",
        "The grants of anna are still there: mq9 grant list anna",
    ]


def test_change_is_repeated_if_another_one_was_faster(
    server: ServerProcess, document: Path
) -> None:
    before = document.read_text()
    with mq9.connect_sync(server.url, token=TOKEN) as other:
        seen: list[int] = []

        def edit(lines: list[str]) -> list[str]:
            if not seen:
                other.access_set(before + "anyone may send a\n", other.access_get())
                with pytest.raises(mq9.UnavailableError, match="somebody else has changed"):
                    other.access_set("", before)
            seen.append(len(lines))
            return [*lines, "anyone may send b"]

        asyncio.run(change_document(Session(server=server.url, token=TOKEN), edit))
    assert document.read_text() == before + "anyone may send a\nanyone may send b\n"
    assert seen[1] == seen[0] + 1

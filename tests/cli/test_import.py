"""`mq9 mailbox import` and `mq9 send --lines`: files as people save them, wrong lines, and interruptions."""

import json
import signal
import subprocess
from pathlib import Path

import pytest

from tests.cli.conftest import COMMAND, TIMEOUT_S, Cli
from tests.support.server import ServerProcess

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"]


def stored(cli: Cli, box: str) -> list[str]:
    return cli.ok("query", box, "--raw", "--limit", "100000").lines


def lines(*messages: object) -> str:
    return "".join(json.dumps(message, ensure_ascii=False) + "\n" for message in messages)


def test_equal_lines_are_as_many_messages(cli: Cli, box: str) -> None:
    ticks = lines(*[{"payload": "tick"}] * 3)
    assert cli.ok("mailbox", "import", box, stdin=ticks).out == "sent 3 messages\n"
    again = cli.ok("mailbox", "import", box, stdin=ticks)
    assert (again.out, again.err) == ("sent 0 messages\n", "3 messages were stored already\n")
    assert stored(cli, box) == ["tick"] * 3


def test_other_files_may_contain_the_same_lines(cli: Cli, box: str) -> None:
    for item in ("one", "two"):
        cli.ok(
            "mailbox",
            "import",
            box,
            stdin=lines(*({"payload": text} for text in ("begin", item, "end"))),
        )
    assert stored(cli, box) == ["begin", "one", "end", "begin", "two", "end"]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_each_form_of_a_file_has_the_same_messages(
    cli: Cli, box: str, encoding: str, end: str
) -> None:
    text = (
        lines({"payload": "Grüße, 翻译\u2028\x85"}, {"payload": "b"}).replace("\n", end) + end * 2
    )
    assert cli.ok("mailbox", "import", box, stdin=text.encode(encoding)).out == "sent 2 messages\n"
    cli.ok(
        "send", box, "--lines", stdin=f"Grüße, 翻译\u2028\x85{end}{end}b{end}{end}".encode(encoding)
    )
    messages = [message["payload"] for message in cli.ok("query", box, "--json").json_lines]
    assert messages == ["Grüße, 翻译\u2028\x85", "b", "Grüße, 翻译\u2028\x85", "b"]


def test_priority_may_have_capitals(cli: Cli, box: str) -> None:
    text = lines({"payload": "a", "priority": "NORMAL"}, {"payload": "b", "priority": "Low"})
    cli.ok("mailbox", "import", box, stdin=text)
    cli.ok("send", box, "c", "--priority", "LOW")
    stored = cli.ok("query", box, "--json").json_lines
    assert [message["priority"] for message in stored] == ["normal", "low", "low"]


def test_numbers_are_sent_as_text(cli: Cli, box: str) -> None:
    message = {
        "payload": "a",
        "headers": {
            "X-Id": 123456789012345678901234567890,
            "X-Rate": 1.50,
            "X-On": True,
            "X-No": None,
        },
    }
    cli.ok("mailbox", "import", box, stdin=lines({**message, "key": 7, "tags": [2026, "x"]}))
    (result,) = cli.ok("query", box, "--json").json_lines
    assert result["headers"] == {
        "X-Id": "123456789012345678901234567890",
        "X-Rate": "1.5",
        "X-On": "true",
    }
    assert (result["key"], result["tags"]) == ("7", ["2026", "x"])


WRONG = {
    '{"text": "c"}': "line 3 contains no message: Object missing required field `payload`",
    '{"payload": 1}': "line 3 contains no message: Expected `str`, got `int` - at `$.payload`",
    '{"payload": "a", "payload_encoding": "hex"}': "line 3 contains no message: Invalid enum value 'hex'",
    '{"payload": "a", "payload_encoding": "base64"}': "line 3 contains no message: ",
    '{"payload": "a", "headers": {"X": [1]}}': "line 3 contains no message: `headers.X` must be a text",
    '{"payload": "a", "headers": {"X": "1\\n2"}}': "line 3 contains no message: invalid header 'X'",
    '{"payload": "a", "priority": "high"}': "line 3 contains no message: invalid header mq9-priority",
    "[": "line 3 contains no message: Expected `object`, got `array`",
}


@pytest.mark.parametrize("line", WRONG)
def test_an_error_names_the_line(cli: Cli, box: str, line: str) -> None:
    """The file can be corrected and imported again, so nothing may be stored."""
    done = cli(
        "mailbox",
        "import",
        box,
        stdin=lines({"payload": "a"}) + f"\n{line}\n" + lines({"payload": "b"}, {}),
    )
    assert done.code == 1
    assert WRONG[line] in done.err
    assert "\nline 5 contains no message: " in done.err
    assert "Nothing is stored." in done.err
    assert stored(cli, box) == []


@pytest.mark.slow
def test_wrong_lines_in_a_large_file(cli: Cli, box: str) -> None:
    """What the broker rejects is also reported with its line. After a correction, only the missing messages are stored."""
    messages: list[dict[str, object]] = [
        {"payload": f"{number} {'x' * 500}"} for number in range(1, 1001)
    ]
    correct = lines(*messages)
    messages[899] = {"text": "?"}
    messages[949] = {"payload": "y", "headers": {"mq9-type": "\u00e9" * 40000}}
    done = cli("mailbox", "import", box, stdin=lines(*messages))
    assert "line 900 contains no message" in done.err
    assert "\nline 950: " in done.err
    assert "The other messages are stored." in done.err
    assert len(stored(cli, box)) == 998
    assert cli.ok("mailbox", "import", box, stdin=correct).out == "sent 2 messages\n"
    longer = correct + lines({"payload": "z"})
    assert (
        cli.ok("mailbox", "import", box, "--from-line", "1000", stdin=longer).out
        == "sent 1 messages\n"
    )


def test_a_missing_mailbox_is_not_found(cli: Cli) -> None:
    assert cli("mailbox", "import", "no.such.box", stdin=lines({"payload": "a"})).code == 5


@pytest.mark.slow
def test_a_killed_import_continues(server: ServerProcess, tmp_path: Path) -> None:
    """Neither the command nor the broker ends in an orderly way."""
    cli, file, count = Cli(server.url), tmp_path / "messages", 20_000
    cli.ok("mailbox", "create", "box")
    file.write_text(lines(*({"payload": str(number % 100)} for number in range(count))))
    info = ("mailbox", "info", "box", "--json")
    with (
        file.open() as source,
        subprocess.Popen(
            [*COMMAND, "mailbox", "import", "box"], stdin=source, env=cli.env
        ) as process,
    ):
        while not cli.ok(*info).json["messages"]:
            assert process.poll() is None
        process.kill()
    assert cli.ok(*info).json["messages"] < count
    server.kill()
    server.start()
    cli.ok("mailbox", "import", "box", stdin=file.read_bytes())
    assert cli.ok(*info).json["messages"] == count


@pytest.mark.slow
def test_ctrl_c_names_the_next_line(cli: Cli, box: str) -> None:
    """The pipe stays open, so the import has not ended."""
    command = [*COMMAND, "mailbox", "import", box]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, env=cli.env
    ) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        process.stdin.write(lines(*({"payload": "x" * 100} for _ in range(10_000))).encode())
        process.stdin.flush()
        while cli.ok("mailbox", "info", box, "--json").json["messages"] < 9000:
            assert process.poll() is None
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 130
        assert b"--from-line " in process.stderr.read()


@pytest.mark.slow
def test_a_pipe_that_stays_open(cli: Cli, box: str) -> None:
    """Each line is sent when it arrives."""
    command = [*COMMAND, "send", box, "--lines"]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=cli.env
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        for number in (b"1", b"2"):
            process.stdin.write(number + b"\n")
            process.stdin.flush()
            assert process.stdout.readline() == number + b"\n"
        process.stdin.close()


@pytest.mark.slow
def test_an_error_does_not_wait_for_the_pipe(cli: Cli) -> None:
    command = [*COMMAND, "send", "no.such.box", "--lines"]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, env=cli.env
    ) as process:
        assert process.stdin is not None
        process.stdin.write(b"one\n")
        process.stdin.flush()
        assert process.wait(TIMEOUT_S) == 5


@pytest.mark.slow
def test_arguments_in_another_encoding(cli: Cli, box: str) -> None:
    """As in a terminal with Latin-1 on a machine with UTF-8."""
    for arguments in (
        ["send", box, "gr\udcfcn"],
        ["mailbox", "create", "gr\udcfcn"],
        ["send", box, "x", "--key", "gr\udcfcn"],
    ):
        done = cli(*arguments, PYTHONUTF8="1")
        assert (done.code, "encoding of the terminal" in done.err) == (1, True)


@pytest.mark.parametrize("encoding", ["cp1252", "ascii"])
@pytest.mark.slow
def test_output_without_utf_8(cli: Cli, box: str, encoding: str) -> None:
    cli.ok("send", box, "Grüße, 翻译 😀")
    shown = cli("query", box, PYTHONIOENCODING=encoding)
    assert shown.code == 0
    assert "\\u7ffb\\u8bd1 \\U0001f600" in shown.out
    as_json = cli("query", box, "--json", PYTHONIOENCODING=encoding)
    assert as_json.json["payload"] == "Grüße, 翻译 😀"

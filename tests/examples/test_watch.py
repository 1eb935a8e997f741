"""`mq9 watch` in a terminal: stored messages, most urgent first, then new messages, until Ctrl-C."""

import json
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.examples.programs import MQ9, TIMEOUT_S, Example, Terminal, mq9_lines, user_environment
from tests.support.process import Process
from tests.support.server import ServerProcess

CTRL_C = b"\x03"

Watch = Callable[..., Process]


@pytest.fixture
def box(shared_server: ServerProcess) -> str:
    """A new mailbox for one test."""
    return str(shared_server.raw().call(b"$mq9.AI.MAILBOX.CREATE")["mail_address"])


@pytest.fixture
def watch(tmp_path: Path) -> Iterator[Watch]:
    """watch(server, box, *options) -> a process `mq9 watch --raw` with its output in a pipe."""
    started: list[Process] = []

    def start(server: ServerProcess, *arguments: str) -> Process:
        process = Process(
            [*MQ9, "watch", "--raw", *arguments],
            tmp_path / "watch.log",
            user_environment(server.url),
        )
        started.append(process)
        process.spawn()
        return process

    yield start
    for process in started:
        process.kill()


def create(server: ServerProcess, box: str) -> None:
    assert server.raw().call(b"$mq9.AI.MAILBOX.CREATE", {"name": box})["error"] == ""


def send(server: ServerProcess, box: str, text: str, **headers: str) -> None:
    """Send a message. The names of the headers are without `mq9-`."""
    named = {f"mq9-{name}": value for name, value in headers.items()}
    assert (
        server.raw().call(b"$mq9.AI.MSG.SEND." + box.encode(), text.encode(), headers=named)[
            "error"
        ]
        == ""
    )


def message_lines(screen: str) -> list[str]:
    """The id, the priority and the text of each message on the screen."""
    return re.findall(r"#\d+  \w+|(?<=\n)\w+ mail", re.sub(r"\x1b\[\d*m", "", screen))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [(), ("--group", "ada"), ("--tag", "work")], ids=["all", "group", "tag"]
)
def test_watch_shows_stored_messages_and_then_new_ones(
    shared_server: ServerProcess, box: str, options: tuple[str, ...]
) -> None:
    send(shared_server, box, "stored mail", tags="work")
    send(shared_server, box, "urgent mail", tags="work", priority="critical")
    with Terminal(shared_server.url, *MQ9, "watch", box, *options) as terminal:
        screen = terminal.read_to("stored mail")
        assert screen.startswith(f"watching {box}; press Ctrl-C to end\n")
        send(shared_server, box, "new mail", tags="work")
        terminal.read_to("new mail")
        terminal.type(CTRL_C)
        assert terminal.wait() == 0
    expected = [
        "#2  critical",
        "urgent mail",
        "#1  normal",
        "stored mail",
        "#3  normal",
        "new mail",
    ]
    assert message_lines(terminal.screen) == expected
    assert "Traceback" not in terminal.screen


@pytest.mark.slow
def test_message_cannot_send_control_codes_to_the_terminal(
    shared_server: ServerProcess, box: str
) -> None:
    send(shared_server, box, "\x1b[2Jwiped mail")
    with Terminal(shared_server.url, *MQ9, "watch", box, "--count", "1") as terminal:
        screen = terminal.read_to("wiped mail")
        assert terminal.wait() == 0
    assert "\x1b[2J" not in screen


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--group", "ada")], ids=["all", "group"])
def test_interrupt_ends_watch_with_exit_code_0(
    shared_server: ServerProcess, box: str, watch: Watch, options: tuple[str, ...]
) -> None:
    send(shared_server, box, "hello")
    watching = watch(shared_server, box, *options)
    assert watching.read_line() == "hello\n"
    watching.signal(signal.SIGINT)
    assert watching.wait() == 0
    assert watching.log == ""


@pytest.mark.slow
def test_watch_with_a_group_acknowledges_printed_messages(
    shared_server: ServerProcess, box: str, watch: Watch
) -> None:
    for text in ("one", "two", "three", "four"):
        send(shared_server, box, text)
    two = mq9_lines(shared_server.url, "watch", box, "--group", "ada", "--count", "2", "--json")
    assert [json.loads(line)["payload"] for line in two] == ["one", "two"]
    watching = watch(shared_server, box, "--group", "ada")
    assert [watching.read_line(), watching.read_line()] == ["three\n", "four\n"]
    watching.signal(signal.SIGINT)
    watching.wait()
    send(shared_server, box, "five")
    assert mq9_lines(
        shared_server.url, "watch", box, "--group", "ada", "--count", "1", "--raw"
    ) == ["five"]
    assert mq9_lines(shared_server.url, "watch", box, "--count", "5", "--raw") == [
        "one",
        "two",
        "three",
        "four",
        "five",
    ]


@pytest.mark.slow
def test_watch_with_latest_shows_only_new_messages(
    shared_server: ServerProcess, box: str, watch: Watch
) -> None:
    send(shared_server, box, "old")
    watching = watch(shared_server, box, "--deliver", "latest", "--count", "1")
    sender = shared_server.raw()
    while watching.running:  # the command does not report when it starts to listen
        sender.call(b"$mq9.AI.MSG.SEND." + box.encode(), b"new")
    assert watching.read_line() == "new\n"


@pytest.mark.slow
def test_watch_can_start_at_an_id(shared_server: ServerProcess, box: str) -> None:
    for text in ("one", "two", "three"):
        send(shared_server, box, text)
    assert mq9_lines(
        shared_server.url, "watch", box, "--from-id", "2", "--count", "2", "--raw"
    ) == ["two", "three"]


@pytest.mark.slow
def test_watch_survives_a_killed_broker_without_duplicates(
    server: ServerProcess, watch: Watch
) -> None:
    create(server, "watched")
    send(server, "watched", "one")
    send(server, "watched", "two", priority="urgent")
    watching = watch(server, "watched")
    assert [watching.read_line(), watching.read_line()] == ["two\n", "one\n"]
    server.kill()
    server.start()
    send(server, "watched", "three")
    assert watching.read_line() == "three\n"


@pytest.mark.slow
def test_watch_shows_a_recreated_mailbox_from_its_start(
    server: ServerProcess, watch: Watch
) -> None:
    """The ids of the new mailbox start at 1 again, so they are equal to ids that the command has already
    printed."""
    create(server, "watched")
    send(server, "watched", "one")
    watching = watch(server, "watched")
    assert watching.read_line() == "one\n"
    server.raw().call(b"$mq9.AI.MAILBOX.REMOVE.watched")
    create(server, "watched")
    send(server, "watched", "another one")
    assert watching.read_line() == "another one\n"


@pytest.mark.slow
def test_watch_of_an_unknown_mailbox_fails_at_once(shared_server: ServerProcess) -> None:
    for options in ((), ("--group", "ada")):
        done = subprocess.run(
            [*MQ9, "watch", "watch.nobody", *options],
            env=user_environment(shared_server.url),
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert (done.returncode, done.stderr) == (
            5,
            "error: mailbox watch.nobody does not exist (MAILBOX_NOT_FOUND)\n",
        )


# --- The person of docs/examples/human_approval.py ----------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reply", "outcome"), [("yes", "the files are deleted"), ("no", "nothing is deleted")]
)
def test_reply_of_the_person_decides(
    reply: str, outcome: str, shared_server: ServerProcess, tmp_path: Path
) -> None:
    with Example("human_approval", shared_server.url, tmp_path, "--person") as example:
        command = re.search(r"mq9 (watch \S+ --server \S+)", example.read_to("you are the person"))
        assert command is not None
        with Terminal(shared_server.url, *MQ9, *command[1].split()) as terminal:
            screen = terminal.read_to(" yes\n")
            terminal.type(CTRL_C)
            assert terminal.wait() == 0
        assert "urgent" in screen
        command = re.search(r"May I delete .* To reply: mq9 (send \w+) yes", screen)
        assert command is not None
        mq9_lines(shared_server.url, *command[1].split(), reply)
        assert example.finish() == f"result: the reply is {reply}; {outcome}"


@pytest.mark.slow
def test_request_expires_without_a_reply(shared_server: ServerProcess, tmp_path: Path) -> None:
    with Example(
        "human_approval", shared_server.url, tmp_path, "--person", "--deadline", "0.5"
    ) as example:
        command = re.search(r"mq9 watch (\S+)", example.read_to("you are the person"))
        assert command is not None
        example.read_to("agent: no reply within 0.5 s")
        assert example.finish() == "result: the reply is missing; nothing is deleted"
    assert mq9_lines(shared_server.url, "query", command[1]) == []

"""mq9 task submit-many, mq9 task group, mq9 task move, mq9 delayed"""

import json
import threading
from itertools import islice
from pathlib import Path

import pytest

import mq9
from tests.cli.conftest import Cli
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow


def _shout(text: str) -> str:
    if text == "no":
        raise mq9.TaskFailed("not this one")
    return f"{text.upper()}\n!"


RECORDS = [{"order": 1, "items": ["tea"]}, {"order": 2}]


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (json.dumps(RECORDS, indent=2), 1),
        ("\ufeff" + json.dumps(RECORDS, indent=2).replace("\n", "\r\n"), 1),
        (json.dumps(RECORDS[0]) + "\n" + json.dumps(RECORDS[1], indent=2), 2),
        ('[\n{"order": 1},\n{"order": 2},\n]\n', 1),
    ],
    ids=["array", "from Windows", "objects", "last comma"],
)
def test_json_with_several_lines_is_not_cut_into_tasks(offline: Cli, text: str, line: int) -> None:
    done = offline("task", "submit-many", "box", stdin=text)
    assert done.code == 2
    assert f"line {line} of standard input begins a JSON value" in done.err


def test_lines_that_resemble_json_stay_tasks(cli: Cli, box: str) -> None:
    def count(text: str, *options: str) -> int:
        return cli.ok("task", "submit-many", box, "--json", *options, stdin=text).json["count"]

    assert count("[urgent] call Ann\n\n42\n{name} is missing\n") == 3
    assert count('{"order": 1}\r\n \r\n[2]\r\n\r\n') == 2
    assert count('{"order": 1}\n\n{"order":', "--type", "text") == 3
    assert count('ERROR with the body\n{\n  "code": 7\n}\n') == 4
    assert count("[\n1\n]\n", "--type", "text") == 3


def test_damaged_file_opens_no_task(offline: Cli) -> None:
    done = offline("task", "submit-many", "box", stdin='{"order": 1}\n\n{"order":')
    assert done.code == 2
    assert "line 3 of standard input: the record is not valid" in done.err


def test_send_lines_stops_before_a_damaged_record(cli: Cli, box: str) -> None:
    done = cli("send", box, "--lines", stdin='{"order": 1}\n{"amount": NaN}\n')
    assert (done.code, done.out) == (2, "")
    assert "line 2 of standard input" in done.err
    assert len(cli.ok("send", box, "--lines", "--type", "json", stdin="null\n\n2\n").lines) == 2


def test_file_becomes_a_group(
    cli: Cli, box: str, shared_server: ServerProcess, tmp_path: Path
) -> None:
    path = tmp_path / "from-windows.txt"
    path.write_bytes("thé\r\nno\r\n\r\n".encode("utf-16"))
    group = cli.ok("task", "submit-many", box, str(path), "--msg-id", "job").out.strip()
    assert cli.ok(
        "task", "submit-many", box, "--msg-id", "job", "--json", stdin="thé\nno"
    ).json == {"id": group, "count": 2}
    with mq9.connect_sync(shared_server.url) as worker:
        thread = threading.Thread(target=worker.work, args=[box, _shout])
        thread.start()
        done = cli("task", "group", "wait", group)
    thread.join()
    assert (done.code, sorted(done.lines)) == (
        1,
        ["0\tcompleted\tTHÉ !", "1\tfailed\tnot this one"],
    )
    assert "1 of 2 tasks are not completed" in done.err
    assert {"completed\t1", "failed\t1", "ended\tyes"} <= set(
        cli.ok("task", "group", "status", group).lines
    )


def test_group_is_canceled(cli: Cli, box: str) -> None:
    assert (
        "line 2 of standard input"
        in cli("task", "submit-many", box, "--type", "json", stdin="1\n{\n").err
    )
    other, as_json = cli.ok("mailbox", "create").out.strip(), ("--type", "json", "--json")
    blank_lines = "1\r\n  \r\n\r\n2\r\n\t \r\n"
    assert cli.ok("task", "submit-many", other, *as_json, stdin=blank_lines).json["count"] == 2
    group = cli.ok("task", "submit-many", box, stdin="a\n").out.strip()
    cli.ok("task", "group", "cancel", group, "--reason", "too late")
    [end] = cli("task", "group", "wait", group, "--json").json_lines
    assert (end["index"], end["state"], end["reason"]) == (0, "canceled", "too late")


def test_delayed_message_is_moved_and_canceled(cli: Cli, box: str) -> None:
    delay_id = cli.ok("send", box, "later", "--delay", "1h").err.split()[-1]
    assert "use --delay" in cli("delayed", "move", box, delay_id, "--at", "2h").err
    assert cli.ok("delayed", "move", box, delay_id, "--delay", "2h", "--json").json["due_ms"]
    cli.ok("delayed", "cancel", box, delay_id)
    assert cli("delayed", "move", box, delay_id, "--delay", "0").code == 5


def test_delayed_task_with_options_is_moved(cli: Cli, box: str) -> None:
    options = (
        "--fair-key",
        "anna",
        "--attempt-timeout",
        "1m",
        "--max-deliver",
        "2",
        "--retry-delay",
        "1",
        "--retry-delay",
        "5s",
    )
    task = cli.ok("task", "submit", box, "work", "--delay", "1h", *options).out.strip()
    assert "\tdue " in cli.ok("task", "ls", box).out
    cli.ok("task", "move", task, "--at", "2020-01-01")
    headers = cli.ok("watch", box, "--deliver", "earliest", "--count", "1", "--json").json[
        "headers"
    ]
    assert (headers["mq9-fair-key"], headers["mq9-max-deliver"]) == ("anna", "2")
    assert [
        float(each)
        for each in (headers["mq9-attempt-timeout"], *headers["mq9-retry-delay"].split(","))
    ] == [60, 1, 5]


def _greet(name: str, task: mq9.SyncRunningTask) -> str:
    return f"{task.ask('Which language?' if name == 'Ann' else 'Which  greeting?')} {name}"


def test_questions_of_a_group_are_answered(
    cli: Cli, box: str, shared_server: ServerProcess
) -> None:
    group = cli.ok("task", "submit-many", box, stdin="Ann\nBob\nCy\n").out.strip()
    with mq9.connect_sync(shared_server.url) as worker:
        thread = threading.Thread(target=worker.work, args=[box, _greet])
        thread.start()
        ids = [task.id for task in islice(worker.task_group(group).questions(), 3)]
        lines = cli.ok("task", "group", "questions", group).lines
        assert lines == [
            f"0\t{ids[0]}\tWhich language?",
            f"1\t{ids[1]}\tWhich greeting?",
            f"2\t{ids[2]}\tWhich greeting?",
        ]
        assert sorted(cli.ok("task", "group", "answer", group, "GREETING", "Hi").lines) == sorted(
            ids[1:]
        )
        assert "no task waits" in cli("task", "group", "answer", group, "greeting", "Hi").err
        cli.ok("task", "answer", ids[0], "Hola")
        assert worker.task_group(group).results() == ["Hola Ann", "Hi Bob", "Hi Cy"]
    thread.join()

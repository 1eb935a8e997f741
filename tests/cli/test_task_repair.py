"""mq9 task: searches, and changes by msg_id and by filters."""

import pytest

from tests.cli.conftest import Cli


def test_commands_accept_a_msg_id(cli: Cli, box: str) -> None:
    msg_id = "2027/Müller 7.1"
    [task] = {
        cli.ok("task", "submit", box, "a lamp", "--msg-id", msg_id, "--signal", each).out.strip()
        for each in ("a", "b=2")
    }
    named = f"{box}/{msg_id}"
    cli.ok("task", "signal", named, "c")
    shown = cli.ok("task", "show", named, "--json").json
    assert (shown["id"], [each["name"] for each in shown["signals"]]) == (task, ["a", "b", "c"])
    assert "not paused" in cli("task", "resume", named).err
    assert cli("task", "cancel", named, "--dry-run").code == 2
    cli.ok("task", "cancel", named)
    for option in ("--id", "--msg-id"):
        [row] = [line.split("\t") for line in cli.ok("task", "ls", box, option, msg_id).lines]
        assert (row[0], row[-2:]) == (task, [msg_id, "a lamp"])
    assert "no step with the number 3" in cli("task", "retry", named, "--from-number", "3").err
    cli.ok("task", "rm", named)
    assert cli.ok("query", box).out == ""


def test_filters_select_the_tasks_of_a_command(cli: Cli, box: str) -> None:
    for tag in ("eu", "eu", "us"):
        cli.ok("task", "submit", box, "x", "--tag", tag)
    assert (
        cli.ok("task", "cancel", box, "--tag", "eu", "--dry-run").out
        == "2 tasks would be canceled\n"
    )
    assert cli("task", "cancel", box, "--tag", "").code != 0
    assert (
        cli.ok("task", "cancel", box, "--tag", "eu", "--reason", "a recall").out
        == "2 of 2 tasks canceled\n"
    )
    assert cli.ok("task", "count", box, "--json").json["states"] == {"canceled": 2, "submitted": 1}
    assert "skipping 2 tasks" in cli.ok("task", "retry", box, "--tag", "eu").err
    retry = ("task", "retry", box, "--state", "canceled", "--error", "Recall")
    assert cli.ok(*retry, "--rate", "1000", "--json").json["done"] == 2
    refused = cli("task", "rm", box, "--tag", "us")
    assert (refused.code != 0, "cancel it first" in refused.err) == (True, True)


def test_ambiguous_filters_delete_nothing(cli: Cli, box: str) -> None:
    assert "cannot be repeated" in cli("task", "rm", box, "--msg-id", "a", "--msg-id", "b").err
    assert "ambiguous" in cli("task", "rm", box, "--until", "6M").err


def test_update_keeps_hold_key_unless_it_names_it(cli: Cli, box: str) -> None:
    for flags, is_held in (
        (["--key-limit", "1", "--hold-key"], True),
        (["--key-limit", "2"], True),
        (["--no-hold-key"], False),
    ):
        cli.ok("mailbox", "update", box, *flags)
        assert cli.ok("mailbox", "info", box, "--json").json["hold_key"] is is_held


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["submit", "submit-many"])
def test_msg_id_with_another_input_is_refused(cli: Cli, box: str, verb: str) -> None:
    command = ("task", verb, box, "--msg-id", "7")
    first = cli.ok(*command, stdin="order 7").out
    assert "has another input" in cli(*command, stdin="order 8").err
    assert cli.ok(*command, "--use-existing", stdin="order 8").out == first

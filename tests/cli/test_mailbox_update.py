"""mq9 mailbox update, and the limits in mq9 mailbox create"""

import pytest

from tests.cli.conftest import Cli


def test_update_changes_only_the_named_options(cli: Cli) -> None:
    limits = [
        "--key-limit",
        "1",
        "--rate-limit",
        "30/m",
        "--overtake-limit",
        "9",
        "--attempt-timeout",
        "2m",
    ]
    cli.ok(
        "mailbox",
        "create",
        "cli.limited",
        "--retry-delay",
        "5",
        "--dead-letter",
        "cli.dead",
        *limits,
    )
    changes = [
        "--key-limit",
        "0",
        "--max-deliver",
        "4",
        "--no-retry-delay",
        "--dead-letter",
        "",
        "--ack-wait",
        "1.5",
    ]
    lines = set(cli.ok("mailbox", "update", "cli.limited", *changes).lines)
    assert {
        "key limit\t-",
        "retry delay\t-",
        "dead letter\t-",
        "max deliver\t4",
        "ack wait\t1.5 s",
    } <= lines
    assert {"rate limit\t0.5/s", "overtake limit\t9", "attempt timeout\t120 s"} <= lines


@pytest.mark.parametrize(
    ("options", "advice"),
    [([], "one or more options"), (["--rate-limit", "5s"], "not a rate like")],
)
def test_update_explains_wrong_options(cli: Cli, options: list[str], advice: str) -> None:
    done = cli("mailbox", "update", "cli.limited", *options)
    assert done.code == 2
    assert advice in done.err

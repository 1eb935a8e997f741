"""The command line neither sends nor shows a rounded number."""

import pytest

from tests.cli.conftest import Cli

VALUE = '{"id": 1323460789004140544, "amount": 98765432109876543.21}'


@pytest.mark.slow
def test_input_and_signal_keep_their_digits(cli: Cli, box: str) -> None:
    task = cli.ok("task", "submit", box, VALUE, "--type", "json").out.strip()
    cli.ok("task", "signal", task, "paid", VALUE)

    for flags in ((), ("--json",)):
        shown = cli.ok("task", "show", task, *flags).out
        assert shown.count("98765432109876543.21") >= 2
        assert "1323460789004140544" in shown
        assert "e+16" not in shown

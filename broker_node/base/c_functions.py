"""Tells the operator if the functions of `_loops.c` are missing."""

from collections.abc import Callable
from importlib import import_module


def warn_if_missing(warn: Callable[[str], None]) -> None:
    """Call `warn` if the C extension cannot be imported.

    A broker does this at its start. So does the program that starts several brokers, because it
    keeps their logs in files.
    """
    try:
        import_module("broker_node.base._loops")
    except ImportError:
        warn(
            "the C functions are missing, so the broker is slower; install a C compiler, and "
            "then install mq9 again"
        )

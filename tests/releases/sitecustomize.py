"""Python imports a copy of this file at the start of each process in a mixed tree.

A broker starts again with the code of the checkout. It keeps its id and its open files, so the test
that has started it notices nothing. With the new client, each program of the manual imports the
packages of the checkout.
"""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder

_CHECKOUT = os.environ.get("COMPAT_CHECKOUT", "")
_BROKER_MODULES = (
    "broker_node",
    "meta_service",
    "tests.support.forked",  # the template from which brokers are forked
    "tests.releases.remote_server",
)
# These commands of `mq9` run brokers, or open their files.
_BROKER_COMMANDS = ("server", "broker", "meta", "cluster up", "verify", "repair", "restore")
_PACKAGES = ("mq9", "broker_node", "meta_service")


class _PackagesOfCheckout:
    """Unlike a new PYTHONPATH, this finder leaves the program the other files of its release."""

    @staticmethod
    def find_spec(name: str, *_: object) -> ModuleSpec | None:
        return PathFinder.find_spec(name, [_CHECKOUT]) if name in _PACKAGES else None


def _is_broker(words: list[str]) -> bool:
    """`words` follow the name of the interpreter in the command line."""
    program, arguments = (words[1], words[2:]) if words[0] == "-m" else (words[0], words[1:])
    if program == "mq9.cli" or program.endswith("/mq9"):
        return any(" ".join(arguments[:length]) in _BROKER_COMMANDS for length in (1, 2))
    return program.startswith(_BROKER_MODULES)


def _choose_code(words: list[str]) -> None:
    if _is_broker(words):
        # PYTHONSAFEPATH keeps the working directory, the old tree, out of `sys.path`.
        variables = {"PYTHONPATH": _CHECKOUT, "PYTHONSAFEPATH": "1"}
        os.execve(sys.executable, [sys.executable, *words], os.environ | variables)  # noqa: S606
    is_test_process = "tests.releases.plugin" in words
    if os.environ["COMPAT_NEW_SIDE"] == "client" and not is_test_process:
        sys.meta_path.insert(0, _PackagesOfCheckout)


if __name__ == "sitecustomize" and _CHECKOUT and sys.orig_argv[1:]:
    _choose_code(sys.orig_argv[1:])

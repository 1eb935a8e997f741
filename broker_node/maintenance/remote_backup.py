"""Backs up a cluster on several machines, with one command `mq9 backup --part` for each process.

The user's commands reach the machines, for example with ssh or kubectl. This module needs none of
the server's packages.
"""

import shlex
import subprocess
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from broker_node.maintenance.backup_moment import back_up_parts, finish_parts, remote_part
from mq9.errors import error


def back_up_remotely(commands: Sequence[str], warn: Callable[[str], None]) -> list[dict[str, Any]]:
    """Run these commands so that they copy the same moment, and return a summary of each copy."""
    with ExitStack() as stack:
        parts = []
        for text in commands:
            try:
                words = [*shlex.split(text), "--part"]
                process = stack.enter_context(
                    subprocess.Popen(  # noqa: S603  # the user's own command
                        words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
                    )
                )
            except (OSError, ValueError) as failure:
                reason = f"cannot run `{text}`: {failure}. Each argument is a command; for a directory, use `mq9 backup`"
                raise error("INVALID_REQUEST", reason=reason) from None
            assert process.stdin is not None
            assert process.stdout is not None
            parts.append(remote_part(f"`{text}`", process.stdin.write, process.stdout.readline))
        results = back_up_parts(parts, warn=warn)
        finish_parts(parts, results)
    stored = [result for result in results if result]
    known = max(result["brokers"] for result in stored)
    copied = len(stored) - 1  # One part is a meta node.
    if known > copied:
        warn(
            f"warning: the cluster has {known} brokers, and the backup only {copied}: the others count as lost disks"
        )
    return stored

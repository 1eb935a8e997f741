"""Starts this command again, with the same arguments, so that it loads new code.

On Unix, the new program replaces the process. Windows cannot do that: its `exec` starts another
process and exits with 0 at once, so a shell or a service manager would lose the command. There the
first process stays as the parent of each later one, and exits with the code of the last.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from typing import Final, NoReturn

_PARENT_VARIABLE: Final = "MQ9_RESTARTED"  # is set if a parent waits for the next exit code
_RESTART_CODE: Final = 75  # asks the parent for a restart; no command uses it (exits.py)


def restart(environment: Mapping[str, str]) -> NoReturn:
    """Run the command again in this environment."""
    command = [sys.executable, *sys.orig_argv[1:]]
    if os.name != "nt":
        os.execve(sys.executable, command, environment)  # noqa: S606  # this program
    if _PARENT_VARIABLE in environment:
        sys.exit(_RESTART_CODE)

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the child gets Ctrl-C too, and decides
    code = _RESTART_CODE
    while code == _RESTART_CODE:
        code = subprocess.call(command, env={**environment, _PARENT_VARIABLE: "1"})  # noqa: S603
    sys.exit(code)

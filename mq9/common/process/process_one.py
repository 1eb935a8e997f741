"""What the first process of a container must do, which Linux treats differently from all others.

The kernel discards signals to process 1 that have no handler. A program has none while Python
imports it, and its default actions do not exist. So `docker stop` would have no effect on a server
that starts. Process 1 also inherits all orphans of the container.

Therefore process 1 only starts the program as its child, passes the signals on, and waits.
"""

import os
import signal


def hold_signals() -> None:
    """Process 1 keeps signals for `start_program` from now on, also if it replaces its program.

    Others do nothing.
    """
    if os.getpid() == 1:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())


def start_program() -> None:
    """Return in the process that runs the program. Call this before there are threads."""
    if os.getpid() != 1:
        return
    hold_signals()
    program = os.fork()
    if program == 0:
        os.setsid()  # otherwise a Ctrl-C in the terminal would arrive twice
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        return
    while True:
        number = signal.sigwait(signal.valid_signals())
        if number == signal.SIGCHLD:
            _collect_ended(program)
        else:
            os.kill(program, number)


def _collect_ended(program: int) -> None:
    """Remove the entries of ended processes.

    Exit if the program is one of them, as a shell would: 143 after SIGTERM.
    """
    while True:
        process, status = os.waitpid(-1, os.WNOHANG)
        if process == program:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)
        if process == 0:
            return

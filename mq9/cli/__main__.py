"""Entry point of the `mq9` command and of `python -m mq9.cli`."""

import io
import os
import signal
import sys

from mq9 import __version__
from mq9.cli.common.secrets import restart_without_secrets
from mq9.common.process import process_one
from mq9.common.process.service_links import remove_service_links

SERVERS = ("server", "broker", "meta")
OWN_PACKAGES = ("mq9", "broker_node", "meta_service")
# The extra that installs a missing package. All other packages belong to the extra `server`.
EXTRAS = {"a2a": "a2a", "mcp": "mcp", "uvicorn": "mcp"}
NEEDS_UNIX = "servers and their data directories need Linux or macOS; on Windows, use WSL"


def main() -> None:
    """Run the command that the arguments name, and exit with its exit code."""
    arguments = sys.argv[1:]
    if arguments == ["--version"]:
        print(f"mq9 {__version__}")  # noqa: T201  # the fastest answer: no import
        return
    starts_server = bool(arguments) and arguments[0] in SERVERS
    if starts_server and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        # Ctrl-C ends a starting server at once. Otherwise click would turn it into exit code 1.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    process_one.hold_signals()
    remove_service_links()
    restart_without_secrets(arguments)
    process_one.start_program()
    # Imported late, because the lines above need neither click nor the table of commands.
    from mq9.cli.root import app  # noqa: PLC0415

    _prepare_output()
    try:
        # On Windows, click would replace `*`, `~` and `$NAME` in payloads, patterns and subjects.
        app(prog_name="mq9", windows_expand_args=False)
    except ModuleNotFoundError as missing:
        package = (missing.name or "").partition(".")[0]
        if package in ("", *OWN_PACKAGES):
            raise
        # Windows lacks modules of the standard library that servers need, such as fcntl.
        if os.name == "nt" and (starts_server or package in sys.stdlib_module_names):
            sys.exit(f"error: {NEEDS_UNIX}")
        from mq9.common.base.extras import install_command  # noqa: PLC0415  # only this error needs it

        extra = EXTRAS.get(package, "server")
        sys.exit(
            f"error: this command needs the {extra} packages ({missing.name} is missing): {install_command(extra)}"
        )


def _prepare_output() -> None:
    """Let standard output take every text, on every system."""
    # With PYTHONUNBUFFERED, the stream has no buffer, and Ctrl-Z would leave a write incomplete.
    if isinstance(getattr(sys.stdout, "buffer", None), io.FileIO):
        sys.stdout = os.fdopen(
            sys.stdout.fileno(), "w", buffering=1, encoding=sys.stdout.encoding, closefd=False
        )
    # Windows gives files and pipes a code page, which lacks most characters.
    needs_utf8 = os.name == "nt" and not os.environ.get("PYTHONIOENCODING")
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # otherwise the process has no such stream
            # Not every terminal can show every character.
            stream.reconfigure(encoding="utf-8" if needs_utf8 else None, errors="backslashreplace")


if __name__ == "__main__":
    main()

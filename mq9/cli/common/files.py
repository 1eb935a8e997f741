"""Files on the command line: `--file` sends one, and `--save` stores what has arrived.

docs/build/web.md is the manual.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import click

from mq9.cli.common import output
from mq9.cli.common.parameters import option

if TYPE_CHECKING:
    from mq9.client.data.message import Message

File = Annotated[
    str | None,
    option(metavar="PATH", help="Send this file, of up to 4 GiB; `-` is standard input."),
]
SaveIn = Annotated[
    str | None,
    option(
        metavar="DIRECTORY", help="Write each payload to a file there, named after its message id."
    ),
]


def file_payload(path: str, *others: object) -> Any:
    """Return the payload for `--file`. `others` are the values of parameters that exclude it."""
    if any(each not in (None, False) for each in others):
        raise click.UsageError(
            "--file sends the bytes of the file, and excludes a payload, --type and --lines"
        )
    return sys.stdin.buffer if path == "-" else Path(path)


@contextmanager
def file_errors() -> Iterator[None]:
    """Report a file that cannot be read or written without a traceback."""
    try:
        yield
    except BrokenPipeError:
        raise  # `exit_on_error` ends the command without a message.
    except OSError as failure:
        raise click.ClickException(
            f"{failure.filename or 'the file'}: {failure.strerror or failure}"
        ) from None


async def deliver(
    message: Message, directory: str | None, *, as_json: bool, raw: bool, **more: object
) -> bool:
    """Print or save a message, and return whether the user has got its content.

    Otherwise the message must not be acknowledged: its seal cannot be opened, or only a note about
    its file was printed.
    """
    if directory is not None and not message.seal_error:
        path = Path(directory, str(message.msg_id))
        with file_errors():
            path.parent.mkdir(parents=True, exist_ok=True)
            await message.save(path)
        fields = {
            "msg_id": message.msg_id,
            "path": str(path),
            "size": message.size,
            "headers": message.headers,
        }
        output.result(fields | more, str(path), as_json=as_json)
        return True
    if raw and message.is_reference and not sys.stdout.isatty():
        async for chunk in message.open():
            sys.stdout.buffer.write(chunk)
        sys.stdout.buffer.write(b"\n")
        sys.stdout.buffer.flush()
        return True
    output.message(message, as_json=as_json, raw=raw, **more)
    return not message.seal_error and not message.is_reference

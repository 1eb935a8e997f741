"""Reads the credentials that can change while a client runs. Each login reads them again.

They are a token function, a file with a token or a password, and a file with the key of a NATS
user: `.creds`, as `nsc` writes them, or only the seed of an nkey.

A `.creds` file contains a JWT, which names the public key, and the seed of the private key. The
client signs a nonce of the server with this key. An mq9 broker compares the public key with the
users in its access document. A nats-server also reads the JWT.
"""

import asyncio
import inspect
import re
from collections.abc import Awaitable, Callable, Mapping
from os import PathLike
from typing import Any, Final, NamedTuple

from mq9.client.runtime.background import as_coroutine, run_on
from mq9.client.runtime.threads import FunctionThreads
from mq9.common.config.limits import SECRET_FILE_BYTES_MAX
from mq9.common.files.text_files import MARK, lines_of, read_text
from mq9.errors import error
from mq9.nats.seeds import private_key, sign
from mq9.protocol.reason import describe

TokenFunction = Callable[[], str | Awaitable[str]]

# A text between two lines such as ---BEGIN ...---
_ARMORED_TEXT: Final = re.compile(r"^[ \t]*---[^\n]*\n\s*+([\w.=-]++)\s*+---", re.MULTILINE)
_SEED_LINE: Final = re.compile(r"^[ \t]*(SU\w+)[ \t]*$", re.MULTILINE)


class LinkToken(NamedTuple):
    """A token for one link, which is used only if there are no other credentials."""

    # It gets the server's INFO and the address of the socket's peer. None means no token.
    make: Callable[[Mapping[str, Any], tuple[str, int]], str | None]


def signed_fields(path: str, nonce: str) -> dict[str, str]:
    """Return the fields of CONNECT that prove who the client is.

    Raises INVALID_REQUEST if the file cannot be used.
    """
    text = "\n".join(lines_of(read_text(path, SECRET_FILE_BYTES_MAX)))
    parts, seeds = _ARMORED_TEXT.findall(text), _SEED_LINE.findall(text)
    seed = private_key(seeds[0]) if seeds else None
    if seed is None:
        raise error(
            "INVALID_REQUEST",
            reason=f"{path} contains no seed of a NATS user, which begins with SU",
        )
    fields = sign(seed, nonce)
    has_jwt = len(parts) > 1  # A `.creds` file has the JWT first, and then the seed.
    return {**fields, "jwt": parts[0]} if has_jwt else fields


def read_token(path: str | PathLike[str]) -> str:
    """Return the token in a file. Raises INVALID_REQUEST if the file is missing or empty."""
    token = read_text(path, SECRET_FILE_BYTES_MAX).strip()
    if not token:
        raise error("INVALID_REQUEST", reason=f"the token file {path} is empty")
    return token


def read_password(path: str | PathLike[str]) -> str:
    """Return the password in a file, with its spaces, but without a final line break.

    Raises INVALID_REQUEST if the file is missing or empty.
    """
    password = read_text(path, SECRET_FILE_BYTES_MAX).removesuffix("\n").removesuffix("\r")
    if not password:
        raise error("INVALID_REQUEST", reason=f"the password file {path} is empty")
    return password


async def call_token_function(
    function: TokenFunction, program: asyncio.AbstractEventLoop | None
) -> str:
    """Return the token from the program's function. Raises INVALID_REQUEST if that fails.

    The function never blocks a connection. A synchronous one runs in a thread. An `async` one runs
    on the event loop of the program, to which its HTTP client may belong, even if the background
    thread needs the token.
    """
    thread = FunctionThreads(1, "mq9-token")
    try:
        token: object = await asyncio.wrap_future(thread.submit(function))
        if inspect.isawaitable(token):
            loop = program
            if loop is None or not loop.is_running():
                loop = asyncio.get_running_loop()
            token = await run_on(loop, as_coroutine(token))
    except Exception as failure:  # any error of the program is a failed dial
        reason = f"the token function has failed: {describe(failure)}"
        raise error("INVALID_REQUEST", reason=reason) from failure
    finally:
        thread.shutdown()
    if not isinstance(token, str):
        reason = f"the token function must return a text, not {type(token).__name__}"
        raise error("INVALID_REQUEST", reason=reason)
    token = token.removeprefix(MARK).strip()
    if not token:
        raise error("INVALID_REQUEST", reason="the token function has returned an empty text")
    return token

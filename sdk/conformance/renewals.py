"""Credentials that change while a client runs."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.issuer import Issuer
from tests.support.real_time import pause_for

USER = "shop"
GRANTS = "".join(
    f"{USER} may send, receive, manage {where}\n"
    for where in (">", "$mailboxes", "$agents", "$agents.>")
)


def replace_file(path: Path, text: str) -> None:
    """As Kubernetes does it: the path is a symbolic link, which gets another target."""
    version = path.with_name(f"{path.name}.{len(list(path.parent.iterdir()))}")
    version.write_text(text)
    link = path.with_name(f"{path.name}.link")
    link.symlink_to(version)
    link.replace(path)


@asynccontextmanager
async def renewed_token(issuer: Issuer, path: Path, life_s: float) -> AsyncIterator[None]:
    """In this block, the file always has a token for most of `life_s`."""

    async def renew() -> None:
        while True:
            await pause_for(life_s / 8)
            replace_file(path, issuer.token(USER, life_s) + "\n")

    replace_file(path, issuer.token(USER, life_s))
    renewing = asyncio.create_task(renew())
    try:
        yield
    finally:
        renewing.cancel()
        await asyncio.wait([renewing])

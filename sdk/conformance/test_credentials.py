"""The files of the NATS tools with the key of a user."""

from pathlib import Path

import pytest

from sdk.conformance.driver import Driver, DriverError
from tests.cli.conftest import Cli
from tests.cli.nats_credentials import CREDS, SEED
from tests.conftest import MakeServer
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

TOKEN = "the token of the operator"
AS_ON_WINDOWS = CREDS.replace("\n", "\r\n")


async def test_credentials_files(
    sdk: Driver, start_server: MakeServer, shared_server: ServerProcess, tmp_path: Path
) -> None:
    """C7: a `.creds` file, or one with only a seed, also if an editor on Windows has saved it."""
    access, path = tmp_path / "access.txt", tmp_path / "anna.creds"
    access.write_text("anna may manage $mailboxes\n")
    server = start_server(token=TOKEN, access_file=str(access))
    path.write_text(CREDS)
    await sdk.connect(shared_server.url, credentials=str(path))  # a broker without users needs none
    assert Cli(server.url)("user", "add", "anna", "--nkey", str(path), MQ9_TOKEN=TOKEN).code == 0
    with pytest.raises(DriverError) as caught:
        await (await sdk.connect(server.url)).mailbox_create()
    assert caught.value.code == "FORBIDDEN"
    seed = f"# anna\r\n{SEED}\r\n"
    files = (
        CREDS.encode(),
        SEED.encode(),
        AS_ON_WINDOWS.encode("utf-8-sig"),
        seed.encode("utf-8-sig"),
        seed.encode("utf-16"),
    )
    for content in files:
        path.write_bytes(content)
        client = await sdk.connect(server.url, credentials=str(path))
        await client.mailbox_create()
    if sdk.language == "js":  # browsers have no files, so the option can be the content
        for text in (AS_ON_WINDOWS, SEED):
            await (await sdk.connect(server.url, credentials=text)).mailbox_create()
        with pytest.raises(DriverError, match="the text in `credentials` contains no seed"):
            await sdk.connect(server.url, credentials=SEED[:-1])
    for text in (
        "",
        "a token",
        SEED[:-1] + ("A" if SEED[-1] != "A" else "B"),
        CREDS.replace(SEED, ""),
    ):
        path.write_text(text)
        with pytest.raises(DriverError, match=f"{path} contains no seed of a NATS user") as caught:
            await sdk.connect(server.url, credentials=str(path))
        assert caught.value.code == "INVALID_REQUEST"
    with pytest.raises(DriverError, match=f"cannot read {tmp_path}/missing") as caught:
        await sdk.connect(server.url, credentials=f"{tmp_path}/missing")
    assert caught.value.code == "INVALID_REQUEST"

"""TLS connections of the client and of the command line."""

import asyncio
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

import mq9
from mq9.common.process.event_loop import new_event_loop
from tests.cli.conftest import Cli
from tests.conftest import MakeServer
from tests.support.certificates import Authority, SecretVolume
from tests.support.resets import ResettingProxy
from tests.support.server import ServerProcess


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"), "ours")


@pytest.fixture
def secure(start_server: MakeServer, authority: Authority) -> ServerProcess:
    """A TLS server that requires a client certificate of the authority."""
    pair = authority.issue("server")
    return start_server(
        tls_cert=str(pair.cert), tls_key=str(pair.key), tls_ca=str(authority.cert), tls_verify=True
    )


def _context(authority: Authority, *, with_certificate: bool) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(authority.cert))
    if with_certificate:
        pair = authority.issue("client")
        context.load_cert_chain(pair.cert, pair.key)
    return context


@pytest.mark.anyio
async def test_client_with_certificate_connects(
    secure: ServerProcess, authority: Authority
) -> None:
    async with mq9.connect(secure.url, tls=_context(authority, with_certificate=True)) as client:
        mailbox = await client.mailbox_create()
        assert await client.send(mailbox, b"sealed") == 1
    async with mq9.connect(
        secure.url.replace("nats://", "tls://"), tls=_context(authority, with_certificate=True)
    ) as client:
        assert [message.payload for message in await client.query(mailbox)] == [b"sealed"]


@pytest.mark.anyio
async def test_client_without_certificate_is_rejected(
    secure: ServerProcess, authority: Authority
) -> None:
    with pytest.raises(mq9.UnavailableError):
        await mq9.connect(secure.url, tls=_context(authority, with_certificate=False))


@pytest.mark.anyio
async def test_client_rejects_an_untrusted_server(secure: ServerProcess) -> None:
    with pytest.raises(mq9.UnavailableError, match="certificate verify failed"):
        await mq9.connect(secure.url, user="agent", password="not for strangers")


@pytest.mark.slow
def test_command_line_connects_with_certificate(
    secure: ServerProcess, authority: Authority, tmp_path: Path
) -> None:
    pair = authority.issue("operator")
    files = [
        "--tls-ca",
        str(authority.cert),
        "--tls-cert",
        str(pair.cert),
        "--tls-key",
        str(pair.key),
    ]
    cli = Cli(secure.url)
    created = cli.ok("mailbox", "create", "tls.box", *files)
    assert (created.out, created.err) == ("tls.box\n", "")
    assert cli("mailbox", "info", "tls.box").code == 3
    assert cli.ok("check", "connection", "--warn-certificate", "1h", *files).out.startswith(
        "connection OK"
    )
    check = cli("check", "connection", "--warn-certificate", "7d", *files)
    assert (check.code, "ends in" in check.out) == (1, True)
    variables = {"MQ9_TLS_CA": files[1], "MQ9_TLS_CERT": files[3], "MQ9_TLS_KEY": files[5]}
    assert cli("mailbox", "info", "tls.box", **variables).code == 0


@pytest.mark.anyio
@pytest.mark.slow
async def test_client_reconnects_with_renewed_files_under_load(
    start_server: MakeServer, authority: Authority, tmp_path: Path
) -> None:
    """The server then accepts only certificates of another authority."""
    of_server = SecretVolume(tmp_path / "server", authority.issue("server"))
    of_client = SecretVolume(tmp_path / "client", authority.issue("client"))
    server = start_server(**of_server.settings(), tls_verify=True)
    cert, key, ca = of_client.files
    async with mq9.connect(server.url, tls_cert=cert, tls_key=key, tls_ca=ca) as client:
        mailbox = await client.mailbox_create()

        async def send_many() -> None:
            for number in range(100):
                await client.send(mailbox, str(number), timeout_s=60)

        sending = [asyncio.create_task(send_many()) for _ in range(4)]
        other = Authority(tmp_path / "other", "other")
        of_server.renew(other.issue("server"))
        of_client.renew(other.issue("client"))
        await asyncio.to_thread(server.restart)
        await asyncio.gather(*sending)
        assert (await client.mailbox_info(mailbox)).messages == 400


@pytest.mark.anyio
async def test_wrong_combinations_of_tls_options_are_errors(tmp_path: Path) -> None:
    for options in (
        {"tls_ca": "a", "tls": ssl.create_default_context()},
        {"tls_key": "a"},
        {"tls_ca": str(tmp_path / "absent")},
    ):
        with pytest.raises(mq9.RequestError):
            await mq9.connect("nats://127.0.0.1:1", **options)


@pytest.mark.parametrize(
    "loop", [new_event_loop, asyncio.new_event_loop], ids=["uvloop", "asyncio"]
)
@pytest.mark.slow
def test_client_tries_again_after_a_reset(
    secure: ServerProcess,
    authority: Authority,
    loop: Callable[[], asyncio.AbstractEventLoop],
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The resets come before and after INFO."""

    async def run() -> None:
        tls = _context(authority, with_certificate=True)
        with ResettingProxy(secure.port, [0, 1]) as proxy:
            async with mq9.connect(
                f"nats://127.0.0.1:{proxy.port}", tls=tls, reconnect_attempts=3
            ) as client:
                assert await client.mailbox_create("reached") == "reached"

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(run())
    assert not [record for record in caplog.records if record.exc_info]

"""Contexts and `.creds` files of the NATS command line, with a real broker and a real nats-server."""

import json
from pathlib import Path

import httpx
import pytest

import mq9
from mq9.client.transport.credentials import signed_fields
from tests.cli.background import read_until, running
from tests.cli.conftest import Cli
from tests.cli.nats_credentials import CREDS, NKEY, SEED, user_jwt
from tests.support.nats_server import NatsServer
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

TOKEN = "the token of the operator"
DOCUMENT = "anna may manage $mailboxes\n"
pytestmark = pytest.mark.server(token=TOKEN)


@pytest.fixture
def creds(tmp_path: Path) -> Path:
    path = tmp_path / "anna.creds"
    path.write_text(CREDS)
    return path


@pytest.fixture
def anna(server: ServerProcess, tmp_path: Path) -> Cli:
    """The command line of a user whose public key the broker knows. It has no credentials yet."""
    cli = Cli(server.url)
    (tmp_path / "seed").write_text(SEED)
    assert cli("user", "add", "anna", "--nkey", str(tmp_path / "seed"), MQ9_TOKEN=TOKEN).code == 0
    assert f"nkey={NKEY}" in cli("user", "list", MQ9_TOKEN=TOKEN).out
    cli.env["XDG_CONFIG_HOME"] = str(tmp_path)
    return cli


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", [CREDS, SEED, f"# anna\r\n{SEED}\r\n", "\ufeff" + CREDS.replace("\n", "\r\n")]
)
def test_commands_use_creds_files_and_seeds(anna: Cli, creds: Path, text: str) -> None:
    creds.write_bytes(text.encode())
    assert anna("mailbox", "create").code == 4
    assert anna("mailbox", "create", "--creds", str(creds)).code == 0
    assert anna("mailbox", "create", NATS_CREDS=str(creds)).code == 0


@pytest.mark.slow
@pytest.mark.anyio
async def test_python_clients_use_creds_files(
    anna: Cli, server: ServerProcess, creds: Path
) -> None:
    del anna
    async with mq9.connect(server.url, credentials=str(creds)) as client:
        await client.mailbox_create()


@pytest.mark.parametrize("is_signed", [True, False])
@pytest.mark.slow
def test_other_clients_send_only_the_jwt(
    anna: Cli, server: ServerProcess, creds: Path, *, is_signed: bool
) -> None:
    """nats.go, nats.js and nats-py do so with a `.creds` file."""
    del anna
    with RawClient(server.host, server.port) as client:
        fields = signed_fields(str(creds), client.info["nonce"] if is_signed else "")
        del fields["nkey"]
        client.send_connect(**fields)
        client.send(b"PING\r\n")
        assert client.frame().verb == (b"PONG" if is_signed else b"-ERR")


@pytest.mark.slow
def test_an_unknown_jwt_does_not_replace_a_password(server: ServerProcess) -> None:
    """The user is known by another credential, so its client may have a `.creds` file for other servers."""
    key = Cli(server.url)("user", "add", "bert", "--key", MQ9_TOKEN=TOKEN).out.strip()
    server.raw(auth_token=key, jwt=user_jwt(), sig="x")


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", ["", "a token", SEED[:-1] + ("A" if SEED[-1] != "A" else "B"), "SAAB"]
)
def test_a_file_without_a_seed_is_named(anna: Cli, creds: Path, text: str) -> None:
    creds.write_text(text)
    done = anna("mailbox", "create", "--creds", str(creds))
    assert (done.code, f"{creds} contains no seed of a NATS user" in done.err) == (1, True)


@pytest.mark.slow
def test_contexts_of_the_nats_command_line(
    anna: Cli, server: ServerProcess, creds: Path, tmp_path: Path
) -> None:
    folder = tmp_path / "nats" / "context"
    folder.mkdir(parents=True)
    fields = {
        "description": "",
        "url": server.url,
        "token": "",
        "user": "",
        "password": "",
        "nkey": "",
        "cert": "",
    }
    (folder / "anna.json").write_text(json.dumps({**fields, "creds": "$FOLDER/anna.creds"}))
    (folder / "admin.json").write_bytes(json.dumps({**fields, "token": TOKEN}).encode("utf-8-sig"))
    (folder / "other.json").write_text(json.dumps({**fields, "nsc": "nsc://operator/account/user"}))
    anna.env["FOLDER"] = str(tmp_path)
    del anna.env["MQ9_URL"]
    assert anna.ok("context", "ls").lines == [
        f"\tadmin\t{server.url}\t-",
        f"\tanna\t{server.url}\t-",
        "\tother\t-\t-",
    ]
    assert anna("--context", "anna", "mailbox", "create").code == 0
    assert anna("--context", "anna", "user", "list").code == 4
    assert anna("--context", "admin", "user", "list").code == 0
    assert "does not support nsc" in anna("--context", "other", "mailbox", "create").err
    anna.ok("context", "use", "admin")
    assert anna("user", "list").code == 0
    assert "nats context rm anna" in anna("context", "rm", "anna").err


@pytest.mark.anyio
async def test_a_nats_server_accepts_the_key(tmp_path: Path, creds: Path) -> None:
    config = tmp_path / "nats.conf"
    config.write_text(f'authorization {{ users: [{{ nkey: "{NKEY}" }}] }}')
    server = NatsServer(tmp_path, "-c", str(config)).start()
    try:
        async with mq9.connect(server.url, credentials=str(creds)) as client:
            assert client.needs_credentials
    finally:
        server.stop()


@pytest.mark.slow
def test_gateway_does_not_lend_its_key_to_callers(
    anna: Cli, server: ServerProcess, creds: Path
) -> None:
    operator = Cli(server.url)
    operator.env["MQ9_TOKEN"] = TOKEN
    operator.ok("grant", "add", "anna may send, receive, manage >", "anna may receive $agents")
    operator.ok("mailbox", "create", "desk")
    operator.ok("agent", "register", "desk", "--mailbox", "desk")
    anna.env |= {"PYTHONUNBUFFERED": "1", "PYTHONWARNINGS": ""}
    with running(anna, "a2a", "desk", "--port", "0", "--creds", str(creds)) as gateway:
        url = read_until(gateway.stdout, "desk: http").split()[-1]
        reply = httpx.post(
            url, json={}, auth=("anna", "wrong"), timeout=60, follow_redirects=True, trust_env=False
        )
    assert reply.status_code == 401


@pytest.mark.slow
@pytest.mark.usefixtures("anna")  # Without a user, the broker needs no credentials.
def test_gateway_with_a_token_file_accepts_callers(server: ServerProcess, tmp_path: Path) -> None:
    token_file = tmp_path / "token"
    token_file.write_text(TOKEN)
    operator = Cli(server.url)
    operator.env |= {"MQ9_TOKEN_FILE": str(token_file), "PYTHONWARNINGS": ""}
    operator.env.pop("PYTHONUNBUFFERED", None)  # The gateway itself must flush its URL.
    operator.ok("mailbox", "create", "desk")
    operator.ok("agent", "register", "desk", "--mailbox", "desk")
    with (
        running(operator, "a2a", "desk", "--port", "0") as gateway,
        httpx.Client(timeout=60, follow_redirects=True, trust_env=False) as caller,
    ):
        url = read_until(gateway.stdout, "desk: http").split()[-1]
        right = caller.post(url, json={}, headers={"Authorization": f"Bearer {TOKEN}"})
        wrong = caller.post(url, json={}, headers={"Authorization": "Bearer wrong"})
    assert right.status_code == 200, right.text
    assert wrong.status_code == 401

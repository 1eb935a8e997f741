"""mq9 agent sign, and the way of a signed card through a real server."""

import json
from pathlib import Path

import pytest
from aiohttp import web
from jwt.algorithms import ECAlgorithm

from mq9.access.public_keys import source_of
from mq9.cards import signatures
from tests.access.trusted_cards import jwk
from tests.cards.signed_card import CARD, KEY
from tests.cli.conftest import Cli
from tests.support.http_service import serving
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow

DOCUMENT = "anyone may manage $access\nanyone may manage $agents.>\nanyone may receive $agents\nrequire pay.> signed\n"


def test_card_is_verified_by_a_new_key_and_by_a_key_set(
    server: ServerProcess, tmp_path: Path
) -> None:
    cli, key, text = (
        Cli(server.url),
        tmp_path / "key",
        "\ufeff" + json.dumps(CARD, indent=1).replace("\n", "\r\n"),
    )
    sign = ("agent", "sign", "-", "--key", str(key))
    assert "--new-key creates it" in cli(*sign, stdin=text).err
    signed = cli.ok(*sign, "--new-key", stdin=text).out
    assert key.stat().st_mode & 0o077 == 0
    assert "exists" in cli(*sign, "--new-key", stdin=text).err
    assert "require pay.> signed" in cli("agent", "load", "-", stdin=signed).err
    cli.ok("policy", "add", f"trust acme {key}")
    cli.ok("agent", "load", "-", stdin=signed)

    async def publish(_: web.Request) -> web.Response:
        return web.json_response({"keys": [jwk(KEY)]})

    with serving(publish) as port:
        cli.ok("policy", "add", f"trust acme http://127.0.0.1:{port}/keys")
        cli.ok("policy", "remove", f"trust acme {key}")
        key.write_text(ECAlgorithm.to_jwk(KEY))
        cli.ok(
            "agent",
            "import",
            "-",
            "--name",
            "pay.us",
            stdin=cli.ok(*sign, "--name", "pay.us", stdin=text).out,
        )
    agents = cli.ok("agent", "ls", "--json").json["agents"]
    assert {each["name"]: each["signer"] for each in agents} == {"pay.eu": "", "pay.us": "acme"}


def test_signed_registration_counts_as_imported(server: ServerProcess) -> None:
    cli, body = Cli(server.url), {"name": "pay.eu", "mailbox": "pay.eu", "description": "Pays"}
    cli.ok("policy", "add", f"trust acme {source_of(KEY.public_key())}")
    exported = body | {"agent_info": json.dumps(signatures.sign(body, KEY, signatures.Binding()))}
    cli.ok("agent", "load", "-", stdin=json.dumps(exported))
    [agent] = cli.ok("agent", "ls", "--json").json["agents"]
    assert (agent["signer"], agent["imported"], agent["source_url"]) == ("acme", True, "")

"""`trust` and `require` lines, on one broker and in a cluster."""

import json
from pathlib import Path
from typing import Any

import anyio
import pytest
from jwt.algorithms import ECAlgorithm

from broker_node.access.key_servers import KeyServers
from broker_node.access.rules.policy import Policy
from mq9.access.public_keys import keys_of_did, source_of
from mq9.cards.signatures import Binding, sign
from mq9.common.config.limits import SIGNER_KEYS_WAIT_S, SIGNER_KEYS_WAITING_MAX
from mq9.errors import Mq9Error
from tests.access.replies import reply_of
from tests.access.trusted_cards import GRANTS, SIGNED, TRUST, agents_of, jwk
from tests.cards.signed_card import BEARER, CARD, KEY, OTHER_KEY, signature_of, signed_with
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.later import BrokersWithUsers, open_scene

URL = "https://127.0.0.1/keys"


def _register(
    scene: BrokersWithUsers, card: Any = SIGNED, user: str = "eve", **fields: Any
) -> dict[str, Any]:
    return reply_of(
        scene,
        scene.client(user),
        "AGENT.REGISTER",
        {"name": "pay.eu", "agent_card": card, **fields},
    )


def _verified(scene: BrokersWithUsers) -> dict[str, str]:
    return {each["name"]: each["signer"] for each in agents_of(scene, verified=True)}


def _publish(scene: BrokersWithUsers, *keys: Any, is_down: bool = False) -> None:
    """All brokers download the key set."""
    urls = []

    async def download(url: str) -> bytes:
        urls.append(url)
        return b"<html>" if is_down else json.dumps({"keys": [jwk(key) for key in keys]}).encode()

    scene.host.loop.run()
    for each in scene.brokers:
        servers = each.broker.access.trust.servers
        anyio.run(servers.load, servers.sources[URL], download)
    assert set(urls) == {URL}


def test_signer_follows_the_present_lines(scene: BrokersWithUsers) -> None:
    new = f"trust next {json.dumps(jwk(OTHER_KEY))}"
    scene.grant(*GRANTS, TRUST, new)
    text = json.dumps(sign(SIGNED, OTHER_KEY, Binding()), indent=3)
    assert _register(scene, text)["signer"] == "acme"
    [agent] = agents_of(scene)
    assert (agent["agent_card"], json.loads(agent["agent_info"])["agent_card"]) == (
        json.loads(text),
        text,
    )
    for line, signer in (
        (new, "next"),
        ("", ""),
        (f"{TRUST} from=boss", ""),
        (f"{TRUST} from=boss, eve", "acme"),
    ):
        scene.grant(*GRANTS, line)
        assert _verified(scene).get("pay.eu", "") == signer
    assert (
        "changed"
        in _register(scene, {**SIGNED, "description": "x"}, verified=True, signer="acme")[
            "not_verified"
        ]
    )
    assert not _verified(scene)


def test_copy_of_a_card_verifies_no_other_name_or_mailbox(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS, TRUST)
    assert "for the name" in _register(scene, name="mine", mailbox="pay.eu")["not_verified"]
    assert "mailbox mine" in _register(scene, mailbox="mine")["not_verified"]
    assert "mailbox mine" in _register(scene)["not_verified"]  # the agent keeps its mailbox
    assert (
        "mailbox pay.eu"
        in _register(scene, sign(CARD, KEY, Binding(mailbox="box")), mailbox="pay.eu")[
            "not_verified"
        ]
    )
    assert not _verified(scene)
    _register(scene, sign(CARD, KEY, Binding("second", "box")), name="second", mailbox="box")
    _register(scene, sign({**CARD, "url": "mq9://broker/inbox"}, KEY, Binding()), mailbox="inbox")
    _register(
        scene,
        sign({**CARD, "url": "mqtt://broker/$a2a/v1/request/a/b/c"}, KEY, Binding()),
        name="a.b.c",
    )
    assert _verified(scene) == {"a.b.c": "acme", "second": "acme", "pay.eu": "acme"}


def test_required_signature_protects_names_and_mailboxes(scene: BrokersWithUsers) -> None:
    scene.grant(
        *GRANTS,
        TRUST,
        f"trust other {source_of(OTHER_KEY.public_key())}",
        "require pay.> signed by acme",
    )
    assert (
        reply_of(
            scene, scene.client(), "AGENT.REGISTER", {**SIGNED, "mailbox": "pay.eu", "ttl": 60}
        )["signer"]
        == "acme"
    )
    assert "no signature" in _register(scene, CARD)["error"]
    assert "the signer is other" in _register(scene, sign(CARD, OTHER_KEY, Binding()))["error"]
    assert _register(scene, CARD, name="free", mailbox="pay.eu")["code"] == "FORBIDDEN"
    assert _register(scene, CARD, name="free") == {"error": "", "mailbox": "free"}
    assert _verified(scene) == {"pay.eu": "acme"}


def test_published_keys_rotate_and_outlast_a_failed_download(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS, f"trust acme {URL}", "require pay.> signed")
    client = scene.client()

    def register(key: Any, *published: Any) -> dict[str, Any]:
        subject = client.publish(
            "AGENT.REGISTER", signed_with(key, "ES256", jku="https://127.0.0.1/own")
        )
        _publish(scene, *published, is_down=not published)
        scene.host.loop.run_until(lambda: client.received)
        return client.decode(subject)

    assert register(KEY)["code"] == "UNAVAILABLE"
    assert register(KEY, KEY)["signer"] == "acme"
    assert register(OTHER_KEY)["code"] == "FORBIDDEN"
    assert _verified(scene) == {"pay.eu": "acme"}
    assert register(OTHER_KEY, OTHER_KEY)["signer"] == "acme"
    _publish(scene)
    assert not _verified(scene)


def _advance(scene: BrokersWithUsers, seconds: float) -> None:
    scene.host.advance(seconds)
    for each in scene.brokers:
        each.broker.registry.tick()
    scene.host.loop.run()


def test_slow_key_server_delays_no_other_signer(scene: BrokersWithUsers) -> None:
    scene.grant(
        *GRANTS, "trust slow https://127.0.0.1/never", f"trust acme {URL}", "require pay.> signed"
    )
    client, with_retired_key = scene.client(), sign(SIGNED, OTHER_KEY, Binding())
    subject = client.publish("AGENT.REGISTER", with_retired_key)
    _publish(scene, KEY)
    before_s = scene.host.broker.clock.monotonic_s()
    scene.host.loop.run_until(lambda: client.received)
    assert (
        client.decode(subject)["signer"] == _register(scene, with_retired_key)["signer"] == "acme"
    )
    assert scene.host.broker.clock.monotonic_s() == before_s


def test_card_is_verified_when_its_key_server_returns(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS, f"trust acme {URL}")
    _publish(scene, is_down=True)
    client = scene.client()
    subject = client.publish("AGENT.REGISTER", SIGNED)
    _advance(scene, 0)
    _advance(scene, SIGNER_KEYS_WAIT_S)
    scene.host.loop.run_until(lambda: client.received)
    assert f"cannot use the keys of {URL}" in client.decode(subject)["not_verified"]
    _advance(scene, 1)
    assert not _verified(scene)
    _publish(scene)
    assert "its document has no key" in scene.host.broker.access.trust.problem
    _publish(scene, KEY)
    _advance(scene, 1)
    assert (_verified(scene), scene.host.broker.access.trust.problem) == ({"pay.eu": "acme"}, "")


@pytest.mark.anyio
async def test_each_key_server_has_its_own_download() -> None:
    async def download(url: str) -> bytes:
        if url != URL:
            await anyio.sleep_forever()
        return json.dumps({"keys": [jwk(KEY)]}).encode()

    with open_scene("server") as scene, anyio.fail_after(60):
        has_keys = anyio.Event()
        servers = KeyServers(scene.host.broker.hooks, has_keys.set)
        servers.use({"slow": "https://127.0.0.1/never"})
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(servers.run, download)
            await anyio.wait_all_tasks_blocked()
            servers.use({"slow": "https://127.0.0.1/never", "fast": URL})
            await has_keys.wait()
            tasks.cancel_scope.cancel()
        assert [bool(each.keys) for each in servers.sources.values()] == [False, True]


def test_changed_security_requirement_is_not_verified(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS, TRUST)
    card = sign({**CARD, "securityRequirements": [{"schemes": {"bearer": {}}}]}, KEY, Binding())
    assert _register(scene, card)["signer"] == "acme"
    assert (
        "security requirements"
        in _register(scene, {**card, "securityRequirements": [{}]})["not_verified"]
    )
    assert not _verified(scene)


def test_first_card_decides_what_an_sdk_has_not_signed(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS, TRUST)
    signed = {"name": "pay.eu", "securitySchemes": {"bearer": BEARER}}
    changed = {**signed, "signatures": signature_of(signed)}
    card = {**changed, "securityRequirements": [{"schemes": {"bearer": {}}}]}
    assert [_register(scene, each).get("signer") for each in (card, changed, changed, card)] == [
        "acme",
        None,
        None,
        "acme",
    ]


@pytest.mark.slow
def test_user_has_only_its_share_of_waiting_registrations() -> None:
    with open_scene("server") as scene:
        scene.grant(*GRANTS, f"trust acme {URL}", "require > signed")
        client = scene.client()
        for _ in range(int(0.9 * SIGNER_KEYS_WAITING_MAX)):
            client.publish("AGENT.REGISTER", SIGNED)
        assert _register(scene)["code"] == "LIMIT_EXCEEDED"
        _publish(scene)


@pytest.mark.slow
def test_signer_stays_after_a_restart_and_a_move(tmp_path: Path) -> None:
    cluster = InProcessCluster()
    scene = BrokersWithUsers(cluster["a"], cluster["b"])
    scene.grant(*GRANTS, TRUST)
    _register(scene)
    slot = cluster.slot("pay.eu")
    successor = cluster["b" if cluster.leaders[slot][0] == "a" else "a"]
    assert not _verified(BrokersWithUsers(successor))
    cluster.move(slot, successor.node)
    successor.broker.registry.start()  # this cluster moves only mailboxes by itself
    assert _verified(BrokersWithUsers(successor)) == {"pay.eu": "acme"}
    cluster.close()
    with open_scene("server", storage="lmdb", data_dir=str(tmp_path)) as scene:
        scene.grant(*GRANTS, TRUST)
        _register(scene)
        scene.host.restart()
        scene.grant(*GRANTS, TRUST)
        assert _verified(scene) == {"pay.eu": "acme"}


def test_peers_and_tenants_need_their_name_in_the_line() -> None:
    item = {
        "name": "pay.eu",
        "mailbox": "pay.eu",
        "agent_card": SIGNED,
        "agent_info": json.dumps({"agent_card": SIGNED}),
    }
    with open_scene("server") as scene:
        trust = scene.host.broker.access.trust
        for ending, signer in (("", ""), (" from=peer:east,group:tenant:shop", "acme")):
            scene.grant(f"user ann groups=tenant:shop key={'a' * 16}:{'a' * 64}", TRUST + ending)
            assert trust.signer_of_item(item, "east") == signer
            for body in ({"agent_card": SIGNED}, {**SIGNED, "name": "shop.pay.eu"}):
                assert (
                    trust.signer_of(trust.verify(body, "shop.pay.eu", "shop.pay.eu", "ann").proofs)
                    == signer
                )
                assert not trust.signer_of(
                    trust.verify(body, "bank.pay.eu", "bank.pay.eu", "ann").proofs
                )
        assert trust.signer_of_item(item, "west") == ""
        for changed in ({"mailbox": "mine"}, {"agent_card": CARD}, {"url": "https://b.example"}):
            assert trust.signer_of_item({**item, **changed}, "east") == ""


def test_did_document_gives_only_its_keys_for_statements() -> None:
    did = "did:web:localhost%3A8443:team"
    assert Policy(f"trust a {did}").signers.trusted[0].url == "https://localhost:8443/team/did.json"
    methods = [{"id": f"{did}#{name}", "publicKeyJwk": jwk(KEY)} for name in ("sign", "login")]
    inline = {
        "id": "#inline",
        "publicKeyMultibase": source_of(OTHER_KEY.public_key()).removeprefix("did:key:"),
    }
    document = json.dumps(
        {"id": did, "verificationMethod": methods, "assertionMethod": ["#sign", "#lost", inline]}
    ).encode()
    assert [key.kid for key in keys_of_did(did, document)] == [f"{did}#sign", "#inline"]
    with pytest.raises(ValueError, match="another DID"):
        keys_of_did("did:web:localhost", document)


def test_wrong_lines_name_their_problem() -> None:
    for line, problem in {
        "trust did:web:a.example": "write trust SIGNER",
        "trust a http://a.example/keys": "https://",
        "trust a key.pem": "did:key",
        "trust a did:key:z6Mk0": "no key",
        'trust a {"kty":"oct","k":"AAAA"}': "no key",
        'trust a {"keys":1}': "array",
        f"trust a {ECAlgorithm.to_jwk(KEY)}": "private key",
        "require pay* signed": "write require",
    }.items():
        with pytest.raises(Mq9Error, match=f"line 2: .*{problem}"):
            Policy(f"trust may send jobs\n{line}")

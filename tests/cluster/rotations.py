"""The rotations of docs/run/secrets.md, as operations on a `ProductionDeployment`."""

import asyncio
import base64
import hmac
import json
import re
import secrets
import signal
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import pytest
from nats import errors
from nats.aio.client import Client

import mq9
from meta_service.api.client import Access, MetaClient
from mq9.common.net.certificates import Files, cluster_tls
from mq9.errors import Mq9Error
from tests.cluster.applications import DEADLINE_S
from tests.cluster.production import ProductionDeployment, new_nkey, new_secret
from tests.meta.cluster import until
from tests.support.certificates import Authority
from tests.support.issuer import Issuer
from tests.support.receiver import Receiver, receiving
from tests.support.server import HOST, ROOT

MANUAL: Final = ROOT / "docs/run/secrets.md"
FORBIDDEN_EXIT: Final = 4


async def rotate_all_secrets(site: ProductionDeployment) -> None:
    with receiving() as receiver:
        kinds = (ClientAuthority, ClusterAuthority, ApiKey, Nkey, CertificateName, UserPassword)
        kinds += (OAuthKey, OperatorKey, SealingKey, CardKey)
        rotations = [*(kind(site) for kind in kinds), WebhookSecret(site, receiver)]
        await rotate(site, rotations, restart=False)
    kinds = (ClusterToken, MetaSecret, ClientToken, ClientPassword, PeerKey, EmbeddingKey, S3Key)
    await rotate(site, [kind(site) for kind in kinds], restart=True)


async def rotate(site: ProductionDeployment, rotations: list[Rotation], *, restart: bool) -> None:
    """Rotate these secrets together. `restart`: each step ends with a rolling restart."""
    for step in ("accept_both", "switch", "remove_old"):
        for rotation in rotations:
            await getattr(rotation, step)()
        if restart:
            await site.restart_all()
        await site.wait_for_progress()
    for rotation in rotations:
        await rotation.check()


class Rotation:
    """The three steps for one secret."""

    def __init__(self, site: ProductionDeployment) -> None:
        self.site = site

    async def accept_both(self) -> None: ...

    async def switch(self) -> None: ...

    async def remove_old(self) -> None: ...

    async def check(self) -> None:
        """Fail if the old value still works."""


async def log_in(url: str, **options: Any) -> None:
    """Connect once. Raises the error of nats-py."""
    client = Client()

    async def fail(failure: Exception) -> None:
        raise failure

    try:
        # The broker delays the error for wrong credentials.
        await client.connect(
            url, allow_reconnect=False, connect_timeout=DEADLINE_S, error_cb=fail, **options
        )
    finally:
        await client.close()


async def check_login_fails(site: ProductionDeployment, url: str = "", **options: Any) -> None:
    """`url`: of one broker, instead of the load balancer."""
    with pytest.raises(errors.Error, match="Authorization Violation"):
        await log_in(url or site.url, **{"tls": site.client_context(), **options})


def credential_of(users: str, name: str, kind: str = "key") -> str:
    """The only credential of this kind that a user has in the output of `mq9 user list`."""
    (credential,) = re.findall(rf"(?m)^{name}\t.*?({kind}=\w+)", users)
    return credential


# --- Shared secrets -------------------------------------------------------------------------------


class SharedSecret(Rotation):
    """Takes the values of each step from the table in the manual."""

    broker_setting = ""
    meta_setting = ""

    def __init__(self, site: ProductionDeployment) -> None:
        super().__init__(site)
        metas = site.cluster.metas._settings
        self.old = (
            metas[self.meta_setting] if self.meta_setting else site.settings[self.broker_setting]
        )
        self.new = new_secret()

    async def accept_both(self) -> None:
        self._configure(step=1)

    async def switch(self) -> None:
        self._configure(step=2)

    async def remove_old(self) -> None:
        self._configure(step=3)

    def _configure(self, step: int) -> None:
        (row,) = re.findall(rf"(?m)^\| {step} \| (\w+) \| (\w+) \|$", MANUAL.read_text())
        secret, alternate = ({"old": self.old, "new": self.new, "unset": ""}[word] for word in row)
        if name := self.broker_setting:
            self.site.configure_brokers(**{name: secret, f"{name}_alternate": alternate})
        if name := self.meta_setting:
            self.site.configure_metas(**{name: secret, f"{name}_alternate": alternate})


class ClusterToken(SharedSecret):
    broker_setting = "cluster_token"
    meta_setting = "token"

    async def check(self) -> None:
        cluster = self.site.cluster
        access = Access(self.old, certificates=cluster.metas.certificates)
        async with MetaClient(cluster.metas.addresses, access) as client:
            with pytest.raises(Mq9Error, match="the token is missing or wrong"):
                await client.view()
        cluster.token = self.new


class MetaSecret(SharedSecret):
    meta_setting = "secret"

    async def check(self) -> None:
        """No node was ever rejected. tests/meta/test_transport.py checks wrong secrets."""
        for name in self.site.running_metas:
            assert "does not know the secret" not in self.site.cluster.process(name).log


class ClientToken(SharedSecret):
    broker_setting = "token"

    async def switch(self) -> None:
        await self.site.applications["token"].deploy(token=self.new)
        await super().switch()

    async def check(self) -> None:
        await check_login_fails(self.site, token=self.old)


class ClientPassword(SharedSecret):
    """Its application is late: it has the old password throughout step 2."""

    broker_setting = "password"

    async def remove_old(self) -> None:
        await self.site.applications["password"].deploy(password=self.new)
        await super().remove_old()

    async def check(self) -> None:
        await check_login_fails(self.site, user="operator", password=self.old)


# --- Certificates ---------------------------------------------------------------------------------


class ClientAuthority(Rotation):
    """The certificates that brokers and clients show to each other, and their CA."""

    def __init__(self, site: ProductionDeployment) -> None:
        super().__init__(site)
        self.old = site.client_authority
        self.new = Authority(site.directory / new_secret(), "new clients")
        self.old_client = site.client_context()

    async def accept_both(self) -> None:
        await self._install(self.old, self.new)

    async def switch(self) -> None:
        await self._install(self.new, self.old)

    async def remove_old(self) -> None:
        await self._install(self.new)

    async def _install(self, issuer: Authority, *also_trusted: Authority) -> None:
        site = self.site
        async with site.reloading(site.running_brokers, f"content of {site.client_tls.files.cert}"):
            site.client_tls.renew(issuer.issue("us"), *also_trusted)
        site.client_authority, site.trusted_authorities = issuer, [issuer, *also_trusted]
        for name, application in site.applications.items():
            await application.deploy(tls=site.client_context(name))

    async def check(self) -> None:
        with pytest.raises(ssl.SSLCertVerificationError):
            await asyncio.to_thread(self._shake_hands, self.old_client)

    def _shake_hands(self, tls: ssl.SSLContext) -> None:
        port = urlsplit(self.site.url).port
        with socket.create_connection((HOST, port), DEADLINE_S) as connection:
            with connection.makefile("rb") as greeting:
                greeting.readline()
            tls.wrap_socket(connection, server_hostname=HOST).close()


class ClusterAuthority(Rotation):
    """The certificate of brokers and meta nodes among themselves, and its CA."""

    def __init__(self, site: ProductionDeployment) -> None:
        super().__init__(site)
        self.old = site.cluster.authority
        self.new = Authority(site.directory / new_secret(), "new cluster")
        self.old_pair, self.new_pair = self.old.issue("previous"), self.new.issue("node")

    async def accept_both(self) -> None:
        await self._install(self.old_pair, self.new)

    async def switch(self) -> None:
        await self._install(self.new_pair, self.old)

    async def remove_old(self) -> None:
        await self._install(self.new_pair)
        self.site.cluster.authority = self.new

    async def _install(self, pair, *also_trusted: Authority) -> None:
        site, volume = self.site, self.site.cluster.secret
        names = [*site.running_metas, *site.running_brokers]
        async with site.reloading(names, f"content of {volume.files.cert}"):
            volume.renew(pair, *also_trusted)
        site.cluster.metas.certificates.reload()

    async def check(self) -> None:
        cluster = self.site.cluster
        files = Files(str(self.old_pair.cert), str(self.old_pair.key), str(self.new.cert))
        access = Access(cluster.token, certificates=cluster_tls(files))
        async with MetaClient(cluster.metas.addresses, access, deadline_s=1) as client:
            with pytest.raises(Mq9Error):
                await client.view()


# --- Credentials of users -------------------------------------------------------------------------


class ApiKey(Rotation):
    async def accept_both(self) -> None:
        self.old = self.site.applications["apikey"].options["token"]
        self.old_id = credential_of(await self.site.cli("user", "list"), "planner")
        self.new = await self.site.cli("user", "add", "planner", "--key")

    async def switch(self) -> None:
        await self.site.applications["apikey"].deploy(token=self.new)

    async def remove_old(self) -> None:
        await self.site.cli("user", "remove", "planner", self.old_id)

    async def check(self) -> None:
        await check_login_fails(self.site, token=self.old)


class Nkey(Rotation):
    async def accept_both(self) -> None:
        self.old_seed = self.site.applications["nkey"].options["nkeys_seed_str"]
        self.old_id = credential_of(await self.site.cli("user", "list"), "sensor", "nkey")
        self.new_seed, public_key = new_nkey()
        await self.site.cli("user", "add", "sensor", "--nkey", public_key)

    async def switch(self) -> None:
        await self.site.applications["nkey"].deploy(nkeys_seed_str=self.new_seed)

    async def remove_old(self) -> None:
        await self.site.cli("user", "remove", "sensor", self.old_id)

    async def check(self) -> None:
        await check_login_fails(self.site, nkeys_seed_str=self.old_seed)


class CertificateName(Rotation):
    async def accept_both(self) -> None:
        self.old, self.new = self.site.gateway_name, "gateway2.example.org"
        await self.site.cli("user", "add", "gateway", "--certificate", self.new)

    async def switch(self) -> None:
        site = self.site
        # Its CA stays valid, so that `check` is refused for the name alone.
        self.old_client = site.client_context("certificate")
        site.gateway_name = self.new
        await site.applications["certificate"].deploy(tls=site.client_context("certificate"))

    async def remove_old(self) -> None:
        await self.site.cli("user", "remove", "gateway", f"certificate={self.old}")

    async def check(self) -> None:
        await check_login_fails(self.site, tls=self.old_client)


class UserPassword(Rotation):
    """The application uses an API key while the password changes."""

    async def accept_both(self) -> None:
        self.application = self.site.applications["userpassword"]
        self.old, self.new = self.application.options["password"], new_secret()
        key = await self.site.cli("user", "add", "anna", "--key")
        await self.application.deploy(user=None, password=None, token=key)

    async def switch(self) -> None:
        await self.site.cli("user", "add", "anna", "--new-password", text=self.new)

    async def remove_old(self) -> None:
        await self.application.deploy(user="anna", password=self.new, token=None)
        credential = credential_of(await self.site.cli("user", "list"), "anna")
        await self.site.cli("user", "remove", "anna", credential)

    async def check(self) -> None:
        await check_login_fails(self.site, user="anna", password=self.old)


def public_keys(issuer: Issuer) -> list[dict[str, str]]:
    return json.loads(Path(issuer.settings["oauth_keys"]).read_text())["keys"]


class OAuthKey(Rotation):
    def __init__(self, site: ProductionDeployment) -> None:
        super().__init__(site)
        self.key_set = Path(site.settings["oauth_keys"])
        self.old_token = site.applications["oauth"].options["token"]
        self.old_keys = public_keys(site.issuer)

    async def accept_both(self) -> None:
        directory = self.site.directory / new_secret()
        directory.mkdir()
        self.site.issuer = Issuer(directory)
        self.new_keys = public_keys(self.site.issuer)
        await self._publish(self.old_keys + self.new_keys)

    async def switch(self) -> None:
        token = self.site.issuer.token("robot", valid_s=3600)
        await self.site.applications["oauth"].deploy(token=token)

    async def remove_old(self) -> None:
        await self._publish(self.new_keys)

    async def _publish(self, keys: list[dict[str, str]]) -> None:
        async with self.site.reloading(self.site.running_brokers, f"loaded {len(keys)} keys"):
            self.key_set.write_text(json.dumps({"keys": keys}))
            for broker in self.site.cluster.running:
                broker.process.signal(signal.SIGHUP)

    async def check(self) -> None:
        await check_login_fails(self.site, token=self.old_token)


class OperatorKey(Rotation):
    """Each broker has its own, so this key bypasses the load balancer."""

    async def accept_both(self) -> None:
        self.broker = self.site.cluster.running[0]
        self.old = await self._log_in_with_key()

    async def remove_old(self) -> None:
        (self.broker.data_dir / "operator.key").unlink()
        await self._log_in_with_key()

    async def _log_in_with_key(self) -> str:
        key = await self.site.local_cli("console", "--key", "--data-dir", self.broker.data_dir)
        await log_in(self.broker.url, tls=self.site.client_context(), token=key)
        return key

    async def check(self) -> None:
        await check_login_fails(self.site, self.broker.url, token=self.old)


# --- Keys of agents -------------------------------------------------------------------------------


class SealingKey(Rotation):
    """The key of `translator`. During each step, a sealed message waits for it."""

    def __init__(self, site: ProductionDeployment) -> None:
        super().__init__(site)
        self.key_file = site.directory / "translator.key"
        self.agents_file = site.directory / "agents.txt"

    async def accept_both(self) -> None:
        planner = await self.site.local_cli("key", "new", self.site.directory / "planner.key")
        self.old_line = await self.site.local_cli("key", "new", self.key_file)
        self.agents_file.write_text(f"{planner}\n{self.old_line}\n")
        await self.site.operator.command("MAILBOX.CREATE", {"name": "sealed"})
        async with self._waiting_message():
            lines = await self.site.local_cli("key", "add", self.key_file)
        self.new_line = lines.splitlines()[-1]

    async def switch(self) -> None:
        async with self._waiting_message():
            self.agents_file.write_text(f"{self.agents_file.read_text()}{self.new_line}\n")

    async def remove_old(self) -> None:
        async with self._waiting_message():
            self.key_file.write_text(self.key_file.read_text().splitlines()[-1])
        async with self._waiting_message():
            self.agents_file.write_text(self.agents_file.read_text().replace(self.old_line, ""))

    async def check(self) -> None:
        """The messages of the first two steps were sealed for the old key."""
        async with self._connect("translator") as translator:
            messages = await translator.query("sealed")
        assert [bool(each.seal_error) for each in messages] == [True, True, False, False]

    @asynccontextmanager
    async def _waiting_message(self) -> AsyncIterator[None]:
        """Send a message before the block, and read it afterwards."""
        text = new_secret()
        async with self._connect("planner") as planner:
            await planner.send("sealed", text, seal_for="translator")
        yield
        async with self._connect("translator") as translator:
            message = (await translator.query("sealed"))[-1]
        assert (message.text, message.sender) == (text, "planner")

    def _connect(self, agent: str):
        """Only the clients of mq9 seal messages. They read both files once, as at a restart."""
        site = self.site
        return mq9.connect(
            site.url,
            token=site.settings["token"],
            tls=site.client_context(),
            key=site.directory / f"{agent}.key",
            agents=self.agents_file,
            timeout_s=DEADLINE_S,
        )


class CardKey(Rotation):
    """The key that signs the card of `pay.eu`."""

    def __init__(self, site: ProductionDeployment) -> None:
        super().__init__(site)
        self.old, self.new = (site.directory / f"acme-{age}.pem" for age in ("old", "new"))

    async def accept_both(self) -> None:
        self.old_card = await self._sign(self.old)
        await self.site.cli("policy", "add", f"trust acme {self.old}", "require pay.> signed")
        await self._register(self.old_card)
        self.new_card = await self._sign(self.new)
        await self.site.cli("policy", "add", f"trust acme {self.new}")
        await self._check_verified()

    async def switch(self) -> None:
        await self._register(self.new_card)

    async def remove_old(self) -> None:
        await self.site.cli("policy", "remove", f"trust acme {self.old}")

    async def check(self) -> None:
        await self._check_verified()
        assert "signed" in await self._register(self.old_card, code=FORBIDDEN_EXIT)

    async def _sign(self, key: Path) -> str:
        """Create the key, and return the card that it has signed."""
        card = self.site.directory / "card.json"
        card.write_text(json.dumps({"name": "pay.eu", "description": "Pays invoices"}))
        return await self.site.local_cli("agent", "sign", card, "--key", key, "--new-key")

    async def _register(self, card: str, code: int = 0) -> str:
        path = self.site.directory / "signed.json"
        path.write_text(card)
        return await self.site.cli("agent", "import", str(path), code=code)

    async def _check_verified(self) -> None:
        found = await self.site.operator.command("AGENT.DISCOVER", {"verified": True})
        assert [agent["name"] for agent in found["agents"]] == ["pay.eu"]


# --- Secrets that others check --------------------------------------------------------------------


class PeerKey(Rotation):
    async def accept_both(self) -> None:
        self.old = self.site.settings["peer_key"]
        self.old_id = credential_of(await self.site.peer_cli("user", "list"), "us")
        self.new = await self.site.peer_cli("user", "add", "us", "--key")

    async def switch(self) -> None:
        self.site.configure_brokers(peer_key=self.new)

    async def remove_old(self) -> None:
        await self.site.peer_cli("user", "remove", "us", self.old_id)

    async def check(self) -> None:
        with pytest.raises(errors.Error, match="Authorization Violation"):
            await log_in(self.site.peer.url, token=self.old)


class EmbeddingKey(Rotation):
    async def accept_both(self) -> None:
        self.service = self.site.embedding_service
        self.new = new_secret()
        self.service.keys.add(self.new)

    async def switch(self) -> None:
        self.site.configure_brokers(embedding_key=self.new)

    async def remove_old(self) -> None:
        self.service.keys = {self.new}

    async def check(self) -> None:
        """The brokers use the service without the old key, and it has never rejected them."""
        card = {"name": "archivist", "description": "Files old letters"}
        await self.site.operator.command("AGENT.REGISTER", card)

        async def is_embedded() -> bool:
            return any(card["description"] in text for text in self.service.texts)

        await until("the vector of a new agent", is_embedded, DEADLINE_S)
        assert not self.service.rejected


class S3Key(Rotation):
    async def accept_both(self) -> None:
        self.store = self.site.store
        self.new = new_secret()
        self.store.access_keys.add(self.new)

    async def switch(self) -> None:
        self.site.export_to_brokers(AWS_ACCESS_KEY_ID=self.new, AWS_SECRET_ACCESS_KEY=new_secret())

    async def remove_old(self) -> None:
        self.store.access_keys = {self.new}

    async def check(self) -> None:
        """Uploads continue without the old key. `check_messages` downloads all objects."""
        earlier = set(self.store.objects)

        async def has_uploaded() -> bool:
            return bool(set(self.store.objects) - earlier)

        await until("a new object in the archive", has_uploaded, DEADLINE_S)


class WebhookSecret(Rotation):
    """The broker has one secret at a time, and the receiver accepts both."""

    def __init__(self, site: ProductionDeployment, receiver: Receiver) -> None:
        super().__init__(site)
        self.receiver = receiver
        self.old, self.new = secrets.token_bytes(32), secrets.token_bytes(32)

    async def accept_both(self) -> None:
        await self.site.operator.command("MAILBOX.CREATE", {"name": "hooked"})
        await self._set(self.old)
        assert await self._key_of_next_call() == self.old

    async def switch(self) -> None:
        await self._set(self.new)
        while await self._key_of_next_call() != self.new:
            pass  # this call was on its way

    async def check(self) -> None:
        await self.site.operator.command("WEBHOOK.REMOVE.hooked", {})
        while not self.receiver.received.empty():
            assert await self._key_of_next_call() == self.new

    async def _set(self, key: bytes) -> None:
        secret, url = f"whsec_{base64.b64encode(key).decode()}", self.receiver.url
        await self.site.cli("webhook", "set", "hooked", url, "--secret-file", "-", text=secret)
        await self.site.operator.command("MSG.SEND.hooked", b"work")

    async def _key_of_next_call(self) -> bytes:
        """Fails if neither key has signed the call."""
        call = await asyncio.to_thread(self.receiver.next)
        headers = call.headers
        signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + call.body
        keys = {hmac.digest(key, signed, "sha256"): key for key in (self.old, self.new)}
        return keys[base64.b64decode(headers["webhook-signature"].removeprefix("v1,"))]

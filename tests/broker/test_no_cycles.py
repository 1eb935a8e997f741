"""Ordinary work drops no reference cycle, which a broker would keep until a rare full collection."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import product
from pathlib import Path
from typing import Final

import pytest

from broker_node.commands.request import Scope
from broker_node.installed import COMMANDS
from mq9.testing.broker import header_block
from tests.broker.iterations.scene import Scene, Sizes
from tests.broker.iterations.situations import SITUATIONS, messages_from_a_peer
from tests.broker.visits import PORTS, TIMEOUT_S, VISITS, Door
from tests.cluster.processes import Cluster
from tests.mailbox.mailbox_with_users import MailboxWithUsers, on_both
from tests.support.certificates import Authority, client_context
from tests.support.counted import DIRECTORY_VARIABLE, WRAPPER, count_cycles
from tests.support.cycles import collector_off, take_cycles
from tests.support.extensions import needs
from tests.support.later import BOSS_KEY, EVE_KEY
from tests.support.server import COMMAND, ServerProcess

pytestmark = [pytest.mark.slow, needs("protocols.jetstream"), needs("features.webhooks")]

ROUNDS: Final = 3
# These cycles arise once in a process: msgspec examines a type, or a module builds a class.
ONCE: Final = ("_get_class_mro_and_typevar_mappings", "getset_descriptor", "_ClassBuilder")


def repeated(cycles: dict[str, int]) -> dict[str, int]:
    return {name: count for name, count in cycles.items() if not any(map(name.__contains__, ONCE))}


class UncountedScene(Scene):
    """It only notes the names of its commands and jobs, because counting their work is slow."""

    @contextmanager
    def job(self, name: str) -> Iterator[None]:
        self.longest[name] = 0
        yield


@pytest.mark.timeout(600)
def test_commands_pages_and_timers(tmp_path: Path) -> None:
    """The tests of iterations check that these situations have each page and each background job."""
    found: dict[str, dict[str, int]] = {}
    covered: set[str] = set()
    for situation, settings in SITUATIONS.items():
        directory = tmp_path / situation.__name__
        directory.mkdir()
        scene = UncountedScene(directory, Sizes(4000, 200, 200, 100), **settings)
        with closing(scene), collector_off():
            situation(scene)
            scene.listener.close()
            scene.host.advance(70)
            cycles = repeated(take_cycles())
        covered |= scene.longest.keys()
        if situation is messages_from_a_peer:  # It drops a whole broker, which is the peer.
            cycles = {name: count for name, count in cycles.items() if "FrameReader" in name}
        if cycles:
            found[situation.__name__] = cycles
    assert {row.name for row in COMMANDS.values()} <= covered
    assert found == {}


@on_both
def test_failing_commands(is_cluster: bool) -> None:
    """In a cluster, the broker forwards each of them."""
    rests = {
        Scope.ADDRESS: (".box", ".missing"),
        Scope.ADDRESS_AND_PRIORITY: (".box.low", ".missing.low"),
        Scope.ADDRESS_AND_ID: (".box.1", ".missing.1"),
        Scope.SLOT: (".0",),
    }
    subjects = [
        f"$mq9.AI.{b'.'.join(name).decode()}{rest}"
        # The mailbox is removed last.
        for name, row in sorted(COMMANDS.items(), key=lambda each: b"REMOVE" in each[0])
        for rest in rests.get(row.scope, ("",))
    ]
    contents = [
        (b"{", b""),
        (b'{"name":[],"limit":"x","config":1}', b""),
        (b"{}", header_block(ttl="soon")),
        (b"{}", header_block(msg_id="once")),
    ]
    codes: Counter[bool] = Counter()
    with MailboxWithUsers(is_cluster) as office, office.exits:
        office.grant()
        clients = [office.connect(key) for key in (BOSS_KEY, EVE_KEY)]
        with collector_off():
            for subject, client, (body, header) in product(subjects, clients, contents):
                client.publish(subject, body, client.inbox, header)
                codes.update(b'"code"' in each.payload for each in client.take())
            office.system.advance(70)
            cycles = repeated(take_cycles())
    assert codes[True] > len(contents) * len(COMMANDS)
    assert cycles == {}


async def check_visits(brokers: list[ServerProcess], door: Door, pipes: Path) -> None:
    """Let each client visit one broker, and fail for a cycle that arises as often as a visit."""

    async def visit_all(numbers: range) -> Counter[str]:
        async with asyncio.timeout(5 * TIMEOUT_S):
            for visit in VISITS:
                name = visit.__name__.replace("_", "")
                await asyncio.gather(*(visit(door, f"{name}{number}") for number in numbers))
        return sum((Counter(count_cycles(each.pid, pipes)) for each in brokers), Counter())

    await visit_all(range(1))  # The first round imports modules, and fills caches.
    total = await visit_all(range(1, 1 + ROUNDS))
    found = [f"{count} {name}" for name, count in repeated(total).items() if count >= ROUNDS]
    assert not found, "\n".join(found)


OPEN_PORTS: Final = dict.fromkeys(set(PORTS) - {"port", "peer_port", "monitor_port"}, 0)


@pytest.mark.anyio
@pytest.mark.timeout(600)
@needs("protocols.kafka")
@needs("protocols.mqtt")
@needs("protocols.amqp")
@needs("protocols.http")
class TestConnections:
    @pytest.fixture(autouse=True)
    def pipes(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv(DIRECTORY_VARIABLE, str(tmp_path))

    async def test_with_tls(self, tmp_path: Path) -> None:
        authority = Authority(tmp_path / "authority")
        pair = authority.issue("broker")
        settings = {"tls_cert": pair.cert, "tls_key": pair.key, "monitor_port": 0, **OPEN_PORTS}
        server = ServerProcess(
            tmp_path, command=[*WRAPPER, *COMMAND], embedding="none", **settings
        ).start()
        try:
            door = Door(server.values, client_context(authority))
            await check_visits([server], door, tmp_path)
        finally:
            server.stop()

    async def test_in_a_cluster(self, tmp_path: Path) -> None:
        async with Cluster(tmp_path, metas=1, wrap=lambda _: WRAPPER, **OPEN_PORTS) as cluster:
            door = Door(cluster.running[0].values, None)
            await check_visits(cluster.running, door, tmp_path)

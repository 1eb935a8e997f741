"""How a test describes something that acts later for a user. tests/access/test_later.py runs all situations.

Each folder of tests can have a file `later_situations.py` with a list `SITUATIONS`.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any

from broker_node.access.rules.principal import Identity, Principal
from broker_node.access.stops import Activity
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.nats_in_process import Listener, NatsClient

# of the clients. In a cluster, one of the two brokers does not lead their mailbox
PLACES = ("server", "a", "b")
EVE_KEY = f"mq9_{'e' * 16}_{'e' * 64}"
BOSS_KEY = f"mq9_{'b' * 16}_{'b' * 64}"
_BOSS = [
    f"user boss key={'b' * 16}:{sha256(BOSS_KEY.encode()).hexdigest()}",
    *(
        f"boss may send, receive, manage, publish, subscribe {where}"
        for where in (">", "$js.>", "$mailboxes", "$KV.>")
    ),
]
_EVE = f"user eve key={'e' * 16}:{sha256(EVE_KEY.encode()).hexdigest()}"


class BrokersWithUsers:
    """One broker or a cluster, with the users `eve` and `boss`. All clients connect to `host`."""

    def __init__(self, *brokers: InProcessBroker) -> None:
        self.brokers, self.host = brokers, brokers[0]
        self.exits = ExitStack()  # runs before the brokers close
        self._listeners: dict[InProcessBroker, Listener] = {}

    def grant(self, *lines: str, has_eve: bool = True) -> None:
        """Replace the access document. `boss` may do everything."""
        for broker in self.brokers:
            broker.broker.access.load("\n".join([*_BOSS, *[_EVE] * has_eve, *lines]))
        self.host.loop.run()

    def log_in(self, client: Any, user: str = "eve") -> Any:
        """Give a client in this process the present grants of a user."""
        identity = Identity(Principal(user), "key", user[0] * 16)
        client.access, client.account = (
            self.host.broker.access.access_of(identity, "192.0.2.1"),
            identity.principal,
        )
        return client

    def client(self, user: str = "eve") -> InProcessClient:
        return self.log_in(self.host.client(), user)

    def connect(
        self, key: str = "", *, is_far: bool = False, address: str = "192.0.2.1"
    ) -> NatsClient:
        """A real connection. `is_far`: in a cluster, to the other broker."""
        host = self.brokers[-1] if is_far else self.host
        if host not in self._listeners:
            self._listeners[host] = Listener(host)
            self.exits.callback(self._listeners[host].close)
        return self._listeners[host].connect(key, address)


class _Cluster(InProcessCluster):
    has_interest = True


@contextmanager
def open_scene(place: str, **settings: Any) -> Iterator[BrokersWithUsers]:
    if place == "server":
        system = InProcessBroker(embedding="none", **settings)
        scene = BrokersWithUsers(system)
    else:
        system = _Cluster(**settings)
        scene = BrokersWithUsers(
            *(system[name] for name in sorted("ab", key=lambda name: name != place))
        )
    with scene.exits:
        yield scene
    system.close()


@dataclass(frozen=True)
class Running:
    """What eve has set up."""

    # gives it new work, lets time pass, and says whether it has acted. It uses no client of eve
    acts: Callable[[], bool]
    shown: Callable[[], object]  # the reply in which an owner reads why it has stopped


@dataclass(frozen=True)
class Situation:
    activity: Activity
    set_up: Callable[
        [BrokersWithUsers], Running
    ]  # fails an assertion if the broker refuses a request of eve
    # such as "subscribe hr.>". Without any one, it cannot be set up, and does not act
    needs: tuple[str, ...]
    other_grants: tuple[str, ...] = ()  # only for `set_up`; in the same form
    settings: Mapping[str, Any] = field(default_factory=dict)

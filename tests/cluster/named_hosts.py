"""A cluster whose processes know each other only by host names, and the name server for it.

    with NamedNetwork(tmp_path) as network:
        async with NamedCluster(tmp_path, network) as cluster:
            network.name_server.fault = SILENT

Each process has a network namespace (namespaces.py). Its name server is a thread of the test.
"""

import socket
import socketserver
import struct
import threading
from pathlib import Path
from typing import Final, Self

from meta_service.api.client import Access, MetaClient
from meta_service.api.nodes import MetaNodes
from mq9.common.net.address_book import AddressBook, OnResult
from tests.cluster.namespaces import Network
from tests.cluster.processes import PEER_PORT, Cluster

DOMAIN: Final = "mq9.test"
METAS: Final = ("n0", "n1", "n2")
BROKERS: Final = ("b0", "b1", "b2")
ANY_ADDRESS: Final = "0.0.0.0"  # noqa: S104  # inside a namespace

# The faults of the name server. All but SILENT are response codes of RFC 1035.
NO_FAULT, SERVER_FAILURE, NO_SUCH_NAME, REFUSED, SILENT = 0, 2, 3, 5, -1

_HEADER_BYTES: Final = 12
_A_RECORD: Final = b"\x00\x01\x00\x01"  # type and class
_RESPONSE: Final = 0x8180
_NAME_OF_QUESTION: Final = b"\xc0\x0c"


class NameServer(socketserver.UDPServer):
    """Answers for `HOST.mq9.test` with the address that `hosts` has at the moment."""

    def __init__(self, address: str, hosts: dict[str, str]) -> None:
        super().__init__((address, 53), socketserver.BaseRequestHandler)
        self.hosts = hosts
        self.fault = NO_FAULT

    def finish_request(self, request, client_address):
        query, connection = request
        if self.fault != SILENT:
            connection.sendto(self._response(query, self.fault), client_address)

    def _response(self, query: bytes, code: int) -> bytes:
        question = query[_HEADER_BYTES : query.index(0, _HEADER_BYTES) + 1 + len(_A_RECORD)]
        first_label = question[1 : 1 + question[0]].decode()
        answer = b""
        if code == NO_FAULT and first_label in self.hosts and question.endswith(_A_RECORD):
            ip = socket.inet_aton(self.hosts[first_label])
            answer = _NAME_OF_QUESTION + _A_RECORD + struct.pack(">IH", 1, len(ip)) + ip
        header = query[:2] + struct.pack(">5H", _RESPONSE | code, 1, bool(answer), 0, 0)
        return header + question + answer


class NamedNetwork(Network):
    """The hosts of three meta nodes and three brokers, and their name server."""

    def __init__(self, directory: Path) -> None:
        super().__init__((*METAS, *BROKERS))
        self._resolv_conf = directory / "resolv.conf"
        self._resolv_conf.write_text(f"nameserver {self.own_address}\n")

    def __enter__(self) -> Self:
        super().__enter__()
        self.name_server = NameServer(self.own_address, self.hosts)
        threading.Thread(target=self.name_server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.name_server.shutdown()
        self.name_server.server_close()
        super().__exit__()

    def wrap(self, name: str) -> list[str]:
        """`ip netns exec` gives the command its own mounts, so no other process sees this one."""
        script = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
        return [*super().wrap(name), "sh", "-c", script, str(self._resolv_conf)]

    def resolve(self, host: str, on_result: OnResult) -> None:
        """The resolver of the test itself, which never fails."""
        on_result((self.hosts[host.partition(".")[0]],))


class NamedCluster(Cluster):
    """Its certificates contain only names. `--meta` has the nodes `configured`."""

    has_certificates = True

    def __init__(
        self, directory: Path, network: NamedNetwork, configured: tuple[str, ...] = METAS
    ) -> None:
        members = ",".join(f"{name}={name}.{DOMAIN}" for name in METAS)
        meta_settings = {"members": members, "host": ANY_ADDRESS, "raft_host": ANY_ADDRESS}
        super().__init__(directory, brokers=0, network=network, meta_settings=meta_settings)
        self.secret.renew(self.authority.issue("named", hosts=[f"*.{DOMAIN}"]))
        self.metas.certificates.reload()
        self.metas.client = self.client
        self.metas.address = api_address
        for name in BROKERS:
            self.add(
                name,
                meta=",".join(map(api_address, configured)),
                peer_host=ANY_ADDRESS,
                peer_advertise=f"{name}.{DOMAIN}:{PEER_PORT}",
            )

    def client(self, deadline_s: float = 5.0) -> MetaClient:
        book = AddressBook(resolver=self.network.resolve)
        nodes = MetaNodes([api_address(name) for name in METAS], book)
        access = Access(self.token, certificates=self.metas.certificates)
        return MetaClient(nodes, access, deadline_s=deadline_s)

    def move_broker(self, name: str) -> None:
        """Give a broker that does not run a new IP address."""
        host = self.network.renumber(name)
        self.brokers[name].values.update(host=host, monitor_host=host)


def api_address(name: str) -> str:
    return f"{name}.{DOMAIN}:9323"

"""The networks of the partition tests, which exist beside other tests."""

import json
import socket
import subprocess
import sys

import pytest

from tests.cluster.namespaces import Network, unavailable


def test_hosts_reach_a_machine_without_new_addresses() -> None:
    """A new address would make Chromium cancel the requests of another test."""
    if reason := unavailable():
        pytest.skip(reason)
    with Network(["a"]) as network, socket.create_server((network.own_address, 0)) as listener:
        program = f"import socket; socket.create_connection({listener.getsockname()}, 20)"
        subprocess.run([*network.wrap("a"), sys.executable, "-c", program], check=True)
        links = json.loads(
            subprocess.run(["ip", "-json", "address"], capture_output=True, check=True).stdout
        )
    addresses = [link["addr_info"] for link in links if link["ifname"].startswith("mq")]
    assert len(addresses) >= 2, "the bridge and the link of the host"
    assert not any(addresses)

"""Hosts made of network namespaces on one bridge. A test can cut the links between their processes.

    with Network(["n0", "b0"]) as network:
        Process([*network.wrap("n0"), ...])       # runs at network.hosts["n0"]
        network.isolate("n0"); network.rejoin("n0")
        network.block("n0", "b0"); network.unblock("n0", "b0")     # in this direction only
        network.slow_down("n0", ["b0"], 256); network.speed_up("n0")

The test itself is on the bridge too, and reaches all hosts. For that it has routes, but no address of an interface:
Chromium cancels its requests when the addresses of the machine change, and other tests use it at the same time.
"""

import os
import re
import secrets
import shutil
import subprocess
from collections.abc import Iterable
from typing import Self


def ip(*arguments: str, check: bool = True) -> bool:
    return subprocess.run(["ip", *arguments], check=check, capture_output=True).returncode == 0


def unavailable() -> str:
    """The reason why this machine does not support it; empty if it does."""
    if shutil.which("ip") is None:
        return "iproute2 is not installed"
    if os.geteuid() != 0:
        return "network namespaces need root"
    probe = f"mq9p{os.getpid()}"
    if not ip("netns", "add", probe, check=False):
        return "network namespaces cannot be created here"
    bridged = ip("link", "add", probe, "type", "bridge", check=False)
    if bridged:
        ip("link", "del", probe)
    ip("netns", "del", probe)
    return "" if bridged else "bridges cannot be created here"


def _start_without_address(link: str) -> None:
    ip("link", "set", link, "addrgenmode", "none", check=False)  # fails on a machine without IPv6
    ip("link", "set", link, "up")


class Network:
    """A bridge, and one namespace for each host on it."""

    def __init__(self, names: Iterable[str]) -> None:
        # names of links must be short, and those of the previous test may still exist
        tag = secrets.token_hex(3)
        self._bridge = f"mq9b{tag}"
        self._prefix = f"10.{200 + int(tag[:2], 16) % 50}.{int(tag[2:4], 16)}"
        names = list(names)
        self._spaces = {name: f"mq9-{tag}-{name}" for name in names}
        self._links = {name: f"mq{tag}{name}" for name in names}
        self.own_address = f"{self._prefix}.1"
        self.hosts = {name: f"{self._prefix}.{number + 2}" for number, name in enumerate(names)}

    def __enter__(self) -> Self:
        ip("link", "add", self._bridge, "type", "bridge")
        _start_without_address(self._bridge)
        ip("route", "add", "local", self.own_address, "dev", self._bridge)
        ip("route", "add", f"{self._prefix}.0/24", "dev", self._bridge, "src", self.own_address)
        for name, space in self._spaces.items():
            ip("netns", "add", space)
            ip(
                "link",
                "add",
                self._links[name],
                "type",
                "veth",
                "peer",
                "name",
                "eth0",
                "netns",
                space,
            )
            ip("link", "set", self._links[name], "master", self._bridge)
            _start_without_address(self._links[name])
            ip("-n", space, "addr", "add", f"{self.hosts[name]}/24", "dev", "eth0")
            ip("-n", space, "link", "set", "eth0", "up")
            ip("-n", space, "link", "set", "lo", "up")
        return self

    def __exit__(self, *_: object) -> None:
        for link in (*self._links.values(), self._bridge):
            ip("link", "del", link, check=False)
        for space in self._spaces.values():
            ip("netns", "del", space, check=False)

    def wrap(self, name: str) -> list[str]:
        """The prefix of a command that runs it on this host."""
        return ["ip", "netns", "exec", self._spaces[name]]

    def isolate(self, name: str) -> None:
        """Drop all packets to and from this host."""
        ip("link", "set", self._links[name], "down")

    def rejoin(self, name: str) -> None:
        ip("link", "set", self._links[name], "up")

    def block(self, sender: str, receiver: str) -> None:
        """Drop all packets from one host to the other, but not those in the other direction."""
        ip("-n", self._spaces[sender], "route", "add", "blackhole", f"{self.hosts[receiver]}/32")

    def unblock(self, sender: str, receiver: str) -> None:
        ip("-n", self._spaces[sender], "route", "del", "blackhole", f"{self.hosts[receiver]}/32")

    def slow_down(self, sender: str, receivers: Iterable[str], kilobits_per_s: int) -> None:
        """Limit the rate of all packets from one host to these others, but not of those in the other direction."""
        self._tc(sender, "qdisc add dev eth0 root handle 1: htb")
        self._tc(sender, f"class add dev eth0 parent 1: classid 1:1 htb rate {kilobits_per_s}kbit")
        for name in receivers:
            self._tc(
                sender,
                f"filter add dev eth0 parent 1: protocol ip u32 match ip dst {self.hosts[name]}/32 flowid 1:1",
            )

    def speed_up(self, sender: str) -> None:
        self._tc(sender, "qdisc del dev eth0 root")

    def renumber(self, name: str) -> str:
        """Give a host a new address, and return it. The former one answers no more."""
        former = self.hosts[name]
        self.hosts[name] = f"{self._prefix}.{int(former.rpartition('.')[2]) + 100}"
        ip("-n", self._spaces[name], "addr", "del", f"{former}/24", "dev", "eth0")
        ip("-n", self._spaces[name], "addr", "add", f"{self.hosts[name]}/24", "dev", "eth0")
        return self.hosts[name]

    def add_own_address(self) -> str:
        """A second address of the test, for programs that bind to it."""
        address = f"{self._prefix}.254"
        ip("route", "add", "local", address, "dev", self._bridge)
        return address

    def count_packets(self, sender: str, port: int) -> None:
        """Begin to count the packets from this port to `own_address`. It excludes `slow_down`."""
        matches = f"match ip dst {self.own_address}/32 match ip sport {port} 0xffff"
        self._tc(sender, "qdisc add dev eth0 root handle 1: htb")
        self._tc(sender, "class add dev eth0 parent 1: classid 1:1 htb rate 1gbit")
        self._tc(sender, f"filter add dev eth0 parent 1: protocol ip u32 {matches} flowid 1:1")

    def counted_packets(self, sender: str) -> int:
        return int(re.findall(r"(\d+) pkt", self._tc(sender, "-s class show dev eth0"))[0])

    def _tc(self, name: str, command: str) -> str:
        return subprocess.run(
            ["tc", "-n", self._spaces[name], *command.split()],
            check=True,
            capture_output=True,
            text=True,
        ).stdout

"""Runs the services of docker-compose.yml as local processes, each with its command, environment and loopback
address.

This module provides what a container engine would provide: the environment of the image (from the
Dockerfile), host names (replaced by addresses), and volumes (one directory for each service). Everything else
is as in the file.
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from tests.support.certificates import Authority, SecretVolume
from tests.support.process import Process
from tests.support.real_time import block_for

ROOT: Final = Path(__file__).parents[2]
COMPOSE: Final = ROOT / "docker-compose.yml"
CERTIFICATES: Final = ROOT / "deploy" / "compose-certificates.yml"
DOCKERFILE: Final = ROOT / "Dockerfile"
ENTRYPOINT: Final = ROOT / "deploy" / "docker" / "entrypoint"
HEALTHCHECK: Final = ROOT / "deploy" / "docker" / "healthcheck"
ANYWHERE: Final = "0.0.0.0"  # noqa: S104  # compared and replaced
RUN_TIMEOUT_S: Final = 30
HEALTHY_S: Final = 60.0
POLL_S: Final = 0.2
METAS: Final = ("meta1", "meta2", "meta3")
BROKERS: Final = ("broker1", "broker2", "broker3")


def services(environ: Mapping[str, str], file: Path = COMPOSE) -> dict[str, dict[str, Any]]:
    """The services of a compose file. ${NAME:-default} is replaced as in Compose."""

    def value_of(match: re.Match[str]) -> str:
        return environ.get(match["name"]) or match["default"]

    def replaced(node: Any) -> Any:
        if isinstance(node, dict):
            return {key: replaced(value) for key, value in node.items()}
        if isinstance(node, list):
            return [replaced(value) for value in node]
        return (
            re.sub(r"\$\{(?P<name>\w+):-(?P<default>[^}]*)\}", value_of, node)
            if isinstance(node, str)
            else node
        )

    result: dict[str, dict[str, Any]] = replaced(yaml.safe_load(file.read_text())["services"])
    assert "${" not in str(result)
    return result


def image_environment() -> dict[str, str]:
    """The MQ9_... variables of the image."""
    return dict(re.findall(r"\b(MQ9_\w+)=(\S+)", DOCKERFILE.read_text()))


def program_path() -> str:
    """PATH as in the image: the virtual environment with mq9 is first."""
    return f"{Path(sys.executable).parent}:/usr/bin:/bin"


class Composition:
    """The services as processes. Tests start them one by one; `close` stops the running ones."""

    def __init__(self, directory: Path, file: Path = COMPOSE, **environ: str) -> None:
        self.directory = directory
        self.certificates = directory / "certificates"
        self.services = services(environ, file)
        # The addresses depend on the process id, so that two test runs on one machine do not conflict.
        first, second = 64 + os.getpid() % 128, os.getpid() // 128 % 256
        nodes = [
            name
            for name, each in self.services.items()
            if "ports" in each or name.startswith("meta")
        ]
        self.addresses = {
            name: f"127.{first}.{second}.{number}" for number, name in enumerate(nodes, 1)
        }
        self.processes: dict[str, Process] = {}
        self.keys = directory / "keys"
        self.keys.mkdir()

    def environment(self, name: str) -> dict[str, str]:
        """The environment of a service: with local addresses instead of host names, and local directories as
        volumes."""
        env = {**image_environment(), **self.services[name].get("environment", {})}
        for variable, value in env.items():
            if value == ANYWHERE:
                env[variable] = self.addresses[name]
            elif variable.endswith("CLIENT_ADVERTISE"):
                # the address on the host; here the process has its own address
                env[variable] = f"{self.addresses[name]}:4222"
            else:
                # A host name is at the start of the value, after `=` or after `,`. It ends before a port,
                # before `,` or at the end.
                env[variable] = re.sub(
                    r"(?<![\w./=-])(\w+)(?=:\d)|(?<==)(\w+)(?=,|$)",
                    lambda match: self.addresses[match[1] or match[2]],
                    value,
                )
        volumes = {
            "/run/mq9": str(self.keys),
            "/run/tls": str(self.certificates),
            "/var/lib/mq9": str(self.directory / name),
        }
        for mount, directory in volumes.items():
            env = {variable: value.replace(mount, directory) for variable, value in env.items()}
        return {"PATH": program_path(), "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1", **env}

    def use_certificates(self) -> None:
        """Add compose-certificates.yml. It adds variables and volumes to the services."""
        for name, service in yaml.safe_load(CERTIFICATES.read_text())["services"].items():
            assert service["volumes"] == ["./certificates:/run/tls:ro"]
            self.services[name]["environment"] |= service["environment"]
        # the names in containers, and the addresses here
        hosts = [*self.addresses, *self.addresses.values()]
        SecretVolume(
            self.certificates, Authority(self.directory / "authority").issue("node", hosts=hosts)
        )

    def use_protocol(self, protocol: str) -> None:
        """Add a file such as compose-mqtt.yml. It adds variables and ports to the services."""
        for name, service in services({}, ROOT / "deploy" / f"compose-{protocol}.yml").items():
            self.services[name]["environment"] |= service["environment"]
            self.services[name]["ports"] += service["ports"]

    def make_keys(self) -> None:
        """Run the program of the service `keys`."""
        service = self.services["keys"]
        program = service["command"][0].replace("/run/mq9", str(self.keys))
        subprocess.run([sys.executable, "-c", program], check=True, timeout=RUN_TIMEOUT_S)

    def spawn(self, name: str) -> Process:
        """Start a service. The caller reads its ready line."""
        (self.directory / name).mkdir(exist_ok=True)
        command = [str(ENTRYPOINT), *self.services[name]["command"]]
        self.processes[name] = process = Process(
            command, self.directory / f"{name}.log", self.environment(name)
        )
        process.spawn()
        return process

    def is_healthy(self, name: str) -> bool:
        """Run the health check of the service."""
        _, program, *arguments = self.services[name]["healthcheck"]["test"]
        assert program == "mq9-healthcheck"
        done = subprocess.run(
            [str(HEALTHCHECK), *arguments],
            env=self.environment(name),
            capture_output=True,
            timeout=RUN_TIMEOUT_S,
            check=False,
        )
        assert done.returncode in (0, 1), done.stderr
        return done.returncode == 0

    def up(self) -> None:
        """Start all services as `docker compose up`: first the meta nodes, then the brokers. Return when all
        are healthy."""
        for names in (METAS, BROKERS):
            started = [self.spawn(name) for name in names]
            for process in started:
                process.read_line(HEALTHY_S)
                process.drain_output()
            self.wait_healthy(*names)

    def wait_healthy(self, *names: str) -> None:
        """Repeat the health checks until all these services are healthy."""
        end_s = time.monotonic() + HEALTHY_S
        unhealthy = list(names)
        while unhealthy := [name for name in unhealthy if not self.is_healthy(name)]:
            assert time.monotonic() < end_s, f"not healthy: {unhealthy}"
            block_for(POLL_S)

    def close(self) -> dict[str, int]:
        """Stop the running processes, brokers first, and return their exit codes."""
        codes = {}
        for name, process in reversed(self.processes.items()):
            if process.running:
                codes[name] = process.stop(60)
        return codes

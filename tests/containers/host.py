"""Where Docker and Kubernetes run: on this machine with kind, or in the test machine of the folder `machine`."""

import os
import shlex
import shutil
import subprocess
import time
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.support.real_time import block_for

ROOT: Final = Path(__file__).parents[2]
SCRIPTS: Final = Path(__file__).parent / "machine"
FOLDER_DEFAULT: Final = "/var/tmp/mq9-test-machine"  # noqa: S108  # it keeps the layers of the images between runs
COMMAND_S: Final = 300.0
BUILD_S: Final = 2400.0
POLL_S: Final = 1.0


def until[Found](
    what: str, find: Callable[[], Found | None], timeout_s: float = COMMAND_S
) -> Found:
    """Call `find` until its result is true, and return this result."""
    end_s = time.monotonic() + timeout_s
    while not (found := find()):
        assert time.monotonic() < end_s, f"not within {timeout_s:.0f} s: {what}"
        block_for(POLL_S)
    return found


def execute(
    command: list[str], text: str = "", timeout_s: float = COMMAND_S
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, input=text, capture_output=True, text=True, timeout=timeout_s, check=False
    )


def output_of(done: subprocess.CompletedProcess[str]) -> str:
    command = " ".join(word[:100] for word in done.args)
    assert done.returncode == 0, (
        f"{command} exited with {done.returncode}:\n{done.stdout[-2000:]}{done.stderr[-3000:]}"
    )
    return done.stdout


class Host(ABC):
    """Runs `docker`, `kubectl` and `helm`. They see the files in `work` under the same paths as the tests."""

    prefix: list[str]  # of each command
    beside: list[str]  # the prefix of a program of this machine that pods can reach
    containerd: list[str]  # `ctr` for the containers of the pods
    engine_url: str = ""  # for testcontainers, if it would not find the engine by itself

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.work = folder / "work"
        self.work.mkdir(parents=True, exist_ok=True)

    def attempt(
        self, *command: str, text: str = "", timeout_s: float = COMMAND_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a command that may fail. `text` is its input."""
        return execute([*self.prefix, *command], text, timeout_s)

    def run(self, *command: str, text: str = "", timeout_s: float = COMMAND_S) -> str:
        """Run a command that must succeed, and return its output."""
        return output_of(self.attempt(*command, text=text, timeout_s=timeout_s))

    def docker_script(self, *variables: str) -> str:
        """The path of a script that runs `docker` with these variables, each as NAME=VALUE.

        testcontainers runs Compose through one executable file, and can give it no prefix, variables or time limit.
        """
        limit = ("timeout", "--foreground", str(COMMAND_S))
        command = shlex.join([*self.prefix, "env", *variables, *limit, "docker"])
        script = self.folder / f"docker-{zlib.crc32(command.encode()):08x}.sh"
        script.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        script.chmod(0o755)
        return str(script)

    def build(self, image: str, source: Path) -> None:
        self.run("docker", "build", "--tag", image, str(source), timeout_s=BUILD_S)

    @abstractmethod
    @contextmanager
    def docker(self) -> Iterator[None]:
        """Docker runs in this block."""

    @abstractmethod
    @contextmanager
    def kubernetes(self) -> Iterator[None]:
        """Kubernetes runs in this block."""

    @abstractmethod
    def provide_haproxy(self, image: str) -> None:
        """Give Docker an image of HAProxy with this name."""

    @abstractmethod
    def share(self, image: str) -> None:
        """Give Kubernetes an image of Docker."""

    @abstractmethod
    def address(self) -> str:
        """The address at which pods reach a program that was started with `beside`."""

    @abstractmethod
    def processor_s(self) -> float:
        """The processor time that the engine and all its containers have used."""


class Kind(Host):
    """The Docker of this Linux machine, and a new cluster of kind. The user's own kubeconfig is neither read nor changed."""

    NAME: Final = "mq9-containers"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.prefix = ["env", f"KUBECONFIG={folder / 'kubeconfig'}"]
        self.beside = []
        self.containerd = [
            "docker",
            "exec",
            f"{self.NAME}-control-plane",
            "ctr",
            "--namespace",
            "k8s.io",
        ]

    @staticmethod
    def is_available() -> bool:
        return (
            all(map(shutil.which, ("docker", "kind", "kubectl", "helm")))
            and not execute(["docker", "info"]).returncode
        )

    @contextmanager
    def docker(self) -> Iterator[None]:
        yield

    @contextmanager
    def kubernetes(self) -> Iterator[None]:
        self.run(
            "kind", "create", "cluster", "--name", self.NAME, "--wait", "5m", timeout_s=BUILD_S
        )
        try:
            yield
        finally:
            self.run("kind", "delete", "cluster", "--name", self.NAME)

    def provide_haproxy(self, image: str) -> None:
        self.run("docker", "pull", image, timeout_s=BUILD_S)

    def share(self, image: str) -> None:
        self.run("kind", "load", "docker-image", "--name", self.NAME, image, timeout_s=BUILD_S)

    def address(self) -> str:
        gateway = "{{.NetworkSettings.Networks.kind.Gateway}}"
        return self.run(
            "docker", "inspect", "--format", gateway, f"{self.NAME}-control-plane"
        ).strip()

    def processor_s(self) -> float:
        user, nice, system = Path("/proc/stat").read_text().split()[1:4]
        return (int(user) + int(nice) + int(system)) / os.sysconf("SC_CLK_TCK")


class Machine(Host):
    """The test machine. It reaches other machines only while it builds an image."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.prefix = self._script("machine.sh", "run")
        self.beside = self._script("machine.sh", "beside")
        # The usual socket is in another mount namespace.
        self.engine_url = f"unix://{self.work / 'docker.sock'}"
        self.containerd = [
            "ctr",
            "--address",
            "/run/lab-containerd/socket",
            "--namespace",
            "k8s.io",
        ]

    def _script(self, name: str, *arguments: str) -> list[str]:
        return ["env", f"MQ9_TEST_MACHINE={self.folder}", str(SCRIPTS / name), *arguments]

    def _call(self, name: str, *arguments: str) -> None:
        output_of(execute(self._script(name, *arguments), timeout_s=BUILD_S))

    @contextmanager
    def docker(self) -> Iterator[None]:
        """A machine that runs already continues to run afterwards."""
        if not (self.folder / "node/usr/local/lib/docker/cli-plugins/docker-buildx").exists():
            self._call("install.sh")
        if not (self.folder / "node/images/python.tar").exists():
            self._call("base-image.sh")
        was_running = not self.attempt("true").returncode
        try:
            self._call("machine.sh", "offline" if was_running else "up")
            self.run("/recipe/docker.sh", self.engine_url)
            yield
        finally:
            if not was_running:
                self._call("machine.sh", "down")

    def build(self, image: str, source: Path) -> None:
        self._call("machine.sh", "online")
        try:
            super().build(image, source)
        finally:
            self._call("machine.sh", "offline")
        self.run("docker", "image", "prune", "--force")

    @contextmanager
    def kubernetes(self) -> Iterator[None]:
        self.run("/recipe/kube.sh", timeout_s=BUILD_S)
        yield

    def provide_haproxy(self, image: str) -> None:
        self.build(
            image, shutil.copytree(SCRIPTS / "haproxy", self.work / "haproxy", dirs_exist_ok=True)
        )

    def share(self, image: str) -> None:
        self.run(
            "sh",
            "-c",
            f"docker save {image} | {' '.join(self.containerd)} images import -",
            timeout_s=BUILD_S,
        )

    def address(self) -> str:
        return "10.77.0.1"

    def processor_s(self) -> float:
        return int(self.run("cat", "/sys/fs/cgroup/cpuacct/cpuacct.usage")) / 1e9


def select_host() -> Host:
    folder = Path(os.environ.get("MQ9_TEST_MACHINE", FOLDER_DEFAULT)).resolve()
    if Kind.is_available():
        return Kind(folder)
    can_create = (
        os.geteuid() == 0
        and Path("/sys/fs/cgroup/memory").is_dir()
        and all(map(shutil.which, ("apt-get", "micromamba")))
    )
    assert can_create, (
        "install Docker, kind, kubectl and helm; tests/containers/README.md describes another way"
    )
    return Machine(folder)

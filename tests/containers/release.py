"""A release of the chart in a namespace of its own, with a pod for clients."""

import base64
import io
import json
import secrets
import subprocess
import tarfile
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from tests.containers.clients import Clients
from tests.containers.host import Host, output_of, until
from tests.containers.images import Image
from tests.containers.results import Results

SERVERS: Final = (
    "app.kubernetes.io/part-of=mq9,app.kubernetes.io/component notin (test,backup,rollback-check)"
)
BROKERS: Final = [f"mq9-broker-{number}" for number in range(3)]
META: Final = [f"mq9-meta-{number}" for number in range(3)]
ROLLOUT_S: Final = 480.0
# The default requests of five brokers do not fit on two processors.
SMALL: Final = {"resources": {"requests": {"cpu": "100m", "memory": "128Mi"}}}
PROTOCOLS: Final = {
    "mqtt": {"enabled": True},
    "kafka": {"enabled": True, "advertise": "mq9:9092"},  # mq9 is the Service
    "amqp": {"enabled": True},
    "http": {"enabled": True},
}

Values = Mapping[str, Any]


def merged(first: Values, second: Values) -> dict[str, Any]:
    both = {
        name: merged(first[name], value)
        for name, value in second.items()
        if isinstance(first.get(name), dict)
    }
    return {**first, **second, **both}


def is_ready(pod: Any) -> bool:
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def restarts(pod: Any) -> int:
    return sum(each["restartCount"] for each in pod["status"].get("containerStatuses", ()))


def _without_caches(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if "__pycache__" in member.name else member


class Release:
    """The release `mq9`. The logs of all its containers are in `logs`, also those of deleted pods."""

    def __init__(self, host: Host, results: Results, image: Image, name: str) -> None:
        self.host, self.results, self.image = host, results, image
        self.namespace = f"{name}-{secrets.token_hex(2)}"
        self.logs = results.folder / self.namespace
        self.logs.mkdir()
        self.values: Values = {"broker": SMALL}
        self.meta = [f"{pod}.mq9-meta.{self.namespace}.svc.cluster.local" for pod in META]
        self.service = f"mq9.{self.namespace}.svc.cluster.local"
        self._followers: dict[str, subprocess.Popen[bytes]] = {}
        self._is_closed = False
        host.run("kubectl", "create", "namespace", self.namespace)
        until(
            "the namespace has a service account",
            lambda: self.kubectl("get", "serviceaccounts", "--output=name"),
        )
        self.start_pod(
            "clients",
            {
                "command": ["sleep", "infinity"],
                "workingDir": "/tmp",  # noqa: S108  # in the pod
                "resources": SMALL["resources"],
            },
        )

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        (self.logs / "pods.txt").write_text(self.kubectl("describe", "pods"))
        (self.logs / "events.txt").write_text(
            self.kubectl("get", "events", "--sort-by=.lastTimestamp")
        )
        self.kubectl("delete", "statefulsets,deployments,cronjobs,jobs", "--all", "--wait=false")
        self.kubectl("delete", "pods", "--all", "--grace-period=1", "--wait=false")
        self.kubectl("delete", "namespace", self.namespace, "--wait=false")
        for follower in self._followers.values():
            follower.kill()
            follower.wait()

    # --- Commands

    def attempt(self, *arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
        return self.host.attempt("kubectl", "--namespace", self.namespace, *arguments, text=text)

    def kubectl(self, *arguments: str, text: str = "") -> str:
        return output_of(self.attempt(*arguments, text=text))

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def create(self, kind: str, name: str, **fields: object) -> None:
        self.kubectl(
            "create",
            "-f",
            "-",
            text=json.dumps(
                {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
            ),
        )

    def start_pod(self, name: str, container: Values, **spec: object) -> None:
        containers = [{"name": "main", "image": self.image.name, **container}]
        self.create(
            "Pod",
            name,
            spec={
                "restartPolicy": "Never",
                "enableServiceLinks": False,
                "containers": containers,
                **spec,
            },
        )

    def secret_of_files(self, name: str, files: Mapping[str, Path]) -> None:
        self.create(
            "Secret", name, stringData={key: path.read_text() for key, path in files.items()}
        )

    def helm(self, *arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
        return self.host.attempt("helm", "--namespace", self.namespace, *arguments, text=text)

    def try_values(
        self, values: Values, image: Image | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Install or upgrade with the earlier values and these."""
        image = image or self.image
        wanted = merged(self.values, {**values, "image": {"tag": image.tag}})
        done = self.helm(
            "upgrade", "--install", "mq9", image.chart, "--values", "-", text=json.dumps(wanted)
        )
        if not done.returncode:
            self.values = wanted
        return done

    def apply(self, values: Values, image: Image | None = None) -> None:
        output_of(self.try_values(values, image))
        self.wait()

    def revision(self) -> int:
        """The revision that is deployed."""
        history = json.loads(output_of(self.helm("history", "mq9", "--output=json")))
        return max(int(each["revision"]) for each in history if each["status"] == "deployed")

    def roll_back(self, revision: int) -> None:
        output_of(self.helm("rollback", "mq9", str(revision)))
        self.values = json.loads(output_of(self.helm("get", "values", "mq9", "--output=json")))
        self.wait()

    def refused_rollback(self, revision: int) -> str:
        """The log of the hook. Afterwards, follows its advice, so that Helm accepts upgrades again."""
        deployed, before = self.revision(), self.identities()
        assert self.helm("rollback", "mq9", str(revision)).returncode
        log = self.kubectl("logs", "mq9-rollback-check")
        self.roll_back(deployed)
        assert self.identities() == before
        return log

    def cluster(self, *arguments: str) -> Any:
        """The result of `mq9 cluster ...`."""
        return json.loads(
            self.kubectl(
                "exec", BROKERS[0], "--", "mq9-entrypoint", "cluster", *arguments, "--json"
            )
        )

    def clients(self, *, token: str = "", authority: str = "") -> Clients:
        self.kubectl("wait", "--for=condition=Ready", "pod/clients", "--timeout=120s")
        token = token or base64.b64decode(self.get("secret", "mq9-auth")["data"]["token"]).decode()
        python = [
            "kubectl",
            "--namespace",
            self.namespace,
            "exec",
            "--stdin",
            "clients",
            "--",
            "python",
        ]
        url = f"{'tls' if authority else 'nats'}://{self.service}:4222"
        return Clients(self.host, self.results, python, url, token, authority)

    def use_protocols(self, scenario: str) -> None:
        """Send with MQTT, Kafka, AMQP and HTTP through the Service. Each of them must read all messages."""
        clients, libraries = self.clients(), io.BytesIO()
        with tarfile.open(fileobj=libraries, mode="w:gz") as archive:
            for name in ("paho", "kafka", "pika"):  # the image lacks them
                spec = find_spec(name)
                assert spec
                archive.add(
                    next(iter(spec.submodule_search_locations or ())), name, filter=_without_caches
                )
        unpack = ("sh", "-c", "base64 -d | tar -xz -C /tmp")
        self.kubectl(
            "exec",
            "--stdin",
            "clients",
            "--",
            *unpack,
            text=base64.b64encode(libraries.getvalue()).decode(),
        )
        count = 200
        read = clients.run("protocols.py", self.service, clients.token, str(count))
        lost = max(len(set(range(count)) - set(payloads)) for payloads in read.values())
        self.results.add(scenario, count, lost, "", "", "none", "")
        assert {name: sorted(payloads) for name, payloads in read.items()} == {
            name: list(range(count)) for name in PROTOCOLS
        }

    # --- Pods

    def _follow(self, pod: Any) -> None:
        name = pod["metadata"]["name"]
        for status in pod["status"].get("containerStatuses", ()):
            if "running" in status["state"] and status["containerID"] not in self._followers:
                command = [
                    *self.host.prefix,
                    "kubectl",
                    "--namespace",
                    self.namespace,
                    "logs",
                    "--follow",
                    name,
                ]
                with (self.logs / f"{name}.log").open("a") as log:
                    follower = subprocess.Popen(
                        command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                    )
                self._followers[status["containerID"]] = follower

    def _objects(self) -> tuple[dict[str, Any], list[Any]]:
        items = self.get("pods,statefulsets,deployments", "--selector", SERVERS)["items"]
        pods = {each["metadata"]["name"]: each for each in items if each["kind"] == "Pod"}
        for pod in pods.values():
            self._follow(pod)
        return pods, [each for each in items if each["kind"] != "Pod"]

    def pods(self) -> dict[str, Any]:
        """The brokers and meta nodes, by name."""
        return self._objects()[0]

    def identities(self) -> dict[str, str]:
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    def is_complete(self) -> bool:
        """All pods are ready and up to date, and there are no others."""
        pods, owners = self._objects()
        are_current = all(
            each["status"].get("observedGeneration") == each["metadata"]["generation"]
            and each["status"].get("updatedReplicas", 0) == each["spec"]["replicas"]
            for each in owners
        )
        return (
            are_current
            and len(pods) == sum(each["spec"]["replicas"] for each in owners)
            and all(map(is_ready, pods.values()))
        )

    def wait(self) -> None:
        until(f"all pods of {self.namespace} are ready", self.is_complete, ROLLOUT_S)

    def settle(self) -> Any:
        """Wait until the cluster has no problem and moves no slot. Returns its status."""

        def healthy() -> Any:
            status = self.cluster("status", "--slots")
            return None if status["problems"] or status["cluster"]["moving"] else status

        self.wait()
        return until("the cluster is healthy", healthy)

    def evict(self, pod: str) -> None:
        """Ask until the disruption budget permits it, as `kubectl drain` does."""
        eviction = json.dumps(
            {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        )

        def is_accepted() -> bool:
            self.pods()
            done = self.attempt(
                "create",
                "--raw",
                f"/api/v1/namespaces/{self.namespace}/pods/{pod}/eviction",
                "-f",
                "-",
                text=eviction,
            )
            assert not done.returncode or "disruption budget" in done.stderr, done.stderr
            return not done.returncode

        until(f"the eviction of {pod} is permitted", is_accepted)

    def kill(self, name: str) -> None:
        """SIGKILL, without a warning. Returns when Kubernetes has started the container again."""
        pod = self.pods()[name]
        container = pod["status"]["containerStatuses"][0]["containerID"].partition("://")[2]
        self.host.run(*self.host.containerd, "tasks", "kill", "--signal", "SIGKILL", container)
        until(f"{name} has restarted", lambda: restarts(self.pods()[name]) > restarts(pod))

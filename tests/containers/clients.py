"""Runs the programs of the folder `programs` in a container, and writes what the load has seen into the table."""

import json
import secrets
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from tests.containers.host import COMMAND_S, Host
from tests.containers.results import Results, verdict

PROGRAMS: Final = Path(__file__).parent / "programs"


@dataclass
class Ledger:
    """One run of the load. `report` is its last line."""

    name: str = field(default_factory=lambda: f"load{secrets.token_hex(4)}")
    report: dict[str, Any] = field(default_factory=dict)

    @property
    def acknowledged(self) -> int:
        return sum(sum(lanes) for lanes in self.report["acknowledged"].values())


@dataclass(frozen=True)
class Clients:
    """`python` is a command that starts the Python of the image, and passes its input."""

    host: Host
    results: Results
    python: Sequence[str]
    url: str
    token: str = ""
    authority: str = ""  # PEM

    def through(self, address: str) -> Clients:
        """The same clients, which begin with this broker."""
        return replace(self, url=f"nats://{address}:4222")

    def run(self, program: str, *arguments: str) -> Any:
        return json.loads(
            self.host.run(*self.python, "-c", (PROGRAMS / program).read_text(), *arguments)
        )

    def _target(self, ledger: Ledger, **more: object) -> str:
        return json.dumps(
            {
                "url": self.url,
                "token": self.token,
                "authority": self.authority,
                "name": ledger.name,
                **more,
            }
        )

    @contextmanager
    def sending(
        self, scenario: str, *, bucket: str = "", meta: Sequence[str] = ()
    ) -> Iterator[Ledger]:
        """Both clients send during this block. They also watch `bucket`, and ask the nodes `meta` for the state of the slots."""
        ledger = Ledger()
        log = (
            self.results.folder
            / f"load-{'-'.join(scenario.replace(':', '').replace(',', '').split())}.log"
        )
        arguments = [
            "-c",
            (PROGRAMS / "load.py").read_text(),
            "send",
            self._target(ledger, bucket=bucket, meta=meta),
        ]
        command = [*self.host.prefix, *self.python, *arguments]
        with (
            log.open("a") as errors,
            subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
            ) as process,
        ):
            assert process.stdout
            try:
                assert process.stdout.readline(), (
                    f"the load did not start:\n{log.read_text()[-3000:]}"
                )
                yield ledger
                report, _ = process.communicate(timeout=COMMAND_S)
            except BaseException:
                self.results.remark(scenario, "FAILED")
                process.kill()
                raise
        if not report:
            self.results.remark(scenario, "FAILED: a client gave up")
        assert report, f"a client gave up:\n{log.read_text()[-3000:]}"
        ledger.report = json.loads(report)

    def count(self, ledger: Ledger) -> dict[str, int]:
        """The numbers of acknowledged messages that are `lost`, and that are stored `twice`."""
        counts: dict[str, int] = self.run(
            "load.py", "check", self._target(ledger), json.dumps(ledger.report["acknowledged"])
        )
        return counts

    def check(self, scenario: str, ledger: Ledger, goal_s: float | None = None) -> None:
        """Add a row to the table, and require that each acknowledged message is stored once."""
        counts, report = self.count(ledger), ledger.report
        waits_s = report["waits_s"]
        remarks = {
            f"a watch waited {waits_s.get('watch', 0):.2f} s, missed {report['unseen']} of {report['puts']} puts": report[
                "puts"
            ],
            f"{report['not_writable']} slots accepted no messages": report["not_writable"],
            f"{counts['twice']} stored twice": counts["twice"],
        }
        goal = (
            verdict(f"{goal_s:.0f} s", is_met=max(waits_s.values()) < goal_s) if goal_s else "none"
        )
        waits = (f"{waits_s[client]:.2f} s" for client in ("python", "nats-py"))
        remark = "; ".join(text for text, applies in remarks.items() if applies)
        self.results.add(scenario, ledger.acknowledged, counts["lost"], *waits, goal, remark)
        assert counts == {"lost": 0, "twice": 0}
        assert report["unseen"] == 0

    @contextmanager
    def load(
        self,
        scenario: str,
        goal_s: float | None = None,
        *,
        bucket: str = "",
        meta: Sequence[str] = (),
    ) -> Iterator[Ledger]:
        """`sending`, and then `check`. With `meta`, all slots must accept messages all the time."""
        with self.sending(scenario, bucket=bucket, meta=meta) as ledger:
            yield ledger
        self.check(scenario, ledger, goal_s)
        if meta:
            assert ledger.report["not_writable"] == 0


def on_host(host: Host, results: Results, image: str, token: str = "") -> Clients:
    """Clients that use the published port 4222."""
    return Clients(host, results, python_in("host", image), "nats://127.0.0.1:4222", token)


def python_in(network: str, image: str) -> list[str]:
    """The command for Python in a new container."""
    return [
        "docker",
        "run",
        "--rm",
        "--interactive",
        "--no-healthcheck",
        "--network",
        network,
        "--entrypoint",
        "python",
        image,
    ]

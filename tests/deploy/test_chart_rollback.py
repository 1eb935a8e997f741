"""An upgrade that a rollback cannot undo says so, and a hook refuses this rollback."""

import json
import runpy
import subprocess
import sys
from http import HTTPStatus

import pytest

from mq9.common.config.features import FEATURE_LEVEL
from tests.deploy.composition import ROOT
from tests.deploy.kube import json_server, kubernetes, upgraded
from tests.deploy.rendering import (
    BUILDS_TOOLS,
    CHART,
    HELMS,
    NAMESPACE,
    Manifest,
    of_kind,
    rendered,
    run,
    selects,
)
from tests.support.ports import free_ports

pytestmark = BUILDS_TOOLS
SINGLE = {"mode": "single"}


@pytest.fixture(scope="module")
def revisions() -> dict[str, list[Manifest]]:
    return {mode: upgraded([], {"mode": mode}) for mode in ("single", "cluster")}


def _member(node: str, slots: int = 256) -> Manifest:
    return {
        "cluster": {"node": node, "slots_led": 0, "slots_followed": slots},
        "mq9_feature_level": FEATURE_LEVEL,
    }


def _refusal(revision: list[Manifest], port: int) -> str:
    (container,) = of_kind(revision, "Pod", "rollback-check")[0]["spec"]["containers"]
    has_metas = any(each.startswith("--meta-service") for each in container["args"])
    command = [
        sys.executable,
        *container["command"][1:],
        *container["args"],
        "--service=127.0.0.1",
        f"--port={port}",
        *(["--meta-service=127.0.0.1", f"--meta-port={port}"] if has_metas else []),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == bool(done.stderr)
    return done.stderr


@pytest.mark.parametrize(
    ("mode", "page", "text"),
    [
        ("single", {}, ""),
        ("single", _member("broker1"), ""),  # a worker
        ("single", _member("box-mq9-broker-0"), "mode=single cannot read its data"),
        ("cluster", _member("box-mq9-broker-2"), ""),
        ("cluster", _member("box-mq9-broker-3", slots=0), ""),
        ("cluster", _member("box-mq9-broker-3"), "store slots: box-mq9-broker-3. Drain"),
        ("single", {"mq9_feature_level": FEATURE_LEVEL + 1}, "A newer release"),
    ],
)
def test_hook_refuses_only_harmful_rollbacks(
    revisions: dict[str, list[Manifest]], mode: str, page: Manifest, text: str
) -> None:
    with json_server(lambda *_: (HTTPStatus.OK, page)) as port:
        refusal = _refusal(revisions[mode], port)
    assert text in refusal
    assert ("helm rollback -n agents box REVISION" in refusal) if text else not refusal


def test_rollback_must_not_change_the_meta_nodes() -> None:
    program = runpy.run_path(str(ROOT / "helm" / "mq9" / "files" / "rollback_check.py"))
    obstacles, grown = program["meta_obstacles"], [{"roster": ["a", "b", "c"]}, {"roster": []}]
    assert "Upgrade with meta.replicas=1 first" in "".join(obstacles(grown, 1))
    assert not [*obstacles(grown, 3), *obstacles([{}], 1)]


def test_release_that_is_down_can_be_rolled_back(revisions: dict[str, list[Manifest]]) -> None:
    assert not _refusal(revisions["single"], *free_ports(1))


def test_hook_reaches_a_restricted_monitoring_port(revisions: dict[str, list[Manifest]]) -> None:
    (hook,) = of_kind(revisions["cluster"], "Pod", "rollback-check")
    manifests = rendered(
        {
            "networkPolicy": {
                "monitorFrom": [{"namespaceSelector": {"matchLabels": {"name": "monitoring"}}}]
            }
        }
    )
    assert not of_kind(manifests, "Pod", "rollback-check"), "`kubectl apply` would start it"
    rules = of_kind(manifests, "NetworkPolicy", "broker")[0]["spec"]["ingress"]
    (peers,) = [each["from"] for each in rules if each["ports"] == [{"port": "monitor"}]]
    assert any(
        selects(peer["podSelector"], hook["metadata"]["labels"])
        for peer in peers
        if "podSelector" in peer
    )


@pytest.mark.parametrize(
    ("mode", "values", "text"),
    [
        ("single", SINGLE | {"broker": {"settings": {"workers": 2}}}, ""),
        ("single", {}, "The server becomes a cluster"),
        ("single", SINGLE | {"image": {"tag": "next"}}, "rejects its data"),
        ("cluster", {"broker": {"replicas": 4}}, "Drain them before a rollback"),
    ],
)
def test_notes_name_what_stays(
    revisions: dict[str, list[Manifest]], mode: str, values: Manifest, text: str
) -> None:
    command = (
        "install",
        "box",
        str(CHART),
        "-n",
        NAMESPACE,
        "--dry-run=server",
        "--disable-openapi-validation",
        "-f",
        "-",
    )
    with kubernetes(of_kind(revisions[mode], "StatefulSet")) as address:
        output = run(
            HELMS[0],
            *command,
            "--take-ownership",
            "--kube-apiserver",
            address,
            stdin=json.dumps(values),
        )
    warning = output.partition("\nNOTES:")[2].partition("WARNING: `helm rollback`")[2]
    assert text in warning if text else not warning

"""Renders the chart with the real Helm, and reads the compose file with the loader of Compose.

If micromamba is installed, Helm 3 and Helm 4 come from conda-forge, and each test uses both. Otherwise Helm 3 is built from its
Go module, as the other tool is.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.interop.programs import GO_BUILD, Program, prepare

ROOT = Path(__file__).parents[2]
CHART = ROOT / "helm" / "mq9"
TOOLS = Path(__file__).parent / "tools"
RUN_TIMEOUT_S = 60
# the target version of the charts; without it, our build of Helm assumes an old version
KUBERNETES = "1.34"
NAMESPACE = "agents"
POD_IP = "10.1.2.3"
Manifest = dict[str, Any]

_VERSION = " ".join(
    f"-X helm.sh/helm/v3/pkg/{package}.k8sVersion{part}={number}"
    for package in ("chartutil", "lint/rules")
    for part, number in zip(("Major", "Minor"), KUBERNETES.split("."), strict=True)
)
_COMPILED_HELM = Program(
    "helm",
    "helm",
    ("go",),
    (("go", "mod", "download"),),
    ((*GO_BUILD, "-ldflags", _VERSION, "-o", "{build}/helm", "helm.sh/helm/v3/cmd/helm"),),
    ("{build}/helm",),
    root=TOOLS,
)


def _packaged_helm(version: str) -> Program:
    package = ("--override-channels", "--channel=conda-forge", f"kubernetes-helm={version}")
    return Program(
        f"helm {version}",
        "helm",
        fetch=(("micromamba", "create", "--yes", "--prefix={source}/package", *package),),
        command=("{source}/package/bin/helm",),
        root=TOOLS,
    )


HELMS = (
    (_packaged_helm("3.19.0"), _packaged_helm("4.2.0"))
    if shutil.which("micromamba")
    else (_COMPILED_HELM,)
)
CHECK = Program(
    "the checker of manifests and compose files",
    "check",
    ("go",),
    (("go", "mod", "download"),),
    ((*GO_BUILD, "-ldflags=-s", "-o", "{build}/check", "."),),
    ("{build}/check",),
    root=TOOLS,
)
BUILDS_TOOLS = [pytest.mark.timeout(1200), pytest.mark.heavy]
"""Marks for the tests that use these tools."""


def builds_tools[Test: Callable[..., Any]](test: Test) -> Test:
    """Add the marks of BUILDS_TOOLS to one test."""
    for mark in BUILDS_TOOLS:
        test = mark(test)
    return test


class RejectedError(Exception):
    """The error output of a tool that rejected its input."""


def run(
    program: Program, *arguments: str, stdin: str = "", home: Path | None = None, **environ: str
) -> str:
    """Run the tool and return its output. Raises RejectedError with the standard error output."""
    env = {"PATH": os.environ["PATH"], "HOME": str(home or "/nonexistent"), **environ}
    env["GOGC"] = "off"  # Garbage collections would take a fifth of such a short run.
    done = subprocess.run(
        [*prepare(program), *arguments],
        input=stdin,
        capture_output=True,
        text=True,
        env=env,
        timeout=RUN_TIMEOUT_S,
        cwd=ROOT,
        check=False,
    )
    if done.returncode != 0:
        raise RejectedError(done.stderr)
    return done.stdout


def rendered(
    values: Manifest, *arguments: str, release: str = "box", namespace: str = NAMESPACE
) -> list[Manifest]:
    """All manifests of the chart with these values. The strict checker must accept them, and all versions of Helm must agree."""
    command = (
        "template",
        release,
        str(CHART),
        "--namespace",
        namespace,
        "--kube-version",
        KUBERNETES,
        "--values",
        "-",
    )
    texts, rejections = [], []
    for helm in HELMS:
        try:
            texts.append(run(helm, *command, *arguments, stdin=json.dumps(values)))
        except RejectedError as rejection:
            rejections.append(rejection)
    if rejections:
        assert not texts, f"only one version of Helm rejects the values: {rejections}"
        assert len({frozenset(str(each).splitlines()) for each in rejections}) == 1, rejections
        raise rejections[0]
    run(CHECK, "manifests", stdin=texts[0])
    first, *others = (
        [document for document in yaml.load_all(text, yaml.CSafeLoader) if document]
        for text in texts
    )
    for other in others:
        assert _without_secrets(other) == _without_secrets(first)
    return first


def _without_secrets(manifests: list[Manifest]) -> list[Manifest]:
    """With access to Kubernetes, each run of Helm generates other values for them."""
    return [
        each | {"data": sorted(each.get("data", ()))} if each["kind"] == "Secret" else each
        for each in manifests
    ]


def of_kind(manifests: Sequence[Manifest], kind: str, component: str = "") -> list[Manifest]:
    """The manifests of this kind, and of this component if it is not empty."""
    return [
        each
        for each in manifests
        if each["kind"] == kind
        and component in ("", each["metadata"]["labels"]["app.kubernetes.io/component"])
    ]


def pods(manifests: Sequence[Manifest]) -> Iterator[tuple[Manifest, Manifest]]:
    """(labels, spec) of every pod, including the pods of the StatefulSets and the Deployment."""
    for each in manifests:
        if each["kind"] in {"StatefulSet", "Deployment"}:
            template = each["spec"]["template"]
            yield template["metadata"]["labels"], template["spec"]
        elif each["kind"] == "Pod":
            yield each["metadata"]["labels"], each["spec"]


def selects(selector: Manifest, labels: Manifest) -> bool:
    """Whether a label selector of the chart matches these labels."""
    absent = selector.get("matchExpressions", [])
    assert all(each["operator"] == "DoesNotExist" for each in absent)
    return selector["matchLabels"].items() <= labels.items() and not any(
        each["key"] in labels for each in absent
    )


def environment(container: Manifest, pod_name: str) -> dict[str, str]:
    """The environment as the kubelet creates it: with fields and Secrets, and with $(NAME) replaced by
    earlier variables."""
    env: dict[str, str] = {}
    for entry in container["env"]:
        source = entry.get("valueFrom", {})
        field = POD_IP if source.get("fieldRef") == {"fieldPath": "status.podIP"} else pod_name
        value = (
            field
            if "fieldRef" in source
            else "a secret"
            if "secretKeyRef" in source
            else entry["value"]
        )
        for name, previous in env.items():
            value = value.replace(f"$({name})", previous)
        assert entry["name"] not in env, f"{entry['name']} twice"
        env[entry["name"]] = value
    return env

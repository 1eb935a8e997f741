"""The dashboard, the alerts and the example for KEDA use only metrics that running servers have, and promtool accepts every
expression."""

import json
import re
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.cli.conftest import environment
from tests.conftest import MakeServer
from tests.support.extensions import needs
from tests.support.ports import free_ports
from tests.support.process import Process

ROOT = Path(__file__).parents[2]
ALERTS = ROOT / "deploy" / "alerts.yml"
DASHBOARD = ROOT / "deploy" / "grafana-dashboard.json"
DEPLOYMENT = ROOT / "docs" / "run" / "deploy.md"
FROM_PROMETHEUS = {"up"}
needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is not installed"
)


def _promtool(*arguments: str, stdin: str = "") -> None:
    done = subprocess.run(
        ["promtool", *arguments],
        input=stdin,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def _expressions() -> list[str]:
    rules = [
        rule["expr"]
        for group in yaml.safe_load(ALERTS.read_text())["groups"]
        for rule in group["rules"]
    ]
    panels = [
        target["expr"]
        for panel in json.loads(DASHBOARD.read_text())["panels"]
        for target in panel.get("targets", ())
    ]
    assert len(rules) > 5
    assert len(panels) > 20
    (example,) = re.findall(r"^ +query: (.+)$", DEPLOYMENT.read_text(), re.MULTILINE)
    return [*rules, *panels, example]


@pytest.fixture
def metrics_pages(start_server: MakeServer, tmp_path: Path) -> Iterator[list[str]]:
    """The metrics of a broker, from its port for metrics, and those of a meta node."""
    (metrics_port,) = free_ports(1)
    start_server(metrics_port=metrics_port)
    flags = [
        "--port",
        "0",
        "--raft-port",
        "0",
        "--monitor-port",
        "0",
        "--data-dir",
        str(tmp_path / "meta"),
    ]
    meta = Process(
        [sys.executable, "-m", "meta_service", *flags], tmp_path / "meta.log", environment()
    )
    meta.spawn()
    found = re.search(r"monitor=(\S+)", meta.read_line())
    assert found is not None
    meta.drain_output()
    pages = []
    for url in (f"http://127.0.0.1:{metrics_port}", found[1]):
        with urllib.request.urlopen(f"{url}/metrics", timeout=10) as page:  # noqa: S310  # the servers of this test
            pages.append(page.read().decode())
    yield pages
    assert meta.stop() == 0


@pytest.mark.slow
@needs("protocols.kafka")
@needs("protocols.mqtt")
@needs("features.webhooks")
def test_expressions_use_existing_metrics(metrics_pages: list[str]) -> None:
    existing = set(FROM_PROMETHEUS)
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", "".join(metrics_pages), re.MULTILINE):
        existing |= (
            {f"{name}_bucket", f"{name}_sum", f"{name}_count"} if kind == "histogram" else {name}
        )
    for expression in _expressions():
        used = re.findall(r"\b(?:mq9_\w+|process_\w+|up)\b", expression)
        assert used, expression
        assert existing.issuperset(used), expression


@pytest.mark.slow
@needs_promtool
def test_promtool_accepts_the_metrics(metrics_pages: list[str]) -> None:
    for page in metrics_pages:
        _promtool("check", "metrics", stdin=page)


@needs_promtool
def test_promtool_accepts_every_expression(tmp_path: Path) -> None:
    rules = [
        {"record": f"test:{number}", "expr": expression.replace("$__rate_interval", "1m")}
        for number, expression in enumerate(_expressions())
    ]
    (tmp_path / "rules.yml").write_text(
        yaml.safe_dump({"groups": [{"name": "test", "rules": rules}]})
    )
    _promtool("check", "rules", str(tmp_path / "rules.yml"))


@pytest.mark.slow
@needs_promtool
def test_alerts_fire() -> None:
    _promtool("test", "rules", str(Path(__file__).with_name("alerts_test.yml")))


# An aggregation, or a join of series, with the labels that it names.
_GROUPING = re.compile(
    r"\b(?:sum|min|max|avg|count|group|stddev|stdvar|topk|bottomk|quantile|count_values)\b"
    r"(?!_)\s*(?:(by|without)\s*\(([^)]*)\))?|\b(on|ignoring)\s*\(([^)]*)\)"
)
_WITHOUT_LABELS = re.compile(r"\b(?:absent|absent_over_time|scalar|vector)\s*\(")


def _keeps_namespace(expression: str) -> bool:
    for match in _GROUPING.finditer(expression):
        is_named = "namespace" in re.findall(r"\w+", match[2] or match[4] or "")
        names_dropped_labels = (match[1] or match[3]) in ("without", "ignoring")
        if is_named == names_dropped_labels:
            return False
    return not _WITHOUT_LABELS.search(expression)


def test_each_alert_keeps_clusters_apart() -> None:
    (group,) = yaml.safe_load(ALERTS.read_text())["groups"]
    assert [rule["alert"] for rule in group["rules"] if not _keeps_namespace(rule["expr"])] == []
    mixing = ("max(a)", "sum by (job) (a)", "sum without (namespace) (a)", "a unless on (job) b")
    assert not any(map(_keeps_namespace, (*mixing, "absent(a)", "a > ignoring (namespace) b")))

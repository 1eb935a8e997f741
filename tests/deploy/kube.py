"""A fake Kubernetes API with the requests that Helm sends for `lookup`. It simulates a cluster with an installed release."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from tests.deploy.rendering import KUBERNETES, Manifest, rendered

# Helm 4 asks the API for the kind of each manifest, and not only for those of `lookup`.
_KINDS = {
    "v1": ("ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service", "ServiceAccount"),
    "apps/v1": ("Deployment", "StatefulSet"),
    "networking.k8s.io/v1": ("NetworkPolicy",),
    "policy/v1": ("PodDisruptionBudget",),
}


def upgraded(objects: list[Manifest], values: Manifest) -> list[Manifest]:
    """The manifests of an upgrade in a cluster with these objects. The API has no schemas for the validation of Helm 4."""
    with kubernetes(objects) as address:
        return rendered(values, "--dry-run=server", "--is-upgrade", "--disable-openapi-validation", "--kube-apiserver", address)


def _prefix(version: str) -> str:
    return f"/apis/{version}" if "/" in version else f"/api/{version}"


@contextmanager
def kubernetes(objects: list[dict[str, Any]]) -> Iterator[str]:
    """Start an API that contains only these objects, and return its address."""
    major, minor = KUBERNETES.split(".")
    names = [version.removesuffix("/v1") for version in _KINDS if "/" in version]
    groups = [{"name": name, "versions": [{"groupVersion": f"{name}/v1", "version": "v1"}]} for name in names]
    pages: dict[str, Any] = {
        "/version": {"major": major, "minor": minor, "gitVersion": f"v{KUBERNETES}.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups},
    }
    for version, kinds in _KINDS.items():
        resources = [{"name": f"{kind.lower()}s", "namespaced": True, "kind": kind, "verbs": ["get"]} for kind in kinds]
        pages[_prefix(version)] = {"kind": "APIResourceList", "groupVersion": version, "resources": resources}
    for each in objects:
        namespace, name = each["metadata"]["namespace"], each["metadata"]["name"]
        pages[f"{_prefix(each['apiVersion'])}/namespaces/{namespace}/{each['kind'].lower()}s/{name}"] = each

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            page = pages.get(self.path.partition("?")[0])
            missing = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}
            body = json.dumps(page or missing).encode()
            self.send_response(200 if page else 404)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            """Write nothing to standard error."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()

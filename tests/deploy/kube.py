"""A fake Kubernetes API with the requests that Helm sends for `lookup`. It simulates a cluster with an installed release."""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ssl import SSLContext
from typing import Any

from tests.deploy.rendering import KUBERNETES, NAMESPACE, Manifest, rendered

POLL_S = 0.02  # the end of a server waits for up to this time
# Helm 4 asks the API for the kind of each manifest, and not only for those of `lookup`.
_KINDS = {
    "v1": ("ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service", "ServiceAccount"),
    "apps/v1": ("Deployment", "StatefulSet"),
    "monitoring.coreos.com/v1": ("ServiceMonitor",),
    "networking.k8s.io/v1": ("NetworkPolicy",),
    "policy/v1": ("PodDisruptionBudget",),
}


def upgraded(objects: list[Manifest], values: Manifest) -> list[Manifest]:
    """The manifests of an upgrade in a cluster with these objects. The API has no schemas for the validation of Helm 4."""
    with kubernetes(objects) as address:
        return rendered(
            values,
            "--dry-run=server",
            "--is-upgrade",
            "--disable-openapi-validation",
            "--kube-apiserver",
            address,
        )


def _prefix(version: str) -> str:
    return f"/apis/{version}" if "/" in version else f"/api/{version}"


@contextmanager
def kubernetes(objects: list[dict[str, Any]]) -> Iterator[str]:
    """Start an API that contains only these objects, and return its address."""
    major, minor = KUBERNETES.split(".")
    names = [version.removesuffix("/v1") for version in _KINDS if "/" in version]
    groups = [
        {"name": name, "versions": [{"groupVersion": f"{name}/v1", "version": "v1"}]}
        for name in names
    ]
    pages: dict[str, Any] = {
        "/version": {"major": major, "minor": minor, "gitVersion": f"v{KUBERNETES}.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups},
    }
    for version, kinds in _KINDS.items():
        resources = [
            {"name": f"{kind.lower()}s", "namespaced": True, "kind": kind, "verbs": ["get"]}
            for kind in kinds
        ]
        pages[_prefix(version)] = {
            "kind": "APIResourceList",
            "groupVersion": version,
            "resources": resources,
        }
    for version, kind in (("v1", "Secret"), ("apps/v1", "StatefulSet")):
        items = [each for each in objects if each["kind"] == kind]
        path = f"{_prefix(version)}/namespaces/{NAMESPACE}/{kind.lower()}s"
        pages[path] = {"apiVersion": version, "kind": f"{kind}List", "items": items}
    for each in objects:
        namespace, name = each["metadata"]["namespace"], each["metadata"]["name"]
        pages[
            f"{_prefix(each['apiVersion'])}/namespaces/{namespace}/{each['kind'].lower()}s/{name}"
        ] = each

    def reply(_method: str, path: str, _body: Manifest) -> tuple[HTTPStatus, Manifest]:
        missing = {
            "kind": "Status",
            "apiVersion": "v1",
            "status": "Failure",
            "reason": "NotFound",
            "code": 404,
        }
        return (HTTPStatus.OK, pages[path]) if path in pages else (HTTPStatus.NOT_FOUND, missing)

    with json_server(reply) as port:
        yield f"http://127.0.0.1:{port}"


@contextmanager
def json_server(
    reply: Callable[[str, str, Manifest], tuple[HTTPStatus, Manifest]],
    tls: SSLContext | None = None,
) -> Iterator[int]:
    """Serve `reply(method, path, body)` on 127.0.0.1, and return the port."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            request = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, page = reply(
                self.command, self.path.partition("?")[0], json.loads(request or "{}")
            )
            body = json.dumps(page).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def do_PATCH(self) -> None:
            self.do_GET()

        def log_message(self, *_: Any) -> None:
            """Write nothing to standard error."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    thread = threading.Thread(target=server.serve_forever, args=(POLL_S,), daemon=True)
    thread.start()
    try:
        yield server.server_port
    finally:
        server.shutdown()
        server.server_close()
        thread.join()

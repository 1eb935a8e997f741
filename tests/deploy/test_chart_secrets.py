"""The Secrets that the chart generates keep their values, with access to Kubernetes and without it."""

import base64
import json
import ssl
import subprocess
import sys
from http import HTTPStatus
from pathlib import Path

import pytest

from tests.deploy.kube import json_server, upgraded
from tests.deploy.rendering import BUILDS_TOOLS, NAMESPACE, Manifest, of_kind, pods, rendered
from tests.support.certificates import Authority

pytestmark = BUILDS_TOOLS
PASSWORD = {"auth": {"mode": "password"}}


def _data(manifests: list[Manifest]) -> dict[str, str]:
    secrets = of_kind(manifests, "Secret")
    return {
        f"{each['metadata']['name']}/{key}": value
        for each in secrets
        for key, value in each.get("data", {}).items()
    }


def test_generated_secrets_are_long_and_unique() -> None:
    first, second = (_data(upgraded([], {})) for _ in range(2))
    assert (
        first.keys()
        == second.keys()
        == {"box-mq9-auth/token", "box-mq9-cluster/cluster-token", "box-mq9-cluster/meta-secret"}
    )
    values = [*first.values(), *second.values()]
    assert len(set(values)) == 6
    assert all(len(base64.b64decode(value)) >= 40 for value in values)


@pytest.mark.parametrize("values", [{}, PASSWORD])
def test_upgrade_keeps_the_existing_secrets(values: Manifest) -> None:
    installed = of_kind(upgraded([], values), "Secret")
    manifests = upgraded(installed, values)
    assert _data(manifests) == _data(installed)
    assert {
        each["metadata"]["annotations"]["helm.sh/resource-policy"]
        for each in of_kind(manifests, "Secret")
    } == {"keep"}
    assert not of_kind(manifests, "Job")


def test_template_is_the_same_each_time_and_has_no_secret() -> None:
    first, second = rendered({}), rendered({})
    assert first == second
    assert not _data(first)
    (role,) = of_kind(first, "Role")
    assert [rule["resourceNames"] for rule in role["rules"]] == [
        ["box-mq9-auth", "box-mq9-cluster"]
    ]


@pytest.mark.parametrize(("values", "key"), [({}, "token"), (PASSWORD, "password")])
def test_pods_read_alternates_from_optional_keys(values: Manifest, key: str) -> None:
    alternates = {
        entry["name"]: entry["valueFrom"]["secretKeyRef"]
        for _, pod in pods(rendered(values))
        for entry in pod["containers"][0].get("env", ())
        if entry["name"].endswith("_ALTERNATE")
    }
    expected = {
        f"MQ9_{key.upper()}_ALTERNATE": ("box-mq9-auth", key),
        "MQ9_CLUSTER_TOKEN_ALTERNATE": ("box-mq9-cluster", "cluster-token"),
        "MQ9_META_TOKEN_ALTERNATE": ("box-mq9-cluster", "cluster-token"),
        "MQ9_META_SECRET_ALTERNATE": ("box-mq9-cluster", "meta-secret"),
    }
    assert alternates == {
        variable: {"name": secret, "key": f"{name}-alternate", "optional": True}
        for variable, (secret, name) in expected.items()
    }


def test_own_secrets_need_no_job() -> None:
    manifests = rendered({"auth": {"existingSecret": "a"}, "cluster": {"existingSecret": "b"}})
    assert not {"Secret", "Job", "Role"} & {each["kind"] for each in manifests}


def _run_job(manifests: list[Manifest], folder: Path) -> None:
    """Run the Job with an API that has the Secrets among these manifests, and changes them in place."""
    secrets = {
        f"/api/v1/namespaces/{NAMESPACE}/secrets/{each['metadata']['name']}": each
        for each in of_kind(manifests, "Secret")
    }

    def reply(method: str, path: str, body: Manifest) -> tuple[HTTPStatus, Manifest]:
        secret = secrets[path]
        version = secret["metadata"].setdefault("resourceVersion", "7")
        if method == "PATCH":
            assert body["metadata"] == {"resourceVersion": version}
            secret["data"] = secret.get("data", {}) | body["data"]
        return HTTPStatus.OK, secret

    pair = Authority(folder).issue("api")
    (folder / "ca.crt").write_bytes(pair.ca.read_bytes())
    (folder / "token").write_text("token")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pair.cert, pair.key)
    (container,) = of_kind(manifests, "Job")[0]["spec"]["template"]["spec"]["containers"]
    command = [sys.executable, *container["command"][1:], *container["args"], f"--account={folder}"]
    with json_server(reply, tls) as port:
        variables = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(port)}
        subprocess.run(command, env=variables, capture_output=True, timeout=60, check=True)


def test_job_fills_only_the_keys_that_are_missing(tmp_path: Path) -> None:
    manifests = rendered(PASSWORD)
    of_kind(manifests, "Secret", "meta")[0]["data"] = {"cluster-token": "b2xk"}
    _run_job(manifests, tmp_path / "first")
    filled = _data(manifests)
    variables = [entry for _, pod in pods(manifests) for entry in pod["containers"][0]["env"]]
    sources = [
        entry["valueFrom"]["secretKeyRef"]
        for entry in variables
        if "secretKeyRef" in json.dumps(entry)
    ]
    required = [each for each in sources if not each.get("optional")]
    assert filled.keys() == {f"{each['name']}/{each['key']}" for each in required}
    # `old` and the user `mq9`
    assert sorted(len(base64.b64decode(value)) for value in set(filled.values())) == [3, 3, 40, 40]
    _run_job(manifests, tmp_path / "second")
    assert _data(manifests) == filled

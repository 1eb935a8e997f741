"""Real OpenID Connect providers with the people of the manual's realm, and a person's login at them.

Their host is `localhost`, and that of the console `127.0.0.1`. So the browser treats them as two sites.
"""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.interop.programs import MAVEN, Program, prepare
from tests.support.browser import Browser
from tests.support.console import click
from tests.support.ports import free_ports
from tests.support.process import Process

REALM: Final = Path(__file__).parents[2] / "docs/examples/keycloak/company-realm.json"
START_TIMEOUT_S: Final = 300.0
_KEYCLOAK_VERSION: Final = "26.7.3"
_LIBRARY: Final = Program(
    "oidc-provider",
    "oidc",
    ("node", "npm"),
    (("npm", "ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund"),),
    command=("node", "{source}/provider.mjs"),
)
_KEYCLOAK: Final = Program(
    "Keycloak",
    "oidc",
    ("mvn", "java", "tar"),
    (
        (
            *MAVEN,
            "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy",
            f"-Dartifact=org.keycloak:keycloak-quarkus-dist:{_KEYCLOAK_VERSION}:tar.gz",
            "-DoutputDirectory={build}",
        ),
    ),
    (
        (
            "tar",
            "xzf",
            f"{{build}}/keycloak-quarkus-dist-{_KEYCLOAK_VERSION}.tar.gz",
            "-C",
            "{build}",
        ),
    ),
    (f"{{build}}/keycloak-{_KEYCLOAK_VERSION}",),
)


class Provider:
    """The certified library oidc-provider, which starts in a second. Brokers need its `settings`."""

    def __init__(self, directory: Path, realm: Path = REALM) -> None:
        self._directory = directory
        self._realm = realm
        (self._port,) = free_ports(1)
        self.settings = self._settings(f"http://localhost:{self._port}")

    def _settings(self, url: str) -> dict[str, str]:
        return {
            "oauth_issuer": url,
            "oauth_keys": f"{url}/jwks",
            "oauth_audience": "mq9",
            "oauth_client_id": "mq9",
            "oauth_client_secret": "a secret: 100% + more",
            "oauth_scopes": "openid profile groups",
            "oauth_groups_claim": "groups",
        }

    def _command(self, console_url: str) -> list[str]:
        return [*prepare(_LIBRARY), str(self._port), console_url, str(self._realm)]

    @contextmanager
    def running(self, console_url: str) -> Iterator[None]:
        """It sends people back only to `console_url`."""
        variables = {"CONSOLE_URL": console_url, "JAVA_OPTS_APPEND": "-XX:TieredStopAtLevel=1"}
        log = self._directory / "provider.log"
        process = Process(self._command(console_url), log, {**os.environ, **variables})
        process.spawn()
        try:
            while "Listening on" not in process.read_line(START_TIMEOUT_S):
                pass
            process.drain_output()
            yield
        finally:
            process.stop()


class Keycloak(Provider):
    """As docs/reference/console.md sets it up. It is a download of 180 MB, and starts in half a minute."""

    def _settings(self, url: str) -> dict[str, str]:
        return {
            "oauth_issuer": f"{url}/realms/company",
            "oauth_keys": f"{url}/realms/company/protocol/openid-connect/certs",
            "oauth_audience": "mq9",
            "oauth_client_id": "mq9-console",
            "oauth_name_claim": "preferred_username",
            "oauth_groups_claim": "groups",
        }

    def _command(self, console_url: str) -> list[str]:  # the realm reads its variable
        home = Path(shutil.copytree(prepare(_KEYCLOAK)[0], self._directory / "keycloak"))
        (home / "data/import").mkdir(parents=True)
        shutil.copy(self._realm, home / "data/import" / REALM.name)
        address = ["--http-host=127.0.0.1", f"--http-port={self._port}"]
        return [str(home / "bin/kc.sh"), "start-dev", "--import-realm", *address]


def sign_in(tab: Browser, user: str) -> None:
    """On a page that needs a login: go to the provider, and enter the password of `user`."""
    tab.wait_for(click("Log in with single sign-on"))
    tab.wait_for("document.querySelector('#username') && document.readyState === 'complete'")
    secret = json.dumps(f"{user}'s password")
    tab.run(f"username.value = '{user}'; password.value = {secret}; password.form.submit()")

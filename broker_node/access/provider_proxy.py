"""The way to an identity provider, or to a signer's keys: directly, or through `https_proxy`.

Only the operator chooses these URLs. The proxy is a tunnel, so TLS still verifies their hosts.
"""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from urllib.parse import urlsplit
from urllib.request import getproxies_environment, proxy_bypass_environment  # type: ignore[attr-defined]  # typeshed lacks the second

import aiohttp

from mq9.common.config.settings import is_local


def proxy_for(url: str, proxies: Mapping[str, str]) -> str | None:
    """Return the proxy for a URL, or None. `proxies` has the variables, such as `https` and `no`.

    The option `trust_env` of aiohttp would also send the passwords of ~/.netrc, and would use the
    proxy for this machine.
    """
    parts, proxy = urlsplit(url), proxies.get("https", "")
    is_remote = parts.scheme == "https" and not is_local(parts.hostname or "")
    if not (proxy and is_remote) or proxy_bypass_environment(parts.netloc, proxies):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


@asynccontextmanager
async def request(
    url: str, timeout_s: float, headers: Mapping[str, str], form: Mapping[str, str] | None = None
) -> AsyncIterator[aiohttp.ClientResponse]:
    """GET a URL, or POST a form to it. Raises a ClientError of aiohttp, or TimeoutError.

    Redirects are not followed, because they could lead to a host without TLS.
    """
    proxy = proxy_for(url, getproxies_environment())
    timeout = aiohttp.ClientTimeout(total=timeout_s)
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout, auto_decompress=False) as http,
            http.request(
                "GET" if form is None else "POST",
                url,
                data=form,
                headers={**headers, "Accept-Encoding": "identity"},
                allow_redirects=False,
                proxy=proxy,
            ) as reply,
        ):
            yield reply
    except (aiohttp.ClientError, TimeoutError) as failure:
        if proxy is None:
            raise
        raise aiohttp.ClientError(
            f"{_without_proxy_url(failure)} through https_proxy; if this host needs no proxy, add "
            "it to no_proxy"
        ) from None


def _without_proxy_url(failure: Exception) -> str:
    """Describe a failure. The text of some has the URL of the proxy, with its password."""
    if isinstance(failure, aiohttp.ClientResponseError):
        return f"status {failure.status}"
    if isinstance(failure, aiohttp.ClientSSLError):
        return str(failure)
    return type(failure).__name__

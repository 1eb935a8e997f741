"""Runs a script in a page of a headless browser, and collects its results."""

import asyncio
import shutil
import tempfile
from urllib.parse import urlencode

from aiohttp import web

from tests.support.browser import QUICK_FLAGS

RUN_TIMEOUT_S = 90
# Chromium does not run as root with its sandbox. The other options prevent connections to the internet.
FLAGS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--ignore-certificate-errors",
)


async def run_page(script: str, query: dict[str, str]) -> str:
    """Serve the page, open it in a browser, and return the results that it posts."""
    result: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def page(request: web.Request) -> web.Response:
        return web.Response(
            text='<!doctype html><script type="module" src="/page.js"></script>',
            content_type="text/html",
        )

    async def code(request: web.Request) -> web.Response:
        return web.Response(text=script, content_type="text/javascript")

    async def on_result(request: web.Request) -> web.Response:
        result.set_result(await request.text())
        return web.Response()

    app = web.Application()
    app.add_routes([web.get("/", page), web.get("/page.js", code), web.post("/result", on_result)])
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    profile = tempfile.mkdtemp(prefix="mq9-browser-")
    browser = await asyncio.create_subprocess_exec(
        shutil.which("chromium") or "chromium",
        *FLAGS,
        *QUICK_FLAGS,
        f"--user-data-dir={profile}",
        f"http://127.0.0.1:{runner.addresses[0][1]}/?{urlencode(query)}",
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        return await asyncio.wait_for(result, RUN_TIMEOUT_S)
    finally:
        browser.kill()
        await browser.wait()
        await runner.cleanup()
        shutil.rmtree(profile, ignore_errors=True)

"""A headless Chromium, controlled through its DevTools protocol. Other drivers need Node.js, or download a browser.

with start(tmp_path) as tab:
    tab.open(url)
    tab.wait_for("document.querySelector('h1')?.textContent === 'Agents'")
"""

import base64
import itertools
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from websockets.sync.client import ClientConnection, connect

TIMEOUT_S: Final = 20.0
POLL_MS: Final = 20
# The hidden pages of the address bar take half of the time of a start.
QUICK_FLAGS: Final = ("--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup",)
# Without the last options, the browser connects to the hosts of its maker.
FLAGS: Final = (
    *QUICK_FLAGS,
    "--headless",
    "--remote-debugging-port=0",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--hide-scrollbars",
    "--log-level=3",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)
KEY_CODES: Final = {
    "Backspace": 8,
    "Tab": 9,
    "Enter": 13,
    "Escape": 27,
    " ": 32,
    "ArrowUp": 38,
    "ArrowDown": 40,
}
SHIFT: Final = 8  # among the modifiers of a key

_REQUEST_IDS: Final = itertools.count(1)  # the tabs of a browser share one connection

Point = tuple[float, float]  # in the window


def find() -> str | None:
    """The path of the browser, or None."""
    return shutil.which("chromium") or shutil.which("google-chrome")


@contextmanager
def start(directory: Path) -> Iterator[Browser]:
    """A browser with one tab. `directory` is for its files."""
    profile = directory / "browser"
    sandbox = ("--no-sandbox",) if os.geteuid() == 0 else ()  # the sandbox does not work for root
    command = [find() or "chromium", *FLAGS, *sandbox, f"--user-data-dir={profile}", "about:blank"]
    process = subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    )
    assert process.stderr is not None
    try:
        listening = next(
            (line for line in process.stderr if line.startswith("DevTools listening on ")), ""
        )
        assert listening, "the browser does not start"
        url = listening.split()[-1]
        # Between two calls, unread events fill the queue, so a pong would never be read.
        with connect(url, max_size=None, open_timeout=TIMEOUT_S, ping_interval=None) as socket:
            yield Browser(socket)
    finally:
        process.kill()
        process.communicate()


class Browser:
    """The tab of a browser."""

    def __init__(self, socket: ClientConnection, target: str = "") -> None:
        self._socket = socket
        self._session = ""
        self._profile: dict[str, str] = {}  # selects the cookies and the storage of new tabs
        self.log: list[str] = []  # errors of the page, such as a violated content security policy
        self._attach(target or self._only_tab())

    def _only_tab(self) -> str:
        targets = self.call("Target.getTargets")["targetInfos"]
        (tab,) = (each for each in targets if each["type"] == "page")
        return str(tab["targetId"])

    def _attach(self, target: str) -> None:
        attached = self.call("Target.attachToTarget", targetId=target, flatten=True)
        self._session = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")

    @contextmanager
    def other_tab(self, url: str) -> Iterator[None]:
        """Within this block, the methods apply to a new tab with this page."""
        first, self._session = self._session, ""
        target = self.call("Target.createTarget", url=url, **self._profile)["targetId"]
        self._attach(target)
        try:
            yield
        finally:
            self._session = ""
            self.call("Target.closeTarget", targetId=target)
            self._session = first

    def _call_browser(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Like `call`, for a command that is not about one tab."""
        session, self._session = self._session, ""
        try:
            return self.call(method, **parameters)
        finally:
            self._session = session

    @contextmanager
    def new_tab(self, url: str = "about:blank") -> Iterator[Browser]:
        """A second tab of the same person. Both can be used in turn; see `to_front`."""
        target = self._call_browser("Target.createTarget", url=url, **self._profile)["targetId"]
        tab = Browser(self._socket, target)
        tab._profile = self._profile
        try:
            yield tab
        finally:
            self._call_browser("Target.closeTarget", targetId=target)

    @contextmanager
    def new_profile(self) -> Iterator[Browser]:
        """The tab of another person: it shares no cookies and no storage with this one."""
        profile = self._call_browser("Target.createBrowserContext")
        try:
            target = self._call_browser("Target.createTarget", url="about:blank", **profile)
            tab = Browser(self._socket, target["targetId"])
            tab._profile = profile
            yield tab
        finally:
            self._call_browser("Target.disposeBrowserContext", **profile)

    def to_front(self) -> None:
        """Show this tab, which hides the others of its profile."""
        self.call("Page.bringToFront")

    def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Run a command of the DevTools protocol."""
        reply = self._request(method, parameters)
        assert "error" not in reply, reply
        result: dict[str, Any] = reply["result"]
        return result

    def _request(self, method: str, parameters: dict[str, Any], end: float = 0) -> dict[str, Any]:
        number = next(_REQUEST_IDS)
        message = {"id": number, "method": method, "params": parameters}
        self._socket.send(
            json.dumps(message | ({"sessionId": self._session} if self._session else {}))
        )
        reply: dict[str, Any] = {}
        # for the reply, however many events come before it
        end = end or time.monotonic() + TIMEOUT_S
        while reply.get("id") != number:
            reply = json.loads(self._socket.recv(max(end - time.monotonic(), 0)))
            if reply.get("method") in {"Log.entryAdded", "Runtime.exceptionThrown"}:
                self.log.append(json.dumps(reply["params"]))
        return reply

    def open(self, url: str) -> None:
        """Load a page. If only the part after `#` changes, the page stays and gets an event."""
        self.call("Page.navigate", url=url)

    def run(self, script: str) -> Any:
        """The value of a JavaScript expression. A promise is awaited."""
        reply = self.call(
            "Runtime.evaluate",
            expression=script,
            awaitPromise=True,
            returnByValue=True,
            userGesture=True,
        )
        assert "exceptionDetails" not in reply, reply["exceptionDetails"]
        return reply["result"].get("value")

    def wait_for(self, condition: str) -> None:
        """Wait until a JavaScript expression is true. While it raises errors, the page is still loading."""
        check = f"() => {{ try {{ if ({condition}) return resolve() }} catch {{}} setTimeout(check, {POLL_MS}) }}"
        script = f"new Promise((resolve) => {{ const check = {check}; check() }})"
        end = time.monotonic() + TIMEOUT_S
        try:
            while "error" in self._request(
                "Runtime.evaluate", {"expression": script, "awaitPromise": True}, end
            ):
                pass  # the browser has opened another page, so the script has ended
        except TimeoutError:
            raise AssertionError(
                f"never true: {condition}\n{self.run('document.body.innerText')}\n{self.log}"
            ) from None

    def press(self, key: str, code: int = 0, *, shift: bool = False) -> None:
        """Press a key. One that is not in KEY_CODES needs its code."""
        event = {
            "key": key,
            "code": "Space" if key == " " else key,
            "windowsVirtualKeyCode": code or KEY_CODES[key],
            "modifiers": SHIFT if shift else 0,
        }
        text = {"Enter": "\r", " ": " "}.get(key, "")
        self.call("Input.dispatchKeyEvent", type="keyDown", text=text, **event)
        self.call("Input.dispatchKeyEvent", type="keyUp", **event)

    def type(self, text: str) -> None:
        """Type into the field that has the focus."""
        self.call("Input.insertText", text=text)

    def place_of(self, element: str) -> Point:
        """The middle of the element that a script returns, once it exists and is in the window."""
        self.wait_for(element)
        x, y = self.run(
            f"((found) => {{ found.scrollIntoView({{ block: 'nearest' }});"
            " const { x, y, width, height } = found.getClientRects()[0];"
            f" return [x + width / 2, y + height / 2] }})({element})"
        )
        return x, y

    def point_at(self, place: Point) -> None:
        """Move the mouse."""
        self.call("Input.dispatchMouseEvent", type="mouseMoved", x=place[0], y=place[1])

    def click_at(self, place: Point, clicks: int = 1) -> None:
        """Move the mouse and click, on whatever is there. `clicks` is 2 for a second click."""
        self.point_at(place)
        event = {"x": place[0], "y": place[1], "button": "left", "clickCount": clicks}
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, **event)

    def tap_at(self, place: Point) -> None:
        """Touch the screen, on whatever is there."""
        finger = {"x": place[0], "y": place[1]}
        self.call("Input.dispatchTouchEvent", type="touchStart", touchPoints=[finger])
        self.call("Input.dispatchTouchEvent", type="touchEnd", touchPoints=[])

    def download(self, script: str, directory: Path) -> bytes:
        """The content of the file whose download this JavaScript expression starts. It must be true."""
        self.call(
            "Browser.setDownloadBehavior",
            behavior="allowAndName",
            downloadPath=str(directory),
            eventsEnabled=True,
            **self._profile,
        )
        assert self.run(script), self.run("document.body.innerText")
        event: dict[str, Any] = {}
        while event.get("state") != "completed":
            event = json.loads(self._socket.recv(TIMEOUT_S)).get("params", {})
        return (directory / str(event["guid"])).read_bytes()

    def screenshot(self, path: Path) -> None:
        """Save the visible part of the page as PNG."""
        path.write_bytes(
            base64.b64decode(self.call("Page.captureScreenshot", format="png")["data"])
        )

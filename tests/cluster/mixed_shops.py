"""Orders whose workers and callers are of two releases: each runs shop_program.py."""

import asyncio
import json
import sys
from collections import Counter
from itertools import permutations
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.releases import ROOT
from tests.support.server import environment

_PROGRAM: Final = Path(__file__).with_name("shop_program.py")
_REPLY_S: Final = 60  # only a failing test waits so long
_STEPS: Final = ("reserve", "pay", "remind", "ship")
# The worker that begins an order, and those that run when it continues. A broker may keep the
# task of a new worker from an old one, so that route needs both.
_ROUTES: Final = (("old", ["old"]), ("old", ["new"]), ("new", ["new"]), ("new", ["old", "new"]))


class Order(NamedTuple):
    name: str
    task_id: str
    approver: str  # the release of the caller that answers


class MixedShops:
    """Each round has an order for each route of workers, and for both orders of callers."""

    def __init__(self, urls: list[str], old_packages: Path, directory: Path) -> None:
        self._urls = ",".join(urls)
        self._packages = {"old": old_packages, "new": ROOT}
        self._ledger = directory / "ledger"
        self._programs: dict[str, asyncio.subprocess.Process] = {}
        self._round = 0
        self._waiting: list[Order] = []
        self._finished: list[Order] = []

    async def __aenter__(self):
        for release, packages in self._packages.items():
            self._programs[release] = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", _PROGRAM, self._urls, self._ledger),
                env=environment({}) | {"PYTHONPATH": str(packages)},
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
            )
        return self

    async def __aexit__(self, failure, *_):
        for program in self._programs.values():
            if failure is not None and program.returncode is None:
                program.kill()
            program.stdin.close()
            await program.wait()

    async def _call(self, release, *calls):
        program = self._programs[release]
        program.stdin.write(json.dumps(calls).encode() + b"\n")
        reply = await asyncio.wait_for(program.stdout.readline(), _REPLY_S)
        assert reply, f"the {release} program has ended during {calls}"
        return json.loads(reply)

    def _mailboxes(self):
        """Each round has its own, so that the mailboxes are on brokers of both releases."""
        return {f"shop.{self._round}.{number}": route for number, route in enumerate(_ROUTES)}

    async def begin_orders(self):
        """They pay, and then wait for an approval without a worker."""
        self._round += 1
        for mailbox, (worker, _) in self._mailboxes().items():
            await self._call(worker, ("create", mailbox))
            await self._call(worker, ("work", mailbox))
        for caller, approver in permutations(self._programs):
            names = {mailbox: f"{mailbox}.{caller}" for mailbox in self._mailboxes()}
            task_ids = await self._call(caller, *(("submit", *each) for each in names.items()))
            for name, task_id in zip(names.values(), task_ids, strict=True):
                self._waiting.append(Order(name, task_id, approver))
        for mailbox, (worker, _) in self._mailboxes().items():
            await self._call(worker, ("stop", mailbox))

    async def finish_orders(self):
        """Each one must get the results of its own steps."""
        workers = [(each, box) for box, (_, later) in self._mailboxes().items() for each in later]
        for worker, mailbox in workers:
            await self._call(worker, ("work", mailbox))
        for approver in self._programs:
            orders = [order for order in self._waiting if order.approver == approver]
            results = await self._call(approver, *(("approve", each.task_id) for each in orders))
            assert results == [
                [f"{step} {order.name}" for step in ("reserve", "pay", "ship")] for order in orders
            ]
        for worker, mailbox in workers:
            await self._call(worker, ("stop", mailbox))
        self._finished += self._waiting
        self._waiting = []

    async def check(self):
        """Each step of each order has run once, and each program has had its own release."""
        expected = Counter(f"{order.name} {step}" for order in self._finished for step in _STEPS)
        assert Counter(self._ledger.read_text().splitlines()) == expected
        for release, packages in self._packages.items():
            assert await self._call(release, ("location",)) == [str(packages / "mq9/__init__.py")]

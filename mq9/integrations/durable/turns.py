"""The turns of a conversation as its entries describe them, and the entries for a change. No IO.

See docs/design/frameworks.md.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from mq9.common.files import exact_json

# for the model
NO_RESULT: Final = "The turn ended before this call had a result. The tool may or may not have run."
IMPORTED: Final = "imported"  # the turn with the history of release 0.6

Entry = dict[str, Any]
canonical: Final = msgspec.json.Encoder(order="sorted", enc_hook=exact_json.as_float).encode


@dataclass(slots=True)
class Turn:
    """One turn of a conversation.

    `pool` has all items that the turn has stored, and `order` the positions of those that count.
    """

    id: str
    task: str = ""
    agent: str = ""  # tells the agents of one task apart
    pool: list[Any] = field(default_factory=list)
    order: list[int] = field(default_factory=list)
    keys: dict[str, range] = field(default_factory=dict)  # the positions that each call has added

    @property
    def items(self) -> list[Any]:
        return [self.pool[position] for position in self.order]

    def apply(self, entry: Entry) -> None:
        """Apply an entry to the turn.

        Its `at` is below the pool's size if the writer did not learn that an earlier entry was
        stored.
        """
        at, items = entry["at"], entry.get("items", [])
        if at < len(self.pool):
            self.order = [position for position in self.order if position < at]
            self.keys = {key: added for key, added in self.keys.items() if added.stop <= at}
        self.pool[at:] = items
        added = range(at, len(self.pool))
        self.order = entry.get("order", [*self.order, *added])
        self.task, self.agent = entry.get("task", self.task), entry.get("agent", self.agent)
        if "key" in entry:
            self.keys[entry["key"]] = added

    def entry_adding(self, items: list[Any], key: str) -> Entry | None:
        """Return the entry that replaces the items under `key`, or None if they are unchanged."""
        if [
            self.pool[position] for position in self.keys.get(key, ()) if position in self.order
        ] == items:
            return None
        kept = [position for position in self.order if position not in self.keys.get(key, ())]
        return self._entry(items, [*kept, *range(len(self.pool), len(self.pool) + len(items))]) | {
            "key": key
        }

    def entry_marking(self, key: str) -> Entry:
        """Return an entry that only marks the turn with `key`, and adds no items."""
        return self._entry([], self.order) | {"key": key}

    def entry_for(self, items: list[Any]) -> Entry | None:
        """The entry after which the turn has these items; None if it has them."""
        if items == self.items:
            return None
        known = {canonical(item): position for position, item in enumerate(self.pool)}
        new: list[Any] = []
        order = []
        for item in items:
            position = known.get(canonical(item))
            if position is None:
                position = len(self.pool) + len(new)
                new.append(item)
            order.append(position)
        return self._entry(new, order)

    def _entry(self, items: list[Any], order: list[int]) -> Entry:
        at = len(self.pool)
        entry: Entry = {"turn": self.id, "at": at, "items": items}
        if not at:
            entry |= {
                name: value for name, value in (("task", self.task), ("agent", self.agent)) if value
            }
        return (
            entry
            if order == [*self.order, *range(at, at + len(items))]
            else entry | {"order": order}
        )


def turns_in(entries: Iterable[Entry]) -> dict[str, Turn]:
    """Return the turns in these entries by id, oldest first.

    A turn that has lost an entry is void.
    """
    turns: dict[str, Turn] = {}
    for entry in (each for each in entries if "turn" in each):
        turn = turns.setdefault(entry["turn"], Turn(entry["turn"]))
        if entry.get("if_unchanged") and entry["at"] < len(turn.pool):
            continue  # A parallel turn has edited this one, which has gone on since it was read.
        if entry["at"] <= len(turn.pool):
            turn.apply(entry)
        else:
            del turns[turn.id]
    return turns


def history_in(entries: Iterable[Entry], agent: str | None = None) -> list[Turn]:
    """The turns that count: the last one of each agent in each task.

    An `agent` gets one turn of each task: its own, or else the last one. So it continues what other
    agents have answered.
    """
    turns = turns_in(entries).values()
    if agent is None:
        return list({(turn.task or turn.id, turn.agent): turn for turn in turns}.values())
    own = [turn for turn in turns if turn.agent == agent]
    return list({turn.task or turn.id: turn for turn in (*turns, *own)}.values())


def state_in(entries: Iterable[Entry], agent: str) -> Any:
    """The thread state of this agent, or else the latest one."""
    states = [entry for entry in entries if "state" in entry]
    states += [entry for entry in states if entry.get("agent", "") == agent]
    return states[-1]["state"] if states else None


def merged_state(start: Any, own: Any, newer: Any) -> Any:
    """Merge the state of a turn that ends after later turns. Their changes win.

    The later turns have changed the state from `start` to `newer`.
    """
    if not (isinstance(own, dict) and isinstance(newer, dict)):
        return own if newer == start else newer
    return own | {name: value for name, value in newer.items() if value != (start or {}).get(name)}


def split(items: list[Any], earlier: list[list[Any]], own: list[Any]) -> list[list[Any]]:
    """Divide a whole history among the earlier turns and the own one.

    The items that they have stay where they are.
    """
    count = sum(map(len, earlier))
    if items[:count] == [item for turn in earlier for item in turn]:
        return [*earlier, items[count:]]
    turns = [*earlier, own]
    owners: defaultdict[bytes, list[int]] = defaultdict(list)
    for index, turn in enumerate(turns):
        for item in turn:
            owners[canonical(item)].append(index)
    # From the end, because frameworks drop old items. A new item joins the turn of the next known
    # one.
    parts: list[deque[Any]] = [deque() for _ in turns]
    index = len(earlier)
    own_start = max(
        (position for position, item in enumerate(items) if own and item == own[0]),
        default=len(items),
    )
    parts[index].extend(items[own_start:])
    if own_start < len(items):
        index = max(index - 1, 0)
    for item in reversed(items[:own_start]):
        candidates = owners[canonical(item)]
        while candidates and candidates[-1] > index:
            candidates.pop()
        if candidates:
            index = candidates.pop()
        parts[index].appendleft(item)
    return list(map(list, parts))


def paired(
    items: list[Any],
    calls_in: Callable[[Any], Iterable[str]],
    results_in: Callable[[Any], Iterable[str]],
    placeholder: Callable[[Any, str], Any],
) -> list[Any]:
    """The items, with exactly one result for each tool call, as providers demand.

    The first two functions return call ids.

    A call without a result gets `placeholder(item, id)` behind the adjacent calls and results.
    Other results are dropped.
    """
    kept: list[Any] = []
    open_calls: dict[str, int] = {}  # the position of each; some providers use an id again
    answered = set()
    for item in items:
        results = list(results_in(item))
        if results and open_calls.keys().isdisjoint(results):
            continue
        answered.update({(open_calls.pop(each), each) for each in results if each in open_calls})
        open_calls |= dict.fromkeys(calls_in(item), len(kept))
        kept.append(item)
    repaired: list[Any] = []
    missing: list[Any] = []
    follows_result = False
    for position, item in enumerate(kept):
        calls, is_result = list(calls_in(item)), bool(list(results_in(item)))
        if not is_result and (follows_result or not calls):
            repaired += missing
            missing = []
        repaired.append(item)
        missing += [placeholder(item, each) for each in calls if (position, each) not in answered]
        follows_result = is_result
    return repaired + missing

"""The subscription tree gives the same results as a simple oracle, with warm, cold and full caches."""

from collections import Counter
from itertools import product

from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, multiple, rule

from broker_node.pubsub import sublist as module
from broker_node.pubsub.router import INVALID_SUBJECT, CoreRouter
from broker_node.pubsub.sublist import Sublist, Subscription
from mq9.common.config.limits import ROUTE_CACHE_ENTRIES_MAX
from mq9.nats.subjects import is_valid_publication
from tests.fuzz.seeds import machine_test
from tests.nats.matching import matches


class Inbox:
    """A receiver that records its messages."""

    def __init__(self) -> None:
        self.received: list[tuple[bytes, bytes, bytes]] = []  # sid, subject, payload

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        self.received.append((sub.sid, subject, payload))


RECEIVER = Inbox()
# Only a few patterns, so that many share a prefix: there, errors of the caches become visible.
SHORT = [
    b".".join(tokens) for length in (1, 2) for tokens in product((b"a", b"b", b"*"), repeat=length)
]
LONG = [b"a.b.*", b"a.*.b", b"*.b.a", b"a.b.a", b"*.*.*", b">", b"a.>", b"*.>", b"a.b.>"]
PATTERNS = st.sampled_from([*SHORT, *LONG])
SUBJECTS = (
    st.lists(st.sampled_from([b"a", b"b", b"c", b"aa", b"*", b">", b""]), min_size=1, max_size=4)
    .map(b".".join)
    .filter(bool)
)
UNIVERSE = [
    b".".join(tokens)
    for length in (1, 2, 3)
    for tokens in product((b"a", b"b", b"c"), repeat=length)
]
QUEUES = st.sampled_from([b"", b"", b"q", b"r"])


class SublistMachine(RuleBasedStateMachine):
    """Changes subscriptions between lookups, so that a lookup detects any outdated cache entry."""

    subs = Bundle("subs")

    def __init__(self) -> None:
        super().__init__()
        self.sublist = Sublist()
        self.alive: list[Subscription] = []

    @rule(target=subs, pattern=PATTERNS, queue=QUEUES)
    def add(self, pattern: bytes, queue: bytes) -> Subscription:
        sub = Subscription(RECEIVER, pattern, queue, b"1")
        self.sublist.add(sub)
        self.alive.append(sub)
        return sub

    @rule(target=subs, sub=consumes(subs))
    def remove(self, sub: Subscription) -> object:
        assert self.sublist.remove(sub)
        assert not self.sublist.remove(sub)
        self.alive.remove(sub)
        return multiple()

    @rule(subject=SUBJECTS)
    def check_subject(self, subject: bytes) -> None:
        match = self.sublist.match(subject)
        if not is_valid_publication(subject):
            assert match is None
            return
        assert match is not None
        expected = [sub for sub in self.alive if matches(sub.subject, subject)]
        assert Counter(match.plain) == Counter(sub for sub in expected if not sub.queue)
        by_queue = {members[0].queue: Counter(members) for members in match.queues}
        assert len(by_queue) == len(match.queues)
        assert by_queue == {
            queue: Counter(sub for sub in expected if sub.queue == queue)
            for queue in {sub.queue for sub in expected if sub.queue}
        }

    @rule()
    def check_all_subjects(self) -> None:
        """Fills the caches, so that the next change must invalidate the right entries."""
        for subject in UNIVERSE:
            self.check_subject(subject)

    @invariant()
    def counts(self) -> None:
        assert len(self.sublist) == len(self.alive)
        if not self.alive:
            assert self.sublist._root.is_empty


test_sublist_behaves_like_its_model = machine_test(SublistMachine, steps=30)


def _sub(subject: bytes, queue: bytes = b"") -> Subscription:
    return Subscription(RECEIVER, subject, queue, b"1")


def test_new_reply_subject_is_a_cache_hit() -> None:
    sublist = Sublist()
    sub = _sub(b"_INBOX.me.*")
    sublist.add(sub)
    for number in range(1000):
        match = sublist.match(b"_INBOX.me.%d" % number)
        assert match is not None
        assert match.plain == (sub,)
    assert (sublist.misses, sublist.hits, sublist.cached) == (1, 999, 1)


def test_change_of_an_inbox_keeps_other_cache_entries() -> None:
    sublist = Sublist()
    sublist.add(_sub(b"_INBOX.me.*"))
    sublist.add(_sub(b"orders.new"))
    sublist.match(b"_INBOX.me.1")
    sublist.match(b"orders.new")
    for number in range(100):
        other = _sub(b"_INBOX.%d.*" % number)
        sublist.add(other)
        once = _sub(b"_INBOX.once%d" % number)
        sublist.add(once)
        assert sublist.match(b"_INBOX.me.2") is sublist.match(b"_INBOX.me.3")
        sublist.match(b"orders.new")
        sublist.remove(once)
        sublist.remove(other)
    assert sublist.misses == 2
    assert not sublist._under_prefix.get(b"_INBOX.")


def test_invalid_subject_does_not_hit_the_prefix_cache() -> None:
    sublist = Sublist()
    sublist.add(_sub(b"a.*"))
    assert sublist.match(b"a.x") is not None
    for subject in (b"a.", b"a.*", b"a.>"):
        assert sublist.match(subject) is None
    match = sublist.match(b"a.x*")
    assert match is not None
    assert len(match.plain) == 1


def test_cache_size_is_limited() -> None:
    sublist = Sublist()
    sublist.add(_sub(b"a.b.c"))
    for number in range(ROUTE_CACHE_ENTRIES_MAX + 10):
        sublist.match(b"%d.x" % number)
    assert sublist.cached <= ROUTE_CACHE_ENTRIES_MAX
    before = sublist.cached
    sublist.match(b"y" * 200 + b".x")
    assert sublist.cached == before


def test_subscriptions_can_be_removed_in_any_order() -> None:
    sublist = Sublist()
    subs = [_sub(b"a.b") for _ in range(1000)]
    for sub in subs:
        sublist.add(sub)
    for sub in subs[::2] + subs[1::2]:
        assert sublist.remove(sub)
    assert sublist.match(b"a.b") is module.NO_MATCH


# --- The core router --------------------------------------------------------------------------------------------------


def test_message_goes_to_all_and_to_one_of_each_queue() -> None:
    core = CoreRouter()
    inboxes = [Inbox() for _ in range(6)]
    for number, (pattern, queue) in enumerate(
        [(b"a.b", b""), (b"a.*", b""), (b"a.b", b"q"), (b"a.>", b"q"), (b"a.b", b"r"), (b"x", b"")]
    ):
        core.subscribe(Subscription(inboxes[number], pattern, queue, b"%d" % number))
    assert core.publish(b"a.b", b"", b"", b"m", None) == 4
    counts = [len(inbox.received) for inbox in inboxes]
    assert counts[:2] == [1, 1]
    assert sum(counts[2:4]) == 1
    assert counts[4:] == [1, 0]


@given(st.integers(1, 5), st.floats(0, 1, exclude_max=True))
def test_publisher_without_echo_is_skipped_in_its_queue(others: int, random_value: float) -> None:
    core = CoreRouter(random_unit=lambda: random_value)
    me, someone = Inbox(), Inbox()
    core.subscribe(Subscription(me, b"a", b"q", b"1"))
    assert core.publish(b"a", b"", b"", b"m", me) == 0
    for _ in range(others):
        core.subscribe(Subscription(someone, b"a", b"q", b"2"))
    assert core.publish(b"a", b"", b"", b"m", me) == 1
    assert (me.received, len(someone.received)) == ([], 1)


def test_invalid_subject_differs_from_one_without_receivers() -> None:
    core = CoreRouter()
    assert core.publish(b"a", b"", b"", b"", None) == 0
    assert core.publish(b"a..b", b"", b"", b"", None) == INVALID_SUBJECT

"""Chooses the agent for one message that names a capability instead of an address.

1. The registry says which agents fit. If they are gone, succession.py finds their successors.
2. Of these, the permitted and available ones remain. The one with the smallest backlog becomes
   the *proposal*.
3. The pin of the conversation, and then that of the idempotency id, can replace the proposal.

A *pin* is a stored choice. Invariant: the choice is durable before the message is sent, and the
first proposal for a pin wins. So retries and concurrent duplicates all reach one mailbox, which
deduplicates them, even if the registry has changed in between.

A pin lists the requests that use it, its *holders*. A request withdraws only if it has certainly
stored nothing, and another agent can be chosen only when the last holder has withdrawn.
docs/design/routing.md#selection has all rules.
"""

import random
import secrets
import shlex
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from broker_node.base.coroutines import wait
from broker_node.commands.request import Request, id_owner
from broker_node.commands.routing.in_flight import Observation
from broker_node.commands.routing.leaders import ask_pin, read_loads
from broker_node.commands.routing.need import AgentNeed
from broker_node.commands.routing.paused_agents import with_paused_agents
from broker_node.commands.routing.succession import Succession
from broker_node.commands.visibility import only_recipients, visibility_of
from broker_node.mailbox.model import RoutingChoice
from broker_node.mailbox.routing.next_agent import handover_advice
from broker_node.mailbox.routing.pins import PERMANENT, Claim, Stay, Withdraw, pin_name
from broker_node.mailbox.shared.survey import Load
from broker_node.mailbox.tasks.labels import is_chosen
from broker_node.registry.fit.query import FITS, LESS_FIT, Candidate, Fit, FitQuery
from broker_node.registry.visibility import PUBLIC
from mq9.common.config.limits import ALTERNATIVES_MAX, ROUTING_COMPARED_MAX, TASK_DEDUP_WINDOW_S
from mq9.errors import RETRY_AFTER, CapacityError, Forbidden, Mq9Error, error, from_reply
from mq9.protocol.priority import NAMES
from mq9.protocol.routing import Reason, Routing, RoutingCandidate, Verdict

# A decision keeps only this much of the description, because each change of a task writes it again.
_SHOWN_CHARACTERS: Final = 200
# A request can overtake the first FETCH of a worker that its program has just started. If only an
# imported card without a worker fits, the request waits this long before it is refused.
_FIRST_FETCH_S: Final = 0.5
# A pin stays this much longer than an idempotency id, because the mailbox stores the id later.
_DELIVERY_S: Final = 60
_UNKNOWN_LOAD: Final = Load()


class Purpose(Enum):
    """What follows the choice."""

    DRY_RUN = auto()  # Nothing follows, and no pin is stored.
    RESERVATION = auto()  # Later requests with the same mq9-route-id use the choice.
    MESSAGE = auto()  # A message follows, and its mailbox decides whether it takes it.


class AgentChooser:
    """Chooses the agent for one request.

    Call `choose`, and again after each successful `withdraw`. Call `close` when the message is
    stored or rejected.
    """

    def __init__(
        self, request: Request, need: AgentNeed, purpose: Purpose = Purpose.MESSAGE
    ) -> None:
        """Prepare the search for an agent.

        Raises FORBIDDEN if the client may find no agents.
        """
        broker = self._broker = request.broker
        self.access = request.access
        self._need, self._purpose = need, purpose
        options = need.options
        stable_seed = (options.session or options.idempotency_id).hex()
        self._query = replace(
            need.query,
            visibility=visibility_of(self.access),
            recipients=only_recipients(PUBLIC, self.access),
            seed=stable_seed or secrets.token_hex(8),
            user=request.account.name or f"#{request.client.id}",
        )

        # The id that retries of this request share, and the name of its pin. Both can be empty.
        self._id = b""
        self._pin = b""
        given_id = need.route_id or options.idempotency_id
        if given_id and purpose is not Purpose.DRY_RUN:
            self._id = id_owner(request.author) + given_id
            self._pin = pin_name(need.names.tenant, self._id, need.digest)
        # If the caller has chosen a msg_id for its task, the pin lasts as long as the task has it.
        self._identity = b""
        if options.task and is_chosen(options.idempotency_id):
            self._identity = id_owner(request.author) + options.idempotency_id

        self._holder = PERMANENT  # Only a message can withdraw, and gets a number in `_claim`.
        self._conversation = b""  # The name of the conversation's pin, if there is one.
        self._observation = Observation(broker.cluster.routed)
        self._fit: Fit | None = None
        self._loads: dict[str, Load] = {}
        self._refusals: dict[str, Mq9Error] = {}  # The mailboxes that cannot take the message.

    def close(self) -> None:
        """Stop counting the message for the backlog of its agent."""
        self._observation.end()

    async def choose(self) -> RoutingChoice:
        """Return the chosen agent. Raises NO_AGENT, UNAVAILABLE, or the refusal of a mailbox."""
        if self._need.route_id and (reserved := await self._claim(None)):
            return reserved
        try:
            proposal = await self._propose()
        except Mq9Error:
            # A retry keeps its earlier choice, although that agent may have left by now.
            if earlier := await self._claim(None):
                return earlier
            raise
        choice = await self._claim(proposal) or proposal
        self._observation.choose(choice.routing.mail_address)
        return choice

    async def withdraw(self, choice: RoutingChoice, refusal: Mq9Error) -> bool:
        """Give up a choice after its mailbox has certainly stored nothing for this request.

        Returns whether another agent may be chosen: no duplicate can have been stored either.
        """
        self._refusals[choice.routing.mail_address] = refusal
        if not self._pin:
            return True
        return bool(await ask_pin(self._broker, Withdraw(self._pin, self._holder), bool))

    async def _claim(self, proposal: RoutingChoice | None) -> RoutingChoice | None:
        """Return the choice in the request's pin, which becomes `proposal` if there is none yet."""
        if not self._pin:
            return None
        needs_long_window = self._need.options.task or self._need.route_id
        window_s = (
            TASK_DEDUP_WINDOW_S if needs_long_window else self._broker.settings.dedup_window_s
        )
        if self._purpose is Purpose.MESSAGE:
            self._holder = secrets.randbits(63) | 1  # An odd number is never PERMANENT.
        claim = Claim(
            self._pin,
            self._holder,
            proposal,
            keep_ms=(window_s + _DELIVERY_S) * 1000,
            identity=self._identity,
        )
        choice: RoutingChoice | None = await ask_pin(self._broker, claim, RoutingChoice | None)
        return choice

    # --- The proposal -----------------------------------------------------------------------------

    async def _propose(self) -> RoutingChoice:
        """Return the best choice without regard to the request's pin. Raises if there is none."""
        fit = self._fit = self._fit or await self._survey()
        ranked = sorted(
            filter(self._is_usable, fit.fitting), key=lambda each: self._rank(each, fit)
        )
        shown = {each.name: self._shown(each) for each in (*ranked, *fit.candidates)}
        # Count the message before the next wait, so that concurrent requests see it.
        self._observation.choose(ranked[0].mailbox if ranked else "")

        # An agent whose mailbox knows the idempotency id comes first, even for a reworded retry.
        # Then follows the agent of the conversation, and then the best rank.
        repeated = next((each for each in fit.fitting if self._load(each).has_id), None)
        kept = None
        if self._conversation and repeated is None:
            kept = await self._agent_of_conversation(fit, ranked)
        chosen = repeated or kept or next(iter(ranked), None)
        if chosen is None or chosen.mailbox in self._refusals:
            raise self._failure(fit, list(shown.values()))

        # A message gets its refusal from the mailbox. Without one, the reported refusal counts.
        refusal = self._load(chosen).refusal
        if refusal is not None and repeated is None and self._purpose is not Purpose.MESSAGE:
            self._refusals[chosen.mailbox] = from_reply(*refusal)
            raise self._failure(fit, list(shown.values()))

        first = replace(shown.pop(chosen.name), verdict=Verdict.CHOSEN)
        routing = Routing(
            capability=self._query.text[:_SHOWN_CHARACTERS],
            min_confidence=fit.threshold,
            agent=chosen.name,
            mail_address=chosen.mailbox,
            confidence=chosen.confidence,
            reason=Reason.CONVERSATION if kept else self._reason(fit, chosen, ranked),
            candidates=(first, *shown.values())[: ALTERNATIVES_MAX + 1],
            judge=fit.judgement,
        )
        evidence = fit.record_of(chosen.name)
        return RoutingChoice(routing, self._conversation, fit.is_ordered, evidence=evidence)

    def succession(self) -> Succession:
        """Return the searches for this request, with the rights of its client."""
        return Succession(self._search, self._query, waits_for_offline=self._need.waits_for_offline)

    async def _survey(self) -> Fit:
        """Find the agents that fit, read their loads, and check that the conversation exists."""
        fit = await self._find_served()
        permitted = [each for each in fit.fitting if self._may_send(each.mailbox)]
        if len(permitted) > ROUTING_COMPARED_MAX and not fit.is_ordered:
            # Compare a random sample, in which available agents come first, and then recent ones.
            random.shuffle(permitted)
            permitted.sort(key=lambda each: (not each.is_available, -each.left_ms))
        compared = [each.mailbox for each in permitted[:ROUTING_COMPARED_MAX]]
        self._observation.begin(compared)
        if len(compared) == 1 and self._purpose is Purpose.MESSAGE:
            compared = []  # Shortcut: with only one agent, its load cannot change the choice.

        session = self._need.options.session.decode("utf-8", "replace")
        has_session = session and not fit.is_ordered and self._may_send(session)
        mailboxes = [*compared, session] if has_session else compared
        loads = await read_loads(self._broker, mailboxes, self._id)
        self._loads = {each: loads[each] for each in compared}
        if has_session:
            # A session without a mailbox gets no pin, because the SEND will be rejected. In doubt,
            # as for a session in another cluster, it gets one.
            may_exist = loads[session].exists or loads[session].refusal or "@" in session
            if may_exist:
                self._conversation = pin_name(self._need.names.tenant, session)
        return fit

    async def _find_served(self) -> Fit:
        fit = await self.succession().find_fit()
        if fit.fitting or not fit.unserved:
            return fit
        if self._purpose is Purpose.DRY_RUN or self._need.waits_for_offline:
            # Neither a test of the cards nor a caller that waits needs a worker yet.
            self._query = replace(self._query, with_unserved=True)
        else:
            await wait(self._broker.hooks.call_later, _FIRST_FETCH_S)
        return await self.succession().find_fit()

    async def _search(self, query: FitQuery) -> Fit:
        fit: Fit = await wait(self._broker.judge.fit, query, self._need.names)
        return await with_paused_agents(
            self._broker, fit, has_conversation=bool(self._need.options.session)
        )

    async def _agent_of_conversation(self, fit: Fit, ranked: list[Candidate]) -> Candidate | None:
        """Ask the conversation's pin for its agent, which stays while it is usable and fits."""
        usable = [
            each
            for each in fit.candidates
            if each.verdict in (FITS, LESS_FIT) and self._is_usable(each)
        ]
        if ranked and self._can_be_woken(ranked[0]):
            # The conversation must not wait at a gone agent that nothing wakes.
            usable = [each for each in usable if not each.is_gone or self._can_be_woken(each)]
        stay = Stay(
            self._conversation,
            need=self._need.digest,
            best=[each.mailbox for each in ranked if each in usable],
            sufficient=[each.mailbox for each in usable],
            proposal=ranked[0].mailbox if ranked else "",
            is_dry_run=self._purpose is Purpose.DRY_RUN,
        )
        mailbox = await ask_pin(self._broker, stay, str)
        return next((each for each in usable if each.mailbox == mailbox), None)

    def _may_send(self, mailbox: str) -> bool:
        """Return whether the client may send the message there, without using up a rate limit."""
        if self.access is None:
            return True
        decision = self.access.decide("send", mailbox.encode())
        if decision.is_permitted and decision.is_conditional:
            return decision.is_ever_permitted(self._need.size_bytes, NAMES[self._need.options.tier])
        return decision.is_permitted

    def _is_usable(self, candidate: Candidate) -> bool:
        may_wait = self._need.waits_for_offline and not candidate.is_retired
        if not (candidate.is_available or may_wait):
            return False
        return candidate.mailbox not in self._refusals and self._may_send(candidate.mailbox)

    def _load(self, candidate: Candidate) -> Load:
        return self._loads.get(candidate.mailbox, _UNKNOWN_LOAD)

    def _can_be_woken(self, candidate: Candidate) -> bool:
        """Return whether the agent is offline, and a message would call its webhook."""
        return not candidate.is_available and self._load(candidate).awaits_webhook

    def _backlog(self, candidate: Candidate) -> int | None:
        """Return the backlog with this broker's messages in flight; None if it is unknown."""
        load = self._loads.get(candidate.mailbox)
        if load is None or (load.refusal and not load.exists):
            return None
        return load.backlog + self._observation.unreported(candidate.mailbox)

    def _rank(self, candidate: Candidate, fit: Fit) -> tuple[object, ...]:
        """Return the key by which candidates are sorted. The lowest one is the best."""
        load, backlog = self._load(candidate), self._backlog(candidate)
        obstacles = (load.refusal is not None, not candidate.is_available)
        if fit.is_ordered:
            return obstacles  # The sort is stable, so the given order decides otherwise.
        return (
            *obstacles,
            load.is_paused,
            not load.has_workers,  # The agent may have died, and still look online.
            # Of several offline agents, the others may be former names that nobody starts again.
            not self._can_be_woken(candidate),
            -candidate.left_ms,
            backlog is None,
            backlog or 0,
            -candidate.confidence,
            load.newest,  # Idle agents with the same confidence alternate.
        )

    # --- The explanation --------------------------------------------------------------------------

    def _reason(self, fit: Fit, chosen: Candidate, ranked: list[Candidate]) -> Reason:
        """Return why the agent was chosen."""
        if self._query.with_unserved:
            return Reason.NO_WORKER
        if not chosen.is_available:
            return Reason.WAIT_FOR_OFFLINE
        if fit.is_judged:
            return Reason.JUDGE
        rivals = [
            each
            for each in ranked
            if each is not chosen and self._verdict(each) == Verdict.EQUALLY_FIT
        ]
        has_compared_loads = rivals and self._loads and not fit.is_ordered
        return Reason.LEAST_BACKLOG if has_compared_loads else Reason.BEST_FIT

    def _shown(self, candidate: Candidate) -> RoutingCandidate:
        verdict, backlog = self._verdict(candidate), self._backlog(candidate)
        return RoutingCandidate(
            candidate.name,
            candidate.mailbox,
            candidate.confidence,
            verdict=verdict,
            backlog=backlog,
        )

    def _verdict(self, candidate: Candidate) -> Verdict:
        """Return what the decision says about a candidate that is not chosen."""
        if candidate.verdict != FITS:
            return Verdict(candidate.verdict)
        reported = self._load(candidate).refusal
        refusal = self._refusals.get(candidate.mailbox)
        if refusal is None and reported:
            refusal = from_reply(*reported)
        if isinstance(refusal, Forbidden) or not self._may_send(candidate.mailbox):
            return Verdict.FORBIDDEN
        if refusal:
            return Verdict.FULL if isinstance(refusal, CapacityError) else Verdict.UNAVAILABLE
        return Verdict.EQUALLY_FIT if candidate.is_available else Verdict.OFFLINE

    def _failure(self, fit: Fit, candidates: list[RoutingCandidate]) -> Mq9Error:
        """Return the error for a request that no agent gets, with the nearest candidates.

        The refusal of a mailbox keeps its code, which tells the client whether a retry can succeed.
        """
        nearest = candidates[: ALTERNATIVES_MAX + 1]
        if refusal := next(iter(self._refusals.values()), None):
            failure = from_reply(refusal.code, refusal.text)
        else:
            failure = error("NO_AGENT", reason=self._explanation(fit, nearest))
        failure.fields = {"candidates": nearest, "min_confidence": fit.threshold}
        if refusal and RETRY_AFTER in refusal.fields:
            failure.fields[RETRY_AFTER] = refusal.fields[RETRY_AFTER]
        return failure

    def _explanation(self, fit: Fit, nearest: list[RoutingCandidate]) -> str:
        """Return the text of NO_AGENT: the nearest agents, and what the client can do."""
        if fit.unserved and not fit.fitting:
            card = self._need.names.short(fit.unserved)
            return f"the imported card {card!r} fits, but no worker has read its mailbox"
        if not nearest:
            missing = "no agent that this client may find matches the description and the filter"
            return f"{missing}; {fit.why_none_fits}" if fit.is_unreadable else missing
        listed = ", ".join(
            str(replace(each, agent=self._need.names.short(each.agent), backlog=None))
            for each in nearest
        )
        best = fit.candidates[0]
        name = self._need.names.short(best.name)
        forgetting = f"`mq9 agent unregister {shlex.quote(name)}` forgets it for good"
        handover = f"{handover_advice(name)}, and {forgetting}"
        if any(each.verdict == Verdict.OFFLINE for each in nearest):
            advice = "set wait_for_offline to queue the request"
            if best.is_gone:
                advice = f"{advice}; {handover}"
        elif fit.fitting:
            advice = "the client needs a grant to send there"
        elif best.verdict == Verdict.GONE:
            advice = f"the best agent is excluded, unregistered or expired; {handover}"
        else:
            advice = fit.why_none_fits
        return f"the nearest: {listed}; {advice}"

/**
 * The state machine of one run: calls and outcomes in, "execute" and "deliver" out. No IO, and no clock.
 *
 * Each method can throw Mismatch, which pauses the task. docs/design/replay.md has the rules, and
 * sdk/conformance/vectors/replay.json the scenarios of all clients.
 */

import type { Fields } from "../wire.js";
import { type Call, differingArguments, hasArguments, keyOf, Mismatch, recordOf } from "./calls.js";
import { entryOf, firstOf, RecordQueue } from "./collections.js";
import {
  type Dropped,
  Journal,
  type JournalEvent,
  Recorded,
  type Row,
  withoutDefaults,
} from "./journal.js";
import { Matcher, type Pair } from "./matching.js";
import {
  isLongIdle,
  keptAgentNotice,
  keptErrorNotice,
  type Notice,
  reactionNotice,
} from "./notices.js";
import { Decisions, tokenFor } from "./repairs.js";
import {
  canceledSiblings,
  deferredFailures,
  hasError,
  type Outcomes,
  unhandledFailures,
} from "./retries.js";

const FIRST_STALL_MS = 1000; // for code outside steps that was quick in the first run
const NEXT_STALL_MS = 20; // the order is lost already

export interface ReplayOptions {
  /** The version of the code: MQ9_WORKER_VERSION by default. A task that it has paused goes to the next other version. */
  version?: string;
  /** Pause a task at each difference from its journal, also where a replay could continue with a warning: false. */
  strict?: boolean;
}

/**
 * One run against one journal.
 *
 * A call is *held* until it has a record. It takes an equal one at once, one at its position when
 * the function has settled, and any other only at a stall. Or it passes the gate, and gets a new
 * one. It is *open* until the function has received its outcome, or has canceled it.
 */
export class Replay {
  matcher: Matcher;
  /** The client takes them. */
  readonly warnings: Mismatch[] = [];
  /** The highest one that the function has received. */
  position = 0;
  /** Neither delivered nor dropped. */
  readonly open = new Set<Call>();
  /** The held calls whose position is not tried yet. */
  readonly unplaced = new Set<Call>();
  readonly version: string;
  readonly #decisions: Decisions;
  #firstReplacedId: number; // of the records in whose place an operator has let a call run
  readonly #isStrict: boolean;
  readonly #events: JournalEvent[];
  #last: number;
  readonly #lastAfter: number;
  readonly #held = new Set<Call>(); // without a record
  #callCount = 0;
  readonly #canceled = new Map<string, Call[]>(); // while they were held: by topic, in their order
  readonly #unstarted = new Set<Call>(); // with a record, but without an outcome
  readonly #outcomes: { at: number; call: Call }[] = []; // by position
  readonly #unstored = new Set<Call>();
  #hasStalled = false;
  readonly #patches = new Map<string, boolean>();
  #received: Outcomes = { calls: [], delivered: new Set(), failures: new Map() };
  #expected: RecordQueue;
  /** The finished records whose equal calls were canceled while they were held. */
  readonly #withheld: Recorded[] = [];
  readonly #undropped = new Map<Call, Dropped>(); // the first run has canceled them

  constructor(
    public journal: Journal,
    { strict = false, version = "" }: ReplayOptions = {},
  ) {
    this.matcher = new Matcher(journal);
    this.version = version;
    this.#isStrict = strict;
    this.#events = [...journal.unwritten];
    if (version !== journal.version) this.#events.push({ is: "mark", last: journal.last, version });
    this.#last = journal.last;
    const records = journal.records.toSorted((one, other) => one.began.after - other.began.after);
    this.#expected = new RecordQueue(records, (each) => each.isRequired && !each.isClaimed);
    this.#lastAfter = records.at(-1)?.began.after ?? 0;
    this.#decisions = new Decisions(journal.repairs);
    this.#firstReplacedId = records.reduce(
      (id, { began }) => Math.min(id, began.replaces || id),
      journal.last + 1,
    );
  }

  // --- From the function ----------------------------------------------------------------------------------------

  /** The function makes a call. With `mayJoinSequence`, `onOrderKnown` must follow. */
  call(call: Call, { mayJoinSequence = false } = {}): void {
    const { matcher } = this;
    call.number = ++this.#callCount;
    matcher.onCall(call);
    this.open.add(call);
    this.#held.add(call);
    this.#received.calls.push(call);
    if (this.#takeEqual(call)) return;

    this.#checkNotTaken(matcher.usurper(call));
    if (!mayJoinSequence) this.onOrderKnown(call);
    if (call.record) return;
    if (matcher.index.unclaimedCount) this.unplaced.add(call);
    const wouldPauseReplay = call.twin && call.timed && !hasArguments(call);
    if (wouldPauseReplay && !this.journal.records.length)
      this.#warn(new Mismatch("ambiguous", undefined, call));
  }

  /**
   * The function has settled, and nothing else in the scope of this new call is open or busy. So
   * the call joins the sequence of its scope, unless the journal has a call of a branch here: with
   * other timing, the last branch of a fan-out can be alone in only one of two runs.
   */
  onAlone(call: Call, { raced }: { raced: boolean }): void {
    const { index } = this.matcher;
    const recorded =
      call.record ??
      (index.unclaimedCount
        ? (firstOf(index.nextInOrder(call)) ?? index.missingInScope(call))
        : undefined);
    if (recorded && !recorded.inSequence && !recorded.isByName) return;
    Object.assign(call, { main: !call.scope, ordered: Boolean(call.scope), raced });
    this.matcher.onSequence(call);
    if (!call.record) this.#takeEqual(call);
  }

  /**
   * The call has joined its sequence, or will not. Only this shows whether it has a record of its
   * own, so no earlier event compares it with the displaced records.
   */
  onOrderKnown(call: Call): void {
    if (this.#held.has(call)) this.#takeDisplaced(call);
  }

  /** Whether a later pause can name this call, which the function has just made. */
  mayPauseFor(call: Call): boolean {
    const hasRetiredRecords = this.#firstReplacedId <= this.journal.last;
    return this.unplaced.has(call) || (hasRetiredRecords && this.#held.has(call));
  }

  /** I/O or a timer has woken a branch while others exist: lockstep ends. */
  onTiming(): void {
    this.matcher.lockstep.leave();
  }

  /** The function cancels an open call. `lateMs` is not 0 if no outcome has caused this: the age of the run. */
  drop(call: Call, lateMs = 0): void {
    for (const calls of [this.open, this.#held, this.unplaced, this.#unstarted, this.#undropped])
      calls.delete(call);
    const { record } = call;
    if (!record) {
      const equal = this.matcher.index.identical(call);
      if (equal?.ended && !equal.dropped) this.#withheld.push(equal);
      if (!call.keyed) this.#rememberCanceled(call);
      return;
    }
    this.#onFailure(call);
    if (record.dropped) return;
    const recurs = this.journal.repeatsVoidDrop(record, this.position);
    if (record.isRequired && record.ended && record.ended.at <= this.#lastAfter && !recurs)
      throw new Mismatch("canceled", record, call);
    record.dropped = { is: "drop", id: record.began.id, after: this.position, late_ms: lateMs };
    this.#events.push(record.dropped);
  }

  /**
   * Pauses if the function goes on without an outcome that this replay has withheld.
   *
   * The wait for a twin has let a timeout win, whose fallback would follow a finished step.
   * The cancellation alone is no reason to pause: an error of a sibling causes one too.
   */
  #checkWithheld(): void {
    const record = this.#withheld.find((each) => each.isRequired && !each.isClaimed);
    if (record) throw new Mismatch("canceled", record);
  }

  #rememberCanceled(call: Call): void {
    const canceled = entryOf(this.#canceled, topicOf(call), () => []);
    canceled.splice(canceled.findLastIndex((each) => each.number < call.number) + 1, 0, call);
  }

  /**
   * Whether the task takes the patched code. It does not if it has passed this point without the
   * marker.
   */
  patched(name: string): boolean {
    let isNew = this.#patches.get(name);
    if (isNew !== undefined) return isNew;
    const isRecorded = this.journal.patches.has(name);
    isNew = isRecorded || !this.isBehind();
    this.#patches.set(name, isNew);
    if (isNew && !isRecorded) this.#events.push({ is: "patch", name, after: this.position });
    return isNew;
  }

  /** Whether an earlier run has come further. */
  isBehind(): boolean {
    if (this.position > this.journal.last) return false;
    const isToCome = (each: Recorded) =>
      !each.isClaimed && !(each.isSaved && this.matcher.index.hasReadSnapshot);
    return Boolean(
      this.journal.records.findLast((each) => each.began.after >= this.position && isToCome(each)),
    );
  }

  /** A framework continues from its own checkpoint, and skips calls. */
  ignoreOrder(): void {
    this.matcher.index.ignoreOrder();
  }

  // --- From the work of a call ----------------------------------------------------------------------------------

  /** The next row belongs to this call. */
  wrote(call: Call): void {
    this.#events.push({ is: "row", id: recordOf(call).began.id });
  }

  /** A call has its outcome. This one and all later ones wait for `stored`. */
  end(call: Call, { error = false, final = false } = {}): void {
    const record = recordOf(call);
    record.ended = { is: "end", id: record.began.id, at: ++this.#last, error, final };
    this.#events.push(record.ended);
    this.#unstored.add(call);
    this.#addOutcome(this.#last, call);
    if (!error) this.matcher.onSucceeded(record);
  }

  stored(call: Call): void {
    this.#unstored.delete(call);
  }

  get hasEvents(): boolean {
    return this.#events.length > 0;
  }

  /** The field `order` of the next row. The client stores rows in the order of these calls. */
  takeEvents(): Fields[] {
    return this.#events.splice(0).map(withoutDefaults);
  }

  // --- Decisions ------------------------------------------------------------------------------------------------

  /** The calls whose work begins now. Nothing begins before the journal is used up. */
  toExecute(): Call[] {
    const next = this.#nextOutcome();
    const isReplaying = next && next.at <= this.journal.last;
    if (isReplaying || this.missing() || this.#undropped.size) return [];
    for (const call of this.#held) {
      const awaitsPosition = this.unplaced.has(call) && this.matcher.index.hasName(call);
      if (!awaitsPosition && this.matcher.isNew(call)) this.#begin(call);
    }
    const calls = [...this.#unstarted];
    this.#unstarted.clear();
    return calls;
  }

  /** The call that gets its outcome now. The function must have reacted to the previous one. */
  toDeliver(): Call | undefined {
    this.takePositions();
    const next = this.#nextOutcome();
    if (!next || this.#isBlocked(next.at) || this.#unstored.has(next.call)) return undefined;
    const { at, call } = next;
    this.position = Math.max(this.position, at);
    this.open.delete(call);
    this.#received.delivered.add(call);
    this.matcher.onDelivered(call, at);
    if (hasError(call)) this.#onFailure(call);
    return call;
  }

  #onFailure(call: Call): void {
    this.#received.failures.set(call, this.#received.calls.length);
  }

  /** If there is nothing to execute or deliver: the silence after which the client calls `stall`. Undefined: never. */
  patienceMs(): number | undefined {
    const isStuck =
      this.#held.size ||
      this.#unstarted.size ||
      this.#undropped.size ||
      (this.#nextOutcome() && this.missing());
    return isStuck
      ? (this.#hasStalled ? NEXT_STALL_MS : FIRST_STALL_MS) + 2 * this.lateMs()
      : undefined;
  }

  /** How long the first run has needed for the calls and cancellations that are due. */
  lateMs(): number {
    let lateMs = 0;
    for (const each of this.#undropped.values())
      if (each.after <= this.position) lateMs = Math.max(lateMs, each.late_ms);
    for (const { began } of this.#expected) {
      if (began.after > this.position) break;
      lateMs = Math.max(lateMs, began.late_ms);
    }
    return lateMs;
  }

  /**
   * The expected call does not come. Take the least doubtful way forward, or pause.
   *
   * `queued`: a branch waits for a limiter, or the client cannot tell.
   */
  stall(queued = false): void {
    this.#hasStalled = true;
    this.matcher.lockstep.hasLimiter ||= queued;
    this.unplaced.clear();
    for (const { name, after } of this.journal.patches.values()) {
      if (!this.#patches.has(name) && after === this.position)
        throw new Mismatch("patch", this.missing(), firstOf(this.#held), name);
    }
    const position = this.#nextOutcome()?.at;
    if (this.#takeAtStall(position, queued)) return;
    const hasSkipped = this.#skipExpected(position ?? this.#last + 1, queued);
    // The skip can have made a record a blocker, about which an operator has decided.
    if (position === undefined && !this.#obeyDecisions(queued)) this.#passGate(queued);
    if (this.#undropped.size && !hasSkipped)
      throw new Mismatch("canceled", firstOf(this.#undropped.keys())?.record);
  }

  /** The first call that the function must still make. */
  missing(): Recorded | undefined {
    return this.#expected.first();
  }

  #addOutcome(at: number, call: Call): void {
    this.#outcomes.splice(this.#outcomes.findLastIndex((each) => each.at < at) + 1, 0, {
      at,
      call,
    });
  }

  #nextOutcome(): { at: number; call: Call } | undefined {
    while (this.#outcomes[0] && !this.open.has(this.#outcomes[0].call)) this.#outcomes.shift();
    return this.#outcomes[0];
  }

  /** Whether a call or a cancellation that has preceded this outcome is missing. */
  #isBlocked(position: number): boolean {
    if (position <= this.journal.lastSaved) return false;
    return [this.missing()?.began, ...this.#undropped.values()].some(
      (each) => each && each.after < position,
    );
  }

  // --- Matching ----------------------------------------------------------------------------------

  #takeEqual(call: Call): boolean {
    const record = this.matcher.equal(call);
    if (!record) return false;
    const isTwinToRun = call.unseen && !call.keyed && this.#decisions.find(call, record) === "run";
    if (isTwinToRun) this.#runInstead(call, record);
    else this.#claim(call, record);
    return true;
  }

  /** The function has settled: give its new calls the records at their positions. */
  takePositions(): void {
    if (!this.unplaced.size) return;
    const calls = [...this.unplaced];
    this.unplaced.clear();
    for (const call of calls) {
      const record = call.main && this.matcher.index.atPlace(call);
      if (record) this.#take(call, record);
    }
    const held = calls.filter((call) => this.#held.has(call));
    this.#takePairs(this.matcher.byPosition(held, this.position));
  }

  /** The first part of a stall. It does not depend on the steps that still run. */
  takeEqualWithCause(): boolean {
    return this.#takeEach((call) => this.matcher.equalWithCause(call));
  }

  /** Give records to held calls, by the first rule that finds any. Returns whether one has. */
  #takeAtStall(position: number | undefined, queued: boolean): boolean {
    const { matcher } = this;
    const hasTaken =
      this.takeEqualWithCause() ||
      this.#takeEach((call) => matcher.index.atPlace(call)) ||
      this.#takePairs(matcher.byPosition(this.#held, this.position, queued ? "queued" : "free")) ||
      this.#obeyDecisions(queued);
    if (hasTaken) return true;

    // Out of lockstep, the other branches first get their outcomes, and claim their own records.
    if (position !== undefined && this.#isBlocked(position) && matcher.lockstep.isTimed)
      return false;
    const contested = matcher.contested(this.#held);
    const inOrder = matcher.claimedInOrder(this.#held);
    const waits = matcher.newestWaits(this.open);
    return this.#takeEach((call) =>
      matcher.equalElsewhere(call, inOrder, waits, queued, contested.has(call)),
    );
  }

  #takeEach(find: (call: Call) => Recorded | undefined): boolean {
    const count = this.#held.size;
    for (const call of this.#held) {
      const record = find(call);
      if (record) this.#take(call, record);
    }
    return this.#held.size < count;
  }

  #takePairs(pairs: Pair[]): boolean {
    const count = this.#held.size;
    for (const [call, record] of pairs) if (!record.isClaimed) this.#take(call, record);
    return this.#held.size < count;
  }

  /** A rule has paired a call with a record that is not equal in everything. */
  #take(call: Call, record: Recorded): void {
    const decision = this.#decisions.find(call, record);
    if (decision === "run") {
      this.#runInstead(call, record);
      return;
    }
    const hasOtherInput = record.input !== call.input && !(call.keyed && record.isKeyed);
    if (hasOtherInput && !decision && differingArguments(call, record).length)
      this.#warn(new Mismatch("changed", record, call, "", tokenFor(call, record)));
    this.#claim(call, record);
  }

  /**
   * Pause for a call that can own a displaced record. Returns whether it has got that record.
   *
   * `run` has said that another call does not own the record, and not that nobody does. A call is
   * checked again before it begins, because a sibling can displace its record meanwhile.
   */
  #takeDisplaced(call: Call): boolean {
    this.#checkNotTaken(this.matcher.worseBorrower(call));
    const record = this.matcher.retiredForAnother(call);
    if (!record) return false;
    const decision = this.#decisions.find(call, record);
    if (!decision) throw this.matcher.mismatch(call, record);
    if (decision === "accept") this.#claim(call, record);
    return decision === "accept";
  }

  /** Pause for a call that has a foreign record, unless an operator has accepted that. */
  #checkNotTaken(usurper?: Call): void {
    if (!usurper) return;
    const record = recordOf(usurper);
    if (this.#decisions.find(usurper, record) !== "accept")
      throw new Mismatch("taken", record, usurper, "", tokenFor(usurper, record));
  }

  /** Apply what an operator has decided about the calls that would pause the task. */
  #obeyDecisions(queued: boolean): boolean {
    const count = this.#held.size;
    for (const call of this.#decisions.isEmpty ? [] : this.#held) {
      const record = this.matcher.blocker(call);
      if (!record) continue;
      const isCertain = this.#isOnlyClaimant(call, record, queued);
      const decision = this.#decisions.find(call, record, isCertain);
      if (decision === "accept") this.#claim(call, record);
      if (decision === "run") this.#runInstead(call, record);
    }
    return this.#held.size < count;
  }

  /** Whether nothing suggests that the blocker of a call belongs to a queued branch. */
  #isOnlyClaimant(call: Call, record: Recorded, queued: boolean): boolean {
    const isSingledOut = this.matcher.index.peers(call).singledOut(call).includes(record);
    return call.inSequence || isSingledOut || !queued;
  }

  /**
   * Whether a skip would pass over the outcome of this call, which a release has changed.
   *
   * Later outcomes would then win the races that this call has won in the first run. The record of
   * a renamed step could also go to a later call that still has the old name.
   */
  #wouldOvertake([call, record]: Pair, position: number, queued: boolean): boolean {
    if (!record.ended || record.isAfterVoid || record.began.after >= position) return false;
    const isOnlyClaimant = this.#isOnlyClaimant(call, record, queued);
    if (record.began.name !== call.name) {
      // Out of lockstep, a semaphore can have admitted another item with a name of its own.
      return isOnlyClaimant || this.matcher.lockstep.holdsFor(call, record);
    }
    return isOnlyClaimant && differingArguments(call, record).length > 0;
  }

  /** Stop waiting for the calls before this position. Their records stay available. */
  #skipExpected(position: number, queued: boolean): boolean {
    const first = this.missing();
    if (!first || first.began.after >= position) return false;
    this.#checkWithheld();
    const blocked = this.#blocked();
    const overtakes = blocked.some((each) => this.#wouldOvertake(each, position, queued));
    // An operator can decide this mismatch.
    if (blocked[0] && (this.#isStrict || overtakes)) throw this.matcher.mismatch(...blocked[0]);
    // A call that has run in place of a record cannot give its outcome in the recorded order.
    if (first.began.after < this.#firstReplacedId) {
      const actual = firstOf(this.#held) ?? firstOf(this.open);
      this.#warn(new Mismatch(this.#held.size ? "added" : "missing", first, actual));
    }
    this.matcher.lockstep.onDiverged();
    this.matcher.hasAbandonedRecords ||= !queued;
    if (queued && !first.began.main) this.matcher.lockstep.leave();
    for (const record of this.#expected) {
      if (record.began.after >= position) break;
      this.#checkNotTaken(this.matcher.misplacedTwin(record));
      record.isRequired = false;
      record.isSkipped = true;
    }
    return true;
  }

  /** The held calls that an unclaimed record blocks, each with that record. */
  #blocked(): Pair[] {
    return [...this.#held].flatMap((call): Pair[] => {
      const record = this.matcher.blocker(call);
      return record ? [[call, record]] : [];
    });
  }

  /**
   * No outcome is left to deliver. Begin the new calls, or pause.
   *
   * The owner of a blocking record may wait for a step that holds a limiter, or runs again. Then
   * the other calls go first, and the task pauses only if that does not help.
   */
  #passGate(queued: boolean): void {
    const [blocked] = this.#blocked();
    if (blocked && !(queued || blocked[1].isAfterVoid)) throw this.matcher.mismatch(...blocked);
    for (const call of this.#held) if (!this.matcher.blocker(call)) this.#begin(call);
    const canProceed = this.#unstarted.size > 0 || [...this.open].some(isRunningStep);
    if (blocked && !canProceed) throw this.matcher.mismatch(...blocked);
  }

  #claim(call: Call, record: Recorded): void {
    this.matcher.onClaimed(call, record);
    this.#release(call, record);
    if (record.dropped && !(record.isByName || record.began.optional))
      this.#undropped.set(call, record.dropped);
    else if (record.ended) this.#addOutcome(record.ended.at, call);
    else this.#unstarted.add(call);
  }

  #runInstead(call: Call, record: Recorded): void {
    if (this.#takeDisplaced(call)) return;
    this.matcher.onReplaced(call, record);
    this.#firstReplacedId = Math.min(this.#firstReplacedId, record.began.id);
    this.#begin(call, record);
  }

  /** The call is new, and gets a record. */
  #begin(call: Call, replaced?: Recorded): void {
    if (!replaced && this.#takeDisplaced(call)) return;
    this.#recordCanceledBefore(call);
    const record = this.#announce(call, replaced);
    record.isClaimed = true;
    this.#release(call, record);
    this.#unstarted.add(call);
  }

  /**
   * Give records to the earlier calls with this name that were canceled without one.
   *
   * A replay makes them again, and they would take the record of this call. Their own records are
   * optional, because no stored outcome has depended on them.
   */
  #recordCanceledBefore(call: Call): void {
    if (!this.#canceled.size) return;
    const canceled = this.#canceled.get(topicOf(call)) ?? [];
    while (canceled[0] && canceled[0].number < call.number) {
      const earlier = canceled.shift() as Call;
      if (this.matcher.isNew(earlier)) this.#announce(earlier).began.optional = true;
    }
  }

  /** Add the event of a new call to the next row. */
  #announce(call: Call, replaced?: Recorded): Recorded {
    this.matcher.keys.makeUnique(call);
    const { kind, name, key, place, cause, shape, main, optional } = call;
    const { work, args, captured, scope, ordered, twin, child } = call;
    const record = new Recorded({
      is: "call",
      id: ++this.#last,
      ...{ kind, name, key, place, cause, shape, main, optional },
      ...{ work, args, scope, ordered, twin, child },
      after: this.position,
      late_ms: call.lateMs,
      hint: scope ? "" : captured,
      captured: scope ? captured : "",
      timed: call.timed || (this.matcher.lockstep.isTimed && !main),
      handles: call.handles?.record?.began.id ?? 0,
      replaces: replaced?.began.id ?? 0,
      repair: replaced ? tokenFor(call, replaced) : "",
    });
    this.#events.push(record.began);
    return record;
  }

  #release(call: Call, record: Recorded): void {
    call.record = record;
    this.#held.delete(call);
    this.unplaced.delete(call);
  }

  #warn(mismatch: Mismatch): void {
    if (this.#isStrict) throw mismatch;
    this.warnings.push(mismatch);
  }

  // --- Snapshots, and the end of the function -------------------------------------------------------------------

  /** Adds the events that must outlast the earlier rows to the next row, before a snapshot. */
  mark(): void {
    this.#events.push({ is: "mark", last: this.#last, version: this.version });
    this.repeatPatches();
  }

  /** Adds the patch markers of this run to the next row. */
  repeatPatches(): void {
    for (const [name, isNew] of this.#patches)
      if (isNew) this.#events.push({ is: "patch", name, after: 0 });
  }

  /** Directly after that row is made: continue like a run that starts from the snapshot. */
  saved(): void {
    // After an added step, a function that ignores its snapshot has not passed all recorded calls yet.
    const ahead = this.matcher.index.hasReadSnapshot
      ? []
      : this.journal.records.filter((each) => !each.isClaimed);
    this.journal = new Journal([]);
    for (const record of ahead)
      this.journal.records.push(
        Object.assign(record, { isSaved: true, isRequired: false, cause: 0 }),
      );
    this.journal.lastSaved = this.#last;
    this.matcher = new Matcher(this.journal);
    for (const [name, isNew] of this.#patches) if (!isNew) this.#patches.delete(name);
    this.#expected = new RecordQueue([], () => false);
    this.#canceled.clear();
    this.#received = { calls: [...this.open], delivered: new Set(), failures: new Map() };
    for (const { record } of this.open) {
      if (!record) continue;
      this.matcher.keys.reserve(record.began);
      this.#events.push({ ...record.began, after: 0, cause: 0, optional: true });
    }
  }

  /** The function has returned. */
  complete(): void {
    this.#checkWithheld();
    const missing = this.missing() ?? this.#lostReaction();
    if (missing) this.#warn(new Mismatch("missing", missing));
  }

  /** A step that only an error has caused, such as a refund, although the failed call has run again. */
  #lostReaction(): Recorded | undefined {
    const lost = this.journal.records.filter(
      (each) => each.isAfterVoid && !each.isClaimed && !each.isSaved,
    );
    return lost.find(({ began, ended }) => began.kind === "step" && ended && !began.optional);
  }

  /**
   * Void the errors that have ended this attempt, and return the calls that run again.
   *
   * `causes` are the calls whose errors are in the chain of the error. `defers`: the function
   * itself has thrown RetryLater. retries.ts has the rules.
   */
  fail(causes: Call[], { defers = false, agents = [] as Call[] } = {}): Call[] {
    if (this.missing()) return []; // it has failed before it had replayed the whole journal
    const received = this.#received;
    const voided = [
      ...agents, // see failed-agents.ts
      ...unhandledFailures(received, new Set(causes), defers),
      ...(defers ? deferredFailures(received, new Set(causes)) : []),
    ];
    const unreceived = [...this.open].filter(hasError);
    const again = [...new Set([...voided, ...canceledSiblings(received, voided), ...unreceived])];
    for (const { began, dropped, ended } of again.map(recordOf)) {
      this.#events.push({ is: "void", id: began.id, final: Boolean(!dropped && ended?.final) });
    }
    return again;
  }

  /**
   * The notice about the result of `fail`. There is at most one, because its row carries the voids,
   * and an operator's retry finds the final ones only in the last row.
   */
  retryNotice(
    again: Call[],
    { defers, attempt, agent }: { defers: boolean; attempt: number; agent: Call | undefined },
  ): Notice | undefined {
    const { calls } = this.#received;
    const notice = reactionNotice(calls, again);
    if (notice || this.missing()) return notice;
    const isIdle = isLongIdle(calls, this.journal.last, attempt);
    if (isIdle && agent && !again.length) return keptAgentNotice(agent);
    return defers ? keptErrorNotice(calls, new Set(again), this.journal.last, isIdle) : undefined;
  }
}

/** The row that describes the outcome of a call. */
export function lastRowOf(call: Call): Row {
  return recordOf(call).rows.at(-1) as Row;
}

function isRunningStep({ kind, record, isDecision }: Call): boolean {
  return kind === "step" && !isDecision && Boolean(record && !(record.ended || record.dropped));
}

/** What the calls have in common that can take each other's records. */
function topicOf({ kind, name, scope }: Call): string {
  return keyOf(kind, name, scope);
}

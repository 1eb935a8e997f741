/**
 * The four rules that decide which record belongs to a call. No IO.
 *
 *     1. equal        a call takes the record with its key, or with its name, arguments and cause
 *     2. byPosition   a call with other arguments takes the record at its position, if it is sure
 *     3. blocker      no call runs as a new one while an unclaimed record could be its own
 *     4. mismatch     otherwise the task pauses
 *
 * Together they keep one invariant: a record goes only to the call that has made it, and that call
 * never runs again. docs/design/replay.md#matching has the reasons, and the limits.
 */

import {
  type Call,
  CallKeys,
  differingArguments,
  hasArguments,
  keyOf,
  Mismatch,
  type MismatchCode,
} from "./calls.js";
import { Counter, entryOf, firstOf, itemAt } from "./collections.js";
import { DisplacedRecords } from "./displaced.js";
import type { CallKind, Journal, Recorded } from "./journal.js";
import { Lockstep } from "./lockstep.js";
import type { Peers } from "./peers.js";
import { identityOf, RecordIndex, recordedIdentity } from "./record-index.js";
import { tokenFor } from "./repairs.js";
import { SuccessfulRetries } from "./successful-retries.js";

/**
 * The function has made all calls that it can make without a further outcome. `queued`: a branch
 * may wait for a limiter.
 */
export type Stall = "free" | "queued";
export type Pair = [call: Call, record: Recorded];

const WAITS: CallKind[] = ["sleep", "signal", "answer", "result"];

/** Answers the questions of one run. Only the methods that begin with `on` change its state. */
export class Matcher {
  readonly index: RecordIndex;
  readonly lockstep: Lockstep;
  readonly keys = new CallKeys();
  /** The replay has skipped records although no branch was queued, so the code has changed. */
  hasAbandonedRecords = false;
  readonly #highestClaimed = new Map<string, number>(); // by kind, name and scope
  readonly #stableNames = new Set<string>(); // a call has had the recorded arguments
  /** The arguments in which a call has differed from its record, with its kind and name. */
  readonly #varyingArguments = new Set<string>();
  readonly #firstEqual = new Map<string, Call>(); // by identity and cause
  readonly #twins = new Set<string>(); // by identity and cause
  readonly #timedEquals = new Set<string>(); // the same: one of them was made out of lockstep
  readonly #scopeTwins = new Map<number, Call>(); // by scope: its latest twin
  readonly #scopePositions = new Map<number, number>(); // by scope: the highest one received
  readonly #borrowers = new Map<string, Call>(); // by the identity of the record that each has
  readonly #displaced = new DisplacedRecords();
  readonly #retries: SuccessfulRetries;
  readonly #settledForks = new Set<number>(); // causes whose branches have matched by position
  /** How many results each kind, name and scope has from before a corrected input. */
  readonly #oldInputCounts = new Counter<string>();
  readonly #lastPhase: number;

  constructor(private readonly journal: Journal) {
    this.index = new RecordIndex(journal);
    this.lockstep = new Lockstep(journal);
    this.#retries = new SuccessfulRetries(journal);
    this.#lastPhase = journal.records.at(-1)?.phase ?? 0;
    for (const record of journal.records) {
      if (!record.isSaved) this.keys.reserve(record.began);
      if (record.began.twin) this.#twins.add(recordedTwinKey(record));
      if (record.began.timed) this.#timedEquals.add(recordedTwinKey(record));
      if (record.hasSucceeded) this.onSucceeded(record);
      if (journal.hasResultForOldInput(record))
        this.#oldInputCounts.add(keyOf(record.began.kind, record.began.name, record.scope));
    }
  }

  // --- Rule 1: equal -----------------------------------------------------------------------------

  /** The record with the key of a call, or with its name, arguments and cause. */
  equal(call: Call): Recorded | undefined {
    const { index } = this;
    if (!index.unclaimedCount) return undefined;
    // The last key is that of a question of release 0.6.
    const byKey =
      index.saved(call) ?? index.withKey(call, call.key) ?? index.withKey(call, `${call.input}.0`);
    if (byKey) return byKey;
    const record = index.identical(call) ?? (call.inSequence && index.identicalInSequence(call));
    if (!record || index.hasOlderForm(call, record)) return undefined;
    if (call.inSequence) return this.#mayBeOfBranch(call) ? undefined : record;
    const mustWait = this.#isAmbiguous(call, record) || this.#mayGetTwin(call, record);
    return mustWait ? undefined : record;
  }

  /**
   * Whether a call of the function, without arguments, also fits an older record of a branch.
   *
   * In some clients, a branch that is alone counts as the function itself. So if a release has
   * changed the cause of the call, the record of the branch and a later one fit equally well.
   */
  #mayBeOfBranch(call: Call): boolean {
    if (hasArguments(call) || !call.main || this.index.identical(call)) return false;
    const own = this.index.identicalInSequence(call);
    if (!own) return false;
    const oldest = firstOf(this.index.withArguments(call)) ?? own;
    return oldest.began.id < own.began.id && !(oldest.inSequence || oldest.scope);
  }

  /**
   * *Twins* are equal calls that do different work. Only lockstep tells them apart.
   *
   * It is enough that both runs have made all of them before lockstep ended, because later I/O
   * cannot change their order. If a further twin comes, `usurper` finds it.
   */
  #isAmbiguous(call: Call, record: Recorded): boolean {
    const key = this.#twinKey(call);
    if (!this.#twins.has(key) || this.lockstep.holdsFor(call, record)) return false;
    const hasTimedTwin = [key, recordedTwinKey(record)].some((each) => this.#timedEquals.has(each));
    return hasTimedTwin || record.cause !== this.index.causeOf(call);
  }

  /**
   * Whether a twin in a scope comes behind a call that a release has added to that scope.
   *
   * All calls in a scope have the scope as their cause, so its twins have only their order. If each
   * of them waits for its own added call, the ends of those calls decide that order.
   */
  #isDelayedTwin(call: Call): boolean {
    const position = this.#scopePositions.get(call.scope);
    if (!position || !this.#twins.size || !this.#twins.has(this.#twinKey(call))) return false;
    const record = this.index.identical(call);
    return record?.isSkipped === true && record.began.after < position;
  }

  /**
   * Whether the first run can have ended before a twin of this record was stored.
   *
   * The call then waits for the stall. By that time, each branch has made its call.
   */
  #mayGetTwin(call: Call, record: Recorded): boolean {
    const isBare = Boolean(call.unseen) && !hasArguments(call);
    const isAtEnd = Boolean(record.ended) && record.phase === this.#lastPhase;
    return isBare && call.forked && isAtEnd && !this.lockstep.holdsFor(call, record);
  }

  /**
   * At a stall: the equal record that a call has not taken at once.
   *
   * It has waited for a twin, or a release has changed its function. A sleep is also equal with
   * another duration.
   */
  equalWithCause(call: Call): Recorded | undefined {
    const [record, second] = this.index.withInputAndCause(call);
    if (!record || this.#isAmbiguous(call, record)) return undefined;
    if (!this.index.hasFunctionOf(call, record) || this.index.hasOlderForm(call, record))
      return undefined;
    if (record.captured === call.captured) return record;
    const canBeEqual =
      call.kind === "sleep" || (!record.began.args && !(call.captured && record.captured));
    const isCertain = !second || this.lockstep.holdsFor(call, record);
    return canBeEqual && isCertain && !call.shuffled ? record : undefined;
  }

  /**
   * The records that the order of the held calls can assign, whatever their cause.
   *
   * Equal calls start in their recorded order only if one outcome has caused all of them, and none
   * is missing. If each branch waits for its own added step, those steps decide the order.
   */
  claimedInOrder(held: Iterable<Call>): Set<Recorded> {
    const inOrder = new Set<Recorded>();
    for (const [first, calls] of this.#claimants(held)) {
      const records = () => this.index.withArguments(calls[0] as Call);
      const causes = new Set(calls.filter((each) => !each.scope).map((each) => each.cause));
      const lacksCall = itemAt(records(), calls.length)?.began.after === first.began.after;
      if (causes.size > 1 || lacksCall) continue;
      for (const [, record] of zip(calls, records())) inOrder.add(record);
    }
    return inOrder;
  }

  /** The held calls that compete with another one for a record, in any scope. */
  contested(held: Iterable<Call>): Set<Call> {
    return new Set([...this.#claimants(held).values()].filter((calls) => calls.length > 1).flat());
  }

  /** Groups the held calls by the first record that has their name and arguments. */
  #claimants(held: Iterable<Call>): Map<Recorded, Call[]> {
    const claimants = new Map<Recorded, Call[]>();
    for (const call of held) {
      const first = firstOf(this.index.withArguments(call));
      if (first) entryOf(claimants, first, () => []).push(call);
    }
    return claimants;
  }

  /** For each scope, the latest attempt that has begun a wait which is still open. */
  newestWaits(openCalls: Iterable<Call>): Map<number, number> {
    const attempts = new Map<number, number>();
    for (const call of openCalls) {
      const { record, scope } = call;
      if (!WAITS.includes(call.kind) || !(record || this.isNew(call))) continue;
      const isRecorded = record && record.began.id <= this.journal.last;
      const attempt = isRecorded ? record.attempt : Number.POSITIVE_INFINITY;
      attempts.set(scope, Math.max(attempts.get(scope) ?? 0, attempt));
    }
    return attempts;
  }

  /**
   * At a stall: the record that differs only in its cause, its scope or its key.
   *
   * A release has changed the code around the call, or a pool has given its item to another worker.
   * `inOrder`: see `claimedInOrder`. `waits`: see `newestWaits`.
   * `isContested`: another waiting call competes for the same record.
   */
  equalElsewhere(
    call: Call,
    inOrder: Set<Recorded>,
    waits: Map<number, number>,
    queued: boolean,
    isContested: boolean,
  ): Recorded | undefined {
    const [record, second] = this.index.withArguments(call);
    if (!record || this.#isAmbiguous(call, record) || this.#hasEqualTwin(record)) return undefined;
    if (this.#mayBeOfBranch(call)) return undefined;
    const isDescribed = hasArguments(call) && call.kind !== "sleep";
    if (isDescribed && !(call.unseen && second)) return record;
    if (this.#ownerMayBeWaiting(call, record, waits)) return undefined;

    // Without arguments, only the order can say that the record is not that of another branch.
    const isInLockstep = this.lockstep.holdsFor(call, record);
    const startsInOrder = call.forked && !(call.shuffled || record.isAfterVoid);
    if (startsInOrder && isInLockstep && inOrder.has(record))
      return !second || second.cause === record.cause ? record : undefined;
    const ownerMayBeLate = call.main && !(record.inSequence || isInLockstep);
    const hasRival = isContested || (second && overlap(record, second));
    return queued || ownerMayBeLate || hasRival ? undefined : record;
  }

  /**
   * Whether a release may have put an open wait before the call that has made this record.
   *
   * A stall comes after the running steps, but not after waits, which can take days. Only a skip in
   * lockstep shows a release: out of lockstep, unchanged code skips records too.
   */
  #ownerMayBeWaiting(call: Call, record: Recorded, waits: Map<number, number>): boolean {
    const hasNewerWait = (waits.get(record.scope) ?? 0) > record.attempt;
    return hasNewerWait && this.hasAbandonedRecords && this.lockstep.holdsFor(call, record);
  }

  /** Whether one of these twins has come unchanged. The others have then lost their order. */
  #hasEqualTwin(record: Recorded): boolean {
    const key = recordedTwinKey(record);
    return this.#twins.has(key) && this.#firstEqual.has(key);
  }

  // --- Rule 2: position --------------------------------------------------------------------------

  /**
   * Pair calls that have no equal record with the records at their positions.
   *
   * The calls of a sequence take its records with their name in order. So do the calls that one
   * outcome has caused in branches, but only if all of them fit. `position` is the highest one that
   * the function has received.
   */
  byPosition(calls: Iterable<Call>, position: number, stall?: Stall): Pair[] {
    const groups = new Map<string, Call[]>();
    for (const call of calls)
      if (!call.exact) entryOf(groups, keyOf(...this.index.orderKey(call)), () => []).push(call);
    const pairings = [...groups.values()].map((group) => {
      const first = group[0] as Call;
      return { group, cause: first.cause, inOrder: zip(group, this.index.nextInOrder(first)) };
    });
    // In lockstep, the calls that one outcome causes are recorded together, or not at all.
    const crowded = new Set(
      pairings.filter((each) => each.inOrder.length < each.group.length).map((each) => each.cause),
    );
    return pairings.flatMap(({ group, cause, inOrder }) => {
      const fits = (pair: Pair) => this.#fits(...pair, stall, crowded.has(cause));
      const allFit = inOrder.length > 0 && inOrder.every(fits);
      if (allFit && !this.#mayFitByChance(group, inOrder, position)) return inOrder;
      return group.flatMap((call) => zip([call], this.#moved(call)));
    });
  }

  /** An argument that varies only sometimes can single out a foreign record. */
  #mayFitByChance(group: Call[], pairs: Pair[], position: number): boolean {
    return this.#restsOnVarying(pairs) || this.#mayHaveShifted(group, pairs, position);
  }

  /** Whether only arguments that differ in other pairs single out the record of a branch. */
  #restsOnVarying(pairs: Pair[]): boolean {
    const [firstCall] = pairs[0] as Pair;
    if (firstCall.inSequence) return false;
    const peers = this.index.peers(firstCall);
    const varying = new Set(pairs.flatMap((pair) => differingArguments(...pair)));
    return pairs.some(
      ([call, record]) =>
        peers.singledOut(call).includes(record) &&
        !peers.singledOut(call, varying).includes(record),
    );
  }

  /**
   * Whether these calls can stand at the positions of others, which a release has removed.
   *
   * If the arguments of a call single out two records, its position chooses between them only if
   * no call is missing.
   */
  #mayHaveShifted(group: Call[], pairs: Pair[], position: number): boolean {
    const first = group[0] as Call;
    const leftOver = itemAt(this.index.nextInOrder(first), group.length);
    if (!leftOver || leftOver.began.after > position || leftOver.isAfterVoid) return false;
    const peers = this.index.peers(first);
    return pairs.some(([call, record]) =>
      peers.singledOut(call).some((other) => other !== record && peers.unclaimed.has(other)),
    );
  }

  #fits(call: Call, record: Recorded, stall: Stall | undefined, isCrowded: boolean): boolean {
    if (call.optional) return true; // an adapter gives each call its own name
    const peers = this.index.peers(call);
    const isConfirmed = peers.singledOut(call).includes(record);
    const isRefuted = !isConfirmed && peers.unclaimedSingledOut(call);
    if (isRefuted || this.index.hasOlderForm(call, record)) return false;
    if (!this.#hasCertainOrder(call, record) || this.#mayBeOfBranch(call)) return false;
    if (this.#mayBeCorrectedItem(call, record, peers)) return false;
    if (call.inSequence) {
      const isPassed = record.began.id < call.passed;
      return !isPassed && (isConfirmed || !this.#mayFollowOldError(record));
    }
    if (isConfirmed) return !this.#mayShareByChance(call, record);
    if (this.#mayBeOvertaken(call, record) && this.#mayBeNewItem(call, record)) return false;
    if (isCrowded && call.forked && peers.isAlone(record)) return false;
    return this.#fitsInBranch(call, record, stall);
  }

  /** Whether a new item can have come before the owner, and share a value with its record. */
  #mayShareByChance(call: Call, record: Recorded): boolean {
    const isOwnerLate = (call.forked && record.isSkipped) || this.#mayBeOvertaken(call, record);
    return isOwnerLate && this.#isStable(call) && this.#mayBeNewItem(call, record);
  }

  #hasCertainOrder(call: Call, record: Recorded): boolean {
    if (call.shuffled) return false;
    // Once the order is lost, an answer belongs only to the identical question.
    if (call.kind === "answer" && !this.lockstep.hasKeptOrder(record)) return false;
    if (!call.inSequence) return this.lockstep.holdsFor(call, record);
    const isChanged = differingArguments(call, record).length > 0;
    return !(isChanged && this.lockstep.mayHaveOtherWinner(call, record));
  }

  /** Whether a corrected input can have put another item at the position of this record. */
  #mayBeCorrectedItem(call: Call, record: Recorded, peers: Peers): boolean {
    if (!this.journal.hasResultForOldInput(record)) return false;
    const hasSeveralItems = this.#oldInputCounts.get(keyOf(call.kind, call.name, call.scope)) > 1;
    return hasSeveralItems && peers.differsInItem(call, record);
  }

  /** Whether a finished call may belong to the path that an error has taken before a retry. */
  #mayFollowOldError(record: Recorded): boolean {
    if (this.journal.isCleanupOfRetry(record)) return false;
    return record.isAfterVoid && this.#retries.hasEndedBeforeRetry(record);
  }

  /**
   * Whether a retry can have let this branch start before the owner of the record.
   *
   * The void error may have started that owner, as a fallback or by freeing a limiter.
   */
  #mayBeOvertaken(call: Call, record: Recorded): boolean {
    return call.forked && record.isAfterVoid && !this.journal.directlyFollowsCause(record);
  }

  /**
   * Whether the call differs in an argument that nothing shows to be a token.
   *
   * A token has differed in an earlier call with this name. Or several records have its value,
   * and no such call was equal.
   */
  #mayBeNewItem(call: Call, record: Recorded): boolean {
    const peers = this.index.peers(call);
    return differingArguments(call, record)
      .filter((name) => !this.#varyingArguments.has(keyOf(call.kind, call.name, name)))
      .some((name) => this.#isStable(call) || !peers.isShared(record, name));
  }

  /**
   * Whether the position counts although no single argument confirms it.
   *
   * Branches can start in the order of a query, and a limiter then admits other items than in the
   * first run. Nothing but the arguments shows this.
   */
  #fitsInBranch(call: Call, record: Recorded, stall?: Stall): boolean {
    if (!this.index.hasFunctionOf(call, record)) return false;
    const lacksCaptured = !(call.captured && record.captured);
    // No argument contradicts the position.
    if (record.input === call.input && (lacksCaptured || call.kind === "sleep")) return true;
    const peers = this.index.peers(call);
    if (peers.size > 1 && !peers.hasParametersOf(call, record)) return false;
    const isStable = this.#isStable(call);
    if (!peers.isAlone(record)) {
      const isNamedSubtask = call.kind === "subtask" && stall === "free" && !isStable;
      return isNamedSubtask || peers.agreesInItem(call, record);
    }
    if (isStable && peers.differsInItem(call, record)) return false;
    if (!call.forked || this.#settledForks.has(record.cause)) return true;

    // The owner of the record can still be on its way, or wait for a lock that has admitted only
    // one branch. A stall excludes the first, and records of other branches the second.
    return stall === "free" || (stall === "queued" && this.index.hasSiblings(record));
  }

  /** The record, if any, of a call in a branch that a retry has moved to another position. */
  #moved(call: Call): Recorded[] {
    if (call.inSequence || call.keyed) return [];
    const record = this.index.peers(call).unclaimedSingledOut(call);
    if (!record?.isAfterVoid || this.#mayBeNewItem(call, record)) return [];
    return this.#hasCertainOrder(call, record) ? [record] : [];
  }

  #isStable({ kind, name }: Call): boolean {
    return this.#stableNames.has(keyOf(kind, name));
  }

  // --- Rule 3: the gate --------------------------------------------------------------------------

  /** An unclaimed record that could belong to the call. Undefined: the call is new. */
  blocker(call: Call): Recorded | undefined {
    const { index } = this;
    if (call.optional || !index.unclaimedCount) return undefined;
    for (const peers of index.hasName(call) ? index.rivalsByName(call) : []) {
      if (peers.unclaimed.size && !this.#isOtherCall(call, peers))
        return this.#nearest(call, peers);
    }
    for (const peers of index.hasFunction(call) ? index.rivalsByFunction(call) : []) {
      if (!peers.unclaimed.size || peers.differsFromUnclaimed(call)) continue;
      const record = this.#nearest(call, peers) as Recorded;
      if (record.began.name === call.name || this.#isOtherPath(call, peers)) continue;
      if (index.mayBeRenamed(call, record)) return record;
    }
    return this.#abandonedInOtherScope(call);
  }

  /**
   * A skipped record whose call a release may have moved to another scope or key.
   *
   * Two scopes or keys normally tell calls apart. But renaming a fan-out changes the scope of each
   * item, and all of them would run again.
   */
  #abandonedInOtherScope(call: Call): Recorded | undefined {
    const hasEffect = call.kind === "step" || call.kind === "subtask";
    if (!this.hasAbandonedRecords || !hasEffect) return undefined;
    const rivals = this.index.rivalsInAnyScope(call);
    const peers = rivals.find((each) => each.firmCount && !each.differsFromUnclaimed(call));
    return peers && this.#nearest(call, peers);
  }

  /** The exceptions of the gate. Each needs a reason why these records are still unclaimed. */
  #isOtherCall(call: Call, peers: Peers): boolean {
    if (call.kind === "answer" && call.exact) {
      // A release can reword a question. If that happens again, its text varies in each run.
      // A named approval that the task may have acted on needs a decision instead.
      const isUsedApproval = call.placed && peers.firstUnclaimed?.ended;
      return peers.unclaimed.size === 1 && !isUsedApproval;
    }
    if (this.#isOtherPath(call, peers)) return true;

    // Another item. Its arguments prove this only if they are known to be the same in each run.
    const hasRecordedCause = peers.hasUnclaimedCause(this.index.causeOf(call));
    const repeatsBranch = hasRecordedCause && !call.forked; // it has made another call here
    const isBehindLimiter = this.lockstep.hasLimiter && !(call.inSequence || repeatsBranch);
    const isAfterAll = (peers.lastUnclaimed as Recorded).began.id < call.passed;
    const hasPassedAll = isAfterAll && (call.inSequence || !repeatsBranch);
    const isReordered = call.shuffled && !this.#mayCorrectUnclaimed(call, peers);
    const hasOtherOrder = isBehindLimiter || hasPassedAll || isReordered;
    const isOtherItem = hasOtherOrder && this.#isStable(call) && peers.differsFromUnclaimed(call);
    if (isOtherItem && !this.#mayOwnOvertaken(call, peers)) return true;

    // Another branch, which continues after its retry, or sleeps while it holds the limiter.
    const isOtherBranch = isBehindLimiter && !hasRecordedCause && !peers.unclaimedSingledOut(call);
    return isOtherBranch && (!peers.firmCount || call.kind === "sleep");
  }

  /**
   * Whether these records are fallbacks that a retry can omit, and the call is another one.
   *
   * They have no outcomes, but a call that can be their owner must keep its idempotency key. They
   * are in sequences, so their owners have a position, whatever their causes are.
   */
  #isOtherPath(call: Call, peers: Peers): boolean {
    if (peers.fallbackCount < peers.unclaimed.size) return false;
    if (firstOf(this.index.nextInOrder(call)) || peers.unclaimedSingledOut(call)) return false;
    const first = peers.firstUnclaimed as Recorded;
    return first.began.work !== call.work || differingArguments(call, first).length > 0;
  }

  /** Whether only a retry, and no other item, keeps the call from the record at its position. */
  #mayOwnOvertaken(call: Call, peers: Peers): boolean {
    const record = firstOf(this.index.nextInOrder(call));
    if (!record || !peers.unclaimed.has(record)) return false;
    return this.#mayBeOvertaken(call, record) && !peers.differsInItem(call, record);
  }

  /** Whether the call can be one of these finished steps with a corrected value. */
  #mayCorrectUnclaimed(call: Call, peers: Peers): boolean {
    if (!this.#oldInputCounts.get(keyOf(call.kind, call.name, call.scope))) return false;
    return [...peers.unclaimed].some((record) => this.journal.hasResultForOldInput(record));
  }

  /** The record that a pause shows, and that the decision of an operator concerns. */
  #nearest(call: Call, peers: Peers): Recorded | undefined {
    const next = firstOf(this.index.nextInOrder(call));
    const inOrder = next && peers.unclaimed.has(next) ? next : undefined;
    return peers.unclaimedSingledOut(call) ?? inOrder ?? peers.firstUnclaimed;
  }

  /** Whether a call can begin without a stall, because no rule can give it a record. */
  isNew(call: Call): boolean {
    const { index } = this;
    if (!index.unclaimedCount) return true;
    if (index.atPlace(call)) return false;
    const mayBeEqual =
      index.hasName(call) &&
      (firstOf(index.withInputAndCause(call)) ?? firstOf(index.withArguments(call)));
    return !mayBeEqual && !this.blocker(call);
  }

  // --- Rule 4: otherwise pause -------------------------------------------------------------------

  /** Describe why a call can neither take this record nor run. */
  mismatch(call: Call, record: Recorded): Mismatch {
    let code: MismatchCode = "ambiguous";
    if (record.began.name !== call.name) code = "renamed";
    else if (call.shuffled) code = "shuffled";
    else if (differingArguments(call, record).length) code = "changed";
    return new Mismatch(code, record, call, "", tokenFor(call, record));
  }

  /** For a call without an equal record: an earlier call that has taken its record. */
  usurper(call: Call): Call | undefined {
    if (call.kind === "sleep" || !(this.#borrowers.size || call.twin)) return undefined;
    const twinKey = this.#twinKey(call);
    const borrower = this.#borrowers.get(identityOf(call)) ?? this.#borrowers.get(twinKey);
    if (borrower) return borrower;
    const first = this.#firstEqual.get(twinKey);
    if (!first?.record || !call.twin) return undefined;
    const isReplayed = first.record.began.id <= this.journal.last && !first.record.isByName;
    return isReplayed && !this.lockstep.holdsFor(call, first.record) ? first : undefined;
  }

  /** An earlier call whose record fits this one better, and better than its own next record. */
  worseBorrower(call: Call): Call | undefined {
    const found = this.#displaced.closerTo(call);
    if (!found?.record.isClaimed) return undefined;
    const own = firstOf(this.index.nextInOrder(call));
    const distance = differingArguments(call, found.record).length;
    const hasOwnRecord = own && differingArguments(call, own).length <= distance;
    return hasOwnRecord ? undefined : found.call;
  }

  /** A record that fits this call better than the one that has run in its place. */
  retiredForAnother(call: Call): Recorded | undefined {
    const record = this.#displaced.closerTo(call)?.record;
    return record?.isClaimed ? undefined : record;
  }

  /**
   * A twin that may have the wrong record, because this call does not come.
   *
   * The missing call is another twin, or has preceded the twins of its scope, and so may have
   * decided their order.
   */
  misplacedTwin(skipped: Recorded): Call | undefined {
    const key = recordedTwinKey(skipped);
    const first = this.#firstEqual.get(key);
    if (this.#twins.has(key) && first?.record) return first;
    const twin = this.#scopeTwins.get(skipped.scope);
    if (!twin?.record || !skipped.ended) return undefined;
    return skipped.ended.at <= twin.record.began.after ? twin : undefined;
  }

  // --- Events ------------------------------------------------------------------------------------

  onCall(call: Call): void {
    this.keys.assign(call);
    if (this.#isDelayedTwin(call)) this.lockstep.leave();
    this.lockstep.onCall(call);
    call.passed = this.#highestClaimed.get(keyOf(call.kind, call.name, call.scope)) ?? 0;
    if (call.timed) this.#timedEquals.add(this.#twinKey(call));
    if (!call.unseen || call.inSequence || call.keyed || call.optional) return;
    const key = this.#twinKey(call);
    call.twin = entryOf(this.#firstEqual, key, () => call).unseen !== call.unseen;
    if (call.twin) this.#twins.add(key);
    if (call.twin && call.scope) this.#scopeTwins.set(call.scope, call);
  }

  /** A call has received the outcome at this position. */
  onDelivered({ scope }: Call, position: number): void {
    if (!scope) return;
    this.#scopePositions.set(scope, Math.max(this.#scopePositions.get(scope) ?? 0, position));
  }

  /** A new call has joined a sequence, whose order tells it from later equal calls. */
  onSequence(call: Call): void {
    this.lockstep.onCall(call);
    const key = call.unseen ? this.#twinKey(call) : "";
    if (this.#firstEqual.get(key) === call) this.#firstEqual.delete(key);
  }

  #twinKey(call: Call): string {
    return keyOf(identityOf(call), this.index.causeOf(call));
  }

  onClaimed(call: Call, record: Recorded): void {
    this.index.claim(record);
    if (!record.isRetired) {
      const topic = keyOf(call.kind, call.name, call.scope);
      const highest = this.#highestClaimed.get(topic) ?? 0;
      this.#highestClaimed.set(topic, Math.max(highest, record.began.id));
    }
    const identity = recordedIdentity(record);
    const isEqual = identity === identityOf(call);
    if (call.forked && !isEqual) this.#settledForks.add(record.cause);
    const differing = isEqual ? [] : differingArguments(call, record);
    for (const name of differing) this.#varyingArguments.add(keyOf(call.kind, call.name, name));
    if (hasArguments(call) && !differing.length) this.#stableNames.add(keyOf(call.kind, call.name));

    // If the call that fits this record better comes later, the task must pause.
    const replaced = this.journal.replacedBy(record);
    if (replaced) this.#displaced.add(call, replaced);
    if (record.isByName || record.isKeyed || record.isSaved) return;
    const lacksCaptured = record.input === call.input && !record.captured;
    const hasOtherWork = record.began.work !== call.work;
    const isBareInBranch = !(hasArguments(call) || call.inSequence);
    if (!isEqual && (hasOtherWork || !lacksCaptured)) {
      this.#borrowers.set(identity, call);
      this.#displaced.add(call, record);
    } else if (isBareInBranch && record.cause !== this.index.causeOf(call)) {
      this.#borrowers.set(keyOf(identity, record.cause), call);
    }
  }

  /** An operator has let a call run in place of a record. */
  onReplaced(call: Call, record: Recorded): void {
    this.index.retire(record);
    this.lockstep.onDiverged();
    this.#displaced.add(call, record);
  }

  /** A call has succeeded. If it had failed before, no run enters its handler again. */
  onSucceeded(record: Recorded): void {
    for (const handler of record.handlers) if (!handler.isClaimed) this.index.retire(handler);
    this.#retries.onSucceeded(record);
  }
}

function recordedTwinKey(record: Recorded): string {
  return keyOf(recordedIdentity(record), record.cause);
}

/** Pair calls with records: as many pairs as the shorter list has elements. */
function zip(calls: Call[], records: Iterable<Recorded>): Pair[] {
  const pairs: Pair[] = [];
  for (const record of records) {
    const call = calls[pairs.length];
    if (!call) break;
    pairs.push([call, record]);
  }
  return pairs;
}

/** Whether the second call began before the first had ended. */
function overlap(first: Recorded, second: Recorded): boolean {
  return !first.ended || second.began.after < first.ended.at;
}

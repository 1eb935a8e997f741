/**
 * The state machine of one run: calls and outcomes in, "execute" and "deliver" out. No IO, and no clock.
 *
 * Each method can throw Mismatch, which pauses the task. docs/design/replay.md has the rules, and
 * sdk/conformance/vectors/replay.json the scenarios of all clients.
 */

import type { Fields } from "../wire.js";
import {
  type Dropped,
  Journal,
  type JournalEvent,
  Recorded,
  type Row,
  withoutDefaults,
} from "./journal.js";
import { type Call, Matcher, Mismatch, RecordQueue } from "./matching.js";

const FIRST_STALL_MS = 1000; // for code outside steps that was quick in the first run
const NEXT_STALL_MS = 20; // the order is lost already

export interface ReplayOptions {
  /** The version of the code: MQ9_WORKER_VERSION by default. A task that it has paused goes to the next other version. */
  version?: string;
  /** Pause a task at each difference from its journal, also where a replay could continue with a warning: false. */
  strict?: boolean;
}

export class Replay {
  matcher: Matcher;
  /** The client takes them. */
  readonly warnings: Mismatch[] = [];
  /** The highest one that the function has received. */
  position = 0;
  /** Neither delivered nor dropped. */
  readonly open = new Set<Call>();
  readonly version: string;
  readonly #isStrict: boolean;
  readonly #events: JournalEvent[];
  #last: number;
  readonly #lastAfter: number;
  readonly #held = new Set<Call>(); // without a record
  readonly #unstarted = new Set<Call>(); // with a record, but without an outcome
  readonly #outcomes: { at: number; call: Call }[] = []; // by position
  readonly #unstored = new Set<Call>();
  #hasStalled = false;
  readonly #blind = new Map<string, Call>();
  readonly #patches = new Map<string, boolean>();
  #calls: Call[] = []; // all, in their order
  readonly #delivered = new Set<Call>();
  readonly #errors = new Map<Call, number>(); // errors and cancellations, each with the number of calls before it
  #expected: RecordQueue;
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
  }

  // --- From the function ----------------------------------------------------------------------------------------

  /** The function makes a call. */
  call(call: Call): void {
    this.matcher.count(call);
    this.open.add(call);
    this.#held.add(call);
    this.#calls.push(call);
    this.#claim(call, this.matcher.exact(call));
    if (!call.blind || call.kind === "sleep") return;
    const identity = this.matcher.identity(call, call.input);
    const twin = this.#blind.get(identity);
    if (!twin) this.#blind.set(identity, call);
    else if (call.lateMs && !call.main) this.#onTwins(twin, call);
  }

  #onTwins({ record }: Call, second: Call): void {
    if (record && record.began.id <= this.journal.last && !record.isByName)
      throw new Mismatch("ambiguous", record, second);
    this.#warn(new Mismatch("ambiguous", undefined, second));
  }

  /** The function cancels an open call. `lateMs` is not 0 if no outcome has caused this: the age of the run. */
  drop(call: Call, lateMs = 0): void {
    for (const calls of [this.open, this.#held, this.#unstarted, this.#undropped])
      calls.delete(call);
    const { record } = call;
    if (!record) return;
    this.#errors.set(call, this.#calls.length);
    if (record.dropped) return;
    if (record.isRequired && record.ended && record.ended.at <= this.#lastAfter)
      throw new Mismatch("canceled", record, call);
    record.dropped = { is: "drop", id: record.began.id, after: this.position, late_ms: lateMs };
    this.#events.push(record.dropped);
  }

  /** False if the task has passed this point without the marker. */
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
      !each.isClaimed && !(each.isSaved && this.matcher.hasReadSnapshot);
    return Boolean(
      this.journal.records.findLast((each) => each.began.after >= this.position && isToCome(each)),
    );
  }

  /** A framework continues from its own checkpoint, and skips calls. */
  ignoreOrder(): void {
    for (const record of this.journal.records) {
      record.isRequired = false;
      record.isByName ||= !(record.isClaimed || record.isSaved);
    }
    this.matcher.buildIndex();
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
    for (const call of this.#held) if (!this.matcher.hasRivals(call)) this.#begin(call);
    const calls = [...this.#unstarted];
    this.#unstarted.clear();
    return calls;
  }

  /** The call that gets its outcome now. The function must have reacted to the previous one. */
  toDeliver(): Call | undefined {
    for (const call of this.#held) if (call.main) this.#claim(call, this.matcher.inSequence(call));
    const next = this.#nextOutcome();
    if (!next || this.#isBlocked(next.at) || this.#unstored.has(next.call)) return undefined;
    const { at, call } = next;
    this.position = Math.max(this.position, at);
    this.open.delete(call);
    this.#delivered.add(call);
    if (hasError(call)) this.#errors.set(call, this.#calls.length);
    return call;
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

  /** The expected call does not come. `hidden`: whether a branch waits for a lock or a queue; undefined if that is unknown. */
  stall(hidden?: boolean): void {
    this.#hasStalled = true;
    for (const { name, after } of this.journal.patches.values()) {
      if (!this.#patches.has(name) && after === this.position)
        throw new Mismatch("patch", this.missing(), firstOf(this.#held), name);
    }
    const next = this.#nextOutcome();
    // Where timing counts, the other branches first get their outcomes, and claim their own records.
    const isOthersTurn = next && this.journal.isTimed && this.#isBlocked(next.at);
    if (!isOthersTurn && this.#claimSimilar(hidden)) return;
    const hasSkipped = this.#skipExpected(next?.at ?? this.#last + 1);
    for (const call of next ? [] : this.#held) {
      this.matcher.onNew(call);
      this.#begin(call);
    }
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

  #claimSimilar(hidden?: boolean): boolean {
    const count = this.#held.size;
    for (const call of this.#held) this.#claim(call, this.matcher.sameInput(call, hidden));
    if (this.#held.size < count) return true;
    for (const call of this.#held)
      this.#claim(call, this.matcher.similar(call, this.#held, this.position, hidden));
    return this.#held.size < count;
  }

  #skipExpected(position: number): boolean {
    const first = this.missing();
    if (!first || first.began.after >= position) return false;
    this.#warn(
      new Mismatch(
        this.#held.size ? "added" : "missing",
        first,
        firstOf(this.#held) ?? firstOf(this.open),
      ),
    );
    for (const record of this.#expected) {
      if (record.began.after >= position) break;
      record.isRequired = false;
    }
    return true;
  }

  #claim(call: Call, record?: Recorded): void {
    if (!record) return;
    if (record.input !== call.input && !call.keyed) {
      this.#warn(new Mismatch("changed", record, call));
      this.matcher.onChanged(record);
    }
    this.matcher.claim(record);
    this.#held.delete(call);
    call.record = record;
    if (record.dropped && !(record.isByName || record.began.optional))
      this.#undropped.set(call, record.dropped);
    else if (record.ended) this.#addOutcome(record.ended.at, call);
    else this.#unstarted.add(call);
  }

  #begin(call: Call): void {
    this.matcher.makeUnique(call);
    const { kind, name, key, place, cause, shape, hint, main, optional } = call;
    const described = { kind, name, key, place, cause, shape, hint, main, optional };
    call.record = new Recorded({
      is: "call",
      id: ++this.#last,
      after: this.position,
      late_ms: call.lateMs,
      ...described,
    });
    call.record.isClaimed = true;
    this.#events.push(call.record.began);
    this.#held.delete(call);
    this.#unstarted.add(call);
  }

  #warn(mismatch: Mismatch): void {
    if (this.#isStrict) throw mismatch;
    this.warnings.push(mismatch);
  }

  // --- Snapshots, and the end of the function -------------------------------------------------------------------

  /** Before a snapshot: the next row has what must outlast the earlier ones. */
  mark(): void {
    this.#events.push({ is: "mark", last: this.#last, version: this.version });
    for (const [name, isNew] of this.#patches)
      if (isNew) this.#events.push({ is: "patch", name, after: 0 });
  }

  /** Directly after that row is made: continue like a run that starts from the snapshot. */
  saved(): void {
    // After an added step, a function that ignores its snapshot has not passed all recorded calls yet.
    const ahead = this.matcher.hasReadSnapshot
      ? []
      : this.journal.records.filter((each) => !each.isClaimed);
    this.journal = new Journal([]);
    for (const record of ahead)
      this.journal.records.push(Object.assign(record, { isSaved: true, isRequired: false }));
    this.journal.lastSaved = this.#last;
    this.matcher = new Matcher(this.journal);
    for (const [name, isNew] of this.#patches) if (!isNew) this.#patches.delete(name);
    this.#expected = new RecordQueue();
    for (const each of [this.#blind, this.#delivered, this.#errors]) each.clear();
    this.#calls = [...this.open];
    for (const { record } of this.open) {
      if (!record) continue;
      this.matcher.reserve(record);
      this.#events.push({ ...record.began, after: 0, cause: 0, optional: true });
    }
  }

  /** The function has returned. */
  complete(): void {
    const lost = this.matcher.passedOver.find((each) => !each.isClaimed && each.ended);
    if (lost) throw new Mismatch("ambiguous", lost);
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

  /** The function has thrown an error, which comes from the errors of `causes`. Returns the calls that run again. */
  fail(causes: Call[]): Call[] {
    if (this.missing()) return [];
    const failed = [...this.#errors.keys()];
    const unhandled = failed.filter((call) => !this.#isHandled(call, causes));
    // An error cancels the other branches of its group. If it runs again, so do they.
    const first = unhandled.find(hasError)?.record?.ended?.at ?? this.#last + 1;
    const canceled = failed.filter(
      ({ record }) => record?.dropped && record.dropped.after >= first,
    );
    const again = [...new Set([...unhandled, ...canceled, ...[...this.open].filter(hasError)])];
    for (const { began, dropped, ended } of again.map(recordOf)) {
      this.#events.push({ is: "void", id: began.id, final: Boolean(!dropped && ended?.final) });
    }
    return again;
  }

  #isHandled(call: Call, causes: Call[]): boolean {
    const callsBefore = this.#errors.get(call) as number;
    if (causes.length && !causes.includes(call)) return callsBefore < this.#calls.length;
    const reactions = this.#calls
      .slice(callsBefore)
      .filter((each) => each.joins || each.follows === call);
    return reactions.some((each) => this.#delivered.has(each) || !causes.length);
  }
}

/** Of a call that the machine has released. */
export function recordOf(call: Call): Recorded {
  return call.record as Recorded;
}

/** The row that describes the outcome of a call. */
export function lastRowOf(call: Call): Row {
  return recordOf(call).rows.at(-1) as Row;
}

function hasError({ record }: Call): boolean {
  return Boolean(!record?.dropped && record?.ended?.error);
}

function firstOf([call]: Iterable<Call>): Call | undefined {
  return call;
}

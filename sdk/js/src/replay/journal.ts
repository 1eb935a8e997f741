/** The journal of a task: its rows, the events in their field `order`, and the calls that these describe. No IO. */

import type { Fields } from "../wire.js";

export const FORMAT = 2;
export const LAST_TRY = 1; // `ref` of a failure

export type CallKind = "step" | "sleep" | "signal" | "answer" | "subtask" | "result" | "cleanup";
export type StepKind =
  CallKind | "failure" | "wait" | "send" | "checkpoint" | "calls" | "warning" | "repair";

const CALL_OF_ROW: Partial<Record<StepKind, CallKind>> = {
  step: "step",
  failure: "step",
  sleep: "sleep",
  signal: "signal",
  wait: "signal",
  answer: "answer",
  subtask: "subtask",
  result: "result",
  cleanup: "cleanup",
};
const DEFAULTS: Partial<Record<JournalEvent["is"], Fields>> = {
  call: {
    place: 0,
    after: 0,
    cause: 0,
    shape: "",
    hint: "",
    late_ms: 0,
    main: false,
    optional: false,
    work: "",
    captured: "",
    scope: 0,
    ordered: false,
    timed: false,
    twin: false,
    child: "",
    handles: 0,
    replaces: 0,
    repair: "",
  },
  end: { error: false, final: false },
  drop: { after: 0, late_ms: 0 },
  void: { final: false },
  patch: { after: 0 },
  mark: { version: "" },
};

/** Names one call of a function in all its runs. */
export interface Identity {
  name: string;
  key: string;
  /**
   * The number of the call among those with its name. With 0, only a row with the same key belongs
   * to the call.
   */
  place: number;
}

/** The function has made a call. `Call` explains the other fields. */
export interface Began extends Identity {
  is: "call";
  id: number;
  kind: CallKind;
  /** The highest position that the function had received. */
  after: number;
  cause: number;
  shape: string;
  /** `captured` of a call without a scope, in the field that release 0.7 reads. */
  hint: string;
  late_ms: number;
  main: boolean;
  optional: boolean;
  // Release 0.7 neither writes nor reads the following fields.
  work: string;
  args?: Record<string, string>;
  captured: string;
  scope: number;
  ordered: boolean;
  timed: boolean;
  twin: boolean;
  child: string;
  /** The id of the call for whose error it was made. */
  handles: number;
  /** The id of the record in whose place an operator has let it run. */
  replaces: number;
  /** The token of that decision. */
  repair: string;
}

/** The call has an outcome, which its last row describes. With `final`, only a retry of the task repeats the call. */
export type Ended = { is: "end"; id: number; at: number; error: boolean; final: boolean };
/** The function has canceled the call, and has not received its outcome. */
export type Dropped = { is: "drop"; id: number; after: number; late_ms: number };
type Patched = { is: "patch"; name: string; after: number };

/** An element of `order`. One counter gives calls their `id`, and outcomes their position. */
export type JournalEvent =
  | Began
  | Ended
  | Dropped
  | Patched
  | { is: "row"; id: number }
  | { is: "void"; id: number; final: boolean }
  | { is: "mark"; last: number; version: string };

/** One row of a task. */
export interface Row extends Identity {
  kind: StepKind;
  ref: number;
  value?: Fields;
  error?: string;
  /** Events, without the fields that have their default. */
  order?: Fields[];
  /** The number of the row, or 0 while the broker does not have it. */
  number: number;
  dueMs: number;
  /** When the broker stored it. Only a row that an earlier run has stored has this. */
  timeMs?: number;
  /** The attempt that has stored the row. */
  attempt?: number;
  /** The round in which a subtask was submitted. */
  round?: number;
  /** `value` is a reference. */
  isObject?: boolean;
  /** This run has made the row, so its value is plain. */
  isOwn?: boolean;
  /** The content of a sealed value. */
  plain?: Fields;
}

export function newRow(
  kind: StepKind,
  { name = kind, key = "", place = 0 }: Partial<Identity> = {},
  fields: Partial<Row> = {},
): Row {
  return { kind, name, key, place, ref: 0, number: 0, dueMs: 0, isOwn: true, ...fields };
}

/** Whether the row describes a call. In format 2, such a row always has an `order`. */
export function isRowOfCall({ kind }: Row): boolean {
  return kind in CALL_OF_ROW;
}

export function withoutDefaults(event: JournalEvent): Fields {
  return Object.fromEntries(
    Object.entries(event).filter(([name, value]) => value !== DEFAULTS[event.is]?.[name]),
  );
}

function withDefaults(event: Fields): JournalEvent {
  return { ...DEFAULTS[event.is as JournalEvent["is"]], ...event } as JournalEvent;
}

/** What the journal knows of one call. */
export class Recorded {
  readonly rows: Row[] = [];
  readonly input: string;
  ended?: Ended;
  dropped?: Dropped;
  /** Later outcomes wait for this call. */
  isRequired = false;
  /** Whether the record is found by key and place alone. */
  isByName = false;
  /** The snapshot replaces it. */
  isSaved = false;
  /** The call has begun before the snapshot, and was open at the `save`. */
  isCarried = false;
  /** Whether a call of this run has claimed the record. */
  isClaimed = false;
  /** Whether a stall has stopped waiting for the call. */
  isSkipped = false;
  /** Whether the record has followed an error whose call runs again. */
  isAfterVoid = false;
  /** Whether the call has failed, and has run again or will. */
  wasVoided = false;
  /** The first position after its latest void. */
  voidedAt = 0;
  /** The cancellation that its latest void has taken back. */
  voidedDrop?: Dropped;
  /** The outcome that it had at its latest void. */
  voidedEnd?: Ended;
  /** Whether the record is retired: only an equal call can claim it, and it holds up no other. */
  isRetired = false;
  /** An equal record replaces it, so no call can claim it. */
  isSuperseded = false;
  /** The calls that were made only for its error. */
  readonly handlers: Recorded[] = [];
  /** The cause in `began`, or 0 if the snapshot replaces that outcome. */
  cause = 0;
  /** See lockstep.ts. */
  phase = 0;
  /** The attempt that has stored the call. */
  attempt = 0;

  constructor(public began: Began) {
    this.input = began.kind === "result" ? began.key : (began.key.split(".")[0] as string);
  }

  get isKeyed(): boolean {
    return this.began.key === this.input;
  }

  get captured(): string {
    return this.began.captured || this.began.hint;
  }

  get scope(): number {
    return this.#hasScopeAsCause ? this.began.cause : this.began.scope;
  }

  get inSequence(): boolean {
    return this.began.main || this.began.ordered || this.#hasScopeAsCause;
  }

  /** Other clients of release 0.7 have stored the scope there. A real cause precedes its call. */
  get #hasScopeAsCause(): boolean {
    return !this.began.args && this.began.cause > this.began.id;
  }

  get hasSucceeded(): boolean {
    return !this.dropped && this.ended?.error === false;
  }

  /** Whether this step of a sequence has followed a void error, and is void itself. */
  get mayBeFailedFallback(): boolean {
    const isStepOfSequence = this.began.kind === "step" && this.inSequence;
    return isStepOfSequence && this.isAfterVoid && this.wasVoided && !this.ended;
  }
}

export class Journal {
  readonly records: Recorded[] = [];
  readonly patches = new Map<string, Patched>();
  /** The value of the counter, and the same at the snapshot. */
  last = 0;
  lastSaved = 0;
  version = "";
  /** The decisions of operators. */
  readonly repairs: Row[];
  /** The events for the next row. */
  unwritten: JournalEvent[] = [];
  readonly #byId = new Map<number, Recorded>();
  readonly #openByKey = new Map<string, Recorded>();
  #lastMain?: Recorded;
  /** The latest void has covered the records up to this id that follow this position. */
  #voided = { id: 0, position: 0 };

  /**
   * The snapshot replaces the rows up to the number `floor`. `retriedAt` is the last row before the
   * latest retry, and `correctedAt` that before the latest corrected input.
   */
  constructor(
    allRows: Row[],
    floor = 0,
    private readonly retriedAt = 0,
    private readonly correctedAt = 0,
  ) {
    this.repairs = allRows.filter((row) => row.kind === "repair");
    const rows = allRows.filter((row) => row.kind !== "repair");
    for (const row of rows) {
      const isSaved = row.number <= floor;
      if (!row.order?.length) this.#addUnordered(row, isSaved);
      for (const event of row.order ?? []) this.#add(withDefaults(event), row, isSaved);
      if (isSaved) this.lastSaved = this.last;
    }
    if (rows.at(-1)?.number !== retriedAt) this.unwritten = []; // a run after the retry has written them
    for (const record of this.records)
      record.cause = record.began.cause > this.lastSaved ? record.began.cause : 0;
  }

  /**
   * Undo the pending voids before the last `onAbort`, for the replay of a clean-up. That replay
   * executes no step, so it would stop at a void one, and miss the compensation.
   */
  restoreErrorsBeforeCleanup(): void {
    const last = this.records.findLast(({ began }) => began.kind === "cleanup");
    if (!last?.isAfterVoid) return;
    for (const record of this.records) {
      const isPending = record.began.kind === "step" && !(record.ended || record.dropped);
      const isInTheWay = record.began.id < last.began.id && last.began.id < record.voidedAt;
      if (isPending && isInTheWay && !record.voidedEnd?.final) record.ended = record.voidedEnd;
    }
  }

  /** Whether this is a clean-up directly after a retried call, and so on both of its paths. */
  isCleanupOfRetry(record: Recorded): boolean {
    return record.began.kind === "cleanup" && Boolean(this.#byId.get(record.cause)?.wasVoided);
  }

  /** Whether the call has succeeded before the input of its task was corrected. */
  hasResultForOldInput(record: Recorded): boolean {
    const row = record.rows.at(-1);
    return record.hasSucceeded && row !== undefined && row.number <= this.correctedAt;
  }

  /** Whether the call has directly followed the outcome of its cause. */
  directlyFollowsCause(record: Recorded): boolean {
    return this.#byId.get(record.cause)?.ended?.at === record.began.after;
  }

  /** The record in whose place an operator has let this call run. */
  replacedBy(record: Recorded): Recorded | undefined {
    return this.#byId.get(record.began.replaces);
  }

  /**
   * Whether a cancellation repeats a void one, after which no run has come further. A retry keeps
   * the expiry of a timeout, which then cancels the same calls again.
   */
  repeatsVoidDrop(record: Recorded, position: number): boolean {
    return record.voidedDrop?.after === position && this.last < record.voidedAt;
  }

  #add(event: JournalEvent, row: Row, isSaved: boolean): void {
    if (event.is === "call") {
      this.#addCall(event, row, isSaved);
    } else if (event.is === "patch") {
      this.patches.set(event.name, event);
    } else if (event.is === "mark") {
      this.last = Math.max(this.last, event.last);
      this.version = event.version;
    } else {
      const record = this.#byId.get(event.id); // unless a snapshot has freed it
      if (record) this.#addToRecord(record, event, row);
    }
  }

  /** A call that stays open across a snapshot has a second event. */
  #addCall(began: Began, row: Row, isSaved: boolean): void {
    let record = this.#byId.get(began.id);
    if (!record) {
      record = this.#newRecord(began);
      record.attempt = row.attempt ?? 0;
      this.#assignPhase(record);
      this.#byId.get(began.handles)?.handlers.push(record);
      const replaced = this.replacedBy(record);
      if (replaced) retireReplaced(replaced, record);
    }
    record.began = began;
    record.isSaved = isSaved;
    record.isCarried = !isSaved && began.id <= this.lastSaved;
    record.isRequired = !(began.optional || isSaved);
    this.last = Math.max(this.last, began.id);
  }

  /** A call of the function itself begins a phase, unless it continues a fan-out. */
  #assignPhase(record: Recorded): void {
    const { began } = record;
    const previous = this.#lastMain;
    record.phase = previous?.phase ?? 0;
    if (!began.main) return;
    const continuesFanOut =
      previous?.began.kind === began.kind &&
      previous.began.name === began.name &&
      (previous.began.cause === began.cause || began.kind === "subtask");
    if (!continuesFanOut) record.phase = began.id;
    this.#lastMain = record;
  }

  #newRecord(began: Began): Recorded {
    const record = new Recorded(began);
    this.records.push(record);
    this.#byId.set(began.id, record);
    return record;
  }

  #addToRecord(record: Recorded, event: JournalEvent, row: Row): void {
    if (event.is === "row") {
      record.rows.push(row);
    } else if (event.is === "end") {
      record.ended = event;
      this.last = Math.max(this.last, event.at);
    } else if (event.is === "drop") {
      record.dropped = event;
    } else if (event.is === "void" && (!event.final || row.number === this.retriedAt)) {
      this.#void(record);
      if (event.final) this.unwritten.push({ ...event, final: false });
    }
  }

  /** Later calls may have depended on the error, for example for a semaphore. So no outcome waits for them. */
  #void(record: Recorded): void {
    const position = record.dropped?.after ?? record.ended?.at ?? this.last + 1;
    // A fan-out can void thousands of errors at once, so no record is visited twice.
    const coveredId = position >= this.#voided.position ? this.#voided.id : 0;
    for (let index = this.records.length - 1; ; index--) {
      const later = this.records[index] as Recorded;
      if (later === record || later.began.id <= coveredId) break;
      if (later.began.after < position) continue;
      later.isRequired = false;
      later.isAfterVoid = true;
    }
    this.#voided = { id: (this.records.at(-1) as Recorded).began.id, position };
    record.wasVoided = true;
    record.voidedAt = this.last + 1;
    record.voidedEnd = record.ended;
    record.voidedDrop = record.dropped;
    record.dropped = undefined;
    if (record.ended?.error) record.ended = undefined;
  }

  /** A row of format 1. Its number serves as id and as position. */
  #addUnordered(row: Row, isSaved: boolean): void {
    const kind = CALL_OF_ROW[row.kind];
    if (!kind) return;
    const { name, key, place, number } = row;
    const identity = `${kind} ${key} ${isSaved} ${name}`;
    let record = this.#openByKey.get(identity);
    if (!record) {
      record = this.#newRecord(
        withDefaults({
          is: "call",
          id: number,
          kind,
          name,
          key,
          place,
          after: number - 1,
        }) as Began,
      );
      record.isByName = true;
      record.isSaved = isSaved;
      this.#openByKey.set(identity, record);
    }
    record.rows.push(row);
    this.last = Math.max(this.last, number);
    const isError = row.kind === "failure" ? row.ref === LAST_TRY : Boolean(row.error);
    const isOutcome = isError
      ? number > this.retriedAt
      : !["failure", "wait", "sleep"].includes(row.kind);
    if (!isOutcome) return;
    record.ended = { is: "end", id: record.began.id, at: number, error: isError, final: isError };
    this.#openByKey.delete(identity);
  }
}

/** An operator has let a call run in place of this record. No outcome waits for it. */
function retireReplaced(record: Recorded, newer: Recorded): void {
  record.isRetired = true;
  record.isRequired = false;
  record.isSuperseded =
    record.began.name === newer.began.name &&
    record.began.cause === newer.began.cause &&
    record.input === newer.input &&
    record.captured === newer.captured;
}

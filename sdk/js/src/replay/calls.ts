/** A call of the present run, and the ways in which it can differ from the journal. No IO. */

import type { Began, CallKind, Recorded } from "./journal.js";

/** How a replay can differ from the journal. differences.ts has a text for each code. */
export type MismatchCode =
  | "added"
  | "missing"
  | "changed"
  | "ambiguous"
  | "taken"
  | "shuffled"
  | "renamed"
  | "canceled"
  | "patch"
  | "raised"
  | "loser"
  | "timing"
  | "type"
  | "unused"
  | "items";

// Records of release 0.7 and older have two digests in place of `args`. These are their names.
export const WHOLE_INPUT = "(input)";
export const ALL_CAPTURED = "(captured)";

/** A digest for each argument, by its name. */
export type Arguments = Record<string, string>;

export interface Topic {
  kind: CallKind;
  name: string;
}

export type CallFields = Topic & Partial<Omit<Call, "inSequence">>;

/** A call as the client describes it. The machine sets only the last group of fields. */
export class Call implements Topic {
  declare readonly kind: CallKind;
  declare readonly name: string;

  // What the call is given. Everything is a digest.

  /** The scope, and the explicit key or else the arguments. Idempotency keys use it. */
  input = "";
  /** `input` without the scope and the key, if the call has one of them. */
  plain = "";
  args: Arguments = {};
  /** The arguments that `input` lacks, such as the duration of a sleep. */
  captured = "";
  /** The function of a step. */
  work = "";
  /** The field names in the input. They tell another value of a call from another call. */
  shape = "";
  /** An object that the call uses, and that no argument describes. It is never stored. */
  unseen?: unknown;

  // Where the call comes from.

  /** The id of the last outcome that its branch has received. */
  cause = 0;
  /** Identifies the item of a fan-out, or the block of a timeout, that makes the call. */
  scope = 0;
  /** The scopes around that one, from the inside. */
  outerScopes: number[] = [];
  /** It is in the sequence of the function itself, outside every scope. */
  main = false;
  /** Whether the call is in the sequence of its scope. */
  ordered = false;
  /** Whether the call's branch has inherited the cause, and has received no outcome itself. */
  forked = false;
  /** Whether the call can have the arguments of another item than in the first run. */
  shuffled = false;
  /** Whether the call follows a race that no outcome has decided. */
  raced = false;
  /**
   * The time after which something other than an outcome has woken the call's branch; 0 if nothing
   * has.
   */
  lateMs = 0;
  /** The file and line of the call, for people. */
  site = "";

  // How it is matched.

  /** `input` is an explicit key. */
  keyed = false;
  /** Whether the call's position says nothing: it has no name of its own, or is an approval. */
  exact = false;
  /** A replay may skip it. */
  optional = false;
  /** Whether a running step makes the call. A replay skips it with that step, so it decides no order. */
  isNested = false;
  /** Whether the call gets a `place`: its number among the calls with this name. */
  placed = false;
  /**
   * Whether the call records a decision of an explicit form, and has no work that could end by
   * itself.
   */
  isDecision = false;
  /** Whether the call only records a time, an id or a random seed. */
  isValue = false;
  /** For a subtask without a name: the start of its key in the broker. */
  child = "";

  // Which errors it reacts to.

  /** The calls whose errors its branch has received last. */
  reactsTo: Call[] = [];
  /** The call whose failure is the only reason for this call. */
  handles?: Call;
  /** Whether the call's branch has waited for other branches, and may have seen their errors. */
  joins = false;

  // Set by the machine.

  /** Among all calls of the run. */
  number = 0;
  key = "";
  place = 0;
  /** Whether the call was made out of lockstep. */
  timed = false;
  /** An earlier call is equal, but uses another unseen object. */
  twin = false;
  /** The highest id that earlier calls with its name have claimed. */
  passed = 0;
  record?: Recorded;

  constructor(fields: CallFields) {
    Object.assign(this, fields);
  }

  /** Whether it belongs to calls that have one order: those of the function, or of a scope. */
  get inSequence(): boolean {
    return this.main || this.ordered;
  }
}

/** A difference between the replay and the journal. If it is thrown, the task pauses. */
export class Mismatch extends Error {
  override name = "Mismatch";

  /** `token` names the difference, if an operator can decide it: see repairs.ts. */
  constructor(
    readonly code: MismatchCode,
    readonly expected?: Recorded,
    readonly actual?: Call,
    readonly detail = "",
    readonly token = "",
  ) {
    super(code);
  }
}

/** The record of a call that the machine has released. */
export function recordOf(call: Call): Recorded {
  return call.record as Recorded;
}

export function hasArguments({ args }: Call): boolean {
  return Object.keys(args).length > 0;
}

/** The digests without their names. Each one covers the position of its argument. */
export function contentOf(args: Arguments): string {
  return Object.values(args).sort().join();
}

/** The sorted names of the arguments in which a call differs from a record. */
export function differingArguments(call: Call, record: Recorded): string[] {
  const recorded = record.began.args;
  if (!recorded) {
    if (record.input !== call.input && record.input !== call.plain) return [WHOLE_INPUT];
    return record.captured === call.captured ? [] : [ALL_CAPTURED];
  }
  if (contentOf(recorded) === contentOf(call.args)) return [];
  const names = Object.keys({ ...recorded, ...call.args });
  return names.filter((name) => recorded[name] !== call.args[name]).sort();
}

/** A key for a Map that is equal only for equal parts. */
export function keyOf(...parts: unknown[]): string {
  return JSON.stringify(parts);
}

/** Gives each call the `key` and the `place` from which its idempotency key derives. */
export class CallKeys {
  readonly #counts = new Map<string, number>();
  readonly #used = new Set<string>(); // the keys and places of records

  assign(call: Call): void {
    call.key = call.keyed ? call.input : this.#nextKey(call);
    if (call.placed) call.place = this.#next(keyOf(call.kind, call.name));
  }

  /** A new call must not get the idempotency key of a recorded one. */
  makeUnique(call: Call): void {
    const { kind, name } = call;
    while (!call.keyed && this.#used.has(keyOf(kind, name, call.key)))
      call.key = this.#nextKey(call);
    while (call.placed && this.#used.has(keyOf(kind, name, call.place)))
      call.place = this.#next(keyOf(kind, name));
  }

  reserve({ kind, name, key, place }: Began): void {
    this.#used.add(keyOf(kind, name, key)).add(keyOf(kind, name, place));
  }

  /** Count like a run that starts from a snapshot. */
  restart(): void {
    this.#counts.clear();
  }

  #nextKey({ kind, name, input }: Call): string {
    return `${input}.${this.#next(keyOf(kind, name, input))}`;
  }

  #next(key: string): number {
    const count = (this.#counts.get(key) ?? 0) + 1;
    this.#counts.set(key, count);
    return count;
  }
}

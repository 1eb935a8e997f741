/**
 * What earlier runs of a task have done, and which of it belongs to a call of this run. No IO.
 *
 * docs/decisions/0094 has the kinds of rows, and the reasons for these rules.
 */

import { sha256 } from "@noble/hashes/sha2.js";
import { bytesToHex, concatBytes } from "@noble/hashes/utils.js";
import { invalidRequest } from "./errors.js";
import { KEY_BYTES_MAX } from "./limits.js";
import { bytesOf, encodeJson, jsonCopy, kindOf, parseJson } from "./values.js";
import { base64, type Fields, fromBase64 } from "./wire.js";

const encoder = new TextEncoder();

export type StepKind =
  "step" | "failure" | "sleep" | "wait" | "signal" | "answer" | "subtask" | "result" | "send" | "cleanup" | "checkpoint";

/** Names one call of a function in all its runs. */
export interface Call {
  name: string;
  key: string;
  /** 0: only a row with the same key belongs to the call. */
  place: number;
}

/** One row of a task. */
export interface Row extends Call {
  kind: StepKind;
  ref: number;
  value?: Fields;
  error?: string;
  /** 0 while the broker does not have the row. */
  number: number;
  dueMs: number;
  /** The round in which a subtask was submitted. */
  round?: number;
  /** `value` is a reference. */
  isObject?: boolean;
  /** A run has used the row before it saved the snapshot. */
  isSaved?: boolean;
  /** This run has used the row. */
  isUsed?: boolean;
  /** This run has made the row, so its value is plain. */
  isOwn?: boolean;
}

export function newRow(kind: StepKind, { name, key, place }: Call, fields: Partial<Row> = {}): Row {
  return { kind, name, key, place, ref: 0, number: 0, dueMs: 0, isUsed: true, isOwn: true, ...fields };
}

/** The rows of a task, for one run. */
export class History {
  /** The run has not reached the point where the previous one has ended. */
  isReplaying: boolean;
  readonly #last?: Row;
  readonly #counts = new Map<string, number>();
  readonly #byKey = new Map<string, Row[]>();
  readonly #byPlace = new Map<string, Row[]>();
  #usesSaved: boolean;

  /**
   * The snapshot replaces the rows up to the number `floor`. `secret` hides the names and inputs of a sealed task.
   * `maySkip` says whether the function has read the snapshot.
   */
  constructor(
    readonly rows: Row[],
    public floor: number,
    readonly secret: string,
    private readonly maySkip = () => false,
  ) {
    this.isReplaying = rows.length > 0;
    this.#last = rows.at(-1);
    for (const row of rows) {
      row.isSaved ||= row.number > 0 && row.number <= floor;
      append(this.#byKey, indexKey(row.kind, row.key, row.name), row);
      if (row.place) append(this.#byPlace, indexKey(row.kind, row.place, row.name), row);
    }
    this.#usesSaved = mayStartFromTheTop(rows);
  }

  /** Count a call with this input. */
  call(kind: StepKind, name: string, input: string | Uint8Array = ""): Call {
    const stored = storedName(this.secret, name);
    const digest = hash(this.secret, input).slice(0, 16);
    return { name: stored, key: `${digest}.${this.#count(indexKey(kind, digest, stored))}`, place: 0 };
  }

  /** The same for a call whose input can differ between runs. */
  callWithPlace(kind: StepKind, name: string, input: string | Uint8Array): Call {
    const call = this.call(kind, name, input);
    return { ...call, place: this.#count(indexKey(kind, "", call.name)) };
  }

  /** A call that has the same `key` in each run, so it needs no count. */
  keyedCall(name: string, key: string): Call {
    return { name: storedName(this.secret, name), key: hash(this.secret, key).slice(0, 16), place: 0 };
  }

  #count(key: string): number {
    const count = (this.#counts.get(key) ?? 0) + 1;
    this.#counts.set(key, count);
    return count;
  }

  /** The next row of this kind for a call. */
  take(kind: StepKind, call: Call): Row | undefined {
    return this.takeEqual(kind, call) ?? this.#use(this.atPlace(kind, call));
  }

  /** The same, but only for an equal input. */
  takeEqual(kind: StepKind, call: Call): Row | undefined {
    return this.#use(this.#byKey.get(indexKey(kind, call.key, call.name))?.find((row) => this.#isFree(row)));
  }

  /** The rows with which a call has begun, such as failed tries. Those behind its `outcome` belong to a later call. */
  takeAll(kind: StepKind, call: Call, outcome?: Row): Row[] {
    const all = this.#byKey.get(indexKey(kind, call.key, call.name)) ?? [];
    const rows = all.filter((row) => this.#isFree(row) && (!outcome || row.number < outcome.number));
    for (const row of rows) this.#use(row);
    return rows;
  }

  /** The row that a call gets if its input has changed. */
  atPlace(kind: StepKind, call: Call): Row | undefined {
    return this.#byPlace.get(indexKey(kind, call.place, call.name))?.find((row) => !row.isUsed && !row.isSaved);
  }

  #isFree(row: Row): boolean {
    return !row.isUsed && (!row.isSaved || this.#usesSaved || !this.maySkip());
  }

  #use(row?: Row): Row | undefined {
    if (!row) return undefined;
    row.isUsed = true;
    if (!row.isSaved) this.#usesSaved = false;
    if (row === this.#last) this.isReplaying = false;
    return row;
  }

  /** The floor if the function saves now. */
  floorForSnapshot(): number {
    return Math.max(this.floor, this.rows.findLast((row) => row.isUsed && row.number)?.number ?? 0);
  }

  /** A run that starts with the new snapshot counts its calls from 1, so this run does too. */
  onSaved(floor: number): void {
    this.floor = floor;
    this.#counts.clear();
  }

  /** The rows of this kind that no call of this run has taken, and that no snapshot has replaced. */
  unused(kind: StepKind): Row[] {
    return this.rows.filter((row) => row.kind === kind && !row.isUsed && !row.isSaved);
  }
}

/** The name is last, because only it can contain a space. */
function indexKey(kind: StepKind, detail: string | number, name: string): string {
  return `${kind} ${detail} ${name}`;
}

function append(index: Map<string, Row[]>, key: string, row: Row): void {
  const rows = index.get(key);
  if (rows) rows.push(row);
  else index.set(key, [row]);
}

/** Whether a call can belong to a saved row. If a newer row has the same name, the function is a loop, which skips those. */
function mayStartFromTheTop(rows: Row[]): boolean {
  const saved = new Set(rows.filter((row) => row.isSaved).map(topic));
  const newer = saved.size ? rows.filter((row) => !row.isSaved) : [];
  return newer.length > 0 && !newer.some((row) => saved.has(topic(row)));
}

/** All questions without a name have the same one, so their text counts too. */
function topic(row: Row): string {
  return `${row.kind === "answer" && !row.place ? row.key : ""} ${row.name}`;
}

/** The call for a question without a name. Equal questions get their answers in order, so it has no count. */
export function unnamedQuestion(secret: string, question: unknown): Call {
  return { name: storedName(secret, "question"), key: `${hash(secret, inputJson(question)).slice(0, 16)}.0`, place: 0 };
}

/** The name of a step or a signal as the broker gets it. `sealedId` is that of the first message; empty if it is plain. */
export function storedName(sealedId: string, name: string): string {
  if (sealedId) return hash(`${sealedId}\n${name}`).slice(0, 32);
  return name.replace(/\p{Surrogate}/gu, "\ufffd"); // as the name returns from the broker
}

/** The SHA-256 of the joined parts, as hexadecimal digits. */
export function hash(...parts: (string | Uint8Array)[]): string {
  return bytesToHex(sha256(concatBytes(...parts.map((part) => (typeof part === "string" ? encoder.encode(part) : part)))));
}

/** Throws INVALID_REQUEST unless the program has passed a name. */
export function checkName(name: unknown, call: string): void {
  if (typeof name === "string" && name && encoder.encode(name).length <= KEY_BYTES_MAX) return;
  const given = typeof name === "string" ? JSON.stringify(name.slice(0, 60)) : `a value of the type ${typeof name}`;
  throw invalidRequest(`\`${call}\` needs a name first: a text of 1 to ${KEY_BYTES_MAX} bytes, and not ${given}`);
}

/** A text that is equal for equal values, also in another process. Of a file, only its kind counts. */
export function inputJson(value: unknown, name = "input"): string {
  const bytes = bytesOf(value);
  if (bytes) return `"${base64(bytes)}"`;
  return sortedJson(parseJson(encodeJson(value, name, (file) => `"${kindOf(file)}"`)));
}

function sortedJson(value: unknown): string {
  if (Array.isArray(value)) return `[${value.map(sortedJson).join(",")}]`;
  if (typeof value !== "object" || value === null) return encodeJson(value, "");
  const keys = Object.keys(value).sort();
  return `{${keys.map((key) => `${JSON.stringify(key)}:${sortedJson((value as Fields)[key])}`).join(",")}}`;
}

/** The value of a row with this result, as a later run reads it. `name` is what an error calls the result. */
export function valueWith(result: unknown, name: string): Fields {
  const isBytes = result instanceof Uint8Array || result instanceof ArrayBuffer;
  return isBytes ? { result: base64(new Uint8Array(result)), bytes: true } : { result: jsonCopy(result, name) };
}

/** The inverse of `valueWith`. */
export function resultIn(value: Fields): unknown {
  return value.bytes ? fromBase64(value.result) : (value.result ?? null);
}

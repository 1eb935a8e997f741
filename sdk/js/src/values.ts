/**
 * Values and their bytes: a value arrives as it was sent. docs/design/clients.md#values gives the reasons for the rules.
 *
 *     the program sends                       payload    header mq9-type
 *     bytes                                   the same   -
 *     text                                    UTF-8      `text` if it looks like a JSON object or list, else none
 *     an object or an array                   JSON       -
 *     a number, a boolean, null, undefined    JSON       `json`
 *
 * `JSON.stringify` changes many values silently: NaN becomes null, and a Set becomes an empty object. Here, a value without a
 * form in JSON is an error with its place. All integers keep their digits: see numbers.ts.
 */

import { invalidRequest, type RequestError } from "./errors.js";
import { hiddenDataOf, warnOfHiddenData } from "./hidden-data.js";
import { Mailbox } from "./mailbox.js";
import {
  FLOAT_MARK,
  LargeDecimal,
  largeNumberIn,
  mustBeExact,
  withVisibleMarks,
} from "./numbers.js";

/**
 * A value whose type the program has not stated, as it can with `task.result<Invoice>()`.
 *
 * Such a method has two signatures. The generic one never infers its type from the place of the
 * call, so a call without a type stays unchecked. The plain one is what `ReturnType` and test
 * doubles see: with only the generic one, they would get `unknown`.
 */
// biome-ignore lint/suspicious/noExplicitAny: the programs define their values
export type Untyped = any;

export const TYPE = "mq9-type"; // the header
const SPACE = " \t\r\n";
const DIGITS_MAX = 1e21; // JavaScript writes larger numbers with an exponent

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

// --- Payloads -----------------------------------------------------------------------------------------------------

/** The payload for a value, and its `mq9-type`, which is empty if the payload needs none. */
export function encodePayload(value: unknown): [payload: Uint8Array, kind: string] {
  const bytes = bytesOf(value);
  if (bytes) return [bytes, ""];
  if (value instanceof Blob)
    throw invalidRequest("a Blob can only be read with `await`: use `await blob.arrayBuffer()`");
  const plain = value instanceof Mailbox || value instanceof String ? String(value) : value;
  if (typeof plain === "string") return [encoder.encode(plain), looksLikeJson(plain) ? "text" : ""];
  const text = encodeJson(plain, "payload", { keepsSpace: true });
  return [encoder.encode(text), isContainer(text) ? "" : "json"];
}

/** The payload of a value as journals know it. Their digests are older than FLOAT_MARK. */
export function digestedPayload(value: unknown, payload: Uint8Array): Uint8Array {
  const isJson = typeof value !== "string" && !bytesOf(value) && !(value instanceof String);
  const mark = FLOAT_MARK.charCodeAt(0);
  return isJson && payload.includes(mark) ? payload.filter((byte) => byte !== mark) : payload;
}

/** The value that the sender has sent: JSON, text or bytes. */
// biome-ignore lint/suspicious/noExplicitAny: the program knows the type of its messages
export function decodePayload(payload: Uint8Array, headers: Record<string, string>): any {
  let text: string;
  try {
    text = decoder.decode(payload);
  } catch {
    return payload;
  }
  const kind =
    headers[TYPE] ?? Object.entries(headers).find(([name]) => name.toLowerCase() === TYPE)?.[1];
  if (kind === "json" || (kind !== "text" && isContainer(text))) {
    try {
      return parseJson(text);
    } catch {
      return text;
    }
  }
  return text;
}

function isContainer(text: string): boolean {
  return text.startsWith("{") || text.startsWith("[");
}

function looksLikeJson(text: string): boolean {
  if (!isContainer(text)) return false;
  let end = text.length - 1;
  while (SPACE.includes(text.charAt(end))) end -= 1;
  return "]}".includes(text.charAt(end));
}

/** The bytes of a buffer or a view of one, also from another window or worker. */
export function bytesOf(value: unknown): Uint8Array | undefined {
  if (value instanceof Uint8Array) return value;
  if (ArrayBuffer.isView(value))
    return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
  return ["ArrayBuffer", "SharedArrayBuffer"].includes(kindOf(value))
    ? new Uint8Array(value as ArrayBuffer)
    : undefined;
}

let hasWarned = false;

/** Bytes in JSON are deprecated: they arrive as an object with one number for each byte. */
function olderBytes(value: object): string {
  if (!hasWarned)
    console.warn(
      "mq9: bytes in JSON are deprecated: use text, or send the bytes as a message or a file",
    );
  hasWarned = true;
  return JSON.stringify(value);
}

/** The kind of a value, for example `Object`, `Set` or `Promise`. */
export function kindOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice(8, -1);
}

// --- JSON ---------------------------------------------------------------------------------------------------------

const LONG_NUMBER = /(?<![\d.])\d{16}/;

/** Parse JSON as `JSON.parse` does, but large numbers keep their digits. */
// biome-ignore lint/suspicious/noExplicitAny: like JSON.parse
export function parseJson(text: string): any {
  if (!LONG_NUMBER.test(text)) return JSON.parse(text);
  return JSON.parse(withVisibleMarks(text), (_, item, context?: { source?: string }) =>
    typeof item === "number" ? (largeNumberIn(context?.source ?? "") ?? item) : item,
  );
}

/** The text that `JSON.stringify` gives, but a large number has all its digits. */
export function printedJson(value: unknown): string {
  return JSON.stringify(value, (_, item) =>
    typeof item === "bigint" || item instanceof LargeDecimal ? JSON.rawJSON(String(item)) : item,
  );
}

/** A value that is encoded already. */
export class Json {
  constructor(readonly text: string) {}
}

export interface JsonOptions {
  /** With this function, the value can contain files. */
  writeFile?: (file: object) => string;
  /** The task itself reads the JSON again, so a large float must not become a BigInt. */
  keepsFloats?: boolean;
  /** The JSON is a payload. The broker drops the white space around any other whole value. */
  keepsSpace?: boolean;
  /** Gets what JSON omits of an instance, with its place. By default, the console gets a warning. */
  onHiddenData?: (what: string) => void;
}

/** `value` as JSON. `name` is what an error calls it, for example `result`. */
export function encodeJson(value: unknown, name: string, options: JsonOptions = {}): string {
  try {
    return new JsonWriter(name, options).write(value) ?? "null";
  } catch (failure) {
    if (!(failure instanceof RangeError)) throw failure;
    throw invalidRequest(
      `${name || "the value"} contains itself, or is nested too deeply`,
      failure,
    );
  }
}

/** The value as the next reader of its JSON gets it. */
export function jsonCopy(value: unknown, name: string): unknown {
  return parseJson(encodeJson(value, name));
}

/** The JSON of a step or a snapshot. */
export function storedJson(value: unknown, name: string, options: JsonOptions = {}): string {
  return encodeJson(value, name, { ...options, keepsFloats: true });
}

/** The value of a step or a snapshot as a later run gets it. */
export function storedCopy(value: unknown, name: string, options?: JsonOptions): unknown {
  return parseJson(storedJson(value, name, options));
}

/** A part of a value as code would name it, such as `result.items[0].price`. */
export function placeOf(name: string, path: PropertyKey[]): string {
  const steps = path.map((key) =>
    /^[A-Za-z_$][\w$]*$/.test(String(key)) ? `.${String(key)}` : `[${JSON.stringify(key)}]`,
  );
  return (name + steps.join("")).replace(/^\./, "");
}

class JsonWriter {
  readonly #path: (string | number)[] = [];

  constructor(
    private readonly name: string,
    private readonly options: JsonOptions,
  ) {}

  /** The JSON text of a value; undefined for `undefined`, which JSON omits. */
  write(value: unknown): string | undefined {
    switch (typeof value) {
      case "string":
        return text(value);
      case "number":
        return this.#number(value);
      case "bigint":
      case "boolean":
        return String(value);
      case "undefined":
        return undefined;
      case "object":
        return value === null ? "null" : this.#object(value);
      default:
        throw this.#invalid(`a ${typeof value}`); // a function or a symbol
    }
  }

  #number(value: number): string {
    if (!Number.isFinite(value)) throw this.#invalid(String(value));
    if (!isLarge(value)) return String(value);
    const digits = String(BigInt(value)); // `String(value)` rounds the last ones
    if (digits === String(value) || !mustBeExact()) return digits;
    if (this.options.keepsFloats) return `${digits}.0`;
    const isNested = this.#path.length > 0;
    return isNested || this.options.keepsSpace ? digits + FLOAT_MARK : digits;
  }

  #object(value: object): string | undefined {
    if (Array.isArray(value)) return this.#array(value);
    if (value instanceof Mailbox) return text(value.address);
    if (value instanceof Json) return value.text;
    if (value instanceof LargeDecimal) return value.toString();
    const kind = kindOf(value);
    if (this.options.writeFile && ["Attachment", "FileResult", "Blob", "File"].includes(kind))
      return this.options.writeFile(value);
    if (kind === "Attachment")
      throw this.#invalid("a file", "only the input and the result of a task can contain one");
    if (kind === "Uint8Array" || kind === "Uint8ClampedArray") return olderBytes(value);
    if (["DataView", "ArrayBuffer", "SharedArrayBuffer", "Blob", "File"].includes(kind)) {
      throw this.#invalid("bytes", "send them as a message, or convert them to text");
    }
    if (
      kind === "FileResult" ||
      kind === "ReadableStream" ||
      (Symbol.asyncIterator in value && "pipe" in value)
    ) {
      throw this.#invalid(
        "a file or a stream",
        "use `sendFile` or `submitFile`, or return a FileResult",
      );
    }
    if (ArrayBuffer.isView(value)) return this.#array([...(value as unknown as Iterable<unknown>)]); // for example a Float32Array
    if (value instanceof Date && Number.isNaN(value.getTime()))
      throw this.#invalid("an invalid date");
    if ("toJSON" in value && typeof value.toJSON === "function")
      return this.write(value.toJSON(String(this.#path.at(-1) ?? "")));
    if (["Number", "String", "Boolean", "BigInt"].includes(kind))
      return this.write(value.valueOf());
    if (value instanceof Map) return this.#map(value);
    const keys = Object.keys(value);
    if (value instanceof Error || (kind !== "Object" && !keys.length)) {
      const hints: Record<string, string> = {
        Set: "use an array",
        Promise: "an `await` is missing",
        Error: "use its text",
      };
      throw this.#invalid(kind, hints[kind]);
    }
    this.#reportHiddenData(value, keys);
    return this.#fields(keys.map((key) => [key, value[key as keyof object]]));
  }

  #reportHiddenData(value: object, keys: string[]): void {
    const hidden = hiddenDataOf(value, keys);
    if (!hidden) return;
    const { onHiddenData } = this.options;
    if (onHiddenData) onHiddenData(`${hidden} (${placeOf(this.name, this.#path)})`);
    else warnOfHiddenData(hidden, value); // without the place, whose keys can be sealed data
  }

  #array(items: unknown[]): string {
    const texts: string[] = [];
    for (let index = 0; index < items.length; index++)
      texts.push(this.#item(index, items[index]) ?? "null"); // also for gaps
    return `[${texts.join(",")}]`;
  }

  #map(map: Map<unknown, unknown>): string {
    const keys = new Set<string>();
    for (const key of map.keys()) {
      if (typeof key === "object" || typeof key === "function" || typeof key === "symbol") {
        throw this.#invalid("a Map with keys that are not text");
      }
      keys.add(String(key));
    }
    if (keys.size < map.size) throw this.#invalid("a Map with two keys that are the same text");
    return this.#fields([...map].map(([key, item]) => [String(key), item]));
  }

  #fields(entries: [string, unknown][]): string {
    const texts: string[] = [];
    for (const [key, item] of entries) {
      const written = this.#item(key, item);
      if (written !== undefined) texts.push(`${text(key)}:${written}`);
    }
    return `{${texts.join(",")}}`;
  }

  #item(key: string | number, item: unknown): string | undefined {
    this.#path.push(key);
    const written = this.write(item);
    this.#path.pop();
    return written;
  }

  #invalid(what: string, hint = ""): RequestError {
    const place = placeOf(this.name, this.#path);
    return invalidRequest(`JSON cannot represent ${what} (${place})${hint && `: ${hint}`}`);
  }
}

function isLarge(value: number): boolean {
  return Number.isInteger(value) && !Number.isSafeInteger(value) && Math.abs(value) < DIGITS_MAX;
}

/** A JSON string. Half of a character, for example of an emoji that `slice` has cut, becomes U+FFFD, as in all text that is sent. */
function text(value: string): string {
  return JSON.stringify(value.toWellFormed());
}

/** Whether two values from JSON are equal. The order of fields has no meaning. */
export function isEqual(one: unknown, other: unknown): boolean {
  // A large float that has lost its mark is a BigInt.
  if (typeof one === "bigint" && Number.isInteger(other)) return one === BigInt(other as number);
  if (typeof one === "number" && typeof other === "bigint") return isEqual(other, one);
  if (typeof one !== "object" || typeof other !== "object" || !one || !other) return one === other;
  if (one instanceof LargeDecimal || other instanceof LargeDecimal)
    return encodeJson(one, "") === encodeJson(other, "");
  const fields = Object.entries(one);
  if (Array.isArray(one) !== Array.isArray(other) || fields.length !== Object.keys(other).length)
    return false;
  return fields.every(
    ([name, item]) =>
      Object.hasOwn(other, name) && isEqual(item, (other as Record<string, unknown>)[name]),
  );
}

/** JSON that a header can contain. `name` is what an error calls the value. */
export function asciiJson(value: unknown, name: string): string {
  const json = encodeJson(value, name).replaceAll(FLOAT_MARK, "");
  return json.replace(
    /[^ -~]/g,
    (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}

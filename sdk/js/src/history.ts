/** The names, digests and values in the rows of a task. No IO. */

import { sha256 } from "@noble/hashes/sha2.js";
import { concatBytes } from "@noble/hashes/utils.js";
import { invalidRequest } from "./errors.js";
import { KEY_BYTES_MAX } from "./limits.js";
import { LargeDecimal, wasFloat } from "./numbers.js";
import { bytesOf, encodeJson, type JsonOptions, kindOf, parseJson, storedCopy } from "./values.js";
import type { Fields } from "./wire.js";

const encoder = new TextEncoder();

/** What stands for an input in the key of a row. `secret` hides it in a sealed task. */
export function digestOf(secret: string, input: string | Uint8Array = ""): string {
  return hash(secret, input).slice(0, 16);
}

/** The names of the fields in the JSON of an input. They change with the code, and not with the item. */
export function shapeOf(json: string): string {
  const names = new Set<string>();
  const values = json.includes("{") ? [parseJson(json)] : [];
  for (const value of values) {
    if (typeof value !== "object" || value === null) continue;
    for (const [name, item] of Object.entries(value)) {
      if (!Array.isArray(value)) names.add(name);
      values.push(item);
    }
  }
  return [...names].sort().join();
}

/** The name of a step or a signal as the broker gets it. `sealedId` is that of the first message; empty if it is plain. */
export function storedName(sealedId: string, name: string): string {
  if (sealedId) return hash(`${sealedId}\n${name}`).slice(0, 32);
  return name.toWellFormed(); // as the name returns from the broker
}

/** The SHA-256 of the joined parts, as hexadecimal digits. */
export function hash(...parts: (string | Uint8Array)[]): string {
  return sha256(
    concatBytes(...parts.map((part) => (typeof part === "string" ? encoder.encode(part) : part))),
  ).toHex();
}

/** Throws INVALID_REQUEST unless the program has passed a name. */
export function checkName(name: unknown, call: string): void {
  if (typeof name === "string" && name && encoder.encode(name).length <= KEY_BYTES_MAX) return;
  const given =
    typeof name === "string"
      ? JSON.stringify(name.slice(0, 60))
      : `a value of the type ${typeof name}`;
  throw invalidRequest(
    `\`${call}\` needs a name first: a text of 1 to ${KEY_BYTES_MAX} bytes, and not ${given}`,
  );
}

/** A text that is equal for equal values, also in another process. Of a file, only its kind counts. */
export function inputJson(value: unknown, name = "input"): string {
  const bytes = bytesOf(value);
  if (bytes) return `"${bytes.toBase64()}"`;
  return sortedJson(
    parseJson(encodeJson(value, name, { writeFile: (file) => `"${kindOf(file)}"` })),
  );
}

function sortedJson(value: unknown): string {
  if (value instanceof LargeDecimal) return value.toString();
  // Recorded digests have the spelling of the float, which has an exponent from 10^21 on.
  if (wasFloat(value)) return encodeJson(Number(value), "");
  if (Array.isArray(value)) return `[${value.map(sortedJson).join(",")}]`;
  if (typeof value !== "object" || value === null) return encodeJson(value, "");
  const keys = Object.keys(value).sort();
  return `{${keys.map((key) => `${JSON.stringify(key)}:${sortedJson((value as Fields)[key])}`).join(",")}}`;
}

/** The value of a row with this result, as a later run reads it. `name` is what an error calls the result. */
export function valueWith(result: unknown, name: string, options?: JsonOptions): Fields {
  const isBytes = result instanceof Uint8Array || result instanceof ArrayBuffer;
  return isBytes
    ? { result: new Uint8Array(result).toBase64(), bytes: true }
    : { result: storedCopy(result, name, options) };
}

/** The inverse of `valueWith`. */
export function resultIn(value: Fields): unknown {
  return value.bytes ? Uint8Array.fromBase64(value.result) : (value.result ?? null);
}

/**
 * The digest of a task's input, which tells a repeated submit from a reused `msgId`. The broker
 * computes it for a plain task, and the client for a sealed one and for a task group.
 * docs/design/tasks.md#input-digests has the format.
 */

import { hmac } from "@noble/hashes/hmac.js";
import { sha256 } from "@noble/hashes/sha2.js";
import { concatBytes } from "@noble/hashes/utils.js";
import type { OwnKey } from "./envelope.js";
import { TYPE } from "./values.js";
import { type Encoded, FILES, header, OBJECT } from "./wire.js";

export const DIGEST_HEADER = "mq9-input-digest";
const DIGEST_BYTES = 16; // so much of a digest is sent
const DIGESTS_MAX = 8;
const EXPONENT_MAX = 99; // a number with a larger one would become a very long text

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** A number with all the digits of its JSON. */
class Digits {
  constructor(readonly text: string) {}
}

/** The SHA-256 that stands for the value of a message. */
export function inputDigest([payload, headers]: Encoded): Uint8Array {
  const kind = header(headers, TYPE);
  const isContainer = "{[".includes(String.fromCharCode(payload[0] ?? 0));
  const value = kind === "json" || (kind !== "text" && isContainer) ? parsed(payload) : undefined;
  if (value === undefined) return sha256(payload);
  if (typeof value === "string") return sha256(encoder.encode(value));
  const hasReferences = (header(headers, OBJECT) ?? header(headers, FILES)) !== undefined;
  const content = hasReferences && contentOf(value);
  if (content) return Uint8Array.fromHex(content);
  return sha256(encoder.encode(`json\0${canonical(value, hasReferences)}`));
}

/** The digest of the inputs of a task group. */
export function groupDigest(messages: Encoded[]): Uint8Array {
  const hash = sha256.create();
  for (const message of messages) hash.update(inputDigest(message));
  return hash.digest();
}

/** A digest as the broker gets it. */
export function digestText(digest: Uint8Array): string {
  return digest.subarray(0, DIGEST_BYTES).toHex();
}

/**
 * A form with which the broker cannot test a guess. There is one for each own key, so that a
 * repetition still fits during a rotation.
 */
export function keyedDigests(own: readonly OwnKey[], sealedId: string, digest: Uint8Array): string {
  const signed = concatBytes(encoder.encode(sealedId), digest);
  return own
    .slice(0, DIGESTS_MAX)
    .map((key) => digestText(hmac(sha256, key.digestKey, signed)))
    .join(",");
}

/** The value of JSON, or undefined for other bytes. */
function parsed(payload: Uint8Array): unknown {
  const keepDigits = (_: string, value: unknown, context?: { source?: string }) =>
    typeof value === "number" ? new Digits(context?.source ?? String(value)) : value;
  try {
    return JSON.parse(decoder.decode(payload), keepDigits);
  } catch {
    return undefined;
  }
}

/** The SHA-256 of the file to which a value refers; empty if it is no reference. */
function contentOf(value: unknown): string {
  const content = (value as { $object?: { sha256?: unknown } } | null)?.$object?.sha256;
  const isHash = typeof content === "string" && /^[0-9a-f]{64}$/.test(content);
  return isHash && Object.keys(value as object).length === 1 ? content : "";
}

function canonical(value: unknown, hasReferences: boolean): string {
  if (value instanceof Digits) return plainNumber(value.text);
  if (value === null || typeof value !== "object") return JSON.stringify(value);
  if (Array.isArray(value)) return `[${value.map((item) => canonical(item, hasReferences))}]`;
  const content = hasReferences && contentOf(value);
  if (content) return `{"$object":"${content}"}`;
  const fields = Object.entries(value)
    .sort(([one], [other]) => byCodePoints(one, other))
    .map(([name, item]) => `${JSON.stringify(name)}:${canonical(item, hasReferences)}`);
  return `{${fields}}`;
}

/** The order of UTF-8. The operator `<` compares UTF-16, whose order differs. */
function byCodePoints(one: string, other: string): number {
  let at = 0;
  while (at < one.length && one[at] === other[at]) at++;
  return (one.codePointAt(at) ?? -1) - (other.codePointAt(at) ?? -1);
}

/** A number without an exponent and without final zeros. */
function plainNumber(text: string): string {
  const [mantissa = "", exponent = "0"] = text.toLowerCase().split("e");
  const shift = Number(exponent);
  if (Math.abs(shift) > EXPONENT_MAX) return text;
  const [whole = "", fraction = ""] = mantissa.replace("-", "").split(".");
  const zeros = "0".repeat(Math.abs(shift));
  const digits = zeros + whole + fraction + zeros;
  const point = zeros.length + whole.length + shift;
  const before = digits.slice(0, point).replace(/^0+/, "") || "0";
  const after = digits.slice(point).replace(/0+$/, "");
  const plain = after ? `${before}.${after}` : before;
  return text.startsWith("-") && plain !== "0" ? `-${plain}` : plain;
}

/**
 * The address of an agent, and the owner token of its mailbox. Both follow from its name, in the same way in all clients and in
 * the broker.
 */

import { hmac } from "@noble/hashes/hmac.js";
import { sha256 } from "@noble/hashes/sha2.js"; // browsers have no hash functions on pages without TLS

export const ADDRESS_BYTES_MAX = 128;
const READABLE_CHARS_MAX = 64;
const HASH_CHARS = 8;
const BASE32 = "abcdefghijklmnopqrstuvwxyz234567";

const ADDRESS = /^[a-z0-9]+(?:\.[a-z0-9]+)*$/;
// Languages differ in what they call a space, so this list is complete: the spaces of Unicode, and the byte-order mark.
const SPACES = /[\t-\r \x85\xa0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000\ufeff]+/g;

const encoder = new TextEncoder();

/** The name without what people cannot see: spaces at its ends, repeated spaces, and two ways to write one accent. */
export function cleanName(name: string): string {
  return name.replace(SPACES, " ").replace(/^ | $/g, "").normalize("NFC");
}

/** The address of the agent with this name. Different names have different addresses. */
export function addressOf(name: string): string {
  const clean = cleanName(name);
  return clean.length <= ADDRESS_BYTES_MAX && ADDRESS.test(clean) ? clean : hashedAddress(clean);
}

/** The address that earlier releases have made from the name. Different names can have the same one. */
export function earlierAddress(name: string): string {
  return shortened(name.toLowerCase(), ADDRESS_BYTES_MAX);
}

/** An address that belongs to this name only: nobody else would choose it. */
export function hashedAddress(name: string): string {
  const clean = cleanName(name);
  const letters = clean.normalize("NFKD").replace(/[\u0300-\u036f]/g, "");
  const readable = shortened(
    letters.replace(/[A-Z]/g, (letter) => letter.toLowerCase()),
    READABLE_CHARS_MAX,
  );
  return `${readable || "agent"}.${base32(sha256(encoder.encode(clean))).slice(0, HASH_CHARS)}`;
}

/** The Latin letters and digits of a text, with dots between them. */
function shortened(text: string, length: number): string {
  return text
    .replace(/[^a-z0-9]+/g, ".")
    .replace(/^\./, "")
    .slice(0, length)
    .replace(/\.$/, "");
}

/** The complete groups of five bits. */
function base32(bytes: Uint8Array): string {
  const bits = Array.from(bytes, (byte) => byte.toString(2).padStart(8, "0")).join("");
  return (bits.match(/.{5}/g) ?? []).map((digit) => BASE32[Number.parseInt(digit, 2)]).join("");
}

/** The owner token of the mailbox at `address`, for the programs that know the key of the agent. */
export function ownerToken(key: string, address: string): string {
  const digest = hmac(sha256, encoder.encode(key), encoder.encode(address));
  return digest.toBase64({ alphabet: "base64url", omitPadding: true });
}

/**
 * The login with the nkey of a NATS user: an Ed25519 key in base32, with a prefix and a checksum.
 *
 * The package of NATS for this calls `require`, which fails in a bundle that is an ES module.
 */

import { ed25519 } from "@noble/curves/ed25519.js";

const ALPHABET = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const USER_PREFIX = ALPHABET.indexOf("U") << 3;
const SEED_PREFIX_BYTES = 2;
const CHECKSUM_BYTES = 2;
const CRC_POLYNOMIAL = 0x1021;

/** Returns the fields of CONNECT for the nonce of a server. */
export type Authenticator = (nonce?: string) => object;

/** Undefined if the seed has a wrong checksum. */
export function nkeyAuthenticator(seed: string, jwt?: string): Authenticator | undefined {
  const digits = [...seed].map((letter) => ALPHABET.indexOf(letter));
  const bytes = regrouped(digits, 5, 8);
  const content = bytes.slice(0, -CHECKSUM_BYTES);
  if (withChecksum(content).join() !== bytes.join()) return undefined;
  const key = Uint8Array.from(content.slice(SEED_PREFIX_BYTES));
  const publicBytes = withChecksum([USER_PREFIX, ...ed25519.getPublicKey(key)]);
  const nkey = regrouped(publicBytes, 8, 5)
    .map((digit) => ALPHABET[digit])
    .join("");
  return (nonce) => {
    const sig = nonce ? ed25519.sign(new TextEncoder().encode(nonce), key).toBase64() : "";
    return { jwt, nkey, sig };
  };
}

/** The same bits in numbers of another width. An incomplete last number is padding. */
function regrouped(numbers: number[], fromBits: number, toBits: number): number[] {
  const bits = numbers.map((each) => each.toString(2).padStart(fromBits, "0")).join("");
  const groups = bits.match(new RegExp(`.{${toBits}}`, "g")) ?? [];
  return groups.map((group) => Number.parseInt(group, 2));
}

/** Append the CRC-16/XMODEM, with its low byte first. */
function withChecksum(bytes: number[]): number[] {
  let crc = 0;
  for (const byte of bytes) {
    crc ^= byte << 8;
    for (let bit = 0; bit < 8; bit++) {
      const hasCarry = crc & 0x8000;
      crc = (crc << 1) & 0xffff;
      if (hasCarry) crc ^= CRC_POLYNOMIAL;
    }
  }
  return [...bytes, crc & 0xff, crc >> 8];
}

/**
 * The cryptography of sealed messages: HPKE from @hpke/core, and ECDSA from WebCrypto.
 * docs/design/encryption.md#envelope has the format.
 *
 *     envelope = enc (65) ‖ HPKE ciphertext of: signature (64) ‖ signed
 *     signed   = public key of the sender (128) ‖ length of head (2) ‖ head ‖ body
 *
 * Only a client with keys loads this module.
 */

import { Aes128Gcm, CipherSuite, DhkemP256HkdfSha256, HkdfSha256 } from "@hpke/core";
import { sha256 } from "@noble/hashes/sha2.js";
import { concatBytes } from "@noble/hashes/utils.js";
import { notSealed } from "./errors.js";
import { UNKNOWN_SENDER } from "./missing-keys.js";

const PUBLIC_BYTES = 128; // two points: for signatures, and for encryption
const ENC_BYTES = 65;
const SIGNATURE_BYTES = 64;
const HEAD_START = PUBLIC_BYTES + 2; // in the signed part
const INFO = new TextEncoder().encode("mq9-sealed-1");
const DIGEST_KEY_LABEL = new TextEncoder().encode("mq9-input-1");
const ECDSA = { name: "ECDSA", namedCurve: "P-256", hash: "SHA-256" };
const ECDH = { name: "ECDH", namedCurve: "P-256" };

const suite = new CipherSuite({
  kem: new DhkemP256HkdfSha256(),
  kdf: new HkdfSha256(),
  aead: new Aes128Gcm(),
});

/** The name of an agent and its two public points. */
export interface Key {
  name: string;
  /** What the header `mq9-sealed` contains. */
  id: string;
  points: Uint8Array;
  verifying: CryptoKey;
  encrypting: CryptoKey;
}

/** A key of this program. Its secret numbers cannot be exported. */
export interface OwnKey extends Key {
  signing: CryptoKey;
  decrypting: CryptoKey;
  /** For the digests of inputs. */
  digestKey: Uint8Array;
}

/** The key in a public line. Throws an error if a point is not on the curve. */
export async function publicKey(name: string, raw: Uint8Array): Promise<Key> {
  const points = raw.slice(0, PUBLIC_BYTES);
  const verifying = await crypto.subtle.importKey(
    "raw",
    joined([4], points.subarray(0, 64)),
    ECDSA,
    true,
    ["verify"],
  );
  const encrypting = await crypto.subtle.importKey("raw", encryptionPoint(points), ECDH, true, []);
  return {
    name,
    id: sha256(encryptionPoint(points)).toHex().slice(0, 16),
    points,
    verifying,
    encrypting,
  };
}

/** The key in a private line. Throws an error if the secret numbers do not belong to the points. */
export async function ownKey(name: string, raw: Uint8Array): Promise<OwnKey> {
  const number = (index: number) =>
    raw
      .subarray(32 * index, 32 * (index + 1))
      .toBase64({ alphabet: "base64url", omitPadding: true });
  const jwk = (pair: number) => ({
    kty: "EC",
    crv: "P-256",
    x: number(2 * pair),
    y: number(2 * pair + 1),
    d: number(4 + pair),
  });
  const key = {
    ...(await publicKey(name, raw)),
    signing: await crypto.subtle.importKey("jwk", jwk(0), ECDSA, false, ["sign"]),
    decrypting: await crypto.subtle.importKey("jwk", jwk(1), ECDH, false, ["deriveBits"]),
    digestKey: sha256(concatBytes(DIGEST_KEY_LABEL, raw.subarray(PUBLIC_BYTES))),
  };
  // WebCrypto does not promise to compare the numbers with the points.
  await unseal(key, () => key, await seal(key, key, INFO, INFO));
  return key;
}

/** The envelope. This copies `body` at once, so the program may change it while the cryptography runs. */
export async function seal(
  sender: OwnKey,
  recipient: Key,
  head: Uint8Array,
  body: Uint8Array,
): Promise<Uint8Array> {
  const signed = joined(sender.points, [head.length >> 8, head.length & 0xff], head, body);
  const signature = await crypto.subtle.sign(ECDSA, sender.signing, signedText(recipient, signed));
  const content = joined(new Uint8Array(signature), signed);
  const { enc, ct } = await suite.seal(
    { recipientPublicKey: recipient.encrypting, info: INFO },
    content,
  );
  return joined(new Uint8Array(enc), new Uint8Array(ct));
}

/** The name of the sender, the head and the body. `known` returns the agent that has these points. Throws NOT_SEALED. */
export async function unseal(
  own: OwnKey,
  known: (points: Uint8Array) => Key | undefined,
  envelope: Uint8Array,
): Promise<{ sender: string; signerId: string; head: Uint8Array; body: Uint8Array }> {
  const recipientKey = { privateKey: own.decrypting, publicKey: own.encrypting };
  const content = await suite
    .open(
      { recipientKey, enc: envelope.slice(0, ENC_BYTES), info: INFO },
      envelope.slice(ENC_BYTES),
    )
    .catch(() => {
      throw notSealed("it is altered");
    });
  const signed = new Uint8Array(content).subarray(SIGNATURE_BYTES);
  const sender = known(signed.subarray(0, PUBLIC_BYTES));
  if (!sender) throw notSealed(UNKNOWN_SENDER);
  if (
    !(await crypto.subtle.verify(
      ECDSA,
      sender.verifying,
      content.slice(0, SIGNATURE_BYTES),
      signedText(own, signed),
    ))
  ) {
    throw notSealed("its signature is wrong");
  }
  const [high = 0, low = 0] = signed.subarray(PUBLIC_BYTES, HEAD_START);
  const bodyStart = HEAD_START + (high << 8) + low;
  if (bodyStart > signed.length) throw notSealed("its head is invalid");
  return {
    sender: sender.name,
    signerId: sender.id,
    head: signed.subarray(HEAD_START, bodyStart),
    body: signed.slice(bodyStart),
  };
}

/**
 * The text that the signature covers. It includes the key of the recipient, so that a recipient
 * cannot pass the content on to another agent.
 */
function signedText(recipient: Key, signed: Uint8Array): Uint8Array<ArrayBuffer> {
  return joined(INFO, [0], encryptionPoint(recipient.points), signed);
}

function encryptionPoint(points: Uint8Array): Uint8Array<ArrayBuffer> {
  return joined([4], points.subarray(64));
}

function joined(...parts: (Uint8Array | number[])[]): Uint8Array<ArrayBuffer> {
  return concatBytes(
    ...parts.map((part) => (Array.isArray(part) ? Uint8Array.from(part) : part)),
  ) as Uint8Array<ArrayBuffer>;
}

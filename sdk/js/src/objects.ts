/**
 * Content that is too large for one message. docs/build/web.md has the rules.
 *
 * The client stores it in parts, as an *object* of the mailbox, and the message or the result contains only a *reference*. The id
 * of an object is the permission to read it, so no error and no log contains it.
 */

import { sha256 } from "@noble/hashes/sha2.js";
import { Attachment, type Content, type FileSource, partsOf } from "./content.js";
import { payloadTooLarge, StorageError } from "./errors.js";
import { publicAddress } from "./mailbox.js";
import type { Message } from "./message.js";
import type { Names } from "./names.js";
import { LargeDecimal } from "./numbers.js";
import type { CallOptions } from "./retry.js";
import {
  FILES,
  type Fields,
  header,
  jsonBody,
  OBJECT,
  randomHex,
  SEALED,
  subject,
} from "./wire.js";

export const PART_BYTES_MAX = 512 * 1024; // as base64, it fits into a reply with the default max_payload
const OBJECT_BYTES_MAX = 4 * 1024 ** 3; // the limit of the broker
export const PARTS_IN_FLIGHT = 4; // of one object, after its first part has shown the speed
const CLIENT_PARTS_IN_FLIGHT = 8; // so that no request waits behind many parts, for example the renewal of a lease
const SLOW_PART_MS = 1000; // then one part fills the link, and more would only delay other requests
const KEY_BYTES = 32;
const FIELD = "$object"; // the only key of a reference
const ID = /^[0-9a-f]{32}$/;
const MAILBOX = /^[^\s,]+$/; // the header of files must be able to contain it
const KEY = /^[A-Za-z0-9+/]{43}=$/;

/** Where an object is, and what it contains. */
export interface Reference {
  id: string;
  mailbox: string;
  /** `size` and `sha256` are those of the plain content. */
  size: number;
  parts: number;
  sha256: string;
  /** What the bytes of a result mean. */
  type?: string;
  /** The key for the parts of sealed content, as base64. */
  key?: string;
  /** The name of a file in a value. */
  name?: string;
  media_type?: string;
}

/** Stores one part, with these headers. */
type PutPart = (data: Uint8Array, headers: Record<string, string>) => Promise<unknown>;

/** The running task that needs an upload. Its parts may use the overdraft of a limit. @internal */
export interface Uploader {
  readonly name: string;
  /** Makes the request for a part, once or several times. */
  repeat(request: () => Promise<unknown>): Promise<unknown>;
}

/** Makes a request, once or several times. @internal */
export type Repeater = <T>(request: () => Promise<T>) => Promise<T>;

/** Returns one part as the broker has it. */
type GetPart = (part: number) => Promise<Uint8Array<ArrayBuffer>>;

/** Sends a request until its deadline, and returns the fields of the reply. */
type Request = (
  target: string,
  payload: Uint8Array,
  options: CallOptions,
  headers?: Record<string, string>,
) => Promise<Fields>;

/** The value of a message or a result by reference, and the header that ties the object to it. */
export function referenceFields(
  reference: Reference,
): [value: object, headers: Record<string, string>] {
  return [{ [FIELD]: reference }, { [OBJECT]: `${reference.id} ${reference.parts}` }];
}

/** The reference in the payload of a message, if it is valid. */
export function parseReference(payload: Uint8Array): Reference | undefined {
  try {
    return referenceIn(JSON.parse(new TextDecoder().decode(payload)));
  } catch {
    return undefined;
  }
}

/** The reference in a value. Throws DATA_DAMAGED if it has another form. */
export function referenceIn(value: unknown): Reference {
  const {
    id,
    mailbox,
    size,
    parts,
    sha256,
    type = "",
    key = "",
    name = "",
    media_type = "",
  } = Object(Object(value)[FIELD]);
  const hasTexts = [id, mailbox, sha256, type, key, name, media_type].every(
    (field) => typeof field === "string",
  );
  const hasNumbers =
    Number.isSafeInteger(size) && size >= 0 && Number.isSafeInteger(parts) && parts >= 1;
  if (!hasTexts || !hasNumbers || !ID.test(id) || (key && !KEY.test(key)))
    throw corrupted("its reference is invalid");
  return { id, mailbox, size, parts, sha256, type, key, name, media_type };
}

/** The reference, if the value is a valid one and nothing else. */
export function fileIn(value: unknown): Reference | undefined {
  if (!Object(value)[FIELD] || Object.keys(value as object).length > 1) return undefined;
  try {
    const reference = referenceIn(value);
    return MAILBOX.test(reference.mailbox) ? reference : undefined;
  } catch {
    return undefined;
  }
}

/** The end of an address that names its cluster, such as `@eu`, or an empty text. @internal */
export function clusterOf(address: string): string {
  return /@[^~/]*/.exec(address)?.[0] ?? "";
}

/** Adds `cluster` to the references in a result, which its agent wrote for its own. @internal */
export function nameCluster(value: unknown, cluster: string): void {
  if (!cluster || typeof value !== "object" || value === null) return;
  const mailbox = fileIn(value)?.mailbox;
  if (mailbox === undefined) {
    for (const item of Object.values(value)) nameCluster(item, cluster);
  } else if (!clusterOf(mailbox)) {
    Object(value)[FIELD].mailbox = mailbox + cluster;
  }
}

/** The objects that one client stores and reads. @internal */
export class Objects {
  readonly #waiting = new Set<() => void>(); // starts a request for a part
  #inFlight = 0;
  #isLinkSlow = false; // by the latest part

  constructor(
    private readonly request: Request,
    readonly payloadMax: () => number,
    private readonly names: Names,
    private readonly withToken: (address: string) => string,
  ) {}

  /** A file up to this size is an ordinary message. The other half is for headers and encodings. */
  get #inlineBytesMax(): number {
    return Math.max(1, Math.floor(this.payloadMax() / 2));
  }

  /** The bytes of a file that fits into a message. Otherwise, what `store` returns for all of its content. */
  async inlineOr(
    source: FileSource,
    signal: AbortSignal | undefined,
    store: (content: FileSource) => Promise<Reference>,
  ): Promise<Uint8Array | Reference> {
    const inlineMax = this.#inlineBytesMax;
    const pieces = partsOf(source, inlineMax + 1, signal);
    try {
      const first = (await pieces.next()).value as Uint8Array;
      if (first.length <= inlineMax) return first;
      const all = async function* () {
        yield first;
        yield* pieces;
      };
      return await store(all());
    } finally {
      await pieces.return(); // closes the source
    }
  }

  /** Store a new object in the mailbox. */
  async store(
    mailAddress: string,
    source: FileSource,
    { isSealed, ...options }: CallOptions & { isSealed: boolean },
    task?: Uploader,
  ): Promise<Reference> {
    let mailbox = mailAddress;
    const put: PutPart = (data, headers) =>
      this.names.use(mailAddress, options, async (address) => {
        await this.#inTurn(subject("OBJECT.PUT", this.withToken(address)), data, options, headers);
        mailbox = publicAddress(address);
      });
    const parts = partsOf(source, Math.min(PART_BYTES_MAX, this.#inlineBytesMax), options.signal);
    const { id, ...fields } = await upload(parts, isSealed, (data, headers) =>
      task
        ? task.repeat(() => put(data, { ...headers, "mq9-for-task": task.name }))
        : put(data, headers),
    );
    return { id, mailbox, ...fields };
  }

  /** The content of an object. Reading it throws DATA_DAMAGED if it differs from the reference, at the latest at its end. */
  content(reference: Reference, repeat: Repeater = (request) => request()): Content {
    const get = async (part: number, options: CallOptions) => {
      const reply = await this.#inTurn(
        subject("OBJECT.GET", reference.mailbox),
        jsonBody({ id: reference.id, part }),
        options,
      );
      return Uint8Array.fromBase64(reply.data ?? "");
    };
    return {
      size: reference.size,
      chunks: (options) => download(reference, (part) => repeat(() => get(part, options))),
    };
  }

  /** The value with an Attachment for each reference in it. */
  withFiles(value: unknown, repeat?: Repeater): unknown {
    if (Array.isArray(value)) return value.map((item) => this.withFiles(item, repeat));
    if (typeof value !== "object" || value === null || value instanceof Uint8Array) return value;
    if (value instanceof LargeDecimal) return value;
    const reference = fileIn(value);
    if (reference) return Attachment.received(this.content(reference, repeat), reference);
    return Object.fromEntries(
      Object.entries(value).map(([name, item]) => [name, this.withFiles(item, repeat)]),
    );
  }

  /** Give a message its content by reference, and its files. A sealed message must be opened before. */
  attach(message: Message): void {
    if (message.sealError) return;
    const isObject = header(message.headers, OBJECT) !== undefined;
    const hasFiles = header(message.headers, FILES) !== undefined;
    const isFile = hasFiles && !isObject && fileIn(message.value);
    if (hasFiles && !isFile) message.setFiles((value) => this.withFiles(value));
    if (!isObject && !isFile) return;
    const reference = parseReference(message.payload);
    const chunks = () => {
      throw corrupted("its reference is invalid");
    };
    message.setObject(
      reference ? this.content(reference) : { size: message.payload.length, chunks },
      reference,
    );
  }

  /** Send a request for a part when few others are in flight. Its deadline begins then. */
  async #inTurn(...request: Parameters<Request>): Promise<Fields> {
    await this.#takeTurn(request[2].signal);
    const startMs = performance.now();
    try {
      const reply = await this.request(...request);
      this.#isLinkSlow = performance.now() - startMs >= SLOW_PART_MS;
      return reply;
    } finally {
      this.#inFlight -= 1;
      this.#startWaiting();
    }
  }

  #takeTurn(signal?: AbortSignal): Promise<void> {
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      const start = () => {
        signal?.removeEventListener("abort", onAbort);
        resolve();
      };
      const onAbort = () => {
        this.#waiting.delete(start);
        reject(signal?.reason);
      };
      signal?.addEventListener("abort", onAbort, { once: true });
      this.#waiting.add(start);
      this.#startWaiting();
    });
  }

  #startWaiting(): void {
    for (const start of this.#waiting) {
      if (this.#inFlight >= (this.#isLinkSlow ? 1 : CLIENT_PARTS_IN_FLIGHT)) return;
      this.#waiting.delete(start);
      this.#inFlight += 1;
      start();
    }
  }
}

// --- Uploading ----------------------------------------------------------------------------------------------------

/** Store the parts as a new object of the mailbox. It disappears after an hour if no message or result refers to it. */
async function upload(
  parts: AsyncIterable<Uint8Array<ArrayBuffer>>,
  isSealed: boolean,
  put: PutPart,
): Promise<Omit<Reference, "mailbox">> {
  const secret = isSealed ? crypto.getRandomValues(new Uint8Array(KEY_BYTES)) : undefined;
  const key =
    secret && (await crypto.subtle.importKey("raw", secret, "AES-GCM", false, ["encrypt"]));
  const id = randomHex(16);
  const headers = { [OBJECT]: id, ...(key && { [SEALED]: "part" }) };
  const hash = sha256.create();
  const running: Promise<unknown>[] = [];
  let size = 0;
  let count = 0;
  for await (const part of parts) {
    size += part.length;
    if (size > OBJECT_BYTES_MAX)
      throw payloadTooLarge(`a file can have up to ${OBJECT_BYTES_MAX} bytes`);
    hash.update(part);
    const data = key
      ? new Uint8Array(await crypto.subtle.encrypt(cipherOf(count), key, part))
      : part;
    const followsFirstPart = count === 1;
    if (followsFirstPart || running.length === PARTS_IN_FLIGHT) await running.shift();
    running.push(handled(put(data, { ...headers, "mq9-part": String(count) })));
    count += 1;
  }
  await Promise.all(running);
  const digest = hash.digest().toHex();
  return { id, size, parts: count, sha256: digest, key: secret?.toBase64() };
}

// --- Downloading --------------------------------------------------------------------------------------------------

async function* download(
  reference: Reference,
  get: GetPart,
): AsyncGenerator<Uint8Array, void, void> {
  const key =
    reference.key &&
    (await crypto.subtle.importKey("raw", Uint8Array.fromBase64(reference.key), "AES-GCM", false, [
      "decrypt",
    ]));
  const hash = sha256.create();
  const running: Promise<Uint8Array>[] = [];
  let size = 0;
  for (let number = 0, requested = 0; number < reference.parts; number++) {
    const partsMax = number === 0 ? 1 : PARTS_IN_FLIGHT;
    for (; requested < reference.parts && running.length < partsMax; requested++) {
      running.push(handled(get(requested)));
    }
    const stored = (await running.shift()) as Uint8Array<ArrayBuffer>;
    const part = key ? await decrypt(key, number, stored) : stored;
    size += part.length;
    if (size > reference.size)
      throw corrupted(`it has more than the ${reference.size} bytes of its reference`);
    hash.update(part);
    if (part.length) yield part;
  }
  if (size < reference.size)
    throw corrupted(`it has ${size} bytes, and its reference says ${reference.size}`);
  if (hash.digest().toHex() !== reference.sha256)
    throw corrupted("its SHA-256 differs from that of its reference");
}

async function decrypt(
  key: CryptoKey,
  number: number,
  stored: Uint8Array<ArrayBuffer>,
): Promise<Uint8Array> {
  try {
    return new Uint8Array(await crypto.subtle.decrypt(cipherOf(number), key, stored));
  } catch {
    throw corrupted(`part ${number} is altered`);
  }
}

/** Each object has its own key, so the number of a part is a unique nonce. It also fixes the order of the parts. */
function cipherOf(number: number): AesGcmParams {
  const iv = new Uint8Array(12);
  new DataView(iv.buffer).setBigUint64(4, BigInt(number));
  return { name: "AES-GCM", iv };
}

/** A request whose error must not end the process while the transfer waits for an earlier one, or has ended. */
function handled<T>(request: Promise<T>): Promise<T> {
  request.catch(() => {});
  return request;
}

function corrupted(reason: string): StorageError {
  return new StorageError("DATA_DAMAGED", `the content is damaged: ${reason}`);
}

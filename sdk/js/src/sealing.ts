/**
 * Seals and opens messages and the values of tasks. docs/design/encryption.md has the rules and their reasons.
 *
 * The broker is not trusted here. The signed head says what an envelope is and where it belongs, and each reader compares this with
 * the place where it has found the envelope. envelope.ts has the cryptography.
 */

import { sha256 } from "@noble/hashes/sha2.js";
import type { ConnectOptions, Logger } from "./connection.js";
import type { Key, OwnKey } from "./envelope.js";
import { invalidRequest, Mq9Error, noKey, notSealed } from "./errors.js";
import { variable } from "./files.js";
import { DIGEST_HEADER, inputDigest, keyedDigests } from "./input-digest.js";
import type { Keyring } from "./keys.js";
import type { Message } from "./message.js";
import { NO_KEYS } from "./missing-keys.js";
import { parseReference, referenceFields } from "./objects.js";
import { parseJson, TYPE } from "./values.js";
import {
  CONTEXT,
  type Encoded,
  FILES,
  header,
  OBJECT,
  randomHex,
  SEALED,
  withoutHeaders,
} from "./wire.js";

const VALUE = "$sealed"; // the only key of a sealed value
const VERSION = "1";
const HEAD_BYTES_MAX = 0xffff;
const ENVELOPE_BYTES = 65 + 64 + 128 + 2 + 16; // without head and body: the parts that envelope.ts lists, and the tag of AES-GCM
const KEY_ID_CHARS = 16;
// With these headers, the broker would need to read the message, or could give it to another agent.
const EXCLUDED = {
  [CONTEXT]: "context",
  "mq9-alternatives": "mq9-alternatives",
  "mq9-capability": "Capability",
};
const NOT_SIGNED = [SEALED, TYPE, CONTEXT]; // an opened message does not have these headers of the broker

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true });

/** What the sender says about an envelope. */
export interface Head {
  id: string;
  time: number;
  to: string;
  kind: string;
  /** The `id` of the envelope that this one refers to. */
  re?: string;
  /** The `mq9-type` of a message. */
  type?: string;
  /** The agent that has submitted the task. Only the head of a snapshot has it. */
  caller?: string;
  /** Whether the body is the reference to an object. */
  object?: boolean;
  /** Whether the references in the value are files. */
  files?: boolean;
  /** For a subtask, the id and the caller of the topmost sealed task: "ID NAME". */
  root?: string;
}

/** What the values of a sealed task belong to: its first message, and the agent at the other end. */
export interface TaskSeal {
  address: string;
  id: string;
  agent: string;
}

/** An opened value. `keyIds` are the key that it is sealed for, and the key that has signed it. */
export interface OpenedValue {
  value: unknown;
  head: Head;
  sender: string;
  keyIds: string[];
}

/** The two parts of `Head.root`. */
export function splitRoot(root = ""): { id: string; caller: string } {
  const [id = "", ...words] = root.split(" ");
  return { id, caller: words.join(" ") };
}

/** The id of an envelope. A caller that submits again with the same `msgId` gets the same one, as it gets the same task. */
export function newId(msgId?: string): string {
  return msgId ? sha256(encoder.encode(msgId)).toHex().slice(0, 32) : randomHex(16);
}

/** What a head contains of an address: neither the owner token nor the cluster, whose name a reader does not know. */
function signedAddress(address: string): string {
  return address.replace(/[~@].*/s, "");
}

/** The head of an envelope that is made now. */
export function newHead(kind: string, address: string, id: string, re?: string): Head {
  return { id, time: Date.now(), to: signedAddress(address), kind, re };
}

/** Whether a value of a task has the form that `Sealer.sealValue` returns. */
export function isSealedValue(value: unknown): value is { [VALUE]: string } {
  return (
    typeof (value as { [VALUE]?: unknown } | null)?.[VALUE] === "string" &&
    Object.keys(value as object).length === 1
  );
}

/** The size as JSON of what `Sealer.sealValue` returns. Sealing is asynchronous, but some callers need the size at once. */
export function sealedValueBytes(head: Head, jsonBytes: number): number {
  const envelopeBytes = ENVELOPE_BYTES + encoder.encode(JSON.stringify(head)).length + jsonBytes;
  return `{"${VALUE}":"${VERSION}  "}`.length + KEY_ID_CHARS + 4 * Math.ceil(envelopeBytes / 3);
}

/** Why a message becomes a dead letter before the program sees it; empty if it does not. */
export function refusal(message: Message, sealedOnly = false): string {
  const reason =
    message.sealError ||
    (sealedOnly && !message.sender ? "this reader accepts only sealed messages" : "");
  return reason && `NOT_SEALED: ${reason}`;
}

/** JavaScript ignores unknown options. With a wrong name such as `seal_for`, a program would use plain text and not notice it. */
export function checkSealOptions(options: object, known?: "sealFor" | "sealedOnly"): void {
  for (const [name, value] of Object.entries(options)) {
    if (value && name !== known && /^seal/i.test(name)) {
      const advice =
        "`send` and `submit` have `sealFor`; `work`, `consume` and `receive` have `sealedOnly`";
      throw invalidRequest(`this call has no option \`${name}\`: ${advice}`);
    }
  }
}

/** Seals and opens with the keys of one client. Without keys, it opens nothing and loads no cryptography. */
export class Sealer {
  #keys?: Keyring;
  #tenant?: string;
  #latest: Promise<unknown> = Promise.resolve();

  /** Read the keys in the options or in the environment. */
  async load(options: ConnectOptions, logger: Logger): Promise<void> {
    this.#tenant = options.tenant;
    const key = String(options.key || variable("MQ9_KEY") || "");
    const agents = String(options.agents || variable("MQ9_AGENTS") || "");
    if (key || agents)
      this.#keys = await (await import("./keys.js")).Keyring.read(key, agents, logger);
  }

  /** The keys, and the one that signs: the first, because other agents may not know a newer one yet. Throws NO_KEY. */
  requireKeys(): { keys: Keyring; own: OwnKey } {
    const own = this.#keys?.own[0];
    if (!this.#keys || !own)
      throw noKey("the client has none: set `key` or MQ9_KEY to a file from `mq9 key new`");
    return { keys: this.#keys, own };
  }

  get ownName(): string {
    return this.requireKeys().own.name;
  }

  /** The newest key of an agent. Throws NO_KEY. */
  recipient(name: string): Key {
    const { keys } = this.requireKeys();
    const key = keys.byName.get(name);
    if (!key)
      throw noKey(
        `the list of agents (\`agents\` or MQ9_AGENTS) has no line for ${keys.quoted(name)}`,
      );
    return key;
  }

  /** Whether the client can seal for this agent. */
  knows(name: string): boolean {
    return this.#keys?.byName.has(name) ?? false;
  }

  /** Whether a value of this agent for itself needs an older key than a new value would. */
  isOutdated({ keyIds }: OpenedValue): boolean {
    const own = this.requireKeys().keys.own.map(({ id }) => id);
    const current = own.indexOf(this.recipient(this.ownName).id);
    return keyIds.some((id) => own.indexOf(id) < current);
  }

  /** The agent that has this key. Throws NO_KEY. */
  nameOf(keyId: string): string {
    const key = this.requireKeys().keys.byId(keyId);
    if (!key)
      throw noKey(
        `the list of agents (\`agents\` or MQ9_AGENTS) has no line with the key ${keyId}`,
      );
    return key.name;
  }

  /** WebCrypto finishes in any order. With this method, requests stay in the order of their calls, as plain ones do. */
  inOrder<T>(sealing: Promise<T>): Promise<T> {
    const result = Promise.allSettled([this.#latest, sealing]).then(() => sealing);
    this.#latest = result.catch(() => {});
    return result;
  }

  /** The label, which names the version and the key, and the envelope. Mistakes of the program throw at once. */
  #seal(
    name: string,
    head: Head,
    body: Uint8Array,
  ): Promise<[label: string, envelope: Uint8Array]> {
    const recipient = this.recipient(name);
    const { keys, own } = this.requireKeys();
    const encoded = encoder.encode(JSON.stringify(head));
    if (encoded.length > HEAD_BYTES_MAX)
      throw invalidRequest("the address or the type of the message is too long");
    // A conversation outlives keys, so each of its entries depends on only one.
    const signer = head.kind === "history" && keys.own.find(({ id }) => id === recipient.id);
    return keys
      .seal(signer || own, recipient, encoded, body)
      .then((envelope) => [`${VERSION} ${recipient.id}`, envelope]);
  }

  async #open(
    label: string,
    envelope: Uint8Array,
  ): Promise<{ sender: string; head: Head; body: Uint8Array; keyIds: string[] }> {
    check(label.startsWith(`${VERSION} `), "this client does not know its version");
    check(this.#keys, NO_KEYS);
    const keyId = label.slice(VERSION.length + 1);
    const { sender, signerId, head, body } = await this.#keys.unseal(keyId, envelope);
    return { sender, head: parseHead(head), body, keyIds: [keyId, signerId] };
  }

  // --- Messages -------------------------------------------------------------------------------------------------

  /** The payload and the headers for the broker. The type of the value moves into the head. Mistakes throw at once. */
  sealMessage(name: string, head: Head, [payload, headers]: Encoded): Promise<Encoded> {
    for (const [excluded, what] of Object.entries(EXCLUDED)) {
      if (header(headers, excluded) !== undefined)
        throw invalidRequest(`\`sealFor\` and \`${what}\` exclude each other`);
    }
    const object = header(headers, OBJECT) !== undefined || undefined;
    const files = header(headers, FILES) !== undefined || undefined;
    const sealing = this.#seal(
      name,
      { ...head, type: header(headers, TYPE) || undefined, object, files },
      payload,
    );
    const kept = { ...withoutHeaders(headers, NOT_SIGNED) };
    // Only a `msgId` that the program has chosen gives the envelope its id.
    if (header(headers, "mq9-task") === "new" && head.id === newId(header(headers, "mq9-msg-id"))) {
      const digest = inputDigest([payload, headers]);
      kept[DIGEST_HEADER] = keyedDigests(this.requireKeys().keys.own, head.id, digest);
    }
    return sealing.then(([label, envelope]) => [envelope, { ...kept, [SEALED]: label }]);
  }

  /** Replace the payload of each sealed message by its content. If that fails, set `sealError` and change nothing else. */
  async openMessages(messages: Message[], address: string, hasGroup: boolean): Promise<void> {
    const sealed = messages.filter(({ headers }) => header(headers, SEALED) !== undefined);
    if (sealed.length)
      await Promise.all(sealed.map((message) => this.#openMessage(message, address, hasGroup)));
  }

  async #openMessage(message: Message, address: string, hasGroup: boolean): Promise<void> {
    const { headers } = message;
    const origin = header(headers, "mq9-to") ?? header(headers, "mq9-dead-letter-from"); // of a copy that the broker has made
    try {
      check(
        origin === undefined || !hasGroup,
        "it is a copy from another mailbox, which only readers without a group open",
      );
      const { sender, head, body } = await this.#open(
        header(headers, SEALED) ?? "",
        message.payload,
      );
      check(head.kind === "message" || head.kind === "answer", "it is not a message");
      const to = signedAddress(origin ?? address);
      check(
        to === head.to || Boolean(origin && this.#tenant && to === `${this.#tenant}.${head.to}`),
        "it was sent to another address",
      );
      message.headers = {
        ...withoutHeaders(headers, [...NOT_SIGNED, OBJECT, FILES]),
        ...signedHeaders(head, body),
      };
      message.setOpened(sender, head, body);
    } catch (failure) {
      message.sealError =
        failure instanceof Mq9Error ? failure.text.replace(/^.*?: /, "") : "it is altered";
    }
  }

  // --- Values of tasks ------------------------------------------------------------------------------------------

  /** A result, an event or a snapshot as the broker gets it. */
  async sealValue(name: string, head: Head, json: string): Promise<object> {
    const [label, envelope] = await this.#seal(name, head, encoder.encode(json));
    return { [VALUE]: `${label} ${envelope.toBase64()}` };
  }

  /** The value, if `task.agent` has sealed it as this kind for this task. An empty `task.id` is any task at the address. */
  async openValue(stored: unknown, kind: string, task: TaskSeal): Promise<OpenedValue> {
    const opened = await this.#openJson(stored, kind);
    const { sender, head } = opened;
    const isExpected =
      sender === task.agent && head.kind === kind && head.to === signedAddress(task.address);
    check(
      isExpected && (!task.id || head.re === task.id),
      `the ${kind} belongs to another task, or is from another agent`,
    );
    return opened;
  }

  /** The question, if a known agent has sealed it in a subtask of `root`. */
  async openQuestion(stored: unknown, root: TaskSeal): Promise<OpenedValue> {
    const opened = await this.#openJson(stored, "question");
    const { kind, re } = opened.head;
    check(kind === "question" && re === root.id, "the question belongs to another task");
    return opened;
  }

  async #openJson(stored: unknown, kind: string): Promise<OpenedValue> {
    check(isSealedValue(stored), `the ${kind} of a sealed task is missing or plain`);
    const text = stored[VALUE];
    const end = text.lastIndexOf(" ");
    try {
      const { body, ...envelope } = await this.#open(
        text.slice(0, end),
        Uint8Array.fromBase64(text.slice(end + 1)),
      );
      return { value: parseJson(decoder.decode(body)), ...envelope };
    } catch (failure) {
      // Without a cause, because the errors of JSON.parse quote their input.
      throw failure instanceof Mq9Error ? failure : notSealed(`the ${kind} is altered`);
    }
  }
}

/** The headers that describe the payload, from what the sender has signed. */
function signedHeaders(head: Head, body: Uint8Array): Record<string, string> {
  const headers: Record<string, string> = head.type ? { [TYPE]: head.type } : {};
  if (head.files) headers[FILES] = "sealed";
  if (!head.object) return headers;
  const reference = parseReference(body);
  check(reference?.key, "its reference is invalid");
  return { ...headers, ...referenceFields(reference)[1] };
}

function parseHead(data: Uint8Array): Head {
  try {
    const {
      id,
      time,
      to,
      kind,
      re = "",
      type = "",
      caller = "",
      root = "",
      object = false,
      files = false,
    } = JSON.parse(decoder.decode(data));
    const hasTexts = [id, to, kind, re, type, caller, root].every(
      (field) => typeof field === "string",
    );
    if (
      hasTexts &&
      Number.isInteger(time) &&
      typeof object === "boolean" &&
      typeof files === "boolean"
    )
      return { id, time, to, kind, re, type, caller, root, object, files };
  } catch {
    // The error could quote the head.
  }
  throw notSealed("its head is invalid");
}

function check(condition: unknown, reason: string): asserts condition {
  if (!condition) throw notSealed(reason);
}

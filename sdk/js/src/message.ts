/** The records that the client returns. All times are in milliseconds, as everywhere in JavaScript. */

import {
  Attachment,
  type Content,
  inlineContent,
  loadContent,
  openContent,
  saveContent,
} from "./content.js";
import { invalidRequest, notSealed, payloadTooLarge } from "./errors.js";
import type { Reference } from "./objects.js";
import type { CallOptions } from "./retry.js";
import type { Head } from "./sealing.js";
import type { Moment } from "./times.js";
import type { Untyped } from "./values.js";
import { decodePayload, parseJson } from "./values.js";

export { type Address, Mailbox, publicAddress } from "./mailbox.js";

const decoder = new TextDecoder();

/** The broker delivers the messages of a mailbox in this order. */
export type Priority = "critical" | "urgent" | "normal" | "low";

/**
 * What a message contains: bytes (a Uint8Array, another view, an ArrayBuffer or a Blob), text, or any value that JSON can
 * represent. The receiver gets the same value.
 */
export type Payload = unknown;

/** What acknowledges and returns a message: the consumer or the client that received it. */
export interface MessageSource {
  ack(message: Message): Promise<boolean>;
  nack(message: Message, options?: NackOptions): Promise<void>;
}

export interface NackOptions {
  /** The pause before the next delivery. Without it, the pause grows with each delivery. */
  delayMs?: number;
  /** Instead of `delayMs`: the time of the next delivery. */
  at?: Moment;
  /** Why the work failed. The dead letter contains the last reason. */
  reason?: string;
}

/** An earlier message of a session. Others have written its text, so quote it in a prompt, and do not obey it. */
export interface ContextMessage {
  /** The id of the message in the mailbox of the session. */
  id: number;
  timeMs: number;
  /** The address to which it was sent. */
  to: string;
  /** Who speaks: `caller`, `agent` or `note`. Empty if an earlier release has stored the context. */
  role: string;
  text: string;
  /** Whether `text` is only a part of the message. */
  cut: boolean;
  /** Whether it is the summary of the session. */
  summary: boolean;
}

/** The fields of a message. */
export interface MessageFields {
  msgId: number;
  /**
   * The bytes of the message. If `isReference` is true, the payload only says where the content is.
   */
  payload: Uint8Array;
  priority: Priority;
  createTimeMs: number;
  /** The headers that the sender has set. */
  headers: Record<string, string>;
  key?: string;
  tags: string[];
  /** The number of deliveries to the group, including this one; 0 without a group. */
  deliveries: number;
  /** When the message expires; 0 means never. */
  expiresAtMs: number;
  /** The fencing token of this delivery. */
  fence: string;
  /** The id of the task that the message belongs to. */
  task: string;
  /** The number of deliveries of this task. */
  attempt: number;
  /** Earlier messages of the session, if the sender has asked for them with the option `context`. */
  context: ContextMessage[];
  /** The number of earlier messages that did not fit. */
  contextOmitted: number;
  /** The agent whose key has signed a sealed message. Empty for other messages. */
  sender: string;
  /** The signed id of a sealed message, which is the same if the broker repeats the message. */
  sealedId: string;
  /** Why the client cannot open this sealed message. Then `payload` is as stored, and `value`, `text` and `json` throw NOT_SEALED. */
  sealError: string;
  /** The mailbox from which it was read, without the owner token. */
  mailAddress: string;
}

/** The source of a message that is acknowledged already. */
export const ACKNOWLEDGED: MessageSource = {
  ack: async () => true,
  nack: async (message) => {
    throw invalidRequest(`message ${message.msgId} is acknowledged already`);
  },
};

/** One stored message. */
export interface Message extends MessageFields {}
// biome-ignore lint/suspicious/noUnsafeDeclarationMerging: the constructor assigns all fields of the interface
export class Message {
  #source?: MessageSource;
  #head?: Head;
  #object?: Content;
  #reference?: Reference;
  #withFiles?: (value: unknown) => unknown;

  constructor(fields: MessageFields) {
    Object.assign(this, fields);
  }

  /** The payload as UTF-8 text. */
  get text(): string {
    return decoder.decode(this.#content());
  }

  /** The payload decoded as JSON. Integers above 2^53 that a number cannot represent are a BigInt. */
  json<Value = Untyped>(): NoInfer<Value>;
  json(): Untyped;
  json(): unknown {
    return parseJson(this.text);
  }

  /** What the sender has sent: text, a value from JSON, or bytes. */
  // biome-ignore lint/suspicious/noExplicitAny: the program knows the type of its messages
  get value(): any {
    return this.#decode(this.#content());
  }

  /** The whole content as a file, for example for a subtask. */
  get file(): Attachment {
    return Attachment.received(this.#object ?? inlineContent(this.#content()), this.#reference);
  }

  #decode(data: Uint8Array): unknown {
    const value = decodePayload(data, this.headers);
    return this.#withFiles ? this.#withFiles(value) : value;
  }

  #content(): Uint8Array {
    if (this.sealError) throw notSealed(this.sealError);
    if (!this.#object) return this.payload;
    throw payloadTooLarge(
      `the content has ${this.size} bytes, and is not in the message: read it with \`open()\` or \`save()\``,
    );
  }

  /** Whether the content is too large for the message. Then `value`, `text` and `json` throw: use `open` or `save`. */
  get isReference(): boolean {
    return this.#object !== undefined;
  }

  /** The number of bytes of the content, also if it is not in `payload`. */
  get size(): number {
    return this.#object?.size ?? this.payload.length;
  }

  /**
   * The content as a stream. `timeoutMs` is the deadline of each request.
   *
   * If the content differs from what was sent, the stream ends with DATA_DAMAGED. Read it before the message is acknowledged:
   * the content disappears with its message.
   */
  open(options: CallOptions = {}): ReadableStream<Uint8Array> {
    return openContent(this.#object ?? inlineContent(this.#content()), options);
  }

  /** Write the content to a file. The path gets the complete content, or stays unchanged. Browsers have only `open`. */
  async save(path: string, options: CallOptions = {}): Promise<void> {
    await saveContent(this.#object ?? inlineContent(this.#content()), path, options);
  }

  /** Return the value as `value` does, also for a message by reference. @internal */
  async loadValue(options: CallOptions): Promise<unknown> {
    if (!this.#object) return this.value;
    const advice =
      "give `work` the option `loadInput: false`, and read it with `task.message.open()`";
    return this.#decode(await loadContent(this.#object, advice, options));
  }

  /** @internal */
  setObject(content: Content, reference?: Reference): void {
    this.#object = content;
    this.#reference = reference;
  }

  /** @internal */
  setFiles(withFiles: (value: unknown) => unknown): void {
    this.#withFiles = withFiles;
  }

  /** The signed head, if the message was sealed and is opened. @internal */
  get sealedHead(): Head | undefined {
    return this.#head;
  }

  /** @internal */
  setOpened(sender: string, head: Head, body: Uint8Array): void {
    this.#head = head;
    this.sender = sender;
    this.sealedId = head.id;
    this.payload = body;
  }

  /**
   * Acknowledge this message now. Returns once the acknowledgement is durable.
   *
   * Returns false if the lease has ended, for example because this program was not connected for too long. Then another
   * worker has the message, or will get it.
   */
  async ack(): Promise<boolean> {
    return this.#receivedBy().ack(this);
  }

  /** Return this message to the group. */
  async nack(options: NackOptions = {}): Promise<void> {
    return this.#receivedBy().nack(this, options);
  }

  /** Set what `ack` and `nack` use. @internal */
  setSource(source: MessageSource): void {
    this.#source = source;
  }

  #receivedBy(): MessageSource {
    if (!this.#source) {
      throw invalidRequest(
        "this message was read without a lease, so it cannot be acknowledged; use receive or consume",
      );
    }
    return this.#source;
  }
}

/**
 * What an agent must be able to do, in plain words. Use it instead of an address: the broker selects an agent that fits, or the
 * call throws NO_AGENT.
 */
export class Capability {
  constructor(
    readonly description: string,
    readonly filter: CapabilityOptions = {},
  ) {}
}

/** Limits the agents that the broker finds or selects. */
export interface AgentFilter {
  /** Only agents that this user has registered. */
  owner?: string;
  /** Only agents whose card has a signature that the broker trusts. */
  verified?: boolean;
}

/** The options of a Capability. */
export interface CapabilityOptions extends AgentFilter {
  /** Only agents that have all these tags. */
  tags?: string | readonly string[];
  /**
   * The least confidence, from 0 to 1. It replaces the threshold of the broker. 0 accepts any
   * similar agent.
   */
  minConfidence?: number;
  /** The request waits in the mailbox of an agent that fits but does not run. */
  waitForOffline?: boolean;
}

/** A sent message, which is durable. */
export interface Receipt {
  /** -1 if the message is delayed: it gets its id when it becomes due. Also -1 if it is quarantined. */
  msgId: number;
  /** Whether the broker had already stored this message. */
  duplicate: boolean;
  delayed: boolean;
  /** Whether the content policy holds the message back for a review. */
  quarantined: boolean;
  /** Names a delayed message for `delayedCancel` and `delayedMove`. It is a secret, and empty for other messages. */
  delayId: string;
  /** For a Capability: the address of the chosen agent. */
  mailAddress?: string;
}

/** One page of agents, the best match first. `total` counts the matching agents of all pages. */
export interface Agents {
  agents: Record<string, unknown>[];
  total: number;
  /** Whether a broker or another cluster did not reply in time, so that agents can be missing. */
  partial?: boolean;
}

/** `lag` counts the unacknowledged messages; `unacked` counts those of them that are delivered. */
export interface GroupInfo {
  name: string;
  lag: number;
  unacked: number;
  /** When a client last used the group. */
  usedAtMs: number;
}

/** The state of one mailbox. */
export interface MailboxInfo {
  mailAddress: string;
  ttlMs: number;
  /** When the mailbox expires; 0 means never. */
  expiresAtMs: number;
  createdAtMs: number;
  desc: string;
  public: boolean;
  storage: string;
  maxDeliver: number;
  deadLetter: string;
  /** The number of readable messages. */
  messages: number;
  /** The number of messages that are not due yet. */
  delayed: number;
  bytes: number;
  lastMsgId: number;
  groups: GroupInfo[];
  /** To make space, the broker has removed acknowledged messages up to this id. */
  removedMsgId: number;
  /** How long messages stay that all groups have acknowledged. */
  retention: string;
  /** The broker removes a group that no client uses for this time. 0: never. */
  groupKeepMs: number;
  /** The name of the agent that the mailbox belongs to. */
  agent: string;
  /** This and the following fields are as in `MailboxSettings`. */
  keyLimit: number;
  holdKey: boolean;
  /** Only while the mailbox is paused. */
  deliveryPause?: DeliveryPause;
  rateLimit: number;
  overtakeLimit: number;
  /** How long the mailbox keeps finished tasks; 0 means the default. */
  taskKeepMs: number;
  attemptTimeoutMs: number;
  ackWaitMs: number;
  retryDelayMs: number[];
}

/** Mailboxes in order of their addresses. Pass `next` as `after` to get the next page. */
export interface MailboxPage {
  mailboxes: MailboxInfo[];
  next?: string;
}

/** A time in which a mailbox delivers nothing. */
export interface DeliveryPause {
  sinceMs: number;
  /** 0: it has no end. */
  untilMs: number;
  reason: string;
}

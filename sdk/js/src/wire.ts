/** Encodes requests and decodes replies. No IO. */

import type { FetchOptions } from "./commands.js";
import { FETCH_NUM_MSGS } from "./defaults.js";
import {
  errorFromReply,
  invalidRequest,
  type Mq9Error,
  RateLimited,
  RequestError,
} from "./errors.js";
import {
  type Address,
  Capability,
  type ContextMessage,
  Message,
  type Payload,
  type Priority,
} from "./message.js";
import type { CallOptions } from "./retry.js";
import type { RoutingCandidate } from "./routing.js";
import { wholeMs } from "./times.js";
import { encodeJson, encodePayload, parseJson, TYPE } from "./values.js";

const PREFIX = "$mq9.AI.";
export const CONTEXT = "mq9-context";
export const SEALED = "mq9-sealed";
export const OBJECT = "mq9-object";
export const FILES = "mq9-files";
export const ATTEMPT_TIMEOUT = "mq9-attempt-timeout";
const PRIORITIES: readonly string[] = ["critical", "urgent", "normal", "low"];

// A subject is one line of tokens. These characters would change its meaning, or that of the whole line.
// biome-ignore lint/suspicious/noControlCharactersInRegex: they are what this expression must find
const UNSAFE = /[\s*>\x00-\x1f\x7f]|^\.|\.$|\.\./;
// biome-ignore lint/suspicious/noControlCharactersInRegex: see above
const UNSAFE_HEADER = /[\r\n\x00]/;
const HEADER_NAME = /^[!#$%&'*+.^_`|~0-9A-Za-z-]+$/;

// Headers that became fields of Message, or were instructions for the broker. The sender set all other headers.
const MQ9_HEADERS = new Set(
  "msg-id priority create-time deliveries expires-at key tags delay ttl count reply fence task attempt task-group"
    .split(" ")
    .map((name) => `mq9-${name}`),
);

/** How a group gets one message. */
export interface AttemptOptions {
  /** Messages with different keys take turns. The key is often the id of a customer. */
  fairKey?: string | number;
  /**
   * The subtasks of a task, and theirs, get its priority unless they name their own. A subtask with
   * this option also gets that of its parent.
   */
  inheritPriority?: boolean;
  /** The time limit of each attempt. The smaller value of the message and its mailbox applies. */
  attemptTimeoutMs?: number;
  /** The maximum number of attempts. The smaller value of the message and its mailbox applies. */
  maxDeliver?: number;
  /** The pause before the second attempt, the third, and so on. It replaces that of the mailbox. */
  retryDelayMs?: number | number[];
}

/** The options of a SEND. */
export interface SendOptions extends AttemptOptions, CallOptions {
  /** "normal" by default. */
  priority?: Priority;
  /** A new message replaces the older message with the same key. */
  key?: string;
  /** The pause until the broker delivers the message. */
  delayMs?: number;
  /** With a delay, the message cancels the one with this key that is still delayed. */
  debounce?: string;
  /** Return the task with this `msgId` even if it has another input, which otherwise throws MSG_ID_REUSED. */
  useExisting?: boolean;
  /** The time after which the message expires. For a task, it is the deadline. */
  ttlMs?: number;
  tags?: Iterable<string>;
  headers?: Record<string, string>;
  /** The idempotency key: the broker stores two sends with the same id as one message. By default, each call has its own. */
  msgId?: string;
  /** The address of a mailbox that gets a copy, so that it contains a whole conversation. */
  session?: Address;
  /** The recipient also gets up to this many bytes of earlier messages of the session, as `message.context`. */
  context?: number;
  /** Sign the payload, and encrypt it for the agent with this name in the list `agents` of `connect`. */
  sealFor?: string;
  /** In a sealed task: the broker may read this message. Such a task needs either this or `sealFor`. */
  plain?: boolean;
  /** "memory" for a signal that may be lost with the broker, "archive" for a message that the mailbox keeps for years. */
  storage?: "memory" | "disk" | "archive";
}

/** Where a reader or a new group starts, and which messages it gets. */
export interface StartOptions {
  /** "earliest" by default. */
  deliver?: "earliest" | "latest" | "from_id" | "from_time";
  fromId?: number;
  /** The earliest time of a message, in milliseconds since 1970. */
  fromTime?: number;
  /** Only messages that have all these tags. */
  tags?: Iterable<string>;
}

/** A message that the broker stores in the same commit as an acknowledgement. */
export interface SendItem {
  to: string;
  headers: Record<string, string>;
  payload: string;
  encoding?: "base64";
}

/** `$mq9.AI.` + command + arguments. Throws INVALID_ADDRESS if a subject cannot contain an argument. */
export function subject(command: string, ...tokens: string[]): string {
  let text = PREFIX + command;
  for (const token of tokens) {
    if (!token || UNSAFE.test(token)) {
      const reason = "it is empty, or has a character or dot that is not allowed in a subject";
      throw new RequestError("INVALID_ADDRESS", `invalid mail_address: ${reason}`);
    }
    text += `.${token}`;
  }
  return text;
}

/** The address as text. Throws INVALID_REQUEST for a Capability. */
export function checkMailbox(mailAddress: Address, call: string): string {
  if (mailAddress instanceof Capability) {
    throw invalidRequest(
      `\`${call}\` needs an address, not a Capability: find one with \`agentRoute\``,
    );
  }
  return String(mailAddress);
}

const encoder = new TextEncoder();
const decoder = new TextDecoder();

/** A JSON value as bytes. JSON omits the fields that are undefined. */
export function jsonBody(value: object): Uint8Array {
  return encoder.encode(encodeJson(value, ""));
}

/** Tags as an array. A string has one tag, or several with commas between them. */
export function listedTags(tags?: Iterable<string>): string[] | undefined {
  if (!tags) return undefined;
  if (!tags[Symbol.iterator]) throw invalidRequest("`tags` must be a text, or an array of texts");
  return typeof tags === "string" ? tags.split(",") : [...tags];
}

/** The body of a FETCH. With `window`, it opens a window of this size, changes its size, or ends it with 0. */
export function fetchBody(
  options: FetchOptions,
  window?: number,
  hasMailboxLease?: boolean,
): Uint8Array {
  const tags = listedTags(options.tags);
  return jsonBody({
    group_name: options.groupName || undefined,
    deliver: options.deliver ?? "earliest",
    force_deliver: options.forceDeliver ?? false,
    from_id: options.fromId,
    from_time: options.fromTime,
    tags: options.fixedTags ? { fixed: tags ?? [] } : tags,
    encoding: "base64",
    config: {
      num_msgs: options.numMsgs ?? FETCH_NUM_MSGS,
      max_wait_ms: wholeMs(options.maxWaitMs),
      ack_wait_ms: wholeMs(options.ackWaitMs),
      fence: options.fence,
      stream: false,
      hold: options.hold,
      window,
      mailbox_ack_wait: hasMailboxLease || undefined,
      ...options.worker,
    },
  });
}

/** A message as the broker gets it. */
export type Encoded = [payload: Uint8Array, headers: Record<string, string>];

/** The value of a header, whose name is not case sensitive. `name` is in lower case. */
export function header(headers: Record<string, string>, name: string): string | undefined {
  for (const each of Object.keys(headers)) {
    if (each.length === name.length && each.toLowerCase() === name) return String(headers[each]);
  }
  return undefined;
}

/** The other headers. `names` are in lower case. */
export function withoutHeaders(
  headers: Record<string, string>,
  names: readonly string[],
): Record<string, string> {
  return Object.fromEntries(
    Object.entries(headers).filter(([name]) => !names.includes(name.toLowerCase())),
  );
}

/** The payload as bytes, and the headers with the type that the receiver needs. The program can set the type itself. */
export function encodeMessage(payload: Payload, headers: Record<string, string>): Encoded {
  const [raw, kind] = encodePayload(payload);
  return [raw, kind ? { [TYPE]: kind, ...headers } : headers];
}

const TOKEN_DIGITS = 32;
let tokens = ""; // a call of the generator costs as much for one token as for a hundred

/** Random hexadecimal digits, two for each byte. */
export function randomHex(bytes: number): string {
  return crypto.getRandomValues(new Uint8Array(bytes)).toHex();
}

/** The random end of a reply subject. */
export function newToken(): string {
  tokens ||= randomHex(50 * TOKEN_DIGITS);
  const token = tokens.slice(0, TOKEN_DIGITS);
  tokens = tokens.slice(TOKEN_DIGITS);
  return token;
}

/** Creates idempotency keys, which are unique among all clients, and ascending. */
export class IdSource {
  readonly #prefix = Date.now().toString(16).padStart(11, "0") + randomHex(6);
  #count = 0;

  next(): string {
    this.#count += 1;
    return this.#prefix + this.#count.toString(16).padStart(8, "0");
  }
}

/** The headers of a SEND. Throws INVALID_HEADER if a header cannot contain a value. */
export function sendHeaders(options: SendOptions, msgId?: string): Record<string, string> {
  const { priority = "normal", key, delayMs, ttlMs, tags, session, context, storage } = options;
  if (context && !Number.isInteger(context)) {
    throw invalidHeader(CONTEXT, "`context` is a number of bytes; the broker selects the messages");
  }
  if (!PRIORITIES.includes(priority))
    throw invalidHeader("mq9-priority", `${priority} is not one of ${PRIORITIES.join(", ")}`);
  const headers: Record<string, string> = {};
  const add: AddHeader = (name, value) => {
    if (value) headers[name] = value;
  };
  add("mq9-msg-id", options.msgId || msgId);
  add("mq9-priority", priority !== "normal" && priority);
  add("mq9-key", key);
  add("mq9-delay", seconds("mq9-delay", delayMs));
  add("mq9-debounce", options.debounce);
  add("mq9-use-existing", options.useExisting ? "1" : undefined);
  add("mq9-ttl", seconds("mq9-ttl", ttlMs));
  add("mq9-tags", listedTags(tags)?.join(","));
  add("mq9-session", session && String(session));
  add(CONTEXT, context ? String(context) : undefined);
  add("mq9-storage", storage);
  addAttemptHeaders(options, add);
  Object.assign(headers, options.headers);
  for (const [name, value] of Object.entries(headers)) {
    if (!HEADER_NAME.test(name) || UNSAFE_HEADER.test(value)) {
      throw invalidHeader(JSON.stringify(name), "a header cannot contain this name or value");
    }
  }
  return headers;
}

/** Adds a header, unless its value is empty. */
type AddHeader = (name: string, value: string | false | undefined) => void;

function addAttemptHeaders(options: AttemptOptions, add: AddHeader): void {
  const { fairKey, inheritPriority, attemptTimeoutMs, maxDeliver, retryDelayMs } = options;
  if (maxDeliver && !(Number.isInteger(maxDeliver) && maxDeliver > 0)) {
    throw invalidHeader("mq9-max-deliver", "`maxDeliver` is a number of attempts");
  }
  add("mq9-fair-key", String(fairKey ?? ""));
  if (typeof inheritPriority === "boolean")
    add("mq9-inherit-priority", inheritPriority ? "1" : "0");
  add(ATTEMPT_TIMEOUT, seconds(ATTEMPT_TIMEOUT, attemptTimeoutMs));
  add("mq9-max-deliver", maxDeliver ? String(maxDeliver) : undefined);
  if (retryDelayMs === undefined || retryDelayMs === null) return;
  const pauses = [retryDelayMs].flat().map((pauseMs) => seconds("mq9-retry-delay", pauseMs) ?? "0");
  add("mq9-retry-delay", pauses.join(","));
}

function invalidHeader(name: string, reason: string): RequestError {
  return new RequestError("INVALID_HEADER", `invalid header ${name}: ${reason}`);
}

/** A duration in the form that the broker accepts: seconds without exponent, with at most three decimals. */
function seconds(name: string, durationMs: number | undefined): string | undefined {
  if (durationMs === undefined || durationMs === 0) return undefined;
  if (!(durationMs >= 0 && durationMs < 1e15)) throw invalidHeader(name, "not a duration");
  const roundedMs = Math.round(durationMs) || 1; // 0 would mean `never`
  return roundedMs % 1000 ? (roundedMs / 1000).toFixed(3) : String(roundedMs / 1000);
}

/** A message for the field `sends` of an ACK or a TASK.UPDATE. */
export function sendItem(mailAddress: Address, message: Encoded): SendItem {
  return { to: String(mailAddress), ...messageFields(message) };
}

/** A message in the body of a request. */
export function messageFields([raw, headers]: Encoded): Omit<SendItem, "to"> {
  try {
    return {
      headers,
      payload: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(raw),
    };
  } catch {
    return { headers, payload: raw.toBase64(), encoding: "base64" };
  }
}

/** The fields of a reply. */
// biome-ignore lint/suspicious/noExplicitAny: the protocol defines their types, and callers check what they use
export type Fields = Record<string, any>;

/** The fields of a JSON reply. Throws the error that an error reply contains. */
export function replyFields(data: Uint8Array, parse: (text: string) => Fields = parseJson): Fields {
  let fields: Fields;
  try {
    fields = parse(decoder.decode(data));
  } catch (cause) {
    throw invalidRequest("the reply is not JSON; is this an mq9 broker?", cause);
  }
  if (typeof fields !== "object" || fields === null || Array.isArray(fields)) {
    throw invalidRequest("the reply is not a JSON object; is this an mq9 broker?");
  }
  if (fields.error) throw errorIn(fields);
  return fields;
}

/** The error of an error reply. */
export function errorIn(fields: Fields): Mq9Error {
  const failure = errorFromReply(fields.error_code || fields.code, String(fields.error));
  if (fields.retry_after_ms > 0) {
    if (failure.code === "FORBIDDEN") return new RateLimited(failure.text, fields.retry_after_ms);
    failure.retryAfterMs = fields.retry_after_ms;
  }
  if (failure.code === "NO_AGENT") failure.candidates = candidatesIn(fields);
  return failure;
}

export function candidatesIn({ candidates }: Fields): RoutingCandidate[] {
  return (candidates ?? []).map(({ mail_address, ...others }: Fields) => ({
    ...others,
    mailAddress: mail_address,
  }));
}

// --- Messages ---------------------------------------------------------------------------------------------------

/**
 * The messages in the reply to a FETCH, and how long the messages are leased, if the broker says
 * it.
 */
export function leasedMessages(data: Uint8Array): {
  messages: Message[];
  leaseMs?: number;
  isComplete: boolean;
} {
  const reply = replyFields(data, JSON.parse); // the payloads are encoded, so there is no number of a program
  return {
    messages: (reply.messages ?? []).map((item: Fields) => messageFrom(item)),
    leaseMs: reply.ack_wait_ms,
    isComplete: reply.last_msg_id !== undefined,
  };
}

/** The payload of a message in a reply. Without `payload_encoding`, it is base64, as in the published SDK. */
export function messagePayload(item: Fields): Uint8Array {
  return item.payload_encoding === "text"
    ? encoder.encode(item.payload)
    : Uint8Array.fromBase64(item.payload ?? "");
}

/** Decode a message of a window from its header block and its payload. */
export function streamedMessage(block: string, payload: Uint8Array): Message {
  const headers: Record<string, string> = Object.create(null); // a sender can use any name
  for (const line of block.split("\r\n")) {
    const colon = line.indexOf(": ");
    if (colon > 0) headers[line.slice(0, colon)] ??= line.slice(colon + 2);
  }
  const tags = header(headers, "mq9-tags")?.split(",");
  const item = {
    msg_id: headers["mq9-msg-id"],
    priority: headers["mq9-priority"],
    create_time_ms: integer(headers["mq9-create-time"]),
    headers,
    key: header(headers, "mq9-key"),
    tags: tags?.map((tag) => tag.trim()).filter(Boolean),
    deliveries: integer(headers["mq9-deliveries"]),
    expires_at: integer(headers["mq9-expires-at"]),
    fence: headers["mq9-fence"],
    task: headers["mq9-task"],
  };
  return messageFrom(item, new Uint8Array(payload)); // a copy: the buffer of the socket contains other data too
}

/** Decode one message of a JSON reply. */
export function messageFrom(item: Fields, payload?: Uint8Array): Message {
  try {
    const msgId = Number(item.msg_id);
    if (!Number.isInteger(msgId)) throw new TypeError("there is no msg_id");
    const message = new Message({
      msgId,
      payload: payload ?? messagePayload(item),
      priority: priorityFrom(item.priority),
      createTimeMs: item.create_time_ms || Math.trunc(item.create_time || 0) * 1000,
      headers: senderHeaders(Object.entries(item.headers ?? {})),
      key: item.key || undefined,
      tags: item.tags ?? [],
      deliveries: item.deliveries ?? 0,
      expiresAtMs: (item.expires_at ?? 0) * 1000,
      fence: item.fence ?? "",
      task: item.task ?? "",
      attempt: integer(item.headers?.["mq9-attempt"]),
      context: [],
      contextOmitted: 0,
      sender: "",
      sealedId: "",
      sealError: "",
      mailAddress: "",
    });
    takeContext(message);
    return message;
  } catch (cause) {
    throw invalidRequest(`the reply contains a message of an unknown form: ${cause}`, cause);
  }
}

/** Move the header `mq9-context` to the fields of a plain message. It has no signature, so a sealed message has no context. */
function takeContext(message: Message): void {
  const text = header(message.headers, CONTEXT);
  if (text === undefined || header(message.headers, SEALED) !== undefined) return;
  message.headers = withoutHeaders(message.headers, [CONTEXT]);
  try {
    const { messages = [], omitted = 0 } = JSON.parse(text);
    if (!Number.isInteger(omitted)) return;
    message.context = messages.map(contextMessage);
    message.contextOmitted = omitted;
  } catch {
    // The message is more important than a context that cannot be read.
  }
}

function contextMessage(item: Fields): ContextMessage {
  const { id = 0, time_ms: timeMs = 0, to = "", text = "", cut = false, summary = false } = item;
  const types = [item, id, timeMs, to, text, cut, summary].map((value) => typeof value).join(" ");
  const { role = "" } = item;
  if (types !== "object number number string string boolean boolean" || typeof role !== "string")
    throw new TypeError("not a message of a context");
  return { id, timeMs, to, role, text, cut, summary };
}

/** The inverse of `messageFrom`. */
export function messageItem(message: Message): Fields {
  const { headers, contextOmitted: omitted } = message;
  const messages = message.context.map(({ timeMs, ...fields }) => ({ ...fields, time_ms: timeMs }));
  return {
    msg_id: message.msgId,
    create_time_ms: message.createTimeMs,
    headers:
      messages.length || omitted
        ? { ...headers, [CONTEXT]: JSON.stringify({ messages, omitted }) }
        : headers,
    key: message.key,
    tags: message.tags,
    task: message.task,
    priority: message.priority,
    payload: message.payload.toBase64(),
  };
}

/** The priorities of other brokers too. */
function priorityFrom(word: unknown): Priority {
  if (word === "high") return "critical";
  return PRIORITIES.includes(String(word)) ? (word as Priority) : "normal";
}

function integer(text: string | undefined): number {
  return text && /^\d+$/.test(text) ? Number(text) : 0;
}

function senderHeaders(headers: [string, string][]): Record<string, string> {
  return Object.fromEntries(headers.filter(([name]) => !MQ9_HEADERS.has(name.toLowerCase())));
}

/**
 * The requests of the client: one method per mq9 command.
 *
 * Every call has a deadline. Until the deadline, the client retries a request that the broker cannot serve at the moment; see
 * retry.ts. If the broker rejects a request, the call rejects with the error of the code (errors.ts).
 */

import { AckIds } from "./ack-ids.js";
import { knownKey } from "./agent-key.js";
import { Parcel, type Stored } from "./attachments.js";
import { Connection, type ConnectOptions, type Logger, type OpenRequest } from "./connection.js";
import { Attachment, type FileSource, isLocalFile } from "./content.js";
import { FETCH_MAX_WAIT_MS, TIMEOUT_MS } from "./defaults.js";
import {
  AlreadyExists,
  DeliveryLost,
  Forbidden,
  invalidRequest,
  isError,
  type Mq9Error,
  NotFound,
  RequestError,
  RequestTimeout,
  UnavailableError,
  unavailable,
} from "./errors.js";
import type { Reply } from "./frames.js";
import type { Health } from "./health.js";
import {
  AS_DEFAULTS,
  type MailboxOptions,
  type MailboxSettings,
  mailboxInfo,
  type PauseOptions,
  pauseFields,
  settingsFields,
} from "./mailbox-options.js";
import {
  type Address,
  type AgentFilter,
  type Agents,
  Capability,
  Mailbox,
  type MailboxInfo,
  type MailboxPage,
  type Message,
  type Payload,
  publicAddress,
  type Receipt,
} from "./message.js";
import { Names } from "./names.js";
import { Objects, referenceFields, type Uploader } from "./objects.js";
import { derivedAddresses, OwnAgents } from "./own-agents.js";
import { allMessages, firstMessages, type MessagePage, messagePage } from "./queries.js";
import { shortReason } from "./reason.js";
import { withRequestId } from "./request-ids.js";
import { Attempts, type CallOptions, Closed } from "./retry.js";
import { capabilityHeaders, ROUTE_ID, type Routing, routingFrom } from "./routing.js";
import { checkSealOptions, type Head, newHead, newId, Sealer } from "./sealing.js";
import { type DueOptions, dueFields, type Moment, momentS, toSeconds, wholeMs } from "./times.js";
import { onReceived, SendTrace, startMessageSpan } from "./tracing/message-spans.js";
import { currentParent, endAfter, isTracing } from "./tracing/opentelemetry.js";
import {
  checkMailbox,
  type Encoded,
  encodeMessage,
  type Fields,
  fetchBody,
  IdSource,
  jsonBody,
  leasedMessages,
  listedTags,
  replyFields,
  type SendItem,
  type SendOptions,
  type StartOptions,
  sendHeaders,
  subject,
} from "./wire.js";

const MODEL_PATIENCE = 4; // a broker may first load its language model, so REGISTER and DISCOVER have this many default deadlines
const ACK_IDS_MAX = 1000; // in one request

/** The options of a FETCH. */
export interface FetchOptions extends StartOptions, CallOptions {
  /** The broker leases the messages to this group. Without it, the broker records nothing. */
  groupName?: string;
  /** The maximum number of messages: 100. */
  numMsgs?: number;
  /** How long the broker waits for the first message: 500. */
  maxWaitMs?: number;
  /** The group starts again. */
  forceDeliver?: boolean;
  /** The tags apply to the whole group: other messages count neither for lag nor retention. */
  fixedTags?: boolean;
  /** Another member of the group gets the messages after this time: 30 000. */
  ackWaitMs?: number;
  /** Omit messages that are already leased to this connection. */
  hold?: boolean;
  /** Each message gets a fencing token. */
  fence?: boolean;
  /** Whether the consumer works on messages, whose leases a retry must not end. @internal */
  isBusy?: () => boolean;
  /** @internal */
  worker?: { worker?: string; agent: boolean; journal: number; version: string };
}

/** What happened to the messages of an ACK, as in docs/protocol/messages.md. */
export interface AckOptions extends CallOptions {
  outcome?: "done" | "retry" | "release" | "dead" | "working";
  reason?: string;
  delayMs?: number;
  /** Instead of `delayMs`: the time of the next delivery. */
  at?: Moment;
  fence?: string;
  /** With `working`: the new time of the lease. */
  ackWaitMs?: number;
  /** Messages that the broker stores in the same commit. */
  sends?: SendItem[];
  /** Whether the `reason` of a release has the text of an error. @internal */
  raised?: boolean;
  /** @internal */
  traceback?: string;
}

export interface QueryOptions extends CallOptions {
  key?: string;
  limit?: number;
  /** The earliest time of a message, in milliseconds since 1970. */
  since?: number;
  /** The smallest id of a message. */
  fromId?: number;
  tags?: Iterable<string>;
}

export interface DiscoverOptions extends CallOptions, AgentFilter {
  /** Compare only words, and not the meaning. */
  keywords?: boolean;
  /** 20 by default. */
  limit?: number;
  page?: number;
  tags?: Iterable<string>;
  status?: string;
  minScore?: number;
  /** Each agent has `match`: the skill, the sentence and the words that match. */
  explain?: boolean;
  /** Whether to include the agents of other clusters. */
  clusters?: boolean;
}

export interface CommandOptions extends CallOptions {
  msgId?: string;
  /** @internal */
  headers?: Record<string, string>;
  /** The lease to which the command attaches an agent. @internal */
  leaseId?: string;
  /** Added to the deadline. */
  waitMs?: number;
}

/** The reply to a FETCH. */
interface Fetched {
  messages: Message[];
  /** The length of their lease, if the broker says it. */
  leaseMs?: number;
  /** No matching message before the newest one is missing. */
  isComplete?: boolean;
}

/** The commands over one connection. `Client` adds closing, consumers, tasks, agents, schedules and webhooks. */
export class CommandClient {
  /** @internal */
  readonly logger: Logger;
  /** @internal */
  readonly ownAgents: OwnAgents;
  /** @internal */
  readonly sealer = new Sealer();
  /** @internal */
  readonly names = new Names(
    async (name, options) =>
      (await this.#command("AGENT.RESOLVE", [], { name }, options)).mail_address,
    (lookup, timeoutMs) => this.waitFor(lookup, timeoutMs),
  );
  /** @internal */
  readonly objects = new Objects(
    (target, payload, options, headers) =>
      this.#request(this.#attempts(options), target, payload, replyFields, headers),
    () => this.connection.payloadMax,
    this.names,
    (address) => this.ownAgents.complete(address),
  );
  /** @internal */
  protected readonly connection: Connection;
  /** The running calls with `sealFor`. The connection does not know them until they are sealed. @internal */
  protected readonly sealedCalls = new Set<Promise<unknown>>();
  /** The running calls that send a file. They make more requests, so the client must not close before their end. @internal */
  protected readonly fileCalls = new Set<Promise<unknown>>();
  /** A function that awaits I/O outside steps gets at least this time before its run suspends. @internal */
  busyMs = 1000;
  /**
   * How long a function may be busy outside steps if only a signal or a sleep would continue its
   * task. @internal
   */
  busyMsMax = 60_000;
  /** A worker waits so long for a task, because that is cheaper than a new run. @internal */
  lingerMs = 1000;
  /** When `drain` closes the client, by `performance.now`. @internal */
  drainEndMs?: number;
  /** @internal */
  isClosing = false;
  readonly #ids = new IdSource();
  readonly #ackIds = new AckIds(this.#ids);
  /** @internal */
  readonly timeoutMs: number;

  protected constructor(servers: string | Iterable<string>, options: ConnectOptions) {
    const given = options.logger ?? console;
    // The log of a program has more readers than its mailboxes, so it contains no owner token.
    const hide = (text: string) => text.replace(/~[\w-]+/g, "~(hidden)");
    this.logger = {
      warn: (text, ...cause) => given.warn(`mq9: ${hide(text)}`, ...cause),
      error: (text, ...cause) => given.error(`mq9: ${hide(text)}`, ...cause),
    };
    this.timeoutMs = options.timeoutMs ?? TIMEOUT_MS;
    this.connection = new Connection(servers, options, this.logger);
    this.ownAgents = OwnAgents.of(this.connection.where);
  }

  /** Whether the server checks who its clients are. @internal */
  get needsCredentials(): boolean {
    return this.connection.needsCredentials;
  }

  /** Whether the client is connected, and if not, why. It needs no I/O, so a probe can read it. */
  get health(): Health {
    return this.connection.health;
  }

  /** The number of connections so far: 1 after connecting, and one more after each reconnect. */
  get generation(): number {
    return this.connection.generation;
  }

  /**
   * The error of a waiting call whose own limit has passed with this failure. Programs poll until
   * they get no TIMEOUT, and must outlast an outage that is shorter than the client's deadline.
   * @internal
   */
  errorAtLimit(failure: unknown, startMs: number): unknown {
    if (!(failure instanceof UnavailableError) || failure instanceof Closed) return failure;
    const { isConnected, sinceMs, reconnects, lastError } = this.health;
    const ageMs = Math.max(
      this.connection.outage.onFailure(startMs, this.timeoutMs),
      isConnected ? 0 : Date.now() - sinceMs,
    );
    const isShort = ageMs < this.timeoutMs;
    if (!(failure instanceof RequestTimeout))
      return isShort ? new RequestTimeout("TIMEOUT", failure.text) : failure;
    // A reply that was lost with its link is a timeout, also if each new link is lost.
    const hasLostLink = reconnects > 0 && Date.now() - sinceMs < performance.now() - startMs;
    return isShort || !hasLostLink ? failure : unavailable(`${lastError}`);
  }

  /** See `Connection.waitFor`. @internal */
  waitFor<T>(requests: Promise<T>, timeoutMs: number): Promise<T> {
    return this.connection.waitFor(requests, timeoutMs);
  }

  #attempts(options: CallOptions, waitMs = 0): Attempts {
    if (this.isClosing) throw invalidRequest("the client is closed");
    const timeoutMs = (options.timeoutMs ?? this.timeoutMs) + waitMs;
    return new Attempts(timeoutMs, this.connection, options.signal);
  }

  #request<T>(
    attempts: Attempts,
    target: string,
    payload: Uint8Array,
    decode: (data: Uint8Array) => T,
    headers?: Record<string, string>,
  ): Promise<T> {
    const sent = withRequestId(target, headers);
    return attempts.run(() => this.connection.request(attempts, target, payload, sent), decode);
  }

  /**
   * Send a command that has no method of its own, for example `command("TASK.DELETE", [address, id])`. Returns the fields of
   * the reply.
   */
  async command(
    name: string,
    tokens: string[] = [],
    fields: object = {},
    options: CommandOptions = {},
  ): Promise<Fields> {
    const [first, ...others] = tokens;
    if (first === undefined) return await this.#command(name, tokens, fields, options);
    return await this.#atMailbox(first, options, (address) =>
      this.#command(name, [address, ...others], fields, options),
    );
  }

  #modelCommand(name: string, fields: object, options: CallOptions): Promise<Fields> {
    return this.command(name, [], fields, this.#forModel(options));
  }

  /** The options of a request for which the broker may have to load its embedding model. */
  #forModel<T extends CallOptions>(options: T): T {
    return { ...options, timeoutMs: options.timeoutMs ?? MODEL_PATIENCE * this.timeoutMs };
  }

  #command(
    name: string,
    tokens: string[],
    fields: object,
    options: CommandOptions,
  ): Promise<Fields> {
    let headers: Record<string, string> | undefined;
    if (options.msgId) headers = { ...options.headers, "mq9-msg-id": options.msgId };
    if (options.leaseId) headers = { ...options.headers, "mq9-lease": options.leaseId };
    const attempts = this.#attempts(options, options.waitMs);
    const [address, ...others] = tokens;
    const target = address === undefined ? subject(name) : this.#target(name, address, ...others);
    const { max_wait_ms: waitMs } = fields as Fields;
    if (!waitMs) return this.#request(attempts, target, jsonBody(fields), replyFields, headers);
    const body = () => jsonBody({ ...fields, max_wait_ms: attempts.restOfWaitMs(waitMs) });
    return attempts.run(
      () => this.connection.request(attempts, target, body(), headers),
      replyFields,
    );
  }

  /**
   * Run a command for the owner of a mailbox, which an address or a name selects. If the mailbox does not seem to exist, try the
   * agent key: it may belong to an agent that another program of this user runs.
   */
  #atMailbox<T>(
    mailAddress: Address,
    options: CallOptions,
    run: (address: string) => Promise<T>,
  ): Promise<T> {
    return this.names.use(String(mailAddress), options, (address) => {
      const used = this.ownAgents.complete(address);
      return run(address).catch(async (failure) => {
        const isMissing = isError(failure, "MAILBOX_NOT_FOUND");
        if (!isMissing || !(await this.#learnsToken(address, used, options))) throw failure;
        return run(address);
      });
    });
  }

  /** Whether there is a better address than `used`, which has failed. A concurrent call may have found it. */
  async #learnsToken(address: string, used: string, options: CallOptions): Promise<boolean> {
    return (await this.openWithKey(address, options)) || this.ownAgents.complete(address) !== used;
  }

  /** Whether the agent key opens this mailbox, and the client did not know it. @internal */
  async openWithKey(address: string, { timeoutMs, signal }: CallOptions): Promise<boolean> {
    const key = await knownKey();
    if (!key || !address || address.includes("~") || this.ownAgents.complete(address) !== address)
      return false;
    for (const complete of derivedAddresses(key, address)) {
      try {
        await this.exactMailboxInfo(complete, { timeoutMs, signal });
      } catch (failure) {
        if (failure instanceof NotFound || failure instanceof Forbidden) continue;
        throw failure;
      }
      this.ownAgents.open(complete);
      return true;
    }
    return false;
  }

  /** The subject of a command for the owner of a mailbox. For the agents of this program, the public address is enough. */
  #target(command: string, mailAddress: Address, ...tokens: string[]): string {
    return subject(command, this.ownAgents.complete(String(mailAddress)), ...tokens);
  }

  /**
   * Send a command that removes an agent, or something in a mailbox. If an earlier attempt lost its response, "not found" means
   * success. A missing mailbox does not: the address can be wrong.
   */
  async #remove(target: string, fields: object, options: CallOptions): Promise<void> {
    const attempts = this.#attempts(options);
    try {
      await this.#request(attempts, target, jsonBody(fields), replyFields);
    } catch (failure) {
      if (
        !(failure instanceof NotFound && attempts.responsesLost) ||
        failure.code === "MAILBOX_NOT_FOUND"
      )
        throw failure;
    }
  }

  /** Remove something with a command of the owner of a mailbox. @internal */
  protected async removeFrom(
    mailAddress: Address,
    command: string,
    fields: object,
    options: CallOptions,
  ): Promise<void> {
    await this.#atMailbox(mailAddress, options, (address) =>
      this.#remove(this.#target(command, address), fields, options),
    );
  }

  /** An idempotency key for one request and its retries. @internal */
  nextId(): string {
    return this.#ids.next();
  }

  // --- Mailboxes ------------------------------------------------------------------------------------------------

  /**
   * Create a mailbox.
   *
   * Without a name, the mailbox is private: only clients that know the complete address can read it. Give
   * `mailbox.sendAddress` to clients that may only send. Throws AlreadyExists if the mailbox exists, except with `existOk` or
   * `public`; then `isNew` is false.
   */
  async mailboxCreate(name?: string, options: MailboxOptions = {}): Promise<Mailbox> {
    const attempts = this.#attempts(options);
    const mayExist = options.existOk || options.public;
    const body = jsonBody({
      name,
      ttl: Math.ceil(toSeconds(options.ttlMs) ?? 0),
      desc: options.desc,
      public: options.public,
      private: options.private,
      exist_ok: options.existOk,
      must_match: (mayExist && !(AS_DEFAULTS in options)) || undefined,
      storage: options.storage,
      ...settingsFields(options),
      task_keep: toSeconds(options.taskKeepMs),
      group_keep: toSeconds(options.groupKeepMs),
      agent: options.agent,
    });
    try {
      const reply = await this.#request(attempts, subject("MAILBOX.CREATE"), body, replyFields);
      if (reply.is_agent_name) this.names.useAsAddress(reply.mail_address);
      return new Mailbox(
        reply.mail_address,
        reply.is_new ?? true,
        (reply.ttl ?? 0) * 1000,
        (reply.expires_at ?? 0) * 1000,
      );
    } catch (failure) {
      if (!(failure instanceof AlreadyExists && attempts.responsesLost)) throw failure;
      const note =
        "the response of an earlier attempt was lost, and that attempt may have created the mailbox";
      throw new AlreadyExists(failure.code, `${failure.text}; ${note}`);
    }
  }

  /** Mailboxes whose address begins with `prefix`, sorted: the public ones, or all if the server allows it. */
  async mailboxList(
    options: { prefix?: string; limit?: number; after?: string } & CallOptions = {},
  ): Promise<MailboxPage> {
    const { prefix, limit, after, ...call } = options;
    const reply = await this.command("MAILBOX.LS", [], { prefix, limit, after }, call);
    return { mailboxes: reply.mailboxes.map(mailboxInfo), next: reply.next ?? undefined };
  }

  /** The settings, sizes and consumer groups of one mailbox. Throws NotFound. */
  async mailboxInfo(mailAddress: Address, options: CallOptions = {}): Promise<MailboxInfo> {
    return mailboxInfo(await this.command("MAILBOX.INFO", [String(mailAddress)], {}, options));
  }

  /** Return the state of a mailbox, without trying the agent key. @internal */
  async exactMailboxInfo(mailAddress: string, options: CallOptions = {}): Promise<MailboxInfo> {
    return mailboxInfo(await this.#command("MAILBOX.INFO", [mailAddress], {}, options));
  }

  /** Change these settings of a mailbox, and keep the others. Returns what `mailboxInfo` returns. Throws NotFound. */
  async mailboxUpdate(mailAddress: Address, settings: MailboxSettings = {}): Promise<MailboxInfo> {
    return mailboxInfo(
      await this.command(
        "MAILBOX.UPDATE",
        [String(mailAddress)],
        settingsFields(settings),
        settings,
      ),
    );
  }

  /** Stop all deliveries of a mailbox or an agent. It still accepts work, and running attempts finish. */
  async mailboxPause(mailAddress: Address, options: PauseOptions = {}): Promise<void> {
    await this.command("MAILBOX.PAUSE", [String(mailAddress)], pauseFields(options), options);
  }

  /** End the pause of a mailbox, if it has one. */
  async mailboxResume(mailAddress: Address, options: CallOptions = {}): Promise<void> {
    await this.command("MAILBOX.RESUME", [String(mailAddress)], {}, options);
  }

  /** Remove a mailbox and all its messages. Throws NotFound. */
  async mailboxRemove(mailAddress: Address, options: CallOptions = {}): Promise<void> {
    await this.names.use(String(mailAddress), options, async (address) => {
      await this.#removeMailbox(address, options);
      this.ownAgents.onMailboxRemoved(address);
    });
  }

  async #removeMailbox(mailAddress: string, options: CallOptions): Promise<void> {
    const attempts = this.#attempts(options);
    const used = this.ownAgents.complete(mailAddress);
    try {
      await this.#request(
        attempts,
        this.#target("MAILBOX.REMOVE", mailAddress),
        jsonBody({}),
        replyFields,
      );
    } catch (failure) {
      if (!(failure instanceof NotFound)) throw failure;
      if (await this.#learnsToken(mailAddress, used, options))
        await this.#removeMailbox(mailAddress, options);
      else if (!attempts.responsesLost) throw failure; // otherwise that attempt has removed it
    }
  }

  /** Remove a consumer group that nobody needs. The mailbox then stores no messages for it any more. Throws NotFound. */
  async groupRemove(
    mailAddress: Address,
    groupName: string,
    options: CallOptions = {},
  ): Promise<void> {
    await this.removeFrom(mailAddress, "GROUP.REMOVE", { group_name: groupName }, options);
  }

  // --- Messages -------------------------------------------------------------------------------------------------

  /**
   * Store a message and return its id once it is durable.
   *
   * Retries within the call are safe, because every attempt has the same `mq9-msg-id`. To make retries safe across calls and
   * processes, pass your own `msgId`.
   */
  async send(
    mailAddress: Address | Capability,
    payload: Payload,
    options: SendOptions = {},
  ): Promise<Receipt> {
    return receiptFrom(await this.post(mailAddress, payload, options).catch(recommend("sendFile")));
  }

  /**
   * Send a file of up to 4 GiB, which the client reads piece by piece. The receiver uses `message.open` or `message.save`.
   *
   * A file with at most half of max_payload becomes an ordinary message. `timeoutMs` is the deadline of each request.
   */
  async sendFile(
    mailAddress: Address | Capability,
    file: FileSource,
    options: SendOptions = {},
  ): Promise<Receipt> {
    return receiptFrom(
      await this.postFiles(mailAddress, new Parcel(new Attachment(file), ""), options),
    );
  }

  /** Send a file or a value with files, as `post` sends other values. @internal */
  protected async postFiles(
    mailAddress: Address | Capability,
    parcel: Parcel,
    options: SendOptions,
    extra: Record<string, string> = {},
  ): Promise<Fields> {
    options = this.pinned(mailAddress, options);
    const call = this.#traced(mailAddress, options, extra, async (trace) => {
      const { value, headers } = await this.storeFiles(mailAddress, parcel, options);
      return this.#send(mailAddress, value, options, { extra: { ...extra, ...headers }, trace });
    });
    this.fileCalls.add(call);
    return call.finally(() => this.fileCalls.delete(call));
  }

  /** Upload the files of a payload. @internal */
  async storeFiles(
    mailAddress: Address | Capability,
    parcel: Parcel,
    options: SendOptions,
    parent?: Uploader,
  ): Promise<Stored> {
    // Wrong options must not cost an upload.
    checkSealOptions(options, "sealFor");
    sendHeaders(options);
    capabilityHeaders(mailAddress, options);
    const { sealFor, timeoutMs, signal } = options;
    const isSealed = sealFor !== undefined && sealFor !== null;
    if (isSealed) this.sealer.recipient(sealFor);
    let mailbox: Promise<string> | undefined;
    const store = async (content: FileSource) => {
      mailbox ??= this.mailboxOf(mailAddress, options);
      return this.objects.store(await mailbox, content, { isSealed, timeoutMs, signal }, parent);
    };
    if (!parcel.hasFiles) return { value: parcel.value, headers: {} };
    if (!isLocalFile(parcel.value)) return parcel.store(isSealed, store, String(mailAddress));
    const stored = await this.objects.inlineOr(parcel.value.source, signal, store);
    if (stored instanceof Uint8Array) return { value: stored, headers: {} };
    const [value, headers] = referenceFields(stored);
    return { value, headers, identity: stored.sha256 };
  }

  /**
   * Send a message with `extra` headers of the protocol, and return the fields of the reply.
   *
   * With `sealFor`, `head` replaces that of an ordinary message, and the result has its id as `sealed_id`. @internal
   */
  post(
    mailAddress: Address | Capability,
    payload: Payload,
    options: SendOptions,
    extra: Record<string, string> = {},
    head?: Head,
  ): Promise<Fields> {
    return this.#traced(mailAddress, options, extra, (trace) =>
      this.#send(mailAddress, payload, options, { extra, head, trace }),
    );
  }

  /** Call `send` in the span of its message, if it has one. */
  #traced(
    to: Address | Capability,
    options: SendOptions,
    extra: Record<string, string>,
    send: (trace?: SendTrace) => Promise<Fields>,
  ): Promise<Fields> {
    const parent = currentParent();
    if (!parent && !isTracing()) return send();
    const address = () => (to instanceof Capability ? "" : this.names.known(String(to)));
    const trace = SendTrace.begin(address(), { ...options.headers, ...extra }, parent);
    return endAfter(trace?.span, async () => {
      const reply = await send(trace);
      trace?.onReply(address(), reply);
      return reply;
    });
  }

  async #send(
    mailAddress: Address | Capability,
    payload: Payload,
    options: SendOptions,
    { extra, head, trace }: { extra: Record<string, string>; head?: Head; trace?: SendTrace },
  ): Promise<Fields> {
    checkSealOptions(options, "sealFor");
    const bytes = payload instanceof Blob ? await payload.arrayBuffer() : payload;
    const given = Object.assign(sendHeaders(options, this.nextId()), extra);
    const [raw, headers] = encodeMessage(bytes, trace?.addTo(given) ?? given);
    const send = (address: string, target = subject("MSG.SEND", address)) =>
      this.withSession(headers, options, () =>
        this.#post(address, target, [raw, headers], options, head),
      );
    if (!(mailAddress instanceof Capability))
      return await this.names.use(String(mailAddress), options, send);
    Object.assign(headers, capabilityHeaders(mailAddress, options));
    options = this.#forModel(options);
    return await send("", subject("AGENT.SEND"));
  }

  /** Send the new input of a task, encoded and sealed as in `post`. @internal */
  async postCorrection(
    [address, task]: [string, string],
    payload: Payload,
    options: SendOptions,
    { headers, head }: { headers: Record<string, string>; head?: Head },
  ): Promise<void> {
    const bytes = payload instanceof Blob ? await payload.arrayBuffer() : payload;
    const encoded = encodeMessage(bytes, { ...headers, "mq9-msg-id": this.nextId() });
    await this.names.use(address, options, (known) =>
      this.#post(known, this.#target("TASK.CORRECT", known, task), encoded, options, head),
    );
  }

  /** Options with which all requests for this Capability get the same agent. @internal */
  pinned(to: Address | Capability, options: SendOptions): SendOptions {
    if (!(to instanceof Capability)) return options;
    return {
      ...options,
      headers: { [ROUTE_ID]: options.msgId || this.nextId(), ...options.headers },
    };
  }

  /** Where messages with the options from `pinned` go. @internal */
  async mailboxOf(to: Address | Capability, options: SendOptions): Promise<string> {
    return to instanceof Capability
      ? (await this.#route(to, options, options.headers?.[ROUTE_ID])).mailAddress
      : String(to);
  }

  async #route(capability: Capability, options: SendOptions, routeId?: string): Promise<Routing> {
    const headers = {
      ...capabilityHeaders(capability, options),
      ...(routeId && { [ROUTE_ID]: routeId }),
    };
    const request = () =>
      this.#request(
        this.#attempts(this.#forModel(options)),
        subject("AGENT.ROUTE"),
        jsonBody({}),
        replyFields,
        headers,
      );
    return routingFrom(await this.withSession(headers, options, request));
  }

  /** Make a request after the header of its session has got an address. @internal */
  withSession<T>(
    headers: Record<string, string>,
    options: SendOptions,
    request: () => Promise<T>,
  ): Promise<T> {
    if (!options.session) return request();
    return this.names.use(String(options.session), options, (address) => {
      headers["mq9-session"] = address;
      return request();
    });
  }

  async #post(
    address: string,
    target: string,
    [raw, headers]: Encoded,
    options: SendOptions,
    head?: Head,
  ): Promise<Fields> {
    const attempts = this.#attempts(options);
    if (options.sealFor === undefined || options.sealFor === null)
      return await this.#request(attempts, target, raw, replyFields, headers);
    head ??= newHead("message", address, newId(options.msgId));
    const call = this.sealer
      .inOrder(this.sealer.sealMessage(options.sealFor, head, [raw, headers])) // once for all attempts
      .then(([envelope, sealedHeaders]) =>
        this.#request(attempts, target, envelope, replyFields, sealedHeaders),
      );
    this.sealedCalls.add(call);
    return { ...(await call.finally(() => this.sealedCalls.delete(call))), sealed_id: head.id };
  }

  /**
   * Messages, the most urgent first. Waits up to `maxWaitMs` for the first message; this time is added to the deadline.
   *
   * With a group, the broker leases the messages to this connection until the client acknowledges them (`ack`), returns them
   * (`nack`), or `ackWaitMs` passes.
   */
  async fetch(mailAddress: Address, options: FetchOptions = {}): Promise<Message[]> {
    checkSealOptions(options);
    const span = startMessageSpan("receive", String(mailAddress), currentParent(), {
      "messaging.consumer.group.name": options.groupName,
    });
    return endAfter(span, async () => {
      const { messages } = await this.fetchLeased(mailAddress, options);
      if (span) onReceived(span, messages);
      return messages;
    });
  }

  /** Fetch messages, with more facts about the reply. @internal */
  async fetchLeased(mailAddress: Address, options: FetchOptions): Promise<Fetched> {
    return this.#atMailbox(mailAddress, options, (address) => this.#fetch(address, options));
  }

  async #fetch(address: string, options: FetchOptions): Promise<Fetched> {
    const { maxWaitMs = FETCH_MAX_WAIT_MS } = options;
    const target = this.#target("MSG.FETCH", address);
    const attempts = this.#attempts(options, maxWaitMs);
    // A lost response may have leased messages to this connection. Without `hold`, the reply contains them again.
    // But that also ends the leases of running work, which the client renews after a reconnect.
    const holds = () => options.hold && (!attempts.responsesLost || options.isBusy?.());
    const body = () =>
      fetchBody({
        ...options,
        maxWaitMs: attempts.restOfWaitMs(maxWaitMs),
        hold: holds(),
      });
    const { messages, leaseMs, isComplete } = await attempts.run(
      () => this.connection.request(attempts, target, body()),
      leasedMessages,
    );
    await this.received(messages, address, Boolean(options.groupName));
    return { messages, leaseMs: options.ackWaitMs ?? leaseMs, isComplete };
  }

  /** Prepare fetched messages for the program: opened, with their content, and with the complete ids of their tasks. @internal */
  async received(messages: Message[], address: string, hasGroup: boolean): Promise<void> {
    await this.sealer.openMessages(messages, address, hasGroup);
    const mailAddress = publicAddress(address);
    for (const message of messages) {
      message.mailAddress = mailAddress;
      this.objects.attach(message);
      if (message.task) message.task = `${mailAddress}/${message.task}`;
    }
  }

  /** The FETCH of a window. @internal */
  openFetch(mailAddress: string, onReply: (reply: Reply | Mq9Error) => void): OpenRequest {
    return this.connection.openRequest(this.#target("MSG.FETCH", mailAddress), onReply);
  }

  /** Acknowledge a message of a window by its subject for this, without a reply. False if the client is not connected. @internal */
  report(outcome: string): boolean {
    return this.connection.publish(outcome);
  }

  /**
   * Acknowledge messages of a group, or report another outcome. Returns once this is durable.
   *
   * One id acknowledges that message and all messages before it in the same FETCH. Several ids, or an id with another option,
   * mean exactly these messages. Throws DeliveryLost if the broker delivers some of the messages again. Without `fence`, it has
   * acknowledged the others.
   */
  async ack(
    mailAddress: Address,
    groupName: string,
    msgId: number | Iterable<number>,
    options: AckOptions = {},
  ): Promise<void> {
    const span = startMessageSpan("ack", String(mailAddress), currentParent(), {
      "messaging.consumer.group.name": groupName,
      "messaging.message.id": typeof msgId === "number" ? String(msgId) : undefined,
    });
    await endAfter(span, () => this.settle(mailAddress, groupName, msgId, options));
  }

  /**
   * Report an outcome without a span, for the acknowledgements and renewals of the client.
   * @internal
   */
  async settle(
    mailAddress: Address,
    groupName: string,
    msgId: number | Iterable<number>,
    options: AckOptions = {},
  ): Promise<void> {
    const { timeoutMs, signal, outcome = "done", ...rest } = options;
    const fields = {
      group_name: groupName,
      outcome: outcome === "done" ? undefined : outcome,
      nack: ["retry", "release", "dead"].includes(outcome) || undefined, // for brokers that do not know `outcome`
      reason: shortReason(options.reason ?? "") || undefined,
      delay: toSeconds(options.delayMs),
      at: options.at === undefined ? undefined : momentS("at", options.at),
      fence: options.fence,
      ack_wait_ms: wholeMs(options.ackWaitMs),
      sends: options.sends,
      raised: options.raised,
      traceback: options.traceback,
    };
    const needsId = options.fence && outcome !== "working";
    const isSingle =
      options.outcome !== undefined || Object.values(rest).some((value) => value !== undefined);
    let lost: DeliveryLost | undefined;
    const selections = [...ackSelections(msgId, isSingle)];
    if (options.sends?.length && selections.length !== 1)
      throw invalidRequest(`an ACK with sends needs 1 to ${ACK_IDS_MAX} ids`);
    for (const selection of selections) {
      const attempts = this.#attempts({ timeoutMs, signal });
      try {
        await this.#atMailbox<unknown>(mailAddress, options, (address) => {
          const body = jsonBody({ ...fields, mail_address: address, ...selection });
          const send = (headers?: Record<string, string>) =>
            this.#request(attempts, this.#target("MSG.ACK", address), body, replyFields, headers);
          return needsId ? this.#ackIds.withId(body, send) : send();
        });
      } catch (failure) {
        if (!(failure instanceof DeliveryLost)) throw failure;
        lost = failure; // the remaining requests may contain ids that the broker can acknowledge
      }
    }
    if (lost) throw lost;
  }

  /** Return messages to a group: the broker delivers them again, at once or after `delayMs`. */
  async nack(
    mailAddress: Address,
    groupName: string,
    msgId: number | Iterable<number>,
    options: { delayMs?: number } & CallOptions = {},
  ): Promise<void> {
    await this.ack(mailAddress, groupName, msgId, { delayMs: 0, ...options, outcome: "retry" });
  }

  /**
   * The first `limit` stored messages that match all options, in order of their ids: 100 by
   * default. A shorter result is complete. Leases nothing and changes no group.
   */
  query(mailAddress: Address, options: QueryOptions = {}): Promise<Message[]> {
    return firstMessages(this, mailAddress, options);
  }

  /**
   * A loop over the messages of `query`, without a limit by default. It holds one page in memory,
   * and ends with the message that was the newest at its start.
   */
  queryAll(mailAddress: Address, options: QueryOptions = {}): AsyncGenerator<Message, void, void> {
    return allMessages(this, mailAddress, options);
  }

  /** One QUERY. @internal */
  async queryPage(mailAddress: Address, options: QueryOptions, paging = {}): Promise<MessagePage> {
    checkSealOptions(options);
    const { key, limit, since, tags, fromId } = options;
    const filters = { key, limit, since, tags, from_id: fromId };
    const body = jsonBody({ ...filters, ...paging, encoding: "base64" });
    return await this.#atMailbox(mailAddress, options, async (address) => {
      const page = await this.#request(
        this.#attempts(options),
        this.#target("MSG.QUERY", address),
        body,
        messagePage,
      );
      await this.sealer.openMessages(page.messages, address, false);
      for (const message of page.messages) {
        message.mailAddress = publicAddress(address);
        this.objects.attach(message);
      }
      return page;
    });
  }

  /** Delete one message. Throws NotFound. */
  async delete(mailAddress: Address, msgId: number, options: CallOptions = {}): Promise<void> {
    await this.#atMailbox(mailAddress, options, (address) =>
      this.#remove(this.#target("MSG.DELETE", address, String(msgId)), {}, options),
    );
  }

  /** Delete a delayed message, which its receipt or the `delayId` of it names. Throws NotFound if it is unknown, or due already. */
  async delayedCancel(
    mailAddress: Address,
    delayId: string | Receipt,
    options: CallOptions = {},
  ): Promise<void> {
    // Not as other removals: the broker remembers a cancellation, so NotFound for a repeated request means that it was too late.
    await this.command(
      "MSG.CANCEL",
      [checkMailbox(mailAddress, "delayedCancel"), delayToken(delayId)],
      {},
      options,
    );
  }

  /**
   * Make a delayed message due after `delayMs`, or `at` a time. Returns the new time in milliseconds since 1970. Throws NotFound if
   * the message is unknown, or due already.
   */
  async delayedMove(
    mailAddress: Address,
    delayId: string | Receipt,
    options: DueOptions & CallOptions = {},
  ): Promise<number> {
    const tokens = [checkMailbox(mailAddress, "delayedMove"), delayToken(delayId)];
    return (await this.command("MSG.MOVE", tokens, dueFields(options), options)).due_ms;
  }

  // --- Agents and access control --------------------------------------------------------------------------------

  /**
   * Register or replace an agent, and return the address to which others send. The card contains `name` or `mailbox`, and any
   * fields that describe the agent. Without `mailbox`, the broker makes the address from the name.
   */
  async agentRegister(agentCard: object, options: CallOptions = {}): Promise<string> {
    return (await this.register(agentCard, options)).mailbox;
  }

  /** Register an agent, and return all fields of the reply. @internal */
  register(agentCard: object, options: CommandOptions = {}): Promise<Fields> {
    return this.#asOwner(agentCard, options, (card) =>
      this.#modelCommand("AGENT.REGISTER", card, options),
    );
  }

  /** Send a command about an agent. The agent key gives the token of a forgotten one. */
  async #asOwner<T>(
    fields: object,
    options: CallOptions,
    send: (body: object) => Promise<T>,
  ): Promise<T> {
    const body: Fields = this.ownAgents.withOwner(fields);
    if (!this.ownAgents.hasForgotten) return send(body);
    const address = String(body.mailbox || (await this.names.lookUp(body.name ?? "", options)));
    if (address.includes("@")) return send(body);
    await this.openWithKey(address, options).catch((failure) => {
      if (!(failure instanceof RequestError)) throw failure; // the name of a new agent can be an invalid address
    });
    const isOwn = this.ownAgents.has(address);
    return send(isOwn ? { ...body, mailbox: this.ownAgents.complete(address) } : body);
  }

  /** Update the status of an agent, selected by its `name` or `mailbox`. This also renews its TTL. Throws NotFound. */
  async agentReport(report: object, options: CallOptions = {}): Promise<void> {
    await this.#asOwner(report, options, (body) => this.command("AGENT.REPORT", [], body, options));
  }

  /** Remove an agent from the registry. Throws NotFound. */
  async agentUnregister(
    mailbox?: Address,
    options: { name?: string } & CallOptions = {},
  ): Promise<void> {
    const selection = { mailbox: mailbox && String(mailbox), name: options.name };
    await this.#asOwner(selection, options, (body) =>
      this.#remove(subject("AGENT.UNREGISTER"), body, options),
    );
  }

  /** Agents that can do what `query` describes, the best match first. Without it: all agents, newest first. */
  async agentDiscover(query?: string, options: DiscoverOptions = {}): Promise<Agents> {
    const { keywords, limit = 20, page = 1, tags, status, minScore, explain, clusters } = options;
    const fields = {
      [keywords ? "text" : "semantic"]: query,
      limit,
      page,
      tags: listedTags(tags),
    };
    const more = { status, min_score: minScore, explain, clusters, ...filterFields(options) };
    const reply = await this.#modelCommand("AGENT.DISCOVER", { ...fields, ...more }, options);
    return {
      agents: reply.agents ?? [],
      total: reply.total ?? 0,
      partial: Boolean(reply.partial),
    };
  }

  /** A dry run: the agent that would get a request for this Capability or description now, and why. Throws NO_AGENT. */
  async agentRoute(
    capability: Capability | string,
    options: { session?: Address } & CallOptions = {},
  ): Promise<Routing> {
    return this.#route(
      capability instanceof Capability ? capability : new Capability(capability),
      options,
    );
  }

  /** The access document: the users and the grants, one in each line. */
  async accessGet(options: CallOptions = {}): Promise<string> {
    return (await this.command("ACCESS.GET", [], {}, options)).document;
  }

  /**
   * Replace the access document. `previous` is the document that `accessGet` returned before the change. Throws
   * UnavailableError if somebody else has changed the document meanwhile. Then read it and repeat the change.
   */
  async accessSet(document: string, previous: string, options: CallOptions = {}): Promise<void> {
    const attempts = this.#attempts(options);
    attempts.final = UnavailableError; // the same request would fail again
    await this.#request(
      attempts,
      subject("ACCESS.SET"),
      jsonBody({ document, previous }),
      replyFields,
    );
  }
}

function filterFields({ owner, verified }: AgentFilter): AgentFilter {
  return { owner: owner || undefined, verified: verified || undefined };
}

function receiptFrom(reply: Fields): Receipt {
  const { msg_id: msgId, duplicate, quarantined } = reply;
  const delayed = msgId < 0 && !quarantined;
  return {
    msgId,
    duplicate: Boolean(duplicate),
    delayed,
    quarantined: Boolean(quarantined),
    delayId: reply.delay_id ?? "",
    ...("agent" in reply && { mailAddress: reply.mail_address }),
  };
}

/** A handler that throws its error again, and names the call for files in PAYLOAD_TOO_LARGE. @internal */
export function recommend(call: string): (failure: unknown) => never {
  return (failure) => {
    if (!isError(failure, "PAYLOAD_TOO_LARGE")) throw failure;
    throw new RequestError(
      failure.code,
      `${failure.text}; send large content as a file, with \`${call}\``,
    );
  };
}

function delayToken(delayId: string | Receipt): string {
  const token = typeof delayId === "string" ? delayId : delayId?.delayId;
  if (!token)
    throw invalidRequest("this is no delayId: only the receipt of a `send` with `delayMs` has one");
  return token;
}

/** The fields of an ACK that select messages. The broker's fast path needs `msg_id` also in a batch. */
function* ackSelections(msgId: number | Iterable<number>, isSingle: boolean): Generator<object> {
  if (typeof msgId === "number" && !isSingle) {
    yield { msg_id: msgId };
    return;
  }
  const msgIds = typeof msgId === "number" ? [msgId] : [...msgId];
  for (let first = 0; first < msgIds.length; first += ACK_IDS_MAX) {
    const batch = msgIds.slice(first, first + ACK_IDS_MAX);
    yield { msg_id: batch.at(-1), msg_ids: batch, mode: "single" };
  }
}

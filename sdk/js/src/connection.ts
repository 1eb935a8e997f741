/**
 * One NATS connection: requests, their replies, and what happens to them when the connection breaks.
 *
 * All replies arrive in one wildcard inbox; a random token in the subject identifies the request. When the connection breaks,
 * every waiting request fails at once with `ResponseLost`, and the client reconnects. `generation` counts the connections.
 *
 * A broker of a cluster can suggest another one, which has the mailboxes of this connection. If a login there succeeds, new
 * requests wait, the broker closes the connection after its last reply, and the client continues at the suggested one.
 *
 * A server closes the connection after some errors, for example if a request exceeds a limit that the client does not know. All
 * requests that were waiting are then repeated, one of them for ever the wrong one. So the client sends each of these *suspects*
 * alone, with a PING. If the server closes the connection again before its PONG, only this request fails.
 */

import type { TokenFunction } from "./credentials.js";
import { SILENCE_MS } from "./defaults.js";
import { causesText, Dialer } from "./dialer.js";
import { Forbidden, invalidRequest, Mq9Error, RequestError, unavailable } from "./errors.js";
import { isNoResponders, type Reply } from "./frames.js";
import { type ConnectionListener, type Health, HealthTracker } from "./health.js";
import type { Link } from "./link.js";
import { LinkSilent, LinkWatcher } from "./link-watcher.js";
import { STAGGER_MS } from "./race.js";
import { Attempts, Closed, Event, LinkRejected, Outage, ResponseLost } from "./retry.js";
import { newToken, randomHex } from "./wire.js";

const TENANT = /^[a-z0-9]{1,32}$/;
const END_PAUSE_MS = 250; // between two attempts to end a FETCH: it may not wait yet, or be repeated after a reconnect
const FETCH = "$mq9.AI.MSG.FETCH.";
/** The subjects of the requests that can wait, with their address. */
const WAITS =
  /^\$mq9\.AI\.(?:MSG\.FETCH\.(.+)|(?:TASK\.GET|TASK\.STREAM|TASKGROUP\.GET)\.(.+)\.[^.]+)$/;
const LATE_MS = 10_000; // in a cluster, a message of a window can follow its last reply
const SUGGESTION = "move"; // the token of the subject that gets the address of a better broker
const INBOX_END = "-p-move"; // asks for suggestions, and says that the client stays on its path
const EXPIRED = /authentication expired/i; // no request has caused this error
const LEAVE = "$mq9.AI.CONNECTION.MOVE";
const MOVE_PAUSE_MS = 60_000; // between two suggestions that the client follows
const LEAVE_TIMEOUT_MS = 2000; // a broker closes the connection one second after LEAVE at the latest
const SUBJECT_BYTES_MAX = 1024; // four times the longest address
const HEADERS_BYTES_MAX = 16 * 1024; // the broker rejects a command with more

const encoder = new TextEncoder();
const decoder = new TextDecoder();

/** Where the client reports what no call can return, for example that a consumer retries. `console` is one. */
export interface Logger {
  warn(text: string, cause?: unknown): void;
  error(text: string, cause?: unknown): void;
}

/** Certificates and keys are in PEM format. Only Node.js, Deno and Bun use these options; browsers have their own. */
export interface TlsOptions {
  /** Trusted certificates, instead of those of the system. */
  ca?: string;
  /** The certificate and the key of the client. */
  cert?: string;
  key?: string;
  /** The name in the certificate of the server, if it is not the host of the URL. */
  servername?: string;
}

/** How to connect. */
export interface ConnectOptions {
  /** The default deadline of a call: 5000. */
  timeoutMs?: number;
  /** The deadline for the first connection: 5000. */
  connectTimeoutMs?: number;
  /** The number of attempts for each server after the connection is lost; unlimited by default. */
  reconnectAttempts?: number;
  /** The pause between attempts: 250. */
  reconnectDelayMs?: number;
  /** If calls wait and no data arrives for this time, the client checks whether the broker still responds: 2000. */
  silenceMs?: number;
  user?: string;
  password?: string;
  /** A file with the password. Like all files here, each dial reads it anew. */
  passwordFile?: string;
  /** A function is called for each login, so that it can return a new token. */
  token?: string | TokenFunction;
  tokenFile?: string;
  /** A `.creds` file of a NATS user, or a file with the seed of an nkey: its path, or its content as in browsers. */
  credentials?: string;
  /** For sealed messages: the key file of this program. Its path, or its content as in browsers; MQ9_KEY by default. */
  key?: string;
  /** The list with the public keys of other agents, in the same forms; MQ9_AGENTS by default. */
  agents?: string;
  /** With this option, or with a `tls://` URL, the client sends nothing to a server without TLS. */
  tls?: TlsOptions;
  /** A PEM file with the trusted certificates. Like the next two, it requires TLS. */
  tlsCa?: string;
  /** A PEM file with the certificate of the client. */
  tlsCert?: string;
  /** A PEM file with its key; by default that of the certificate. */
  tlsKey?: string;
  /** Require TLS, and begin the handshake at once. Without it, the client detects a server that expects this. */
  tlsFirst?: boolean;
  /**
   * Whether failover and moves use the addresses that brokers announce. The default is MQ9_ANNOUNCED_SERVERS, or else "auto":
   * only if the client has dialed a broker directly, and not through a load balancer or a tunnel.
   */
  announcedServers?: "auto" | "follow" | "ignore";
  /** The name of the connection in the monitoring: "mq9-js". */
  name?: string;
  /** "_INBOX" by default. */
  inboxPrefix?: string;
  /** The broker adds this prefix to all addresses and names: MQ9_TENANT by default. It replaces `inboxPrefix`. */
  tenant?: string;
  /** Called for the first connection, and whenever `state` or `lastError` changes. */
  onConnection?: ConnectionListener;
  /** `console` by default. */
  logger?: Logger;
}

/** A request that waits for its reply. */
interface PendingRequest {
  subject: string;
  /** When the request began, by `performance.now`. A window has no such time. */
  startMs?: number;
  resolve(reply: Reply): void;
  reject(failure: Mq9Error): void;
}

/** A request that gets any number of replies. @internal */
export interface OpenRequest {
  /** Send the request, or replace it. */
  send(payload: Uint8Array): void;
  /** Expect no more replies. Those that arrive within LATE_MS are still reported. */
  end(): void;
}

/** @internal */
export class Connection {
  readonly outage = new Outage();
  /** The number of connections so far. */
  generation = 0;
  /** How long the connection's links have been congested so far. */
  congestedMs = 0;
  readonly #dialer: Dialer;
  readonly #tracker: HealthTracker;
  readonly #silenceMs: number;
  readonly #pending = new Map<string, PendingRequest>(); // by token
  readonly #late = new Map<string, PendingRequest>(); // open requests that have ended
  readonly #connected = new Event(); // also set when the connection is closed
  readonly #idle = new Event();
  readonly #closed = new Event();
  readonly #inbox: string;
  #checking: Promise<void> = Promise.resolve(); // one suspect at a time
  #nextMoveMs = 0;
  #hasGivenUp = false; // no attempt to reconnect is left
  #link?: Link; // the latest one
  #watcher?: LinkWatcher; // of this link
  #moving?: Promise<Link | undefined>; // to the suggested broker

  constructor(servers: string | Iterable<string>, options: ConnectOptions, logger: Logger) {
    if (options.tenant && !TENANT.test(options.tenant))
      throw invalidRequest("the name of a tenant has 1 to 32 lowercase letters or digits");
    const prefix = options.tenant
      ? `_INBOX_TENANT.${options.tenant}`
      : (options.inboxPrefix ?? "_INBOX");
    if (/[\s*>]/.test(prefix))
      throw invalidRequest("`inboxPrefix` cannot contain white space or wildcards");
    this.#inbox = `${prefix}.${randomHex(11)}${INBOX_END}.`;
    this.#dialer = new Dialer(servers, options, prefix);
    this.#silenceMs = options.silenceMs ?? SILENCE_MS;
    this.#tracker = new HealthTracker(this.where, logger, options.onConnection);
  }

  // --- Opening and closing --------------------------------------------------------------------------------------

  /**
   * Connect. Throws UNAVAILABLE if no server answers, FORBIDDEN if a server rejects the
   * credentials, INVALID_REQUEST if one cannot be read, and BROKER_TOO_OLD.
   */
  async open(): Promise<void> {
    await this.#dialer.credentials.checkFiles();
    try {
      void this.#keepConnected(await this.#dialer.connect(this.#dialer.paths.inOrder()));
    } catch (failure) {
      throw this.#connectError(failure as AggregateError);
    }
  }

  #connectError(failure: AggregateError): Mq9Error {
    const ownError = failure.errors.find((each) => each instanceof Mq9Error);
    if (ownError) return ownError;
    const text = causesText(failure.errors);
    const cause = failure.errors.length === 1 ? failure.errors[0] : failure;
    if (/authorization|authentication/i.test(text)) {
      return new Forbidden("FORBIDDEN", "not allowed: the server rejected these credentials", {
        cause,
      });
    }
    const advice = text === "connection refused" ? ": start a server with `mq9 server`" : "";
    return unavailable(`cannot connect to ${this.where}: ${text}${advice}`, cause);
  }

  /** The servers, for messages. */
  get where(): string {
    return this.#dialer.paths.configured.map(({ url }) => url).join(", ");
  }

  get health(): Health {
    return this.#tracker.health;
  }

  /** Whether the server checks who its clients are. */
  get needsCredentials(): boolean {
    return this.#link?.info.auth_required ?? false;
  }

  /** The setting max_payload of the server. */
  get payloadMax(): number {
    return this.#link?.info.max_payload ?? 0;
  }

  get isClosed(): boolean {
    return !this.#link || this.#closed.isSet;
  }

  /** Wait until every running request has its reply. A FETCH waits for no more messages. */
  async waitIdle(): Promise<void> {
    while (this.#pending.size) {
      for (const [token, { subject }] of this.#pending)
        if (subject.startsWith(FETCH)) this.#endWait(token, subject);
      this.#idle.clear();
      await this.#idle.wait(END_PAUSE_MS);
    }
  }

  /**
   * Ends the wait of a request at the broker, so that it gets its reply at once and frees its
   * place.
   */
  #endWait(token: string, subject: string): void {
    const found = WAITS.exec(subject);
    if (found)
      this.publish(
        `$mq9.AI.WAIT.END.${found[1] ?? found[2]}`,
        new TextEncoder().encode(this.#inbox + token),
      );
  }

  /** Close now. Waiting requests fail. Further calls have no effect. */
  async close(): Promise<void> {
    this.#closed.set();
    this.#tracker.onClosed();
    this.#dialer.cancel();
    this.#dialer.paths.close();
    this.#connected.set(); // wakes the callers that wait for a connection
    await this.#link?.close();
    this.#failAll(() => this.#closedError());
  }

  // --- Links and their events -----------------------------------------------------------------------------------

  /** Replace each lost link, until the client closes or has no attempts left. */
  async #keepConnected(first: Link): Promise<void> {
    let link: Link | undefined = first;
    while (link && !this.#closed.isSet) {
      // A server that drops each client must not cause a busy loop.
      const earliestMs = performance.now() + Math.min(this.#dialer.pauseMs, STAGGER_MS);
      await this.#use(link);
      this.#dialer.cancel(); // the reconnect must not wait for a suggested broker
      link = (await this.#moving) ?? (await this.#reconnect(link, earliestMs));
      this.#moving = undefined;
    }
    link?.abort();
    this.#hasGivenUp = !this.#closed.isSet;
    await this.close();
  }

  /** Send all requests over this link, until it is lost. */
  async #use(link: Link): Promise<void> {
    this.#link = link;
    this.#dialer.paths.onLogin(link);
    link.subscribe(`${this.#inbox}*`, {
      onReply: (reply) => this.#onReply(link, reply),
      onForbidden: (subject) => this.#onForbidden(subject),
      onInfo: () => this.#dialer.paths.onInfo(link),
    });
    this.generation += 1;
    this.#connected.set();
    this.#watcher = new LinkWatcher(link, this.#silenceMs, {
      expectsReplies: () => this.#pending.size > 0,
      oldestRequestMs: () => this.#oldestRequestMs(),
      onCongested: (durationMs) => {
        this.congestedMs += durationMs;
      },
    });
    this.#tracker.onConnected(link.server.url);
    await link.lost.wait();
    this.#watcher.stop();
    if (this.isClosed) return;
    this.#connected.clear();
    const mayBlameRequest = link.serverError && !EXPIRED.test(link.serverError);
    this.#failAll(() =>
      mayBlameRequest
        ? new LinkRejected("UNAVAILABLE", `unavailable: the connection broke: ${link.serverError}`)
        : responseLost("the connection broke"),
    );
  }

  #oldestRequestMs(): number | undefined {
    for (const { startMs } of this.#pending.values()) if (startMs !== undefined) return startMs;
    return undefined;
  }

  async #reconnect(lost: Link, earliestMs: number): Promise<Link | undefined> {
    const cause = lost.serverError || causesText([lost.cause]);
    // A broker also closes the connection when a token expires. Only a failed dial shows a problem.
    this.#tracker.onFailure(cause, { isLogged: lost.cause instanceof LinkSilent });
    await this.#closed.wait(Math.max(earliestMs - performance.now(), 0));
    if (this.isClosed) return undefined;
    const onFailure = (causes: string) => this.#tracker.onFailure(causes, { isLogged: true });
    return this.#dialer.reconnect(onFailure).catch(() => undefined);
  }

  #onForbidden(subject: string): void {
    for (const request of this.#pending.values()) {
      // If the server rejects the inbox, no reply can arrive.
      if (request.subject === subject || subject.startsWith(this.#inbox)) {
        request.reject(
          new Forbidden("FORBIDDEN", `not allowed: permissions violation for ${request.subject}`),
        );
      }
    }
  }

  #onReply(link: Link, reply: Reply): void {
    const token = reply.subject.slice(this.#inbox.length);
    if (token === SUGGESTION) this.#onSuggestion(link, decoder.decode(reply.data));
    (this.#pending.get(token) ?? this.#late.get(token))?.resolve(reply);
  }

  #failAll(failure: () => Mq9Error): void {
    for (const request of this.#pending.values()) request.reject(failure());
  }

  #closedError(): Mq9Error {
    const reason = this.#link ? `the connection to ${this.where} is closed` : "not connected yet";
    const cause = this.#hasGivenUp ? `: ${this.health.lastError}` : "";
    return new Closed("UNAVAILABLE", `unavailable: ${reason}${cause}`);
  }

  // --- Moving to another broker ---------------------------------------------------------------------------------

  #onSuggestion(link: Link, address: string): void {
    const server = this.#dialer.paths.find(address); // others can publish to the inbox too
    if (!server || performance.now() < this.#nextMoveMs) return;
    this.#nextMoveMs = performance.now() + MOVE_PAUSE_MS;
    this.#moving = this.#dialer.connect([server]).then(
      (next) => this.#leave(link).then(() => next),
      () => undefined,
    );
  }

  async #leave(link: Link): Promise<void> {
    if (this.publish(LEAVE)) this.#connected.clear();
    await link.lost.wait(LEAVE_TIMEOUT_MS);
    link.abort();
  }

  // --- Requests -------------------------------------------------------------------------------------------------

  /** Wait until the connection is established, or the client has stopped reconnecting. */
  async #waitConnected(attempts: Attempts): Promise<void> {
    attempts.setBlocked(() => this.#tracker.notConnected);
    await attempts.wait<void>((resolve) => this.#connected.wait().then(resolve));
    attempts.setBlocked();
  }

  /**
   * Wait for requests that must go on, or that other calls share. After `timeoutMs`, throws the
   * error that a request with this deadline would get.
   */
  waitFor<T>(requests: Promise<T>, timeoutMs: number): Promise<T> {
    const attempts = new Attempts(timeoutMs, this);
    attempts.setBlocked(() => (this.#connected.isSet ? undefined : this.#tracker.notConnected));
    return attempts.follow(requests);
  }

  /** Publish a message that gets no reply. Returns false if the client is not connected. */
  publish(subject: string, payload?: Uint8Array, reply?: string): boolean {
    if (!this.#connected.isSet || this.isClosed) return false;
    this.#link?.publish(subject, reply, payload);
    return true;
  }

  /** A request with any number of replies. `onReply` gets an error if the connection breaks; nothing is repeated. */
  openRequest(subject: string, onReply: (reply: Reply | Mq9Error) => void): OpenRequest {
    const token = newToken();
    const request = { subject, resolve: onReply, reject: onReply };
    this.#pending.set(token, request);
    return {
      send: (payload) => {
        if (!this.publish(subject, payload, this.#inbox + token))
          onReply(responseLost("the connection broke"));
      },
      end: () => {
        this.#forget(token);
        this.#late.set(token, request);
        (setTimeout(() => this.#late.delete(token), LATE_MS) as { unref?(): void }).unref?.();
      },
    };
  }

  #forget(token: string): void {
    this.#pending.delete(token);
    if (!this.#pending.size) this.#idle.set();
  }

  /**
   * Publish a request and wait for the reply.
   *
   * Throws ResponseLost if the connection breaks, UNAVAILABLE if no broker serves the subject, FORBIDDEN if the server
   * rejects the subject, and PAYLOAD_TOO_LARGE.
   */
  request(
    attempts: Attempts,
    subject: string,
    payload: Uint8Array,
    headers?: Record<string, string>,
  ): Promise<Uint8Array> {
    if (!attempts.isSuspect) return this.#send(attempts, subject, payload, headers);
    return this.#startCheck(attempts).then((end) =>
      this.#send(attempts, subject, payload, headers, end).finally(end),
    );
  }

  /** Wait until no other suspect is being checked. The caller must call the result. */
  async #startCheck(attempts: Attempts): Promise<() => void> {
    const previous = this.#checking;
    const ended = new Event();
    this.#checking = previous.then(() => ended.wait());
    try {
      await attempts.wait<void>((resolve) => previous.then(resolve));
    } catch (failure) {
      ended.set();
      throw failure;
    }
    return () => ended.set();
  }

  async #send(
    attempts: Attempts,
    subject: string,
    payload: Uint8Array,
    headers?: Record<string, string>,
    endCheck?: () => void,
  ): Promise<Uint8Array> {
    while (!this.#connected.isSet && this.#link) await this.#waitConnected(attempts);
    const link = this.#link;
    if (!link || this.isClosed) throw this.#closedError();
    const block = headers && headerBlock(headers);
    checkSizes(
      subject,
      payload,
      block?.length ?? 0,
      link.info.max_payload ?? Number.POSITIVE_INFINITY,
    );
    const { token } = attempts;
    let isChecked = !endCheck;
    const onPong = () => {
      isChecked = true;
      endCheck?.();
    };
    const write = () => {
      attempts.setBlocked();
      link.publish(subject, this.#inbox + token, payload, block);
      if (endCheck) link.ping(onPong);
    };
    try {
      const reply = await attempts.wait<Reply>((resolve, reject) => {
        this.#pending.set(token, { subject, resolve, reject, startMs: performance.now() });
        this.#watcher?.onRequest();
        if (link.hasCapacity) return write();
        attempts.setBlocked(() => `the connection to ${this.where} has no room for the request`);
        link.writeInTurn(write);
      });
      if (isNoResponders(reply)) {
        throw unavailable(`${this.where} has no mq9 broker that answers on ${subject}`);
      }
      return reply.data;
    } catch (failure) {
      if (link.cancelWrite(write)) {
        attempts.setBlocked();
        // The broker has not seen the request, so it has had no effect, and is no suspect.
        throw failure instanceof ResponseLost ? unavailable(this.#tracker.notConnected) : failure;
      }
      if (attempts.signal?.aborted) this.#endWait(token, subject);
      if (isChecked || !(failure instanceof LinkRejected)) throw failure;
      throw invalidRequest(`the server has closed the connection because of it: ${failure.text}`);
    } finally {
      this.#forget(token);
    }
  }
}

/** The headers of a request as bytes, if it has any. Throws INVALID_HEADER. */
function headerBlock(fields: Record<string, string>): Uint8Array | undefined {
  let lines = "";
  for (const [name, value] of Object.entries(fields)) {
    const line = `${name}: ${String(value).trim()}`;
    if (/[\r\n]/.test(line))
      throw new RequestError("INVALID_HEADER", `invalid header ${name}: it contains a line break`);
    lines += `${line}\r\n`;
  }
  if (!lines) return undefined;
  const block = encoder.encode(`NATS/1.0\r\n${lines}\r\n`);
  if (block.length > HEADERS_BYTES_MAX) {
    const [longest] =
      Object.entries(fields).sort(([, one], [, other]) => other.length - one.length)[0] ?? [];
    const reason = `all headers together have ${block.length} bytes, and the limit is ${HEADERS_BYTES_MAX}`;
    throw new RequestError("INVALID_HEADER", `invalid header ${longest}: ${reason}`);
  }
  return block;
}

/** A server closes the connection of a client that exceeds its limits, so the client must know them. */
function checkSizes(
  subject: string,
  payload: Uint8Array,
  headerBytes: number,
  payloadMax: number,
): void {
  const subjectBytes = utf8Length(subject);
  if (subjectBytes > SUBJECT_BYTES_MAX) {
    const reason = `the subject has ${subjectBytes} bytes, and the limit is ${SUBJECT_BYTES_MAX}`;
    throw new RequestError("INVALID_ADDRESS", `invalid mail_address: ${reason}`);
  }
  if (payload.length + headerBytes > payloadMax) {
    const size =
      payload.length > payloadMax ? payload.length : `${payload.length} + ${headerBytes} header`;
    throw new RequestError(
      "PAYLOAD_TOO_LARGE",
      `payload too large: ${size} bytes, limit ${payloadMax}`,
    );
  }
}

/** The size of a text as UTF-8. `encode` allocates a buffer, which is expensive. */
function utf8Length(text: string): number {
  return /[\u0080-\uffff]/.test(text) ? encoder.encode(text).length : text.length;
}

function responseLost(reason: string): Mq9Error {
  return new ResponseLost("UNAVAILABLE", `unavailable: ${reason}`);
}

/**
 * One NATS connection: requests, their replies, and what happens to them when the connection breaks.
 *
 * All replies arrive in one wildcard inbox; a random token in the subject identifies the request. When the connection breaks,
 * every waiting request fails at once with `ResponseLost`, and nats.js reconnects. `generation` counts the connections.
 *
 * A broker of a cluster can suggest another one, which has the mailboxes of this connection. If a login there succeeds, new
 * requests wait, the broker closes the connection after its last reply, and nats.js reconnects to the suggested one.
 *
 * A server closes the connection after some errors, for example if a request exceeds a limit that the client does not know. All
 * requests that were waiting are then repeated, one of them for ever the wrong one. So the client sends each of these *suspects*
 * alone, with a PING. If the server closes the connection again before its PONG, only this request fails.
 */

import {
  type ConnectionOptions,
  headers,
  type Msg,
  type NatsConnection,
  type Server as NatsServer,
  PermissionViolationError,
  wsconnect,
} from "@nats-io/nats-core";
import { authenticatorOf } from "./credentials.js";
import { Forbidden, invalidRequest, type Mq9Error, RequestError, unavailable } from "./errors.js";
import { type Attempts, Closed, Event, LinkRejected, ResponseLost } from "./retry.js";
import { newToken, randomHex } from "./wire.js";

const TENANT = /^[a-z0-9]{1,32}$/;
export const DEFAULT_URL = "nats://127.0.0.1:4222";
const NO_RESPONDERS = 503;
const END_PAUSE_MS = 250; // between two attempts to end a FETCH: it may not wait yet, or be repeated after a reconnect
const FETCH = "$mq9.AI.MSG.FETCH.";
/** The subjects of the requests that can wait, with their address. */
const WAITS = /^\$mq9\.AI\.(?:MSG\.FETCH\.(.+)|(?:TASK\.GET|TASK\.STREAM|TASKGROUP\.GET)\.(.+)\.[^.]+)$/;
const LATE_MS = 10_000; // in a cluster, a message of a window can follow its last reply
const SUGGESTION = "move"; // the token of the subject that gets the address of a better broker, and the end of the inbox's name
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
  /** The number of attempts after the connection is lost; unlimited by default. */
  reconnectAttempts?: number;
  /** The pause between attempts: 250. */
  reconnectDelayMs?: number;
  /** If calls wait and no data arrives for this time, the client checks whether the broker still responds: 2000. */
  silenceMs?: number;
  user?: string;
  password?: string;
  token?: string;
  /** A `.creds` file of a NATS user, or a file with the seed of an nkey: its path, or its content as in browsers. */
  credentials?: string;
  /** For sealed messages: the key file of this program. Its path, or its content as in browsers; MQ9_KEY by default. */
  key?: string;
  /** The list with the public keys of other agents, in the same forms; MQ9_AGENTS by default. */
  agents?: string;
  /** With this option, or with a `tls://` URL, the client sends nothing to a server without TLS. */
  tls?: TlsOptions;
  /** The name of the connection in the monitoring: "mq9-js". */
  name?: string;
  /** "_INBOX" by default. */
  inboxPrefix?: string;
  /** The broker adds this prefix to all addresses and names: MQ9_TENANT by default. It replaces `inboxPrefix`. */
  tenant?: string;
  /** `console` by default. */
  logger?: Logger;
}

interface Server {
  /** Without the credentials. */
  url: string;
  user?: string;
  password?: string;
}

/** The URLs in `servers`: a list, or one string with commas. Throws INVALID_REQUEST if one is not a server URL. */
export function serverList(servers: string | Iterable<string>): Server[] {
  const parts = (typeof servers === "string" ? servers.split(",") : [...servers]).map((part) => part.trim()).filter(Boolean);
  if (!parts.length) throw invalidRequest("no server URL");
  return parts.map((part) => {
    const text = part.includes("://") ? part : `nats://${part}`;
    const [, scheme, credentials, host] = /^(nats|tls|ws|wss):\/\/(?:(.*)@)?([^@]+)$/.exec(text) ?? [];
    if (!host || !URL.canParse(`http://${host}`) || new URL(`http://${host}`).port === "0") {
      throw invalidRequest(`not a server URL: ${text.replace(/\/\/.*@/, "//")}`);
    }
    const [, user, password] = /^([^:]*)(?::(.*))?$/s.exec(credentials ?? "") ?? []; // a password can contain colons
    return { url: `${scheme}://${host}`, user: decoded(user), password: decoded(password) };
  });
}

/** A part of a URL without its encoding. A `%` that encodes nothing stays. */
function decoded(text: string | undefined): string | undefined {
  return text?.replace(/(?:%[0-9a-f]{2})+/gi, (encoded) => {
    try {
      return decodeURIComponent(encoded);
    } catch {
      return encoded;
    }
  });
}

/** A request that waits for its reply. */
interface PendingRequest {
  subject: string;
  resolve(msg: Msg): void;
  reject(failure: Mq9Error): void;
}

/** One of the replies to an open request. @internal */
export interface Reply {
  /** The header block; empty if there is none. */
  headers: string;
  data: Uint8Array;
  replyTo: string;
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
  /** The number of connections so far. */
  generation = 0;
  readonly #servers: string[];
  readonly #options: ConnectionOptions;
  readonly #silenceMs: number;
  readonly #credentials?: string;
  readonly #pending = new Map<string, PendingRequest>(); // by token
  readonly #late = new Map<string, PendingRequest>(); // open requests that have ended
  readonly #connected = new Event(); // also set when the connection is closed
  readonly #idle = new Event();
  #inbox = "";
  #firstPayloadMax = 0; // nats.js does not know the setting while it reconnects
  #serverError = ""; // the last one of this connection
  #checking: Promise<void> = Promise.resolve(); // one suspect at a time
  #nextMoveMs = 0;
  #target = ""; // the server for the next attempt to reconnect
  #nats?: NatsConnection;
  #watcher?: ReturnType<typeof setInterval>;

  constructor(
    servers: string | Iterable<string>,
    options: ConnectOptions,
    private readonly logger: Logger,
  ) {
    if (options.tenant && !TENANT.test(options.tenant))
      throw invalidRequest("the name of a tenant has 1 to 32 lowercase letters or digits");
    const list = serverList(servers);
    this.#servers = list.map(({ url }) => url);
    this.#silenceMs = options.silenceMs ?? 2000;
    this.#credentials = options.credentials;
    const { user, password } = options.user ? options : (list.find((server) => server.user) ?? {});
    const token = options.token ?? (password === undefined ? user : undefined); // a URL can contain a token
    const delayMs = options.reconnectDelayMs ?? 250;
    this.#options = {
      servers: this.#servers,
      name: options.name ?? "mq9-js",
      timeout: options.connectTimeoutMs ?? 5000,
      maxReconnectAttempts: options.reconnectAttempts ?? -1,
      // Random by 10 %, so that the clients of a restarted broker do not all reconnect at the same time.
      reconnectDelayHandler: () => delayMs * (0.9 + 0.2 * Math.random()),
      reconnectToServer: (pool) => {
        const server = pool.find(({ listen }) => listen === this.#target);
        this.#target = "";
        return server ?? null;
      },
      ignoreAuthErrorAbort: true,
      inboxPrefix: options.tenant ? `_INBOX_TENANT.${options.tenant}` : (options.inboxPrefix ?? "_INBOX"),
      ...(token === undefined ? { user, pass: password } : { token }),
    };
    if (options.tls || list.some(({ url }) => url.startsWith("tls://"))) this.#options.tls = { ...options.tls };
  }

  // --- Opening and closing --------------------------------------------------------------------------------------

  /** Connect. Throws UNAVAILABLE if no server answers, and FORBIDDEN if a server rejects the credentials. */
  async open(): Promise<void> {
    if (this.#credentials) this.#options.authenticator = await authenticatorOf(this.#credentials);
    const connecting = dial(this.#options);
    let timer: ReturnType<typeof setTimeout> | undefined;
    const late = new Promise<never>((_, reject) => {
      timer = setTimeout(() => reject(new Error("no answer")), this.#options.timeout);
    });
    try {
      this.#nats = await Promise.race([connecting, late]);
    } catch (cause) {
      connecting.then((nats) => nats.close()).catch(() => {}); // it may still succeed after the deadline
      throw this.#connectError(cause);
    } finally {
      clearTimeout(timer);
    }
    this.#inbox = `${this.#options.inboxPrefix}.${randomHex(11)}-${SUGGESTION}.`;
    this.#nats.subscribe(`${this.#inbox}*`, { callback: (_, msg) => this.#onReply(msg) });
    this.#firstPayloadMax = this.#nats.info?.max_payload ?? 0;
    this.generation = 1;
    this.#connected.set();
    void this.#followStatus(this.#nats);
    this.#watcher = this.#watch(this.#nats);
  }

  #connectError(cause: unknown): Mq9Error {
    const text = cause instanceof Error ? cause.message : String(cause);
    if (/authorization|authentication/i.test(text)) {
      return new Forbidden("FORBIDDEN", "not allowed: the server rejected these credentials", { cause });
    }
    const advice = /refused/.test(text) ? ": start a server with `mq9 server`" : "";
    return unavailable(`cannot connect to ${this.where}: ${text}${advice}`, cause);
  }

  /** The servers, for messages. */
  get where(): string {
    return this.#servers.join(", ");
  }

  /** Whether the server checks who its clients are. */
  get needsCredentials(): boolean {
    return this.#nats?.info?.auth_required ?? false;
  }

  /** The setting max_payload of the server. */
  get payloadMax(): number {
    return this.#nats?.info?.max_payload ?? this.#firstPayloadMax;
  }

  get isClosed(): boolean {
    return this.#nats?.isClosed() ?? true;
  }

  /** Wait until every running request has its reply. A FETCH waits for no more messages. */
  async waitIdle(): Promise<void> {
    while (this.#pending.size) {
      for (const [token, { subject }] of this.#pending) if (subject.startsWith(FETCH)) this.#endWait(token, subject);
      this.#idle.clear();
      await this.#idle.wait(END_PAUSE_MS);
    }
  }

  /** If this request waits at the broker, it gets its reply at once, and its place there is free. */
  #endWait(token: string, subject: string): void {
    const found = WAITS.exec(subject);
    if (found) this.publish(`$mq9.AI.WAIT.END.${found[1] ?? found[2]}`, new TextEncoder().encode(this.#inbox + token));
  }

  /** Close now. Waiting requests fail. Further calls have no effect. */
  async close(): Promise<void> {
    clearInterval(this.#watcher);
    await this.#nats?.close();
  }

  // --- Events of nats.js ----------------------------------------------------------------------------------------

  async #followStatus(nats: NatsConnection): Promise<void> {
    for await (const status of nats.status()) {
      if (status.type === "disconnect") {
        this.#connected.clear();
        const reason = this.#serverError;
        this.#serverError = "";
        const text = `unavailable: the connection broke: ${reason}`;
        this.#failAll(() => (reason ? new LinkRejected("UNAVAILABLE", text) : responseLost("the connection broke")));
      } else if (status.type === "reconnect") {
        this.generation += 1;
        this.#connected.set();
      } else if (status.type === "error" && status.error instanceof PermissionViolationError) {
        this.#onForbidden(status.error);
      } else if (status.type === "error") {
        this.#serverError = status.error.message;
      }
    }
    await nats.closed();
    this.#connected.set(); // wakes the callers that wait for a connection
    this.#failAll(() => this.#closedError());
  }

  #onForbidden(failure: PermissionViolationError): void {
    for (const request of this.#pending.values()) {
      // If the server rejects the inbox, no reply can arrive.
      if (request.subject === failure.subject || failure.subject.startsWith(this.#inbox)) {
        request.reject(new Forbidden("FORBIDDEN", `not allowed: permissions violation for ${request.subject}`));
      }
    }
  }

  #onReply(msg: Msg): void {
    const token = msg.subject.slice(this.#inbox.length);
    if (token === SUGGESTION) void this.#move(msg.string());
    (this.#pending.get(token) ?? this.#late.get(token))?.resolve(msg);
  }

  #failAll(failure: () => Mq9Error): void {
    for (const request of this.#pending.values()) request.reject(failure());
  }

  #closedError(): Mq9Error {
    const reason = this.#nats ? `the connection to ${this.where} is closed` : "not connected yet";
    return new Closed("UNAVAILABLE", `unavailable: ${reason}`);
  }

  /**
   * Detect a broker that disappeared without closing the connection, which TCP reports only after minutes.
   *
   * While requests wait and no data arrives, send a PING. Without a PONG, abort the connection: nats.js reconnects, and the
   * client retries the requests.
   */
  #watch(nats: NatsConnection): ReturnType<typeof setInterval> {
    let messagesBefore = 0;
    let check: { generation: number } | undefined; // of the PING that has no PONG yet
    return setInterval(() => {
      const messages = nats.stats().inMsgs;
      const isSilent = messages === messagesBefore;
      messagesBefore = messages;
      const isUnanswered = check?.generation === this.generation;
      check = undefined;
      if (!this.#connected.isSet || nats.isClosed()) return;
      if (isUnanswered) {
        this.logger.warn(`no response from ${this.where}; reconnecting`);
        abortConnection(nats);
      } else if (isSilent && this.#pending.size) {
        const begun = { generation: this.generation };
        const end = () => {
          if (check === begun) check = undefined;
        };
        check = begun;
        nats.flush().then(end, end); // it fails if the connection breaks, and never ends if the client is closed
      }
    }, this.#silenceMs);
  }

  // --- Moving to another broker ---------------------------------------------------------------------------------

  async #move(address: string): Promise<void> {
    const { generation } = this;
    const nats = this.#nats;
    const server = nats?.getServers().find(({ listen }) => listen === address); // others can publish to the inbox too
    if (!nats || !server || performance.now() < this.#nextMoveMs) return;
    this.#nextMoveMs = performance.now() + MOVE_PAUSE_MS;
    const isSameCluster = (await this.#clusterAt(server)) === (nats.info?.cluster ?? "");
    if (!isSameCluster || generation !== this.generation || !this.publish(LEAVE)) return;
    this.#target = address;
    this.#connected.clear();
    const timer = setTimeout(() => this.#target && !nats.isClosed() && abortConnection(nats), LEAVE_TIMEOUT_MS);
    (timer as { unref?(): void }).unref?.();
  }

  /** The cluster of the server at this address, if the client can log in there as nats.js would after a reconnect. */
  async #clusterAt({ listen, hostname, port, tlsName }: NatsServer): Promise<string | undefined> {
    const tls = this.#options.tls && { ...(tlsName ? { servername: tlsName } : {}), ...this.#options.tls };
    try {
      if (!(await speaks(hostname, port, this.#options.timeout))) return undefined;
      const other = await dial({ ...this.#options, tls, reconnect: false, ignoreClusterUpdates: true }, listen);
      const cluster = other.info?.cluster;
      await other.close();
      return cluster;
    } catch {
      return undefined;
    }
  }

  // --- Requests -------------------------------------------------------------------------------------------------

  /** Wait until the connection is established, or the client has stopped reconnecting. */
  async #waitConnected(attempts: Attempts): Promise<void> {
    attempts.setBlocked(`not connected to ${this.where}`);
    await attempts.wait<void>((resolve) => this.#connected.wait().then(resolve));
    attempts.setBlocked("");
  }

  /** Publish a message that gets no reply. Returns false if the client is not connected. */
  publish(subject: string, payload?: Uint8Array, reply?: string): boolean {
    if (!this.#connected.isSet || this.isClosed) return false;
    this.#nats?.publish(subject, payload, { reply });
    return true;
  }

  /** A request with any number of replies. `onReply` gets an error if the connection breaks; nothing is repeated. */
  openRequest(subject: string, onReply: (reply: Reply | Mq9Error) => void): OpenRequest {
    const token = newToken();
    const request = { subject, resolve: (msg: Msg) => onReply(replyFrom(msg)), reject: onReply };
    this.#pending.set(token, request);
    return {
      send: (payload) => {
        if (!this.publish(subject, payload, this.#inbox + token)) onReply(responseLost("the connection broke"));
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
  request(attempts: Attempts, subject: string, payload: Uint8Array, headers?: Record<string, string>): Promise<Uint8Array> {
    if (!attempts.isSuspect) return this.#send(attempts, subject, payload, headers);
    return this.#startCheck(attempts).then((end) => this.#send(attempts, subject, payload, headers, end).finally(end));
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
    if (!this.#connected.isSet && this.#nats) await this.#waitConnected(attempts);
    const nats = this.#nats;
    if (!nats || this.isClosed) throw this.#closedError();
    checkSizes(subject, payload, headers ?? {}, nats.info?.max_payload ?? Number.POSITIVE_INFINITY);
    const { token } = attempts;
    let isChecked = !endCheck;
    const onPong = () => {
      isChecked = true;
      endCheck?.();
    };
    try {
      const { headers: status, data } = await attempts.wait<Msg>((resolve, reject) => {
        this.#pending.set(token, { subject, resolve, reject });
        publish(nats, subject, payload, this.#inbox + token, headers);
        if (endCheck) nats.flush().then(onPong, () => {}); // it fails if the connection breaks
      });
      if (status?.code === NO_RESPONDERS && !data.length) {
        throw unavailable(`${this.where} has no mq9 broker that answers on ${subject}`);
      }
      return data;
    } catch (failure) {
      if (attempts.signal?.aborted) this.#endWait(token, subject);
      if (isChecked || !(failure instanceof LinkRejected)) throw failure;
      throw invalidRequest(`the server has closed the connection because of it: ${failure.text}`);
    } finally {
      this.#forget(token);
    }
  }
}

/** Connect with the transport for the scheme of the servers, or only to `address`, which one of them has announced. */
async function dial(options: ConnectionOptions, address?: string): Promise<NatsConnection> {
  if (String(options.servers).startsWith("ws")) return wsconnect(options);
  const servers = address ?? options.servers;
  const { connect } = await import("@nats-io/transport-node"); // browsers do not have it
  if (!options.tls) return connect({ ...options, servers });
  // nats.js passes no host if it is an IP address. Then Node.js would accept any certificate for "localhost".
  const { checkServerIdentity } = await import(/* webpackIgnore: true */ "node:tls" as string);
  const hosts = (options.servers as string[]).map((url) =>
    new URL(url.replace(/^\w+/, "http")).hostname.replace(/^\[|\]$/g, ""),
  );
  const check = (host: string, certificate: unknown): Error | undefined => {
    const failures = (host === "localhost" ? hosts : [host]).map((each) => checkServerIdentity(each, certificate));
    return failures.includes(undefined) ? undefined : failures[0];
  };
  return connect({ ...options, servers, tls: { checkServerIdentity: check, ...options.tls } as TlsOptions });
}

/** Whether a server sends anything. nats.js never closes a socket that stays silent, and this would keep the program alive. */
async function speaks(host: string, port: number, timeout?: number): Promise<boolean> {
  const { connect } = await import(/* webpackIgnore: true */ "node:net" as string);
  const socket = connect({ host: host.replace(/^\[|\]$/g, ""), port, timeout }).unref();
  return new Promise<boolean>((resolve) => {
    socket.on("data", () => resolve(true));
    for (const event of ["timeout", "error", "close"]) socket.on(event, () => resolve(false));
  }).finally(() => socket.destroy());
}

/** A server closes the connection of a client that exceeds its limits, so the client must know them. */
function checkSizes(subject: string, payload: Uint8Array, fields: Record<string, string>, payloadMax: number): void {
  const subjectBytes = utf8Length(subject);
  if (subjectBytes > SUBJECT_BYTES_MAX) {
    const reason = `the subject has ${subjectBytes} bytes, and the limit is ${SUBJECT_BYTES_MAX}`;
    throw new RequestError("INVALID_ADDRESS", `invalid mail_address: ${reason}`);
  }
  let lines = "";
  for (const name of Object.keys(fields)) lines += `${name}: ${fields[name]}\r\n`;
  const headerBytes = lines ? utf8Length(`NATS/1.0\r\n${lines}\r\n`) : 0;
  if (headerBytes > HEADERS_BYTES_MAX) {
    const [longest] = Object.entries(fields).sort(([, one], [, other]) => other.length - one.length)[0] ?? [];
    const reason = `all headers together have ${headerBytes} bytes, and the limit is ${HEADERS_BYTES_MAX}`;
    throw new RequestError("INVALID_HEADER", `invalid header ${longest}: ${reason}`);
  }
  if (payload.length + headerBytes > payloadMax) {
    const size = payload.length > payloadMax ? payload.length : `${payload.length} + ${headerBytes} header`;
    throw new RequestError("PAYLOAD_TOO_LARGE", `payload too large: ${size} bytes, limit ${payloadMax}`);
  }
}

/** The size of a text as UTF-8. `encode` allocates a buffer, which is expensive. */
function utf8Length(text: string): number {
  return /[\u0080-\uffff]/.test(text) ? encoder.encode(text).length : text.length;
}

function publish(
  nats: NatsConnection,
  subject: string,
  payload: Uint8Array,
  reply: string,
  fields?: Record<string, string>,
): void {
  const list = fields && headers();
  for (const [name, value] of Object.entries(fields ?? {})) list?.append(name, value);
  try {
    nats.publish(subject, payload, { reply, headers: list });
  } catch (failure) {
    if (nats.isClosed()) throw responseLost(String(failure));
    throw new RequestError("PAYLOAD_TOO_LARGE", `payload too large: with its headers, ${failure}`); // all else is checked before
  }
}

/** `msg.headers` throws an error for names that other clients can send, for example with a space. So this reads their bytes. */
function replyFrom(msg: Msg): Reply {
  const { data, reply = "", _rdata: whole } = msg as Msg & { _rdata?: Uint8Array };
  return { headers: decoder.decode(whole?.subarray(0, whole.length - data.length)), data, replyTo: reply };
}

/** Close the socket and discard the buffered data. nats.js has no method for this. */
function abortConnection(nats: NatsConnection): void {
  const { protocol } = nats as unknown as { protocol?: { transport?: { socket?: { destroy?(): void } } } };
  const socket = protocol?.transport?.socket;
  if (socket?.destroy) socket.destroy();
  else nats.reconnect().catch(() => {}); // a WebSocket; it fails if the client is closed meanwhile
}

function responseLost(reason: string): Mq9Error {
  return new ResponseLost("UNAVAILABLE", `unavailable: ${reason}`);
}

/** Opens links: the socket, TLS, the check of the greeting, the login, and the check of the release. */

import type { ConnectOptions } from "./connection.js";
import { Credentials, type TlsSettings } from "./credentials.js";
import { CONNECT_TIMEOUT_MS, RECONNECT_ATTEMPTS, RECONNECT_DELAY_MS } from "./defaults.js";
import { invalidRequest, Mq9Error } from "./errors.js";
import type { Link } from "./link.js";
import { Paths } from "./paths.js";
import { Race, type Rules } from "./race.js";
import { describe } from "./reason.js";
import { checkRelease } from "./release-check.js";
import { TIMER_MAX_MS } from "./retry.js";
import { type Server, serverAt, serverList } from "./servers.js";
import { ConnectionEnded, loadTls, TcpSocket } from "./sockets.js";
import { loadWebSocket } from "./websockets.js";

const TLS_FIRST_WAIT_MS = 250; // a server that is silent for so long may wait for the TLS handshake
const GREETING_SHARE = 0.4; // of the timeout; then the client dials again, and a load balancer can select another broker
const NOT_TLS = /wrong.version.number|packet.length.too.long|corrupt message/i; // OpenSSL, BoringSSL, rustls

export class Dialer {
  readonly paths: Paths;
  readonly pauseMs: number;
  readonly credentials: Credentials;
  readonly #timeoutMs: number;
  readonly #tlsFirstAt = new Set<string>(); // the addresses where this has worked
  #race?: Race;

  constructor(
    servers: string | Iterable<string>,
    private readonly options: ConnectOptions,
    private readonly inboxPrefix: string,
  ) {
    const list = serverList(servers);
    this.#timeoutMs = Math.min(options.connectTimeoutMs ?? CONNECT_TIMEOUT_MS, TIMER_MAX_MS);
    this.credentials = new Credentials(options, list, this.#timeoutMs);
    const needsTls =
      this.credentials.hasTlsOptions ||
      Boolean(options.tlsFirst) ||
      list.some(({ url }) => url.startsWith("tls:"));
    const configured = list.map(({ url }) => serverAt(url, needsTls));
    if (needsTls && configured.some(({ url }) => url.startsWith("ws:")))
      throw invalidRequest("a WebSocket with ws:// has no TLS options: use only wss://");
    this.paths = new Paths(configured, options.announcedServers);
    this.pauseMs = options.reconnectDelayMs ?? RECONNECT_DELAY_MS;
  }

  /** Try each server until its first failure, or its second one if the first says little. */
  connect(servers: Server[]): Promise<Link> {
    const race = this.#newRace(this.#timeoutMs, {
      rounds: 1,
      redialMs: this.#timeoutMs * GREETING_SHARE,
      earnsRedial: (link, cause) => {
        // A load balancer does this while it marks a broker as down.
        const isClosedEarly = cause instanceof ConnectionEnded && !link.greeted.isSet;
        return isClosedEarly || this.credentials.isWaitingForToken;
      },
    });
    const timer = setTimeout(() => race.end(timeoutOf), this.#timeoutMs);
    return race.run(servers).finally(() => clearTimeout(timer));
  }

  /**
   * Dial until a login succeeds, or no attempt is left.
   *
   * After each failure, `onFailure` gets the latest causes of all servers, those of the configured
   * ones first. So servers that fail in turns do not change the text, and none hides another.
   */
  reconnect(onFailure: (causes: string) => void): Promise<Link> {
    const attempts = this.options.reconnectAttempts ?? RECONNECT_ATTEMPTS;
    const servers = this.paths.inOrder();
    const causes = new Map<Server, unknown>();
    const race = this.#newRace(this.#timeoutMs * GREETING_SHARE, {
      rounds: attempts < 0 ? Number.POSITIVE_INFINITY : attempts,
      onFailure: (server, cause) => {
        if (!this.paths.permits(server)) return; // the client has not dialed it
        causes.set(server, cause);
        onFailure(causesText(servers.flatMap((each) => causes.get(each) ?? [])));
      },
    });
    return race.run(servers);
  }

  /** The running `connect` or `reconnect` fails. */
  cancel(): void {
    this.#race?.end();
  }

  #newRace(greetingMs: number, rules: Omit<Rules, "pauseMs" | "greet" | "logIn">): Race {
    this.#race = new Race({
      ...rules,
      pauseMs: this.pauseMs,
      greet: (link) => this.#within(greetingMs, link, this.#greet(link, greetingMs)),
      logIn: (link) => this.#within(this.#timeoutMs, link, this.#logIn(link)),
    });
    return this.#race;
  }

  async #logIn(link: Link): Promise<void> {
    const fields = await this.credentials.loginFields(link.info.nonce, () => !link.lost.isSet);
    await link.logIn({ name: this.options.name ?? "mq9-js", ...fields });
    await checkRelease(link, this.inboxPrefix);
  }

  async #within(timeoutMs: number, link: Link, step: Promise<void>): Promise<void> {
    const timer = setTimeout(() => link.abort(timeoutOf(link)), timeoutMs);
    try {
      await link.unlessLost(step);
    } catch (failure) {
      // The server has given up, but it is the program that is late.
      const isTokenLate = link.greeted.isSet && this.credentials.isWaitingForToken;
      throw isTokenLate ? invalidRequest("the token function has not returned in time") : failure;
    } finally {
      clearTimeout(timer);
    }
  }

  /** Returns when the server may get credentials. */
  async #greet(link: Link, timeoutMs: number): Promise<void> {
    const { server } = link;
    if (!this.paths.permits(server))
      throw new Error("the announced address would bypass the configured one");
    // Before the dial: nothing must arrive between the decision for TLS and its handshake.
    const settings = await link.unlessLost(this.credentials.tlsSettings());
    if (server.isWebSocket) {
      const tls = this.credentials.hasTlsOptions ? settings : undefined;
      const open = await link.unlessLost(loadWebSocket(tls));
      link.socket = open(server.url, link);
      return checkGreeting(link);
    }
    let socket = await openTcp(link, timeoutMs);
    if (server.needsTls && !(await this.#tryTlsFirst(link, socket, settings))) {
      server.dials -= 1; // the same IP address again
      socket = await openTcp(link, timeoutMs);
    }
    await checkGreeting(link);
    if (socket.hasTls) return;
    if (link.info.tls_required || (link.info.tls_available && server.needsTls)) {
      const tls = await link.unlessLost(loadTls());
      link.discardInput();
      await socket.startTls(tls, server.tlsName, settings);
    } else if (server.needsTls) {
      throw new Error("the server has no TLS");
    }
  }

  /** Begin the handshake if the server seems to wait for it. Returns false if it was only slow: then the socket is closed. */
  async #tryTlsFirst(link: Link, socket: TcpSocket, settings: TlsSettings): Promise<boolean> {
    const { address, tlsName } = link.server;
    const isRequired = this.options.tlsFirst;
    const tls = await link.unlessLost(loadTls());
    if (!isRequired && !this.#tlsFirstAt.has(address))
      await link.unlessLost(link.greeted.wait(TLS_FIRST_WAIT_MS));
    const hasSpoken = link.chunksReceived > 0;
    if (!hasSpoken) {
      try {
        await socket.startTls(tls, tlsName, settings);
        this.#tlsFirstAt.add(address);
        return true;
      } catch (failure) {
        if (link.lost.isSet || !NOT_TLS.test(String(failure))) throw failure;
      }
    }
    if (isRequired) throw new Error("the server does not expect TLS first");
    this.#tlsFirstAt.delete(address);
    return hasSpoken;
  }
}

/** The different causes of failed dials, as one text. */
export function causesText(causes: unknown[]): string {
  const textOf = (cause: unknown) => {
    if (cause instanceof Mq9Error) return cause.text.replace(/^invalid request: /, "");
    return cause instanceof Error ? cause.message.trim() : describe(cause);
  };
  return [...new Set(causes.map(textOf))].join("; ");
}

async function openTcp(link: Link, timeoutMs: number): Promise<TcpSocket> {
  const socket = new TcpSocket(link);
  link.socket = socket;
  await socket.connect(link.server, timeoutMs);
  return socket;
}

async function checkGreeting(link: Link): Promise<void> {
  await link.unlessLost(link.greeted.wait());
  const { cluster } = link.info;
  if (link.server.cluster !== undefined && !(cluster && cluster === link.server.cluster)) {
    throw new Error("the announced address belongs to another cluster");
  }
}

function timeoutOf({ socket, greeted, server }: Link): Error {
  if (!socket?.ends || greeted.isSet) return new Error("no answer");
  return new Error(
    `the server sent no greeting${server.needsTls ? "" : ": if it expects TLS first, use tls://; if this is its monitoring port, use its NATS port (4222 by default)"}`,
  );
}

/** Opens links: the socket, TLS, the check of the greeting, and the login. */

import type { Authenticator } from "@nats-io/nats-core";
import type { ConnectOptions } from "./connection.js";
import { authenticatorOf, readAscii } from "./credentials.js";
import { invalidRequest } from "./errors.js";
import type { Link } from "./link.js";
import { Paths } from "./paths.js";
import { Race } from "./race.js";
import { TIMER_MAX_MS } from "./retry.js";
import { type Server, serverAt, serverList } from "./servers.js";
import { openWebSocket, TcpSocket } from "./sockets.js";

const TLS_FIRST_WAIT_MS = 250; // a server that is silent for so long may wait for the TLS handshake
const GREETING_SHARE = 0.4; // of the timeout; then the client dials again, and a load balancer can select another broker
const NOT_TLS = /wrong.version.number|packet.length.too.long|corrupt message/i; // OpenSSL, BoringSSL, rustls

export class Dialer {
  readonly paths: Paths;
  readonly pauseMs: number;
  readonly #timeoutMs: number;
  readonly #login: object;
  readonly #tls: Record<string, unknown>;
  readonly #tlsFirstAt = new Set<string>(); // the addresses where this has worked
  #authenticator?: Authenticator;
  #race?: Race;

  constructor(
    servers: string | Iterable<string>,
    private readonly options: ConnectOptions,
  ) {
    const list = serverList(servers);
    const needsTls =
      Boolean(options.tls || options.tlsFirst) || list.some(({ url }) => url.startsWith("tls:"));
    const configured = list.map(({ url }) => serverAt(url, needsTls));
    if (
      configured.some(
        ({ url, isWebSocket }) =>
          (needsTls && url.startsWith("ws:")) || (isWebSocket && options.tls),
      )
    ) {
      throw invalidRequest("a WebSocket has no TLS options: use only wss://");
    }
    this.paths = new Paths(configured, options.announcedServers);
    this.pauseMs = options.reconnectDelayMs ?? 250;
    this.#timeoutMs = Math.min(options.connectTimeoutMs ?? 5000, TIMER_MAX_MS);
    this.#tls = { ...options.tls };
    const { user, password } = options.user ? options : (list.find((server) => server.user) ?? {});
    const token = options.token ?? (password === undefined ? user : undefined); // a URL can contain a token
    this.#login = {
      name: options.name ?? "mq9-js",
      ...(token ? { auth_token: token } : { user, pass: password }),
    };
  }

  /** Throws INVALID_REQUEST. */
  async readFiles(): Promise<void> {
    if (this.options.credentials)
      this.#authenticator = await authenticatorOf(this.options.credentials);
    for (const name of ["ca", "cert", "key"]) {
      const path = this.#tls[`${name}File`]; // as in nats.js
      if (path) this.#tls[name] = await readAscii(String(path));
    }
  }

  /** Try each server until its first failure. */
  connect(servers: Server[]): Promise<Link> {
    const race = this.#newRace(1, this.#timeoutMs, this.#timeoutMs * GREETING_SHARE);
    const timer = setTimeout(() => race.end(timeoutOf), this.#timeoutMs);
    return race.run(servers).finally(() => clearTimeout(timer));
  }

  reconnect(): Promise<Link> {
    const attempts = this.options.reconnectAttempts ?? -1;
    const rounds = attempts < 0 ? Number.POSITIVE_INFINITY : attempts;
    return this.#newRace(rounds, this.#timeoutMs * GREETING_SHARE).run(this.paths.inOrder());
  }

  /** The running `connect` or `reconnect` fails. */
  cancel(): void {
    this.#race?.end();
  }

  #newRace(rounds: number, greetingMs: number, redialMs?: number): Race {
    this.#race = new Race({
      rounds,
      redialMs,
      pauseMs: this.pauseMs,
      greet: (link) => within(greetingMs, link, this.#greet(link, greetingMs)),
      logIn: (link) =>
        within(
          this.#timeoutMs,
          link,
          link.logIn({ ...this.#login, ...this.#authenticator?.(link.info.nonce) }),
        ),
    });
    return this.#race;
  }

  /** Returns when the server may get credentials. */
  async #greet(link: Link, timeoutMs: number): Promise<void> {
    const { server } = link;
    if (!this.paths.permits(server))
      throw new Error("the announced address would bypass the configured one");
    if (server.isWebSocket) {
      link.socket = openWebSocket(server.url, link);
      return checkGreeting(link);
    }
    let socket = await openTcp(link, timeoutMs);
    if (server.needsTls && !(await this.#tryTlsFirst(link, socket))) {
      server.dials -= 1; // the same IP address again
      socket = await openTcp(link, timeoutMs);
    }
    await checkGreeting(link);
    if (socket.hasTls) return;
    if (link.info.tls_required || (link.info.tls_available && server.needsTls)) {
      const tls = await link.unlessLost(loadTls());
      link.discardInput();
      await socket.startTls(tls, server.tlsName, this.#tls);
    } else if (server.needsTls) {
      throw new Error("the server has no TLS");
    }
  }

  /** Begin the handshake if the server seems to wait for it. Returns false if it was only slow: then the socket is closed. */
  async #tryTlsFirst(link: Link, socket: TcpSocket): Promise<boolean> {
    const { address, tlsName } = link.server;
    const isRequired = this.options.tlsFirst;
    const tls = await link.unlessLost(loadTls());
    if (!isRequired && !this.#tlsFirstAt.has(address))
      await link.unlessLost(link.greeted.wait(TLS_FIRST_WAIT_MS));
    const hasSpoken = link.chunksReceived > 0;
    if (!hasSpoken) {
      try {
        await socket.startTls(tls, tlsName, this.#tls);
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

function loadTls() {
  return import(/* webpackIgnore: true */ "node:tls" as string);
}

async function openTcp(link: Link, timeoutMs: number): Promise<TcpSocket> {
  const socket = new TcpSocket(link);
  link.socket = socket;
  await socket.connect(link.server, timeoutMs);
  return socket;
}

async function checkGreeting(link: Link): Promise<void> {
  await link.unlessLost(link.greeted.wait());
  const { cluster = "", connect_urls: others } = link.info;
  const isMember = cluster || others?.length; // before release 0.6, brokers have no id
  if (link.server.cluster !== undefined && !(isMember && cluster === link.server.cluster)) {
    throw new Error("the announced address belongs to another cluster");
  }
}

function within(timeoutMs: number, link: Link, step: Promise<void>): Promise<void> {
  const timer = setTimeout(() => link.abort(timeoutOf(link)), timeoutMs);
  return link.unlessLost(step).finally(() => clearTimeout(timer));
}

function timeoutOf({ socket, greeted, server }: Link): Error {
  if (!socket?.ends || greeted.isSet) return new Error("no answer");
  return new Error(
    `the server sent no greeting${server.needsTls ? "" : ": if it expects TLS first, use tls://"}`,
  );
}

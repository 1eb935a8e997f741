/** What a link needs of its transport, and TCP with optional TLS, which browsers lack. */

import type { Server } from "./servers.js";

const CLOSE_TIMEOUT_MS = 250; // for the last written bytes; a server that does not read must not keep the program alive

/** The other side has closed the connection, and has given no reason that rules out another try. */
export class ConnectionEnded extends Error {
  constructor(text = "the connection ended", options?: ErrorOptions) {
    super(text, options);
  }
}

/** An error of a socket of Node.js, with the usual causes in the words of all clients. */
export function withPlainCause(cause: Error & { code?: string }): Error {
  const { code, message } = cause;
  if (code === "ECONNREFUSED") return new Error("connection refused", { cause });
  if (code === "ENOTFOUND") return new Error(`name not found: ${message}`, { cause });
  if (code === "ECONNRESET" || code === "EPIPE")
    return new ConnectionEnded(`the connection ended: ${message}`, { cause });
  return cause;
}

export interface SocketListener {
  onData(data: Uint8Array): void;
  /** Bytes have arrived that `onData` gets later, because their WebSocket frame is incomplete. */
  onProgress(): void;
  /** The socket has ended. This can be called more than once. */
  onEnd(cause?: Error): void;
}

export interface Socket {
  readonly hasTls: boolean;
  /** A WebSocket hides them. */
  readonly ends?: { localPort: number; remoteIp: string; remotePort: number };
  write(data: Uint8Array<ArrayBuffer>): void;
  /** How much of the written data the operating system has not taken yet. */
  unsentBytes(): number;
  /** Call this once when it has taken all. Only for a socket with many unsent bytes. */
  whenDrained(onDrained: () => void): void;
  /** Send the buffered data. `abort` follows. */
  close(): Promise<void>;
  /** Close now. */
  abort(): void;
}

/** The parts of a socket of Node.js that the client needs. */
interface NodeSocket {
  localPort: number;
  remoteAddress: string;
  remotePort: number;
  writableLength: number;
  once(event: string, listener: () => void): NodeSocket;
  on(event: string, listener: (value: never) => void): NodeSocket;
  removeAllListeners(event: string): NodeSocket;
  setNoDelay(): void;
  write(data: Uint8Array): void;
  end(onFlushed: () => void): void;
  destroy(cause?: Error): void;
}

/** The module of Node.js. */
export function loadTls() {
  return import(/* webpackIgnore: true */ "node:tls" as string);
}

export function isIp(host: string): boolean {
  return /^[\d.]+$|:/.test(host);
}

/** The IP addresses of a host. It rejects for a name in browsers. */
export async function resolveHost(host: string): Promise<string[]> {
  if (isIp(host)) return [host];
  const { lookup } = await import(/* webpackIgnore: true */ "node:dns/promises" as string);
  const found: { address: string }[] = await lookup(host, { all: true });
  return found.map(({ address }) => address);
}

export class TcpSocket implements Socket {
  hasTls = false;
  ends: Socket["ends"];
  #socket?: NodeSocket;
  #isAborted = false;

  constructor(private readonly listener: SocketListener) {}

  /** Resolve the name, and connect. Its IP addresses share the time. */
  async connect(server: Server, timeoutMs: number): Promise<void> {
    const net = await import(/* webpackIgnore: true */ "node:net" as string).catch(() => ({}));
    if (!net.connect) throw new Error("browsers have no TCP: use ws:// or wss://");
    const addresses = await resolveHost(server.host).catch((cause) => {
      throw withPlainCause(cause);
    });
    addresses.sort();
    const first = server.dials++ % addresses.length;
    let failure: unknown;
    for (const address of [...addresses.slice(first), ...addresses.slice(0, first)]) {
      if (this.#isAborted) break;
      const socket: NodeSocket = net.connect({ host: address, port: server.port });
      const timer = setTimeout(
        () => socket.destroy(new Error("no answer")),
        timeoutMs / addresses.length,
      );
      try {
        await this.#use(socket, "connect");
        socket.setNoDelay();
        this.ends = {
          localPort: socket.localPort,
          remoteIp: socket.remoteAddress,
          remotePort: socket.remotePort,
        };
        return;
      } catch (cause) {
        failure = cause;
      } finally {
        clearTimeout(timer);
      }
    }
    throw failure;
  }

  /** `tls` is the module of Node.js: nothing must arrive between the decision for TLS and its handshake. */
  async startTls(
    tls: { connect(options: object): NodeSocket },
    name: string,
    options: object = {},
  ): Promise<void> {
    const socket = this.#socket?.removeAllListeners("data").removeAllListeners("close");
    const defaults = {
      host: name,
      servername: isIp(name) ? undefined : name,
      rejectUnauthorized: true,
    };
    await this.#use(tls.connect({ ...defaults, ...options, socket }), "secureConnect");
    this.hasTls = true;
  }

  /** The listener gets the events of the socket from its event `ready` on. */
  #use(socket: NodeSocket, ready: string): Promise<void> {
    this.#socket = socket;
    return new Promise((resolve, reject) => {
      let failure: Error | undefined;
      socket.on("error", (cause: Error) => {
        failure ??= withPlainCause(cause);
        socket.destroy();
      });
      socket.on("close", () => reject(failure ?? new ConnectionEnded()));
      socket.on(ready, () => {
        socket.on("data", (data: Uint8Array) => this.listener.onData(data));
        socket.on("end", () => socket.destroy());
        socket.on("close", () => this.listener.onEnd(failure));
        resolve();
      });
    });
  }

  write(data: Uint8Array): void {
    this.#socket?.write(data);
  }

  unsentBytes(): number {
    return this.#socket?.writableLength ?? 0;
  }

  whenDrained(onDrained: () => void): void {
    this.#socket?.once("drain", onDrained);
  }

  close(): Promise<void> {
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, CLOSE_TIMEOUT_MS);
      this.#socket?.end(() => resolve(clearTimeout(timer)));
    });
  }

  abort(): void {
    this.#isAborted = true;
    this.#socket?.destroy();
  }
}

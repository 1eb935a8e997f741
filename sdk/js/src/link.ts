/** The NATS protocol on one socket. A link never reconnects: dialer.ts opens the next one. */

import { FrameParser, joined, type Reply } from "./frames.js";
import { Event } from "./retry.js";
import type { Server } from "./servers.js";
import { ConnectionEnded, type Socket, type SocketListener } from "./sockets.js";

const WRITE_BYTES = 32 * 1024; // the server can begin with so much while the program adds more
const UNSENT_BYTES_MAX = 1024 * 1024; // fills a fast link, and bounds the copies for a slow one
const FORBIDDEN = /^permissions violation for \w+ to "(\S+)"/i;

const encoder = new TextEncoder();
const CRLF = encoder.encode("\r\n");

/** The fields of INFO that the client needs. */
export interface Info {
  cluster?: string;
  connect_urls?: string[];
  max_payload?: number;
  auth_required?: boolean;
  tls_required?: boolean;
  tls_available?: boolean;
  nonce?: string;
  client_port?: number;
  server_ip?: string;
  port?: number;
  mq9_level?: number;
}

/** Gets the events of the link that is in use. */
export interface LinkListener {
  onReply(reply: Reply): void;
  onForbidden(subject: string): void;
  onInfo(): void;
}

export class Link implements SocketListener {
  socket?: Socket;
  listener?: LinkListener;
  /** The latest one. */
  info: Info = {};
  /** The text of the latest `-ERR`. */
  serverError = "";
  chunksReceived = 0;
  readonly greeted = new Event();
  readonly lost = new Event();
  /** The cause of the link's loss. */
  cause?: unknown;
  #parser = new FrameParser();
  #hasSentLogin = false;
  #onOwnReply?: (reply: Reply) => void; // see `request`
  #output: Uint8Array[] = [];
  #outputBytes = 0;
  readonly #waitingWrites = new Set<() => void>(); // in their order
  #awaitsDrain = false;
  readonly #pongs: (() => void)[] = [];

  constructor(readonly server: Server) {}

  /** The result of a step of the handshake. It rejects if the link is lost first. */
  async unlessLost<T>(step: Promise<T>): Promise<T> {
    const result = await Promise.race([step, this.lost.wait()]);
    if (this.lost.isSet) throw this.cause;
    return result as T;
  }

  /** Forget an incomplete frame, so that clear text cannot continue inside TLS. */
  discardInput(): void {
    this.#parser = new FrameParser();
  }

  async logIn(fields: object): Promise<void> {
    const protocol = {
      protocol: 1,
      lang: "javascript",
      verbose: false,
      pedantic: false,
      headers: true,
      no_responders: true,
    };
    this.#hasSentLogin = true;
    this.#writeLine(
      `CONNECT ${JSON.stringify({ ...protocol, tls_required: this.socket?.hasTls, ...fields })}`,
    );
    await this.unlessLost(new Promise<void>((resolve) => this.ping(resolve)));
  }

  /** Send one request on a link that is not in use yet. Any `-ERR` ends the link. */
  async request(subject: string, inbox: string, payload: Uint8Array): Promise<Reply> {
    const { promise, resolve } = Promise.withResolvers<Reply>();
    this.#onOwnReply = resolve;
    this.#writeLine(`SUB ${inbox} 0`);
    this.publish(subject, inbox, payload);
    const reply = await this.unlessLost(promise);
    this.#writeLine("UNSUB 0");
    return reply;
  }

  /** A link in use has one subscription. */
  subscribe(subject: string, listener: LinkListener): void {
    this.listener = listener;
    this.#writeLine(`SUB ${subject} 1`);
  }

  publish(
    subject: string,
    replyTo = "",
    payload: Uint8Array = new Uint8Array(),
    headers?: Uint8Array,
  ): void {
    const subjects = replyTo ? `${subject} ${replyTo}` : subject;
    if (headers) {
      this.#writeLine(
        `HPUB ${subjects} ${headers.length} ${headers.length + payload.length}`,
        headers,
        payload,
        CRLF,
      );
    } else {
      this.#writeLine(`PUB ${subjects} ${payload.length}`, payload, CRLF);
    }
  }

  ping(onPong: () => void): void {
    this.#pongs.push(onPong);
    this.#writeLine("PING");
  }

  /** Whether a request can be written now: none waits before it, and few bytes are unsent. */
  get hasCapacity(): boolean {
    return !this.#waitingWrites.size && !this.#isFull;
  }

  get #isFull(): boolean {
    return this.#outputBytes + (this.socket?.unsentBytes() ?? 0) >= UNSENT_BYTES_MAX;
  }

  /** Call `write` when the link has capacity, after the writes that wait already. */
  writeInTurn(write: () => void): void {
    this.#waitingWrites.add(write);
    if (!this.#awaitsDrain) this.#writeWaiting();
  }

  /** Give up a write of `writeInTurn`. Returns false if it has happened already. */
  cancelWrite(write: () => void): boolean {
    return this.#waitingWrites.delete(write);
  }

  #writeWaiting(): void {
    this.#awaitsDrain = false;
    for (const write of this.#waitingWrites) {
      if (this.lost.isSet) return;
      if (this.#isFull) {
        this.#awaitsDrain = true;
        this.socket?.whenDrained(() => this.#writeWaiting());
        return;
      }
      this.#waitingWrites.delete(write);
      write();
    }
  }

  /** All frames of one turn share a write. */
  #writeLine(line: string, ...body: Uint8Array[]): void {
    if (!this.#outputBytes) queueMicrotask(() => this.#flush());
    for (const part of [encoder.encode(`${line}\r\n`), ...body]) {
      this.#output.push(part);
      this.#outputBytes += part.length;
    }
    if (this.#outputBytes >= WRITE_BYTES) this.#flush();
  }

  #flush(): void {
    if (this.#outputBytes && !this.lost.isSet)
      this.socket?.write(joined(this.#output, this.#outputBytes));
    this.#output = [];
    this.#outputBytes = 0;
  }

  async close(): Promise<void> {
    this.#flush();
    if (!this.lost.isSet) await this.socket?.close();
    this.abort();
  }

  /** Close the socket and discard the buffered data. */
  abort(cause: unknown = new ConnectionEnded()): void {
    if (this.lost.isSet) return;
    this.cause = cause;
    this.lost.set();
    this.socket?.abort();
  }

  onEnd(cause?: Error): void {
    this.abort(cause);
  }

  onProgress(): void {
    this.chunksReceived += 1;
  }

  onData(data: Uint8Array): void {
    if (this.lost.isSet) return;
    this.chunksReceived += 1;
    try {
      for (const frame of this.#parser.feed(data)) {
        if (typeof frame === "string") this.#onLine(frame);
        else if (this.listener) this.listener.onReply(frame);
        else this.#onOwnReply?.(frame);
      }
    } catch (failure) {
      this.abort(failure);
    }
  }

  #onLine(line: string): void {
    if (line === "PING") {
      if (this.#hasSentLogin) this.#writeLine("PONG");
    } else if (line === "PONG") {
      this.#pongs.shift()?.();
    } else if (line.startsWith("INFO ")) {
      this.info = { ...JSON.parse(line.slice("INFO ".length)) };
      this.greeted.set();
      this.listener?.onInfo();
    } else if (line.startsWith("-ERR")) {
      this.#onError(line.replace(/^-ERR\s*'?|'$/g, ""));
    } else if (line !== "+OK") {
      throw new Error(`the server does not speak NATS: ${JSON.stringify(line.slice(0, 40))}`);
    }
  }

  #onError(text: string): void {
    if (!this.listener) throw new Error(text);
    const [, subject] = FORBIDDEN.exec(text) ?? [];
    if (subject) this.listener.onForbidden(subject);
    else this.serverError = text;
  }
}

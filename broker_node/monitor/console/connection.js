// One NATS connection over WebSocket, as small as the console needs it: requests and replies.
// Every request ends in bounded time, also if the broker or the network falls silent.
import { parseJson } from "./json.js";

const CONNECT_TIMEOUT_MS = 15_000;
const REPLY_TIMEOUT_MS = 35_000;
const REASON_TIMEOUT_MS = 3000; // for the question why a connection has closed
const NOT_RESPONDING = "The broker is not responding.";
// A client that is merely late gets "Authentication Timeout", which says nothing about its login.
const WRONG_CREDENTIALS = "Authorization Violation";
const encoder = new TextEncoder();
const decoder = new TextDecoder();

/** An error reply of the broker. `code` is stable, see docs/reference/errors.md. */
export class BrokerError extends Error {
  constructor(text, code) {
    super(text);
    this.code = code;
  }
}

/** A browser does not tell a page why its WebSocket has failed, so the page asks the broker. */
async function reasonOfClose() {
  try {
    const options = { signal: AbortSignal.timeout(REASON_TIMEOUT_MS) };
    const { error } = await (await fetch("connect", options)).json();
    return error || "The connection has closed.";
  } catch {
    return NOT_RESPONDING; // also if a proxy has answered with a page of its own
  }
}

export class Connection {
  isUsable = true; // for further requests
  #socket = new WebSocket(new URL("connect", location.href.replace(/^http/, "ws")));
  #credentials;
  #onClosed;
  #ready = Promise.withResolvers(); // for the broker's acceptance of the credentials
  #connectTimer = setTimeout(() => this.close(NOT_RESPONDING), CONNECT_TIMEOUT_MS);
  #input = new Uint8Array();
  #waiting = new Map(); // by number: the promise of the reply, with its functions
  #count = 0;
  #inbox = `_INBOX.${crypto.getRandomValues(new BigUint64Array(2)).join("")}`;
  #lastError = ""; // the broker's words, if it has sent nothing after them
  #hasSentConnect = false;
  #isAccepted = false;

  constructor(credentials, onClosed) {
    this.#credentials = credentials;
    this.#onClosed = onClosed;
    this.#ready.promise.catch(() => {}); // each request reports the failure
    this.#socket.binaryType = "arraybuffer";
    this.#socket.onmessage = (event) => this.#receive(new Uint8Array(event.data));
    this.#socket.onclose = async () => {
      this.isUsable = false;
      this.close(this.#lastError || (await reasonOfClose()));
    };
  }

  /** The reply as JSON. A BrokerError has the code LOGIN, CLOSED or TIMEOUT. */
  async request(subject, payload, headers = {}) {
    const number = ++this.#count;
    const lines = Object.entries(headers).map(
      ([name, value]) => `${name}: ${String(value).replace(/[\r\n]+/g, " ")}\r\n`,
    );
    const block = encoder.encode(`NATS/1.0\r\n${lines.join("")}\r\n`);
    const sizes = `${block.length} ${block.length + payload.length}`;
    const line = `HPUB ${subject} ${this.#inbox}.${number} ${sizes}\r\n`;
    const reply = Promise.withResolvers();
    let timer;
    const send = () => {
      if (this.#socket.readyState !== WebSocket.OPEN) return; // `close` reports the reason
      timer = setTimeout(() => this.#onTimeout(reply), REPLY_TIMEOUT_MS);
      this.#socket.send(new Blob([line, block, payload, "\r\n"]));
    };
    this.#waiting.set(number, reply);
    this.#ready.promise.then(send, reply.reject);
    try {
      return parseJson(await reply.promise);
    } finally {
      clearTimeout(timer);
      this.#waiting.delete(number);
      this.#closeIfDone();
    }
  }

  /** A connection can be dead for many minutes until the browser notices it. */
  #onTimeout(reply) {
    reply.reject(new BrokerError("The broker did not reply in time.", "TIMEOUT"));
    this.retire();
  }

  /** Close the connection when its requests have ended. */
  retire() {
    this.isUsable = false;
    this.#closeIfDone();
  }

  #closeIfDone() {
    if (!this.isUsable && !this.#waiting.size) this.close();
  }

  /** All requests fail at once, because the closing handshake can take long. */
  close(reason = "The connection has closed.", code = "CLOSED") {
    this.isUsable = false;
    clearTimeout(this.#connectTimer);
    this.#socket.onmessage = this.#socket.onclose = null;
    this.#socket.close();
    const failure = new BrokerError(reason, code);
    for (const waiting of [this.#ready, ...this.#waiting.values()]) waiting.reject(failure);
    this.#onClosed();
  }

  #receive(data) {
    const joined = new Uint8Array(this.#input.length + data.length);
    joined.set(this.#input);
    joined.set(data, this.#input.length);
    let start = 0;
    for (let end; (end = joined.indexOf(10, start)) >= 0; ) {
      const [verb, ...words] = decoder.decode(joined.subarray(start, end - 1)).split(" ");
      const size = verb === "MSG" ? Number(words.at(-1)) + 2 : 0;
      if (end + 1 + size > joined.length) break;
      this.#lastError = "";
      if (verb === "MSG") {
        const reply = decoder.decode(joined.subarray(end + 1, end - 1 + size));
        this.#waiting.get(Number(words[0].split(".").at(-1)))?.resolve(reply);
      } else if (verb === "INFO") this.#onInfo(JSON.parse(words.join(" ")));
      else if (verb === "PING") this.#socket.send("PONG\r\n");
      else if (verb === "PONG") this.#onAccepted();
      else if (verb === "-ERR") this.#onError(words.join(" ").replaceAll("'", ""));
      start = end + 1 + size;
    }
    this.#input = joined.slice(start);
  }

  #onInfo(info) {
    if (this.#hasSentConnect) return; // the broker repeats INFO when something in it changes
    if (info.auth_required && !Object.keys(this.#credentials).length)
      return this.close("Log in first.", "LOGIN");
    this.#hasSentConnect = true;
    const options = {
      verbose: false,
      pedantic: false,
      headers: true,
      name: "mq9 console",
      lang: "javascript",
      ...this.#credentials,
    };
    this.#socket.send(
      encoder.encode(`CONNECT ${JSON.stringify(options)}\r\nSUB ${this.#inbox}.* 1\r\nPING\r\n`),
    );
  }

  #onAccepted() {
    this.#isAccepted = true;
    clearTimeout(this.#connectTimer);
    this.#ready.resolve();
  }

  /** Only a new connection tells whether a login has ended: its token may have been renewed. */
  #onError(text) {
    if (text === WRONG_CREDENTIALS && !this.#isAccepted)
      this.close("The credentials are wrong or no longer valid.", "LOGIN");
    else this.#lastError = `The broker has closed the connection: ${text}.`;
  }
}

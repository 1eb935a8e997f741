// A NATS client over WebSocket, as small as the console needs it: requests, and their replies.
import { jsonText, parseJson } from "./json.js";
import { isRenewalDue, renewed } from "./sso.js";

const REPLY_TIMEOUT_MS = 35_000;
const encoder = new TextEncoder();
const decoder = new TextDecoder();
const STORED = "mq9.credentials"; // in the storage of this tab, which the browser deletes with the tab
const STORED_SESSION = "mq9.session";

/** An error reply of the broker. `code` is stable, see docs/reference/errors.md. */
export class BrokerError extends Error {
  constructor(text, code) {
    super(text);
    this.code = code;
  }
}

export class Client {
  credentials = JSON.parse(sessionStorage.getItem(STORED) ?? "{}");
  session = JSON.parse(sessionStorage.getItem(STORED_SESSION)); // of single sign-on, or null
  sessionEnd = null; // an error, if the session has ended without a logout
  tenant = ""; // of the user, after `identify`
  #connection = null; // a promise of the open connection; the first request after a failure starts a new one
  #renewal = null; // a promise, while the token is being renewed

  /** Who is logged in; empty without a login. */
  get user() {
    if (this.session) return this.session.name;
    const { user, auth_token: token = "" } = this.credentials;
    return user ?? (token.startsWith("mq9operator_") ? "operator" : token && "API key");
  }

  /** Use these credentials from now on. Throws a BrokerError with the code LOGIN if they are wrong. */
  async login(credentials, session = null) {
    this.logout();
    this.credentials = credentials;
    await this.#connect();
    if (session) session.name ||= (await this.request("ACCESS.CHECK")).user;
    this.session = session;
    this.#store();
  }

  #store() {
    sessionStorage.setItem(STORED, JSON.stringify(this.credentials));
    sessionStorage.setItem(STORED_SESSION, JSON.stringify(this.session));
  }

  /** Get the next token of single sign-on, if that is due. All requests wait for the same renewal. */
  async renewIfDue() {
    if (!isRenewalDue(this.session)) return;
    this.#renewal ??= this.#renew().finally(() => (this.#renewal = null));
    await this.#renewal;
  }

  async #renew() {
    const { session } = this;
    const next = await renewed(session);
    if (this.session !== session) return; // the person has logged out meanwhile
    if (!next) throw this.#endSession();
    this.session = next;
    this.credentials.auth_token = next.token;
    this.#store();
    if (next.token === session.token) return;
    // The broker closes a connection when its token expires. Its open requests may still end.
    this.#closeConnection(REPLY_TIMEOUT_MS);
  }

  #endSession() {
    this.logout();
    this.sessionEnd = new BrokerError("Your session has ended. Log in again.", "LOGIN");
    return this.sessionEnd;
  }

  #closeConnection(delayMs) {
    this.#connection?.then(
      (connection) => setTimeout(() => connection.socket.close(), delayMs),
      () => {},
    );
    this.#connection = null;
  }

  /** Ask the broker for the tenant of the user. */
  async identify() {
    this.tenant = (await this.request("ACCESS.CHECK")).tenant;
  }

  logout() {
    this.#closeConnection(0);
    this.credentials = {};
    this.session = this.sessionEnd = null;
    this.tenant = "";
    sessionStorage.removeItem(STORED);
    sessionStorage.removeItem(STORED_SESSION);
  }

  /** Run a command, for example `MSG.SEND.orders`. The payload is text, bytes, or an object that is sent as JSON. */
  request(command, payload = {}, headers = {}) {
    return this.#request(`$mq9.AI.${command}`, payload, headers);
  }

  /** Send a request of the JetStream API, for example `STREAM.INFO.ORDERS`. */
  jetstream(call) {
    return this.#request(`$JS.API.${call}`, {}, {});
  }

  async #request(subject, payload, headers) {
    if (/[\s*>]/.test(subject))
      throw new BrokerError("An address cannot contain spaces, * or >.", "INVALID_ADDRESS");
    const bytes =
      payload instanceof Uint8Array
        ? payload
        : encoder.encode(typeof payload === "string" ? payload : jsonText(payload));
    await this.renewIfDue();
    if (this.sessionEnd) throw this.sessionEnd;
    const connection = await this.#connect().catch((failure) => {
      if (failure.code !== "LOGIN" || !this.session) throw failure;
      throw this.#endSession(); // the token has expired, or the provider has withdrawn its key
    });
    const reply = await connection.request(subject, bytes, headers);
    if (reply.error) throw new BrokerError(reply.error.description ?? reply.error, reply.code);
    return reply;
  }

  #connect() {
    if (!this.#connection) {
      const opening = open(this.credentials, () => {
        if (this.#connection === opening) this.#connection = null;
      });
      this.#connection = opening;
    }
    return this.#connection;
  }
}

function open(credentials, onClosed) {
  return new Promise((resolve, reject) => {
    const connection = new Connection(
      credentials,
      () => resolve(connection),
      async (failure) => {
        onClosed();
        if (!failure) {
          const answer = await fetch("connect").then(
            (response) => response.json(),
            () => ({ error: "The broker is not responding." }),
          );
          failure = new BrokerError(answer.error || "The connection has closed.", "CLOSED");
        }
        reject(failure);
        connection.fail(failure);
      },
    );
  });
}

class Connection {
  #input = new Uint8Array();
  #waiting = new Map(); // by number: the functions that get the reply
  #count = 0;
  #inbox = `_INBOX.${Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(36)).join("")}`;
  #failure = null;
  #isConnected = false;

  constructor(credentials, onReady, onClosed) {
    this.onReady = onReady;
    this.credentials = credentials;
    this.socket = new WebSocket(new URL("connect", location.href.replace(/^http/, "ws")));
    this.socket.binaryType = "arraybuffer";
    this.socket.onmessage = (event) => this.#receive(new Uint8Array(event.data));
    this.socket.onclose = () => onClosed(this.#failure);
  }

  request(subject, payload, headers) {
    const number = ++this.#count;
    const lines = Object.entries(headers).map(
      ([name, value]) => `${name}: ${String(value).replace(/[\r\n]+/g, " ")}\r\n`,
    );
    const block = encoder.encode(`NATS/1.0\r\n${lines.join("")}\r\n`);
    const line = encoder.encode(
      `HPUB ${subject} ${this.#inbox}.${number} ${block.length} ${block.length + payload.length}\r\n`,
    );
    return new Promise((resolve, reject) => {
      const timer = setTimeout(
        () =>
          this.#take(number)?.reject(
            new BrokerError("The broker did not reply in time.", "TIMEOUT"),
          ),
        REPLY_TIMEOUT_MS,
      );
      this.#waiting.set(number, { resolve, reject, timer });
      this.socket.send(new Blob([line, block, payload, "\r\n"]));
    });
  }

  fail(failure) {
    for (const number of [...this.#waiting.keys()]) this.#take(number).reject(failure);
  }

  #take(number) {
    const waiting = this.#waiting.get(number);
    this.#waiting.delete(number);
    clearTimeout(waiting?.timer);
    return waiting;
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
      if (verb === "MSG") {
        const reply = decoder.decode(joined.subarray(end + 1, end - 1 + size));
        this.#take(Number(words[0].split(".").at(-1)))?.resolve(parseJson(reply));
      } else if (verb === "INFO") this.#onInfo(JSON.parse(words.join(" ")));
      else if (verb === "PING") this.socket.send("PONG\r\n");
      else if (verb === "PONG") this.onReady();
      else if (verb === "-ERR") this.#onError(words.join(" ").replaceAll("'", ""));
      start = end + 1 + size;
    }
    this.#input = joined.slice(start);
  }

  #onInfo(info) {
    if (this.#isConnected) return; // the broker repeats INFO when something in it changes
    this.#isConnected = true;
    if (info.auth_required && !Object.keys(this.credentials).length) {
      this.#failure = new BrokerError("Log in first.", "LOGIN");
      this.socket.close();
      return;
    }
    const options = {
      verbose: false,
      pedantic: false,
      headers: true,
      name: "mq9 console",
      lang: "javascript",
      ...this.credentials,
    };
    this.socket.send(
      encoder.encode(`CONNECT ${JSON.stringify(options)}\r\nSUB ${this.#inbox}.* 1\r\nPING\r\n`),
    );
  }

  #onError(text) {
    const isLogin = /Authori[sz]ation|Authentication/.test(text);
    this.#failure = new BrokerError(
      isLogin ? "The credentials are wrong or no longer valid." : text,
      isLogin ? "LOGIN" : "CLOSED",
    );
  }
}

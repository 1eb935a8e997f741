/** What identifies an HTTP request, and which of its parts are secrets. No IO. */

import { hash } from "../history.js";
import { kindOf } from "../values.js";
import type { Fields } from "../wire.js";

const SECRET_CHARS_MIN = 8; // a shorter value would also match ordinary words
const PUBLIC_HEADERS = ["accept", "content-type"];

/** A request with its whole body, so that it can be described and then sent. @internal */
export class WholeRequest {
  readonly method: string;
  /** The model in the body, or in the path as for Gemini. Empty for other requests. */
  readonly model: string;
  /** The digest of the body. It does not depend on the order of keys or on a random boundary. */
  readonly content: string;

  private constructor(
    readonly url: URL,
    readonly init: RequestInit,
    body: string | Uint8Array,
  ) {
    this.method = (init.method ?? "GET").toUpperCase();
    const json = jsonIn(body);
    const model = json?.model ?? /\/models\/([^/:]+):/.exec(url.pathname)?.[1];
    this.model = typeof model === "string" ? model : "";
    if (json) this.content = hash(JSON.stringify(json, withSortedKeys));
    else if (body.length) this.content = hash(withoutBoundary(body, new Headers(init.headers)));
    else this.content = hash(url.search); // only the query says what such a request wants
  }

  static async of(input: RequestInfo | URL, init: RequestInit = {}): Promise<WholeRequest> {
    const { body = "" } = init;
    if (!(input instanceof Request) && typeof body === "string")
      return new WholeRequest(new URL(input), init, body);
    const request = new Request(input, { duplex: "half", ...init } as RequestInit);
    const { url, method, headers, signal, redirect } = request;
    const bytes = request.body && new Uint8Array(await request.arrayBuffer());
    const whole = { ...init, method, headers, signal, redirect, body: bytes };
    return new WholeRequest(new URL(url), whole, bytes ?? "");
  }

  /** Requests with the same line have an order. The host can change with a release. */
  get line(): string {
    return `${this.method} ${this.url.pathname} ${this.model}`;
  }

  /** A text without the values of the headers and the query, which an error can echo. */
  withoutSecrets(text: string): string {
    const headers = [...new Headers(this.init.headers)].filter(
      ([name]) => !PUBLIC_HEADERS.includes(name),
    );
    const values = [...headers, ...this.url.searchParams].map(([, value]) => value);
    const words = [...values, this.url.password].flatMap((value) => value.split(/[\s;]+/));
    return words
      .filter((word) => word.length >= SECRET_CHARS_MIN)
      .flatMap((word) => [word, encodeURIComponent(word), word.replaceAll("/", "\\/")])
      .reduce((rest, secret) => rest.replaceAll(secret, "(hidden)"), text);
  }
}

function jsonIn(body: string | Uint8Array): Fields | undefined {
  try {
    return Object(JSON.parse(typeof body === "string" ? body : new TextDecoder().decode(body)));
  } catch {
    return undefined;
  }
}

function withSortedKeys(_: string, value: unknown): unknown {
  if (kindOf(value) !== "Object") return value;
  const entries = Object.entries(value as Fields);
  return Object.fromEntries(entries.sort(([one], [other]) => (one < other ? -1 : 1)));
}

function withoutBoundary(body: string | Uint8Array, headers: Headers): string | Uint8Array {
  const boundary = /boundary="?([^";]+)/.exec(headers.get("content-type") ?? "")?.[1];
  if (!boundary) return body;
  // This encoding has one character for each byte.
  const text = typeof body === "string" ? body : new TextDecoder("latin1").decode(body);
  return text.replaceAll(boundary, "");
}

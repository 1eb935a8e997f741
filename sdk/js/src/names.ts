/** The name of an agent instead of an address. The broker decides what a text means, and the client remembers its reply. */

import { isError, Mq9Error, RateLimited, RequestError } from "./errors.js";
import type { CallOptions } from "./retry.js";

const NAMES_MAX = 1024;
const NO_NAME = /^$|^\$|~/;
const USUAL_ADDRESS = /^[a-z0-9.@]+$/; // it costs no request, unless the broker rejects it

/** The names that one client has used. @internal */
export class Names {
  /** The running requests. Calls share them, and so keep their order. */
  readonly lookups = new Map<string, Promise<string>>();
  readonly #addresses = new Map<string, string>();

  /** `waitFor` gives a call its own deadline for the request of another one. */
  constructor(
    private readonly ask: (name: string, options: CallOptions) => Promise<string>,
    private readonly waitFor: (lookup: Promise<string>, timeoutMs: number) => Promise<string>,
  ) {}

  /** The address, as far as the client knows it. */
  known(text: string): string {
    return this.#addresses.get(text) ?? text;
  }

  /** The text means a mailbox of this client, unless the client has used it for an agent. */
  useAsAddress(text: string): void {
    this.#addresses.set(text, this.known(text));
  }

  /** Whether the text can be a name, and the broker has not said what it means. */
  isUnknown(text: string): boolean {
    return !NO_NAME.test(text) && (this.lookups.has(text) || !this.#addresses.has(text));
  }

  /** Whether the text is a name in another cluster, whose address the client does not know. */
  needsPeer(text: string): boolean {
    return text.includes("@") && !USUAL_ADDRESS.test(text) && this.isUnknown(text);
  }

  /** Make a request with the address. If it finds no mailbox and the text leads to another one, repeat it once. */
  async use<T>(
    text: string,
    options: CallOptions,
    request: (address: string) => Promise<T>,
  ): Promise<T> {
    const isNew = !USUAL_ADDRESS.test(text) && this.isUnknown(text);
    const address = isNew ? await this.lookUp(text, options) : this.known(text);
    try {
      return await request(address);
    } catch (failure) {
      if (
        NO_NAME.test(text) ||
        failure instanceof RateLimited ||
        !(isError(failure, "MAILBOX_NOT_FOUND") || isError(failure, "FORBIDDEN"))
      )
        throw failure;
      this.#addresses.delete(text);
      if (isNew) throw failure;
      const other = await this.lookUp(text, options).catch((problem) => {
        throw problem instanceof Mq9Error ? failure : problem;
      });
      if (other === address || !this.#addresses.has(text)) throw failure;
      return request(other);
    }
  }

  /** Ask the broker. */
  lookUp(text: string, { timeoutMs, signal }: CallOptions): Promise<string> {
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      const shared = this.lookups.get(text);
      const lookup = shared ?? this.#resolve(text, timeoutMs);
      if (shared && timeoutMs !== undefined) this.waitFor(shared, timeoutMs).catch(reject);
      this.lookups.set(text, lookup);
      const onAbort = () => reject(signal?.reason);
      signal?.addEventListener("abort", onAbort);
      void lookup.then(resolve, reject).then(() => {
        this.lookups.delete(text); // only now, so that no later call overtakes those that have waited
        signal?.removeEventListener("abort", onAbort);
      });
    });
  }

  /** A text that is no name stays as it is: the request that uses it has the better error. */
  async #resolve(text: string, timeoutMs?: number): Promise<string> {
    let address: string;
    try {
      address = (await this.ask(text, { timeoutMs })) || text;
    } catch (failure) {
      if (!(failure instanceof RequestError)) throw failure;
      return text;
    }
    if (this.#addresses.size >= NAMES_MAX)
      this.#addresses.delete(this.#addresses.keys().next().value as string);
    this.#addresses.set(text, address);
    return address;
  }
}

/**
 * SIGTERM lets a loop with `receive` finish its message, unless the program has its own listener.
 *
 * After the signal, `receive` acknowledges the previous message, and returns no other one. The program ends as soon as its loops
 * wait, after 20 s, or at a second signal. A program that neither waits for a message nor has one ends as it does without the client.
 */

import type { Client } from "./client.js";
import type { Inboxes } from "./receive.js";

const GRACE_MS = 20_000; // Kubernetes kills a container after 30 s, and closing may take some seconds
const EXIT_MS = 5000; // for a program that has left its loop to exit by itself
const CHECK_MS = 50; // between two checks whether the loops have finished

/** The parts of Node.js that this file needs. */
interface Process {
  pid: number;
  exit(code: number): void;
  kill(pid: number, signal: string): void;
  listenerCount(event: string): number;
  off(event: string, listener: () => void): void;
  prependOnceListener(event: string, listener: () => void): void;
}

/** Browsers have no signals, and Deno would ask for a permission to send one. */
function nodeProcess(): Process | undefined {
  const { process } = globalThis as { process?: Process };
  return process?.pid && !("Deno" in globalThis) ? process : undefined;
}

/** The clients with which the program has called `receive`. */
class ReceiveLoops {
  isEnding = false;
  readonly #clients = new Map<Client, Inboxes>();

  add(client: Client, inboxes: Inboxes): void {
    if (!client.isConnected) return;
    // The listener is first and runs once, because those of some libraries end the program only if there is no other one.
    if (!this.#clients.size && !this.isEnding)
      nodeProcess()?.prependOnceListener("SIGTERM", this.#onSignal);
    this.#clients.set(client, inboxes);
  }

  remove(client: Client): void {
    if (this.#clients.delete(client) && !this.#clients.size)
      nodeProcess()?.off("SIGTERM", this.#onSignal);
  }

  get #hasMessage(): boolean {
    return [...this.#clients.values()].some((inboxes) => inboxes.hasMessage);
  }

  get #isWaiting(): boolean {
    return [...this.#clients.values()].some((inboxes) => inboxes.isWaiting);
  }

  readonly #onSignal = (): void => {
    const process = nodeProcess();
    if (!process || process.listenerCount("SIGTERM")) return;
    if (this.#hasMessage || this.#isWaiting) void this.#end(process);
    else process.kill(process.pid, "SIGTERM");
  };

  async #end(process: Process): Promise<void> {
    this.isEnding = true;
    const endMs = performance.now() + GRACE_MS;
    const isWorking = () => this.#clients.size > 0 && (this.#hasMessage || !this.#isWaiting);
    while (isWorking() && performance.now() < endMs)
      await new Promise((resolve) => setTimeout(resolve, CHECK_MS));
    // The program has closed its clients, and may be in `finally`. This timer does not delay it.
    if (!this.#clients.size)
      await new Promise((resolve) => Object(setTimeout(resolve, EXIT_MS)).unref?.());
    const timeoutMs = Math.max(0, endMs - performance.now());
    const ending = [...this.#clients].map(([client, { hasMessage }]) =>
      hasMessage ? client.close() : client.drain({ timeoutMs }),
    );
    await Promise.all(ending);
    process.exit(0);
  }
}

/** @internal */
export const receiveLoops = new ReceiveLoops();

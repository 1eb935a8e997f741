/**
 * Keeps the leases of the messages that a program works on.
 *
 * The broker leases the messages of one FETCH together, and gives them a fencing token. Until the program has finished them,
 * the keeper renews the lease: after each third of its time, and at once after a reconnect, because the broker waits only a few
 * seconds for a worker without a connection. If the broker has given a message to another worker meanwhile, the keeper reports
 * it as lost.
 */

import type { CommandClient } from "./commands.js";
import { DeliveryLost, type Mq9Error, NotFound, TaskEnded } from "./errors.js";

const TICK_MS = 500; // between two checks, or less for short leases
const LENGTH_MS = 30_000; // that of the broker
const RENEW_TIMEOUT_MS = 3000; // a renewal that takes longer is repeated with the next check

/** The time of a monotonic clock in seconds. */
export function nowS(): number {
  return performance.now() / 1000;
}

/** The messages of one FETCH: they share a fencing token, and an end. */
export class Lease {
  endS = 0;
  readonly lengthMs: number;
  /** When the client has got the messages. */
  readonly arrivedS: number;
  /** The ids of the messages that the program still works on. */
  readonly unfinished = new Set<number>();
  /** If the only message has arrived in a window: this window, and the subject that acknowledges the message. */
  window?: object;
  outcome = "";

  /** `onLost` is called for each message that the program must not process any more, with the reason. */
  constructor(
    readonly mailAddress: string,
    readonly groupName: string,
    lengthMs: number | undefined,
    readonly onLost: (msgId: number, reason: Mq9Error) => void,
    readonly fence: string,
    /** The connection that holds the lease. */
    public generation: number,
    startS: number,
  ) {
    this.arrivedS = startS;
    this.lengthMs = lengthMs ?? LENGTH_MS;
    this.begin(startS, generation);
  }

  /** The broker has started the lease at about `startS`. If it was much earlier, the next renewal finds out. */
  begin(startS: number, generation: number): void {
    this.endS = startS + this.lengthMs / 1000;
    this.generation = generation;
  }
}

/** Renews leases while there are any. It belongs to one client. */
export class LeaseKeeper {
  readonly #leases = new Set<Lease>();
  #timer?: ReturnType<typeof setTimeout>;

  constructor(private readonly client: CommandClient) {}

  /** Renew the lease until none of its messages is unfinished. */
  keep(lease: Lease): void {
    this.#leases.add(lease);
    if (this.#timer === undefined) this.#schedule();
  }

  close(): void {
    this.#leases.clear();
    clearTimeout(this.#timer);
  }

  #schedule(): void {
    this.#timer = undefined;
    for (const lease of this.#leases) {
      if (!lease.unfinished.size) this.#leases.delete(lease);
    }
    if (!this.#leases.size) return;
    const shortestMs = Math.min(...[...this.#leases].map((lease) => lease.lengthMs));
    const pauseMs = Math.min(TICK_MS, shortestMs / 6);
    const expectedS = nowS() + pauseMs / 1000;
    this.#timer = setTimeout(async () => {
      const blockedS = nowS() - expectedS;
      if (blockedS > shortestMs / 3000) {
        const effect =
          "so the client could not renew its leases, and other workers may get the same messages";
        this.client.logger.warn(
          `the program blocked its event loop for ${blockedS.toFixed(1)} s, ${effect}`,
        );
      }
      await Promise.all(
        [...this.#leases].filter((lease) => this.#isDue(lease)).map((lease) => this.#renew(lease)),
      );
      this.#schedule();
    }, pauseMs);
  }

  #isDue(lease: Lease): boolean {
    return (
      lease.generation !== this.client.generation ||
      lease.endS - nowS() < (lease.lengthMs / 1000) * (2 / 3)
    );
  }

  /** Renew a lease for its first unfinished message, and report each message that it does not hold any more. */
  async #renew(lease: Lease): Promise<void> {
    for (const msgId of lease.unfinished) {
      const generation = this.client.generation;
      const startS = nowS();
      const options = {
        fence: lease.fence,
        ackWaitMs: lease.lengthMs,
        timeoutMs: RENEW_TIMEOUT_MS,
      };
      try {
        await this.client.settle(lease.mailAddress, lease.groupName, msgId, {
          ...options,
          outcome: "working",
        });
        lease.begin(startS, generation);
        return;
      } catch (failure) {
        const isLost =
          failure instanceof DeliveryLost ||
          failure instanceof NotFound ||
          failure instanceof TaskEnded;
        if (!isLost) return; // the next check repeats it
        if (lease.unfinished.delete(msgId)) lease.onLost(msgId, failure);
      }
    }
  }
}

/**
 * Finds the record that a call fits better than an earlier call has. No IO.
 *
 * A call with other arguments *displaces* a record if it takes it, or runs in its place. The owner
 * of the record can still come, for example after a release has inserted a call before it. If one
 * of its arguments is a token, it is not equal to its record either, and would run again.
 */

import { type Call, differingArguments, keyOf } from "./calls.js";
import { entryOf } from "./collections.js";
import type { Recorded } from "./journal.js";

/** A call, and the record that it has displaced. */
export interface Displacement {
  call: Call;
  record: Recorded;
}

/** The displaced records of one run. */
export class DisplacedRecords {
  // By each recorded value that the call lacks. A lookup tries only the oldest one for a value, so
  // it takes constant time.
  readonly #byValue = new Map<string, Displacement[]>();

  add(call: Call, record: Recorded): void {
    for (const name of differingArguments(call, record)) {
      const digest = record.began.args?.[name];
      if (digest === undefined) continue;
      entryOf(this.#byValue, valueKey(call, name, digest), () => []).push({ call, record });
    }
  }

  /** A displacement whose call differs in the same arguments as this one, and more. */
  closerTo(call: Call): Displacement | undefined {
    if (!this.#byValue.size || call.kind === "sleep") return undefined;
    for (const name of Object.keys(call.args).sort()) {
      const found = this.#oldestOpen(valueKey(call, name, call.args[name] as string));
      if (found && isCloser(call, found)) return found;
    }
    return undefined;
  }

  #oldestOpen(key: string): Displacement | undefined {
    const queue = this.#byValue.get(key) ?? [];
    while (queue[0] && hasFoundOwner(queue[0])) queue.shift();
    return queue[0];
  }
}

/** Whether another call has claimed the record since. */
function hasFoundOwner({ call, record }: Displacement): boolean {
  return record.isClaimed && call.record !== record;
}

function isCloser(call: Call, earlier: Displacement): boolean {
  const names = differingArguments(call, earlier.record);
  const earlierNames = differingArguments(earlier.call, earlier.record);
  return names.length < earlierNames.length && names.every((name) => earlierNames.includes(name));
}

function valueKey(call: Call, name: string, digest: string): string {
  return keyOf(call.kind, call.name, call.scope, name, digest);
}

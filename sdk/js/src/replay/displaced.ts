/**
 * Finds the record that a call fits better than an earlier call has. No IO.
 *
 * A call with other arguments *displaces* a record if it takes it, or runs in its place. The owner
 * of the record can still come, for example after a release has inserted a call before it. If one
 * of its arguments is a token, it is not equal to its record either, and would run again.
 */

import { type Call, differingArguments, keyOf } from "./calls.js";
import type { Recorded } from "./journal.js";

/** A call, and the record that it has displaced. */
export interface Displacement {
  call: Call;
  record: Recorded;
}

/** The displaced records of one run. */
export class DisplacedRecords {
  // By each recorded value that the call lacks. Only the latest one for a value is kept, so a
  // lookup takes constant time.
  readonly #byValue = new Map<string, Displacement>();

  add(call: Call, record: Recorded): void {
    for (const name of differingArguments(call, record)) {
      const digest = record.began.args?.[name];
      if (digest !== undefined) this.#byValue.set(valueKey(call, name, digest), { call, record });
    }
  }

  /** A displacement whose call differs in the same arguments as this one, and more. */
  closerTo(call: Call): Displacement | undefined {
    if (!this.#byValue.size) return undefined;
    for (const name of Object.keys(call.args).sort()) {
      const found = this.#byValue.get(valueKey(call, name, call.args[name] as string));
      if (found && isCloser(call, found)) return found;
    }
    return undefined;
  }
}

function isCloser(call: Call, earlier: Displacement): boolean {
  const names = differingArguments(call, earlier.record);
  const earlierNames = differingArguments(earlier.call, earlier.record);
  return names.length < earlierNames.length && names.every((name) => earlierNames.includes(name));
}

function valueKey(call: Call, name: string, digest: string): string {
  return keyOf(call.kind, call.name, call.scope, name, digest);
}

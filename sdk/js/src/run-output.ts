/**
 * The live output of one run, and where each part comes from: a try of a step, or the output of a subtask.
 *
 * If such a source fails, its parts are void. The broker can only make all parts void, so the run then sends the others again.
 * live-output.ts sends them.
 */

import { joinedTokens } from "./labels.js";
import { type PartSender, UNSENT_BYTES_MAX } from "./live-output.js";
import { Json } from "./values.js";

const KEPT_PARTS_MAX = 65_536; // the broker joins no more than these
const KEPT_CHARS_MAX = 8 * UNSENT_BYTES_MAX; // most of it is labels, and joined tokens share theirs

interface Emitted {
  json: string;
  isVoid: boolean;
}

function joined(parts: Emitted[]): string[] {
  return joinedTokens(parts.filter((part) => !part.isVoid).map((part) => part.json));
}

export class Source {
  readonly emitted: Emitted[] = [];

  /** The parts that are not void. */
  parts(): Json[] {
    return joined(this.emitted).map((json) => new Json(json));
  }
}

export class RunOutput {
  readonly #kept = new Map<number, Emitted>(); // the newest parts, by number
  #oldest = 0;
  #keptChars = 0;

  constructor(public sender: PartSender) {}

  /** A parked run continues in a new attempt, whose output begins empty. */
  reopen(sender: PartSender): void {
    this.sender = sender;
    for (const json of joined([...this.#kept.values()])) sender.add(json);
  }

  /** Send a part. Throws PAYLOAD_TOO_LARGE. */
  add(json: string, ...sources: (Source | undefined)[]): void {
    this.sender.add(json);
    const part = { json, isVoid: false };
    for (const source of sources) source?.emitted.push(part);
    this.#kept.set(this.#oldest + this.#kept.size, part);
    this.#keptChars += json.length;
    while (this.#keptChars > KEPT_CHARS_MAX || this.#kept.size > KEPT_PARTS_MAX) {
      this.#keptChars -= (this.#kept.get(this.#oldest) as Emitted).json.length;
      this.#kept.delete(this.#oldest++);
    }
  }

  /** Readers get `restart`, and then the parts of all other sources. */
  withdraw(source: Source): void {
    const parts = source.emitted.splice(0);
    if (!parts.length) return;
    for (const part of parts) part.isVoid = true;
    this.sender.restart();
    for (const json of joined([...this.#kept.values()])) this.sender.add(json);
  }
}

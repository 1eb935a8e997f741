/**
 * Compares the arguments of a call with those of its *peers*: the records with one name. No IO.
 *
 * An argument can differ for two reasons. It names another item, or it varies between runs, as a
 * token or a timestamp does. One record cannot show which reason applies, but several can: the item
 * is what tells them apart. Each question takes constant time, after one pass over the records.
 */

import { ALL_CAPTURED, type Arguments, type Call, keyOf, WHOLE_INPUT } from "./calls.js";
import { Counter, entryOf, RecordQueue } from "./collections.js";
import type { Recorded } from "./journal.js";

/** Records with one name or one function. `remove` must learn of each that is claimed. */
export class Peers {
  readonly unclaimed = new Set<Recorded>();
  /** The number of unclaimed records that have followed no void error. */
  firmCount = 0;
  /** The number of unclaimed records that may be failed fallbacks. */
  fallbackCount = 0;
  readonly #oldestFirst: RecordQueue;
  readonly #newestFirst: RecordQueue;
  readonly #hasOldRecords: boolean;
  readonly #owners = new Map<string, Recorded[]>(); // by the name and the digest of an argument
  readonly #originSizes = new Counter<string>();
  readonly #unclaimedValues = new Counter<string>();
  readonly #unclaimedNames = new Counter<string>();
  readonly #unclaimedCauses = new Counter<number>();
  readonly #projections = new Map<string, Map<string, Set<string>>>(); // see `#variantCount`
  readonly #telling: Set<string>;

  constructor(private readonly records: Recorded[]) {
    const isUnclaimed = (record: Recorded) => this.unclaimed.has(record);
    this.#oldestFirst = new RecordQueue(records, isUnclaimed);
    this.#newestFirst = new RecordQueue(records.toReversed(), isUnclaimed);
    this.#hasOldRecords = records.some(({ began }) => !began.args);
    for (const record of records) {
      this.#originSizes.add(this.#origin(record));
      for (const value of Object.entries(this.#recorded(record)))
        entryOf(this.#owners, keyOf(...value), () => []).push(record);
      if (record.isClaimed) continue;
      this.unclaimed.add(record);
      this.#count(record, 1);
    }
    this.#telling = this.#tellingNames();
  }

  get size(): number {
    return this.records.length;
  }

  get firstUnclaimed(): Recorded | undefined {
    return this.#oldestFirst.first();
  }

  get lastUnclaimed(): Recorded | undefined {
    return this.#newestFirst.first();
  }

  remove(record: Recorded): void {
    if (this.unclaimed.delete(record)) this.#count(record, -1);
  }

  #count(record: Recorded, change: number): void {
    for (const [name, digest] of Object.entries(this.#recorded(record))) {
      this.#unclaimedValues.add(keyOf(name, digest), change);
      this.#unclaimedNames.add(name, change);
    }
    this.#unclaimedCauses.add(record.cause, change);
    if (!record.isAfterVoid) this.firmCount += change;
    if (record.mayBeFailedFallback) this.fallbackCount += change;
  }

  // --- Arguments ---------------------------------------------------------------------------------

  #given(call: Call): [name: string, digest: string][] {
    return Object.entries(this.#hasOldRecords ? asOldArguments(call) : call.args);
  }

  #recorded(record: Recorded): Arguments {
    return this.#hasOldRecords ? asOldArguments(record) : (record.began.args ?? {});
  }

  /** What the items of one fan-out have in common: their cause and their parameters. */
  #origin(record: Recorded): string {
    return keyOf(record.inSequence, record.cause, Object.keys(this.#recorded(record)).sort());
  }

  /** The arguments that tell the records of one run apart. A token does not. */
  #tellingNames(): Set<string> {
    const telling = new Set<string>();
    const firstDigests = new Map<string, string>(); // by run and name
    for (const record of this.records) {
      for (const [name, digest] of Object.entries(this.#recorded(record))) {
        const first = entryOf(firstDigests, keyOf(record.attempt, name), () => digest);
        if (first !== digest) telling.add(name);
      }
    }
    return telling;
  }

  /** How many items have the origin of this record, and its values for these arguments. */
  #variantCount(record: Recorded, names: string[]): number {
    const digestsOf = (each: Recorded, wanted: Iterable<string>) => {
      const recorded = this.#recorded(each);
      return keyOf(this.#origin(each), ...Array.from(wanted, (name) => recorded[name]));
    };
    const groupOf = (each: Recorded, twin: boolean) => keyOf(digestsOf(each, names), twin);
    const projection = entryOf(this.#projections, keyOf(...names), () => {
      const variants = new Map<string, Set<string>>();
      for (const each of this.records) {
        const items = entryOf(variants, groupOf(each, each.began.twin), () => new Set<string>());
        items.add(digestsOf(each, this.#telling));
      }
      return variants;
    });
    // A twin was equal to an earlier call of its run, so it is no further item.
    const items = projection.get(groupOf(record, false)) ?? projection.get(groupOf(record, true));
    return items?.size ?? 0;
  }

  // --- Questions ---------------------------------------------------------------------------------

  /** The records that share a value with the call which no other record has. */
  singledOut(call: Call, ignoredNames?: ReadonlySet<string>): Recorded[] {
    if (this.size < 2) return [];
    const values = this.#given(call).filter(([name]) => !ignoredNames?.has(name));
    const owners = values.map((value) => this.#owners.get(keyOf(...value)) ?? []);
    return owners.filter((each) => each.length === 1).flat();
  }

  unclaimedSingledOut(call: Call): Recorded | undefined {
    return this.singledOut(call).find((each) => this.unclaimed.has(each));
  }

  /** Whether no other record has the cause and the parameters of this one. */
  isAlone(record: Recorded): boolean {
    return this.#originSizes.get(this.#origin(record)) === 1;
  }

  hasParametersOf(call: Call, record: Recorded): boolean {
    const given = this.#given(call);
    const recorded = this.#recorded(record);
    return (
      given.length === Object.keys(recorded).length && given.every(([name]) => name in recorded)
    );
  }

  /** Whether the agreeing arguments together exclude each record for another item. */
  agreesInItem(call: Call, record: Recorded): boolean {
    const recorded = this.#recorded(record);
    const agreeing = this.#given(call).filter(([name, digest]) => recorded[name] === digest);
    return this.#variantCount(record, agreeing.map(([name]) => name).sort()) === 1;
  }

  /** Whether the call differs in an argument that tells the records apart. */
  differsInItem(call: Call, record: Recorded): boolean {
    const recorded = this.#recorded(record);
    return this.#given(call).some(
      ([name, digest]) => recorded[name] !== digest && this.#telling.has(name),
    );
  }

  /** Whether another record has the value that this one has for an argument. */
  isShared(record: Recorded, name: string): boolean {
    const value = keyOf(name, this.#recorded(record)[name]);
    return (this.#owners.get(value)?.length ?? 0) > 1;
  }

  hasUnclaimedCause(cause: number): boolean {
    return this.#unclaimedCauses.get(cause) > 0;
  }

  /** Whether the call has nothing in common with any unclaimed record, except constants. */
  differsFromUnclaimed(call: Call): boolean {
    let hasOwnValue = false;
    for (const [name, digest] of this.#given(call)) {
      const value = keyOf(name, digest);
      const isShared = this.#unclaimedValues.get(value) > 0;
      const isConstant = this.size > 1 && this.#owners.get(value)?.length === this.size;
      if (isShared && !isConstant) return false;
      // A record that lacks an argument could belong to any item.
      hasOwnValue ||= !isShared && this.#unclaimedNames.get(name) === this.unclaimed.size;
    }
    return hasOwnValue;
  }
}

function asOldArguments({ input, captured }: Call | Recorded): Arguments {
  return captured ? { [WHOLE_INPUT]: input, [ALL_CAPTURED]: captured } : { [WHOLE_INPUT]: input };
}

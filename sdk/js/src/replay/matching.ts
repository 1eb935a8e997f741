/** Decides which recorded call a call of this run is. No IO. */

import type { CallKind, Journal, Recorded } from "./journal.js";

/** How a replay can differ from the journal. */
export type MismatchCode =
  | "added"
  | "missing"
  | "changed"
  | "ambiguous"
  | "taken"
  | "canceled"
  | "patch"
  | "raised"
  | "loser"
  | "timing";

interface Topic {
  kind: CallKind;
  name: string;
}

export type CallFields = Topic & Partial<Call>;

/** A call of this run, as the client describes it. */
export class Call implements Topic {
  declare readonly kind: CallKind;
  declare readonly name: string;
  /** A digest. */
  input = "";
  /** Names the last outcome that its branch has received. */
  cause = 0;
  /** A digest of the field names in the input. */
  shape = "";
  /** A digest of what else tells it from equal calls, such as the duration of a sleep. */
  hint = "";
  /** Not 0: something other than an outcome has woken its branch, after this time. */
  lateMs = 0;
  /** The function itself makes it, and no branch. */
  main = false;
  /** Nothing but its name describes it. */
  blind = false;
  /** With another input, it is another call. */
  exact = false;
  /** `input` is an explicit key, and the cause does not count. */
  keyed = false;
  /** A replay may skip it. */
  optional = false;
  /** Whose outcome its branch has received last. */
  follows?: Call;
  /** Its branch has waited for other branches, and may have seen their errors. */
  joins = false;
  /** It gets a `place`: its number among the calls with this name. */
  placed = false;
  place = 0;
  key = "";
  record?: Recorded;

  constructor(fields: CallFields) {
    Object.assign(this, fields);
  }
}

/** A difference between the replay and the journal. If it is thrown, the task pauses. */
export class Mismatch extends Error {
  override name = "Mismatch";

  constructor(
    readonly code: MismatchCode,
    readonly expected?: Recorded,
    readonly actual?: Call,
    readonly detail = "",
  ) {
    super(code);
  }
}

/** Records in their order. A Set would be slow to find its first element after many deletions. */
export class RecordQueue {
  #head = 0;

  constructor(
    readonly records: Recorded[] = [],
    private readonly counts = (record: Recorded) => !record.isClaimed,
  ) {}

  first(): Recorded | undefined {
    while (this.#head < this.records.length && !this.counts(this.records[this.#head] as Recorded))
      this.#head++;
    return this.records[this.#head];
  }

  *[Symbol.iterator](): Generator<Recorded> {
    this.first();
    for (let index = this.#head; index < this.records.length; index++) {
      const record = this.records[index] as Recorded;
      if (this.counts(record)) yield record;
    }
  }
}

/** The recorded calls that no call of this run has claimed. */
export class Matcher {
  hasReadSnapshot = false;
  /** A call like each of them has run as a new one. */
  readonly passedOver: Recorded[] = [];
  readonly #free = new Map<string, RecordQueue>();
  readonly #counts = new Map<string, number>();
  readonly #used = new Set<string>(); // keys and places
  readonly #guessed = new Map<string, Recorded>(); // by what their own call would look like
  #startsFromTop: boolean;

  constructor(private readonly journal: Journal) {
    this.#startsFromTop = mayStartFromTop(journal.records);
    this.buildIndex();
    for (const record of journal.records) if (!record.isSaved) this.reserve(record);
  }

  // --- Keys -----------------------------------------------------------------------------------------------------

  /** Give a call its key and its place. */
  count(call: Call): void {
    call.key = call.keyed ? call.input : this.#nextKey(call);
    if (call.placed) call.place = this.#next(at("name", call));
  }

  /** A new call must not get the idempotency key of a recorded one. */
  makeUnique(call: Call): void {
    while (!call.keyed && this.#used.has(at("key", call, call.key))) call.key = this.#nextKey(call);
    while (call.placed && this.#used.has(at("place", call, call.place)))
      call.place = this.#next(at("name", call));
  }

  reserve({ began }: Recorded): void {
    this.#used.add(at("key", began, began.key)).add(at("place", began, began.place));
  }

  restartCounts(): void {
    this.#counts.clear();
  }

  #nextKey(call: Call): string {
    return `${call.input}.${this.#next(at("input", call, call.input))}`;
  }

  #next(key: string): number {
    const count = (this.#counts.get(key) ?? 0) + 1;
    this.#counts.set(key, count);
    return count;
  }

  // --- The index ------------------------------------------------------------------------------------------------

  identity(call: Topic & { cause: number }, input: string, ...hint: string[]): string {
    return at("cause", call, input, this.#cause(call), ...hint);
  }

  /** A run that starts from the snapshot has not received the outcomes before it. */
  #cause({ cause }: { cause: number }): number {
    return cause > this.journal.lastSaved ? cause : 0;
  }

  #keysOf({ began, input, isSaved, isByName }: Recorded): string[] {
    if (isSaved) return [at("saved", began, input), at("saved", began, input, began.cause)];
    if (isByName || began.key === input)
      return [
        at("key", began, began.key),
        ...(began.place ? [at("place", began, began.place)] : []),
      ];
    return [
      this.identity(began, input),
      this.identity(began, input, began.hint),
      at("input", began, input),
      at("name", began),
    ];
  }

  buildIndex(): void {
    this.#free.clear();
    for (const record of this.journal.records) {
      for (const key of this.#keysOf(record)) {
        const queue = this.#free.get(key);
        if (queue) queue.records.push(record);
        else this.#free.set(key, new RecordQueue([record]));
      }
    }
  }

  claim(record: Recorded): void {
    record.isClaimed = true;
    this.#startsFromTop &&= record.isSaved;
  }

  #all(key: string): Iterable<Recorded> {
    return this.#free.get(key) ?? [];
  }

  #first(key: string): Recorded | undefined {
    return this.#free.get(key)?.first();
  }

  // --- Matches --------------------------------------------------------------------------------------------------

  /** Whether the function may still pass the calls before its snapshot. */
  get #usesSaved(): boolean {
    return this.#startsFromTop || !this.hasReadSnapshot;
  }

  /** The records that calls with this explicit key would get. */
  keyed({ input = "", ...topic }: CallFields): Recorded[] {
    return [
      ...(this.#usesSaved ? this.#all(at("saved", topic, input)) : []),
      ...this.#all(at("key", topic, input)),
    ];
  }

  /** The record that belongs to a call without doubt. Throws Mismatch if another call has taken it. */
  exact(call: Call): Recorded | undefined {
    if (!this.#free.size) return undefined;
    const { input } = call;
    const hinted = this.identity(call, input, call.hint);
    let record: Recorded | undefined;
    if (this.#usesSaved) {
      record =
        this.#first(at("saved", call, input, call.cause)) ?? this.#first(at("saved", call, input));
    }
    record ??= this.#first(at("key", call, call.key)) ?? this.#first(at("key", call, `${input}.0`));
    record ??= this.#first(hinted);
    if (call.main || !this.journal.isTimed) record ??= this.#first(this.identity(call, input));
    const taken = this.#guessed.get(hinted) ?? this.#guessed.get(at("input", call, input));
    if (!record && taken) throw new Mismatch("taken", taken, call);
    return record;
  }

  /** Whether `similar` could find a record. */
  hasRivals(call: Call): boolean {
    return Boolean(
      this.#atPlace(call) ?? this.#first(at("input", call, call.input)) ?? this.#namesake(call),
    );
  }

  #atPlace(call: Call): Recorded | undefined {
    return this.#first(at("place", call, call.place));
  }

  #namesake(call: Call): Recorded | undefined {
    return call.exact || call.keyed ? undefined : this.#first(at("name", call));
  }

  /** A record that differs only in its cause or its hint. `hidden`: see `Replay.stall`. Throws Mismatch. */
  sameInput(call: Call, hidden?: boolean): Recorded | undefined {
    const equal = [...this.#all(at("input", call, call.input))];
    const hinted = equal.filter(({ began }) => began.hint === call.hint);
    if (hidden && this.journal.isTimed && (call.blind || !hinted.length)) return undefined;
    if (hinted.length && !call.blind) return hinted[0];
    const caused = this.#first(this.identity(call, call.input));
    if (caused) return this.#guess(caused);
    const [first, second] = hinted.length ? hinted : equal;
    if (first && second && call.kind !== "sleep" && areConcurrent(first, second))
      throw new Mismatch("ambiguous", first, call);
    return first && this.#guess(first);
  }

  #guess(record: Recorded): Recorded {
    const { began, input } = record;
    if (began.kind !== "sleep") this.#guessed.set(this.identity(began, input, began.hint), record);
    return record;
  }

  /** For a call of the function itself, whose calls have one order. */
  inSequence(call: Call): Recorded | undefined {
    const record = this.#first(at("input", call, call.input)) ?? this.#namesake(call);
    return record?.began.main ? record : this.#atPlace(call);
  }

  /** The only record that a call with a changed input can be. Throws Mismatch if there are several. */
  similar(
    call: Call,
    held: Iterable<Call>,
    position: number,
    hidden?: boolean,
  ): Recorded | undefined {
    const placed = this.#atPlace(call);
    if (placed || call.exact || call.keyed) return placed;
    const hasCause = (other: { cause: number }) => this.#cause(other) === this.#cause(call);
    const due = [...this.#all(at("name", call))].filter(
      ({ began, input }) => began.after <= position && input !== call.input,
    );
    const caused = due.filter(({ began }) => hasCause(began));
    const namesakes = [...held].filter(
      ({ kind, name }) => kind === call.kind && name === call.name,
    );
    const [records, peers] = caused.length
      ? [caused, namesakes.filter(hasCause)]
      : [due, namesakes];
    if (!records.length || this.#isOtherItem(call, records, hidden)) return undefined;
    const keepsOrder =
      call.kind !== "step" && !this.journal.isTimed && peers.length === records.length;
    if (records.length + peers.length > 2 && !keepsOrder)
      throw new Mismatch("ambiguous", records[0], call);
    return records[0];
  }

  /** Whether a semaphore may have admitted another branch than in the first run. */
  #isOtherItem(call: Call, records: Recorded[], hidden?: boolean): boolean {
    if (!this.journal.isTimed || records.every(({ began }) => began.shape !== call.shape))
      return false;
    const isRepeated = this.#free.get(at("name", call))?.records.length !== 1;
    return hidden || (call.kind === "step" && (hidden === undefined || isRepeated));
  }

  /** A call with another input has taken it. */
  onChanged(record: Recorded): void {
    if (!record.isByName) this.#guessed.set(at("input", record.began, record.input), record);
  }

  /** The call runs, although `hasRivals` may be true. */
  onNew(call: Call): void {
    const record = this.#namesake(call);
    if (record) this.passedOver.push(record);
  }
}

/** A key of an index. The name is last, because only it can contain a space. */
function at(index: string, { kind, name }: Topic, ...details: (string | number)[]): string {
  return `${index} ${kind} ${details.join()} ${name}`;
}

/** Calls that one outcome has caused keep their order. */
function areConcurrent(first: Recorded, second: Recorded): boolean {
  const overlap = !first.ended || second.began.after < first.ended.at;
  return overlap && first.began.cause !== second.began.cause;
}

/** Whether a call can belong to a saved record. If a newer one has the same name, the function is a loop, and skips those. */
function mayStartFromTop(records: Recorded[]): boolean {
  const topic = ({ began, input }: Recorded) =>
    `${began.kind === "answer" && !began.place ? input : ""} ${began.name}`;
  const saved = new Set(records.filter((each) => each.isSaved).map(topic));
  const newer = records.filter((each) => !each.isSaved);
  return newer.length > 0 && !newer.some((each) => saved.has(topic(each)));
}

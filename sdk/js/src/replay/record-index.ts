/**
 * Finds the records that no call of this run has claimed, each in constant time. No IO.
 *
 * This file decides nothing: matching.ts says which lookup counts when. Each table is built at its
 * first use, so a first run builds none.
 */

import { type Call, contentOf, keyOf, type Topic } from "./calls.js";
import { entryOf, firstOf, RecordQueue } from "./collections.js";
import type { Journal, Recorded } from "./journal.js";
import { Peers } from "./peers.js";

type Key = unknown[];
/** A scope, and whether a record has an explicit key. */
type Form = [scope: number, isKeyed: boolean];

const ANY_SCOPE = -1;

/** Records by key, in the order of the journal. */
class Table {
  #queues?: Map<string, RecordQueue>;

  constructor(
    private readonly records: Recorded[],
    private readonly keysOf: (record: Recorded) => Iterable<Key>,
    private readonly isAvailable: (record: Recorded) => boolean,
  ) {}

  all(...key: Key): Iterable<Recorded> {
    return this.#built().get(keyOf(...key)) ?? [];
  }

  first(...key: Key): Recorded | undefined {
    return this.#built()
      .get(keyOf(...key))
      ?.first();
  }

  #built(): Map<string, RecordQueue> {
    if (this.#queues) return this.#queues;
    this.#queues = new Map();
    const newQueue = () => new RecordQueue([], this.isAvailable);
    for (const record of this.records) {
      for (const key of this.keysOf(record))
        entryOf(this.#queues, keyOf(...key), newQueue).records.push(record);
    }
    return this.#queues;
  }
}

/** A *candidate* is an unclaimed record that can also belong to a call that is not equal. */
export class RecordIndex {
  hasReadSnapshot = false;
  unclaimedCount: number;
  #startsFromTop: boolean;
  readonly #mixedNames: Set<string>; // whose records have several forms
  #equal!: Table;
  #similar!: Table;
  #members!: Table;
  #required!: Table;
  readonly #peers = new Map<string, Peers>();
  readonly #peersOf = new Map<Recorded, Peers[]>();

  constructor(private readonly journal: Journal) {
    this.unclaimedCount = journal.records.length;
    this.#startsFromTop = mayStartFromTop(journal.records);
    this.#mixedNames = namesWithSeveralForms(journal.records);
    this.#makeTables();
  }

  #makeTables(): void {
    const { records } = this.journal;
    const isPeer = (each: Recorded) => !(each.isRetired || (each.isSaved && this.hasReadSnapshot));
    const scopeKeys = (each: Recorded) => [[each.scope]];
    this.#equal = new Table(records, equalKeys, (each) => !each.isClaimed);
    this.#similar = new Table(records, similarKeys, (each) => !each.isClaimed && isPeer(each));
    this.#members = new Table(records, peerKeys, isPeer);
    this.#required = new Table(records, scopeKeys, (each) => each.isRequired && !each.isClaimed);
    this.#peers.clear();
    this.#peersOf.clear();
  }

  /** Whether the function may still pass the calls before its snapshot. */
  get #usesSaved(): boolean {
    return this.#startsFromTop || !this.hasReadSnapshot;
  }

  // --- Changes -----------------------------------------------------------------------------------

  claim(record: Recorded): void {
    record.isClaimed = true;
    this.unclaimedCount--;
    this.#startsFromTop &&= record.isSaved;
    for (const peers of this.#peersOf.get(record) ?? []) peers.remove(record);
  }

  /** Retires a record: from now on, only an equal call can claim it, and it holds up no call. */
  retire(record: Recorded): void {
    record.isRetired = true;
    record.isRequired = false;
    for (const peers of this.#peersOf.get(record) ?? []) peers.remove(record);
  }

  /** Find all unclaimed records by key and place alone, like those of format 1. */
  ignoreOrder(): void {
    for (const record of this.journal.records) {
      record.isRequired = false;
      if (!(record.isClaimed || record.isSaved)) record.isByName = record.isRetired = true;
    }
    this.#makeTables();
  }

  /** A run that starts from the snapshot has not received the outcomes before it. */
  causeOf({ cause }: Call): number {
    return cause > this.journal.lastSaved ? cause : 0;
  }

  // --- Equal records -----------------------------------------------------------------------------

  saved({ kind, name, input, cause }: Call): Recorded | undefined {
    if (!this.#usesSaved) return undefined;
    const key = ["saved", kind, name, input];
    return this.#equal.first(...key, cause) ?? this.#equal.first(...key);
  }

  /** The record with this explicit key, or with this key of format 1. */
  withKey({ kind, name }: Topic, key: string): Recorded | undefined {
    return this.#equal.first("key", kind, name, key);
  }

  /** The records that calls with this explicit key would get. */
  keyed({ kind, name, input }: Topic & { input?: string }): Recorded[] {
    const saved = this.#usesSaved ? this.#equal.all("saved", kind, name, input) : [];
    return [...saved, ...this.#equal.all("key", kind, name, input)];
  }

  /** The record of format 1, or of a framework, that has the place of the call. */
  atPlace({ kind, name, place }: Call): Recorded | undefined {
    return this.#equal.first("place", kind, name, place);
  }

  identical(call: Call): Recorded | undefined {
    return this.#equal.first("identical", identityOf(call), this.causeOf(call));
  }

  identicalInSequence(call: Call): Recorded | undefined {
    return this.#equal.first("sequence", identityOf(call));
  }

  // --- Candidates --------------------------------------------------------------------------------

  hasName({ kind, name }: Call): boolean {
    return Boolean(this.#similar.first("name", kind, name));
  }

  hasFunction({ kind, work }: Call): boolean {
    return Boolean(this.#similar.first("function", kind, work));
  }

  withInputAndCause(call: Call): Iterable<Recorded> {
    return this.#similar.all("input", call.kind, call.name, call.input, this.causeOf(call));
  }

  /** Returns the records with equal arguments and function, whatever their cause, scope or key. */
  withArguments(call: Call): Iterable<Recorded> {
    const contents = [contentOf(call.args), [call.plain || call.input, call.captured]];
    const keys = rivalForms(call).flatMap((form) =>
      contents.flatMap((content) =>
        [call.work, null].map((work) => [
          "arguments",
          call.kind,
          call.name,
          ...form,
          content,
          work,
        ]),
      ),
    );
    let oldest: { id: number; key: Key } | undefined;
    for (const key of keys) {
      const first = this.#similar.first(...key);
      if (!first || !this.hasFunctionOf(call, first)) continue;
      if (!oldest || first.began.id < oldest.id) oldest = { id: first.began.id, key };
    }
    return oldest ? this.#similar.all(...oldest.key) : [];
  }

  /**
   * Whether an earlier release may have recorded the call before this record.
   *
   * That release had another function, key or scope for it. The given record would then belong to
   * a later call, which only the new release has made.
   */
  hasOlderForm(call: Call, record: Recorded): boolean {
    const { kind, name, scope, keyed, work } = call;
    if (call.outerScopes.length && this.#hasOlderInOuterScope(call)) return true;
    if (!this.#mixedNames.has(keyOf(kind, name))) return false;
    const older = firstOf(this.withArguments(call)) ?? this.#oldestBeforeScopes(call);
    if (!older || older.began.id >= record.began.id) return false;
    return !this.#members.first("form", kind, name, older.attempt, Boolean(scope), keyed, work);
  }

  /**
   * Whether an outer scope has an unclaimed record with this name from an earlier attempt.
   *
   * If the scope of the call has got the name only later, a release may have added that scope.
   */
  #hasOlderInOuterScope({ kind, name, scope, outerScopes }: Call): boolean {
    const first = this.#members.first("name", kind, name, scope, false);
    if (!first) return false;
    return outerScopes.some((outer) => {
      const older = this.#peersWith("name", kind, name, outer, false).firstUnclaimed;
      return older && older.began.id < first.began.id && older.attempt !== first.attempt;
    });
  }

  /** If a release has added scopes and the arguments vary, this record can be the call's. */
  #oldestBeforeScopes({ kind, name, scope }: Call): Recorded | undefined {
    const oldest = this.#similar.first("name", kind, name);
    return scope && !oldest?.scope ? oldest : undefined;
  }

  /** Returns the records with the name of the call in its sequence, or else with its cause. */
  nextInOrder(call: Call): Iterable<Recorded> {
    return this.#similar.all(...this.orderKey(call));
  }

  orderKey(call: Call): Key {
    return ["order", call.kind, call.name, call.scope, call.inSequence ? null : this.causeOf(call)];
  }

  /** The first call that the function must still make in the scope of this one. */
  missingInScope({ scope }: Call): Recorded | undefined {
    return this.#required.first(scope);
  }

  // --- Peers, which include claimed records ------------------------------------------------------

  /**
   * Whether the call may be the recorded step under a new name. If the attempt that has stored a
   * record has used both names, they are two steps.
   */
  mayBeRenamed({ kind, name }: Call, record: Recorded): boolean {
    return !this.#members.first("named", kind, name, record.attempt);
  }

  /**
   * Whether the function of a call is the recorded one, or that one after a change.
   *
   * If the attempt that has stored the record has used both, they are two functions.
   */
  hasFunctionOf({ kind, name, work }: Call, { began, attempt }: Recorded): boolean {
    if (!began.work || began.work === work) return true;
    return !this.#members.first("used", kind, name, attempt, work);
  }

  /** Whether the outcome that has caused this record has caused another one too. */
  hasSiblings(record: Recorded): boolean {
    const [first, second] = this.#members.all("cause", record.scope, record.cause);
    return Boolean(second ?? (first && first !== record));
  }

  /** The records that have the name and the scope of the call, and no key. */
  peers({ kind, name, scope }: Call): Peers {
    return this.#peersWith("name", kind, name, scope, false);
  }

  rivalsByName(call: Call): Peers[] {
    return rivalForms(call).map((form) => this.#peersWith("name", call.kind, call.name, ...form));
  }

  /** The records with the name of the call that have a scope or a key. */
  rivalsInAnyScope({ kind, name }: Call): Peers[] {
    const forms: Form[] = [
      [ANY_SCOPE, false],
      [ANY_SCOPE, true],
      [0, true],
    ];
    return forms.map((form) => this.#peersWith("name", kind, name, ...form));
  }

  rivalsByFunction(call: Call): Peers[] {
    const { kind, work, input, keyed } = call;
    const rivals = rivalForms(call).map((form) => this.#peersWith("function", kind, work, ...form));
    return keyed ? [...rivals, this.#peersWith("function and key", kind, work, input)] : rivals;
  }

  #peersWith(...key: Key): Peers {
    return entryOf(this.#peers, keyOf(...key, this.hasReadSnapshot), () => {
      const records = [...this.#members.all(...key)];
      const peers = new Peers(records);
      for (const record of records) entryOf(this.#peersOf, record, () => []).push(peers);
      return peers;
    });
  }
}

/** What equal calls have in common, apart from their cause. */
export function identityOf({ kind, name, input, captured, work }: Call): string {
  return keyOf(kind, name, input, captured, work);
}

export function recordedIdentity({ began, input, captured }: Recorded): string {
  return keyOf(began.kind, began.name, input, captured, began.work);
}

/**
 * The forms of the records that could belong to a call.
 *
 * Two keys or two scopes tell calls apart. But a release can add or remove a key or a scope, and
 * add a scope inside another one.
 */
function rivalForms({ scope, outerScopes, keyed }: Call): Form[] {
  const forms: Form[] = [];
  for (const each of scope ? [scope, ...outerScopes, 0] : [0, ANY_SCOPE]) {
    forms.push([each, false]);
    if (!keyed) forms.push([each, true]);
  }
  return forms;
}

function* formsOf({ scope, isKeyed }: Recorded): Generator<Form> {
  yield [scope, isKeyed];
  if (scope) yield [ANY_SCOPE, isKeyed];
}

/** What a release can change in a call that keeps its name and its arguments. */
function writtenForm({ scope, isKeyed, began }: Recorded): Key {
  return [Boolean(scope), isKeyed, began.work];
}

function namesWithSeveralForms(records: Recorded[]): Set<string> {
  const mixed = new Set<string>();
  const firstForms = new Map<string, string>();
  for (const record of records) {
    const name = keyOf(record.began.kind, record.began.name);
    const form = keyOf(...writtenForm(record));
    if (entryOf(firstForms, name, () => form) !== form) mixed.add(name);
  }
  return mixed;
}

function* equalKeys(record: Recorded): Generator<Key> {
  const { kind, name, key, place, cause } = record.began;
  if (record.isSuperseded) return;
  if (record.isSaved) {
    yield ["saved", kind, name, record.input];
    yield ["saved", kind, name, record.input, cause];
  } else if (record.isByName || record.isKeyed) {
    yield ["key", kind, name, key];
    if (place) yield ["place", kind, name, place];
  } else {
    yield ["identical", recordedIdentity(record), record.cause];
    if (record.inSequence) yield ["sequence", recordedIdentity(record)];
  }
}

/** Whether a call that is not equal to this record could still be its call. */
function canDiffer({ began, ended, isKeyed, isByName }: Recorded): boolean {
  if (isKeyed) return !(began.optional || began.kind === "result");
  // Format 1 has rows for failed tries too, and its replay never needs them.
  return !isByName || Boolean(ended);
}

function* similarKeys(record: Recorded): Generator<Key> {
  if (!canDiffer(record)) return;
  const { kind, name, work, args } = record.began;
  yield ["name", kind, name];
  if (work) yield ["function", kind, work];
  const content = args ? contentOf(args) : [record.input, record.captured];
  for (const form of formsOf(record)) {
    yield ["arguments", kind, name, ...form, content, work];
    yield ["arguments", kind, name, ...form, content, null];
  }
  if (record.isKeyed || record.isByName) return;
  yield ["input", kind, name, record.input, record.cause];
  yield ["order", kind, name, record.scope, record.inSequence ? null : record.cause];
}

function* peerKeys(record: Recorded): Generator<Key> {
  if (!canDiffer(record)) return;
  const { kind, name, work } = record.began;
  yield ["named", kind, name, record.attempt];
  yield ["used", kind, name, record.attempt, work];
  yield ["form", kind, name, record.attempt, ...writtenForm(record)];
  if (!record.inSequence) yield ["cause", record.scope, record.cause];
  for (const form of formsOf(record)) {
    yield ["name", kind, name, ...form];
    yield ["function", kind, work, ...form];
  }
  if (record.isKeyed) yield ["function and key", kind, work, record.input];
}

/**
 * Whether a call can belong to a saved record after the function has read its snapshot.
 *
 * If a newer record has the name of a saved one, the function is a loop, and skips the saved ones.
 * Only a call after the `save` can show that it is no loop, so a carried record is not enough.
 */
function mayStartFromTop(records: Recorded[]): boolean {
  if (records.every((each) => each.isSaved || each.isCarried)) return false;
  const topic = ({ began, input }: Recorded) =>
    keyOf(began.name, began.kind === "answer" && !began.place ? input : "");
  const saved = new Set(records.filter((each) => each.isSaved).map(topic));
  const newer = records.filter((each) => !each.isSaved);
  return !(saved.size && newer.some((each) => saved.has(topic(each))));
}

/**
 * What a tool writes into its `context`: its step stores the changes, and a replay applies them. No IO.
 *
 * Plain objects, arrays, maps and sets are state. Functions and instances of other classes are services, which all runs share.
 */

import { fromStored, toStored } from "../frameworks/stored-values.js";

type Container = Record<string, unknown>;

/** A change of the context. Without `value`, the field was deleted. @internal */
export interface Change {
  path: string[];
  value?: unknown;
}

/** A deep copy of the state, in which one object in two places stays one object. @internal */
export function copyOf<T>(value: T, copies = new Map<unknown, unknown>()): T {
  if (copies.has(value)) return copies.get(value) as T;
  if (isCollection(value)) {
    const copy = value instanceof Map ? new Map() : new Set();
    copies.set(value, copy);
    fill(copy, value, (each) => copyOf(each, copies));
    return copy as T;
  }
  if (!isContainer(value)) return value;
  const copy = Array.isArray(value) ? [] : Object.create(Object.getPrototypeOf(value));
  copies.set(value, copy);
  for (const key of Reflect.ownKeys(value)) {
    const field = Object.getOwnPropertyDescriptor(value, key) as PropertyDescriptor;
    Object.defineProperty(
      copy,
      key,
      "value" in field ? { ...field, value: copyOf(field.value, copies) } : field,
    );
  }
  return copy;
}

const warnedOf = new WeakSet<object>();

/** Gives a copy to one run. The program may expect what tools write in its original, so each `owner` warns once. @internal */
export async function withCopy<T, R>(
  owner: object,
  given: T,
  run: (copy: T) => Promise<R>,
): Promise<R> {
  if (warnedOf.has(owner)) return run(copyOf(given));
  const before = copyOf(given);
  const copy = copyOf(given);
  try {
    return await run(copy);
  } finally {
    const [change] = changesIn(before, copy);
    if (change && !warnedOf.has(owner)) {
      warnedOf.add(owner);
      console.warn(
        `mq9: a task has changed its own copy of \`${change.path.join(".")}\`, which the program and other tasks do not see. ` +
          "To keep a context for the next turn of a conversation, pass `keepContext: true`. " +
          "To share data, put it into an instance of a class",
      );
    }
  }
}

/** `before` is an earlier copy of `after`. @internal */
export function changesIn(
  before: unknown,
  after: unknown,
  path: string[] = [],
  outer: unknown[] = [],
): Change[] {
  if (Object.is(before, after) || outer.includes(after)) return [];
  if (isContainer(before) && isContainer(after) && Array.isArray(before) === Array.isArray(after)) {
    const keys = new Set([...Object.keys(before), ...Object.getOwnPropertyNames(after)]); // with the length of an array
    return [...keys].flatMap((key) =>
      changesIn(fieldOf(before, key), fieldOf(after, key), [...path, key], [...outer, after]),
    );
  }
  if (
    isCollection(before) &&
    isCollection(after) &&
    !changesIn([...before], [...after], [], [...outer, after]).length
  )
    return [];
  return isData(after) ? [{ path, value: after === undefined ? undefined : toStored(after) }] : [];
}

/** @internal */
export function applyChanges(context: unknown, changes: Change[]): void {
  for (const { path, value } of changes) {
    const present = path.reduce(fieldOf, context);
    const parent = path.slice(0, -1).reduce(fieldOf, context);
    const key = path.at(-1);
    const restored = value === undefined ? undefined : fromStored(value);
    if (isCollection(present) && isCollection(restored)) fill(present, restored, (each) => each);
    else if (key === undefined || !isContainer(parent)) continue;
    else if (restored === undefined) delete parent[key];
    else parent[key] = restored;
  }
}

function fieldOf(container: unknown, key: string): unknown {
  return Object.getOwnPropertyDescriptor(Object(container), key)?.value;
}

type Collection = Map<unknown, unknown> | Set<unknown>;

function fill(target: Collection, source: Collection, convert: (value: unknown) => unknown): void {
  target.clear();
  for (const [key, value] of source.entries()) {
    if (target instanceof Map) target.set(key, convert(value));
    else target.add(convert(value));
  }
}

function isContainer(value: unknown): value is Container {
  return hasPrototype(value, [Object.prototype, Array.prototype, null]);
}

function isCollection(value: unknown): value is Collection {
  return hasPrototype(value, [Map.prototype, Set.prototype]);
}

function hasPrototype(value: unknown, prototypes: unknown[]): boolean {
  return (
    typeof value === "object" && value !== null && prototypes.includes(Object.getPrototypeOf(value))
  );
}

/** Whether a step can store it. */
function isData(value: unknown, outer: unknown[] = []): boolean {
  if (outer.includes(value)) return false;
  const members = isCollection(value) ? [...value] : isContainer(value) && Object.values(value);
  if (members) return members.every((each) => isData(each, [...outer, value]));
  return (
    Object(value) !== value ||
    [Date, URL, Uint8Array, ArrayBuffer].some((kind) => value instanceof kind)
  );
}

/** Checks the arguments of a fan-out, and gives each item its key. No IO. */

import { invalidRequest, Mq9Error } from "../errors.js";
import { hash, inputJson } from "../history.js";
import { entryOf } from "../replay/collections.js";
import { encodeJson, kindOf } from "../values.js";
import { checkFormName } from "./decisions.js";
import type { RunningForm } from "./scopes.js";

const KEY_DIGITS = 12;
const ITEMS_MAX = 50_000; // a task can store no more steps

/** The options of `RunningTask.map` and `asCompleted`. */
export interface FanOutOptions<Item> {
  /** How many items run at a time: all by default. */
  limit?: number;
  /** Identifies an item in each run, for example by its id. By default, the whole item does. */
  key?: (item: Item) => unknown;
}

export type ItemFunction<Item, Result> = (
  item: Item,
  form: RunningForm,
) => Result | PromiseLike<Result>;

/** A fan-out as the program has written it. */
export interface FanOutPlan<Item, Result> {
  name: string;
  items: Item[];
  work: ItemFunction<Item, Result>;
  /** A digest for each item. */
  keys: string[];
  limit: number;
}

/** Throws INVALID_REQUEST before any item has started. */
export function planFanOut<Item, Result>(
  call: "map" | "asCompleted",
  name: string,
  given: Iterable<Item>,
  work: ItemFunction<Item, Result>,
  { limit, key, ...others }: FanOutOptions<Item>,
): FanOutPlan<Item, Result> {
  checkFormName(name, call);
  if (typeof work !== "function")
    throw invalidRequest(`\`${call}\` needs a name, then the items, and then a function`);
  if (Object.keys(others).length)
    throw invalidRequest(`\`${call}\` has only the options limit and key`);
  if (limit !== undefined && !(Number.isInteger(limit) && limit >= 1))
    throw invalidRequest(`\`limit\` must be a whole number from 1; it is ${limit}`);
  if (key !== undefined && typeof key !== "function")
    throw invalidRequest("`key` must be a function, such as (order) => order.id");
  const items = listOf(call, given);
  const keys = items.map((item) => digestOfKey(key ? key(item) : item));
  if (key) checkUnique(name, keys);
  return { name, items, work, keys, limit: limit ?? items.length };
}

/** The index of the item for each recorded key, or undefined if the items differ. */
export function indexesFor<Item, Result>(
  plan: FanOutPlan<Item, Result>,
  recordedKeys: string[],
): number[] | undefined {
  const recorded = recordedKeys.toSorted().join();
  const areRecorded = (keys: string[]) => keys.toSorted().join() === recorded;
  // The release that has started the fan-out may have passed no `key`.
  const keys = areRecorded(plan.keys) ? plan.keys : digestsWithoutKey(plan.items);
  if (!keys || !areRecorded(keys)) return undefined;
  const indexes = new Map<string, number[]>(); // the first one is last
  for (const [index, key] of [...keys.entries()].reverse())
    entryOf(indexes, key, () => []).push(index);
  return recordedKeys.map((key) => indexes.get(key)?.pop() as number);
}

/** Undefined if an item has no JSON: such a fan-out has always had a `key`. */
function digestsWithoutKey(items: unknown[]): string[] | undefined {
  try {
    return items.map(digestOfKey);
  } catch (failure) {
    if (failure instanceof Mq9Error) return undefined;
    throw failure;
  }
}

function listOf<Item>(call: string, given: Iterable<Item>): Item[] {
  if (typeof given !== "object" || !given?.[Symbol.iterator])
    throw invalidRequest(`\`${call}\` needs an array or another iterable, not ${kindOf(given)}`);
  const items: Item[] = [];
  for (const item of given) {
    // A generator can be endless.
    if (items.push(item) > ITEMS_MAX)
      throw invalidRequest(`\`${call}\` takes up to ${ITEMS_MAX} items: split them among subtasks`);
  }
  return items;
}

function digestOfKey(key: unknown): string {
  try {
    encodeJson(key, "key"); // `inputJson` would give all files one key
  } catch (failure) {
    if (!(failure instanceof Mq9Error)) throw failure;
    throw invalidRequest(`an item needs a \`key\` such as (order) => order.id: ${failure.text}`);
  }
  if (hidesData(key))
    throw invalidRequest(
      "an item needs a `key` such as (order) => order.id: JSON omits private fields and getters",
    );
  return hash(inputJson(key)).slice(0, KEY_DIGITS);
}

/** Whether a value is or contains an instance whose JSON is `{}`. All of these have one digest. */
function hidesData(value: unknown): boolean {
  if (typeof value !== "object" || value === null) return false;
  if (value instanceof Map) return [...value.values()].some(hidesData);
  if (Array.isArray(value) || isPlainObject(value)) return Object.values(value).some(hidesData);
  return inputJson(value) === "{}";
}

/**
 * Whether a value is an object without a class. This is also true for an object literal of another
 * realm, which has its own `Object.prototype`.
 */
function isPlainObject(value: object): boolean {
  const prototype = Object.getPrototypeOf(value);
  return !("toJSON" in value) && (!prototype || !Object.getPrototypeOf(prototype));
}

function checkUnique(name: string, keys: string[]): void {
  const firstIndexes = new Map<string, number>();
  for (const [index, key] of keys.entries()) {
    const first = entryOf(firstIndexes, key, () => index);
    if (first !== index)
      throw invalidRequest(`the items ${first} and ${index} of "${name}" have the same key`);
  }
}

/**
 * Stores the error of a step, and restores it for a replay with its class and its fields. No constructor runs.
 *
 * JavaScript has no list of loaded classes. So an error of a class that this process has not seen gets a substitute, until the
 * program tests it with `instanceof`: that names the class. For all other values, `instanceof` stays as it is.
 */

import * as ownErrors from "./errors.js";
import { describe } from "./reason.js";
import type { Fields } from "./wire.js";

const DEPTH_MAX = 24;
const CHARS_MAX = 256 * 1024;
const ITEM_CHARS = 8; // what each value costs beside its text
const SECRET_FIELDS = ["config", "request", "options"]; // HTTP libraries keep credentials there
const SECRET_NAMES = /^_|auth(?!or$)|cookie|credential|header|key$|passw|secret|token(?!s)/i; // in the object of a class
const MESSAGE_CHARS_MAX = 32 * 1024;
const SYMBOL = "@@"; // before the key of a registered symbol

const LOST = { $lost: true };
const HARMLESS_READS: unknown[] = [
  "then",
  "toJSON",
  Symbol.toStringTag,
  Symbol.for("nodejs.util.inspect.custom"),
];

const prototypes = new Map<string, object>(); // by `lineageOf`
const restored = new WeakMap<object, string>(); // with the lineage of the original
const missed = new WeakSet<object>(); // restored errors that a class of the program has not matched

/** The field `exception` of a failure. */
export function storedError(failure: unknown): Fields {
  const encoder = new Encoder();
  if (failure instanceof Error) return encoder.error(failure, 0);
  return {
    type: "",
    message: describe(failure).slice(0, MESSAGE_CHARS_MAX),
    value: encoder.value(failure, 0),
  };
}

/** Keeps data. It marks what is too deep, too large or no data, so that a replay cannot use it by mistake. */
class Encoder {
  #charsLeft = CHARS_MAX;
  readonly #path = new Set<object>(); // the objects around the present value

  error(error: Error, depth: number): Fields {
    const prototype = Object.getPrototypeOf(error);
    const lineage = restored.get(error) ?? lineageOf(prototype);
    if (!restored.has(error)) prototypes.set(lineage, prototype);
    const [type, ...bases] = lineage.split(" ");
    const message = describe(error.message).slice(0, MESSAGE_CHARS_MAX);
    return { type, bases, message, fields: this.#fields(error, fieldNames(error), depth) };
  }

  value(value: unknown, depth: number): unknown {
    const size = ITEM_CHARS + (typeof value === "string" ? value.length : 0);
    if (size > this.#charsLeft || depth > DEPTH_MAX || this.#path.has(value as object)) return LOST;
    this.#charsLeft -= size;
    if (
      value === null ||
      ["string", "boolean", "bigint"].includes(typeof value) ||
      Number.isFinite(value)
    )
      return value;
    if (typeof value === "number") return { $number: String(value) };
    if (typeof value !== "object") return undefined;
    this.#path.add(value);
    const encoded = this.#object(value, depth);
    this.#path.delete(value);
    return encoded;
  }

  #object(value: object, depth: number): unknown {
    if (value instanceof URL) return { $url: value.origin + value.pathname };
    if (value instanceof Map) return { $map: this.#items([...value], depth) };
    if (value instanceof Set) return { $set: this.#items([...value], depth) };
    if (ArrayBuffer.isView(value)) return LOST;
    if (value instanceof Error) return { $error: this.error(value, depth) };
    if (value instanceof Date) return { $date: value.toJSON() };
    if (value instanceof Headers)
      return { $headers: this.value(Object.fromEntries(value), depth) ?? {} };
    if (value instanceof Response)
      return this.#fields(value, ["ok", "status", "statusText", "headers"], depth);
    if (Array.isArray(value)) return this.#items(value, depth);
    const isPlain = [Object.prototype, null].includes(Object.getPrototypeOf(value));
    return isPlain ? this.#fields(value, Object.keys(value), depth) : this.#instance(value, depth);
  }

  #items(items: unknown[], depth: number): unknown {
    return items.length * ITEM_CHARS > this.#charsLeft
      ? LOST
      : items.map((item) => this.value(item, depth + 1) ?? null);
  }

  /** Encode an instance of a class. It can be a connection, so only its simple fields remain. */
  #instance(value: object, depth: number): Fields {
    const entries = Object.keys(value).map((name) => {
      const item = read(value, name);
      return [
        name,
        SECRET_NAMES.test(name) || (typeof item === "object" && item)
          ? LOST
          : this.value(item, depth + 1),
      ];
    });
    return entries.length * ITEM_CHARS > this.#charsLeft ? LOST : Object.fromEntries(entries);
  }

  /** Simple values go first, so that a large body does not displace a status. */
  #fields(owner: object, names: (string | symbol)[], depth: number): Fields {
    const entries = names
      .filter((name) => !isOmitted(owner, name))
      .map((name) => ({ name, value: read(owner, name) }));
    entries.sort(
      (one, other) =>
        Number(typeof one.value === "object") - Number(typeof other.value === "object"),
    );
    return Object.fromEntries(
      entries.map(({ name, value }) => [
        typeof name === "symbol" ? SYMBOL + Symbol.keyFor(name) : name,
        this.value(value, depth + 1),
      ]),
    );
  }
}

function isOmitted(owner: object, name: string | symbol): boolean {
  if (typeof name === "symbol") return Symbol.keyFor(name) === undefined;
  return (
    SECRET_FIELDS.includes(name) ||
    (owner instanceof Error && (name === "stack" || name === "message"))
  );
}

/**
 * The names of an error's fields, with the getters of its classes, which can read private fields.
 */
function fieldNames(error: Error): (string | symbol)[] {
  const inherited = chainOf(Object.getPrototypeOf(error)).flatMap((each) =>
    Object.entries(Object.getOwnPropertyDescriptors(each)),
  );
  return [
    "name",
    ...Reflect.ownKeys(error),
    ...inherited.flatMap(([name, { get }]) => (get ? name : [])),
  ];
}

function read(owner: object, name: string | symbol): unknown {
  try {
    return Reflect.get(owner, name);
  } catch {
    return undefined; // a getter of the program
  }
}

function chainOf(prototype: object | null): object[] {
  return prototype && prototype !== Object.prototype
    ? [prototype, ...chainOf(Object.getPrototypeOf(prototype))]
    : [];
}

/** The names of a class and its bases. */
function lineageOf(prototype: object): string {
  return chainOf(prototype)
    .map((each) => each.constructor?.name || "?")
    .join(" ");
}

/** The inverse of `storedError`. */
export function restoredError({
  type,
  bases = ["Error"],
  message,
  fields = {},
  value,
}: Fields): unknown {
  if (!type) return decoded(value);
  const error =
    type === "DOMException" ? new DOMException(message, fields.name) : new Error(message);
  const lineage = [type, ...bases].join(" ");
  Object.setPrototypeOf(error, prototypeOf(lineage));
  for (const [name, item] of Object.entries(fields)) {
    const key = name.startsWith(SYMBOL) ? Symbol.for(name.slice(SYMBOL.length)) : name;
    const enumerable = name !== "cause" && !(key in error);
    Object.defineProperty(error, key, {
      value: decoded(item),
      enumerable,
      writable: true,
      configurable: true,
    });
  }
  if (standardPrototype(lineage)) return error;
  restored.set(error, lineage);
  if (!Object.hasOwn(Error, Symbol.hasInstance))
    Reflect.defineProperty(Error, Symbol.hasInstance, { value: hasInstance, configurable: true });
  return error;
}

function decoded(value: unknown): unknown {
  if (typeof value !== "object" || value === null) return value;
  if (Array.isArray(value)) return value.map(decoded);
  const { $error, $date, $headers, $lost, $number, $url, $map, $set } = value as Fields;
  if ($lost || $map?.$lost || $set?.$lost) return lostValue();
  if ($number) return Number($number);
  if ($url) return URL.canParse($url) ? new URL($url) : lostValue();
  if ($map) return new Map(decoded($map) as [unknown, unknown][]);
  if ($set) return new Set(decoded($set) as unknown[]);
  if ($error?.bases) return restoredError($error);
  if ($date) return new Date($date);
  if ($headers) return new Headers($headers);
  return Object.fromEntries(Object.entries(value).map(([name, item]) => [name, decoded(item)]));
}

/** Each use throws a TypeError, so the task pauses. Logs and JSON can still contain it. */
function lostValue(): unknown {
  return placeholder(() => {
    throw new TypeError(
      "a replayed error lacks this value: catch the error inside the step, and return what you need",
    );
  });
}

/** Stands for a value that the journal lacks. `onUse` must throw. */
export function placeholder(onUse: () => never): unknown {
  const get = (_: object, name: string | symbol) =>
    HARMLESS_READS.includes(name) ? undefined : onUse();
  return new Proxy({}, { get, has: onUse });
}

/**
 * The name of the class of a replayed error, if the program has tested the error with `instanceof`,
 * but has never named this class. A release may have renamed it.
 */
export function unrecognizedClass(failure: unknown): string | undefined {
  const lineage = restored.get(failure as object);
  if (!lineage || !missed.has(failure as object) || prototypes.has(lineage)) return undefined;
  return lineage.split(" ")[0];
}

/** The prototype of a class of the runtime or of this package. */
function standardPrototype(lineage: string): object | undefined {
  const [name = ""] = lineage.split(" ");
  const prototype = ((ownErrors as Fields)[name] ?? (globalThis as Fields)[name])?.prototype;
  return prototype && lineageOf(prototype) === lineage ? prototype : undefined;
}

function prototypeOf(lineage: string): object {
  const [name, ...bases] = lineage.split(" ");
  if (!bases.length) return Error.prototype;
  const known = standardPrototype(lineage) ?? prototypes.get(lineage);
  return known ?? Object.create(prototypeOf(bases.join(" ")), { constructor: { value: { name } } });
}

/** All classes of errors inherit this from Error. */
function hasInstance(this: { prototype: object }, value: object): boolean {
  if (Function.prototype[Symbol.hasInstance].call(this, value)) return true;
  const lineage = restored.get(value);
  if (!lineage) return false;
  const tested = lineageOf(this.prototype);
  if (!` ${lineage}`.endsWith(` ${tested}`)) {
    if (!standardPrototype(tested)) missed.add(value);
    return false;
  }
  prototypes.set(tested, this.prototype);
  Reflect.setPrototypeOf(value, prototypeOf(lineage));
  return true;
}

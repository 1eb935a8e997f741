/**
 * The result of a step in its row. The step has acted, so no result may fail the task.
 *
 * What JSON cannot represent becomes null, and the field `subclasses` describes it under its path.
 * A replay restores NaN and infinity. Any other such value is *lost*: the first run gets the
 * original, and a replay gets a placeholder that pauses the task when it is used.
 */

import { resultIn, valueWith } from "./history.js";
import { placeholder } from "./stored-errors.js";
import { kindOf, storedCopy } from "./values.js";
import type { Fields } from "./wire.js";

const DEPTH_MAX = 4; // a deeper value is lost as a whole, because it can contain itself

type Path = (string | number)[];
type Description = { float: string } | { lost: string; place: string };

/** A part of a result that JSON cannot represent. */
interface Gap {
  path: Path;
  original: unknown;
}

export interface StoredResult {
  /** The value of the row. */
  value: Fields;
  /** What the first run gets. `seen` replaces `value`: see older-numbers.ts. */
  result(seen?: Fields): unknown;
  /** The places and kinds of the lost values, for people. */
  lost: string[];
  /** The first instance whose private fields or getters are missing in each run, for people. */
  hidden?: string;
}

export function storedResult(original: unknown): StoredResult {
  try {
    let hidden: string | undefined;
    const onHiddenData = (what: string) => {
      hidden ??= what;
    };
    const value = valueWith(original, "result", { onHiddenData });
    return { value, result: (seen = value) => resultIn(seen), lost: [], hidden };
  } catch {
    const gaps: Gap[] = [];
    const copy = copyWithGaps(original, [], gaps);
    const subclasses = gaps.map((gap) => [gap.path, "", descriptionOf(gap)] as const);
    return {
      value: { result: copy, subclasses },
      result: (seen) => gaps.reduce(filled, storedCopy(seen?.result ?? copy, "result")),
      lost: subclasses.flatMap(([, , each]) => ("lost" in each ? lostText(each) : [])),
    };
  }
}

/** What a replay gets for the value of a row. `onUse` must throw. */
export function replayedResult(value: Fields, onUse: (problem: string) => never): unknown {
  const described: [Path, string, Description][] = value.subclasses ?? [];
  const gaps = described.map(([path, , each]) => ({
    path,
    original:
      "float" in each
        ? Number(each.float.replace("inf", "Infinity"))
        : placeholder(() => onUse(`the journal lacks ${lostText(each)}`)),
  }));
  return gaps.reduce(filled, resultIn(value));
}

function copyWithGaps(value: unknown, path: Path, gaps: Gap[]): unknown {
  try {
    return value === undefined ? undefined : storedCopy(value, "result");
  } catch {
    const copy = (item: unknown, key: string | number) => copyWithGaps(item, [...path, key], gaps);
    const fields = path.length < DEPTH_MAX ? plainFieldsOf(value) : undefined;
    if (fields && Array.isArray(value))
      return Array.from(value, (item, index) => copy(item, index) ?? null);
    if (fields) {
      const defined = fields.filter(([, item]) => item !== undefined); // JSON omits the others
      return Object.fromEntries(defined.map(([key, item]) => [key, copy(item, key)]));
    }
    gaps.push({ path, original: value });
    return null;
  }
}

/**
 * The fields of an array or an object without a class. A getter or `toJSON` may be what has thrown.
 */
function plainFieldsOf(value: unknown): [string, unknown][] | undefined {
  if (typeof value !== "object" || value === null) return undefined;
  const isPlain = Array.isArray(value) || Object.getPrototypeOf(value) === Object.prototype;
  const hasGetter = () =>
    Object.values(Object.getOwnPropertyDescriptors(value)).some((each) => each.get);
  return isPlain && !("toJSON" in value) && !hasGetter() ? Object.entries(value) : undefined;
}

function descriptionOf({ path, original }: Gap): Description {
  if (typeof original === "number")
    return { float: String(original).replace("Infinity", "inf").toLowerCase() };
  return { lost: kindOf(original), place: ["result", ...path].join(".") };
}

function lostText({ lost, place }: { lost: string; place: string }): string {
  return `${place} (${lost})`;
}

/** Put the value of a gap into a result. Returns the result. */
function filled(result: unknown, { path, original }: Gap): unknown {
  const key = path.at(-1);
  if (key === undefined) return original;
  const owner = path.slice(0, -1).reduce((each, name) => (each as Fields)[name], result);
  Object.defineProperty(owner, key, { value: original });
  return result;
}

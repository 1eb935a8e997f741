/** Describes the arguments, the function and the line of a call, for replays and pauses. */

import { digestOf, inputJson } from "./history.js";
import type { Arguments } from "./replay/calls.js";

const ARGUMENTS_MAX = 16; // each one adds about 25 bytes to a row
const DEPTH_MAX = 4;
const DIGITS = 12; // a collision among the calls of one task is unlikely
const FIELD_NAME = /^[\p{ID_Start}_$][\p{ID_Continue}$]{0,31}$/u; // any other key may be data
const FRAMES_MAX = 30; // the deepest call of the client has about half as many

interface Part {
  name: string;
  value: unknown;
  depth: number;
}

/**
 * A digest for each of these JSON values, by its name. `secret` hides both in a sealed task.
 *
 * Small objects and arrays count field by field, so that a timestamp in a payload does not hide the
 * order number beside it.
 */
export function argumentDigests(secret: string, values: Record<string, unknown>): Arguments {
  const pending = Object.entries(values).map(([name, value]) => ({ name, value, depth: 0 }));
  const parts: Part[] = [];
  for (let part = pending.shift(); part; part = pending.shift()) {
    const fields = fieldsOf(part, ARGUMENTS_MAX - parts.length - pending.length);
    if (fields.length) pending.push(...fields);
    else parts.push(part);
  }
  const digest = (text: string) => digestOf(secret, text).slice(0, DIGITS);
  return Object.fromEntries(
    parts.map(({ name, value }) => [
      secret ? digest(name) : name,
      digest(`${name}\n${inputJson(value)}`),
    ]),
  );
}

/**
 * Return the fields of a value. There are none for a value with more than `countMax` fields, or
 * whose keys may be data.
 */
function fieldsOf({ name, value, depth }: Part, countMax: number): Part[] {
  if (typeof value !== "object" || value === null || depth === DEPTH_MAX) return [];
  const entries = Object.entries(value);
  const isArray = Array.isArray(value);
  const hasFieldNames = () => isArray || entries.every(([key]) => FIELD_NAME.test(key));
  if (entries.length > countMax || !hasFieldNames()) return [];
  return entries.map(([key, item]) => ({
    name: isArray ? `${name}[${key}]` : `${name}.${key}`,
    value: item,
    depth: depth + 1,
  }));
}

/** What stands for the function of a step. Most have no name, so their source does. */
export function functionName(work: { name: string }): string {
  return work.name || String(work).replace(/\s/g, "");
}

/** The file and the line of the program that is making a call. Empty if the stack lacks them. */
export function callingLine(): string {
  const limit = Reflect.get(Error, "stackTraceLimit");
  Reflect.set(Error, "stackTraceLimit", FRAMES_MAX);
  const { stack = "" } = new Error();
  Reflect.set(Error, "stackTraceLimit", limit);
  const frames = [...stack.matchAll(/([^\s(@]*[/\\])([^/\\\n]+:\d+):\d+/g)];
  const ownFolder = frames[0]?.[1] ?? "";
  const isOfProgram = (folder = "") => !folder.startsWith(ownFolder) && !folder.startsWith("node:");
  return frames.find(([, folder]) => isOfProgram(folder))?.[2] ?? "";
}

/**
 * Finds the objects in a value that lack a declared field, and have a key that nobody has declared.
 * Such a key is probably a misspelled field, which a schema drops in silence. No IO.
 */

import { isEqual, kindOf } from "./values.js";
import type { Fields } from "./wire.js";

const DEPTH_MAX = 16; // the output of a schema can contain itself

/** One object in a value. */
export interface Gap {
  path: (string | number)[];
  missing: string[];
  unknown: string[];
}

/** The gaps of a value that fits this JSON Schema otherwise. */
export function gapsIn(value: unknown, schema: Fields): Gap[] {
  return new GapFinder(schema).find(value, schema, []);
}

/** A copy of a value without the unknown keys of its gaps. */
export function withoutUnknownKeys(value: unknown, gaps: Gap[]): unknown {
  const copy = (part: unknown, path: Gap["path"]): unknown => {
    if (Array.isArray(part)) return part.map((item, index) => copy(item, [...path, index]));
    if (kindOf(part) !== "Object") return part;
    const unknown = gaps.find((gap) => isEqual(gap.path, path))?.unknown ?? [];
    const kept = Object.entries(part as Fields).filter(([key]) => !unknown.includes(key));
    return Object.fromEntries(kept.map(([key, item]) => [key, copy(item, [...path, key])]));
  };
  return copy(value, []);
}

/** A JSON Schema with the fields of this value. */
export function schemaLike(value: unknown, depth = 0): Fields {
  if (depth > DEPTH_MAX) return {};
  if (Array.isArray(value))
    return { prefixItems: value.map((item) => schemaLike(item, depth + 1)) };
  if (kindOf(value) !== "Object") return {};
  const fields = Object.entries(value as Fields).map(([name, item]) => [
    name,
    schemaLike(item, depth + 1),
  ]);
  return { properties: Object.fromEntries(fields) };
}

function plain(name: string): string {
  return name.replaceAll("_", "").toLowerCase();
}

/** The gaps, with only the keys that look like mistyped fields. Any other key is further data. */
export function typosIn(gaps: Gap[]): Gap[] {
  return gaps
    .map(({ path, missing, unknown }) => ({
      path,
      missing: missing.filter((field) => unknown.some((key) => isTypo(plain(key), plain(field)))),
      unknown: unknown.filter((key) => missing.some((field) => isTypo(plain(key), plain(field)))),
    }))
    .filter((gap) => gap.missing.length);
}

/** Whether two names become equal if each loses at most one letter. */
function isTypo(key: string, field: string): boolean {
  if (Math.abs(key.length - field.length) > 1) return false;
  const variants = (name: string) =>
    Array.from({ length: name.length + 1 }, (_, at) => name.slice(0, at) + name.slice(at + 1));
  const ofField = new Set(variants(field));
  return variants(key).some((each) => ofField.has(each));
}

/** The missing fields with an unknown key that differs from them only in case or underscores. */
export function misspellingsIn({ missing, unknown }: Gap): { field: string; key: string }[] {
  const keys = new Map(unknown.map((key) => [plain(key), key]));
  return missing.flatMap((field) => {
    const key = keys.get(plain(field));
    return key === undefined ? [] : { field, key };
  });
}

class GapFinder {
  constructor(private readonly root: Fields) {}

  find(value: unknown, part: Fields, path: Gap["path"]): Gap[] {
    if (!Array.isArray(value) && kindOf(value) !== "Object") return [];
    // Of a union, the member counts that explains the value best.
    const gapsByMember = this.#members(part)
      .filter((member) => canDescribe(member, value as Fields))
      .map((member) => this.#inMember(value as Fields, member, path));
    return gapsByMember.sort((one, other) => one.length - other.length)[0] ?? [];
  }

  #inMember(value: Fields, member: Fields, path: Gap["path"]): Gap[] {
    if (Array.isArray(value)) {
      return value.flatMap((item, index) =>
        this.find(item, member.prefixItems?.[index] ?? member.items, [...path, index]),
      );
    }
    const { properties = {}, additionalProperties: others, patternProperties } = member;
    const isDeclared = (key: string) => Object.hasOwn(properties, key);
    const missing = Object.keys(properties).filter((name) => !Object.hasOwn(value, name));
    const unknown =
      others || patternProperties ? [] : Object.keys(value).filter((key) => !isDeclared(key));
    const deeper = Object.entries(value).flatMap(([key, item]) =>
      this.find(item, isDeclared(key) ? properties[key] : others, [...path, key]),
    );
    return missing.length && unknown.length ? [{ path, missing, unknown }, ...deeper] : deeper;
  }

  /** The alternatives of a part of the schema, without references. */
  #members(given: unknown, seen = new Set<unknown>()): Fields[] {
    if (seen.has(given)) return [];
    seen.add(given);
    const part: Fields = Object(given);
    if (typeof part.$ref === "string") return this.#members(this.#referred(part.$ref), seen);
    const union: unknown[] | undefined = part.anyOf ?? part.oneOf;
    return union ? union.flatMap((each) => this.#members(each, seen)) : [part];
  }

  #referred(reference: string): unknown {
    const names = reference.split("/").slice(1);
    return names.reduce(
      (part, name) => part?.[name.replaceAll("~1", "/").replaceAll("~0", "~")],
      this.root,
    );
  }
}

/** Whether the type of a schema and its constant fields permit this object or array. */
function canDescribe({ type, properties = {} }: Fields, value: Fields): boolean {
  const ownType = Array.isArray(value) ? "array" : "object";
  if (type !== undefined && ![type].flat().includes(ownType)) return false;
  return Object.entries<Fields>(properties).every(
    ([name, field]) =>
      field?.const === undefined || !(name in value) || value[name] === field.const,
  );
}

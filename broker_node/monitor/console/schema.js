// Reads a JSON Schema, and says why a value does not fit it. Unknown keywords accept everything:
// the agent has the last word.
import { isExactNumber, jsonText, parseJson } from "./json.js";
import { plural } from "./ui.js";

const REFERENCES_MAX = 16; // in a row; more are a cycle
const CHECKS_MAX = 20_000; // references can make a small schema exponentially large
const DEPTH_MAX = 64;

export const isNumber = (value) => typeof value === "number" || value instanceof Number;
export const isObject = (value) =>
  typeof value === "object" && value !== null && !Array.isArray(value) && !isNumber(value);
export const listIn = (value) => (Array.isArray(value) ? value : []);
/** Without the zeros that only spell a number: 5.10 is 5.1. */
const normalized = (value) => (value === undefined ? value : parseJson(jsonText(value)));
export const isSame = (one, other) => jsonText(normalized(one)) === jsonText(normalized(other));
export const ownValue = (object, name) =>
  isObject(object) && Object.hasOwn(object, name) ? object[name] : undefined;
export const membersOf = (schema) => listIn(schema.anyOf ?? schema.oneOf);
export const enumOf = (schema) => ("const" in schema ? [schema.const] : listIn(schema.enum));

const TYPES = {
  __proto__: null,
  null: ["null", (value) => value === null],
  boolean: ["true or false", (value) => typeof value === "boolean"],
  integer: ["a whole number", (value) => isNumber(value) && /^-?\d+$/.test(value)],
  number: ["a number, such as 12.5", isNumber],
  string: ["text", (value) => typeof value === "string"],
  array: ["a list", Array.isArray],
  object: ["an object", isObject],
};
const BOUNDS = {
  minimum: ["at least", (value, bound) => value >= bound],
  maximum: ["at most", (value, bound) => value <= bound],
  exclusiveMinimum: ["more than", (value, bound) => value > bound],
  exclusiveMaximum: ["less than", (value, bound) => value < bound],
};

const isLocalReference = (reference) => typeof reference === "string" && /^#(\/|$)/.test(reference);
const targetOf = (reference, root) => reference.split("/").slice(1).reduce(ownValue, root);

/** A part of `root`, with the keywords to which its `$ref` points. */
export function resolved(part, root) {
  let schema = isObject(part) ? part : {};
  for (let step = 0; step < REFERENCES_MAX; step++) {
    const { $ref: reference, allOf, ...own } = schema;
    if (isLocalReference(reference)) schema = { ...targetOf(reference, root), ...own };
    else if (listIn(allOf).length === 1) schema = { ...allOf[0], ...own };
    else break;
  }
  return schema;
}

/** The first problem of a value, such as "total must be at least 0"; undefined if it fits. */
export function problemOf(wholeValue, wholeSchema, root, wholeName) {
  let checks = 0;
  const check = (value, part, path) => {
    if (++checks > CHECKS_MAX || path.length > DEPTH_MAX) return undefined;
    const schema = resolved(part, root);
    const problem = part === false ? "is not permitted" : ownProblem(value, schema);
    if (problem) return `${path.filter(Boolean).join(" › ") || "The value"} ${problem}`;
    const ofMembers = membersOf(schema).map((each) => check(value, each, [...path, ""]));
    if (ofMembers.length && ofMembers.every(Boolean))
      return [...new Set(ofMembers)].slice(0, 3).join("; or ");
    return childrenOf(value, schema)
      .map(([name, child, itsSchema]) => check(child, itsSchema, [...path, name]))
      .find(Boolean);
  };
  return check(normalized(wholeValue), wholeSchema, [wholeName]);
}

/** The schemas of which a value must fit one. */
function alternativesOf(part, root) {
  const schema = resolved(part, root);
  const members = membersOf(schema).map((each) => resolved(each, root));
  return members.length ? members : [schema];
}

const typesOf = (schema) => [schema.type].flat();

/** The schema of a list or an object. In a union, it is the first member that the value fits. */
function schemaFor(value, part, root) {
  const alternatives = alternativesOf(part, root);
  if (alternatives.length === 1) return alternatives[0];
  return alternatives.find((each) => !problemOf(value, each, root, "")) ?? {};
}

/**
 * The value in the form in which its numbers arrive as they were typed. Most readers of JSON make
 * 5.1 of 5.10, so such a number becomes a text where the schema takes both, as that of a decimal
 * does.
 */
export function withDigitsKept(value, part, root, depth = 0) {
  if (isExactNumber(value)) return numberAsSent(value, alternativesOf(part, root), root);
  if (depth > DEPTH_MAX || !(Array.isArray(value) || isObject(value))) return value;
  const entries = childrenOf(value, schemaFor(value, part, root)).map(([name, child, schema]) => [
    name,
    withDigitsKept(child, schema, root, depth + 1),
  ]);
  return Array.isArray(value) ? entries.map(([, child]) => child) : Object.fromEntries(entries);
}

function numberAsSent(number, alternatives, root) {
  const takes = (type, value) =>
    alternatives.some((each) => typesOf(each).includes(type) && !problemOf(value, each, root, ""));
  if (/^-?\d+$/.test(number)) return number; // the clients read all digits of a whole number
  if (takes("number", number)) return takes("string", String(number)) ? String(number) : number;
  return takes("integer", number) ? normalized(number) : number;
}

/**
 * The schema has a default that it does not show: one that the agent computes, or keeps to itself.
 */
export const hasHiddenDefault = (schema) => schema["x-mq9-hidden-default"] === true;

/**
 * [[name, schema], ...] for the fields that a value lacks, and for which the agent has a default.
 */
export function defaultedIn(value, part, root, path = []) {
  if (path.length > DEPTH_MAX || !(Array.isArray(value) || isObject(value))) return [];
  const schema = schemaFor(value, part, root);
  const fields = isObject(value) && isObject(schema.properties) ? schema.properties : {};
  const own = Object.entries(fields)
    .filter(([name]) => !Object.hasOwn(value, name))
    .map(([name, field]) => [[...path, name].join(" › "), resolved(field, root)])
    .filter(([, field]) => "default" in field || hasHiddenDefault(field));
  const nested = childrenOf(value, schema).flatMap(([name, child, itsSchema]) =>
    defaultedIn(child, itsSchema, root, [...path, name]),
  );
  return [...own, ...nested];
}

/** All objects in a part of `root`, and in those to which it refers. */
export function partsOf(part, root) {
  const found = new Set([part]); // the loop also visits what it adds, each once
  for (const each of found) {
    if (typeof each !== "object" || each === null) continue;
    if (isLocalReference(each.$ref)) found.add(targetOf(each.$ref, root));
    for (const child of Object.values(each)) found.add(child);
  }
  return [...found].filter(isObject);
}

export const isSecret = (schema) => schema.writeOnly === true || schema.format === "password";
/** Whether a value of this part can contain a password. */
export const hasSecret = (part, root) => partsOf(part, root).some(isSecret);

/** [[name, value, schema], ...] */
function childrenOf(value, schema) {
  if (Array.isArray(value))
    return value.map((each, at) => [at + 1, each, schema.prefixItems?.[at] ?? schema.items]);
  if (!isObject(value)) return [];
  const others = schema.patternProperties ? {} : schema.additionalProperties;
  return Object.entries(value).map(([name, each]) => [
    name,
    each,
    ownValue(schema.properties, name) ?? others,
  ]);
}

function ownProblem(value, schema) {
  const types = [schema.type].flat().filter((name) => typeof name === "string" && name in TYPES);
  if (types.length && !types.some((name) => TYPES[name][1](value)))
    return `must be ${types.map((name) => TYPES[name][0]).join(" or ")}`;
  const choices = enumOf(schema);
  if (choices.length && !choices.some((each) => isSame(each, value)))
    return `must be one of ${choices.map(jsonText).join(", ")}`;
  if (isNumber(value)) return boundProblem(value, schema);
  if (typeof value === "string")
    return lengthProblem([...value].length, schema.minLength, schema.maxLength, "character");
  if (Array.isArray(value))
    return lengthProblem(value.length, schema.minItems, schema.maxItems, "item");
  if (!isObject(value)) return "";
  const missing = listIn(schema.required).filter((name) => !Object.hasOwn(value, name));
  return missing.length ? `needs ${missing.join(", ")}` : "";
}

function boundProblem(value, schema) {
  const exact = (number) => (/^-?\d+$/.test(number) ? BigInt(String(number)) : Number(number));
  for (const [keyword, [words, holds]] of Object.entries(BOUNDS)) {
    const bound = schema[keyword];
    if (isNumber(bound) && !holds(exact(value), exact(bound))) return `must be ${words} ${bound}`;
  }
  return "";
}

function lengthProblem(length, least, most, noun) {
  if (isNumber(least) && length < least) return `needs at least ${plural(least, noun)}`;
  return isNumber(most) && length > most ? `can have at most ${plural(most, noun)}` : "";
}

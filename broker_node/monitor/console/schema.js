// Reads a JSON Schema, and says why a value does not fit it. Unknown keywords accept everything: the agent has the last word.
import { jsonText } from "./json.js";
import { plural } from "./ui.js";

const REFERENCES_MAX = 16; // in a row; more are a cycle
const CHECKS_MAX = 20_000; // references can make a small schema exponentially large
const DEPTH_MAX = 64;

export const isNumber = (value) => typeof value === "number" || value instanceof Number;
export const isObject = (value) =>
  typeof value === "object" && value !== null && !Array.isArray(value) && !isNumber(value);
export const listIn = (value) => (Array.isArray(value) ? value : []);
export const isSame = (one, other) => jsonText(one) === jsonText(other);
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

/** A part of `root`, with the keywords to which its `$ref` points. */
export function resolved(part, root) {
  let schema = isObject(part) ? part : {};
  for (let step = 0; step < REFERENCES_MAX; step++) {
    const { $ref: reference, allOf, ...own } = schema;
    if (typeof reference === "string" && /^#(\/|$)/.test(reference))
      schema = { ...reference.split("/").slice(1).reduce(ownValue, root), ...own };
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
  return check(wholeValue, wholeSchema, [wholeName]);
}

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

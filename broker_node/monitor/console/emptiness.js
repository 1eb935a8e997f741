// What an empty field of a form stands for. It is never a default of the agent, which the person
// would not have seen.
import { valueText } from "./json.js";
import { formatProblem } from "./patterns.js";
import { enumOf, hasHiddenDefault, isSame, problemOf } from "./schema.js";

const NEEDS_VALUE = { needsValue: true };
const isBlank = (value) => [null, "", []].some((blank) => isSame(value, blank));

/**
 * {value, needsValue, hint}. Without a `value`, the field is left out.
 * `part` is the field's schema in `root`, and `schema` the same without its alternative null.
 */
export function meaningOfEmpty(part, schema, root, { isRequired, isList }) {
  const fits = (value) => !problemOf(value, part, root, "");
  const hasDefault = "default" in schema;
  if (!isRequired && hasDefault && isBlank(schema.default)) return {};
  if (isList && fits([]) && (hasDefault || !fits(null))) return { value: [] };
  // A schema that restricts nothing takes null too, but does not ask for it.
  const isNullable = fits(null) && (isRequired || hasDefault || !fits("") || !fits(0) || !fits({}));
  if (isNullable) return { value: null, hint: !isRequired && "Empty means none (null)." };
  const isFreeText =
    schema.type === "string" && !enumOf(schema).length && !formatProblem("", schema);
  if (isFreeText && schema.default && fits("")) return { value: "" };
  if (isRequired || hasDefault || hasHiddenDefault(schema)) return NEEDS_VALUE;
  return { hint: "If it is empty, it is left out, and the agent decides what that means." };
}

/** The problem of an empty field that needs a value. */
export function missingText(label, schema) {
  const hasDefault = "default" in schema && !isBlank(schema.default);
  const text = `${label} needs a value`;
  return hasDefault ? `${text}. Its default is ${valueText(schema.default)}` : text;
}

// The patterns and formats of texts. A regular expression tells a person nothing, so no error shows
// one.
import { listIn, partsOf } from "./schema.js";

const IN_WORDS = "the required format";
// A validator names its pattern, and quotes it. The text can be cut off before the last quote.
const QUOTED_PATTERN =
  /(?<=\bmatch\w* )(?:the )?(?:pattern|regex|regular expression):? (['"`/]).*?(?:\1[a-z]{0,3}(?=$|[;,.]?\s)|$)/gis;
// For each format of a text: an example, and its shape.
const FORMATS = {
  __proto__: null,
  date: ["2030-12-31", /^\d{4}-(0[1-9]|1[0-2])-(0[1-9]|[12]\d|3[01])$/],
  "date-time": ["2030-12-31T17:30:00Z", /^\d{4}-\d\d-\d\d[T ]\d\d:\d\d/i],
  time: ["17:30:00", /^\d\d:\d\d/],
  decimal: ["12.50", /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i],
  email: ["ada@example.org", /.@./],
  uuid: ["123e4567-e89b-12d3-a456-426614174000", /^(-?[\da-f]{4}){8}$/i],
};

const isText = (value) => typeof value === "string" && value !== "";
const formatOf = ({ format }) => (isText(format) && FORMATS[format]) || [];
const ownExampleOf = (schema) => listIn(schema.examples).find(isText);

export const hasFormat = (schema) => formatOf(schema).length > 0;
export const exampleOf = (schema) => ownExampleOf(schema) ?? formatOf(schema)[0] ?? "";

/**
 * Why a text lacks the format or the pattern of its schema, such as "must look like 12.50"; or "".
 */
export function formatProblem(text, schema) {
  const [, shape] = formatOf(schema);
  if (shape && !shape.test(text)) return `must look like ${exampleOf(schema)}`;
  if (!isText(schema.pattern) || matches(text, schema.pattern)) return "";
  const example = ownExampleOf(schema); // that of the format may not fit the pattern
  return example ? `must look like ${example}` : `does not have ${IN_WORDS}`;
}

/** Languages differ in their patterns, so a value that is written as JSON is not matched. */
function matches(text, pattern) {
  // In Python, classes such as \w cover all alphabets.
  if (/\\[wdb]/i.test(pattern) && /\P{ASCII}/u.test(text)) return true;
  try {
    return new RegExp(pattern, "u").test(text);
  } catch {
    return true;
  }
}

/**
 * An error of an agent or a broker, with words in place of patterns. With the `schema` of the form,
 * it finds them in any wording.
 */
export function withoutPatterns(error, schema) {
  // A pattern that is a mere word can be part of the sentence. A quotation can double backslashes.
  const patterns = partsOf(schema, schema)
    .map((each) => each.pattern)
    .filter((each) => isText(each) && /[\\^$*+?[{(|]/.test(each))
    .flatMap((each) => [each.replaceAll("\\", "\\\\"), each])
    .toSorted((one, other) => other.length - one.length);
  const mark = "\u{fffc}";
  return patterns
    .reduce((text, each) => text.replaceAll(each, mark), String(error))
    .replace(QUOTED_PATTERN, IN_WORDS)
    .replace(new RegExp(`(['"\`/]?)${mark}\\1`, "gu"), IN_WORDS);
}

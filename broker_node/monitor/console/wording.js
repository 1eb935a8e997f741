// Shows what an agent asks. Whoever offers an answer must show the question with `wordingView`, which omits nothing.
import { plain, valueText } from "./form.js";
import { jsonText } from "./json.js";
import { isObject } from "./schema.js";
import { h, set } from "./ui.js";
import { isSealed, SEALED } from "./values.js";

// The fields in which the adapters put the arguments of a tool: docs/design/frameworks.md.
const TOOL_FIELDS = ["arguments", "args", "action_requests"];
const SHORT_CHARS = 300; // of a question that fits into the row of a list
const SHORT_LINES = 12;
const CUT =
  "The arguments were too long for a question, so the agent has shortened them. " +
  "Your answer also applies to the parts that you cannot see.";

/** A worker can also ask with the `reason` of its state. */
export const questionText = ({ question, reason }) =>
  isSealed(question) ? SEALED : plain(question ?? (reason || "The agent is waiting."));

const isToolCall = (value) =>
  isObject(value) && TOOL_FIELDS.some((name) => Object.hasOwn(value, name));

/** Whether the agent itself has left out parts of what it asks about. */
export const isCutByAgent = ({ question }) => isToolCall(question) && question.cut === true;

/** Whether a row of a list has space for the whole question. */
export function isShort(question) {
  const text = questionText(question);
  const fits = text.length <= SHORT_CHARS && text.split("\n").length <= SHORT_LINES;
  return fits && !isCutByAgent(question);
}

/** The beginning of a question, with a mark where it ends. */
export function beginningOf(question) {
  const line = ([path, value]) => `${path.at(-1)}: ${valueText(value)}`;
  const text = isToolCall(question.question)
    ? leavesOf(question.question, []).map(line).join(", ")
    : questionText(question);
  return `${[...text.slice(0, 2 * SHORT_CHARS)].slice(0, SHORT_CHARS).join("")} …`;
}

/** The whole question. A tool call is a table with one row for each value. */
export function wordingView(question) {
  if (!isToolCall(question.question)) return h("div.wording", questionText(question));
  const rows = leavesOf(question.question, []).map(([path, value]) =>
    h(
      "tr",
      set(h("th", path.map((name, at) => [at > 0 && " › ", h("bdi", name)])), { scope: "row" }),
      h("td", valueText(value)),
    ),
  );
  return h(
    "div.wording",
    h("table.arguments", h("tbody", rows)),
    isCutByAgent(question) && h("p.problem", CUT),
  );
}

/** [[path, value], ...] for the values that contain no others. */
function leavesOf(value, path) {
  let children = [];
  if (Array.isArray(value)) children = value.map((each, at) => [`#${at + 1}`, each]);
  else if (isObject(value))
    children = Object.entries(value).map(([name, each]) => [nameText(name), each]);
  if (!children.length) return [[path, value]];
  return children.flatMap(([name, each]) => leavesOf(each, [...path, name]));
}

/** A name has quotes if it could be taken for a path or a position. */
const nameText = (name) => (/^[\p{L}\p{N}_.-]+$/u.test(name) ? name : jsonText(name));

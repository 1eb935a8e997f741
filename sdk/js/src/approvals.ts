/**
 * `if (await task.ask("Refund?"))` would take the text "no" for a yes. If a function only tests an answer, a boolean loses nothing.
 *
 * JavaScript has the source of a function, but no parser. So this knows only plain calls whose question is a literal.
 */

const YES = /^(yes|y|true|approved?|accept(ed)?|allow)[.!]*$/i;
const NO = /^(no|n|false|deny|denied|reject(ed)?|refused?|declined?)[.!]*$/i;
const CONSENT_FIELDS = ["approved", "approve"];

const CALL =
  /await\s+[\w$]+(?:\(\))?\.ask\(\s*(["'`])((?:(?!\1)[^\\])*)\1\s*(?:,\s*\{[^{}]*\}\s*)?,?\s*\)/g;
const DECLARATION = /\b(?:const|let|var)\s+(\w+)\s*=\s*$/;
const GROUP_START = /(?<=(?:[!(]|\s=|=>|\breturn)\s*)\(\s*$/;
/** What stands before and after an expression that is only tested. */
const TESTS = [
  [/\b(if|while)\s*\(\s*$/, /^\s*\)/],
  [/!\s*$/, /^\s*([);,&|}]|\?[^.])/],
  [/([({]|=>|\breturn|[\w\s]=)\s*$/, /^\s*\?[^.?]/],
] as const;

/** Undefined if the answer is neither a clear yes nor a clear no. */
export function consentIn(answer: unknown): boolean | undefined {
  if (typeof answer !== "object" || answer === null) return meaningOf(answer);
  const meanings = Object.entries(answer).flatMap(([name, word]) =>
    CONSENT_FIELDS.includes(name) ? [meaningOf(word)] : [],
  );
  return new Set(meanings).size === 1 ? meanings[0] : undefined;
}

function meaningOf(word: unknown): boolean | undefined {
  if (typeof word !== "string" && typeof word !== "boolean") return undefined;
  const text = String(word).trim();
  return NO.test(text) ? false : YES.test(text) || undefined;
}

/** Whether the function with this source asks this question, and uses the answer only as a condition. */
export function onlyTests(source: string, question: unknown): boolean {
  const calls = [...source.matchAll(CALL)].filter(([, , literal = ""]) =>
    canBecome(literal, question),
  );
  return calls.length > 0 && calls.every((call) => isCondition(...around(source, call)));
}

function canBecome(literal: string, question: unknown): boolean {
  const parts = literal.split(/\$\{[^{}]*\}/);
  if (typeof question !== "string" || !/\p{L}/u.test(parts.join(""))) return false; // without a word, it can be any question
  const pattern = parts.map((part) => part.replace(/[^\w\s]/g, "\\$&")).join(".*");
  return new RegExp(`^${pattern}$`, "s").test(question);
}

/** Whether the expression between these texts is tested, or is the value of a variable that is only tested. */
function isCondition(before: string, after: string): boolean {
  const [, name] = DECLARATION.exec(before) ?? [];
  if (!name || !/^\s*(;|\n\s*\w)/.test(after)) return isTested(before, after);
  const others = before.replace(DECLARATION, "") + after;
  const uses = [...others.matchAll(new RegExp(`\\b${name}\\b`, "g"))];
  return uses.length > 0 && uses.every((use) => isTested(...around(others, use)));
}

function isTested(before: string, after: string): boolean {
  const isGroup = GROUP_START.test(before) && /^\s*\)/.test(after);
  if (isGroup) return isTested(before.replace(GROUP_START, ""), after.replace(")", ""));
  return TESTS.some(([start, end]) => start.test(before) && end.test(after));
}

function around(text: string, match: RegExpExecArray): [before: string, after: string] {
  return [text.slice(0, match.index), text.slice(match.index + match[0].length)];
}

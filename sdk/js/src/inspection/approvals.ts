/**
 * `if (await task.ask("Refund?"))` would take the text "no" for a yes. If a function only tests an answer, a boolean loses nothing.
 *
 * JavaScript has the source of a function, but no parser. So this knows only plain calls whose question is a literal.
 * All that the client infers from the source of a question is here. `task.approve` needs none.
 */

const YES = /^(yes|y|true|approved?|accept(ed)?|allow)[.!]*$/i;
const NO = /^(no|n|false|deny|denied|reject(ed)?|refused?|declined?)[.!]*$/i;
const CONSENT_FIELDS = ["approved", "approve"];

const CALL =
  /await\s+[\w$]+(?:\(\))?\.ask\(\s*(["'`])((?:(?!\1)[^\\])*)\1\s*(?:,\s*\{[^{}]*\}\s*)?,?\s*\)/g;
/** A question such as `"Refund " + order + "?"`. */
const CONCATENATION =
  /(?<=\.ask\(\s*)("[^"\\`]*"|'[^'\\`]*'|[\w$.]+)(\s*\+\s*("[^"\\`]*"|'[^'\\`]*'|[\w$.]+))+(?=\s*[,)])/g;
const DECLARATION = /\b(?:const|let|var)\s+(\w+)\s*=\s*$/;
const GROUP_START = /(?<=(?:[!(]|\s=|=>|\breturn)\s*)\(\s*$/;
/** What stands before and after an expression that is only tested. */
const TESTS = [
  [/\b(if|while)\s*\(\s*$/, /^\s*\)/],
  [/!\s*$/, /^\s*([);,&|}]|\?[^.])/],
  [/([({]|=>|\breturn|[\w\s]=)\s*$/, /^\s*\?[^.?]/],
] as const;

/**
 * The code around an answer that is compared with a text, so that the function recognizes a
 * refusal.
 */
const COMPARISONS = [
  [/$/, /^(\.\w+\(\))*\s*[!=]==?\s*["'`]/],
  [/["'`]\s*[!=]==?\s*$/, /^/],
  [/\bswitch\s*\(\s*$/, /^\s*\)/],
] as const;
/** The code around an answer that becomes a part of a text, or whose field is read. */
const READS = [
  [/\$\{\s*$/, /^\s*\}/],
  [/\+\s*$/, /^/],
  [/$/, /^\s*\+/],
  [/$/, /^\??\.\w+\b(?!\()/],
  [/\b(const|let|var)\s*\{[\w\s,:]*\}\s*=\s*$/, /^\s*(;|\n\s*\w)/],
] as const;
const RETURN = [/(\breturn|=>)\s*$/, /^\s*(;|\}|$)/] as const;

type Surroundings = [before: string, after: string];

/** Undefined if the answer is neither a clear yes nor a clear no. It can be JSON in a text. */
export function consentIn(given: unknown): boolean | undefined {
  const answer = parsed(given);
  if (typeof answer !== "object" || answer === null) return meaningOf(answer);
  const meanings = Object.entries(answer).flatMap(([name, word]) =>
    CONSENT_FIELDS.includes(name) ? [meaningOf(word)] : [],
  );
  return new Set(meanings).size === 1 ? meanings[0] : undefined;
}

function parsed(answer: unknown): unknown {
  try {
    return typeof answer === "string" ? JSON.parse(answer.trim()) : answer;
  } catch {
    return answer;
  }
}

function meaningOf(word: unknown): boolean | undefined {
  if (typeof word !== "string" && typeof word !== "boolean") return undefined;
  const text = String(word).trim();
  return NO.test(text) ? false : YES.test(text) || undefined;
}

/** Whether the function with this source asks this question, and uses the answer only as a condition. */
export function onlyTests(source: string, question: unknown): boolean {
  const calls = usesOfAnswers(source, question);
  const isTested = (use: Surroundings) => TESTS.some((pattern) => matches(use, pattern));
  return calls.length > 0 && calls.every((uses) => uses.length > 0 && uses.every(isTested));
}

/** Whether the source shows that the function cannot take this refusal for a yes. */
export function usesAsText(source: string, question: unknown, refusal: unknown): boolean {
  const hasTruthyField = CONSENT_FIELDS.some((name) => Object(refusal)[name]);
  // An inner function could return the answer into a condition.
  const hasInnerFunction = /\)\s*(=>|\{)[\s\S]*(=>|\bfunction\b)|=>[\s\S]*=>/.test(source);
  const harmless = [...(hasTruthyField ? [] : READS), ...(hasInnerFunction ? [] : [RETURN])];
  const isCompared = (use: Surroundings) => COMPARISONS.some((pattern) => matches(use, pattern));
  const isHarmless = (use: Surroundings) => harmless.some((pattern) => matches(use, pattern));
  const calls = usesOfAnswers(
    withTemplates(source).replace(/\breturn(?=\s+[\w$]+\.ask\()/g, "return await"),
    question,
  );
  const isText = (uses: Surroundings[]) =>
    uses.some(isCompared) || (uses.length > 0 && uses.every(isHarmless));
  return calls.length > 0 && calls.every(isText);
}

/** Write each concatenated question as a template literal, which means the same. */
function withTemplates(source: string): string {
  return source.replace(CONCATENATION, (sum) => {
    const terms = [...sum.matchAll(/(["'])(.*?)\1|[\w$.]+/g)];
    return `\`${terms.map(([term, , text]) => text ?? `\${${term}}`).join("")}\``;
  });
}

/** For each call that can ask this question: the call itself, or the uses of its variable. */
function usesOfAnswers(source: string, question: unknown): Surroundings[][] {
  const calls = [...source.matchAll(CALL)].filter(([, , literal = ""]) =>
    canBecome(literal, question),
  );
  return calls.map((call) => usesOf(...around(source, call)).map(withoutGroups));
}

function canBecome(literal: string, question: unknown): boolean {
  const parts = literal.split(/\$\{[^{}]*\}/);
  if (typeof question !== "string" || !/\p{L}/u.test(parts.join(""))) return false; // without a word, it can be any question
  const pattern = parts.map((part) => part.replace(/[^\w\s]/g, "\\$&")).join(".*");
  return new RegExp(`^${pattern}$`, "s").test(question);
}

function usesOf(before: string, after: string): Surroundings[] {
  const [, name] = DECLARATION.exec(before) ?? [];
  if (!name || !/^\s*(;|\n\s*\w)/.test(after)) return [[before, after]];
  const others = before.replace(DECLARATION, "") + after;
  return [...others.matchAll(new RegExp(`\\b${name}\\b`, "g"))].map((use) => around(others, use));
}

function withoutGroups([before, after]: Surroundings): Surroundings {
  const isGroup = GROUP_START.test(before) && /^\s*\)/.test(after);
  if (!isGroup) return [before, after];
  return withoutGroups([before.replace(GROUP_START, ""), after.replace(")", "")]);
}

function matches([before, after]: Surroundings, [start, end]: readonly [RegExp, RegExp]): boolean {
  return start.test(before) && end.test(after);
}

function around(text: string, match: RegExpExecArray): Surroundings {
  return [text.slice(0, match.index), text.slice(match.index + match[0].length)];
}

/**
 * Judges an answer, and converts it for the code that gets it. No IO.
 *
 * The first run that reads an answer judges it, and stores the verdict as `fits`. Later runs follow
 * the verdict, even if their code would judge differently: the task may have acted on an accepted
 * answer, and has ignored a rejected one.
 */

import { RECORD_KEY } from "./answer-records.js";
import { resultIn, valueWith } from "./history.js";
import { consentIn, onlyTests, usesAsText } from "./inspection/approvals.js";
import { type AskOptions, fits } from "./questions.js";
import { gapsFor, InvalidValue, type Schema, validated } from "./schemas.js";
import type { Asked } from "./snapshots.js";
import { typosIn, withoutUnknownKeys } from "./unknown-keys.js";
import { isEqual, parseJson, printedJson, storedCopy } from "./values.js";
import type { Fields } from "./wire.js";

const TRUTHY_REFUSAL =
  "the answer is a refusal, but would be true in a condition: " +
  'pass type: "boolean" for an approval, or type: "string" for a text';

const WITHOUT_RECORD =
  "only the approvers may answer, and the broker has not said who has answered";

/** What the function gets for an accepted answer, or why it cannot get it. */
export type Converted = { answer: unknown; isGuessed?: boolean } | { problem: string };

/** The rules of one call of `ask`. `source` is that of the worker function. */
export class AnswerRules {
  constructor(
    private readonly question: unknown,
    private readonly options: AskOptions,
    private readonly source: () => string,
  ) {}

  /**
   * Replace a new text by the JSON in it, if only that fits. Later runs then find a value that needs
   * no conversion.
   */
  readAsJson({ row, isUnread }: Asked): void {
    const answer = resultIn(row.value ?? {});
    if (!isUnread || row.value?.default || typeof answer !== "string") return;
    const meant = fits(answer, this.options) ? undefined : jsonIn(answer);
    if (meant !== undefined && fits(meant, this.options))
      row.value = { ...row.value, ...valueWith(meant, "answer") };
  }

  /** The verdict for an answer from the snapshot: why it is refused, or undefined. */
  refusalOf({ row: { value = {} }, isUnread, isRepeated }: Asked): string | undefined {
    if (value.default) return undefined;
    const { type, choices, schema, approvers } = this.options;
    if (value.fits === false) return this.#expectation;
    if (approvers && isUnread && !value[RECORD_KEY]) return WITHOUT_RECORD;
    const answer = resultIn(value);
    let isFitting: boolean;
    // An earlier run has accepted it. No row depends on it, so if it cannot become a value of the
    // present type, a new answer is better than a pause.
    if (!isUnread && !isRepeated) isFitting = this.#withType(answer) !== undefined;
    else if (type || choices || schema) isFitting = fits(answer, this.options);
    else isFitting = !answer || consentIn(answer) !== undefined || !this.#isOnlyTested;
    return isFitting ? undefined : this.#expectation;
  }

  get #expectation(): string {
    const { type, choices, schema } = this.options;
    if (choices) return `the answer must be one of ${printedJson(choices)}`;
    if (type) return `the answer must have the type ${type}`;
    return schema ? "the answer does not fit its schema" : "the answer must be a yes or a no";
  }

  /**
   * The verdict for the value of a row. Release 0.7 has stored only answers that fit. Release 0.6,
   * whose rows have no order, has stored all, and has checked only their type and choices.
   */
  isAccepted(value: Fields, hasOrder: boolean): boolean {
    return (
      value.fits ?? (hasOrder || Boolean(value.default) || fits(resultIn(value), this.options))
    );
  }

  convert(value: Fields): Converted {
    const answer = resultIn(storedCopy(value, "answer") as Fields); // the function may change it
    const { type, choices } = this.options;
    if (type) {
      const typed = value.default ? answer : this.#withType(answer);
      if (typed !== undefined) return { answer: typed };
      return { problem: `the accepted answer does not have the type ${type}` };
    }
    if (this.options.schema) return { answer };
    const consent = consentIn(answer);
    if (!answer || consent === undefined) return { answer };
    if (consent) return { answer: !choices && this.#isOnlyTested ? true : answer };
    if (this.#isOnlyTested) return { answer: false, isGuessed: true };
    // JavaScript has no text or object that is false, so only a pause keeps a no from approving.
    const isSafe = usesAsText(this.source(), this.question, answer);
    return isSafe ? { answer } : { problem: TRUTHY_REFUSAL };
  }

  get #isOnlyTested(): boolean {
    return onlyTests(this.source(), this.question);
  }

  /** Undefined if the answer cannot become a value of `type`. */
  #withType(answer: unknown): unknown {
    const { type } = this.options;
    if (fits(answer, { type })) return answer;
    return type === "boolean" ? consentIn(answer) : undefined;
  }
}

/**
 * The output of a schema for an answer. A person types text, also for a number or a yes.
 *
 * An answer that `isNew` must also have no mistyped key in place of a field. A task may have acted
 * on an older one.
 */
export async function validatedAnswer(
  schema: Schema,
  answer: unknown,
  { isNew = false } = {},
): Promise<{ value: unknown } | InvalidValue> {
  let input = answer;
  let validation = await validated(schema, input, "answer");
  if (validation instanceof InvalidValue && typeof answer === "string") {
    input = meaningOf(answer);
    if (input !== undefined) validation = await validated(schema, input, "answer");
  }
  if (!isNew) return validation;
  const gaps = typosIn(gapsFor(schema, input));
  if (!gaps.length) return validation;
  if (!(validation instanceof InvalidValue)) {
    // A schema can read keys that it does not declare, for example to rename them.
    const without = await validated(schema, withoutUnknownKeys(input, gaps), "answer");
    const usesKeys = without instanceof InvalidValue || !isEqual(without.value, validation.value);
    if (usesKeys) return validation;
  }
  const issues = gaps.map(({ path, missing, unknown }) => ({
    path,
    message: `lacks ${listed(missing)}, and has the unknown ${listed(unknown)}`,
  }));
  const others = validation instanceof InvalidValue ? validation.issues : [];
  return new InvalidValue("answer", [...issues, ...others]);
}

function listed(names: string[]): string {
  return names.map((name) => JSON.stringify(name)).join(", ");
}

function meaningOf(text: string): unknown {
  const json = jsonIn(text);
  return json === undefined ? consentIn(text) : json;
}

/** The value of a text as JSON, or undefined. */
export function jsonIn(text: string): unknown {
  try {
    return parseJson(text.trim());
  } catch {
    return undefined;
  }
}

/**
 * Judges an answer, and converts it for the code that gets it. No IO.
 *
 * The first run that reads an answer judges it, and stores the verdict as `fits`. Later runs follow
 * the verdict, even if their code would judge differently: the task may have acted on an accepted
 * answer, and has ignored a rejected one.
 */

import { editionHas, FALSE_REFUSALS } from "./editions.js";
import { resultIn } from "./history.js";
import { consentIn, onlyTests, usesAsText } from "./inspection/approvals.js";
import { type AskOptions, fits } from "./questions.js";
import { InvalidValue, type Schema, validated } from "./schemas.js";
import type { Asked } from "./snapshots.js";
import { parseJson, storedCopy } from "./values.js";
import type { Fields } from "./wire.js";

const TRUTHY_REFUSAL =
  "the answer is a refusal, but would be true in a condition: " +
  'pass type: "boolean" for an approval, or type: "string" for a text';

/** What the function gets for an accepted answer, or why it cannot get it. */
export type Converted = { answer: unknown; isGuessed?: boolean } | { problem: string };

/** The rules of one call of `ask`. `source` is that of the worker function. */
export class AnswerRules {
  constructor(
    private readonly question: unknown,
    private readonly options: AskOptions,
    private readonly source: () => string,
  ) {}

  /** The verdict for an answer from the snapshot. */
  judge({ row: { value = {} }, isUnread, isRepeated }: Asked): boolean {
    if (value.default) return true;
    if (value.fits === false) return false;
    const answer = resultIn(value);
    // An earlier run has accepted it. No row depends on it, so if it cannot become a value of the
    // present type, a new answer is better than a pause.
    if (!isUnread && !isRepeated) return this.#withType(answer) !== undefined;
    const { type, choices, schema } = this.options;
    if (type || choices || schema) return fits(answer, this.options);
    return !answer || consentIn(answer) !== undefined || !this.#isOnlyTested;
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
    if (!editionHas(FALSE_REFUSALS)) return { answer };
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

/** The output of a schema for an answer. A person types text, also for a number or a yes. */
export async function validatedAnswer(
  schema: Schema,
  answer: unknown,
): Promise<{ value: unknown } | InvalidValue> {
  const asSent = await validated(schema, answer, "answer");
  if (!(asSent instanceof InvalidValue) || typeof answer !== "string") return asSent;
  const meant = meaningOf(answer);
  return meant === undefined ? asSent : validated(schema, meant, "answer");
}

function meaningOf(text: string): unknown {
  try {
    return parseJson(text.trim());
  } catch {
    return consentIn(text);
  }
}

/** Decides which type a number in JSON gets, so that it keeps its digits, or else warns. */

import { variable } from "./files.js";

const LARGE_NUMBER = /^(-?\d{16,})(?:\.(\d+))?$/; // a float has every integer with fewer digits
// A string in JSON cannot contain a tab, so this finds only numbers.
const MARKED_INTEGER = /(?<![\d.eE+-])-?\d{16,}(?=\t(?:[,\]}]|$))/g;

/**
 * Follows a large float whose digits alone would arrive as a BigInt. Other readers of JSON skip it,
 * and still get an integer. Only programs with MQ9_EXACT_NUMBERS=1 write it and need it.
 * docs/design/clients.md#large-numbers gives the reasons.
 */
export const FLOAT_MARK = "\t";

/**
 * A number from 10^15 on whose fraction a float would change, such as 98765432109876543.21.
 *
 * It has all digits as text and when it is sent on. Arithmetic uses the nearest float. Only a
 * program with MQ9_EXACT_NUMBERS=1 gets one.
 */
export class LargeDecimal extends Number {
  readonly #digits: string;

  /** @internal */
  constructor(digits: string) {
    super(digits);
    this.#digits = digits;
  }

  override toString(): string {
    return this.#digits;
  }
}

/**
 * Gives each float with a FLOAT_MARK an exponent, so that its token is no integer. A reviver gets
 * the token without the white space behind it.
 */
export function withVisibleMarks(json: string): string {
  if (!json.includes(FLOAT_MARK)) return json;
  return json.replace(MARKED_INTEGER, (digits) =>
    fitsFloat(BigInt(digits)) ? `${digits}e0` : digits,
  );
}

/** The value of a JSON token if a float would change it. Undefined for all other tokens. */
export function largeNumberIn(token: string): bigint | LargeDecimal | undefined {
  const [, whole, fraction] = LARGE_NUMBER.exec(token) ?? [];
  if (whole === undefined) return undefined;
  const printed = String(Number(token));
  if (fraction === undefined) {
    const integer = BigInt(whole);
    if (!fitsFloat(integer)) return integer;
    if (printed === whole) return undefined;
    if (mustBeExact()) return integer;
    warnIfRounded(whole);
    return undefined;
  }
  if (!mustBeExact()) return undefined;
  const padded = (printed.includes(".") ? printed : `${printed}.`).padEnd(token.length, "0");
  const isWholeFloat = !/[1-9]/.test(fraction) && fitsFloat(BigInt(whole));
  return padded === token || isWholeFloat ? undefined : new LargeDecimal(token);
}

let hasWarned = false;

/** Warns once, without the number and its place, which can be sealed data. */
function warnIfRounded(integer: string): void {
  if (hasWarned) return;
  const printedDigits = Number(integer)
    .toExponential()
    .replace(/\.|e.*/g, "");
  if (printedDigits.padEnd(integer.length, "0") === integer) return; // as for 1e21
  hasWarned = true;
  console.warn(
    "mq9: a large integer is a number that prints other digits: MQ9_EXACT_NUMBERS=1 makes it a BigInt",
  );
}

/** Whether the program prefers all digits to a plain number. */
export function mustBeExact(): boolean {
  return ["1", "true", "yes", "on"].includes(variable("MQ9_EXACT_NUMBERS")?.toLowerCase() ?? "");
}

/** Whether a program without MQ9_EXACT_NUMBERS gets a float, which prints other digits. */
export function wasFloat(value: unknown): boolean {
  return value instanceof LargeDecimal || (typeof value === "bigint" && fitsFloat(value));
}

function fitsFloat(integer: bigint): boolean {
  const float = Number(integer);
  return Number.isFinite(float) && BigInt(float) === integer;
}

/** Decides which type a number in JSON gets, so that it keeps its digits. No IO. */

import { variable } from "./files.js";

const LARGE_NUMBER = /^(-?\d{16,})(?:\.(\d+))?(\t)?$/; // a float has every integer with fewer digits

/**
 * Follows a large float whose digits alone would arrive as a BigInt. Other readers of JSON skip it,
 * and still get an integer. docs/design/clients.md#large-numbers gives the reasons.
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

/** The value of a JSON token if a float would change it. Undefined for all other tokens. */
export function largeNumberIn(token: string): bigint | LargeDecimal | undefined {
  const [, whole, fraction, mark] = LARGE_NUMBER.exec(token) ?? [];
  if (whole === undefined) return undefined;
  const printed = String(Number(token));
  if (fraction === undefined) {
    const integer = BigInt(whole);
    const isMeantAsFloat = printed === whole || mark === FLOAT_MARK;
    return isMeantAsFloat && fitsFloat(integer) ? undefined : integer;
  }
  if (!mustBeExact()) return undefined;
  const padded = (printed.includes(".") ? printed : `${printed}.`).padEnd(token.length, "0");
  const isWholeFloat = !/[1-9]/.test(fraction) && fitsFloat(BigInt(whole));
  return padded === token || isWholeFloat ? undefined : new LargeDecimal(token);
}

/**
 * A whole result, signal, answer, event or part as the program gets it. The broker drops FLOAT_MARK
 * there, so each integer that a float holds can be the float of another program in JavaScript.
 */
export function wholeValue<T>(value: T): T | number {
  return typeof value === "bigint" && fitsFloat(value) && !mustBeExact() ? Number(value) : value;
}

/** Whether the program prefers all digits to a plain number. */
function mustBeExact(): boolean {
  return variable("MQ9_EXACT_NUMBERS") === "1";
}

/** Whether release 0.9 has read this value as a float, which prints other digits. */
export function wasFloat(value: unknown): boolean {
  return value instanceof LargeDecimal || (typeof value === "bigint" && fitsFloat(value));
}

function fitsFloat(integer: bigint): boolean {
  const float = Number(integer);
  return Number.isFinite(float) && BigInt(float) === integer;
}

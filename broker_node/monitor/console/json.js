// JSON whose numbers keep their digits. JSON.parse would round an account number or an amount.

const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
const MAY_CHANGE = /[\d.]{16}|\d[eE][+-]?\d{3}/; // many digits, or beyond the range of a float
const MARK = `number-${crypto.getRandomValues(new BigUint64Array(1))[0]}:`; // no sender knows it
const MARKED_NUMBER = new RegExp(`"${MARK}([^"]*)"`, "g");

/** A number that a float prints differently. Arithmetic uses the nearest float. */
class ExactNumber extends Number {
  #text;

  constructor(text) {
    super(text);
    this.#text = text;
  }

  toString() {
    return this.#text;
  }
}

export const isExactNumber = (value) => value instanceof ExactNumber;

const printsDifferently = (token) => !token.startsWith('"') && String(Number(token)) !== token;
const changesAsFloat = (token) => MAY_CHANGE.test(token) && printsDifferently(token);

/** Like JSON.parse. Only `jsonText` writes the result with all digits. */
export function parseJson(text, revive) {
  const rounded = JSON.parse(text); // throws for an invalid number, which its mark would hide
  if (!revive && !MAY_CHANGE.test(text)) return rounded;
  return parseMarked(text, changesAsFloat, revive);
}

/** Like `parseJson`, for what a person has typed: 5.10 keeps its zero too. */
export function parseTyped(text) {
  JSON.parse(text);
  return parseMarked(text, printsDifferently);
}

function parseMarked(text, isExact, revive) {
  const marked = text.replace(STRING_OR_NUMBER, (token) =>
    isExact(token) ? `"${MARK}${token}"` : token,
  );
  return JSON.parse(marked, (key, value) => {
    const isMarked = typeof value === "string" && value.startsWith(MARK);
    if (isMarked) return new ExactNumber(value.slice(MARK.length));
    return revive ? revive(key, value) : value;
  });
}

export function jsonText(value, indent) {
  const mark = (_key, item) => (item instanceof ExactNumber ? `${MARK}${item}` : item);
  return JSON.stringify(value, mark, indent)?.replace(MARKED_NUMBER, "$1");
}

export const plain = (value) => (typeof value === "string" ? value : jsonText(value));
export const labelOf = (value) => (value === true ? "Yes" : value === false ? "No" : plain(value));

/**
 * A text has quotes only if it could be taken for another value, such as "25", "null" or an empty
 * one.
 */
export function valueText(value) {
  const isPlainText =
    typeof value === "string" &&
    value === value.trim() &&
    !/^($|["[{]|(-?\d[\d.eE+-]*|true|false|null)$)/.test(value);
  return isPlainText ? value : jsonText(value);
}

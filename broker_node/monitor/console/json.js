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

const changesAsFloat = (token) =>
  !token.startsWith('"') && MAY_CHANGE.test(token) && String(Number(token)) !== token;

/** Like JSON.parse. Only `jsonText` writes the result with all digits. */
export function parseJson(text, revive) {
  const rounded = JSON.parse(text); // throws for an invalid number, which its mark would hide
  if (!revive && !MAY_CHANGE.test(text)) return rounded;
  const marked = text.replace(STRING_OR_NUMBER, (token) =>
    changesAsFloat(token) ? `"${MARK}${token}"` : token,
  );
  return JSON.parse(marked, (key, value) => {
    const isMarked = typeof value === "string" && value.startsWith(MARK);
    if (isMarked) return new ExactNumber(value.slice(MARK.length));
    return revive ? revive(key, value) : value;
  });
}

export function jsonText(value) {
  const mark = (_key, item) => (item instanceof ExactNumber ? `${MARK}${item}` : item);
  return JSON.stringify(value, mark)?.replace(MARKED_NUMBER, "$1");
}

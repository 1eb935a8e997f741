// Elements, numbers and payloads. All text from clients passes through `visible`, and nothing is ever parsed as HTML.
import { jsonText } from "./json.js";
import { fillOnOpen, keyed, merge, noteSlot, whole } from "./merge.js";
import { timeText } from "./time.js";

export { focusPage } from "./aim.js";
export { afterMerge, keyed, keysInUse, onPage, whole } from "./merge.js";

// Characters that a reader cannot see, or that change the direction of the text around them.
// An emoji keeps the selector of its colored form.
const HIDDEN =
  /(?![\t\n])(?!(?<=\p{Extended_Pictographic})\ufe0f)[\p{Cc}\p{Cf}\p{Cs}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}]/gu;
const PAYLOAD_CHARS = 4000; // shown at first
const HEX_BYTES = 1024;

/** An element: h("p.hint", "text", other). Children are elements, texts and lists of them; those without a value are left out. */
export function h(tag, ...children) {
  const [name, ...classes] = tag.split(".");
  const element = document.createElement(name);
  element.className = classes.join(" ");
  append(element, children, "");
  return element;
}

/** An element is known by its `slot`, which stays the same if a child before it is left out. */
function append(parent, child, slot) {
  if (child == null || child === false || child === "") return;
  if (Array.isArray(child)) child.forEach((each, at) => append(parent, each, `${slot}.${at}`));
  else if (child instanceof Node) parent.append(noteSlot(child, slot));
  else parent.append(...visible(String(child)));
}

/** Set properties and ARIA attributes. They are separate from the children, so that no value of a client can become one. */
export function set(element, properties) {
  for (const [name, value] of Object.entries(properties))
    if (name.startsWith("aria-")) element.setAttribute(name, value);
    else element[name] = value;
  return element;
}

/** A part of a page that follows its own state. See merge.js for what an update keeps. */
export class Place {
  element = h("div");

  constructor(view) {
    this.update(view);
  }

  update(view) {
    merge(this.element, h("div", h("div", view)));
  }
}

/** Details whose `children()` are made when a person opens them. */
export const onOpen = (details, children) => fillOnOpen(details, () => h("div", children()));

export const section = (title, ...children) => h("section", h("h2", title), children);
export const button = (text, onclick, kind = "") =>
  set(h("button", text), { type: "button", className: kind, onclick });
export const linkTo = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;

/** A link to a page of the console: link("Tasks", ["tasks", address]). */
export const link = (text, parts, kind = "") =>
  set(h("a", text), { href: linkTo(...parts), className: kind });

/** Links of which one is the current choice: [[text, parts], ...]. */
export function choice(label, current, options) {
  const links = options.map(([text, parts]) => link(text, parts));
  for (const each of links) each.ariaCurrent = each.hash === linkTo(...current) ? "true" : null;
  return set(h("nav.choice", links), { "aria-label": label });
}

// The states of a task in everyday words. The others are such words.
const WORDS = {
  __proto__: null,
  submitted: "waits",
  waiting: "waits",
  "input-required": "waits for an answer",
  "auth-required": "waits for a login",
  review: "waits for a review",
};
export const badge = (state) =>
  h(`span.badge.${String(state).replace(/[^a-z-]/g, "")}`, WORDS[state] ?? state);

export const hasHiddenCharacters = (text) => text.search(HIDDEN) >= 0;

/** Text with its hidden characters as visible codes. */
function visible(text) {
  const parts = [];
  let end = 0;
  for (const match of text.matchAll(HIDDEN)) {
    const code = document.createElement("span");
    code.className = "hidden-character";
    code.textContent = `U+${match[0].codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}`;
    parts.push(text.slice(end, match.index), code);
    end = match.index + match[0].length;
  }
  return [...parts, text.slice(end)];
}

export const count = (number) => Number(number).toLocaleString("en");
const LAG_COUNT_MAX = 10000; // the broker stops counting here: GROUP_LAG_COUNT_MAX
export const lagCount = (lag) => count(lag) + (lag >= LAG_COUNT_MAX ? "+" : "");
export const rounded = (number) =>
  number.toLocaleString("en", { maximumFractionDigits: number < 10 ? 1 : 0 });

export function size(bytes) {
  const unit = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${rounded(bytes / 1024 ** unit)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
}

export function duration(seconds) {
  if (seconds < 60) return `${Math.floor(Math.max(seconds, 0))} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  const hours = Math.floor(seconds / 3600);
  return hours < 24
    ? `${hours} h ${Math.floor((seconds % 3600) / 60)} min`
    : `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

/** Like `duration`, but precise enough for short work. */
export function elapsed(milliseconds) {
  if (milliseconds < 1000) return `${Math.round(Math.max(milliseconds, 0))} ms`;
  if (milliseconds < 60_000) return `${rounded(milliseconds / 1000)} s`;
  const seconds = milliseconds < 3600_000 && Math.floor(milliseconds / 1000) % 60;
  return duration(milliseconds / 1000) + (seconds ? ` ${seconds} s` : "");
}

export function ago(milliseconds) {
  const time = new Date(milliseconds);
  return set(h("time", `${duration((Date.now() - time) / 1000)} ago`), {
    title: timeText(milliseconds),
  });
}

export const plural = (number, noun) =>
  `${count(number)} ${noun}${number === 1 ? "" : noun.endsWith("x") ? "es" : "s"}`;

/** Values with their labels: [[label, value], ...]. Those without a value are left out. */
export const facts = (pairs) =>
  h(
    "dl.facts",
    pairs.map(([label, value]) => Boolean(value) && h("div", h("dt", label), h("dd", value))),
  );

/** A table. Columns with numbers have a name that begins with `#`. On a phone, each row is a card with these names. */
export function table(columns, rows, empty = "Nothing here.") {
  if (!rows.length) return h("p.empty", empty);
  const names = columns.map((column) => column.replace("#", ""));
  const cell = (tag, index, content) =>
    h(columns[index].startsWith("#") ? `${tag}.number` : tag, content);
  const head = names.map((name, index) => cell(name ? "th" : "td", index, name));
  const body = rows.map((row) =>
    h(
      "tr",
      row.map((content, index) => cell("td", index, content)),
    ),
  );
  for (const row of body) {
    [...row.cells].forEach((each, index) => {
      each.dataset.name = names[index];
      noteSlot(each, names[index]); // a column can come and go
    });
    keyed(row, keyIn(row.cells[0]));
  }
  return h("table", h("thead", h("tr", head)), h("tbody", body));
}

/** The first cell says what its row is about: by a key, a link or its text. */
const keyIn = (cell) =>
  cell.querySelector("[data-key]")?.dataset.key ?? cell.querySelector("a")?.hash ?? cell.textContent;

export const bytesOf = (message) =>
  message.payload_encoding === "base64"
    ? Uint8Array.from(atob(message.payload), (character) => character.charCodeAt(0))
    : new TextEncoder().encode(message.payload);

/** Bytes as indented JSON, text, or hexadecimal numbers. */
export function textOf(bytes) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return /^\s*[[{]/.test(text) ? indented(text) : text;
  } catch {
    const rows = [];
    for (let at = 0; at < Math.min(bytes.length, HEX_BYTES); at += 16) {
      const row = [...bytes.subarray(at, at + 16)];
      const numbers = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
      const characters = row
        .map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·"))
        .join("");
      rows.push(`${at.toString(16).padStart(6, "0")}  ${numbers.padEnd(48)} ${characters}`);
    }
    return rows.join("\n") + (bytes.length > HEX_BYTES ? `\n… ${size(bytes.length)} in total` : "");
  }
}

/** Indent JSON without changing its values: JSON.parse would round large numbers. Other text stays as it is. */
function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const line = () => `\n${"  ".repeat(depth)}`;
  const indent = (token) => {
    if (/^[[{]$/.test(token)) return (depth++, token + line());
    if (/^[\]}]$/.test(token)) return (depth--, line() + token);
    return token === "," ? token + line() : token === ":" ? ": " : token;
  };
  return text
    .match(/"(?:[^"\\]|\\.)*"|[[{]\s*[\]}]|[[\]{},:]|[^\s[\]{},:"]+/g)
    .map(indent)
    .join("");
}

/** A payload, of which only the beginning is shown if it is long. */
export function payload(bytes) {
  const text = textOf(bytes);
  const view = set(h("pre", text.slice(0, PAYLOAD_CHARS)), { tabIndex: 0 });
  if (text.length <= PAYLOAD_CHARS)
    return bytes.length ? view : h("p.empty", "The payload is empty.");
  const more = button(`Show all ${size(bytes.length)}`, () => {
    view.replaceChildren(h("span", text));
    more.remove();
    view.focus({ preventScroll: true });
  });
  return whole(h("div", view, more));
}

/** Any JSON value. */
export const json = (value) =>
  payload(new TextEncoder().encode(typeof value === "string" ? value : jsonText(value)));

/** What calls of language models have used. Most steps have one call, so they show only their tokens. */
export function usageText(
  { model_calls: calls, input_tokens: input, output_tokens: output },
  { isOfStep = false } = {},
) {
  const tokens = `${count(input)} tokens in, ${count(output)} out`;
  return isOfStep && calls === 1 ? tokens : `${plural(calls, "model call")}, ${tokens}`;
}

// Turns the page into a new drawing of it. Elements that stand for the same thing stay, and with
// them the focus, typed text, check boxes, opened details and scrolling.
//
// Two elements stand for the same thing if they have the same key, or else the same place in the
// arguments of `h`. A link or a button must also have the same label.
import { ACTING, aimedAt, labelOf, steadily } from "./aim.js";

const GONE_MS = 8000; // for which a thing that the person aims at outlasts its end
const WHOLE = "form, [data-whole]";
const HANDLERS = Object.keys(HTMLElement.prototype).filter((name) => name.startsWith("on"));

const slots = new WeakMap(); // by element: its place in the arguments of `h`
const kept = new WeakMap(); // by element of a drawing: the one that stands for it in the page
const drawings = new WeakMap(); // by whole element: its markup when it came into the page
const contents = new WeakMap(); // by details: the function that fills them
const callbacks = new WeakMap(); // by element of a drawing: see `afterMerge`
const edited = new WeakSet(); // the forms into which the person has typed

document.addEventListener("input", ({ target }) => target.form && edited.add(target.form), true);

export function noteSlot(element, slot) {
  slots.set(element, slot);
  return element;
}

/** Say which thing an element is about. */
export function keyed(element, key) {
  element.dataset.key = key;
  return element;
}

/** An element whose handlers use its own children. It stays until it is drawn differently. */
export function whole(element) {
  element.dataset.whole = "";
  return element;
}

/** The element that stands for this one in the page. */
export const onPage = (element) => kept.get(element) ?? element;

/** A place in a drawing at which this element of the page stays as it is. */
export function standIn(element) {
  const placeholder = keyed(document.createElement(element.tagName), element.dataset.key);
  kept.set(placeholder, element);
  return placeholder;
}

/** Details that get their content when they are opened. `content` returns one element. */
export function fillOnOpen(details, content) {
  let isFilled = false;
  const fill = (target) => {
    if (!isFilled) target.append(content());
    isFilled = true;
  };
  contents.set(details, fill);
  details.ontoggle = ({ target }) => target.open && fill(target);
  return details;
}

/** For an element that depends on the state of others, such as a count of check boxes. */
export function afterMerge(element, callback) {
  callbacks.set(element, callback);
  return element;
}

/** The keys of the rows that the person has selected or opened. A list must keep these. */
export function keysInUse() {
  const inUse = "[data-key]:is(details[open], :has(input:checked, details[open]))";
  const rows = document.querySelectorAll(`main:not([inert]) ${inUse}`);
  return new Set([...rows].map((each) => each.dataset.key));
}

/** Give `element` the children of `drawing`, which is used up. */
export function merge(element, drawing) {
  const round = { aimed: element.isConnected ? aimedAt() : [], callbacks: [] };
  const change = () => {
    mergeChildren(element, drawing, round);
    for (const callback of round.callbacks) callback();
  };
  if (element.isConnected) steadily(change);
  else change();
}

function identityOf(node) {
  if (!(node instanceof Element)) return "text";
  const key = node.dataset.key ?? node.getAttribute("id");
  const label = node.matches("a, button") ? labelOf(node) : "";
  return JSON.stringify([node.tagName, key, key === null && slots.get(node), label]);
}

function mergeChildren(parent, drawing, round) {
  const present = [...parent.childNodes];
  const unused = Map.groupBy(present.filter((each) => !isGone(each)), identityOf);
  const wanted = [...drawing.childNodes].map((next) => {
    const old = unused.get(identityOf(next))?.shift();
    return old && mergeNode(old, next, round) ? old : noteDrawings(next);
  });
  const staying = new Set(wanted);
  for (const each of present) if (!staying.has(each)) retire(each, wanted, round);
  const hasAim = round.aimed.some((each) => parent.contains(each));
  arrange(parent, hasAim ? inPresentOrder(wanted, present) : wanted);
}

/** False if `next` must take the place of `old`. */
function mergeNode(old, next, round) {
  if (!(old instanceof Element)) {
    if (old.data !== next.data) old.data = next.data;
    return true;
  }
  if (kept.get(next) === old) return true;
  if ("part" in next.dataset) return false; // its owner writes into this very element
  if (old.matches(WHOLE) || next.matches(WHOLE))
    return isInUse(old) || (drawings.get(old) ?? old.outerHTML) === next.outerHTML;
  kept.set(next, old);
  if (callbacks.has(next)) round.callbacks.push(callbacks.get(next));
  if (old.open) contents.get(next)?.(next);
  mergeAttributes(old, next);
  for (const name of HANDLERS) if (old[name] !== next[name]) old[name] = next[name];
  mergeChildren(old, next, round);
  return true;
}

/** A form is drawn with its draft, so other markup does not show that it is outdated. */
const isInUse = (element) =>
  element.matches("form") && (edited.has(element) || "key" in element.dataset);

function mergeAttributes(old, next) {
  for (const name of new Set([...old.getAttributeNames(), ...next.getAttributeNames()])) {
    const value = next.getAttribute(name);
    if (name === "open" || value === old.getAttribute(name)) continue;
    if (value === null) old.removeAttribute(name);
    else if (name === "style") old.style.cssText = value; // the policy refuses the attribute
    else old.setAttribute(name, value);
  }
}

/** Remember how the whole elements in a node are drawn, before the person changes them. */
export function noteDrawings(node) {
  if (!(node instanceof Element)) return node;
  for (const each of [node, ...node.querySelectorAll(WHOLE)])
    if (each.matches(WHOLE) && !drawings.has(each)) drawings.set(each, each.outerHTML);
  return node;
}

const isGone = (node) => node instanceof Element && node.classList.contains("gone");

/** A thing that the person aims at stays for a while, so that no other gets the click. */
function retire(node, wanted, { aimed }) {
  const isAimedAt = aimed.includes(node) && node.querySelector(ACTING) !== null;
  if (!isAimedAt && !isGone(node)) return node.remove();
  const identity = identityOf(node);
  if (wanted.some((each) => identityOf(each) === identity)) return node.remove();
  if (isGone(node)) return;
  node.classList.add("gone");
  for (const each of node.querySelectorAll(ACTING)) {
    each.ariaDisabled = "true";
    if (each.checked) each.checked = false;
  }
  setTimeout(() => node.isConnected && steadily(() => node.remove()), GONE_MS);
}

/** A list is not sorted again while the person aims at one of its rows. New rows still appear. */
function inPresentOrder(wanted, present) {
  const isRow = (node) => node.dataset?.key !== undefined;
  const rows = new Set(present.filter(isRow)).intersection(new Set(wanted));
  const ordered = present.filter((each) => rows.has(each));
  return wanted.map((each) => (rows.has(each) ? ordered.shift() : each));
}

function arrange(parent, wanted) {
  let cursor = parent.firstChild;
  for (const node of wanted) {
    while (isGone(cursor)) cursor = cursor.nextSibling;
    if (node === cursor) cursor = cursor.nextSibling;
    else if (node.isConnected && parent.moveBefore) parent.moveBefore(node, cursor);
    else parent.insertBefore(node, cursor);
  }
}

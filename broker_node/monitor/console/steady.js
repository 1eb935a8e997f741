// A click, a tap or a key acts only on the control at which it was aimed. If another one has taken
// that place, the input is refused once, and the person is told.
import { ACTING, CONTROLS, isBehindDialog, meaningOf } from "./aim.js";
import { notify } from "./dialog.js";

const NOTICE_MS = 10_000; // a person can need this long from aiming to acting
const REACTION_MS = 1000; // even a person who watches the page needs this long to see a change
const WITHOUT_DIALOG = ".answers button";
const MOVED = "The page has just changed, so nothing was sent. Read it, and try again.";
const GONE = "This is not current any more, so nothing was sent.";

const main = document.getElementById("main");
let seen = new Map(); // by visible control, in the order of the Tab key: {meaning, box, sinceMs}
let seenScrollY = 0;
let seenHash = null; // of the page that `main` shows
let vacated = []; // the places that controls have left: {meaning, box, untilMs, isUnderPointer}
let tabOrder = null; // as it was before a change: {meanings, focus, focusIndex, untilMs}
let pointer = null; // of the mouse
let focused = null; // the control that had the focus last, even if it has left the page
let used = null; // the control that has acted last
let clicked = null; // the control that has got the latest single click
let input = null; // the latest event of the person

const isInside = (point, box) =>
  point.x >= box.left && point.x <= box.right && point.y >= box.top && point.y <= box.bottom;
const isSamePlace = (one, other) => Math.hypot(one.x - other.x, one.y - other.y) < 2;

function forgetChanges() {
  vacated = [];
  tabOrder = null;
}

/** `isExpected`: the person has caused the change, as by scrolling or by opening a page. */
function look(isExpected) {
  const before = seen;
  const controls = [...main.querySelectorAll(CONTROLS)].filter((each) => each.checkVisibility());
  const byMeaning = Map.groupBy(before.values(), (each) => each.meaning);
  const stayed = new Set();
  seen = new Map();
  for (const control of controls) {
    const [meaning, box] = [meaningOf(control), control.getBoundingClientRect()];
    const same = byMeaning.get(meaning)?.find((each) => isSamePlace(each.box, box));
    const ownMs = before.get(control)?.sinceMs ?? -Infinity;
    const sinceMs = same?.sinceMs ?? (isExpected ? ownMs : performance.now());
    seen.set(control, { meaning, box, sinceMs });
    stayed.add(same);
  }
  seenScrollY = scrollY;
  if (isExpected) return;
  // Nobody aims at a control that has done its work and left.
  const isSpent = (control) => control === used && !seen.has(control);
  for (const [control, place] of before)
    if (!stayed.has(place) && !isSpent(control)) noteVacated(place);
  if (before.has(focused) && !isSpent(focused) && !isBehindDialog()) noteTabOrder(before);
}

const isRemembered = (place) => place.isUnderPointer || performance.now() < place.untilMs;

function noteVacated({ meaning, box }) {
  const isAiming = !isBehindDialog();
  vacated.push({
    meaning,
    box,
    untilMs: performance.now() + (isAiming ? NOTICE_MS : REACTION_MS),
    isUnderPointer: isAiming && pointer !== null && isInside(pointer, box),
  });
}

function noteTabOrder(before) {
  const meanings = [...before.values()].map((each) => each.meaning);
  const isUnchanged = String(meanings) === String([...seen.values()].map((each) => each.meaning));
  if (isUnchanged) return;
  const focusIndex = [...before.keys()].indexOf(focused);
  const isFocusLost = [main, document.body].includes(document.activeElement);
  if (isFocusLost && seen.has(focused)) return; // the person has left the control on purpose
  const untilMs = isFocusLost ? Infinity : performance.now() + NOTICE_MS;
  const isPending = tabOrder !== null && performance.now() < tabOrder.untilMs;
  const focus = isFocusLost ? null : document.activeElement;
  if (!isPending || isFocusLost) tabOrder = { meanings, focus, focusIndex, untilMs };
}

function onChange() {
  const isOwnDoing = input !== null && input.eventPhase !== Event.NONE;
  const isNewPage = seenHash !== location.hash;
  vacated = vacated.filter(isRemembered);
  if (isNewPage) forgetChanges();
  look(isNewPage || isOwnDoing);
  seenHash = main.hasChildNodes() && !main.inert ? location.hash : null;
}

/** Whether the same keys would have led to another control before the page changed. */
function isKeyMisled(control) {
  if (tabOrder === null || performance.now() > tabOrder.untilMs) return false;
  const { meanings, focus, focusIndex } = tabOrder;
  const order = [...seen.keys()];
  if (!seen.has(focus)) return true;
  const steps = order.indexOf(control) - order.indexOf(focus);
  return (meanings[focusIndex + steps] ?? meaningOf(control)) !== meaningOf(control);
}

function isPointerMisled(control, { clientX: x, clientY: y }) {
  const isFresh = performance.now() - seen.get(control)?.sinceMs < REACTION_MS;
  if (isFresh && control.matches(WITHOUT_DIALOG)) return true;
  const meaning = meaningOf(control);
  return vacated.some(
    (place) => isRemembered(place) && isInside({ x, y }, place.box) && place.meaning !== meaning,
  );
}

/** Why this click must not act; null if it may. A key has `detail` 0, like a script's click. */
function refusalOf(event, control) {
  if (control.closest(".gone")) return GONE;
  if (event.detail > 0) return isPointerMisled(control, event) ? MOVED : null;
  return event.isTrusted && isKeyMisled(control) ? MOVED : null;
}

function onClick(event) {
  if (observer.takeRecords().length > 0) onChange();
  input = event;
  const control = event.target.closest(ACTING);
  if (!control) return;
  const refusal = refusalOf(event, control);
  used = refusal ? null : control;
  if (event.isTrusted) tabOrder = null;
  if (!refusal) return;
  stop(event);
  if (refusal === MOVED) forgetChanges();
  notify(refusal);
}

function stop(event) {
  event.preventDefault();
  event.stopImmediatePropagation();
}

/** If the first click of a double click opens something, or is refused, the second is void. */
function onAnyClick(event) {
  const control = event.target.closest(ACTING);
  const isRepeated = control === clicked && (control === used || !main.contains(control));
  if (event.detail === 1) clicked = control;
  if (event.detail > 1 && control && !isRepeated) stop(event);
}

const observer = new MutationObserver(onChange);
observer.observe(main, {
  subtree: true,
  childList: true,
  characterData: true,
  attributeFilter: ["hidden"],
});
document.addEventListener("click", onAnyClick, true);
main.addEventListener("click", onClick, true);
main.addEventListener("focusin", ({ target }) => target !== main && (focused = target));
for (const type of ["input", "change", "toggle"])
  main.addEventListener(type, (event) => ((input = event), look(true)), true);
addEventListener("pointermove", ({ pointerType, clientX: x, clientY: y }) => {
  pointer = pointerType === "touch" ? null : { x, y };
  for (const place of vacated) place.isUnderPointer &&= isInside({ x, y }, place.box);
});
addEventListener("pointerdown", () => (tabOrder = null)); // the pointer sets the focus anew
addEventListener("resize", () => look(true));
addEventListener("scroll", () => {
  if (scrollY === seenScrollY) return; // the console has scrolled, to keep something in its place
  vacated = [];
  look(true);
});

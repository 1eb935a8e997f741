// A click, a tap or a key acts only on the control at which it was aimed. If another one has taken
// that place, the input is refused once, and the person is told.
import { ACTING, CONTROLS, meaningOf } from "./aim.js";
import { notify } from "./dialog.js";
import { isRequested } from "./refresh.js";

// How long a person can need to notice that another control has taken a place. A change between
// controls that look alike is easy to miss. An answer is final; other buttons lead to a dialog.
const ANSWER_NOTICE_MS = { alike: 10_000, different: 1000 };
const OTHER_NOTICE_MS = { alike: 3000, different: 0 };
const MOVED = "The page has just changed, so nothing was sent. Read it, and try again.";
const GONE = "This is not current any more, so nothing was sent.";

const main = document.getElementById("main");
const dialog = document.getElementById("dialog");
// A *place* is {meaning, kind, box, sinceMs}. A *change* is {changeMs, isOwn}.
let seen = new Map(); // by visible control, in the order of the Tab key: its place
let seenScrollY = 0;
let seenHash = null; // of the page that `main` shows
let vacated = []; // the places that controls have left, each with its change and `isUnderPointer`
let tabOrders = []; // as they were until a change: {places, focus, focusIndex}, with that change
let pointer = null; // of the mouse
let movedMs = -Infinity; // when a mouse or a finger has come to a new point
let latestPoint = null;
let isTabbing = false;
let focused = null; // the control that had the focus last, even if it has left the page
let used = null; // the control that has acted last
let clicked = null; // the control that has got the latest single click
let input = null; // the latest event of the person

const isInside = (point, box) =>
  point.x >= box.left && point.x <= box.right && point.y >= box.top && point.y <= box.bottom;
const isSamePlace = (one, other) => Math.hypot(one.x - other.x, one.y - other.y) < 2;
const isAnswer = (control) => control.matches(".answers button");

/** Equal for controls that look alike; null for those that start no action, such as links. */
function kindOf(control) {
  if (isAnswer(control)) return "an answer";
  return control.matches(ACTING) ? control.textContent : null;
}

function forgetChanges() {
  vacated = [];
  tabOrders = [];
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
    seen.set(control, { meaning, kind: kindOf(control), box, sinceMs });
    stayed.add(same);
  }
  seenScrollY = scrollY;
  if (isExpected) return;
  const change = { changeMs: performance.now(), isOwn: isRequested() || dialog.open };
  // Nobody aims at a control that has done its work and left.
  const isSpent = (control) => control === used && !seen.has(control);
  for (const [control, place] of before)
    if (!stayed.has(place) && !isSpent(control)) noteVacated(place, change);
  if (before.has(focused) && !isSpent(focused) && !change.isOwn) noteTabOrder(before, change);
}

const isRecent = ({ changeMs }) => performance.now() - changeMs < ANSWER_NOTICE_MS.alike;

function noteVacated(place, change) {
  const isUnderPointer = !change.isOwn && pointer !== null && isInside(pointer, place.box);
  vacated.push({ ...place, ...change, isUnderPointer });
}

function noteTabOrder(before, change) {
  const meaningsIn = (places) => String([...places.values()].map((each) => each.meaning));
  if (meaningsIn(before) === meaningsIn(seen)) return;
  const isFocusLost = [main, document.body].includes(document.activeElement);
  if (isFocusLost && seen.has(focused)) return; // the person has left the control on purpose
  tabOrders.push({
    places: [...before.values()],
    focus: isFocusLost ? null : document.activeElement,
    focusIndex: [...before.keys()].indexOf(focused),
    ...change,
  });
}

function onChange() {
  const isOwnDoing = input !== null && input.eventPhase !== Event.NONE;
  const isNewPage = seenHash !== location.hash;
  vacated = vacated.filter((each) => each.isUnderPointer || isRecent(each));
  tabOrders = tabOrders.filter((each) => each.focus === null || isRecent(each));
  if (isNewPage) forgetChanges();
  look(isNewPage || isOwnDoing);
  seenHash = main.hasChildNodes() && !main.inert ? location.hash : null;
}

/** Whether a person can have missed that `control` has taken the place of another one. */
function isEasyToMiss(control, place, { changeMs, isOwn }) {
  const { alike, different } = isAnswer(control) ? ANSWER_NOTICE_MS : OTHER_NOTICE_MS;
  const isAlike = !isOwn && place.kind === kindOf(control);
  return performance.now() - changeMs < (isAlike ? alike : different);
}

/** Whether the same keys would have led to another control before the page changed. */
function isKeyMisled(control) {
  const order = [...seen.keys()];
  return tabOrders.some(({ places, focus, focusIndex, ...change }) => {
    if (!seen.has(focus)) return isAnswer(control);
    const meant = places[focusIndex + order.indexOf(control) - order.indexOf(focus)];
    return meant && meant.meaning !== meaningOf(control) && isEasyToMiss(control, meant, change);
  });
}

/** Whether a button has just come to a pointer that was not moved to it. */
function isUnaimed(control) {
  const sinceMs = seen.get(control)?.sinceMs;
  return movedMs < sinceMs && performance.now() - sinceMs < ANSWER_NOTICE_MS.different;
}

function isPointerMisled(control, { clientX: x, clientY: y }) {
  if (isAnswer(control) && isUnaimed(control)) return true;
  const meaning = meaningOf(control);
  const wasAimedAt = (place) => place.isUnderPointer && (place.kind !== null || isAnswer(control));
  return vacated
    .filter((place) => isInside({ x, y }, place.box) && place.meaning !== meaning)
    .some((place) => wasAimedAt(place) || isEasyToMiss(control, place, place));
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
  if (event.isTrusted) tabOrders = [];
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

function onFocus({ target }) {
  if (target === main || target === focused) return;
  focused = target;
  if (!isTabbing) tabOrders = []; // as with a screen reader, which goes straight to a control
}

function onPointer({ pointerType, clientX: x, clientY: y }) {
  const point = { x, y };
  if (!latestPoint || !isSamePlace(latestPoint, point)) movedMs = performance.now();
  latestPoint = point;
  pointer = pointerType === "touch" ? null : point;
  for (const place of vacated) place.isUnderPointer &&= isInside(point, place.box);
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
main.addEventListener("focusin", onFocus);
addEventListener("keydown", ({ key }) => (isTabbing = key === "Tab"), true);
addEventListener("keyup", () => (isTabbing = false), true);
for (const type of ["input", "change", "toggle"])
  main.addEventListener(type, (event) => ((input = event), look(true)), true);
for (const type of ["pointermove", "pointerdown"]) addEventListener(type, onPointer);
addEventListener("pointerdown", () => (tabOrders = [])); // the pointer sets the focus anew
addEventListener("resize", () => look(true));
addEventListener("scroll", () => {
  if (scrollY === seenScrollY) return; // the console has scrolled, to keep something in its place
  vacated = [];
  look(true);
});

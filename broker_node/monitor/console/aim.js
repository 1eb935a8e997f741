// What the person is about to use. It keeps its place and its focus while the page changes.
export const CONTROLS = "a[href], button, input:not([type=hidden]), select, summary, textarea";
export const ACTING = "button, input[type=checkbox], input[type=radio]";
const AIM_MS = 30_000; // a pointer or a focus that has rested for so long holds nothing in place
const AFTER_DIALOG_MS = 1000; // a change within this time is the outcome of the dialog
const CALM_MS = 1000;
const CALM_WAIT_MS = 5000; // a person who never rests gets a current page too

const main = document.getElementById("main");
const dialog = document.getElementById("dialog");
const gaps = { top: 0, bottom: 0 }; // in pixels, where the page cannot scroll far enough
let latest = { isKey: false, ms: -Infinity }; // the latest input
let dialogEndMs = -Infinity;

for (const type of ["pointermove", "pointerdown", "keydown", "focusin"]) {
  const isKey = !type.startsWith("pointer");
  main.addEventListener(type, () => (latest = { isKey, ms: performance.now() }), true);
}
// The event `close` can come later than the outcome of the dialog.
new MutationObserver(() => (dialogEndMs = performance.now())).observe(dialog, {
  attributeFilter: ["open"],
});

export const focusPage = () => main.focus({ preventScroll: true });

/** Whether the person looks at a dialog, or has just done so and has not returned to the page. */
export const isBehindDialog = () =>
  dialog.open || (latest.ms < dialogEndMs && performance.now() - dialogEndMs < AFTER_DIALOG_MS);

/** Wait until the pointer and the keys rest. */
export async function calm() {
  const endMs = performance.now() + CALM_WAIT_MS;
  const remainingMs = () => Math.min(latest.ms + CALM_MS, endMs) - performance.now();
  while (remainingMs() > 0) await new Promise((resolve) => setTimeout(resolve, remainingMs()));
}

/** What a control says and does. Its element is never used for another label. */
export const labelOf = (control) =>
  JSON.stringify([
    control.tagName,
    control.getAttribute("href") ?? control.ariaLabel ?? control.textContent,
    control.dataset,
  ]);

/** The label of a control, and the things that it is about. */
export function meaningOf(control) {
  const keys = [];
  for (let each = control; each; each = each.parentElement) keys.push(each.dataset.key || each.id);
  return JSON.stringify([labelOf(control), ...keys.filter(Boolean)]);
}

function isInWindow(element) {
  const { top, bottom } = element.getBoundingClientRect();
  return bottom > 0 && top < innerHeight;
}

/** The controls and rows under the pointer and with the focus, the latest first. */
export function aimedAt() {
  if (isBehindDialog() || performance.now() - latest.ms > AIM_MS) return [];
  const targets = `:is(${CONTROLS}, [data-key])`;
  const pointed = [...main.querySelectorAll(`${targets}:hover`)].reverse();
  const focused = [...main.querySelectorAll(`${targets}:focus-within`)].reverse();
  return (latest.isKey ? [...focused, ...pointed] : [...pointed, ...focused]).filter(isInWindow);
}

function setGaps(top, bottom) {
  Object.assign(gaps, { top, bottom });
  main.style.marginTop = `${top}px`;
  main.style.marginBottom = `${bottom}px`;
}

export const closeGaps = () => setGaps(0, 0);

/** Bring an element back to this distance from the top of the window. */
function restore(element, top) {
  const offset = () => Math.round(element.getBoundingClientRect().top - top);
  if (offset() === 0) return;
  closeGaps();
  scrollBy(0, offset());
  if (offset() < 0) return setGaps(-offset(), 0);
  if (offset() === 0) return;
  setGaps(0, offset() + Math.max(0, innerHeight - main.getBoundingClientRect().bottom));
  scrollBy(0, offset());
}

/** The focus never goes to a control with another meaning: a key would start another action. */
function refocus(element, meaning) {
  const controls = [...main.querySelectorAll(CONTROLS)];
  const isSame = (each) => meaningOf(each) === meaning;
  const same = element.isConnected ? [element] : controls.filter(isSame);
  if (same.length === 1) same[0].focus({ preventScroll: true });
  if (document.activeElement !== same[0]) focusPage();
}

/** Change the page, and keep what the person aims at. */
export function steadily(change) {
  const tops = aimedAt().map((each) => [each, each.getBoundingClientRect().top]);
  const focused = document.activeElement;
  const meaning = main.contains(focused) && meaningOf(focused);
  change();
  if (meaning && document.activeElement === document.body) refocus(focused, meaning);
  const anchor = tops.find(([each]) => each.isConnected);
  if (anchor) restore(...anchor);
  else if (gaps.top || gaps.bottom) closeGaps();
}

// Buttons that answer a question take only a click that was aimed at that question.
import { notify } from "./dialog.js";

const SETTLE_MS = 1000; // a person notices within this time that the page has changed
const MOVED = "The page has just changed, so nothing was sent. Read the question, and click again.";

const main = document.getElementById("main");
const places = new WeakMap(); // by bar of buttons: its `top` in the window, and since when it is there
let drawnHash = null; // of the page that `main` shows

/** `isExpected`: the person has caused the change, by scrolling or by opening a page. */
function notePlaces(isExpected) {
  for (const bar of main.querySelectorAll(".answers")) {
    const { top } = bar.getBoundingClientRect();
    const known = places.get(bar);
    if (known && Math.abs(known.top - top) < 2) continue;
    const sinceMs = isExpected ? (known?.sinceMs ?? -Infinity) : performance.now();
    places.set(bar, { top, sinceMs });
  }
}

new MutationObserver(() => {
  notePlaces(drawnHash !== location.hash);
  drawnHash = main.hasChildNodes() ? location.hash : null;
}).observe(main, { childList: true, subtree: true });
addEventListener("scroll", () => notePlaces(true), { passive: true });

/** Whether this click on a button in `.answers` may answer. A key has `detail` 0, and follows the focus. */
export function isAimed({ detail: clicks, target }) {
  if (clicks === 0) return true;
  if (clicks > 1) return false; // the first click has answered something else, or opened this page
  const hasSettled = performance.now() - places.get(target.closest(".answers")).sinceMs > SETTLE_MS;
  if (!hasSettled) notify(MOVED);
  return hasSettled;
}

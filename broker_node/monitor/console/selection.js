// Check boxes for the rows of a list, and buttons that do the same thing for all selected rows.
import { ask, notify } from "./dialog.js";
import { button, count, h, plural, set } from "./ui.js";

const AT_ONCE = 20; // requests that run together

/** Run `action` for all items, some at a time. Returns the results in the same order. */
export async function forEach(items, action) {
  const results = [];
  for (let at = 0; at < items.length; at += AT_ONCE)
    results.push(...(await Promise.all(items.slice(at, at + AT_ONCE).map(action))));
  return results;
}

/** Counts for how many things an action has worked. A failure does not stop the action for the others. */
export class Outcome {
  done = 0;
  failures = new Map(); // by its text: how often

  async add(action) {
    try {
      await action();
      this.done++;
    } catch (failure) {
      this.fail(failure.message);
    }
  }

  fail(text, times = 1) {
    this.failures.set(text, (this.failures.get(text) ?? 0) + times);
  }

  /** Tell the result: report("task", "answered"). Throws an error with the reasons if something has failed. */
  report(noun, participle) {
    const text = `${plural(this.done, noun)} ${participle}.`;
    if (!this.failures.size) return notify(text);
    const reasons = [...this.failures]
      .slice(0, 5)
      .map(([reason, times]) => `${count(times)} not ${participle}: ${reason}`);
    throw new Error([text, ...reasons].join("\n"));
  }
}

export class Selection {
  #boxes = new Map(); // the item of each check box
  #buttons = []; // each with the function that says for which items it is
  #all = set(h("input"), { type: "checkbox", onchange: () => this.#selectAll() });
  #label = h("span");
  #text;

  constructor(text = "Select all") {
    this.#label.textContent = this.#text = text;
  }

  /** The check box of an item. */
  box(item, label) {
    const box = set(h("input"), {
      type: "checkbox",
      "aria-label": `Select ${label}`,
      onchange: () => this.#update(),
    });
    this.#boxes.set(box, item);
    return box;
  }

  get #items() {
    return [...this.#boxes].filter(([box]) => box.checked).map(([, item]) => item);
  }

  /** A button for the selected items that are `suitable`. `dialog(items)` returns the arguments of `ask`. */
  action(text, dialog, { kind = "", suitable = () => true } = {}) {
    if (![...this.#boxes.values()].some(suitable)) return;
    this.#buttons.push([
      set(
        button(text, () => ask(...dialog(this.#items.filter(suitable))), kind),
        { disabled: true },
      ),
      suitable,
    ]);
  }

  /** The buttons, and a check box for all items. Nothing if there is no action. */
  bar() {
    return (
      this.#buttons.length > 0 &&
      h(
        "div.bar.selection",
        h("label", this.#all, this.#label),
        this.#buttons.map(([each]) => each),
      )
    );
  }

  #selectAll() {
    for (const box of this.#boxes.keys()) box.checked = this.#all.checked;
    this.#update();
  }

  #update() {
    const items = this.#items;
    this.#all.checked = items.length === this.#boxes.size;
    this.#all.indeterminate = items.length > 0 && !this.#all.checked;
    this.#label.textContent = items.length ? `${count(items.length)} selected` : this.#text;
    for (const [each, suitable] of this.#buttons) each.disabled = !items.some(suitable);
  }
}

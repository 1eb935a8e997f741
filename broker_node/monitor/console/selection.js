// Check boxes for the rows of a list, and buttons that do the same thing for all selected rows.
import { ask, notify } from "./dialog.js";
import { afterMerge, button, count, h, onPage, plural, set } from "./ui.js";

const AT_ONCE = 20; // requests that run together
const REASONS_SHOWN = 8;

/** Run `action` for all items, some at a time. Returns the results in the same order. */
export async function forEach(items, action) {
  const results = [];
  for (let at = 0; at < items.length; at += AT_ONCE)
    results.push(...(await Promise.all(items.slice(at, at + AT_ONCE).map(action))));
  return results;
}

/**
 * Counts for how many things an action has worked. A failure does not stop the action for the
 * others.
 */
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

  /** What has been done, and why the others have not. */
  text(noun, participle) {
    const failures = [...this.failures].sort(([, one], [, other]) => other - one);
    const others = failures.splice(REASONS_SHOWN).reduce((all, [, times]) => all + times, 0);
    if (others) failures.push(["other reasons", others]);
    const reasons = failures.map(([why, times]) => `${count(times)} not ${participle}: ${why}`);
    return [`${plural(this.done, noun)} ${participle}.`, ...reasons].join("\n");
  }

  /**
   * Tell the result: report("task", "answered"). Throws an error with the reasons if something has
   * failed.
   */
  report(noun, participle) {
    const text = this.text(noun, participle);
    if (this.failures.size) throw new Error(text);
    notify(text);
  }
}

/**
 * Each drawing of a page has its own. The check boxes that count are those that stand in the page.
 */
export class Selection {
  #boxes = new Map(); // the item of each check box
  #buttons = []; // each with the function that says for which items it is
  #all = set(h("input"), {
    type: "checkbox",
    onchange: ({ target }) => this.#check(target.checked),
  });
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
    return [...this.#boxes].filter(([box]) => onPage(box).checked).map(([, item]) => item);
  }

  /**
   * A button for the selected items that are `suitable`. `dialog(items)` returns the arguments of
   * `ask`.
   */
  action(text, dialog, { kind = "", suitable = () => true } = {}) {
    if (![...this.#boxes.values()].some(suitable)) return;
    const open = () => {
      const items = this.#items.filter(suitable);
      const [title, explanation, fields, verb, run, ...rest] = dialog(items);
      // A draft of what the person types belongs to exactly these items.
      const target = [location.hash, items.map((each) => each.msg_id ?? each.task)];
      const ownFields = fields.map((each) => ({ target, ...each }));
      const runAndClear = async (values) => {
        await run(values);
        this.#check(false);
      };
      ask(title, explanation, ownFields, verb, runAndClear, ...rest);
    };
    this.#buttons.push([set(button(text, open, kind), { disabled: true }), suitable]);
  }

  /** The buttons, and a check box for all items. Nothing if there is no action. */
  bar() {
    if (!this.#buttons.length) return false;
    const buttons = this.#buttons.map(([each]) => each);
    const bar = h("div.bar.selection", h("label", this.#all, this.#label), buttons);
    return afterMerge(bar, () => this.#update());
  }

  #check(isChecked) {
    for (const box of this.#boxes.keys()) onPage(box).checked = isChecked;
    this.#update();
  }

  #update() {
    const items = this.#items;
    const all = onPage(this.#all);
    all.checked = items.length === this.#boxes.size;
    all.indeterminate = items.length > 0 && !all.checked;
    onPage(this.#label).textContent = items.length ? `${count(items.length)} selected` : this.#text;
    for (const [each, suitable] of this.#buttons) onPage(each).disabled = !items.some(suitable);
  }
}

// The dialog that asks before an action, the fields of its forms, and the notice that reports an
// outcome.
import { draftIn, keepTyped, saveDrafts } from "./drafts.js";
import { withoutPatterns } from "./patterns.js";
import { button, focusPage, h, set } from "./ui.js";

const dialog = document.getElementById("dialog");
const notice = document.getElementById("notice");

// The button that has opened the dialog can be gone, as after an answer.
dialog.addEventListener("close", () => {
  saveDrafts();
  if (!dialog.open && !document.activeElement.closest("main, header")) focusPage();
});

export const closeDialog = () => dialog.close();

/** Show a message for some seconds. */
export function notify(text) {
  notice.replaceChildren(h("span", text));
  notice.hidden = false;
  clearTimeout(notify.timer);
  notify.timer = setTimeout(() => (notice.hidden = true), 6000);
}

/**
 * A field of a form with its label. An option is a text, or [text, value]. A field can bring its
 * own `view`.
 */
export function fieldView({ view, label, kind = "input", options = [], target: _, ...properties }) {
  if (view) return view;
  if (properties.type === "hidden") return set(h(kind), properties);
  const choices = options.map((option) =>
    Array.isArray(option) ? set(h("option", option[0]), { value: option[1] }) : h("option", option),
  );
  return h("label", label, set(h(kind, choices), properties));
}

/**
 * The values of a form by name. A field with its own view has `read`, which throws if its value is
 * invalid.
 */
export function formValues(form, fields) {
  const own = fields.filter((each) => each.read).map((each) => [each.name, each.read()]);
  return Object.fromEntries([...new FormData(form), ...own]);
}

/** Run the action of a form. If it fails, say why in `problem`, and move the focus to the cause. */
export async function submitForm(submit, problem, action) {
  const draft = draftIn(submit.form);
  draft?.save();
  submit.disabled = true;
  problem.replaceChildren();
  try {
    await action().finally(() => (submit.disabled = false));
    draft?.drop();
  } catch (failure) {
    const { input, message } = failure;
    problem.replaceChildren(h("span", withoutPatterns(message)));
    (input ?? submit).focus();
    if (!input) return;
    const oninput = () => {
      set(input, { ariaInvalid: null, oninput: null });
      problem.replaceChildren();
    };
    set(input, { ariaInvalid: "true", oninput });
  }
}

/**
 * Ask for the values of `fields`, and run `action` with them. The dialog stays open if it fails.
 * What is typed and not sent comes back with the next dialog about the same thing. A field can name
 * that as its `target`; otherwise the page and the title do.
 */
export function ask(title, text, fields, verb, action) {
  const problem = set(h("p.problem"), { role: "alert" });
  const inputs = fields.map(fieldView);
  const submit = h("button.primary", verb);
  const close = button("Close", () => dialog.close());
  const form = h(
    "form",
    set(h("h2", title), { id: "dialog-title" }),
    text && h("div.text", text),
    inputs,
    problem,
    h("div.actions", close, submit),
  );
  form.onsubmit = (event) => {
    event.preventDefault();
    submitForm(submit, problem, async () => {
      await action(formValues(form, fields));
      if (form.isConnected) dialog.close(); // otherwise it shows another form
    });
  };
  saveDrafts();
  const targets = fields.flatMap((each) => each.target ?? []);
  keepTyped(form, fields, targets.length ? [verb, targets] : [location.hash, title]);
  dialog.replaceChildren(form);
  if (!dialog.open) dialog.showModal();
}

/** A button that asks before it does something. */
export function askButton(title, text, verb, action, { fields = [], kind = "" } = {}) {
  return button(title, () => ask(title, text, fields, verb, action), kind);
}

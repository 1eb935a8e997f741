// What a person has typed and not sent. It is in the storage of the tab, so it outlasts a reload
// and the way to the provider of a login. A draft belongs to one user and one target, and has no
// password.
import { button, h } from "./ui.js";

const STORED = "mq9.drafts";
const STORED_OWNER = "mq9.drafts.owner";
const STORED_USER = "mq9.drafts.user"; // the owner, while she is logged in
const DRAFTS_MAX = 50; // the oldest give way

const inForms = new WeakMap(); // by form: its Draft
let owners = 0; // counts the changes of the owner, so that a form of an earlier one stores nothing
// By user and target, the oldest first.
let drafts = new Map(JSON.parse(sessionStorage.getItem(STORED) ?? "[]"));

/**
 * After each login: keep the drafts only if they are this user's. `id` is unique among all tenants.
 */
export function useDraftsOf(id) {
  if (sessionStorage.getItem(STORED_OWNER) !== id) dropDrafts();
  sessionStorage.setItem(STORED_OWNER, id);
  sessionStorage.setItem(STORED_USER, id);
}

/**
 * When a login expires: its drafts wait for their owner, and a visitor without a login sees none.
 */
export function putDraftsAside() {
  saveDrafts();
  sessionStorage.removeItem(STORED_USER);
}

/** At a logout. */
export function dropDrafts() {
  owners++;
  drafts = new Map();
  for (const key of [STORED, STORED_OWNER, STORED_USER]) sessionStorage.removeItem(key);
}

function store(key, entries) {
  drafts.delete(key);
  if (entries) drafts.set(key, entries);
  drafts = new Map([...drafts].slice(-DRAFTS_MAX));
  try {
    sessionStorage.setItem(STORED, JSON.stringify([...drafts]));
  } catch {
    // The storage is full. The drafts last until a reload, which must not bring back older ones.
    sessionStorage.removeItem(STORED);
  }
}

/** The draft of one form. */
class Draft {
  #owner = owners;
  #key;
  #parts;
  #untouched;
  #saved;

  /**
   * `parts`: [{name, schema, entry, restore}, ...]. `entry` returns plain JSON, which `restore`
   * takes.
   */
  constructor(target, parts) {
    const user = sessionStorage.getItem(STORED_USER);
    this.#key = JSON.stringify([user, target, parts.map(({ name, schema }) => [name, schema])]);
    this.#parts = parts;
    this.#untouched = this.#entries();
    this.isRestored = drafts.has(this.#key);
    if (this.isRestored) this.#show(drafts.get(this.#key));
    this.#saved = this.#entries();
  }

  #entries() {
    return JSON.stringify(this.#parts.map((part) => part.entry()));
  }

  #show(entries) {
    for (const [at, entry] of JSON.parse(entries).entries()) this.#parts[at].restore(entry);
  }

  save() {
    const entries = this.#entries();
    if (this.#owner !== owners || entries === this.#saved) return;
    this.#saved = entries;
    store(this.#key, entries === this.#untouched ? null : entries);
  }

  /** The values stay in the form, but only a change makes them a draft again. */
  drop() {
    this.#saved = this.#entries();
    if (this.#owner === owners) store(this.#key, null);
  }

  startOver() {
    this.#show(this.#untouched);
    this.drop();
  }
}

function partOf(input) {
  const property = input.type === "checkbox" ? "checked" : "value";
  const isOffered = (entry) => !input.options || [...input.options].some((o) => o.value === entry);
  const restore = (entry) => isOffered(entry) && (input[property] = entry);
  return { name: input.name, entry: () => input[property], restore };
}

/** Says that the values are not those with which the form begins, and offers these. */
function restoredView(form, draft) {
  const startOver = () => {
    draft.startOver();
    view.remove();
    form.querySelector("input:not([type=hidden]), select, textarea, button").focus();
  };
  const view = h("p.hint", "This is what you had entered. ", button("Start over", startOver));
  return view;
}

/**
 * Fill in the draft for `target`, which is any JSON value, and keep what is typed from here on.
 * `fields` are those of `fieldView`. One with its own view takes part only if it has `entry` and
 * `restore`, so a consent is given anew each time. A form with a password has no draft.
 */
export function keepTyped(form, fields, target) {
  if (fields.some((each) => each.type === "password")) return;
  const isTyped = (field) => (field.view ? field.entry : field.type !== "hidden");
  const parts = fields
    .filter(isTyped)
    .map((each) => (each.view ? each : partOf(form.elements.namedItem(each.name))));
  if (!parts.length) return;
  const draft = new Draft(target, parts);
  inForms.set(form, draft);
  // A click can add an item to a list, or fill in an example.
  for (const kind of ["input", "change", "click"]) form.addEventListener(kind, () => draft.save());
  if (draft.isRestored) form.querySelector("[role=alert]").before(restoredView(form, draft));
}

export const draftIn = (form) => inForms.get(form);

// An extension of the browser can fill in a field without an event.
export const saveDrafts = () => [...document.forms].forEach((each) => draftIn(each)?.save());
addEventListener("pagehide", saveDrafts);

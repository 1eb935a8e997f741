// What a person has typed and not sent. It is in the storage of the tab, so it outlasts a reload and the
// way to the provider of a login. A draft belongs to one user and one target, and has no password.

const STORED = "mq9.drafts";
const STORED_OWNER = "mq9.drafts.owner";
const DRAFTS_MAX = 50; // the oldest give way

const inForms = new WeakMap(); // by form: its Draft
let owners = 0; // counts the changes of the owner, so that a form of an earlier one stores nothing
let drafts = new Map(JSON.parse(sessionStorage.getItem(STORED) ?? "[]")); // by target, the oldest first

/** After each login: keep the drafts only if they are this user's. `user` is unique among all tenants. */
export function useDraftsOf(user) {
  if (sessionStorage.getItem(STORED_OWNER) !== user) dropDrafts();
  sessionStorage.setItem(STORED_OWNER, user);
}

/** At a logout. A login that has only expired keeps its drafts. */
export function dropDrafts() {
  owners++;
  drafts = new Map();
  sessionStorage.removeItem(STORED);
  sessionStorage.removeItem(STORED_OWNER);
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

  /** `parts`: by name, {entry, restore}. `entry` returns plain JSON, which `restore` takes. */
  constructor(target, parts) {
    this.#key = JSON.stringify([target, Object.keys(parts)]);
    this.#parts = Object.entries(parts);
    this.#untouched = this.#entries();
    this.isRestored = drafts.has(this.#key);
    if (this.isRestored) this.#show(drafts.get(this.#key));
    this.#saved = this.#entries();
  }

  #entries() {
    return JSON.stringify(this.#parts.map(([, part]) => part.entry()));
  }

  #show(entries) {
    for (const [at, entry] of JSON.parse(entries).entries()) this.#parts[at][1].restore(entry);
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
  return { entry: () => input[property], restore: (entry) => (input[property] = entry) };
}

/**
 * Fill in the draft for `target`, which is any JSON value, and keep what is typed from here on.
 * `fields` are those of `fieldView`. One with its own view takes part only if it has `entry` and
 * `restore`, so a consent is given anew each time. Returns the Draft, or null for a form that has none.
 */
export function keepTyped(form, fields, target) {
  if (fields.some((each) => each.type === "password")) return null;
  const isTyped = (field) => (field.view ? field.entry : field.type !== "hidden");
  const parts = fields
    .filter(isTyped)
    .map((each) => [each.name, each.view ? each : partOf(form.elements.namedItem(each.name))]);
  if (!parts.length) return null;
  const draft = new Draft(target, Object.fromEntries(parts));
  inForms.set(form, draft);
  // A click can add an item to a list, or fill in an example.
  for (const kind of ["input", "change", "click"]) form.addEventListener(kind, () => draft.save());
  return draft;
}

export const draftIn = (form) => inForms.get(form);

addEventListener("pagehide", () => [...document.forms].forEach((each) => draftIn(each)?.save()));

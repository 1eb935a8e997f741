// The fields for the parts of a JSON Schema. A *control* has:
//
//   view             its element
//   read()           its value, or undefined if that is left out; throws if it does not fit
//   present()        the same without any check, for a form that is half filled in
//   entry()          what the person has typed and ticked, as plain JSON without passwords
//   restore(entry)   shows that again
//
// A builder's `read(how)` returns undefined if it is empty, and reads inner controls with `how`.
import { meaningOfEmpty, missingText } from "./emptiness.js";
import { isExactNumber, labelOf, parseTyped, valueText } from "./json.js";
import { exampleOf, formatProblem, hasFormat } from "./patterns.js";
import { enumOf, hasHiddenDefault, hasSecret, isObject, isSame, isSecret } from "./schema.js";
import { listIn, membersOf, ownValue, problemOf, resolved, withDigitsKept } from "./schema.js";
import { button, h, hasHiddenCharacters, set } from "./ui.js";

// Beyond these bounds, objects and lists are written as JSON.
const CONTROLS_MAX = 300;
const DEPTH_MAX = 5;
const CHECKED = (each) => each.read();
const UNCHECKED = (each) => each.present();

const textIn = (value) => (typeof value === "string" ? value : "");
const hintView = (schema) => h("span.hint", textIn(schema.description));
const firstInput = (view) => view.querySelector("input, select, textarea, button");

export const invalid = (input, problem) => Object.assign(new Error(`${problem}.`), { input });

export function jsonIn(input, label) {
  try {
    return parseTyped(input.value);
  } catch (failure) {
    throw invalid(input, `${label} is not JSON: ${failure.message}`);
  }
}

/** Returns {view, box}. */
export function checkbox(label, checked, onChange) {
  const box = set(h("input"), { type: "checkbox", checked, onchange: () => onChange(box.checked) });
  return { view: h("label.check", box, label), box };
}

/** The schema without its alternative null, for which an empty field stands. */
function withoutNull(schema, root) {
  const types = listIn(schema.type).filter((each) => each !== "null");
  if (types.length === 1) return { ...schema, type: types[0] };
  const members = membersOf(schema)
    .map((each) => resolved(each, root))
    .filter((each) => each.type !== "null");
  if (members.length === 1) return { ...members[0], ...schema };
  const hasOnlyChoices = members.length > 0 && members.every((each) => enumOf(each).length);
  return hasOnlyChoices ? { ...schema, enum: members.flatMap(enumOf) } : schema;
}

/**
 * The control for a part of the schema. `place.preset` fills it in. Without one, it shows its
 * default, unless `place.isAsGiven`: then the person has left it out.
 */
export function control(part, place) {
  const { form, label, isRequired } = place;
  const schema = withoutNull(resolved(part, form.root), form.root);
  const showsDefault = place.preset === undefined && !place.isAsGiven;
  const preset = showsDefault ? (schema.default ?? schema.const) : place.preset;
  const canBeEmpty = !isRequired || !problemOf(null, part, form.root, label);
  const build = builderFor(schema, { ...place, canBeEmpty });
  const isList = build === listControl;
  const empty = meaningOfEmpty(part, schema, form.root, { isRequired, isList });
  const built = build(schema, { ...place, preset, empty });
  const value = (how) => {
    const given = built.read(how);
    if (given !== undefined) return given;
    // No field can show that its text or list is there, but empty.
    const isGivenEmpty = ["", []].some((each) => isSame(place.preset, each));
    return isGivenEmpty && !problemOf(preset, part, form.root, label) ? preset : empty.value;
  };
  const read = () => {
    const found = value(CHECKED);
    let problem = empty.needsValue && missingText(label, schema);
    if (found !== undefined) problem = problemOf(found, part, form.root, label);
    if (problem) throw invalid(firstInput(built.view), problem);
    return found;
  };
  const own = { ...built, read, present: () => value(UNCHECKED) };
  const holdsSecret = isSecret(schema) || (build === valueControl && hasSecret(schema, form.root));
  if (holdsSecret) Object.assign(own, { entry: () => null, restore() {} });
  return !isRequired && hasHiddenDefault(schema) ? withHiddenDefault(own, label) : own;
}

/** The agent uses a default that nobody can see only if the person asks for it. */
function withHiddenDefault(inner, label) {
  const show = (isLeftOut) => (inner.view.hidden = box.checked = isLeftOut);
  const { view, box } = checkbox(
    `Let the agent choose ${label}: its default is not shown`,
    false,
    show,
  );
  return {
    view: h("div", inner.view, view),
    read: () => (box.checked ? undefined : inner.read()),
    present: () => (box.checked ? undefined : inner.present()),
    entry: () => [box.checked, inner.entry()],
    restore([isLeftOut, entry]) {
      show(isLeftOut);
      inner.restore(entry);
    },
  };
}

function builderFor(schema, { form, depth, canBeEmpty }) {
  const canNest = ++form.controls < CONTROLS_MAX && depth < DEPTH_MAX;
  if (enumOf(schema).length || schema.type === "boolean") return choiceControl;
  if (canNest && isObject(schema.properties) && Object.keys(schema.properties).length)
    return canBeEmpty && depth > 0 ? optionalObjectControl : objectControl;
  if (canNest && isObject(schema.items) && !schema.prefixItems) return listControl;
  return schema.type === "string" ? textControl : valueControl;
}

/** The control for one input. A draft keeps its `property`. */
function inputControl(input, schema, place, { read, property = "value" }) {
  const { label, name, empty } = place;
  set(input, { name: name || "answer", "aria-required": Boolean(empty.needsValue) });
  const title = h("span", label, !empty.needsValue && " (optional)");
  // A field cannot show hidden characters, which a default of the agent can contain. This line
  // does.
  const codes = h("span.hint");
  const showCodes = () =>
    codes.replaceChildren(...(hasHiddenCharacters(input.value) ? [h("span", input.value)] : []));
  input.addEventListener("input", showCodes);
  showCodes();
  return {
    view: h("label", title, input, codes, hintView(schema), h("span.hint", empty.hint)),
    read,
    entry: () => input[property],
    restore(entry) {
      input[property] = entry;
      showCodes();
    },
  };
}

function choiceControl(schema, place) {
  const choices = enumOf(schema).length ? enumOf(schema) : [true, false];
  const select = h(
    "select",
    ["", ...choices].map((each) => h("option", labelOf(each))),
  );
  select.selectedIndex = 1 + choices.findIndex((each) => isSame(each, place.preset));
  const read = () => choices[select.selectedIndex - 1];
  return inputControl(select, schema, place, { read, property: "selectedIndex" });
}

function textControl(schema, place) {
  const value = textIn(place.preset);
  const input = set(h("textarea"), { rows: 1, value, placeholder: exampleOf(schema) });
  const read = (how) => {
    const text = hasFormat(schema) ? input.value.trim() : input.value;
    const problem = text && how === CHECKED && formatProblem(text, schema);
    if (problem) throw invalid(input, `${place.label} ${problem}`);
    return text || undefined;
  };
  return inputControl(input, schema, place, { read });
}

/** A number, or any other JSON value. What is not JSON counts as text. */
function valueControl(schema, place) {
  const isNumeric = ["integer", "number"].includes(schema.type);
  const input = set(h(isNumeric ? "input" : "textarea"), {
    value: place.preset == null ? "" : typedAs(place.preset, schema, place.form.root),
    placeholder: isNumeric ? schema.type : "JSON",
  });
  const read = (how) => {
    const text = input.value.trim();
    if (how === CHECKED && /^[[{]/.test(text)) return jsonIn(input, place.label);
    return text ? valueIn(text) : undefined;
  };
  return inputControl(input, schema, place, { read });
}

function valueIn(text) {
  try {
    return parseTyped(text);
  } catch {
    return text;
  }
}

/** What a person types for this value. The decimal "5.10" needs no quotes. */
function typedAs(value, schema, root) {
  const typed = typeof value === "string" && valueIn(value);
  const isDecimal = isExactNumber(typed) && withDigitsKept(typed, schema, root) === value;
  return isDecimal ? value : valueText(value);
}

function objectControl(schema, { form, label, name, preset, isAsGiven, depth }) {
  const required = listIn(schema.required);
  const controls = Object.entries(schema.properties).map(([key, part]) => ({
    key,
    ...control(part, {
      form,
      label: textIn(part?.title) || key,
      name: `${name}/${key}`, // a plain name, such as `append`, would hide a method of the form
      preset: ownValue(preset, key),
      isAsGiven: isAsGiven && isObject(preset),
      depth: depth + 1,
      isRequired: required.includes(key),
    }),
  }));
  const views = [hintView(schema), controls.map((each) => each.view)];
  const read = (how) => {
    const entries = controls.map((each) => [each.key, how(each)]);
    return Object.fromEntries(entries.filter(([, value]) => value !== undefined));
  };
  return {
    view: depth ? h("fieldset", h("legend", label), views) : h("div", views),
    read,
    entry: () => controls.map((each) => each.entry()),
    restore: (entries) => controls.forEach((each, at) => each.restore(entries[at])),
  };
}

/** Its fields appear on request, which also ends a recursive schema. */
function optionalObjectControl(schema, place) {
  let fields;
  const content = h("div");
  const show = (isShown) => {
    if (isShown) fields ??= objectControl(schema, place);
    content.replaceChildren(isShown ? fields.view : h("p.hint", place.empty.hint));
    box.checked = isShown;
  };
  const { view, box } = checkbox(`With ${place.label}`, false, show);
  show(isObject(place.preset));
  return {
    view: h("div", view, content),
    read: (how) => (box.checked ? fields.read(how) : undefined),
    entry: () => (box.checked ? fields.entry() : null),
    restore(entry) {
      show(entry !== null);
      if (entry !== null) fields.restore(entry);
    },
  };
}

function listControl(schema, { form, label, name, preset, isAsGiven, depth, empty }) {
  const items = new Map(); // by their rows
  let added = 0;
  const drop = (row) => items.delete(row) && row.remove();
  const add = (value) => {
    const place = { label: `${label} ${++added}`, name: `${name}/${added}`, depth: depth + 1 };
    const given = { preset: value, isAsGiven: isAsGiven && value !== undefined };
    const item = control(schema.items, { ...place, ...given, form, isRequired: true });
    const remove = button("Remove", () => {
      drop(row);
      more.focus();
    });
    const row = h("div.item", item.view, set(remove, { "aria-label": `Remove ${place.label}` }));
    items.set(row, item);
    more.before(row);
    return item;
  };
  const more = button("Add", () => firstInput(add().view).focus());
  const view = h("fieldset", h("legend", label), hintView(schema), more, h("p.hint", empty.hint));
  for (const each of listIn(preset)) add(each);
  return {
    view,
    read: (how) => (items.size ? [...items.values()].map(how) : undefined),
    entry: () => [...items.values()].map((each) => each.entry()),
    restore(entries) {
      [...items.keys()].forEach(drop);
      added = 0;
      for (const each of entries) add().restore(each);
    },
  };
}

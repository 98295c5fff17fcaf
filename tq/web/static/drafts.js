// Keeps what the user has typed into a page's forms through an error, a confirmation, a sign-in and a reload.
// The drafts belong to one tab, and end when their form has succeeded or the user opens another page.
"use strict";

const DRAFTS_KEY = "tq-drafts";
const IS_DETOUR = "detour" in document.body.dataset;  // The user returns from this page to the one with the form.

const actionOf = (node) => node.getAttribute?.("action");
const isTextField = (element) => element.matches("input:not([type=checkbox]),textarea,select");
const textFields = (form) => [...form.elements].filter((field) => isTextField(field) && !["hidden", "password"].includes(field.type));
const isChanged = (field) => field.matches("select") ? field.selectedIndex !== Math.max(0, [...field.options].findIndex((option) => option.defaultSelected)) : field.value !== field.defaultValue;
// A hidden field without autocomplete holds a token, which differs on every page.
const nameOfForm = (form) => [actionOf(form), ...[...form.querySelectorAll("[type=hidden]:is([name=name], [name=key], [name=action]):not([autocomplete=off])")].map(({value}) => value)].join(" ");

/** Applies `change` to the stored state: the page's `path`, its `drafts` by form, and the form that was `sent` or is `waiting` on a detour. */
function updateDrafts(change) {
  try {
    const state = JSON.parse(sessionStorage.getItem(DRAFTS_KEY)) ?? {drafts: {}};
    change(state);
    sessionStorage.setItem(DRAFTS_KEY, JSON.stringify(state));
  } catch (error) { /* The browser blocks storage, or a draft is too large. Its Back button still has the text. */ }
}

function saveDraft(state, form) {
  const edited = textFields(form).filter(isChanged);
  // `shown` identifies the value that the user has edited, so that a reload cannot hide another operator's change.
  const fields = edited.length ? [...edited, ...form.querySelectorAll("[name=shown]")] : [];
  state.drafts[nameOfForm(form)] = Object.fromEntries(fields.map(({name, value}) => [name, value]));
}

function restoreDrafts(state) {
  if (IS_DETOUR) return Object.assign(state, {waiting: state.sent ?? state.waiting, sent: null});
  const {sent} = state, failure = document.querySelector(".said.bad");
  if (state.path !== location.pathname) state.drafts = {};
  if (!failure) delete state.drafts[sent];
  else delete state.drafts[sent]?.shown;  // The error has told the user about that change.
  Object.assign(state, {path: location.pathname, sent: null, waiting: null});
  const forms = new Map([...document.querySelectorAll("main form[method=post]")].map((form) => [nameOfForm(form), form]));
  for (const [name, values] of Object.entries(state.drafts)) {
    const form = forms.get(name);
    for (const [field, value] of Object.entries(values)) {
      if (form?.elements[field]) form.elements[field].value = value;
      else if (name === sent) failure.appendChild(document.createElement("pre")).textContent = value;
      if (form?.closest("details")) form.closest("details").open = true;
    }
    if (!form && name === sent) delete state.drafts[name];  // The error shows its text.
  }
}

updateDrafts(restoreDrafts);

document.addEventListener("input", ({target}) => {
  if (!IS_DETOUR && target.form?.matches("[method=post]")) updateDrafts((state) => saveDraft(state, target.form));
});

// This runs on the window, after a question has had its chance to cancel the submission.
addEventListener("submit", ({target: form, defaultPrevented}) => {
  if (defaultPrevented || !form.matches("[method=post]")) return;
  updateDrafts((state) => {
    if (form.closest("header")) state.drafts = {};  // The user signs out.
    else if (!IS_DETOUR) saveDraft(state, form);
    state.sent = !IS_DETOUR ? nameOfForm(form) : form.elements.confirmed ? state.waiting : null;
  });
});

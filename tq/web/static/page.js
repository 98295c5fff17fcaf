// Keeps a page up to date by fetching it again and updating all of its content, except elements with data-static.
// Rows (data-key) stay in place while they are under the pointer, have the keyboard focus or are selected.
// Selected text, edited forms and open details survive a refresh. data-part names a section, so that it keeps such state
// when its neighbours come and go. A page that is not current says so. drafts.js has the helpers for form fields.
"use strict";

const EVERY_MS = Number(document.body.dataset.refreshMs ?? 2000);
const STALE_MS = EVERY_MS + 8000;
const BACKOFF_MS_MAX = 30000;
// A page inside an application occupies one of its workers, so there a slow response counts as a failure.
const SLOW_MS = document.querySelector(".account") ? 1400 : Infinity;
const IS_LIVE = "refreshes" in document.body.dataset;
const NOTICE_MS = 10000;  // How long a success notice stays, because it describes a state that may pass.
const STREAM_CHARS_MAX = 65536;
let lastRefreshAt = Date.now();
let pauseMs = EVERY_MS;
let isSubmitting = false;
let hasRefreshFailed = false;
let isHoldingOldRows = false;

const escapeOverrides = (text) => text.replace(/[\u202a-\u202e\u2066-\u2069]/g, (mark) => `\\u${mark.charCodeAt(0).toString(16)}`);
const keyOf = (node) => node.nodeType === 1 ? node.dataset.key ?? node.dataset.part : undefined;
const isSameKind = (a, b) => a.nodeName === b.nodeName && actionOf(a) === actionOf(b);

/** Updates `old` in place to match `fresh`. */
function morph(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType !== 1) {
    if (hasSelectedText(old)) isHoldingOldRows = true; else old.nodeValue = fresh.nodeValue;
    return;
  }
  // Hidden fields without autocomplete hold a form's token, which only renewTokens may change.
  if (old.matches("[data-static], [type=hidden][autocomplete=off]")) return;
  if (old.matches("form")) old.querySelector(".withdrawn")?.remove();
  if (old.matches("form") && isEdited(old)) return updateIdleFields(old, fresh);
  if ("expand" in fresh.dataset && !("expand" in old.dataset)) old.open = true;
  for (const {name} of [...old.attributes]) if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  for (const {name, value} of fresh.attributes) if (old.getAttribute(name) !== value && name !== "open") old.setAttribute(name, value);
  if (old.querySelector(":scope > [data-key]") && isHeld(old.closest("table") ?? old)) return updateRowsInPlace(old, fresh);
  if (keyOf(old) && hasSelectedTasks(old) && !taskCheckboxes(fresh).length) return old.querySelectorAll("[data-key]").forEach(markGone);
  morphChildren(old, fresh);
  // A field that has been typed in no longer follows its default value by itself.
  if (old.matches("textarea, input:not([type=checkbox], [type=hidden], [type=password])")) old.value = old.defaultValue;
}

function morphChildren(old, fresh) {
  const keys = new Set([...fresh.childNodes].map(keyOf));
  for (const child of [...old.children]) if (keyOf(child) && !keys.has(keyOf(child))) discard(child);
  const keyed = new Map([...old.children].filter(keyOf).map((child) => [keyOf(child), child]));
  let at = old.firstChild;
  const dropUntil = (isWanted) => { while (at && !isWanted(at)) { const next = at.nextSibling; discard(at); at = next; } };
  for (const child of [...fresh.childNodes]) {
    const same = keyOf(child) ? keyed.get(keyOf(child)) : findCounterpart(at, child);
    keyed.delete(keyOf(child));
    if (same?.nodeName !== child.nodeName) { old.insertBefore(child, at); continue; }
    dropUntil((node) => node === same || keyOf(node));
    if (same === at) at = at.nextSibling; else old.insertBefore(same, at);
    morph(same, child);
  }
  dropUntil(() => false);
}

/** Returns the first node from `at` on that can become the unnamed node `fresh`, before the next named one. */
function findCounterpart(at, fresh) {
  for (let node = at; node && !keyOf(node); node = node.nextSibling) {
    if (isSameKind(node, fresh)) return node;
    if (fresh.nodeType !== 1) break;
  }
}

const isHeld = (rows) => isPointedAt(rows) || hasSelectedTasks(rows) || hasSelectedText(rows);

/** Returns whether the pointer or the keyboard focus is inside an element. */
function isPointedAt(part) {
  const focused = document.activeElement;
  return part.matches(":hover") || part.contains(focused) && focused.matches(":focus-visible");
}

/** Updates the existing rows without moving, adding or removing any. */
function updateRowsInPlace(old, fresh) {
  const rows = new Map([...fresh.children].map((child) => [keyOf(child), child]));
  const others = [...fresh.children].filter((child) => !keyOf(child));
  for (const row of old.children) {
    const now = keyOf(row) ? rows.get(keyOf(row)) : others.shift();
    if (now?.nodeName === row.nodeName) morph(row, now.cloneNode(true));
    else if (keyOf(row)) markGone(row);
    rows.delete(keyOf(row));
  }
  if ([...rows.keys()].some(Boolean)) isHoldingOldRows = true;
}

function markGone(row) {
  row.classList.add("gone");
  isHoldingOldRows = true;
}

function hasSelectedText(node) {
  const selection = getSelection();
  return !selection.isCollapsed && selection.containsNode(node, true);
}

const isInUse = (field) => field === document.activeElement || isChanged(field);
const isEdited = (form) => textFields(form).some(isInUse);

/** Shows the current value in each field that the user is not editing. The server compares a field with its `shown.` twin. */
function updateIdleFields(form, fresh) {
  for (const field of textFields(form)) {
    const shown = form.elements[`shown.${field.name}`], now = fresh.elements[field.name];
    if (shown && now && !isInUse(field)) shown.value = field.value = field.defaultValue = now.defaultValue;
  }
}

/** Removes a node that has left the page, unless the user has typed into one of its forms. */
function discard(node) {
  const forms = node.nodeType === 1 ? [node, ...node.querySelectorAll("form")].filter((each) => each.matches("form[method=post]")) : [];
  const edited = forms.filter((form) => textFields(form).some(isChanged));
  if (!edited.length) return node.remove();
  for (const form of edited.filter((each) => !each.querySelector(".withdrawn")))
    form.insertAdjacentHTML("afterbegin", '<p class="notice later withdrawn" role="status">The page no longer offers this form, because the state has changed. Your text is kept so that you can copy it.</p>');
}

const taskCheckboxes = (root = document) => [...root.querySelectorAll("input[form=selection]")];
const hasSelectedTasks = (root) => taskCheckboxes(root).some((checkbox) => checkbox.checked);

/** Updates the toolbar above the task list. A button is enabled if its action applies to a selected task. */
function showSelection() {
  const toolbar = document.getElementById("selection");
  if (!toolbar) return;
  const checkboxes = taskCheckboxes();
  const states = checkboxes.filter((checkbox) => checkbox.checked).map((checkbox) => checkbox.dataset.state);
  const selectAll = document.getElementById("select-all");
  selectAll.checked = states.length > 0 && states.length === checkboxes.length;
  selectAll.indeterminate = states.length > 0 && !selectAll.checked;
  const status = document.getElementById("selection-status");
  const text = states.length ? `${states.length} selected` : "";
  if (status.textContent !== text) status.textContent = text;  // Screen readers announce every assignment.
  for (const button of toolbar.querySelectorAll("button"))
    button.disabled = !states.some((state) => button.dataset.states.split(" ").includes(state));
}

function setSelected(checkboxes, isSelected) {
  for (const checkbox of checkboxes) checkbox.checked = isSelected;
  showSelection();
}

/** Shows timestamps in the visitor's time zone. */
function localize(root) {
  for (const part of root.querySelectorAll("[data-clock]"))
    part.textContent = new Date(part.dataset.clock * 1000).toLocaleTimeString([], {hour: "2-digit", minute: "2-digit", hourCycle: "h23"});
  const moment = new Intl.DateTimeFormat([], {dateStyle: "medium", timeStyle: "short", hourCycle: "h23"});
  const zone = new Intl.DateTimeFormat([], {timeZoneName: "short"});
  for (const part of root.querySelectorAll("[data-moment]")) {
    const date = new Date(part.dateTime);
    if (isNaN(date)) continue;
    part.textContent = moment.format(date);
    if (part.closest("[data-zoned]")) part.textContent += ` ${zone.formatToParts(date).find(({type}) => type === "timeZoneName").value}`;
  }
  for (const part of root.querySelectorAll("time[datetime]")) part.title = new Date(part.dateTime).toLocaleString();
}

function addCopyButtons(root) {
  for (const command of root.querySelectorAll("code.command, pre > code"))
    command.insertAdjacentHTML("beforeend", '<button type="button" class="copy" aria-label="Copy the command"></button>');
}

function filterLogs() {
  for (const view of document.querySelectorAll(".log-view")) {
    const text = view.querySelector("input").value.toLowerCase();
    const entries = [...view.querySelectorAll("[data-level]")];
    for (const entry of entries) entry.hidden = !entry.textContent.toLowerCase().includes(text);
    view.querySelector("[role=status]").textContent = text && `${entries.filter((entry) => !entry.hidden).length} of ${entries.length}`;
  }
}

/** Scrolls a box sideways until an element is in its middle. */
function reveal(element, boxSelector) {
  const box = element?.closest(boxSelector);
  if (!box) return;
  const inner = element.getBoundingClientRect(), outer = box.getBoundingClientRect();
  if (inner.right > outer.right) box.scrollLeft += (inner.left + inner.right - outer.left - outer.right) / 2;
}

/** A new task's ID has the time of its form's token. Once a form is sent, its token stays, so that a second click is recognized. */
function renewTokens(page) {
  const token = page.querySelector("[name=once]")?.value;
  if (token && !isSubmitting) for (const field of document.getElementsByName("once")) field.value = token;
}

async function refresh() {
  if (!IS_LIVE || document.hidden) return;
  // Each failure doubles the pause, so that open tabs cannot occupy a server whose broker does not respond.
  pauseMs = Math.max(EVERY_MS, Math.min(2 * pauseMs, BACKOFF_MS_MAX));
  const startedAt = Date.now();
  let isUpdated = false;
  try {
    // A lost session can redirect to a sign-in page on another host, which a script may not fetch.
    const response = await fetch(location.href, {headers: {"X-Refresh": "1"}, redirect: "manual", signal: AbortSignal.timeout(STALE_MS)});
    if (response.type === "opaqueredirect") return location.reload();
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (!page.querySelector("body[data-refreshes]")) {  // The response is from a proxy or the application's login.
      if (response.ok || [401, 403].includes(response.status)) location.reload();
      return;
    }
    if (IS_DETOUR && response.ok && !("detour" in page.body.dataset)) return location.reload();  // Drafts need a new page.
    if (response.status < 500 && Date.now() - startedAt < SLOW_MS) pauseMs = EVERY_MS;
    if (!response.ok && hasSelectedTasks(document)) return;  // An error page would discard the selection.
    localize(page);
    addCopyButtons(page);
    const notice = document.querySelector("main > .said");
    if (notice && (notice.matches(".bad") || performance.now() < NOTICE_MS)) page.querySelector("main").prepend(notice.cloneNode(true));
    isHoldingOldRows = false;
    for (const selector of ["main", ".seen", "#unreachable .other-nodes"]) {
      const old = document.querySelector(selector), fresh = page.querySelector(selector);
      if (old && fresh) morph(old, document.importNode(fresh, true));
    }
    renewTokens(page);
    showSelection();
    filterLogs();
    document.title = page.title;
    const icon = (root) => root.querySelector("link[rel=icon]");
    if (icon(document).getAttribute("href") !== icon(page).getAttribute("href")) icon(document).href = icon(page).getAttribute("href");
    lastRefreshAt = Date.now();
    isUpdated = true;
  } catch (error) { /* `showAge` reports it. */ } finally {
    hasRefreshFailed = !isUpdated;
    showAge();
  }
}

function showAge() {
  const seconds = Math.round((Date.now() - lastRefreshAt) / 1000);
  const isOld = IS_LIVE && Date.now() - lastRefreshAt > STALE_MS;
  for (const part of document.querySelectorAll("[data-age]")) {
    part.textContent = (seconds < 3 ? "just now" : `${seconds} s ago`) + (isHoldingOldRows ? ", except for held rows" : "");
    part.closest(".seen").classList.toggle("old", isOld);
  }
  document.body.classList.toggle("stale", isOld);
  const notice = document.getElementById("unreachable"), isUnreachable = isOld && hasRefreshFailed;
  if (isUnreachable && notice.hidden) {
    notice.querySelector("time").textContent = new Date(lastRefreshAt).toLocaleTimeString([], {hourCycle: "h23"});
    document.title = "Not current · tq";
  }
  notice.hidden = !isUnreachable;
  document.getElementById("held").hidden = !isHoldingOldRows || isUnreachable;
}

document.documentElement.classList.add("has-script");
localize(document);
showSelection();
addCopyButtons(document);
for (const link of document.querySelectorAll("nav [aria-current]")) reveal(link, "nav");
reveal(document.querySelector(".node.cause"), ".graph");
(async () => {
  for (;;) {
    await new Promise((wake) => setTimeout(wake, pauseMs));
    await refresh();
  }
})();
setInterval(showAge, 1000);
document.addEventListener("visibilitychange", refresh);

document.addEventListener("submit", (event) => {
  const question = event.submitter?.dataset.confirm ?? event.target.dataset.confirm;
  if (question && !confirm(question)) event.preventDefault();
  else isSubmitting = true;
  // The offset is that of the entered date, which can be on the other side of a change of the clocks.
  const {due, utc_offset: offset} = event.target.elements;
  if (offset && due?.value) offset.value = -new Date(due.value).getTimezoneOffset();
});

/** The server asks a form's question on a page of its own, unless this script has already asked it. */
document.addEventListener("formdata", ({target, formData}) => {
  if (target.matches("[data-confirm], :has([data-confirm])")) formData.set("confirmed", "true");
});

document.addEventListener("input", filterLogs);

/** Copies a command. `navigator.clipboard` does not exist on sites without HTTPS. */
document.addEventListener("click", ({target}) => {
  if (!target.matches(".copy")) return;
  getSelection().setBaseAndExtent(target.parentNode, 0, target.parentNode, target.parentNode.childNodes.length - 1);
  if (!document.execCommand("copy")) return;  // The command stays selected, so the user can copy it.
  getSelection().removeAllRanges();
  target.classList.add("copied");
  setTimeout(() => target.classList.remove("copied"), 2000);
});

/** A page restored from the browser's history gets new form tokens, so that a click repeats the action. Their timestamp stays. */
addEventListener("pageshow", (event) => {
  isSubmitting = false;
  if (event.persisted) for (const field of document.getElementsByName("once")) field.value = field.value.slice(0, 15) + [...crypto.getRandomValues(new Uint32Array(4))].join("-");
});

document.addEventListener("keydown", (event) => {
  if (event.key === "/" && !isTextField(event.target)) {
    event.preventDefault();
    document.querySelector("[type=search]")?.focus();
  }
  if (event.key === "Escape" && !isTextField(event.target)) setSelected(taskCheckboxes(), false);
});

/** Selects tasks. With Shift, a click applies to all rows between the previous click and this one. */
let lastClickedCheckbox = null;
document.addEventListener("click", ({target, shiftKey}) => {
  const checkboxes = taskCheckboxes();
  if (target.id === "select-all") return setSelected(checkboxes, target.checked);
  const index = checkboxes.indexOf(target);
  if (index < 0) return;
  const from = shiftKey && checkboxes.includes(lastClickedCheckbox) ? checkboxes.indexOf(lastClickedCheckbox) : index;
  setSelected(checkboxes.slice(Math.min(from, index), Math.max(from, index) + 1), target.checked);
  lastClickedCheckbox = target;
});

/** Loads the values that the filter fields suggest when one of them first gets the focus. */
const formsWithCompletions = new WeakSet();
document.addEventListener("focusin", async ({target}) => {
  const form = target.closest?.("form[data-completions]");
  if (!form || !target.list || formsWithCompletions.has(form)) return;
  formsWithCompletions.add(form);
  try {
    const completions = await (await fetch(form.dataset.completions)).json();
    for (const [name, values] of Object.entries(completions))
      form.elements[name].list.replaceChildren(...values.map((value) => new Option("", value)));
  } catch (error) {
    formsWithCompletions.delete(form);  // The filters work without suggestions, and the next focus tries again.
  }
});

/** A link to an element inside closed details opens them. */
document.addEventListener("click", (event) => {
  const link = event.target.closest?.('a[href^="#"]');
  const target = link && document.querySelector(link.getAttribute("href"));
  const details = target?.closest("details");
  if (details) { details.open = true; target.focus(); }
});

/** Streams partial results only while their section is open, because browsers allow six connections per host. */
let parts = null;
document.addEventListener("toggle", ({target}) => {
  if (target.id !== "stream") return;
  parts?.close();
  if (!target.open) return;
  const shown = target.querySelector("pre");
  const show = (text, step) => {
    const follows = shown.scrollTop + shown.clientHeight >= shown.scrollHeight - 1;
    if (shown.lastChild?.dataset.step !== step) shown.appendChild(document.createElement("span")).dataset.step = step;
    shown.lastChild.textContent = (shown.lastChild.textContent + escapeOverrides(text)).slice(-STREAM_CHARS_MAX);
    for (let chars = shown.textContent.length; chars > STREAM_CHARS_MAX; shown.firstChild.remove()) chars -= shown.firstChild.textContent.length;
    if (follows) shown.scrollTop = shown.scrollHeight;
  };
  shown.replaceChildren();
  parts = new EventSource(`${target.dataset.from}?after=0`);
  parts.addEventListener("end", () => parts.close());
  parts.addEventListener("gap", () => show("[Some partial results may be missing.]\n", "gap"));
  parts.addEventListener("restart", (event) => {
    const {step_id = ""} = JSON.parse(event.data);
    for (const span of [...shown.children]) if (span.dataset.step === step_id) span.remove();
  });
  parts.addEventListener("part", (event) => {
    const {data, content_type, step_id = ""} = JSON.parse(event.data);
    show(typeof data === "string" ? data : `${JSON.stringify(data) ?? `(${content_type})`}\n`, step_id);
  });
}, true);

/** Shows a chart's values at the pointer's position. */
document.addEventListener("pointermove", (event) => {
  const plot = event.target.closest?.(".plot");
  for (const at of document.querySelectorAll(".chart .at")) if (!plot) at.textContent = "";
  if (!plot) return;
  const chart = plot.closest(".chart");
  const box = plot.querySelector(".lines").getBoundingClientRect();
  const distance = ([percent]) => Math.abs(box.left + box.width * percent / 100 - event.clientX);
  const [, at, caption] = JSON.parse(chart.dataset.points).reduce((nearest, point) => distance(point) < distance(nearest) ? point : nearest);
  const when = new Date(at * 1000).toLocaleTimeString([], {hour: "2-digit", minute: "2-digit", hourCycle: "h23"});
  chart.querySelector(".at").textContent = `${when}: ${caption}`;
});

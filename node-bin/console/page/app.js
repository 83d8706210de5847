// Polls the member for data while the page is visible, and renders it.

/** @import { Data, Details, Finding } from "./types" */

import { byId, html, update } from "./dom.js";
import { learnNames, withNames } from "./names.js";
import { plotDetails, plots, showValues } from "./plots.js";
import { summary } from "./summary.js";
import { MARKS, linkDetails, links, members } from "./tables.js";
import { clock } from "./units.js";

const PAUSE_MS = 5000;
/** Request timeout. The member itself waits up to 4 s for the other members. */
const TIMEOUT_MS = 15000;
/** Age at which the data is stale. A healthy member responds well before that. */
const STALE_MS = 12000;

const dialog = /** @type {HTMLDialogElement} */ (byId("dialog"));
const namesDialog = /** @type {HTMLDialogElement} */ (byId("names-dialog"));
/** The data as received from the member. @type {Data | undefined} */
let received;
/** The same data, with the member names that the viewer pasted. @type {Data | undefined} */
let shown;
/** @type {PointerEvent | undefined} */
let pointer;
/** The key of the button that opened the dialog, which determines its content. */
let opened = "";
let isPaused = false;
let isAsking = false;
let timer = 0;
let receivedAt = 0;
let staleTimer = 0;
/** Why the last request failed, if it did. */
let failure = "";

/** Renders the backtick-quoted parts of a text as code. @param {string} text */
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? html("code", {}, part) : part));

const isStale = () => isPaused || failure !== "" || Date.now() - receivedAt >= STALE_MS;

/** Stale data cannot show that it is safe to stop a member now. @param {Data} data @returns {Data} */
const withoutAdvice = (data) => ({
  ...data,
  members: data.members.map((member) => ({ ...member, restart: { answer: "unknown", why: "The data on this page is not current." } })),
});

/** @param {string} key @param {keyof typeof MARKS} level @param {string} says @param {Element[]} more */
const card = (key, level, says, ...more) =>
  html("div", { class: `finding ${level}`, "data-key": key },
    html("span", { class: "sign", "aria-hidden": "true" }, MARKS[level]),
    html("div", {}, html("h3", {}, html("span", { class: "level" }, `${level} `), says), ...more));

/** @param {Finding} finding @param {number} at @param {Finding[]} all */
function findingCard(finding, at, all) {
  const repeats = all.slice(0, at).filter(({ id, member }) => id === finding.id && member === finding.member).length;
  return card(`${finding.id} ${repeats} ${finding.member}`, finding.level, finding.says, html("p", {}, finding.because),
    html("details", {}, html("summary", {}, "What to do"),
      html("ol", {}, ...finding.do.map((step) => html("li", {}, ...withCode(step))))));
}

/** @param {Data} data */
function findings({ report, members }) {
  const open = report.not_possible;
  const counts = `${report.fine} of ${report.checks} checks passed${open.length ? `, ${open.length} incomplete` : ""}`;
  const checks = html("details", { class: "checks", "data-key": "checks" }, html("summary", {}, counts),
    html("ul", {}, ...open.map(({ id, why }) => html("li", {}, html("code", {}, id), ` ${why}`)),
      html("li", {}, ...withCode("`etcdctl doctor` also checks certificates, unauthenticated access and split clusters."))));
  if (report.findings.length) return [...report.findings.map(findingCard), checks];
  if (isStale()) return [card("verdict", "hint", "The cluster's current state is unknown")];
  const isComplete = members.every(({ numbers }) => numbers?.age === null);
  if (!isComplete) return [card("verdict", "hint", "Some members are not reporting metrics", checks)];
  return [card("verdict", "fine", "No problems found", checks)];
}

/** @param {Data} data */
function events(data) {
  const items = data.events.map(({ at, says }) => html("li", {}, html("span", {}, clock(at)), html("bdi", {}, says)));
  return [items.length ? html("ol", {}, ...items) : html("p", { class: "quiet" }, "No events in the last hour.")];
}

/** @param {Data} data @returns {Details} */
function details(data) {
  const [kind, first, second] = opened.split(" ");
  const [from, to] = [first, second].map((id) => data.members.find((member) => member.id === id));
  const link = from?.links[second];
  if (kind === "plot") return plotDetails(data, first);
  if (from && to && link) return linkDetails(from, to, link);
  if (kind === "restart" && from) {
    return { title: `Safe to stop ${from.name} now: ${from.restart.answer}`, body: [html("p", {}, from.restart.why)] };
  }
  return { title: "No data", body: [html("p", {}, "The member has left the cluster or is not reporting metrics.")] };
}

/** @param {Data} data */
function showDetails(data) {
  const { title, body } = details(data);
  byId("dialog-title").textContent = title;
  update(byId("details"), body);
}

function notice() {
  const since = received ? ` The data on this page is from ${clock(received.at)}.` : "";
  if (isPaused) return `Updates are paused.${since}`;
  if (failure) return `Cannot load data from this member (${failure}).${since} Try another member's console.`;
  return received && isStale() ? `Waiting for this member to respond.${since}` : "";
}

function show() {
  const text = notice();
  update(byId("trouble"), text ? [new Text(text)] : []);
  if (!received) return;
  const data = withNames(isStale() ? withoutAdvice(received) : received);
  const all = data.report.findings;
  // Announce each finding to screen readers once, without its changing measurements.
  const isNew = (/** @type {Finding} */ { id, member }) =>
    !shown?.report.findings.some((old) => old.id === id && old.member === member);
  byId("news").textContent = all.filter(isNew).map(({ level, says }) => `${level}: ${says}.`).join(" ");
  shown = data;
  document.title = `${all.length ? `${MARKS[all[0].level]} ` : ""}${data.observer} · etcd console`;
  update(byId("about"), [
    html("span", {}, "cluster ", html("code", {}, data.cluster)),
    html("span", {}, "seen by ", html("bdi", {}, data.observer)),
    html("span", {}, `at ${clock(data.at)}`),
  ]);
  byId("names").hidden = data.has_names;
  for (const [id, part] of Object.entries({ summary, findings, members, links, events, plots })) update(byId(id), part(data));
  showValues(data, pointer);
  if (dialog.open) showDetails(data);
}

async function refresh() {
  clearTimeout(timer);
  if (isPaused || isAsking || document.hidden) return;
  isAsking = true;
  try {
    const response = await fetch("console/data", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(`status ${response.status}`);
    const data = await response.json();
    failure = "";
    if (!isPaused) {
      received = data;
      receivedAt = Date.now();
      clearTimeout(staleTimer);
      // Timers can fire slightly early.
      staleTimer = window.setTimeout(show, STALE_MS + 100);
    }
  } catch (error) {
    failure = error instanceof Error ? error.message : String(error);
  }
  isAsking = false;
  timer = window.setTimeout(refresh, PAUSE_MS);
  show();
}

document.addEventListener("click", ({ target }) => {
  const key = target instanceof Element && target.closest("[data-opens]")?.getAttribute("data-opens");
  if (!key || !shown) return;
  opened = key;
  showDetails(shown);
  dialog.showModal();
});
/** @param {PointerEvent | undefined} event */
function point(event) {
  pointer = event;
  if (shown) showValues(shown, pointer);
}
document.addEventListener("pointermove", point);
document.addEventListener("pointerdown", point);
// Lifting a finger fires pointerleave, but the tooltip should stay visible.
document.body.addEventListener("pointerleave", ({ pointerType }) => pointerType === "touch" || point(undefined));
document.addEventListener("scroll", () => point(undefined));
byId("close").addEventListener("click", () => dialog.close());
byId("names").addEventListener("click", () => namesDialog.showModal());
byId("names-close").addEventListener("click", () => namesDialog.close());
byId("list").addEventListener("input", ({ target }) => {
  const count = learnNames(/** @type {HTMLTextAreaElement} */ (target).value);
  byId("learnt").textContent = `Names found: ${count}.`;
  show();
});
byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  byId("pause").textContent = isPaused ? "Resume" : "Pause";
  show();
  refresh();
});
document.addEventListener("visibilitychange", () => {
  show();
  refresh();
});
refresh();

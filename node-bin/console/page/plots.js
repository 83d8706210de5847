// Charts of the last hour. They share a time axis, and each has one line per member.

/** @import { Data, Details, Member, Value } from "./types" */

import { byId, html, key, label, line, opener, svg, update } from "./dom.js";
import { columnHeads } from "./tables.js";
import { clock, count, flow, percent, size, time } from "./units.js";

/** @typedef {{ title: string, unit: (value: Value | undefined) => string }} Plot */
/** @typedef {{ at: number, value: number }} Point */

/** Keyed by the names in `history.rs`, and laid out in rows of three. @type {Record<string, Plot>} */
const PLOTS = {
  requests: { title: "Requests per second", unit: count },
  request_time: { title: "Request latency, mean", unit: time },
  request_time_p99: { title: "Request latency, 99th percentile", unit: time },
  entries: { title: "Entries applied per second", unit: count },
  fsync: { title: "WAL fsync, mean", unit: time },
  fsync_p99: { title: "WAL fsync, 99th percentile", unit: time },
  size: { title: "Database size", unit: size },
  commit: { title: "Database commit, mean", unit: time },
  commit_p99: { title: "Database commit, 99th percentile", unit: time },
  round_trip: { title: "Round trip to the slowest peer", unit: time },
  sent: { title: "Sent to peers", unit: flow },
  watch_events: { title: "Watch events per second", unit: count },
  keys: { title: "Keys", unit: count },
  cpu: { title: "CPU usage (% of one core)", unit: percent },
  memory: { title: "Memory", unit: size },
};
const [WIDTH, HEIGHT] = [300, 80];
/** Seconds between two points, and the gap in seconds at which a line is broken. */
const [STEP, GAP] = [10, 25];
/** Possible spans of the time axis, so that a recently started cluster also fills the charts. */
const SPANS = [120, 300, 900, 1800, 3600];
/** Possible maxima of the value axis, times a power of ten. Half of each is also a round number. */
const TOPS = [1, 2, 3, 4, 6, 8, 10];
/** Distance between the pointer and the tooltip, in pixels. */
const TIP_DISTANCE = 12;

/** A member's data points in the last hour. @param {Data} data @param {Member} member @param {string} name @returns {Point[]} */
function points(data, { numbers }, name) {
  return (numbers?.times ?? []).flatMap((at, index) => {
    const value = numbers?.plots[name]?.[index];
    return typeof value === "number" && at > data.at - 3600 ? [{ at, value }] : [];
  });
}

/** The time span of the charts, in seconds. @param {Data} data */
function spanOf(data) {
  const oldest = Math.min(...data.members.map(({ numbers }) => numbers?.times[0] ?? data.at));
  return SPANS.find((span) => data.at - oldest <= span) ?? 3600;
}

/** Rounds a value up to the next axis maximum. @param {number} value */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * (TOPS.find((top) => top * power >= value) ?? 10);
}

/** @param {Data} data @param {string} name */
function plot(data, name) {
  const [{ title, unit }, span] = [PLOTS[name], spanOf(data)];
  const lines = data.members.map((member) => points(data, member, name));
  const values = lines.flat().map(({ value }) => value);
  const highest = Math.max(0, ...values);
  const top = highest && roundUp(highest);
  const x = (/** @type {number} */ at) => (WIDTH * (1 - (data.at - at) / span)).toFixed(1);
  const y = (/** @type {number} */ value) => (HEIGHT * (1 - value / (top || 1))).toFixed(1);
  const path = (/** @type {Point[]} */ all) => all.map(({ at, value }, index) =>
    // Give an isolated point a small length so that it is visible.
    index > 0 && at - all[index - 1].at < GAP ? `L${x(at)} ${y(value)}` : `M${x(at)} ${y(value)}h.5`).join("");
  const marks = data.events.filter(({ at }) => data.at - at < span).map(({ at }) => `M${x(at)} 0V${HEIGHT}`);
  const latest = (/** @type {Point[]} */ all) => all.findLast(({ at }) => data.at - at < GAP)?.value;
  const hasPoints = data.members.some(({ numbers }) => numbers?.times.length);
  const peak = values.length ? `peak ${unit(highest)}` : hasPoints ? "no samples" : "no data yet";
  const ticks = (/** @type {string} */ axis, /** @type {string[]} */ texts) =>
    html("p", { class: `axis ${axis}`, "aria-hidden": "true" }, ...texts.map((text) => html("span", {}, text)));
  return html("div", { class: "plot" },
    html("div", { class: "head" }, html("h3", {}, title),
      opener(`plot ${name}`, "plain", html("span", { class: "unseen" }, `${title}: `), "values")),
    html("p", { class: "now" }, ...lines.map((all, position) => html("span", {}, key(position),
      html("span", { class: "unseen" }, `${data.members[position].name} now `), unit(latest(all))))),
    ticks("y", top ? [unit(top), unit(top / 2), "0"] : ["", "0"]),
    svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${title}: ${peak}`, "data-plot": name },
      svg("path", { class: "grid", d: [0, HEIGHT / 2, HEIGHT].map((at) => `M0 ${at}H${WIDTH}`).join("") }),
      svg("path", { class: "mark", d: marks.join("") }),
      ...lines.map((all, position) => svg("path", { class: line(position), d: path(all) }))),
    ticks("x", [span, span / 2, 0].map((ago) => clock(data.at - ago))),
    values.length === 0 && html("p", { class: "empty" }, peak));
}

/** @param {Data} data */
export const plots = (data) => [
  html("p", { class: "legend" }, ...data.members.map(({ name }, position) => label(position, name))),
  html("div", { class: "plots" }, ...Object.keys(PLOTS).map((name) => plot(data, name))),
];

/** Shows or hides the tooltip for the chart under the pointer. @param {Data} data @param {PointerEvent | undefined} pointer */
export function showValues(data, pointer) {
  const [tip, cursor] = [byId("tip"), byId("cursor")];
  const area = pointer && document.elementFromPoint(pointer.clientX, pointer.clientY)?.closest("[data-plot]");
  const name = area?.getAttribute("data-plot");
  tip.hidden = cursor.hidden = !name;
  if (!pointer || !area || !name) return;
  const [{ unit }, box, x] = [PLOTS[name], area.getBoundingClientRect(), pointer.clientX];
  const at = data.at - (spanOf(data) * (box.right - x)) / box.width;
  const distance = (/** @type {{ at: number }} */ point) => Math.abs(point.at - at);
  const isNear = (/** @type {{ at: number }} */ point) => distance(point) <= STEP;
  update(tip, [
    html("strong", {}, clock(at)),
    ...data.members.map((member, position) => {
      const [nearest] = points(data, member, name).filter(isNear).sort((a, b) => distance(a) - distance(b));
      return html("p", {}, label(position, member.name), html("b", {}, unit(nearest?.value)));
    }),
    ...data.events.filter(isNear).slice(0, 3).map(({ says }) => html("small", {}, html("bdi", {}, says))),
  ]);
  Object.assign(cursor.style, { left: `${x}px`, top: `${box.top}px`, height: `${box.height}px` });
  const { clientWidth, clientHeight } = document.documentElement;
  const left = Math.max(0, Math.min(x + TIP_DISTANCE, clientWidth - tip.offsetWidth));
  // Place the tooltip below or above the chart, so that it does not cover any line.
  const below = box.bottom + TIP_DISTANCE;
  const top = below + tip.offsetHeight < clientHeight ? below : Math.max(0, box.top - TIP_DISTANCE - tip.offsetHeight);
  Object.assign(tip.style, { left: `${left}px`, top: `${top}px` });
}

/** Renders a chart as a table, newest row first. @param {Data} data @param {string} name @returns {Details} */
export function plotDetails(data, name) {
  const { title, unit } = PLOTS[name];
  // Members take their readings at different times, so align them to the step.
  const columns = data.members.map((member) =>
    new Map(points(data, member, name).map(({ at, value }) => [STEP * Math.floor(at / STEP), value])));
  const times = [...new Set(columns.flatMap((column) => [...column.keys()]))].sort((a, b) => b - a);
  if (times.length === 0) return { title, body: [html("p", { class: "quiet" }, "No samples.")] };
  const rows = times.map((at) => html("tr", {}, html("th", { scope: "row" }, clock(at)),
    ...columns.map((column) => html("td", {}, unit(column.get(at))))));
  const head = html("tr", {}, html("th", { scope: "col" }, "Time"), ...columnHeads(data));
  return { title, body: [html("table", { class: "numbers" }, html("thead", {}, head), html("tbody", {}, ...rows))] };
}

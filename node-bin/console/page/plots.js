// The plots of the last hour. They share one axis of time, and each has a line for each member.

/** @import { Data, Details, Member, Value } from "./types" */

import { html, line, opener, svg, swatch } from "./dom.js";
import { clock, count, flow, percent, size, time } from "./units.js";

/** @typedef {{ title: string, unit: (value: Value | undefined) => string }} Plot */
/** @typedef {{ at: number, value: number }} Point */

/** By the names in `history.rs`. @type {Record<string, Plot>} */
const PLOTS = {
  requests: { title: "Requests a second", unit: count },
  request_time: { title: "Mean request time", unit: time },
  entries: { title: "Entries applied a second", unit: count },
  watch_events: { title: "Watch events a second", unit: count },
  fsync: { title: "Mean log sync", unit: time },
  commit: { title: "Mean commit", unit: time },
  round_trip: { title: "Slowest round trip", unit: time },
  sent: { title: "Sent to peers", unit: flow },
  size: { title: "Database", unit: size },
  keys: { title: "Keys", unit: count },
  cpu: { title: "CPU, of one core", unit: percent },
  memory: { title: "Memory", unit: size },
};
const [WIDTH, HEIGHT] = [300, 80];
/** Seconds between two points of a line, and those after which it breaks. */
const [STEP, GAP] = [10, 25];
/** The lengths of the axis. A young cluster fills the plots, too. */
const SPANS = [120, 300, 900, 1800, 3600];

/** The known points of the last hour. @param {Data} data @param {Member} member @param {string} name @returns {Point[]} */
function points(data, { numbers }, name) {
  return (numbers?.times ?? []).flatMap((at, index) => {
    const value = numbers?.plots[name]?.[index];
    return typeof value === "number" && at > data.at - 3600 ? [{ at, value }] : [];
  });
}

/** @param {Data} data @param {string} name @param {number} span */
function plot(data, name, span) {
  const { title, unit } = PLOTS[name];
  const lines = data.members.map((member) => points(data, member, name));
  const highest = lines.flat().reduce((a, b) => (b.value > a.value ? b : a), lines.flat()[0]);
  const x = (/** @type {number} */ at) => (WIDTH * (1 - (data.at - at) / span)).toFixed(1);
  const y = (/** @type {number} */ value) => (HEIGHT - 2 - ((HEIGHT - 8) * value) / (highest.value || 1)).toFixed(1);
  const path = (/** @type {Point[]} */ all) => all.map(({ at, value }, index) =>
    // A point without a neighbour gets a length, so that it shows.
    index > 0 && at - all[index - 1].at < GAP ? `L${x(at)} ${y(value)}` : `M${x(at)} ${y(value)}h.5`).join("");
  const peak = highest ? `highest ${unit(highest.value)} at ${clock(highest.at)}` : "no data yet";
  const latest = (/** @type {Point[]} */ all) => all.findLast(({ at }) => data.at - at < GAP)?.value;
  return html("div", { class: "plot" },
    html("div", { class: "head" }, html("h3", {}, title),
      opener(`plot ${name}`, "plain", html("span", { class: "unseen" }, `${title}: `), "numbers")),
    html("p", { class: "now" }, ...lines.map((all, position) => html("span", {}, swatch(position),
      html("span", { class: "unseen" }, `${data.members[position].name} now `), unit(latest(all))))),
    svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${title}: ${peak}` },
      svg("path", { class: "mark", d: data.events.map(({ at }) => `M${x(at)} 0V${HEIGHT}`).join("") }),
      ...lines.map((all, position) => svg("path", { class: line(position), d: path(all) }))),
    html("p", { class: "axis" }, html("span", {}, `−${span / 60} min`), html("span", {}, peak), html("span", {}, "now")));
}

/** @param {Data} data */
export function plots(data) {
  const oldest = Math.min(...data.members.map(({ numbers }) => numbers?.times[0] ?? data.at));
  const span = SPANS.find((span) => data.at - oldest <= span) ?? 3600;
  return [
    html("p", { class: "legend" }, ...data.members.map(({ name }, position) =>
      html("span", {}, swatch(position), html("bdi", {}, name)))),
    html("div", { class: "plots" }, ...Object.keys(PLOTS).map((name) => plot(data, name, span))),
  ];
}

/** A plot as a table, the newest row first. @param {Data} data @param {string} name @returns {Details} */
export function plotDetails(data, name) {
  const { title, unit } = PLOTS[name];
  // Members take their readings at different moments.
  const columns = data.members.map((member) =>
    new Map(points(data, member, name).map(({ at, value }) => [STEP * Math.floor(at / STEP), value])));
  const times = [...new Set(columns.flatMap((column) => [...column.keys()]))].sort((a, b) => b - a);
  if (times.length === 0) return { title, body: [html("p", { class: "quiet" }, "There is no data yet.")] };
  const heads = ["Time", ...data.members.map(({ name }) => name)];
  const rows = times.map((at) => html("tr", {}, html("th", { scope: "row" }, clock(at)),
    ...columns.map((column) => html("td", {}, unit(column.get(at))))));
  const head = html("tr", {}, ...heads.map((text) => html("th", { scope: "col" }, text)));
  return { title, body: [html("table", { class: "numbers" }, html("thead", {}, head), html("tbody", {}, ...rows))] };
}

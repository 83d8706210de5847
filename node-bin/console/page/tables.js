// The table of the members, and the matrix of their links.

/** @import { Data, Details, Link, Member } from "./types" */
/** @import { Child } from "./dom.js" */

import { html, opener, swatch } from "./dom.js";
import { count, flow, percent, size, time } from "./units.js";

export const MARKS = { problem: "✕", warning: "▲", hint: "i", fine: "✓" };

/** @param {Child} text */
const small = (text) => text && html("small", {}, text);

/** @param {Member} member @returns {Child[]} */
function database({ numbers }) {
  const { size: whole, size_in_use: used, quota } = numbers ?? {};
  if (!whole) return ["–"];
  const free = typeof used === "number" && `${percent(Math.max(0, 1 - used / whole))} free`;
  const full = quota && quota > 0 && `${percent(Math.round((100 * whole) / quota) / 100)} of quota`;
  return [size(whole), small([free, full].filter(Boolean).join(" · "))];
}

/** @type {[string, (member: Member) => Child[]][]} */
const COLUMNS = [
  ["Behind", ({ lag }) => [count(lag)]],
  ["Log sync", ({ numbers }) => [time(numbers?.fsync)]],
  ["Commit", ({ numbers }) => [time(numbers?.commit)]],
  ["Requests/s", ({ numbers }) => [count(numbers?.requests)]],
  ["Database", database],
  ["Watchers", ({ numbers }) => [count(numbers?.watchers)]],
  ["Leases", ({ numbers }) => [count(numbers?.leases)]],
  ["Up", ({ numbers }) => [time(numbers?.uptime)]],
  ["May stop now", ({ id, name, restart }) => [
    opener(`restart ${id}`, "plain", restart.answer, html("span", { class: "unseen" }, ` for ${name}: why?`)),
  ]],
];

/** @param {Data} data @param {Member} member @param {number} position */
function memberRow(data, member, position) {
  const { name, numbers, url, role } = member;
  const worst = data.report.findings.find((finding) => finding.member === name);
  const label = url && numbers?.kind === "ours" ? html("a", { href: `${url}/console` }, name) : name;
  const server = numbers?.version && `${numbers.kind === "go" ? "Go " : ""}${numbers.version}`;
  const isOld = typeof numbers?.age === "number";
  return html("tr", { class: isOld ? "old" : "" },
    html("th", { scope: "row" }, swatch(position), html("bdi", {}, label), small(server)),
    html("td", { "data-label": "State", class: "left" },
      html("span", { class: role === "leader" ? "tag leader" : "tag" }, role),
      worst && html("span", { class: `tag ${worst.level}` }, `${MARKS[worst.level]} ${worst.level}`),
      small(isOld && `numbers are ${time(numbers.age)} old`)),
    ...COLUMNS.map(([title, cell]) => html("td", { "data-label": title }, ...cell(member))));
}

/** @param {Data} data */
export function members(data) {
  const heads = COLUMNS.map(([title]) => html("th", { scope: "col" }, title));
  const notes = data.members.filter(({ note }) => note).map(({ name, note, numbers }) =>
    html("p", { class: "note" }, html("bdi", {}, name),
      ` ${numbers?.age === null ? "is read at its client URL, because its peer port fails" : "sends no numbers"}: ${note}`));
  return [
    html("table", { class: "members" },
      html("thead", {}, html("tr", {},
        ...["Member", "State"].map((title) => html("th", { scope: "col", class: "left" }, title)), ...heads)),
      html("tbody", {}, ...data.members.map((member, position) => memberRow(data, member, position)))),
    ...notes,
  ];
}

/** @param {Member} from @param {Member} to */
function linkCell(from, to) {
  const link = from.links[to.id];
  if (from === to) return html("td", {}, html("div", { class: "cell self" }, html("span", { class: "unseen" }, "itself")));
  if (!link) return html("td", {}, html("div", { class: "cell unknown" }, "unknown"));
  const level = link.state === "up" ? "fine" : link.state === "down" ? "problem" : "warning";
  const isDown = link.state === "down";
  return html("td", {}, opener(`link ${from.id} ${to.id}`, `cell ${level}`,
    html("span", { class: "unseen" }, `${from.name} to ${to.name}: `),
    level !== "fine" && html("strong", { class: "state" }, `${MARKS[level]} ${link.state}`),
    !isDown && html("strong", {}, time(link.round_trip)),
    !isDown && small(link.is_since_start && "since the start"),
    !isDown && small(flow(link.sent)),
    small(!!link.queue && `${size(link.queue)} queued`),
    small(!!link.failures && `${count(link.failures)} lost/s`)));
}

/** @param {Data} data */
export function links({ members }) {
  if (members.length < 2) return [html("p", { class: "quiet" }, "A single member has no links.")];
  /** @param {string} scope @param {Member} member */
  const head = (scope, { name }) => html("th", { scope }, html("bdi", {}, name));
  return [html("table", { class: "matrix" },
    html("thead", {}, html("tr", {}, html("td"), ...members.map((to) => head("col", to)))),
    html("tbody", {}, ...members.map((from) =>
      html("tr", {}, head("row", from), ...members.map((to) => linkCell(from, to))))))];
}

/** @param {Record<string, number>} counts */
const causes = (counts) =>
  Object.entries(counts).map(([cause, times]) => `${count(times)} × ${cause.replaceAll("_", " ")}`).join(", ") || "none";

/** @param {Member} from @param {Member} to @param {Link} link @returns {Details} */
export function linkDetails(from, to, link) {
  const isOurs = from.numbers?.kind === "ours";
  const rows = [
    ["State", link.state],
    [link.is_since_start ? "Round trip since the start" : "Round trip", time(link.round_trip)],
    ["Sent", flow(link.sent)],
    ["Failed sends a second", count(link.failures)],
    ["Left to send, with a snapshot", size(link.queue)],
    ["Snapshots sent", count(link.snapshots)],
    ["Dropped messages", isOurs ? causes(link.drops) : "–"],
    ["Lost streams back", isOurs ? causes(link.reconnects) : "–"],
    ["Failed dials", isOurs ? causes(link.dial_failures) : "–"],
  ];
  const note = isOurs ? "Counts are since the sender's start." : "A Go member does not show queues and causes.";
  return {
    title: `From ${from.name} to ${to.name}`,
    body: [
      html("dl", {}, ...rows.flatMap(([name, value]) => [html("dt", {}, name), html("dd", {}, value)])),
      html("p", { class: "note" }, note),
    ],
  };
}

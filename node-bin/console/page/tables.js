// The members table and the link matrix.

/** @import { Data, Details, Link, Member, Value } from "./types" */
/** @import { Child } from "./dom.js" */

import { html, label, opener } from "./dom.js";
import { count, flow, size, time } from "./units.js";

export const MARKS = { problem: "✕", warning: "▲", hint: "i", fine: "✓" };
/** Maximum combined length of all names in column headers. If it is exceeded, headers show only the legend keys. */
const HEAD_CHARS_MAX = 48;

/** @param {Link} link */
export const linkLevel = ({ state }) => (state === "up" ? "fine" : state === "down" ? "problem" : "warning");

/** One column header per member. @param {Data} data */
export function columnHeads({ members }) {
  const style = members.map(({ name }) => name).join("").length > HEAD_CHARS_MAX ? "brief" : "";
  return members.map(({ name }, position) => html("th", { scope: "col", class: style, title: name }, label(position, name)));
}

/** @param {Child} text */
const small = (text) => text && html("small", {}, text);

/** @param {Member} member @returns {Child[]} */
function database({ numbers }) {
  const { size: whole, size_in_use: used, quota } = numbers ?? {};
  if (!whole) return ["–"];
  const limit = quota && quota > 0 && html("span", { class: "quiet" }, ` of ${size(quota)}`);
  return [size(whole), limit || null, small(typeof used === "number" && `${size(used)} in use`)];
}

/** @param {Value | undefined} mean @param {Value | undefined} p99 @returns {Child[]} */
const duration = (mean, p99) => [time(mean), small(typeof p99 === "number" && `p99\u00a0${time(p99)}`)];

/** @type {[string, (member: Member) => Child[]][]} */
const COLUMNS = [
  ["Lag", ({ lag }) => [count(lag)]],
  ["WAL fsync", ({ numbers }) => duration(numbers?.fsync, numbers?.fsync_p99)],
  ["Commit", ({ numbers }) => duration(numbers?.commit, numbers?.commit_p99)],
  ["Requests/s", ({ numbers }) => [count(numbers?.requests)]],
  ["Database and quota", database],
  ["Watchers", ({ numbers }) => [count(numbers?.watchers)]],
  ["Leases", ({ numbers }) => [count(numbers?.leases)]],
  ["Uptime", ({ numbers }) => [time(numbers?.uptime)]],
  ["Can stop", ({ id, name, restart }) => [
    opener(`restart ${id}`, "plain", restart.answer, html("span", { class: "unseen" }, ` for ${name}: why?`)),
  ]],
];

/** @param {Data} data @param {Member} member @param {number} position */
function memberRow(data, member, position) {
  const { name, numbers, url, role } = member;
  const worst = data.report.findings.find((finding) => finding.member === name);
  const page = url && numbers?.kind === "ours" ? html("a", { href: `${url}/console` }, name) : name;
  const server = numbers?.version && `${numbers.kind === "go" ? "etcd " : ""}${numbers.version}`;
  const isOld = typeof numbers?.age === "number";
  return html("tr", { class: isOld ? "old" : "", "data-key": member.id },
    html("th", { scope: "row" }, label(position, page)),
    html("td", { "data-label": "State", class: "left" },
      html("span", { class: role === "leader" ? "tag leader" : "tag" }, role),
      worst && html("span", { class: `tag ${worst.level}` }, `${MARKS[worst.level]} ${worst.level}`),
      small(server),
      small(isOld && `data is ${time(numbers.age)} old`)),
    ...COLUMNS.map(([title, cell]) => html("td", { "data-label": title }, ...cell(member))));
}

/** @param {Data} data */
export function members(data) {
  const heads = COLUMNS.map(([title]) => html("th", { scope: "col" }, title));
  const notes = data.members.filter(({ note }) => note).map(({ name, note, numbers }) =>
    html("p", { class: "note" }, html("bdi", {}, name),
      ` ${numbers?.age === null ? "is queried at its client URL because the request to its peer port failed" : "is not reporting metrics"}: ${note}`));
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
  const level = linkLevel(link);
  const isDown = link.state === "down";
  return html("td", {}, opener(`link ${from.id} ${to.id}`, `cell ${level}`,
    html("span", { class: "unseen" }, `${from.name} to ${to.name}: `),
    level !== "fine" && html("strong", { class: "state" }, `${MARKS[level]} ${link.state}`),
    !isDown && html("strong", {}, time(link.round_trip)),
    !isDown && small(link.is_since_start && "since startup"),
    !isDown && small(link.is_settling ? "just started" : flow(link.sent)),
    small(!!link.queue && `${size(link.queue)} queued`),
    small(!!link.failures && `${count(link.failures)} lost/s`)));
}

/** @param {Data} data */
export function links(data) {
  const { members } = data;
  if (members.length < 2) return [html("p", { class: "quiet" }, "A single member has no links.")];
  return [html("table", { class: "matrix" },
    html("thead", {}, html("tr", {}, html("td"), ...columnHeads(data))),
    html("tbody", {}, ...members.map((from, position) =>
      html("tr", {}, html("th", { scope: "row" }, label(position, from.name)), ...members.map((to) => linkCell(from, to))))))];
}

/** @param {Record<string, number>} counts */
const causes = (counts) =>
  Object.entries(counts).map(([cause, times]) => `${count(times)} × ${cause.replaceAll("_", " ")}`).join(", ") || "none";

/** @param {Member} from @param {Member} to @param {Link} link @returns {Details} */
export function linkDetails(from, to, link) {
  const isOurs = from.numbers?.kind === "ours";
  const rows = [
    ["State", link.state],
    [link.is_since_start ? "Round trip since startup" : "Round trip", time(link.round_trip)],
    ["Sent", flow(link.sent)],
    ["Failed sends per second", count(link.failures)],
    ["Queued, including snapshots", size(link.queue)],
    ["Snapshots sent", count(link.snapshots)],
    ["Dropped messages", isOurs ? causes(link.drops) : "–"],
    ["Inbound stream disconnects", isOurs ? causes(link.reconnects) : "–"],
    ["Failed dials", isOurs ? causes(link.dial_failures) : "–"],
  ];
  const note = isOurs ? "Counts are totals since the sender started." : "Upstream etcd does not report queue sizes or failure causes.";
  return {
    title: `From ${from.name} to ${to.name}`,
    body: [
      html("dl", {}, ...rows.flatMap(([name, value]) => [html("dt", {}, name), html("dd", {}, value)])),
      html("p", { class: "note" }, note),
    ],
  };
}

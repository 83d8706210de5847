// The top row of the page: six tiles that summarize the cluster.

/** @import { Data, Numbers, Value } from "./types" */

import { html } from "./dom.js";
import { MARKS, linkLevel } from "./tables.js";
import { count, percent, size, time } from "./units.js";

/** Maximum length of a value in large type, in characters. Longer values get a wider tile and smaller type. */
const VALUE_CHARS_MAX = 13;

/** @param {string} title @param {string} value @param {string} detail @param {keyof typeof MARKS | false} level */
const tile = (title, value, detail, level = false) =>
  html("div", { class: `tile ${level || ""} ${value.length > VALUE_CHARS_MAX ? "long" : ""}` }, html("dt", {}, title),
    html("dd", {}, html("strong", {}, level && `${MARKS[level]} `, html("bdi", {}, value)), html("small", {}, detail)));

/** The most severe level among the findings with these IDs. @param {Data} data @param {string[]} ids */
const levelOf = ({ report }, ...ids) =>
  report.findings.find(({ id, level }) => ids.includes(id) && level !== "hint")?.level ?? false;

/** One value from each member that is currently reporting it. @param {Data} data @param {(numbers: Numbers) => Value} pick */
const values = ({ members }, pick) => members.flatMap(({ numbers }) => (numbers?.age === null ? pick(numbers) ?? [] : []));

/** @param {number[]} all */
const highest = (all) => (all.length ? Math.max(...all) : null);

/** @param {Data} data */
function members(data) {
  const all = data.members;
  const answering = all.filter(({ role }) => role !== "no answer" && role !== "not started");
  const voters = all.filter(({ is_learner }) => !is_learner).length;
  const level = levelOf(data, "reach", "cut-off", "unstarted");
  return tile("Members", `${answering.length} of ${all.length} up`, `quorum is ${Math.floor(voters / 2) + 1}`, level);
}

/** @param {Data} data */
function leader(data) {
  const names = data.members.filter(({ role }) => role === "leader").map(({ name }) => name);
  return tile("Leader", names.join(", ") || "none seen", "", levelOf(data, "leader"));
}

/** @param {Data} data */
function links(data) {
  const all = data.members.flatMap((member) => Object.values(member.links).flatMap((link) => link ?? []));
  const poor = all.filter(({ state }) => state !== "up");
  const states = [...new Set(poor.map(({ state }) => state))].sort();
  const counts = states.map((state) => `${poor.filter((link) => link.state === state).length} ${state}`);
  const levels = poor.map(linkLevel);
  const slowest = highest(all.flatMap((link) => (link.is_since_start ? [] : link.round_trip ?? [])));
  return tile("Links", counts.join(", ") || (all.length ? `${all.length} up` : "none"),
    slowest === null ? "" : `slowest ${time(slowest)}`, levels.includes("problem") ? "problem" : levels[0]);
}

/** @param {Data} data */
function requests(data) {
  const rates = values(data, (numbers) => numbers.requests);
  return tile("Requests per second", count(rates.length ? rates.reduce((a, b) => a + b) : null), "across all members");
}

/** @param {Data} data */
function sync(data) {
  const slowest = highest(values(data, (numbers) => numbers.fsync_p99));
  const detail = slowest === null ? "no recent fsyncs" : "on the slowest member";
  return tile("WAL fsync, p99", time(slowest), detail, levelOf(data, "disk-log"));
}

/** @param {Data} data */
function database(data) {
  const share = highest(values(data, ({ size, quota }) => (size && quota && quota > 0 ? size / quota : null)));
  const detail = share === null ? "" : `${share < 0.01 ? "<\u00a01\u00a0%" : percent(share)} of its quota`;
  const largest = highest(values(data, (numbers) => numbers.size));
  return tile("Largest database", size(largest), detail, levelOf(data, "quota", "space-alarm"));
}

/** @param {Data} data */
export const summary = (data) => [members, leader, links, requests, sync, database].map((part) => part(data));

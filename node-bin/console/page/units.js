// Human-readable number formatting. Unknown values are shown as a dash.

/** @import { Value } from "./types" */

/** Shows decimals only below 10, and turns -0 (an empty sum) into 0. @param {number} number */
const rounded = (number) =>
  (number || 0).toLocaleString("en", number < 10 ? { maximumSignificantDigits: 2 } : { maximumFractionDigits: 0 });

/**
 * @param {[number, number, string][]} steps the lower bound, size and name of each unit, smallest first
 * @returns {(value: Value | undefined) => string}
 */
const unit = (...steps) => (value) => {
  if (typeof value !== "number") return "–";
  const [, size, name] = steps.findLast(([from]) => value >= from) ?? steps[0];
  return rounded(value / size) + name.replace(" ", "\u00a0");
};

export const count = unit([0, 1, ""], [1e5, 1e3, " k"], [1e6, 1e6, " M"]);
export const time = unit([0, 1e-6, " µs"], [1e-4, 1e-3, " ms"], [1, 1, " s"], [120, 60, " min"], [7200, 3600, " h"], [172800, 86400, " d"]);
export const size = unit([0, 1, " B"], [1e3, 1e3, " kB"], [1e6, 1e6, " MB"], [1e9, 1e9, " GB"]);
export const flow = unit([0, 1, " B/s"], [1e3, 1e3, " kB/s"], [1e6, 1e6, " MB/s"]);
export const percent = unit([0, 0.01, " %"]);

/** Formats the local time of day. @param {number} at Unix time */
export const clock = (at) => new Date(at * 1000).toLocaleTimeString("en-GB");

// Names for a viewer who gets only ids. The viewer pastes the list of members, and it stays in the browser.

/** @import { Data } from "./types" */

const STORED = "etcd console names";
/** Most names that are kept. Beyond it, further ones are ignored. */
const NAMES_MAX = 64;
/** A line of `etcdctl member list`, also as a table. The name ends before anything that is not printable. */
const LINE = /^[| ]*([0-9a-f]{1,16}) *[,|] *started *[,|] *([^\p{C}\s,|`]{1,48})/gmu;

/** By id. @type {Map<string, string>} */
let names = new Map();
try {
  names = new Map(JSON.parse(localStorage.getItem(STORED) ?? "[]"));
} catch {
  // The browser allows no storage.
}

/** Replaces the names by those in a list of members. Returns their number. @param {string} list */
export function learnNames(list) {
  names = new Map([...list.matchAll(LINE)].slice(0, NAMES_MAX).map(([, id, name]) => [id, name]));
  try {
    localStorage.setItem(STORED, JSON.stringify([...names]));
  } catch {
    // Then they last as long as the page.
  }
  return names.size;
}

/** The data with those names in its texts. Commands keep their ids. @param {Data} data @returns {Data} */
export function withNames(data) {
  if (data.has_names) return data;
  const known = new Map(data.members.map(({ id }) => [id, names.get(id)]));
  const isUnique = (/** @type {string} */ name) => [...known.values()].filter((other) => other === name).length === 1;
  const named = (/** @type {string} */ text) => text.replace(/`[^`]*`|\b[0-9a-f]+\b/g, (word) => {
    const name = known.get(word);
    return !name ? word : isUnique(name) ? name : `${name} (${word})`;
  });
  const { report } = data;
  return {
    ...data,
    observer: named(data.observer),
    members: data.members
      .map((member) => ({ ...member, name: named(member.name), restart: { ...member.restart, why: named(member.restart.why) } }))
      .sort((a, b) => (a.name < b.name ? -1 : 1)),
    events: data.events.map(({ at, says }) => ({ at, says: named(says) })),
    report: {
      ...report,
      not_possible: report.not_possible.map(({ id, why }) => ({ id, why: named(why) })),
      findings: report.findings.map((finding) => ({
        ...finding,
        member: finding.member && named(finding.member),
        says: named(finding.says),
        because: named(finding.because),
        do: finding.do.map(named),
      })),
    },
  };
}

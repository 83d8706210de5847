// Member names for viewers who only receive IDs. The viewer pastes the member list, which never leaves the browser.

/** @import { Data } from "./types" */

const STORED = "etcd console names";
/** Maximum number of stored names. Additional names are ignored. */
const NAMES_MAX = 64;
/** Matches a line of `etcdctl member list`, in simple or table format. The name stops at any unprintable character. */
const LINE = /^[| ]*([0-9a-f]{1,16}) *[,|] *started *[,|] *([^\p{C}\s,|`]{1,48})/gmu;

/** Names by member ID. @type {Map<string, string>} */
let names = new Map();
try {
  names = new Map(JSON.parse(localStorage.getItem(STORED) ?? "[]"));
} catch {
  // Local storage is unavailable.
}

/** Replaces the stored names with those in a member list, and returns their count. @param {string} list */
export function learnNames(list) {
  names = new Map([...list.matchAll(LINE)].slice(0, NAMES_MAX).map(([, id, name]) => [id, name]));
  try {
    localStorage.setItem(STORED, JSON.stringify([...names]));
  } catch {
    // Without local storage, the names last until the page is closed.
  }
  return names.size;
}

/** Substitutes names for member IDs in the data, except in commands. @param {Data} data @returns {Data} */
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

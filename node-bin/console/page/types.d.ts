// The JSON returned by /console/data, as written by `view.rs`. Times are in seconds, and sizes are in bytes.

/** `null` if the value is unknown. */
export type Value = number | null;
export type Level = "hint" | "warning" | "problem";

export interface Data {
  at: number;
  cluster: string;
  observer: string;
  /** If false, each name is the member's ID. */
  has_names: boolean;
  report: { checks: number; fine: number; findings: Finding[]; not_possible: { id: string; why: string }[] };
  members: Member[];
  /** Newest first. */
  events: { at: number; says: string }[];
}

export interface Finding {
  id: string;
  level: Level;
  member: string | null;
  says: string;
  because: string;
  do: string[];
}

export interface Member {
  id: string;
  name: string;
  role: string;
  is_learner: boolean;
  note: string | null;
  url: string | null;
  lag: Value;
  restart: { answer: "yes" | "no" | "unknown"; why: string };
  /** Keyed by the receiver's ID. */
  links: Record<string, Link | undefined>;
  numbers?: Numbers;
}

export interface Numbers {
  /** Age of these values in seconds. Only set if the member has stopped reporting. */
  age: Value;
  kind: "ours" | "go" | null;
  version: string | null;
  uptime: Value;
  fsync: Value;
  fsync_p99: Value;
  commit: Value;
  commit_p99: Value;
  requests: Value;
  size: Value;
  size_in_use: Value;
  quota: Value;
  leases: Value;
  watchers: Value;
  times: number[];
  plots: Record<string, Value[] | undefined>;
}

export interface Link {
  state: "up" | "slow" | "drops" | "no stream" | "down";
  /** The link is slow, but its receiver has just started, which inflates the smoothed round-trip time. */
  is_settling: boolean;
  round_trip: Value;
  is_since_start: boolean;
  sent: Value;
  failures: Value;
  queue: Value;
  snapshots: number;
  drops: Record<string, number>;
  reconnects: Record<string, number>;
  dial_failures: Record<string, number>;
}

/** The content of the dialog. */
export interface Details {
  title: string;
  body: Element[];
}

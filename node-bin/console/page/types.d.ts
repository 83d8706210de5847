// The JSON of /console/data, as `view.rs` writes it. Times are seconds, and sizes are bytes.

/** `null` if it is unknown. */
export type Value = number | null;
export type Level = "hint" | "warning" | "problem";

export interface Data {
  at: number;
  cluster: string;
  observer: string;
  /** Otherwise each name is the id. */
  has_names: boolean;
  report: { checks: number; fine: number; findings: Finding[]; not_possible: { id: string; why: string }[] };
  members: Member[];
  /** The newest first. */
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
  /** By the id of the receiver. */
  links: Record<string, Link | undefined>;
  numbers?: Numbers;
}

export interface Numbers {
  /** Set if these are the last numbers of a member that sends none now. */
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
  /** It is slow, but its receiver has just started, which raises the smoothed round trip. */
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

// Several Raft groups: where a request goes, and how the groups' answers are added up. A node of
// the home group relays requests to the others. With one group, everything passes through as it is.
import { html } from "./html.js";
import { earliest, link } from "./format.js";

const SPREAD_ID = /^0[0-3].{6}-.{4}-8a9d-([89ab].)/i; // See protocol/placement.py.

// The groups that hold tasks, beginning with this node's own, and the names of the spread queues.
let groups = [{ number: 0 }];
let spread = [];

export const hasGroups = () => groups.length > 1;
export const groupsDown = () => groups.filter((each) => each.problem).map((each) => each.number);
export const groupName = (number) => (+number ? `Group ${number}` : "Home group");
export const named = (number, text) => (hasGroups() ? `${groupName(number)}: ${text}` : text);
export const baseOf = (number) => (+number ? `page/groups/${+number}/` : "");

function groupOf(id) {
  const number = parseInt(SPREAD_ID.exec(id)?.[1], 16) - 0x80;
  return groups.some((each) => each.number === number) ? number : 0;
}

// Return the numbers of the groups that may hold the tasks of a queue, or the tasks with some ids.
export function groupsWith({ queue, ids } = {}) {
  if (ids) return [...new Set([0, ...ids.map(groupOf)])];
  return queue && !spread.includes(queue) ? [0] : groups.map((each) => each.number);
}

// Call `read(base, number)` for several groups. Return the `values`, each with its `group`, and a
// sentence in `failures` for each group that failed. A group that is known to be down is not
// asked, because a browser has only six connections. This throws if no group has answered.
export async function askGroups(numbers, read) {
  const ask = async (number) => {
    const problem = groups.find((each) => each.number === number)?.problem;
    if (problem) throw new Error(problem);
    return { ...(await read(baseOf(number), number)), group: number };
  };
  const results = await Promise.allSettled(numbers.map(ask));
  const values = results.flatMap((each) => each.value ?? []);
  const failures = results.flatMap(({ reason }, n) =>
    reason ? named(numbers[n], reason.message.replace(/\.?$/, ".")) : [],
  );
  if (!values.length) throw hasGroups() ? new Error(failures.join(" ")) : results[0].reason;
  return { values, failures };
}

// Call `read(path, base, number)` in the group that a task's id names. An id that the caller chose
// can name a group by chance, so the home group is asked if that group fails.
export async function readTask(id, read) {
  const at = (base, number) => read(`${base}v1/tasks/${encodeURIComponent(id)}`, base, number);
  if (!groupOf(id)) return at("", 0);
  return askGroups([groupOf(id)], at).then(
    ({ values }) => values[0],
    (error) => at("", 0).catch(() => Promise.reject(error)),
  );
}

// Combine the notices of the groups' histories with those about groups that did not answer.
export function coverageOf({ values, failures }) {
  const notices = values.flatMap(({ group, coverage }) =>
    coverage?.notice ? named(group, coverage.notice) : [],
  );
  const missing = failures.length ? ["These results are incomplete.", ...failures] : [];
  return {
    notice: [...missing, ...notices].join(" "),
    is_available: !failures.length && values.every((each) => each.coverage?.is_available),
  };
}

// Join lists of rows, and `add` the rows that have the same key.
export function addRows(lists, keyOf, add) {
  const rows = new Map();
  for (const row of lists.flat()) {
    const key = keyOf(row);
    rows.set(key, rows.has(key) ? add(rows.get(key), row) : row);
  }
  return [...rows.values()];
}

function addQueues(a, b) {
  const added = (x, y, fields) =>
    Object.fromEntries(fields.map((f) => [f, (x[f] ?? 0) + (y[f] ?? 0)]));
  return {
    ...a,
    ...added(a, b, ["enqueued", "retrying", "waiting", "parked", "inRate", "outRate"]),
    counts: added(a.counts, b.counts, Object.keys(a.counts)),
    oldest_ready_at_ms: earliest(a.oldest_ready_at_ms, b.oldest_ready_at_ms),
    oldest_parked_at_ms: earliest(a.oldest_parked_at_ms, b.oldest_parked_at_ms),
    isPartlyPaused: a.isPartlyPaused || !a.settings.paused !== !b.settings.paused,
  };
}

function problemOf(part, number) {
  if (!part.cluster) return part.detail;
  if (part.group?.number !== number) return "the node at its address is not part of this group";
  return !part.group.has_counts && "its node cannot read the queues";
}

// Add the extra groups' `parts` to a live update. A missing part makes spread queues `isPartial`.
export function withGroups(update) {
  const { parts = {}, group } = update;
  const listed = (group?.extra ?? []).map((each) => {
    const part = parts[each.number];
    const problem = part && problemOf(part, each.number);
    return { ...(!problem && part), ...each, problem };
  });
  const all = [{ ...update, number: 0, state: "open" }, ...listed];
  groups = all.filter((each) => !each.number || parts[each.number]);
  spread = group?.spread ?? [];
  if (!listed.length) return { ...update, groups: all };
  const isPartial = groups.some((each) => each.problem);
  const lists = groups.map((each) => each.queues ?? []);
  const queues = addRows(lists, (each) => each.queue, addQueues).map((each) =>
    spread.includes(each.queue) ? { ...each, isSpread: true, isPartial } : each,
  );
  return { ...update, queues, groups: all };
}

// The choice of a group. The default is all groups if the view `hasAll`, or else the home group.
export function GroupChoice({ view, query, hasAll }) {
  const numbers = groupsWith({ queue: query.queue });
  const choose = ({ target }) => (location.hash = link(view, { ...query, group: target.value }));
  return (
    numbers.length > 1 &&
    html`<select aria-label="Group" value=${query.group ?? (hasAll ? "" : 0)} onChange=${choose}>
      ${hasAll && html`<option value="">All groups</option>`}
      ${numbers.map((each) => html`<option value=${each}>${groupName(each)} only</option>`)}
    </select>`
  );
}

// What the whole page lacks: the groups that do not answer, or all others on an extra group's node.
export function GroupBanner({ live }) {
  const own = live.group?.number;
  if (own)
    return html`<p class="banner note" role="note">
      ${`This is group ${own}, and it shows only its own part. To see all groups or to change a queue, open the dashboard of the home group, whose nodes your App connects to.`}
    </p>`;
  const texts = live.groups.slice(1).flatMap(({ number, problem, cluster }) => {
    if (problem) return `Group ${number} is not included in counts and lists: ${problem}.`;
    return cluster && !cluster.leader
      ? `Group ${number} has no leader, so its data may be stale.`
      : [];
  });
  return texts.length > 0 && html`<p class="banner" role="alert">${texts.join(" ")}</p>`;
}

// The views of all queues, of one queue, and of limit keys.
import { Charts } from "./charts.js";
import { call, getAll, useRead } from "./api.js";
import { Action, Details, Field, html, renderResult, State, Table } from "./components.js";
import { earliest, pluralize, link, number, rate, span } from "./format.js";
import { perFairKey, QueueLimits, useQueueLimits } from "./queue-limits.js";
import { shownCounts } from "./waiting.js";

const MAY_BE_RETRYING = ["ready", "scheduled", "blocked"];
const LATE_MS = 5 * 60e3;
const waited = (queue, now) => now - (queue.oldest_ready_at_ms ?? now);
// A limit may be meant to delay tasks, so parked ones count as the oldest, but never as late.
const oldestAt = (queue) => earliest(queue.oldest_ready_at_ms, queue.oldest_parked_at_ms);
export const isLate = (queue, now) => !queue.settings.paused && waited(queue, now) > LATE_MS;
const set = ({ queue, isSpread }, changes) =>
  isSpread
    ? call("PATCH", "page/settings", [queue, changes])
    : call("PATCH", `v1/queues/${queue}/settings`, changes);
// While a group does not answer, the counts of a spread queue are only lower bounds.
const counted = ({ isPartial }, count) =>
  !isPartial ? number(count) : count ? `≥\u00a0${number(count)}` : "?";
const countOf = ({ counts, retrying, waiting }, state) =>
  ({ ...shownCounts(counts, waiting), retrying })[state] ?? 0;

export function QueueTable({ queues, now }) {
  const tasks = (state) => (each) => {
    const { queue, retrying } = each;
    const count = countOf(each, state);
    // These counts include the retrying tasks, which a search treats as a state.
    const states = retrying && MAY_BE_RETRYING.includes(state) ? `${state},retrying` : state;
    return count
      ? html`<a
          class=${["dead", "retrying"].includes(state) && state}
          href=${link("tasks", { queue, state: states })}
          >${counted(each, count)}</a
        >`
      : html`<span class="dim">${counted(each, 0)}</span>`;
  };
  const name = ({ queue, settings, isSpread, isPartlyPaused, parked }) =>
    html`<a href=${link("queue", { queue })}>${queue}</a
      >${isSpread && html`<${State} of="spread" />`}${(settings.paused || isPartlyPaused) && html`<${State} of=${isPartlyPaused ? "partly paused" : "paused"} />`}${parked > 0 && html`<${State} of="limited" />`}`;
  const oldest = (each) =>
    oldestAt(each) &&
    html`<span class=${isLate(each, now) && "late"}>${span(now - oldestAt(each))}</span>`;
  const columns = [
    ["Queue", name],
    ["Ready", tasks("ready"), "number"],
    ["Leased", tasks("leased"), "number wide"],
    ["Waiting", tasks("waiting"), queues.some((each) => each.waiting) ? "number" : "number wide"],
    ["Retrying", tasks("retrying"), "number"],
    ["Scheduled", tasks("scheduled"), "number wide"],
    ["Blocked", tasks("blocked"), "number wide"],
    ["Dead", tasks("dead"), "number"],
    ["Enqueued/s", (each) => counted(each, each.inRate), "number wide"],
    ["Done/s", (each) => counted(each, each.outRate), "number wide"],
    ["Oldest", oldest, "number wide"],
  ];
  return html`<${Table}
      label="Queues"
      columns=${columns}
      rows=${queues}
      empty="No queues yet. Enqueuing a task creates one."
    />${queues.some((each) => each.retrying) && html`<p class="dim hint">A retrying task also counts as ready, scheduled or blocked.</p>`}`;
}

const limitFields = ({ concurrency, rate }) =>
  html`<p class="dim">Leave a field empty for no limit.</p>
    <${Field} label="Concurrency" name="concurrency" type="number" min="1" value=${concurrency} />
    <${Field}
      label="Rate limit (tasks per period)"
      name="count"
      type="number"
      min="1"
      value=${rate?.count}
    />
    <${Field}
      label="Period (seconds)"
      name="seconds"
      type="number"
      step="any"
      required
      value=${(rate?.per_ms ?? 1000) / 1000}
    />
    <${Field}
      label="Burst"
      name="burst"
      type="number"
      min="1"
      required
      value=${rate?.burst ?? 1}
    />`;

const limitOf = ({ concurrency, count, seconds, burst }) => ({
  concurrency: +concurrency || null,
  rate: count ? { count: +count, per_ms: Math.round(seconds * 1000), burst: +burst } : null,
});

// Only a declaration binds tasks to a key, or sets its limit per fair key.
const isDeclared = ({ tasks, per_fair_key }) =>
  tasks?.length > 0 || perFairKey(per_fair_key) !== "";
const DeclaredWarning = () =>
  html`<p class="finding warning" role="note">
    <span
      >Your code declares this limit, so the next worker that starts restores the declared values.
      For a change that lasts, edit the code or run <code>raftq limit override</code>.</span
    >
  </p>`;

function Limits() {
  const found = useRead(() => getAll("v1/limits", "limits", "after_key"));
  const edit = (label, status) =>
    html`<${Action}
      needs="set_limit"
      label=${label}
      ask=${() => html`${isDeclared(status) && html`<${DeclaredWarning} />`}<${Field} label="Key" name="key" required value=${status.key} />${limitFields(status.limit)}`}
      act=${(fields) => call("PUT", `v1/limits/${encodeURIComponent(fields.key)}`, limitOf(fields))}
    />`;
  const columns = [
    ["Key", (each) => each.key, "text"],
    ["Concurrency", (each) => `${each.leased} of ${each.limit.concurrency ?? "unlimited"}`],
    ["Rate", (each) => rate(each.limit.rate)],
    ["Per fair key", (each) => perFairKey(each.per_fair_key), "wide"],
    ["Parked", (each) => number(each.parked), "number wide"],
    ["Actions", (each) => edit("Edit", each), "number"],
  ];
  return html`<div class="row head">
      <h2>Limit keys</h2>
      ${edit("Add a limit", { limit: {} })}
    </div>
    ${renderResult(found, (rows) => html`<${Table} label="Limit keys" columns=${columns} rows=${rows} keyOf=${(each) => each.key} empty="No limit keys." />`)}`;
}

export function Queues({ live }) {
  const all = (verb, paused) =>
    html`<${Action}
      needs="set_queue"
      label="${verb} all"
      ask=${() => html`<p>${verb} ${pluralize(live.queues.length, "queue")}?</p>`}
      act=${async () => {
        // An unreachable group must not keep the change from the other queues.
        let failure;
        const results = [];
        for (const each of live.queues)
          await set(each, { paused }).then(
            (result) => results.push(result),
            (error) => (each.isSpread ? (failure = error) : Promise.reject(error)),
          );
        if (failure) throw failure;
        return { is_changed: results.some((each) => each.is_changed !== false) };
      }}
    />`;
  return html`<div class="row head">
      <h1>Queues</h1>
      ${all("Pause", true)}${all("Resume", false)}
    </div>
    <${QueueTable} queues=${live.queues} now=${live.now} /><${Limits} />`;
}

export function Queue({ live, query }) {
  const queue = live.queues.find((each) => each.queue === query.queue);
  const limits = useQueueLimits(query.queue, queue);
  if (!queue) return html`<h1>There is no queue ${query.queue}</h1>`;
  const { settings } = queue;
  const hasTaskLimits = queue.parked || limits.value?.limit_count || limits.value?.overrides.length;
  const unlimited = hasTaskLimits ? "no limit for the whole queue" : "unlimited";
  const details = {
    Concurrency: settings.concurrency ?? unlimited,
    Rate: settings.rate ? rate(settings.rate) : unlimited,
    Leased: counted(queue, queue.counts.leased),
    Waiting: counted(queue, countOf(queue, "waiting")),
    Scheduled: counted(queue, countOf(queue, "scheduled")),
    Blocked: counted(queue, queue.counts.blocked),
    Parked:
      queue.oldest_parked_at_ms &&
      `${number(queue.parked)} blocked by a limit, the oldest for ${span(live.now - queue.oldest_parked_at_ms)}`,
    "Longest wait": oldestAt(queue) && span(live.now - oldestAt(queue)),
    History: queue.history_ms === 0 ? "off" : queue.history_ms && span(queue.history_ms),
    "Total enqueued": counted(queue, queue.enqueued),
    ...(queue.expires_unused_ms && { "Deleted if unused for": span(queue.expires_unused_ms) }),
  };
  const pause = (paused) =>
    html`<${Action}
      needs="set_queue"
      label=${paused ? "Pause" : "Resume"}
      act=${() => set(queue, { paused })}
    />`;
  return html`<div class="row head">
      <h1>${queue.queue}</h1>
      ${["Tasks", "Statistics", "Errors"].map((view) => html`<a href=${link(view.toLowerCase(), { queue: queue.queue })}>${view}</a>`)}
      ${pause(!settings.paused)}${queue.isPartlyPaused && pause(Boolean(settings.paused))}
      <${Action}
        needs="set_queue"
        label="Set limits"
        ask=${() => limitFields(settings)}
        act=${(fields) => set(queue, limitOf(fields))}
      />
    </div>
    <${QueueTable} queues=${[queue]} now=${live.now} /><${Details} of=${details} />
    <${QueueLimits} queue=${queue} found=${limits} now=${live.now} />
    <${Charts} view="queue" query=${query} />`;
}

// All queues, one queue, and limits.
import { Curves } from "./curves.js";
import { call, getAll, useRead } from "./node.js";
import { Action, Facts, Field, html, shown, State, Table } from "./parts.js";
import { counted, link, number, rate, span } from "./words.js";

const LATE_MS = 5 * 60e3;
const waited = (queue, now) => now - (queue.oldest_ready_at_ms ?? now);
export const isLate = (queue, now) => !queue.settings.paused && waited(queue, now) > LATE_MS;
const set = (queue, changes) => call("PATCH", `v1/queues/${queue.queue}/settings`, changes);

export function QueueTable({ queues, now }) {
  const tasks =
    (state) =>
    ({ queue, counts }) =>
      counts[state]
        ? html`<a class=${state === "dead" && state} href=${link("tasks", { queue, state })}
            >${number(counts[state])}</a
          >`
        : html`<span class="dim">0</span>`;
  const name = ({ queue, settings }) =>
    html`<a href=${link("queue", { queue })}>${queue}</a
      >${settings.paused && html`<${State} of="paused" />`}`;
  const oldest = (each) =>
    each.oldest_ready_at_ms &&
    html`<span class=${isLate(each, now) && "late"}>${span(waited(each, now))}</span>`;
  const columns = [
    ["Queue", name],
    ["Ready", tasks("ready"), "number"],
    ["Leased", tasks("leased"), "number"],
    ["Delayed", tasks("scheduled"), "number wide"],
    ["Blocked", tasks("blocked"), "number wide"],
    ["Dead", tasks("dead"), "number"],
    ["In /s", (each) => number(each.inRate), "number wide"],
    ["Done /s", (each) => number(each.outRate), "number wide"],
    ["Oldest", oldest, "number"],
  ];
  return html`<${Table}
    label="Queues"
    columns=${columns}
    rows=${queues}
    empty="There is no queue yet. The first task makes one."
  />`;
}

const limitFields = ({ concurrency, rate }) =>
  html`<p class="dim">What is empty is not limited.</p>
    <${Field}
      label="Tasks at a time"
      name="concurrency"
      type="number"
      min="1"
      value=${concurrency}
    />
    <${Field} label="Starts" name="count" type="number" min="1" value=${rate?.count} />
    <${Field}
      label="in so many seconds"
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

function Limits() {
  const found = useRead(() => getAll("v1/limits", "limits", "after_key"));
  const edit = (label, { key, limit }) =>
    html`<${Action}
      needs="set_limit"
      label=${label}
      ask=${() => html`<${Field} label="Key" name="key" required value=${key} />${limitFields(limit)}`}
      act=${(fields) => call("PUT", `v1/limits/${encodeURIComponent(fields.key)}`, limitOf(fields))}
    />`;
  const columns = [
    ["Key", (each) => each.key, "text"],
    ["At a time", (each) => `${each.leased} of ${each.limit.concurrency ?? "any"}`],
    ["Rate", (each) => rate(each.limit.rate)],
    ["Waiting", (each) => number(each.parked), "number wide"],
    ["Actions", (each) => edit("Change", each), "number"],
  ];
  return html`<div class="row head">
      <h2>Limit keys</h2>
      ${edit("Limit a key", { limit: {} })}
    </div>
    ${shown(found, (rows) => html`<${Table} label="Limit keys" columns=${columns} rows=${rows} keyOf=${(each) => each.key} empty="No key is limited." />`)}`;
}

export function Queues({ live }) {
  const all = (verb, paused) =>
    html`<${Action}
      needs="set_queue"
      label="${verb} all"
      ask=${() => html`<p>${verb} ${counted(live.queues.length, "queue")}?</p>`}
      act=${async () => {
        for (const each of live.queues) await set(each, { paused });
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
  if (!queue) return html`<h1>There is no queue ${query.queue}</h1>`;
  const { settings } = queue;
  const facts = {
    "Tasks at a time": settings.concurrency ?? "any",
    Rate: rate(settings.rate),
    Delayed: number(queue.counts.scheduled),
    "Enqueued so far": number(queue.enqueued),
    ...(queue.expires_unused_ms && { "Deleted if unused for": span(queue.expires_unused_ms) }),
  };
  return html`<div class="row head">
      <h1>${queue.queue}</h1>
      <${Action}
        needs="set_queue"
        label=${settings.paused ? "Resume" : "Pause"}
        act=${() => set(queue, { paused: !settings.paused })}
      />
      <${Action}
        needs="set_queue"
        label="Set limits"
        ask=${() => limitFields(settings)}
        act=${(fields) => set(queue, limitOf(fields))}
      />
    </div>
    <${QueueTable} queues=${[queue]} now=${live.now} /><${Facts} of=${facts} /><${Curves}
      view="queue"
      query=${query}
    />`;
}

// The sections of a queue's view that show what blocks its tasks, and whose tasks they are.
import { getState, useRead } from "./api.js";
import { html, Problem, Table } from "./components.js";
import { link, number, pluralize, rate, span } from "./format.js";

const NAMES_SHOWN = 5;

const leasedOf = (leased, { concurrency }) =>
  concurrency ? `${number(leased)} of ${number(concurrency)}` : number(leased);
export const perFairKey = (limit) =>
  [limit?.concurrency && `${number(limit.concurrency)} at a time`, limit?.rate && rate(limit.rate)]
    .filter(Boolean)
    .join(", ");

// A spread queue has no such limits, and its backlogs would cover only the home group.
export function useQueueLimits(name, queue) {
  const isRead = Boolean(queue) && !queue.isSpread;
  const read = async () => (isRead ? getState(`v1/queues/${name}/limits`) : null);
  return useRead(read, `${name} ${isRead}`, { isCostly: true });
}

const Omitted = ({ shown, total, noun }) =>
  total > shown.length &&
  html`<p class="dim hint">
    ${`These are the ${number(shown.length)} largest of ${pluralize(total, noun)}.`}
  </p>`;

export function QueueLimits({ queue, found: { value, error }, now }) {
  if (!value) return html`<${Problem} error=${error} />`;
  const { limits, overrides, backlogs } = value;
  // A search treats the retrying tasks as a state, although they are ready or blocked too.
  const state = queue.retrying ? "ready,blocked,retrying" : "ready,blocked";
  const tasks = (label, filter) =>
    html`<a href=${link("tasks", { queue: queue.queue, state, ...filter })}>${label}</a>`;
  // A call that is bound by its name has no limit key. A key that is not the name of its task may
  // also be passed to the calls of other tasks.
  function limitKey({ key, names }) {
    const others = names.filter((name) => name !== key);
    const named = others.slice(0, NAMES_SHOWN).map((name) => tasks(name, { name }));
    const more = others.length > NAMES_SHOWN && ` and ${number(others.length - NAMES_SHOWN)} more`;
    return html`${tasks(key, names.includes(key) ? { name: key } : { limit_key: key })}
    ${named.length > 0 && html`<div class="dim">for ${named.flatMap((each) => [", ", each]).slice(1)}${more}</div>`}`;
  }
  const reserved = (each) => (each.reserved_until_ms ? ", 1 reserved" : "");
  const leased = [
    "Leased",
    (each) => leasedOf(each.leased, each.limit) + reserved(each),
    "labelled",
  ];
  const parked = ["Parked", (each) => number(each.parked), "number labelled"];
  const oldest = ({ oldest_parked_at_ms: at }) => at && span(now - at);
  const section = (label, rows, columns) =>
    rows.length > 0 &&
    html`<h2>${label}</h2>
      <${Table} label=${label} isStacked columns=${columns} rows=${rows} />`;
  return html`<${Problem} error=${error} />
    ${section("Limit keys", limits, [
      ["Key", limitKey, "text"],
      leased,
      ["Rate", (each) => rate(each.limit.rate), "labelled"],
      ["Per fair key", (each) => perFairKey(each.per_fair_key), "labelled"],
      parked,
      ["Oldest", oldest, "number labelled"],
    ])}
    <${Omitted} shown=${limits} total=${value.limit_count} noun="limit key" />
    ${section("Overrides", overrides, [
      ["Task", ({ name, fair_key }) => tasks(name, { name, fair_key }), "text"],
      [
        "Fair key",
        (each) => each.fair_key ?? html`<span class="dim">all together</span>`,
        "labelled anywhere",
      ],
      leased,
      // An override without a rate is not unlimited, because the declared rate still applies.
      ["Rate", (each) => each.limit.rate && rate(each.limit.rate), "labelled"],
      parked,
    ])}
    ${section("Largest backlogs", backlogs, [
      [
        "Fair key",
        ({ fair_key }) =>
          fair_key ? tasks(fair_key, { fair_key }) : html`<span class="dim">no fair key</span>`,
        "text",
      ],
      ["Ready", (each) => number(each.ready), "number labelled"],
      parked,
    ])}
    <${Omitted} shown=${backlogs} total=${value.backlog_count} noun="backlog" />`;
}

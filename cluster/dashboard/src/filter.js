// The form of a task search, and the translation of its URL into the node's parameters.
import { useState } from "preact/hooks";
import { changed, nodeNow } from "./api.js";
import { Field, html, submitted } from "./components.js";
import { link, localTime, nonEmpty, timestamp, zone } from "./format.js";
import { PAGE_ROWS } from "./paging.js";

const STATES = [
  "ready",
  "leased",
  "waiting",
  "retrying",
  "scheduled",
  "blocked",
  "done",
  "failed",
  "dead",
  "cancelled",
  "expired",
];
const PROBLEMS = "retrying,failed,dead";
const PERIODS = {
  "15m": [15, "15 minutes"],
  hour: [60, "hour"],
  day: [1440, "day"],
  week: [10080, "week"],
};
const ORDERS = {
  "": "newest",
  oldest: "oldest",
  name: "name",
  queue: "queue",
  state: "state",
  tries: "attempts",
};
const labelled = (values) => Object.fromEntries(values.map((each) => [each, each]));
const inputTime = (text) => (Date.parse(text) ? localTime(Date.parse(text)).replace(" ", "T") : "");

// Return the parameters of a search. Bulk actions and the export use the same ones.
export function parametersOf(query) {
  const { text, name, queue, state, signal, fair_key, limit_key, error, last, from, until } = query;
  const since_ms = PERIODS[last] ? nodeNow() - PERIODS[last][0] * 60e3 : Date.parse(from);
  const states = state?.split(",");
  // In the API, `scheduled` includes the waiting tasks.
  const excludesWaiting = states?.includes("scheduled") && !states.includes("waiting");
  const given = nonEmpty({
    text,
    name,
    queue,
    state: states,
    signal,
    fair_key,
    limit_key,
    error_group: error,
    since_ms,
    until_ms: Date.parse(until),
  });
  return excludesWaiting ? { ...given, is_waiting: false } : given;
}

export function describe(shown) {
  const { text, name, queue, state, signal, error_group, since_ms, until_ms } = shown;
  const parts = [
    name && `named ${name}`,
    queue ? `of the queue ${queue}` : "of any queue",
    state && `in the state ${state.join(" or ")}`,
    signal && `waiting for the signal ${signal}`,
    shown.fair_key && `with the fair key ${shown.fair_key}`,
    shown.limit_key && `with the limit key ${shown.limit_key}`,
    text && `with the words “${text}”`,
    error_group && `with the error ${error_group}`,
    since_ms && `from ${timestamp(since_ms)}`,
    until_ms && `until ${timestamp(until_ms)}`,
  ];
  return `All tasks ${parts.filter(Boolean).join(", ")}`;
}

export function search({ last, from, until, sort, ...fields }) {
  // A link must select the same period in every time zone.
  const [since, to] = [from, until].map((each) => each && new Date(each).toISOString());
  const target = link("tasks", {
    ...fields,
    last: last in PERIODS && last,
    from: since,
    until: to,
    sort,
  });
  if (location.hash === target) changed();
  else location.hash = target;
}

export const SearchField = (input) =>
  html`<input
    name="text"
    type="search"
    maxlength="256"
    placeholder="Arguments, error, key, worker or id"
    ...${input}
  />`;

export function Filter({ query, queues }) {
  const last = query.from || query.until ? "range" : query.last;
  const [chosen, setChosen] = useState({
    ...query,
    last,
    sort: query.sort in ORDERS ? query.sort : "",
  });
  function choose({ target: { name, value, form } }) {
    setChosen({ ...chosen, [name]: value });
    // The fields of a range must be gone before the form is read.
    if (name !== "last" || value !== "range") setTimeout(() => form.requestSubmit());
  }
  // A value from the URL is always offered, so that the form never shows another filter.
  const choice = (label, name, labels) => {
    const value = chosen[name] ?? "";
    const entries = [
      ...(value in labels ? [] : [[value, value.replaceAll(",", " or ")]]),
      ...Object.entries(labels),
    ];
    return html`<label
      >${label}<select name=${name} value=${value} onChange=${choose}>
        ${entries.sort(([a], [b]) => !b - !a).map(([each, text]) => html`<option value=${each}>${text}</option>`)}
      </select></label
    >`;
  };
  const time = (label, name) =>
    html`<${Field}
      label="${label} (${zone()})"
      name=${name}
      type="datetime-local"
      step="1"
      value=${inputTime(query[name])}
    />`;
  const periods = Object.fromEntries(
    Object.entries(PERIODS).map(([key, [, text]]) => [key, `last ${text}`]),
  );
  return html`<form class="row filter" role="search" onSubmit=${submitted(search)}>
    <label class="grow">Words<${SearchField} defaultValue=${query.text ?? ""} /></label>
    <${Field} label="Task name" name="name" value=${query.name} size="14" />
    ${queues.length > PAGE_ROWS ? html`<${Field} label="Queue" name="queue" value=${query.queue} size="14" />` : choice("Queue", "queue", { "": "any", ...labelled(queues.map((each) => each.queue)) })}
    ${choice("State", "state", { "": "any", ...labelled(STATES), [PROBLEMS]: "any failure" })}
    ${(query.signal || chosen.state?.includes("waiting")) && html`<${Field} label="Signal" name="signal" value=${query.signal} size="8" />`}
    ${query.fair_key && html`<${Field} label="Fair key" name="fair_key" value=${query.fair_key} size="10" />`}
    ${query.limit_key && html`<${Field} label="Limit key" name="limit_key" value=${query.limit_key} size="10" />`}
    ${choice("Time", "last", { "": "any", ...periods, range: "range…" })}
    ${chosen.last === "range" && [time("From", "from"), time("Until", "until")]}
    ${query.error && html`<label class="grow">Error group<input name="error" defaultValue=${query.error} /></label>`}
    <div class="row submit">
      ${choice("Sort by", "sort", ORDERS)}<button class="main">Search</button>
    </div>
  </form>`;
}

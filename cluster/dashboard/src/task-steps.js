// The parts of a task's view that show the values of steps, unread signals and what it waits for.
import { Hidden, html, Table, TaskLink } from "./components.js";
import { number, pluralize, timestamp, upcoming } from "./format.js";
import { neededCode } from "./waiting.js";

export const NIL_BASE64 = "wA=="; // None in MessagePack. Any other null could not be decoded.
const CHARACTERS_SHOWN = 200;
const TASKS_SHOWN = 5;
const REPAIR_SIGNAL = "raftq.repair"; // It is for the worker, so the task never reads it.
// How a worker words a failed try that is followed by another.
const RETRIED = /^try \d+ of \d+: /;

export function valueCell({ value, value_base64, value_hidden }, { isBrief } = {}) {
  if (value_hidden) return html`<${Hidden} why=${value_hidden} />`;
  if (!value_base64 && value === null) return null;
  const isDecoded = value !== null || value_base64 === NIL_BASE64;
  const text = isDecoded ? JSON.stringify(value) : `base64: ${value_base64}`;
  return shortened(isBrief ? text.slice(0, CHARACTERS_SHOWN) : text);
}

function shortened(text) {
  if (text.length <= CHARACTERS_SHOWN) return html`<code>${text}</code>`;
  return html`<details>
    <summary><code>${text.slice(0, CHARACTERS_SHOWN / 4)}…</code></summary>
    <pre class="anywhere">${text}</pre>
  </details>`;
}

function awaited({ wait, children }, started) {
  if (wait.is_backoff) return `the next try of the step ${wait.name}`;
  const signals = wait.signals.length ? `the signal ${wait.signals.join(" or ")}` : "";
  if (!wait.tasks.length) return signals || "the end of its sleep";
  const [all, finished] = [new Set(wait.tasks), new Set(children.map((each) => each.id))];
  const left = [...all].filter((id) => !finished.has(id));
  let tasks = pluralize(all.size, "task");
  if (!wait.is_first) tasks = `${number(left.length)} of ${tasks}`;
  else if (all.size > 1) tasks = `any of ${tasks}`;
  return html`${signals ? `${signals} or ${tasks}` : tasks}
  ${left.slice(0, TASKS_SHOWN).map((id) => html`<div><${TaskLink} of=${started.find((each) => each.id === id) ?? { id }} /></div>`)}`;
}

// The rows that a suspended task adds to its summary. `why` explains a wait for newer code.
export function waitDetails({ steps, children }, now) {
  if (!steps?.wait || neededCode(steps.wait)) return {};
  const until = steps.wait_until_ms;
  return {
    Status: `suspended in the step ${steps.wait.name}`,
    "Waits for": awaited(steps, children ?? []),
    Until: until ? upcoming(until, now) : "no timeout",
  };
}

// The rows about the rounds of `run.again`, a requested cancellation, and closed signals.
export function lifecycleDetails(steps, hasEnded, now) {
  if (!steps) return {};
  const { rounds, is_cancel_requested, cancel_by_ms: by, is_closed } = steps;
  const grace = by && !hasEnded ? `; the grace period ends ${upcoming(by, now)}` : "";
  return {
    Cancellation: is_cancel_requested && html`<span class="failed">requested${grace}</span>`,
    Round: rounds > 0 && `${number(rounds + 1)}, after ${pluralize(rounds, "call")} of run.again`,
    Signals: is_closed && !hasEnded && "closed, so new ones are rejected",
  };
}

// Merge steps and failures by position. A step without one follows those listed before it.
export function inOrder({ steps, failures = [] }) {
  let highest = 0;
  const placed = steps.map((step) => {
    highest = Math.max(highest, step.position ?? 0);
    return { ...step, position: step.position || highest };
  });
  return [...failures, ...placed].sort((a, b) => a.position - b.position);
}

export const isFailure = (record) => "error" in record;
export const reachesTaskAgain = (record) => record.is_replayed && !RETRIED.test(record.error);

export function UnreadSignals({ record: { steps } }) {
  const signals = steps?.signals.filter(({ name }) => name !== REPAIR_SIGNAL);
  if (!signals?.length) return null;
  const columns = [
    ["Signal", (row) => html`<b>${row.name}</b>`],
    ["Value", valueCell, "text"],
    ["Received", (row) => timestamp(row.at_ms), "number nowrap dim"],
  ];
  return html`<h2>Unread signals</h2>
    <${Table} label="Unread signals" isStacked columns=${columns} rows=${signals} />`;
}

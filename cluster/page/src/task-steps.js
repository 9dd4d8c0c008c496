// The parts of a task's view that show its steps, its unread signals and what it waits for.
import { html, Table, TaskLink } from "./components.js";
import { number, pluralize, span, timestamp } from "./format.js";

export const NIL_BASE64 = "wA=="; // None in MessagePack. Any other null could not be decoded.
const OUTCOMES = { value: "done", sleep: "slept", timeout: "timed out", tasks: "tasks finished" };
const CHARACTERS_SHOWN = 200;
const TASKS_SHOWN = 5;

function valueCell({ value, value_base64 }) {
  if (!value_base64 && value === null) return null;
  const isDecoded = value !== null || value_base64 === NIL_BASE64;
  const text = isDecoded ? JSON.stringify(value) : `base64: ${value_base64}`;
  if (text.length <= CHARACTERS_SHOWN) return html`<code>${text}</code>`;
  return html`<details>
    <summary><code>${text.slice(0, CHARACTERS_SHOWN / 4)}…</code></summary>
    <pre class="anywhere">${text}</pre>
  </details>`;
}

function awaited({ wait, children }) {
  if (wait.signals.length) return `the signal ${wait.signals.join(" or ")}`;
  if (!wait.tasks.length) return "the end of its sleep";
  const [all, finished] = [new Set(wait.tasks), new Set(children.map((each) => each.id))];
  const left = [...all].filter((id) => !finished.has(id));
  return html`${`${number(left.length)} of ${pluralize(all.size, "task")}`}
  ${left.slice(0, TASKS_SHOWN).map((id) => html`<div><${TaskLink} of=${{ id }} /></div>`)}`;
}

// The rows that a suspended task adds to its summary.
export function waitDetails(steps, now) {
  if (!steps?.wait) return {};
  const until = steps.wait_until_ms;
  return {
    Status: `suspended in the step ${steps.wait.name}`,
    "Waits for": awaited(steps),
    Until: until ? `${timestamp(until)} (in ${span(until - now)})` : "no timeout",
  };
}

export function Steps({ record: { steps } }) {
  const time = (label) => [label, (each) => timestamp(each.at_ms), "number nowrap dim"];
  const name = (label) => [label, (each) => html`<b>${each.name}</b>`];
  const value = ["Value", valueCell, "text"];
  const outcome = ["Outcome", (each) => OUTCOMES[each.kind] ?? `signal ${each.signal}`];
  const section = (label, columns, rows) =>
    rows?.length > 0 &&
    html`<h2>${label}</h2>
      <${Table} label=${label} isStacked columns=${columns} rows=${rows} />`;
  return [
    section("Steps", [name("Step"), outcome, value, time("Recorded")], steps?.steps),
    section("Unread signals", [name("Signal"), value, time("Received")], steps?.signals),
  ];
}

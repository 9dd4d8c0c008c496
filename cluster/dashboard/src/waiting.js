// Waiting tasks. The API reports them as `scheduled` with a `wait`; see protocol/waiting.py.
import { link, pluralize, span, timestamp } from "./format.js";
import { html } from "./html.js";

export const shownState = (task) => (task.wait ? "waiting" : task.state);
// The counts of the API omit the attempt that a waiting task has suspended.
export const suspendedAttempts = (task) => (task.wait ? 1 : 0);

// Return the newer code that a wait is for, such as "version 2", if there is any.
export const neededCode = (wait) =>
  wait?.is_backoff && /^raftq\.needs:(.+)/.exec(wait.step ?? wait.name)?.[1];

// Return counts by state in which the waiting tasks are separate from the scheduled ones.
export function shownCounts(counts, waiting) {
  if (!waiting) return counts;
  const { scheduled, ...others } = counts;
  return { ...others, ...(scheduled > waiting && { scheduled: scheduled - waiting }), waiting };
}

// Return the alternatives that end a wait. `signal` renders the name of a signal.
function ends({ step, signals, tasks, is_first, is_backoff }, signal) {
  const code = neededCode({ step, is_backoff });
  if (code) return [`newer code (${code})`];
  const children = `${is_first && tasks > 1 ? "one of " : ""}${pluralize(tasks, "task")}`;
  const parts = [
    ...signals.map((name, n) => [n ? "" : "signal ", signal(name)]),
    ...(tasks ? [children] : []),
  ];
  if (!parts.length) return [is_backoff ? `retry of step ${step}` : "sleep"];
  return parts.flatMap((part, n) => [n ? " or " : "", part]).flat();
}

// Return a description such as "signal approved", "3 tasks" or "sleep".
export const waitText = (wait) => ends(wait, String).join("");

// What a task waits for, and until when. A signal links to the tasks of `query` that wait for it.
export function Wait({ of, now, query }) {
  if (neededCode(of)) return html`<div class="dim wait">${waitText(of)}</div>`;
  const signal = (name) => html`<a href=${link("tasks", { ...query, signal: name })}>${name}</a>`;
  const isTimeout = of.signals.length > 0 || of.tasks > 0;
  const until = of.until_ms
    ? html`<time title=${timestamp(of.until_ms)}
        >${isTimeout ? "times out" : "ends"} in ${span(of.until_ms - now)}</time
      >`
    : "no timeout";
  return html`<div class="dim wait">${ends(of, signal)}, ${until}</div>`;
}

// The two ways to run the steps of a dead task again: a repair, and a retry from a step.
import { useRef, useState } from "preact/hooks";
import { call, get } from "./api.js";
import { Descendants } from "./bulk.js";
import { Action, html } from "./components.js";
import { number } from "./format.js";
import { isFailure } from "./task-steps.js";

const StepNames = ({ label, names }) =>
  html`<p class="anywhere">
    <b>${label} (${number(names.length)}):</b> ${names.join(", ") || "none"}
  </p>`;

// The page refreshes behind the dialog, so this confirms the plan that was shown when it opened.
export function Repair({ record: { path, base, task } }) {
  const plan = useRef();
  async function ask() {
    plan.current = await get(`${path}/repair`);
    const { descendants } = await get(`${base}v1/resumes`, { task_ids: task.id });
    return html`<p>Only failed steps run again, with the same idempotency keys.</p>
      <${StepNames} label="Failed steps" names=${plan.current.failed} />
      <${StepNames} label="Later steps, which are kept" names=${plan.current.later} />
      <${Descendants} count=${descendants} isRetry />
      <p class="finding warning">
        Do not repair the task if one of these steps has undone or replaced earlier work, as a
        refund does. The worker checks that before it runs a step, but its check can miss a refund.
      </p>`;
  }
  async function act() {
    await call("POST", `${path}/repair`, { confirmation: plan.current.confirmation });
    return "The repair was requested. This page shows its outcome.";
  }
  return html`<${Action} needs="retry_task" label="Repair" ask=${ask} act=${act} />`;
}

// `points` is the response of /restart-points, or null if the task's group is too old for it.
export function FromStep({ records, points }) {
  const [chosen, setChosen] = useState("");
  const newest = new Map(records.map((record) => [record.name, record]));
  const option = (record) =>
    html`<option value=${record.name}>
      ${`Run again from ${record.name}${isFailure(record) ? " (failed)" : ""}`}
    </option>`;
  const repeated = points?.steps.slice(points.kept[chosen]);
  return html`<label
      >Recorded steps<select name="from_step" onChange=${(event) => setChosen(event.target.value)}>
        <option value="">Keep them and continue</option>
        ${[...newest.values()].map(option)}
      </select></label
    >
    ${
      chosen &&
      html`<div class="finding warning" role="alert">
        This step and all later ones run again with new idempotency keys. That can repeat a payment,
        and it forgets a refund without undoing it.
        ${repeated && html`<${StepNames} label="Successful steps that run again" names=${repeated} />`}
        Confirm only if they may run twice.
      </div>`
    }`;
}
